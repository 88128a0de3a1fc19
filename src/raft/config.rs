//! The settings of a Raft member, with the reason for each limit, and the errors that can prevent
//! its start.

use std::path::PathBuf;
use std::time::Duration;

use regent_core::id::NodeId;
use regent_core::timing::RaftTimingProfile;

/// Selects how blocking work, such as disk flushes and snapshot encoding, is run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BlockingWorkMode {
    /// On dedicated threads, so that the async runtime never stalls. Used in production.
    #[default]
    Threads,
    /// In async tasks, so that a run depends only on its seed. Used by the simulator and tests.
    Inline {
        /// Minimum simulated duration of a flush, in microseconds.
        flush_min_us: u64,
        /// Maximum simulated duration of a flush, in microseconds.
        flush_max_us: u64,
    },
}

impl BlockingWorkMode {
    /// Runs blocking work in async tasks, with flushes that take no time.
    pub const INSTANT: Self = Self::Inline { flush_min_us: 0, flush_max_us: 0 };
}

/// The Raft settings of one coordinator. [`ConsensusConfig::new`] returns the production defaults.
#[derive(Clone, Debug)]
pub struct ConsensusConfig {
    /// This coordinator's id, which must match the id that its data directory was created for.
    pub id: NodeId,
    /// The directory that contains the Raft log and the snapshots.
    pub dir: PathBuf,
    /// True if this directory is known to have had a Raft log. Startup then fails if the log is
    /// missing, because a new, empty log would forget how this coordinator voted.
    pub has_log: bool,
    /// Heartbeat and election timeouts. They must be the same on every coordinator, because the
    /// lease timing budget (C6) depends on them.
    pub timing: RaftTimingProfile,
    /// Whether this coordinator may vote and campaign from startup. See
    /// [`crate::Consensus::set_votes_allowed`].
    pub votes_allowed: bool,
    /// How blocking work is run.
    pub mode: BlockingWorkMode,
    /// Number of log bytes after which a snapshot is taken. This bounds the replay at startup.
    pub snapshot_after_bytes: u64,
    /// Number of log entries after which a snapshot is taken. This bounds the replay at startup.
    pub snapshot_after_entries: u64,
    /// Number of entries kept although a snapshot contains them, so that a member that was briefly
    /// unreachable can catch up without a snapshot.
    pub keep_entries: u64,
    /// Maximum total size of the entries kept under `keep_entries`. The stricter of the two limits
    /// applies.
    pub keep_bytes: u64,
    /// Maximum number of concurrent proposals; further ones are refused as overloaded. At 10,000
    /// per second, the default fills in 0.4 s, which is longer than any healthy commit.
    pub max_proposals: usize,
    /// Size of one log segment file.
    pub segment_bytes: u64,
    /// Time limit for building, decoding and saving a snapshot. For a network transfer,
    /// `snapshot_transfer_timeout` adds time in proportion to the size.
    pub snapshot_timeout: Duration,
    /// Maximum number of entries that a learner may lag behind the leader when it is promoted to
    /// voter.
    pub promote_lag_entries: u64,
}

impl ConsensusConfig {
    /// Returns the production settings for coordinator `id`.
    pub fn new(id: NodeId, dir: impl Into<PathBuf>, timing: RaftTimingProfile) -> Self {
        Self {
            id,
            dir: dir.into(),
            has_log: false,
            timing,
            votes_allowed: true,
            mode: BlockingWorkMode::Threads,
            // The log since the second-newest snapshot stays in memory, which is at most twice this
            // amount.
            snapshot_after_bytes: 16 * 1024 * 1024,
            snapshot_after_entries: 100_000,
            keep_entries: 10_000,
            keep_bytes: 8 * 1024 * 1024,
            max_proposals: 4_096,
            segment_bytes: 64 * 1024 * 1024,
            snapshot_timeout: Duration::from_secs(60),
            promote_lag_entries: 1_000,
        }
    }
}

/// The lowest bandwidth at which a snapshot transfer must still succeed: a tenth of a shared 100
/// Mbit/s link.
const SLOWEST_BYTES_PER_SECOND: u64 = 1024 * 1024;

impl ConsensusConfig {
    /// Returns the time limit for sending a snapshot of `bytes` to another coordinator. The limit
    /// grows with the size because each attempt starts from the beginning, so a large snapshot
    /// would never arrive under a fixed limit.
    pub(crate) fn snapshot_transfer_timeout(timeout: Duration, bytes: usize) -> Duration {
        timeout + Duration::from_millis(bytes as u64 * 1000 / SLOWEST_BYTES_PER_SECOND)
    }
}

/// The reason why Raft could not start on this coordinator.
#[derive(Debug, thiserror::Error)]
pub enum ConsensusStartError {
    /// The timing settings contradict each other.
    #[error("timing profile: {0}")]
    Timing(#[from] regent_core::timing::TimingError),
    /// openraft rejected a setting.
    #[error("settings: {0}")]
    Config(String),
    /// The data directory could not be opened or read.
    #[error("storage: {0}")]
    Storage(String),
    /// The newest snapshot could not be decoded.
    #[error("snapshot: {0}")]
    Snapshot(String),
    /// openraft rejected the stored data, because the log, vote and snapshot are inconsistent.
    #[error("Raft: {0}")]
    Engine(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_snapshot_has_the_time_that_a_slow_way_takes() {
        let travel =
            |bytes| ConsensusConfig::snapshot_transfer_timeout(Duration::from_secs(60), bytes);
        assert_eq!(travel(0), Duration::from_secs(60));
        assert_eq!(travel(4 * 1024 * 1024 * 1024), Duration::from_secs(60 + 4096));
    }
}
