//! The results of inspecting a data directory and of querying a running database server. The
//! agent's I/O layer fills in these types, and the agent's decision logic reads them.

use crate::role::observe::WalSenderStatus;
use crate::role::{Lsn, Position};

/// The result of inspecting a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DataDirContents {
    /// The directory contains no database.
    Empty,
    /// The directory contains a database that can be started.
    Cluster {
        /// The database system identifier.
        system_id: u64,
        /// Identifies this copy of the data. Each clone or rewind begins a new generation.
        generation: u64,
        /// True if the server would start in recovery, as a standby.
        is_standby: bool,
    },
    /// The directory contains data that cannot be started. The string gives the reason.
    Broken(String),
}

/// The replication state of a running database server, as returned by one poll.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerSnapshot {
    /// True if the server is in recovery, that is, a standby.
    pub in_recovery: bool,
    /// The end of the flushed WAL, together with the newest Regent epoch found in the WAL that has
    /// been replayed.
    pub position: Position,
    /// Bytes of WAL that the standby has received but not yet replayed.
    pub replay_lag_bytes: u64,
    /// The state of the standby's walreceiver, or `None` if no walreceiver is running.
    pub receiver: Option<WalReceiverSnapshot>,
    /// The walsenders that stream from this server to other instances.
    pub senders: Vec<WalSenderStatus>,
    /// The value of `synchronous_standby_names`, as a new session sees it.
    pub sync_names: String,
    /// True if a configuration file has lowered `synchronous_commit` for all sessions.
    pub is_sync_commit_lowered: bool,
    /// The per-role and per-database settings that lower `synchronous_commit`.
    pub overrides: Vec<SyncCommitOverride>,
    /// Free space on the file system of the data directory, in bytes.
    pub disk_free_bytes: u64,
}

/// The state of a standby's walreceiver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalReceiverSnapshot {
    /// The upstream server's address, as `host:port`.
    pub address: String,
    /// True if the walreceiver reports that it is streaming.
    pub is_streaming: bool,
    /// Milliseconds since the last message from the upstream's walsender.
    pub silent_ms: u64,
    /// The end of the upstream's WAL according to its last message, or 0 if the upstream has not
    /// reported it.
    pub upstream_end_lsn: Lsn,
}

/// A setting for a role or a database that lowers `synchronous_commit` below `on`. The commit
/// durability guarantee (S2) requires `on`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyncCommitOverride {
    /// The role to which the setting applies, or an empty string for all roles.
    pub role: String,
    /// The database to which the setting applies, or an empty string for all databases.
    pub database: String,
    /// The value to which `synchronous_commit` is set.
    pub value: String,
}
