//! [`Staging`] as a capability.

use regent_core::cutover::CutoverOrder;

use crate::capability::{Built, Progress, StageError, Stager};
use crate::orders::Source;
use crate::postgres::staging::Staging;

#[regent_boxed::boxed]
impl Stager for Staging {
    async fn check(
        &self,
        order: &CutoverOrder,
        delayed: Option<&Source>,
    ) -> Result<Vec<String>, StageError> {
        Staging::check(self, order, delayed).await
    }

    async fn build(
        &mut self,
        order: &CutoverOrder,
        delayed: Option<&Source>,
        progress: Progress<'_>,
    ) -> Result<Built, StageError> {
        Staging::build(self, order, delayed, progress).await
    }

    async fn copy(
        &mut self,
        order: &CutoverOrder,
        source: &Source,
        progress: Progress<'_>,
    ) -> Result<(), StageError> {
        Staging::copy(self, order, source, progress).await
    }

    async fn get_ready(
        &mut self,
        order: &CutoverOrder,
        progress: Progress<'_>,
    ) -> Result<(), StageError> {
        Staging::get_ready(self, order, progress).await
    }

    async fn drain(&mut self) -> Result<(), StageError> {
        Staging::drain(self).await
    }

    async fn complete(
        &mut self,
        order: &CutoverOrder,
        progress: Progress<'_>,
    ) -> Result<Built, StageError> {
        Staging::complete(self, order, progress).await
    }

    async fn seal(
        &mut self,
        order: &CutoverOrder,
        source: &Source,
        progress: Progress<'_>,
    ) -> Result<(), StageError> {
        Staging::seal(self, order, source, progress).await
    }

    async fn swap(&mut self, order: &CutoverOrder) -> Result<bool, StageError> {
        Staging::swap(self, order).await
    }

    async fn look(&mut self) -> Result<(), StageError> {
        Staging::look(self).await
    }

    async fn tidy(&mut self) -> Result<(), StageError> {
        Staging::tidy(self).await
    }

    async fn unpublish(&mut self) -> Result<(), StageError> {
        Staging::unpublish(self).await
    }

    async fn discard_kept(&self) -> Result<(), StageError> {
        Staging::discard_kept(self).await
    }
}
