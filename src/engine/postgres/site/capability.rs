//! Implements the engine-independent traits for active-active pairs by delegating to
//! [`PostgresSite`] and its sessions.

use regent_core::id::{Epoch, ServiceName};
use regent_core::site::checks::HandoverReadiness;
use regent_core::site::{
    AppliedPosition, LostTransactionExport, PeerSitePrimary, SiteDirective, SiteHeartbeat,
    SiteRecordedState, SiteReportItem,
};

use crate::capability::{
    PairSiteOperations, ReceivedHeartbeats, SiteError, SiteSession, SiteSessionPurpose,
    WriteGateOutcome,
};
use crate::postgres::site::{PostgresSite, PostgresSiteSession};

#[regent_boxed::boxed]
impl PairSiteOperations for PostgresSite {
    async fn open(
        &self,
        database: &str,
        class: SiteSessionPurpose,
    ) -> Result<Option<Box<dyn SiteSession>>, SiteError> {
        Ok(PostgresSite::open(self, database, class).await?.map(|session| Box::new(session) as _))
    }

    fn is_logical(&self) -> bool {
        PostgresSite::is_logical(self)
    }

    async fn has_trailing_slot(&self) -> Result<bool, SiteError>;
}

#[regent_boxed::boxed]
impl SiteSession for PostgresSiteSession {
    async fn commit(&self) -> Result<(), SiteError>;
    async fn apply_order(
        &self,
        me: &ServiceName,
        order: &SiteDirective,
    ) -> Result<WriteGateOutcome, SiteError>;
    async fn check_site_identity(
        &self,
        me: &ServiceName,
        order: &SiteDirective,
    ) -> Result<(), SiteError>;
    async fn guard_problems(&self) -> Result<String, SiteError>;
    async fn read_recorded_state(&self) -> Result<SiteRecordedState, SiteError>;
    async fn check_before_closing(&self, value: u32) -> Result<HandoverReadiness, SiteError>;
    async fn drain(&self, value: u32, ms: u64) -> Result<i64, SiteError>;
    async fn put_barrier(&self, epoch: Epoch) -> Result<(), SiteError>;
    async fn has_barrier(&self, epoch: Epoch) -> Result<bool, SiteError>;
    async fn check_all_tables_subscribed(&self) -> Result<(), SiteError>;
    async fn commit_heartbeat(
        &self,
        heartbeat: SiteHeartbeat,
    ) -> Result<ReceivedHeartbeats, SiteError>;
    async fn detach_permanently(
        &self,
    ) -> Result<(AppliedPosition, Option<SiteHeartbeat>), SiteError>;
    async fn stop_applying(&self) -> Result<(), SiteError>;
    async fn is_subscribed(&self) -> Result<bool, SiteError>;
    async fn attach(
        &self,
        role: Epoch,
        source: &PeerSitePrimary,
    ) -> Result<Option<SiteReportItem>, SiteError>;
    async fn advance_trailing_slot(
        &self,
        role: Epoch,
        source: &PeerSitePrimary,
    ) -> Result<(), SiteError>;
    async fn schema_differences(&self, source: &PeerSitePrimary) -> Result<String, SiteError>;
    async fn unblock(&self) -> Result<Option<String>, SiteError>;

    async fn refill(
        self: Box<Self>,
        role: Epoch,
        source: &PeerSitePrimary,
        values: Option<&[u32]>,
        progress: &(dyn for<'t> Fn(&'t str, u64) + Sync),
    ) -> Result<u64, SiteError> {
        PostgresSiteSession::refill(*self, role, source, values, progress).await
    }

    async fn export(
        &self,
        heard: AppliedPosition,
        epoch: Epoch,
    ) -> Result<LostTransactionExport, SiteError>;
}
