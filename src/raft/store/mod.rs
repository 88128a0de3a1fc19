//! Durable storage for Raft votes, log entries, snapshots and the identity of the data directory.
//!
//! The store handles opaque bytes, keeps them in order, and reports exactly when they are durable.
//! All disk access goes through [`vfs::Vfs`], so that a simulated disk can lose, tear and reorder
//! unsynced writes.
//!
//! - [`vfs`], [`real_disk`]: the file system trait, and its real implementation.
//! - `spare_descriptors`: reserved file descriptors, for when the process runs out.
//! - [`sim_disk`]: an in-memory disk with seeded faults and enumerable crash states.
//! - [`record`], `frame`, [`segment`], `cursor`: the format: records, write batches, files, and
//!   entry order.
//! - `recover`: reads the log at startup, and tells a torn write from corruption.
//! - `outcome`: options, results and errors.
//! - [`wal`]: the log itself, with one write and one fdatasync per batch.
//! - [`writer`], [`stats`]: group commit and its statistics.
//! - [`snapshot`], [`identity`]: snapshot files; the coordinator and cluster that own the
//!   directory.
//! - [`quarantine`]: the marker file of a disk that was rolled back.

mod cursor;
mod frame;
pub mod identity;
mod outcome;
pub mod quarantine;
pub mod real_disk;
pub mod record;
mod recover;
mod sabotage;
pub mod segment;
pub mod sim_disk;
pub mod snapshot;
mod spare_descriptors;
pub mod stats;
#[cfg(test)]
mod tests;
pub mod vfs;
pub mod wal;
pub mod writer;

/// Name of the subdirectory that contains the Raft log.
pub const LOG_DIR: &str = "log";
/// Name of the subdirectory that contains the Raft snapshots.
pub const SNAPSHOT_DIR: &str = "snapshots";
