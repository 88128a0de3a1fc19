//! Serves the routes of Regent's services over xDS, so that Envoy and gRPC clients follow a
//! failover automatically.
//!
//! This crate is internal to Regent, so its API can change in any release.
//!
//! ```text
//! Routes ─► resources (pure) ─► session (a state machine per stream) ─► serve (tonic)
//!                 ▲                   ▲
//!      client: its description    names: resource names
//! ```
//!
//! Each service has two resources of every type (listener, route configuration, cluster and
//! endpoints), named `<service>.write` and `<service>.read`. A response depends only on the routes
//! and the client, so it has the same version on every coordinator.
//!
//! This crate has no access to a clock, the coordinator or the Raft log. The [`XdsRouteSource`] decides
//! which services a caller may read. It also resolves host names, because EDS accepts only IP
//! addresses.
//!
//! [`XdsRouteSource`]: serve::XdsRouteSource

#[macro_use]
mod message;

pub mod bootstrap;
pub mod client;
pub mod names;
pub mod resources;
pub mod serve;
pub mod session;
#[cfg(test)]
mod testing;
pub mod tuning;
