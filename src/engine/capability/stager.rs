//! The staged copy of a restore or an upgrade (protocol.md R).

use async_trait::async_trait;
use regent_core::cutover::{CutoverOrder, StagedCopyInfo};
use regent_core::time::WallMs;

use crate::error::{DiskError, RebuildError, SqlError};
use crate::orders::SourceServer;

/// Why a stage cannot be done.
#[derive(Debug, thiserror::Error)]
pub enum StageError {
    /// Files or programs.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// A question to a server.
    #[error(transparent)]
    Sql(#[from] SqlError),
    /// A copy of another server.
    #[error(transparent)]
    Rebuild(#[from] RebuildError),
    /// Reasons for people.
    #[error("{}", .0.join("; "))]
    Refused(Vec<String>),
}

/// Hears what a long stage does.
pub type ProgressCallback<'p> = &'p (dyn Fn(String) + Sync);

/// What a stage has made: notes for people, and the copy for the other agents.
pub type StagedBuildResult = (Vec<String>, StagedCopyInfo);

/// What verifications have found in the data of the service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KnownDifferences {
    /// Some instances are known to differ now.
    pub are_known: bool,
    /// A backup that ended at this time or earlier may contain a difference that has been repaired since.
    pub backups_suspect_until: Option<WallMs>,
}

/// An instance's part in each stage of a cutover.
#[async_trait]
pub trait Stager: Send + Sync {
    /// Records what verifications have found, for the stages that follow.
    fn note_differences(&mut self, differences: KnownDifferences);

    /// Returns the plan, if this is the builder.
    ///
    /// # Errors
    /// All that speaks against the cutover.
    async fn check(
        &self,
        order: &CutoverOrder,
        delayed: Option<&SourceServer>,
    ) -> Result<Vec<String>, StageError>;

    /// Makes the staged copy while the service goes on.
    ///
    /// # Errors
    /// Why there is none.
    async fn build(
        &mut self,
        order: &CutoverOrder,
        delayed: Option<&SourceServer>,
        progress: ProgressCallback<'_>,
    ) -> Result<StagedBuildResult, StageError>;

    /// Of the other instances: copies the builder's copy at `source`, and follows it.
    ///
    /// # Errors
    /// When this host lacks an extension, or cannot reach the builder.
    async fn copy(
        &mut self,
        order: &CutoverOrder,
        source: &SourceServer,
        progress: ProgressCallback<'_>,
    ) -> Result<(), StageError>;

    /// Does before the stop all that would make it longer.
    ///
    /// # Errors
    /// When the copy cannot catch up.
    async fn get_ready(
        &mut self,
        order: &CutoverOrder,
        progress: ProgressCallback<'_>,
    ) -> Result<(), StageError>;

    /// Of a logical upgrade, while the primary runs without clients.
    ///
    /// # Errors
    /// When the copy does not get the last changes in time.
    async fn drain(&mut self) -> Result<(), StageError>;

    /// Completes the copy after the instance's server has stopped (R1).
    ///
    /// # Errors
    /// When the copy of an upgrade may lack a commit.
    async fn complete(
        &mut self,
        order: &CutoverOrder,
        progress: ProgressCallback<'_>,
    ) -> Result<StagedBuildResult, StageError>;

    /// Of the other instances: completes the copy, and stops its server (R4).
    ///
    /// # Errors
    /// As [`Self::copy`].
    async fn seal(
        &mut self,
        order: &CutoverOrder,
        source: &SourceServer,
        progress: ProgressCallback<'_>,
    ) -> Result<(), StageError>;

    /// The notes of [`Self::seal`] for the report.
    fn take_notes(&mut self) -> Vec<String> {
        Vec::new()
    }

    /// Exchanges the directories, while no server of the instance runs. Returns whether that was still to do.
    ///
    /// # Errors
    /// When a directory cannot be renamed; the same call goes on.
    async fn swap(&mut self, order: &CutoverOrder) -> Result<bool, StageError>;

    /// Fails if a copy that waits for its next stage can no longer be used.
    ///
    /// # Errors
    /// Why not.
    async fn check_staged_copy(&mut self) -> Result<(), StageError>;

    /// Removes all that a cutover has left on this host, except kept data.
    ///
    /// # Errors
    /// When a file cannot be removed.
    async fn clean_up(&mut self) -> Result<(), StageError>;

    /// Removes the slots and publications of a logical upgrade that was given up, from the running server.
    ///
    /// # Errors
    /// When the server does not answer.
    async fn unpublish(&mut self) -> Result<(), StageError>;

    /// Removes the data that cutovers have kept.
    ///
    /// # Errors
    /// When a file cannot be removed.
    async fn discard_kept(&self) -> Result<(), StageError>;
}
