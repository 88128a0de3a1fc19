//! What the shell finds in a data directory, and at a running server.

use crate::role::observe::WalSenderStatus;
use crate::role::{Lsn, Position};

/// What lies in a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DataDirContents {
    /// Nothing.
    Empty,
    /// A database that can be started.
    Cluster {
        /// Its identity.
        system_id: u64,
        /// Which copy of it this is.
        generation: u64,
        /// It would come up in recovery.
        is_standby: bool,
    },
    /// What cannot be started, and why.
    Broken(String),
}

/// What a look at a running server shows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerSnapshot {
    /// It is a standby.
    pub in_recovery: bool,
    /// Flushed end, with the epoch that the WAL carries as far as it is replayed.
    pub position: Position,
    /// Received and not replayed.
    pub replay_lag_bytes: u64,
    /// A standby's stream.
    pub receiver: Option<WalReceiverSnapshot>,
    /// Streams to others.
    pub senders: Vec<WalSenderStatus>,
    /// The names that commits wait for, as a new session has them.
    pub sync_names: String,
    /// A file of the server has lowered `synchronous_commit` for all sessions.
    pub is_sync_commit_lowered: bool,
    /// What lowers `synchronous_commit` for a role or a database.
    pub overrides: Vec<SyncCommitOverride>,
    /// Room on the disk of the data directory.
    pub disk_free_bytes: u64,
}

/// A walreceiver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalReceiverSnapshot {
    /// Where it streams from, as `host:port`.
    pub address: String,
    /// It says that it streams.
    pub is_streaming: bool,
    /// Since the last message of the sender.
    pub silent_ms: u64,
    /// Where the sender's WAL ended at that message; 0: it has not said.
    pub upstream_end_lsn: Lsn,
}

/// A role or a database for which `synchronous_commit` is lower than `on` (S2 needs `on`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyncCommitOverride {
    /// The role, empty for all.
    pub role: String,
    /// The database, empty for all.
    pub database: String,
    /// The value that it sets.
    pub value: String,
}
