//! The coordinator process, `regent server`.
//!
//! This crate is internal to Regent, so its API can change in any release.
//!
//! A coordinator is the I/O layer around [`regent_core`] and [`regent_raft`]. It accepts requests
//! over mTLS, checks the caller's permissions, and turns the requests into Raft log entries or
//! linearizable reads. It makes no decisions itself: `State::apply` decides from the Raft log alone
//! what is granted, refused or expired.

pub mod agents;
mod aligned_sleep;
pub mod audit;
pub mod cluster;
pub mod config;
pub mod context;
pub mod files;
pub mod gauges;
pub mod history;
pub mod http;
pub mod leader;
mod notify;
pub mod offline;
pub mod raft_log;
pub mod refusals;
pub mod routes;
pub mod rpc;
pub mod runtime;
pub mod sessions;
pub mod telemetry;
pub mod watch;

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
