//! The route tables that this coordinator serves. They combine the applied state, the leader's
//! reports on standby health, and this coordinator's own view of whether the primary's lease is
//! live, under the bounded staleness rule (C3) and the route freshness rule (S8).
//!
//! ```text
//! apply (state locked) ──► RouteHub: one table per watched service ──► watch channel ──► streams
//! leader's health checks ─► fitness stream ─┘      └── sweep: lease liveness changes with time
//! ```
//!
//! A change rebuilds only the table of its own service, and a slow subscriber skips to the newest
//! table. The last reported standby health stays in force without a leader, so read routes remain
//! available.

mod awaited;
pub mod dns;
pub mod encoded;
pub mod fitness_stream;
mod fitness_table;
mod followed;
pub(crate) mod holds;
mod hub;
mod routers;
pub(crate) mod sentinel;
#[cfg(test)]
mod tests;

pub use hub::{INITIAL_LIVENESS_WAIT, NewestRouteTable, RouteHub, ServicesByWriteRouteState};
pub use routers::{RouterCount, RouterRegistration, RouterRegistry};
