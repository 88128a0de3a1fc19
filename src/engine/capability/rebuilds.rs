//! The capability to initialize, rewind and clone an instance's data directory.

use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use regent_core::role::observe::{DiscardedCommits, TimelineForkPoint};
use regent_core::time::WallMs;

use crate::engine::ServerProcess;
use crate::error::{DiskError, RebuildError, ServerChangeError, SqlError};
use crate::facts::{
    CloneByteProgress, DataGenerationId, LostTransactions, PeerPrimaryTimeline,
    TimelineHistoryFile, TimelineRelation,
};
use crate::orders::{CopySourceServer, RolePasswords, Upstream};

/// Where a clone gets its files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CloneSource {
    /// The newest backup, and the archived WAL after it.
    Archive {
        /// The backup must have ended after this time.
        newer_than: Option<WallMs>,
    },
    /// A base backup of a standby with `clone_source = true`. It need not have all of the primary's WAL.
    Declared(CopySourceServer),
    /// A base backup of this standby.
    Standby(CopySourceServer),
    /// A base backup of the primary.
    Primary,
}

/// One attempt to clone an instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CloneRequest {
    /// Where the files come from.
    pub from: CloneSource,
    /// The primary that the instance will follow.
    pub primary: CopySourceServer,
    /// The name of the instance being cloned, which has a replication slot on the primary.
    pub instance: String,
    /// True if the old data may be deleted before the copy when the disk cannot hold both. See
    /// [`RebuildOperations::clone_from`].
    pub discard: bool,
}

/// Creates an instance's data, or repairs it so that it can follow a primary again.
#[async_trait]
pub trait RebuildOperations: Send + Sync {
    /// Initializes a new cluster and writes `secrets` to the password file. The server is not
    /// started.
    ///
    /// # Errors
    /// The directory is not empty, or a program fails.
    async fn init(&self, secrets: &RolePasswords) -> Result<DataGenerationId, RebuildError>;

    /// Reads this instance's timeline history files.
    ///
    /// # Errors
    /// A file cannot be read.
    async fn read_history(&self) -> Result<Vec<TimelineHistoryFile>, DiskError>;

    /// Returns the timeline history and oldest WAL segment of the primary `source`.
    ///
    /// # Errors
    /// The source is unreachable within `within`, or is not a primary yet.
    async fn source_line(
        &self,
        source: &CopySourceServer,
        within: Duration,
    ) -> Result<PeerPrimaryTimeline, SqlError>;

    /// Compares the local WAL with the source's timeline history. The local server must be stopped.
    ///
    /// # Errors
    /// The control file or the WAL cannot be read.
    async fn compare(&self, source: &PeerPrimaryTimeline) -> Result<TimelineRelation, DiskError>;

    /// True if the local data has WAL that is not part of the source's `timeline` and its
    /// `history`. The local server must be stopped.
    ///
    /// # Errors
    /// The control file or the WAL cannot be read.
    async fn needs_rewind(&self, timeline: u32, history: &str) -> Result<bool, DiskError>;

    /// Repairs a standby that follows `upstream` but receives no stream. It updates the upstream's
    /// addresses, and enables restoring from the archive if `line` shows that the upstream has
    /// removed required WAL.
    ///
    /// # Errors
    /// The server does not respond, or a file cannot be written.
    async fn restream(
        &self,
        upstream: &Upstream,
        line: &PeerPrimaryTimeline,
        postmaster: &dyn ServerProcess,
    ) -> Result<(), ServerChangeError>;

    /// Rewinds the data directory so that it can follow `source`. It first saves the diverged WAL,
    /// and it reports the discarded commits. The local server must be stopped.
    ///
    /// # Errors
    /// The rewind is impossible or fails. If it had already written anything, the directory is
    /// quarantined and must be cloned.
    async fn rewind(
        &self,
        source: &CopySourceServer,
        timeline: u32,
        history: &str,
    ) -> Result<(DataGenerationId, LostTransactions), RebuildError>;

    /// Returns the discarded transactions that a rewind counted during the last `within`, even if
    /// that rewind then failed.
    fn discarded(&self, within: Duration) -> Option<DiscardedCommits>;

    /// Returns the timeline fork at which this former primary's WAL ends, if the last
    /// [`Self::compare`] found that it ends at one.
    fn ended_at_fork(&self) -> Option<TimelineForkPoint>;

    /// Makes `primary` switch to a new WAL segment if it is still writing the segment of its
    /// promotion, for the timeline divergence rule (D16). Call it before cloning from a standby. A
    /// rewind and a clone from the primary do this themselves.
    ///
    /// # Errors
    /// `primary` does not respond, or is not a primary yet.
    async fn leave_fork(&self, primary: &CopySourceServer) -> Result<(), RebuildError>;

    /// Clones `source`. The old directory is kept if it may have data that the source lacks, but
    /// only the newest such directory is retained. `discard` means that an operator allows deleting
    /// it first if the disk cannot hold both.
    ///
    /// # Errors
    /// There is too little free space, or a program fails. The old directory is then unchanged,
    /// unless it had to be deleted first.
    async fn clone_from(
        &self,
        source: &CopySourceServer,
        discard: bool,
        progress: &(dyn Fn(CloneByteProgress) + Sync),
    ) -> Result<DataGenerationId, RebuildError>;

    /// Like [`Self::clone_from`], for a stopped instance and with a choice of source. Under the
    /// clone freshness rule (D21), the clone contains all WAL that the primary had at this call,
    /// unless the source is a declared clone source. Returns `None` if the source cannot currently
    /// provide such a clone.
    ///
    /// # Errors
    /// As [`Self::clone_from`]. The next call resumes a failed clone from the archive.
    async fn clone_by(
        &self,
        order: &CloneRequest,
        progress: &(dyn Fn(CloneByteProgress) + Sync),
    ) -> Result<Option<DataGenerationId>, RebuildError> {
        match &order.from {
            CloneSource::Declared(source) => {
                self.leave_fork(&order.primary).await?;
                self.clone_from(source, order.discard, progress).await.map(Some)
            }
            CloneSource::Primary => {
                self.clone_from(&order.primary, order.discard, progress).await.map(Some)
            }
            CloneSource::Archive { .. } | CloneSource::Standby(_) => Ok(None),
        }
    }

    /// The size of the data, without WAL and tablespaces; `None`: unknown.
    async fn data_bytes(&self) -> Option<u64> {
        None
    }

    /// Creates the directories for tablespaces that `source` has and this host lacks, because a
    /// standby cannot replay their creation otherwise. Returns the directories that could not be
    /// created.
    ///
    /// # Errors
    /// `source` does not respond within `within`.
    async fn make_tablespaces(
        &self,
        source: &CopySourceServer,
        within: Duration,
    ) -> Result<Vec<PathBuf>, SqlError>;
}
