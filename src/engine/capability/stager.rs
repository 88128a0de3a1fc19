//! The capability to perform a cutover (a restore or a major upgrade). One instance, the builder,
//! prepares a staged copy of the data, the others copy it, and all finally swap it with their data
//! directories.

use async_trait::async_trait;
use regent_core::cutover::{CutoverOrder, StagedCopyInfo};
use regent_core::time::WallMs;

use crate::error::{DiskError, RebuildError, SqlError};
use crate::orders::CopySourceServer;

/// An error in a phase of a cutover.
#[derive(Debug, thiserror::Error)]
pub enum CutoverPhaseError {
    /// A file operation or a program failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// A connection or a query failed.
    #[error(transparent)]
    Sql(#[from] SqlError),
    /// Copying data from another server failed.
    #[error(transparent)]
    Rebuild(#[from] RebuildError),
    /// The phase was refused, for these human-readable reasons.
    #[error("{}", .0.join("; "))]
    Refused(Vec<String>),
}

/// A callback that receives progress messages from a long-running phase.
pub type ProgressCallback<'p> = &'p (dyn Fn(String) + Sync);

/// The result of building a staged copy: notes for the operator, and a description of the copy for
/// the other agents.
pub type StagedBuildResult = (Vec<String>, StagedCopyInfo);

/// Summarizes the data differences that verifications have found in the service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KnownDataDifferences {
    /// True if some instances are currently known to differ.
    pub are_known: bool,
    /// A backup that ended at this time or earlier may contain a difference that has been repaired since.
    pub backups_suspect_until: Option<WallMs>,
}

/// The work that an instance does in each phase of a cutover.
#[async_trait]
pub trait CutoverOperations: Send + Sync {
    /// Records what verifications have found, for the stages that follow.
    fn note_differences(&mut self, differences: KnownDataDifferences);

    /// Checks that the cutover is possible. On the builder, it returns the plan.
    ///
    /// # Errors
    /// Lists every obstacle to the cutover.
    async fn check(
        &self,
        order: &CutoverOrder,
        delayed: Option<&CopySourceServer>,
    ) -> Result<Vec<String>, CutoverPhaseError>;

    /// Builds the staged copy while the service keeps running.
    ///
    /// # Errors
    /// The copy cannot be built.
    async fn build(
        &mut self,
        order: &CutoverOrder,
        delayed: Option<&CopySourceServer>,
        progress: ProgressCallback<'_>,
    ) -> Result<StagedBuildResult, CutoverPhaseError>;

    /// On an instance other than the builder, clones the builder's staged copy at `source` and
    /// replicates from it.
    ///
    /// # Errors
    /// This host lacks an extension, or cannot reach the builder.
    async fn copy(
        &mut self,
        order: &CutoverOrder,
        source: &CopySourceServer,
        progress: ProgressCallback<'_>,
    ) -> Result<(), CutoverPhaseError>;

    /// Does as much work as possible before the service stops, to keep the downtime short.
    ///
    /// # Errors
    /// The copy cannot catch up.
    async fn get_ready(
        &mut self,
        order: &CutoverOrder,
        progress: ProgressCallback<'_>,
    ) -> Result<(), CutoverPhaseError>;

    /// In a logical upgrade, waits for the last changes to reach the copy while the primary runs
    /// without clients.
    ///
    /// # Errors
    /// The copy does not receive them in time.
    async fn drain(&mut self) -> Result<(), CutoverPhaseError>;

    /// Completes the staged copy after the instance's server has stopped, as the upgrade catch-up
    /// rule (R1) requires.
    ///
    /// # Errors
    /// The upgraded copy may lack a commit.
    async fn complete(
        &mut self,
        order: &CutoverOrder,
        progress: ProgressCallback<'_>,
    ) -> Result<StagedBuildResult, CutoverPhaseError>;

    /// On an instance other than the builder, completes the staged copy and stops its server, as
    /// the final data swap rule (R4) requires.
    ///
    /// # Errors
    /// As [`Self::copy`].
    async fn seal(
        &mut self,
        order: &CutoverOrder,
        source: &CopySourceServer,
        progress: ProgressCallback<'_>,
    ) -> Result<(), CutoverPhaseError>;

    /// The notes of [`Self::seal`] for the report.
    fn take_notes(&mut self) -> Vec<String> {
        Vec::new()
    }

    /// Swaps the staged copy with the data directory while none of the instance's servers runs.
    /// Returns false if they were already swapped.
    ///
    /// # Errors
    /// A directory cannot be renamed. Repeating the call resumes the swap.
    async fn swap(&mut self, order: &CutoverOrder) -> Result<bool, CutoverPhaseError>;

    /// Checks that a staged copy that waits for the next phase is still usable.
    ///
    /// # Errors
    /// The reason why it is not.
    async fn check_staged_copy(&mut self) -> Result<(), CutoverPhaseError>;

    /// Removes everything that a cutover has left on this host, except the old data that was kept.
    ///
    /// # Errors
    /// A file cannot be removed.
    async fn clean_up(&mut self) -> Result<(), CutoverPhaseError>;

    /// Removes the slots and publications of a logical upgrade that was given up, from the running server.
    ///
    /// # Errors
    /// When the server does not answer.
    async fn unpublish(&mut self) -> Result<(), CutoverPhaseError>;

    /// Removes the old data directories that cutovers have kept.
    ///
    /// # Errors
    /// A file cannot be removed.
    async fn discard_kept(&self) -> Result<(), CutoverPhaseError>;
}
