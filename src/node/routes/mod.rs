//! Routes, as this node serves them: derived from what is applied here, from what the leader says
//! of standbys, and from this node's own belief (C3, S8).
//!
//! ```text
//! apply (state locked) ──► RouteHub: one table per followed service ──► watch channel ──► streams
//! leader's judges ─► fitness stream of peers ─┘        └── sweep: belief begins and ends by the clock
//! ```
//!
//! A table is made when something it is made from changes, so a change costs work for its own
//! service only. Followers see levels, not events: a slow follower sees the newest table, and
//! misses nothing that still matters. What a leader said of standbys stays in force when the leader
//! is gone: reads are fail-static.

mod awaited;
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

pub use hub::{INITIAL_LIVENESS_WAIT, NewestTable, RouteHub, WriteRouteCounts};
pub use routers::{RouterCount, RouterRegistration, RouterRegistry};
