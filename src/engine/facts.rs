//! Types in which an engine reports the state of a data directory and of a running server.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

pub use regent_core::agent::{
    CommitWaitCause, SyncCommitBypassScan, SyncCommitBypassSession, SyncCommitOverride,
};
use regent_core::role::{Lsn, Position};

/// The result of a successful test login.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SuccessfulLogin {
    /// Time to log in and receive the first query result.
    pub took: Duration,
    /// True if new sessions are read-only by default (`default_transaction_read_only`).
    pub read_only: bool,
}

/// Identifies one copy of the data, and changes with every clone and rewind. WAL positions from
/// different generations are never compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct DataGenerationId(pub u64);

impl fmt::Display for DataGenerationId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The progress of a clone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CloneByteProgress {
    /// Number of bytes copied so far.
    pub bytes: u64,
    /// Size of the source in bytes when the clone began, or 0 if unknown.
    pub total: u64,
}

/// What an inspection found in the data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DataDirInspection {
    /// The directory is empty, and must be initialized or cloned.
    Empty,
    /// A cluster that can be started.
    Cluster(Box<Cluster>),
    /// An interrupted rewind left a mix of old and new files, so the instance must be cloned.
    Quarantined {
        /// The operation that was interrupted.
        interrupted: String,
    },
    /// The directory contains a different PostgreSQL cluster than this service's.
    Foreign {
        /// The system identifier in the directory.
        found: u64,
        /// The service's system identifier.
        expected: u64,
    },
    /// The directory belongs to another user, or others may read it.
    Unsafe {
        /// A human-readable description of the problem.
        why: String,
    },
}

/// A PostgreSQL cluster on disk, as described by its control file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cluster {
    /// Identifies the cluster, and is the same on all its instances.
    pub system_identifier: u64,
    /// Major version, 13 to 18.
    pub version: u32,
    pub state: ControlFileState,
    /// Timeline of the last checkpoint.
    pub timeline: u32,
    /// Where the last checkpoint record begins.
    pub checkpoint: Lsn,
    /// The redo location of the last checkpoint.
    pub redo: Lsn,
    /// The LSN at which a standby becomes consistent. It is 0 on a primary.
    pub min_recovery_end: Lsn,
    /// Timeline of `min_recovery_end`.
    pub min_recovery_timeline: u32,
    /// Whether a rewind is possible: hint bits are logged, or pages have checksums.
    pub can_rewind: bool,
    /// Size of a WAL segment, bytes.
    pub segment_bytes: u64,
    /// Identifies this copy of the data. `None` if Regent has not managed it yet.
    pub generation: Option<DataGenerationId>,
    /// The process id in `postmaster.pid`, in the server's PID namespace. The process may be dead.
    pub pid_file: Option<i32>,
    /// Whether `standby.signal` is there.
    pub standby_signal: bool,
}

impl Cluster {
    /// True if only a promotion can make this cluster a primary. Under the interrupted promotion
    /// rule (D17), the control file counts too, because PostgreSQL removes `standby.signal` before
    /// the new timeline begins.
    pub fn is_standby(&self) -> bool {
        self.standby_signal || self.state.is_in_recovery()
    }

    /// Returns the newest timeline in the control file. A standby's WAL can be on a newer one.
    pub fn known_timeline(&self) -> u32 {
        self.timeline.max(self.min_recovery_timeline)
    }
}

/// The cluster state recorded in the control file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ControlFileState {
    /// Shut down cleanly as a primary.
    ShutDown,
    /// Shut down cleanly as a standby.
    ShutDownInRecovery,
    /// Running as a primary, or it crashed as one.
    InProduction,
    /// Running as a standby, or it crashed as one.
    InArchiveRecovery,
    /// Anything else, such as in crash recovery.
    Other,
}

impl ControlFileState {
    /// True if the server last ran as a standby.
    pub fn is_in_recovery(self) -> bool {
        matches!(self, Self::InArchiveRecovery | Self::ShutDownInRecovery)
    }

    /// True if the server was shut down cleanly.
    pub fn is_shut_down(self) -> bool {
        matches!(self, Self::ShutDown | Self::ShutDownInRecovery)
    }
}

/// The end of a stopped server's WAL, normally after the clean shutdown of a primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShutdownWalEnd {
    /// The LSN at which the last record ends. After a clean shutdown, that record is the shutdown
    /// checkpoint.
    pub end: Lsn,
    /// The timeline of the last record.
    pub timeline: u32,
}

/// The state of a running server, read over the monitoring connection.
#[derive(Clone, Debug, PartialEq)]
pub struct ServerObservation {
    /// Whether it is a standby.
    pub in_recovery: bool,
    /// The end of the flushed WAL, with the newest epoch that has been replayed.
    pub position: Position,
    /// The end of the replayed WAL, or the end of the WAL on a primary.
    pub replayed: Lsn,
    /// The same on all instances of a cluster.
    pub system_identifier: u64,
    /// The WAL receiver, if this is a standby that has one.
    pub receiver: Option<WalReceiverProcess>,
    /// The server's WAL senders.
    pub senders: Vec<WalSenderProcess>,
    /// Replication slots.
    pub slots: Vec<ReplicationSlotStatus>,
    /// The value of `synchronous_standby_names` that a new session gets.
    pub sync_names: String,
    /// The value of `synchronous_commit` in the agent's session.
    pub sync_commit: String,
    /// True if a configuration file lowers `synchronous_commit` for all sessions.
    pub lowers_commits: bool,
    /// Role and database settings that lower `synchronous_commit`.
    pub overrides: Vec<SyncCommitOverride>,
    /// Number of client sessions, excluding Regent's own.
    pub client_count: u32,
    /// True if replay is paused, or a pause has been requested.
    pub replay_paused: bool,
    /// Free bytes of the file system that the data is on.
    pub disk_free_bytes: u64,
}

impl ServerObservation {
    /// WAL that is flushed and not replayed, bytes.
    pub fn replay_lag_bytes(&self) -> u64 {
        self.position.end.0.saturating_sub(self.replayed.0)
    }
}

/// A standby's WAL receiver process.
#[derive(Clone, Debug, PartialEq)]
pub struct WalReceiverProcess {
    /// The process id in the server's PID namespace.
    pub pid: i32,
    /// `streaming`, `waiting`, ...
    pub status: String,
    /// The upstream's host.
    pub host: String,
    /// The upstream's port.
    pub port: u16,
    /// Age of the last message from the sender. A dead host does not close the connection, so a
    /// receiver shows that the upstream is alive only while this age is small.
    pub last_message_age: Option<Duration>,
    /// Timeline of the received WAL.
    pub timeline: u32,
    /// Where the sender's WAL ended at its last message.
    pub head: Option<Lsn>,
}

/// A WAL sender process that streams to another server.
#[derive(Clone, Debug, PartialEq)]
pub struct WalSenderProcess {
    /// The process id in the server's PID namespace.
    pub pid: i32,
    /// The database role with which the receiver logged in.
    pub user: String,
    /// The receiver's `application_name`.
    pub name: String,
    /// The replication slot that the stream holds.
    pub slot: Option<String>,
    /// The receiver's address, or `None` for a Unix socket.
    pub address: Option<String>,
    /// `streaming`, `catchup`, `backup`, ...
    pub state: String,
    /// `async`, `quorum`, `sync`, `potential`.
    pub sync_state: String,
    /// The LSN that the receiver has flushed, or `None` before its first reply.
    pub flushed: Option<Lsn>,
    /// Age of the stream.
    pub age: Duration,
}

/// A replication slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicationSlotStatus {
    pub name: String,
    /// Whether a client or a standby uses it now.
    pub active: bool,
    /// Amount of WAL that the slot retains. `None` if it has not reserved any yet, or has lost
    /// required WAL.
    pub retained_bytes: Option<u64>,
}

/// The timeline switch of a completed promotion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimelineSwitch {
    /// The new timeline.
    pub timeline: u32,
    /// The LSN at which the new timeline branches from the old one.
    pub at: Lsn,
}

/// One ancestor in a timeline history: `timeline` ended at `end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimelineHistoryEntry {
    pub timeline: u32,
    /// The LSN at which the next timeline branches from this one.
    pub end: Lsn,
}

/// A timeline history file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimelineHistoryFile {
    /// The timeline whose ancestors it lists.
    pub timeline: u32,
    /// The file's content, as the server wrote it.
    pub text: String,
}

/// The timeline and available WAL of another instance that is running as a primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerPrimaryTimeline {
    /// The same on all instances of a cluster.
    pub system_identifier: u64,
    /// The source's current timeline and its history.
    pub history: TimelineHistoryFile,
    /// The name of the oldest WAL segment that the source still has, without the timeline prefix.
    pub oldest_segment: String,
}

/// How the local data directory relates to another instance's timeline history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimelineRelation {
    /// The local data can follow the source unchanged.
    Follows,
    /// The local data has WAL that the source does not have.
    Diverged,
    /// The local data could follow the source, but the source has removed the WAL that it needs.
    WalGone {
        /// The end of the local WAL.
        from: Lsn,
    },
    /// The local data belongs to a different PostgreSQL cluster.
    OtherCluster {
        /// The local system identifier.
        found: u64,
        /// The source's system identifier.
        expected: u64,
    },
}

/// Transactions that a rewind throws away.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LostTransactions {
    /// Number of discarded transactions.
    pub count: u64,
    /// The first discarded transactions, at most 1000.
    pub listed: Vec<LostTransaction>,
    /// The LSN at which this instance's WAL diverges.
    pub from: Lsn,
    /// The end of this instance's WAL.
    pub to: Lsn,
    /// The location of the saved copy of the discarded WAL.
    pub kept_in: Option<PathBuf>,
    /// Whether the copy was cut short by its size limit, or WAL that is gone could not be counted.
    pub cut_short: bool,
}

/// A commit that only this instance has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostTransaction {
    /// Transaction number.
    pub xid: u32,
    /// Where its commit record begins.
    pub at: Lsn,
    /// When it committed, as the server prints it.
    pub time: String,
}
