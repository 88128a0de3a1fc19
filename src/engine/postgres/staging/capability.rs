//! Implements the engine-independent `CutoverOperations` trait, which the agent uses for restores and
//! upgrades, by delegating to [`Staging`].

use regent_core::cutover::CutoverOrder;

use crate::capability::{
    CutoverOperations, CutoverPhaseError, KnownDataDifferences, ProgressCallback, StagedBuildResult,
};
use crate::orders::CopySourceServer;
use crate::postgres::staging::Staging;

#[regent_boxed::boxed]
impl CutoverOperations for Staging {
    fn note_differences(&mut self, differences: KnownDataDifferences) {
        self.differences = differences;
    }

    async fn check(
        &self,
        order: &CutoverOrder,
        delayed: Option<&CopySourceServer>,
    ) -> Result<Vec<String>, CutoverPhaseError>;
    async fn build(
        &mut self,
        order: &CutoverOrder,
        delayed: Option<&CopySourceServer>,
        progress: ProgressCallback<'_>,
    ) -> Result<StagedBuildResult, CutoverPhaseError>;
    async fn copy(
        &mut self,
        order: &CutoverOrder,
        source: &CopySourceServer,
        progress: ProgressCallback<'_>,
    ) -> Result<(), CutoverPhaseError>;
    async fn get_ready(
        &mut self,
        order: &CutoverOrder,
        progress: ProgressCallback<'_>,
    ) -> Result<(), CutoverPhaseError>;
    async fn drain(&mut self) -> Result<(), CutoverPhaseError>;
    async fn complete(
        &mut self,
        order: &CutoverOrder,
        progress: ProgressCallback<'_>,
    ) -> Result<StagedBuildResult, CutoverPhaseError>;
    async fn seal(
        &mut self,
        order: &CutoverOrder,
        source: &CopySourceServer,
        progress: ProgressCallback<'_>,
    ) -> Result<(), CutoverPhaseError>;

    fn take_notes(&mut self) -> Vec<String> {
        std::mem::take(&mut self.notes)
    }

    async fn swap(&mut self, order: &CutoverOrder) -> Result<bool, CutoverPhaseError>;
    async fn check_staged_copy(&mut self) -> Result<(), CutoverPhaseError>;
    async fn clean_up(&mut self) -> Result<(), CutoverPhaseError>;
    async fn unpublish(&mut self) -> Result<(), CutoverPhaseError>;
    async fn discard_kept(&self) -> Result<(), CutoverPhaseError>;
}
