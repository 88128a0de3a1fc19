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

    async fn has_trailing_slot(&self) -> Result<bool, SiteError>;
}

#[regent_boxed::boxed]
impl SiteSession for Session {
    async fn commit(&self) -> Result<(), SiteError>;
    async fn obey(&self, me: &ServiceName, order: &SiteOrder) -> Result<Gates, SiteError>;
    async fn belongs_to(&self, me: &ServiceName, order: &SiteOrder) -> Result<(), SiteError>;
    async fn unguarded(&self) -> Result<String, SiteError>;
    async fn survey(&self) -> Result<Survey, SiteError>;
    async fn before_shut(&self, value: u32) -> Result<BeforeShut, SiteError>;
    async fn drain(&self, value: u32, ms: u64) -> Result<i64, SiteError>;
    async fn put_barrier(&self, epoch: Epoch) -> Result<(), SiteError>;
    async fn has_barrier(&self, epoch: Epoch) -> Result<bool, SiteError>;
    async fn receives_all(&self) -> Result<(), SiteError>;
    async fn beat(&self, beat: Beat) -> Result<Pulse, SiteError>;
    async fn pledge(&self) -> Result<(Heard, Option<Beat>), SiteError>;
    async fn deafen(&self) -> Result<(), SiteError>;
    async fn listens(&self) -> Result<bool, SiteError>;
    async fn attach(&self, role: Epoch, source: &Source) -> Result<Option<Fact>, SiteError>;
    async fn trail(&self, role: Epoch, source: &Source) -> Result<(), SiteError>;
    async fn differs(&self, source: &Source) -> Result<String, SiteError>;
    async fn unblock(&self) -> Result<Option<String>, SiteError>;

    async fn refill(
        self: Box<Self>,
        role: Epoch,
        source: &Source,
        values: Option<&[u32]>,
        progress: &(dyn for<'t> Fn(&'t str, u64) + Sync),
    ) -> Result<u64, SiteError> {
        Session::refill(*self, role, source, values, progress).await
    }

    async fn export(&self, heard: Heard, epoch: Epoch) -> Result<Export, SiteError>;
}
