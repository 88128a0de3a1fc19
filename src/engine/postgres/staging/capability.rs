//! [`Staging`] as a capability.

use regent_core::cutover::CutoverOrder;

use crate::capability::{Built, Differences, Progress, StageError, Stager};
use crate::orders::Source;
use crate::postgres::staging::Staging;

#[regent_boxed::boxed]
impl Stager for Staging {
    fn note_differences(&mut self, differences: Differences) {
        self.differences = differences;
    }

    async fn check(
        &self,
        order: &CutoverOrder,
        delayed: Option<&Source>,
    ) -> Result<Vec<String>, StageError>;
    async fn build(
        &mut self,
        order: &CutoverOrder,
        delayed: Option<&Source>,
        progress: Progress<'_>,
    ) -> Result<Built, StageError>;
    async fn copy(
        &mut self,
        order: &CutoverOrder,
        source: &Source,
        progress: Progress<'_>,
    ) -> Result<(), StageError>;
    async fn get_ready(
        &mut self,
        order: &CutoverOrder,
        progress: Progress<'_>,
    ) -> Result<(), StageError>;
    async fn drain(&mut self) -> Result<(), StageError>;
    async fn complete(
        &mut self,
        order: &CutoverOrder,
        progress: Progress<'_>,
    ) -> Result<Built, StageError>;
    async fn seal(
        &mut self,
        order: &CutoverOrder,
        source: &Source,
        progress: Progress<'_>,
    ) -> Result<(), StageError>;

    fn take_notes(&mut self) -> Vec<String> {
        std::mem::take(&mut self.notes)
    }

    async fn swap(&mut self, order: &CutoverOrder) -> Result<bool, StageError>;
    async fn look(&mut self) -> Result<(), StageError>;
    async fn tidy(&mut self) -> Result<(), StageError>;
    async fn unpublish(&mut self) -> Result<(), StageError>;
    async fn discard_kept(&self) -> Result<(), StageError>;
}
