//! The coordinator process, `regent server`.
//!
//! A coordinator is the I/O layer around [`regent_core`] and [`regent_raft`]. It accepts requests
//! over mTLS, checks the caller's permissions, and turns the requests into Raft log entries or
//! linearizable reads. It makes no decisions itself: `State::apply` decides from the Raft log alone
//! what is granted, refused or expired.

pub mod admission;
pub mod agents;
mod aligned_sleep;
pub mod announced;
mod areas;
pub mod audit;
pub mod background_tasks;
pub mod backup;
pub mod clocks;
pub mod compare;
pub mod conditions;
pub mod config;
pub mod context;
pub mod disks;
pub mod dns;
mod drills;
pub mod error_status;
pub mod files;
pub mod forward;
pub mod gauges;
pub mod history;
mod hooks;
pub mod http;
pub mod identity;
pub mod leader;
pub mod leadership;
pub mod members;
mod notify;
pub mod peers;
pub mod propose;
pub mod reads;
mod ready;
pub mod recover;
pub mod refusals;
pub mod renewals;
pub mod restore;
pub mod roles;
pub mod routes;
pub mod rpc;
pub mod run;
pub mod server;
pub mod sessions;
pub mod sink;
pub mod start;
pub mod startup_admission;
pub mod telemetry;
pub mod timing;
pub mod transport;
mod volume;
pub mod watch;

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
