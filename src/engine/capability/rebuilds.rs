//! The first data of an instance, rewinds and clones.

use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use regent_core::role::observe::{DiscardedCommits, TimelineForkPoint};
use regent_core::time::WallMs;

use crate::engine::ServerProcess;
use crate::error::{ChangeError, DiskError, RebuildError, SqlError};
use crate::facts::{
    CopiedBytes, GenerationId, HistoryFile, LostTransactions, SourceTimeline, TimelineRelation,
};
use crate::orders::{Secrets, SourceServer, Upstream};

/// Where a clone gets its files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CloneSource {
    /// The newest backup, and the archived WAL after it.
    Archive {
        /// The backup must have ended after this time.
        newer_than: Option<WallMs>,
    },
    /// A base backup of a standby with `clone_source = true`. It need not have all of the primary's WAL.
    Declared(SourceServer),
    /// A base backup of this standby.
    Standby(SourceServer),
    /// A base backup of the primary.
    Primary,
}

/// One attempt to clone an instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CloneRequest {
    /// Where the files come from.
    pub from: CloneSource,
    /// The primary that the instance will follow.
    pub primary: SourceServer,
    /// The instance, which has a slot there.
    pub instance: String,
    /// As for [`Rebuilds::clone_from`].
    pub discard: bool,
}

/// Makes the data of an instance, or makes it fit to follow a primary again.
#[async_trait]
pub trait Rebuilds: Send + Sync {
    /// Makes the first copy of a new cluster and writes `secrets` to the passfile. The server is
    /// not started.
    ///
    /// # Errors
    /// When the directory is not empty, or a program fails.
    async fn init(&self, secrets: &Secrets) -> Result<GenerationId, RebuildError>;

    /// The histories that this instance knows.
    ///
    /// # Errors
    /// When a file cannot be read.
    async fn read_history(&self) -> Result<Vec<HistoryFile>, DiskError>;

    /// What `source`, a primary, writes.
    ///
    /// # Errors
    /// It cannot be reached within `within`, or is no primary yet.
    async fn source_line(
        &self,
        source: &SourceServer,
        within: Duration,
    ) -> Result<SourceTimeline, SqlError>;

    /// How this directory relates to that line. Only for a server that is down.
    ///
    /// # Errors
    /// When the control file or the WAL cannot be read.
    async fn compare(&self, source: &SourceTimeline) -> Result<TimelineRelation, DiskError>;

    /// Whether this directory has WAL that the timeline `timeline` of the source, with its history,
    /// does not have. Only for a server that is down.
    ///
    /// # Errors
    /// When the control file or the WAL cannot be read.
    async fn needs_rewind(&self, timeline: u32, history: &str) -> Result<bool, DiskError>;

    /// Helps a standby that follows `upstream` and gets no stream. It takes the upstream's present addresses,
    /// and reads the archive if `line` says that the upstream has removed the WAL that it needs.
    ///
    /// # Errors
    /// When the server does not answer, or a file cannot be written.
    async fn restream(
        &self,
        upstream: &Upstream,
        line: &SourceTimeline,
        postmaster: &dyn ServerProcess,
    ) -> Result<(), ChangeError>;

    /// Keeps a copy of what only this instance has, says which commits that were, and makes the
    /// directory a copy of `source` that can follow it. Only for a server that is down.
    ///
    /// # Errors
    /// When it is not possible; unless the error came before any write, the directory is
    /// quarantined then and needs a clone.
    async fn rewind(
        &self,
        source: &SourceServer,
        timeline: u32,
        history: &str,
    ) -> Result<(GenerationId, LostTransactions), RebuildError>;

    /// The transactions that a rewind has counted within this time, also one that has then failed.
    fn discarded(&self, within: Duration) -> Option<DiscardedCommits>;

    /// The fork at which [`Self::compare`] last found the WAL of this former primary to end.
    fn ended_at_fork(&self) -> Option<TimelineForkPoint>;

    /// Before a clone from a standby: lets `primary` begin a new WAL segment, if it still writes in the
    /// segment of its promotion (D16). A rewind and a clone from the primary do that by themselves.
    ///
    /// # Errors
    /// When `primary` does not answer, or is no primary yet.
    async fn leave_fork(&self, primary: &SourceServer) -> Result<(), RebuildError>;

    /// Copies `source` anew. The old directory is kept if it may have data that the source lacks, the
    /// newest only. `discard`: an operator allows its removal before the copy, if the disk has no room for
    /// both.
    ///
    /// # Errors
    /// When there is no room, or a program fails. The old directory is untouched then, unless it had to go
    /// first.
    async fn clone_from(
        &self,
        source: &SourceServer,
        discard: bool,
        progress: &(dyn Fn(CopiedBytes) + Sync),
    ) -> Result<GenerationId, RebuildError>;

    /// As [`Self::clone_from`], for an instance that is down. The clone has all WAL that the primary had at
    /// this call, unless its source is a declared one (D21). `None`: this source cannot give such a clone
    /// now.
    ///
    /// # Errors
    /// As [`Self::clone_from`]. The next call continues a clone from the archive.
    async fn clone_by(
        &self,
        order: &CloneRequest,
        progress: &(dyn Fn(CopiedBytes) + Sync),
    ) -> Result<Option<GenerationId>, RebuildError> {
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

    /// Makes the directories of tablespaces that `source` has and this host has not: a standby cannot replay
    /// their creation without them. Returns those that cannot be made.
    ///
    /// # Errors
    /// When `source` does not answer within `within`.
    async fn make_tablespaces(
        &self,
        source: &SourceServer,
        within: Duration,
    ) -> Result<Vec<PathBuf>, SqlError>;
}
