//! [`Site`] and its sessions as a capability.

use regent_core::id::{Epoch, ServiceName};
use regent_core::site::judge::BeforeShut;
use regent_core::site::{Beat, Export, Fact, Heard, SiteOrder, Source, Survey};

use crate::capability::{Gates, Lane, Pulse, SiteError, SiteSession, Sites};
use crate::postgres::site::{Session, Site};

#[regent_boxed::boxed]
impl Sites for Site {
    async fn open(
        &self,
        database: &str,
        lane: Lane,
    ) -> Result<Option<Box<dyn SiteSession>>, SiteError> {
        Ok(Site::open(self, database, lane).await?.map(|session| Box::new(session) as _))
    }

    fn is_logical(&self) -> bool {
        Site::is_logical(self)
    }

    async fn has_trailing_slot(&self) -> Result<bool, SiteError> {
        Site::has_trailing_slot(self).await
    }
}

#[regent_boxed::boxed]
impl SiteSession for Session {
    async fn commit(&self) -> Result<(), SiteError> {
        Session::commit(self).await
    }

    async fn obey(&self, me: &ServiceName, order: &SiteOrder) -> Result<Gates, SiteError> {
        Session::obey(self, me, order).await
    }

    async fn belongs_to(&self, me: &ServiceName, order: &SiteOrder) -> Result<(), SiteError> {
        Session::belongs_to(self, me, order).await
    }

    async fn unguarded(&self) -> Result<String, SiteError> {
        Session::unguarded(self).await
    }

    async fn survey(&self) -> Result<Survey, SiteError> {
        Session::survey(self).await
    }

    async fn before_shut(&self, value: u32) -> Result<BeforeShut, SiteError> {
        Session::before_shut(self, value).await
    }

    async fn drain(&self, value: u32, ms: u64) -> Result<i64, SiteError> {
        Session::drain(self, value, ms).await
    }

    async fn put_barrier(&self, epoch: Epoch) -> Result<(), SiteError> {
        Session::put_barrier(self, epoch).await
    }

    async fn has_barrier(&self, epoch: Epoch) -> Result<bool, SiteError> {
        Session::has_barrier(self, epoch).await
    }

    async fn receives_all(&self) -> Result<(), SiteError> {
        Session::receives_all(self).await
    }

    async fn beat(&self, beat: Beat) -> Result<Pulse, SiteError> {
        Session::beat(self, beat).await
    }

    async fn pledge(&self) -> Result<(Heard, Option<Beat>), SiteError> {
        Session::pledge(self).await
    }

    async fn deafen(&self) -> Result<(), SiteError> {
        Session::deafen(self).await
    }

    async fn listens(&self) -> Result<bool, SiteError> {
        Session::listens(self).await
    }

    async fn attach(&self, role: Epoch, source: &Source) -> Result<Option<Fact>, SiteError> {
        Session::attach(self, role, source).await
    }

    async fn trail(&self, role: Epoch, source: &Source) -> Result<(), SiteError> {
        Session::trail(self, role, source).await
    }

    async fn differs(&self, source: &Source) -> Result<String, SiteError> {
        Session::differs(self, source).await
    }

    async fn unblock(&self) -> Result<Option<String>, SiteError> {
        Session::unblock(self).await
    }

    async fn refill(
        self: Box<Self>,
        role: Epoch,
        source: &Source,
        values: Option<&[u32]>,
        progress: &(dyn for<'t> Fn(&'t str, u64) + Sync),
    ) -> Result<u64, SiteError> {
        Session::refill(*self, role, source, values, progress).await
    }

    async fn export(&self, heard: Heard, epoch: Epoch) -> Result<Export, SiteError> {
        Session::export(self, heard, epoch).await
    }
}
