//! Raft consensus and its durable storage, behind a small non-generic API.
//!
//! This crate is internal to Regent, so its API can change in any release.
//!
//! No other crate uses `openraft` types, so its generic code is compiled only here. The network is
//! an [`api::Transport`] and the disk a [`store::vfs::Vfs`], so the simulator runs the same code as
//! production.
//!
//! - [`api`]: the traits that callers implement, and the status and error types.
//! - `consensus`, `serve`, `members`, `reads`, `status`, `compaction`: the `Consensus` handle and
//!   its tasks.
//! - `log_store`, `machine`, `network`, `wire`, `types`: implementations of openraft's traits.
//! - [`runtime`]: tokio with hooks for the simulator.
//! - [`store`]: the log and the snapshots on disk.

pub mod api;
mod compaction;
mod config;
mod consensus;
pub mod durable_position;
mod elections;
mod followers;
mod log_store;
mod machine;
mod members;
mod network;
pub mod offline;
mod reads;
pub mod runtime;
mod serve;
mod status;
pub mod store;
mod types;
mod wire;

#[cfg(test)]
mod formats_tests;
#[cfg(test)]
mod testing;

pub use config::{BlockingWorkMode, ConsensusConfig, ConsensusStartError};
pub use consensus::Consensus;

/// The `tracing` targets that log a warning for each attempt to contact an unreachable coordinator.
pub const RETRY_LOG_TARGETS: [&str; 2] =
    ["openraft::replication", "openraft::engine::handler::replication_handler"];
