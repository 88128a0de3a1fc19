//! One site of an active-active pair (protocol.md P).

use std::io;

use async_trait::async_trait;
use regent_core::id::{Epoch, ServiceName};
use regent_core::site::checks::HandoverReadiness;
use regent_core::site::{
    AppliedPosition, LostTransactionExport, PeerPrimary, SiteFact, SiteHeartbeat, SiteInventory,
    SiteOrder,
};

use crate::error::{DiskError, SqlError};

/// Why work of a site failed.
#[derive(Debug, thiserror::Error)]
pub enum SiteError {
    /// The site's own server, or a session with the other site.
    #[error("{}", describe_sql_error(.0))]
    Sql(#[from] SqlError),
    /// A file.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The other site's primary.
    #[error("request to the other site's primary at {address} failed: {why}")]
    Source {
        /// Where it is.
        address: String,
        /// What it said, or why it said nothing.
        why: io::Error,
    },
    /// The wait for the sync set was cut short, so the commit proves nothing.
    #[error("a commit returned a warning, so it may not have reached the standbys: {0}")]
    Warned(String),
    /// People have to mend something first.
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

/// What a session is for. Each has its own, so that none waits for another's statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SiteSessionPurpose {
    /// The gates, before clients are let in.
    Start,
    /// Orders and their tasks.
    Orders,
    /// Beats.
    Heartbeats,
    /// The stream and its refills.
    Stream,
}

/// How the gates are after an order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteGateOutcome {
    /// As ordered.
    Set,
    /// Some stay shut until a refill: the site has lost the barrier of their hand-over.
    Lacking,
    /// All stay shut: the database is not whole, or is another site's.
    Unfit,
}

/// What a site has of the other one's beats.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReceivedHeartbeats {
    /// The newest beat of the other site.
    pub heartbeat: Option<SiteHeartbeat>,
    /// The newest beat of this site that the other one had then.
    pub echo: Option<SiteHeartbeat>,
}

/// An instance as a member of a site.
#[async_trait]
pub trait Sites: Send + Sync {
    /// Opens a session, and ends the earlier ones of its lane: their statements may still run. `None`: the
    /// database is no site yet.
    ///
    /// # Errors
    /// [`SiteError`], also for a schema of a newer release.
    async fn open(
        &self,
        database: &str,
        purpose: SiteSessionPurpose,
    ) -> Result<Option<Box<dyn SiteSession>>, SiteError>;

    /// Whether the server has the settings that a site needs.
    fn is_logical(&self) -> bool;

    /// On a standby: whether it could serve the other site after a promotion. It also drops the slots that
    /// are left from its time as the primary, because they would keep WAL for good.
    ///
    /// # Errors
    /// The server's.
    async fn has_trailing_slot(&self) -> Result<bool, SiteError>;
}

/// A session with the application's database, on a site's primary. Each method fails if the server
/// refuses, or does not answer in time.
#[async_trait]
pub trait SiteSession: Send + Sync {
    /// Returns when the sync set has all that this session has seen.
    ///
    /// # Errors
    /// [`SiteError`].
    async fn commit(&self) -> Result<(), SiteError>;

    /// Records the order, and sets the gates.
    async fn apply_order(
        &self,
        me: &ServiceName,
        order: &SiteOrder,
    ) -> Result<WriteGateOutcome, SiteError>;

    /// Refuses a database that was installed as another site, or that knows partitions which the order lacks.
    async fn check_site_identity(
        &self,
        me: &ServiceName,
        order: &SiteOrder,
    ) -> Result<(), SiteError>;

    /// What is wrong with the tables; empty: nothing.
    async fn guard_problems(&self) -> Result<String, SiteError>;

    /// What the database has recorded.
    async fn read_recorded_state(&self) -> Result<SiteInventory, SiteError>;

    /// The writers of a partition, and the guards. The caller adds the echo.
    async fn check_before_closing(&self, value: u32) -> Result<HandoverReadiness, SiteError>;

    /// Returns when a partition with a shut gate has no writer. It ends those that take longer than `ms`, and
    /// returns their number.
    async fn drain(&self, value: u32, ms: u64) -> Result<i64, SiteError>;

    /// Commits the barrier of a hand-over.
    async fn put_barrier(&self, epoch: Epoch) -> Result<(), SiteError>;

    /// Whether this barrier of the other site has arrived, and with it all of that site's earlier commits.
    async fn has_barrier(&self, epoch: Epoch) -> Result<bool, SiteError>;

    /// A barrier says nothing of a table that the subscription does not have.
    async fn check_all_tables_subscribed(&self) -> Result<(), SiteError>;

    /// Commits a beat, which the caller has read from its clock before.
    async fn commit_heartbeat(
        &self,
        heartbeat: SiteHeartbeat,
    ) -> Result<ReceivedHeartbeats, SiteError>;

    /// Ends the stream from the other site for good, and drops the slots that this site kept for it. Returns
    /// how far the stream had come.
    async fn detach_permanently(
        &self,
    ) -> Result<(AppliedPosition, Option<SiteHeartbeat>), SiteError>;

    /// Returns when nothing of the other site is applied any more.
    async fn stop_applying(&self) -> Result<(), SiteError>;

    /// Whether the subscription is there and enabled. An error of the worker disables it.
    async fn is_subscribed(&self) -> Result<bool, SiteError>;

    /// Makes the subscription of the primary of `role` listen to `source`. It disturbs none that does so
    /// already. Returns the fact to report if only a refill helps.
    async fn attach(
        &self,
        role: Epoch,
        source: &PeerPrimary,
    ) -> Result<Option<SiteFact>, SiteError>;

    /// Lets the other site forget what this site's sync set has.
    async fn advance_trailing_slot(
        &self,
        role: Epoch,
        source: &PeerPrimary,
    ) -> Result<(), SiteError>;

    /// How the other site's schema differs, or what a migration has left to do there; empty: nothing.
    async fn schema_differences(&self, source: &PeerPrimary) -> Result<String, SiteError>;

    /// Ends sessions that idle in a transaction while the apply worker waits for them. Returns a sentence
    /// about one that blocks it and stays.
    async fn unblock(&self) -> Result<Option<String>, SiteError>;

    /// Loads these partitions, or with `None` everything, and subscribes. Returns the number of rows.
    /// `progress` hears of each table with the rows before it.
    ///
    /// The session is used up, because its commits are not replicated from here on.
    ///
    /// # Errors
    /// [`SiteError`]. The site then has its old rows, and no subscription.
    async fn refill(
        self: Box<Self>,
        role: Epoch,
        source: &PeerPrimary,
        values: Option<&[u32]>,
        progress: &(dyn for<'t> Fn(&'t str, u64) + Sync),
    ) -> Result<u64, SiteError>;

    /// Writes the own transactions that the other site has not heard into a synced file that is named by
    /// `epoch`. The database then counts as empty, so that no gate opens before a refill.
    ///
    /// # Errors
    /// [`SiteError`], also if this server has not kept all of them.
    async fn export(
        &self,
        heard: AppliedPosition,
        epoch: Epoch,
    ) -> Result<LostTransactionExport, SiteError>;
}
