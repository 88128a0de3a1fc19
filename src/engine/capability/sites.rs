//! The capability to operate one site, which is one half of an active-active pair. Each site
//! replicates logically from the other, and has a write gate for each partition that controls
//! whether it may write there.

use std::io;

use async_trait::async_trait;
use regent_core::id::{Epoch, ServiceName};
use regent_core::site::checks::HandoverReadiness;
use regent_core::site::{
    AppliedPosition, LostTransactionExport, PeerSitePrimary, SiteDirective, SiteHeartbeat,
    SiteRecordedState, SiteReportItem,
};

use crate::error::{DiskError, SqlError};

/// An error in an operation on a site of an active-active pair.
#[derive(Debug, thiserror::Error)]
pub enum SiteError {
    /// A query failed on this site's server, or in a session with the other site.
    #[error("{}", describe_sql_error(.0))]
    Sql(#[from] SqlError),
    /// A file operation failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// A request to the other site's primary failed.
    #[error("request to the other site's primary at {address} failed: {why}")]
    Source { address: String, why: io::Error },
    /// The wait for the synchronous standbys was cancelled, so the commit may not be replicated.
    #[error("a commit returned a warning, so it may not have reached the standbys: {0}")]
    Warned(String),
    /// An operator must fix the described problem first.
    #[error("{0}")]
    Unfit(String),
}

pub(crate) fn describe_sql_error(error: &SqlError) -> String {
    match error {
        SqlError::Connect(_) | SqlError::Statement { .. } => {
            format!("{error}: {}", error.server_message())
        }
        other => other.server_message(),
    }
}

/// The purpose of a site's database session. Each purpose has its own session, so that none waits
/// for another's statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SiteSessionPurpose {
    /// Setting the write gates before clients are admitted.
    Start,
    /// Executing the coordinators' commands.
    Orders,
    /// Writing heartbeats.
    Heartbeats,
    /// Managing replication from the other site, including reloads.
    Stream,
}

/// The state of a site's write gates after it has applied a command from the coordinators.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteGateOutcome {
    /// All write gates are set as commanded.
    Set,
    /// Some write gates stay closed until a reload, because the site has lost the barrier of their
    /// handover.
    Lacking,
    /// All write gates stay closed, because the database is incomplete or belongs to another site.
    Unfit,
}

/// The heartbeats that a site has received from the other site.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReceivedHeartbeats {
    /// The other site's newest heartbeat.
    pub heartbeat: Option<SiteHeartbeat>,
    /// This site's newest heartbeat that the other site had received when it wrote its own.
    pub echo: Option<SiteHeartbeat>,
}

/// Operations of an instance that belongs to a site of an active-active pair.
#[async_trait]
pub trait PairSiteOperations: Send + Sync {
    /// Opens a session, and terminates earlier sessions with the same purpose, whose statements may
    /// still be running. Returns `None` if the database is not set up as a site yet.
    ///
    /// # Errors
    /// [`SiteError`], including when a newer release installed the schema.
    async fn open(
        &self,
        database: &str,
        purpose: SiteSessionPurpose,
    ) -> Result<Option<Box<dyn SiteSession>>, SiteError>;

    /// Whether the server has the settings that a site needs.
    fn is_logical(&self) -> bool;

    /// True if this standby could serve the other site's replication after a promotion. It also
    /// drops slots left from its time as the primary, which would retain WAL forever.
    ///
    /// # Errors
    /// A query fails.
    async fn has_trailing_slot(&self) -> Result<bool, SiteError>;
}

/// A session with the application's database, on a site's primary. Each method fails if the server
/// refuses, or does not answer in time.
#[async_trait]
pub trait SiteSession: Send + Sync {
    /// Waits until the synchronous standbys have everything that this session has seen.
    ///
    /// # Errors
    /// [`SiteError`].
    async fn commit(&self) -> Result<(), SiteError>;

    /// Records the coordinators' command in the database, and sets the write gates accordingly.
    async fn apply_order(
        &self,
        me: &ServiceName,
        order: &SiteDirective,
    ) -> Result<WriteGateOutcome, SiteError>;

    /// Fails if the database was installed as a different site, or has partitions that `order`
    /// lacks.
    async fn check_site_identity(
        &self,
        me: &ServiceName,
        order: &SiteDirective,
    ) -> Result<(), SiteError>;

    /// Describes problems with the tables' write guards. Empty if there are none.
    async fn guard_problems(&self) -> Result<String, SiteError>;

    /// Reads the site state that is recorded in the database.
    async fn read_recorded_state(&self) -> Result<SiteRecordedState, SiteError>;

    /// Checks a partition's active writers and the write guards before its gate is closed. The
    /// caller adds the echoed heartbeat.
    async fn check_before_closing(&self, value: u32) -> Result<HandoverReadiness, SiteError>;

    /// Waits until a partition with a closed write gate has no writers. It terminates those that
    /// take longer than `ms` milliseconds, and returns their number.
    async fn drain(&self, value: u32, ms: u64) -> Result<i64, SiteError>;

    /// Commits the barrier of a hand-over.
    async fn put_barrier(&self, epoch: Epoch) -> Result<(), SiteError>;

    /// Whether this barrier of the other site has arrived, and with it all of that site's earlier commits.
    async fn has_barrier(&self, epoch: Epoch) -> Result<bool, SiteError>;

    /// Checks that the subscription includes every table, because a barrier proves nothing about a
    /// table that is not replicated.
    async fn check_all_tables_subscribed(&self) -> Result<(), SiteError>;

    /// Commits a heartbeat whose time the caller has already read from its clock.
    async fn commit_heartbeat(
        &self,
        heartbeat: SiteHeartbeat,
    ) -> Result<ReceivedHeartbeats, SiteError>;

    /// Permanently stops replication from the other site, and drops the slots that this site kept
    /// for it. Returns how far replication had progressed.
    async fn detach_permanently(
        &self,
    ) -> Result<(AppliedPosition, Option<SiteHeartbeat>), SiteError>;

    /// Stops applying the other site's changes, and waits until that has taken effect.
    async fn stop_applying(&self) -> Result<(), SiteError>;

    /// True if the subscription exists and is enabled. An error in the apply worker disables it.
    async fn is_subscribed(&self) -> Result<bool, SiteError>;

    /// Points the subscription at `source` on behalf of the primary of epoch `role`, unless it
    /// already points there. Returns a fact to report if only a reload can restore replication.
    async fn attach(
        &self,
        role: Epoch,
        source: &PeerSitePrimary,
    ) -> Result<Option<SiteReportItem>, SiteError>;

    /// Advances the trailing slot on the other site past the changes that this site's synchronous
    /// standbys already have.
    async fn advance_trailing_slot(
        &self,
        role: Epoch,
        source: &PeerSitePrimary,
    ) -> Result<(), SiteError>;

    /// Describes how the other site's schema differs, or what a migration still has to do there.
    /// Empty if there is nothing.
    async fn schema_differences(&self, source: &PeerSitePrimary) -> Result<String, SiteError>;

    /// Terminates idle-in-transaction sessions that block the apply worker. Returns a description
    /// of any blocking session that remains.
    async fn unblock(&self) -> Result<Option<String>, SiteError>;

    /// Reloads the partitions in `values` (all data if `None`) from the other site, and subscribes
    /// to it. Returns the number of rows. `progress` is called with each table and the number of
    /// rows loaded before it.
    ///
    /// This consumes the session, because its later commits would not be replicated.
    ///
    /// # Errors
    /// [`SiteError`]. The site then has its old rows, and no subscription.
    async fn refill(
        self: Box<Self>,
        role: Epoch,
        source: &PeerSitePrimary,
        values: Option<&[u32]>,
        progress: &(dyn for<'t> Fn(&'t str, u64) + Sync),
    ) -> Result<u64, SiteError>;

    /// Durably writes the local transactions that the other site has not received to a file named
    /// after `epoch`. The database then counts as empty, so that no write gate opens before a
    /// reload.
    ///
    /// # Errors
    /// [`SiteError`], including when this server no longer has all those transactions.
    async fn export(
        &self,
        heard: AppliedPosition,
        epoch: Epoch,
    ) -> Result<LostTransactionExport, SiteError>;
}
