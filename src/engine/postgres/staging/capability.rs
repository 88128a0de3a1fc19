//! Implements the engine-independent `Stager` trait, which the agent uses for restores and
//! upgrades, by delegating to [`Staging`].

use regent_core::cutover::CutoverOrder;

use crate::capability::{
    KnownDifferences, ProgressCallback, StageError, StagedBuildResult, Stager,
};
use crate::orders::SourceServer;
use crate::postgres::staging::Staging;

#[regent_boxed::boxed]
impl Stager for Staging {
    fn note_differences(&mut self, differences: KnownDifferences) {
        self.differences = differences;
    }

    async fn check(
        &self,
        order: &CutoverOrder,
        delayed: Option<&SourceServer>,
    ) -> Result<Vec<String>, StageError>;
    async fn build(
        &mut self,
        order: &CutoverOrder,
        delayed: Option<&SourceServer>,
        progress: ProgressCallback<'_>,
    ) -> Result<StagedBuildResult, StageError>;
    async fn copy(
        &mut self,
        order: &CutoverOrder,
        source: &SourceServer,
        progress: ProgressCallback<'_>,
    ) -> Result<(), StageError>;
    async fn get_ready(
        &mut self,
        order: &CutoverOrder,
        progress: ProgressCallback<'_>,
    ) -> Result<(), StageError>;
    async fn drain(&mut self) -> Result<(), StageError>;
    async fn complete(
        &mut self,
        order: &CutoverOrder,
        progress: ProgressCallback<'_>,
    ) -> Result<StagedBuildResult, StageError>;
    async fn seal(
        &mut self,
        order: &CutoverOrder,
        source: &SourceServer,
        progress: ProgressCallback<'_>,
    ) -> Result<(), StageError>;

    fn take_notes(&mut self) -> Vec<String> {
        std::mem::take(&mut self.notes)
    }

    async fn swap(&mut self, order: &CutoverOrder) -> Result<bool, StageError>;
    async fn check_staged_copy(&mut self) -> Result<(), StageError>;
    async fn clean_up(&mut self) -> Result<(), StageError>;
    async fn unpublish(&mut self) -> Result<(), StageError>;
    async fn discard_kept(&self) -> Result<(), StageError>;
}
