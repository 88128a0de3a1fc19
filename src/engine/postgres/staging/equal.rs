//! Verifies that an upgraded copy equals the old database.
//!
//! - The logical method compares rows and catalogs of both servers before the write pause. During
//!   the pause, it compares catalogs, sequences, `template1`, and rows that kept changing.
//! - The physical method compares a trial copy with its rows, before and after `pg_upgrade` before
//!   the write pause. During the pause, it compares catalogs and sequences.
//!
//! Different versions print expressions differently. So a logical upgrade also verifies that the
//! primary's catalogs, including all expressions and function bodies, are unchanged since the copy
//! was taken.

use std::time::Duration;

use regent_core::verify::VerifyEffort;
use tokio::time::Instant;
use tokio_postgres::Config;

use super::error::refused;
use super::logical::{UNREPLICATED_DATABASE, UpgradeReplication};
use super::server::Psql;
use crate::capability::{ComparisonOutcome, CutoverPhaseError, ProgressCallback};
use crate::error::SqlError;
use crate::postgres::auth::passfile;
use crate::postgres::compare::{
    BusyRows, ComparedCopyKind, ComparedServers, Comparison, DataHashExtent, OpenSession,
    RecordedDataHashes,
};
use crate::postgres::connection::link::SqlSession;
use crate::postgres::instance::Postgres;
use crate::postgres::names::REWIND_ROLE;

const LOGIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The first version with `pg_read_all_data`. Before it, only a superuser can read each table.
const READ_ALL_DATA_VERSION: u32 = 14;
const APPLICATION_NAME: &str = "regent upgrade";

/// One of the two servers that an upgrade compares: the primary or the staged copy.
#[derive(Clone, Copy)]
pub(super) enum UpgradeServer<'s> {
    Primary(&'s Postgres, &'s Psql),
    Copy(&'s Psql),
}

/// The servers in a comparison: the old one, and the new one if both are running.
struct UpgradeServers<'s> {
    all: Vec<UpgradeServer<'s>>,
    follower: Option<&'s UpgradeReplication>,
}

impl UpgradeServer<'_> {
    /// Connects to `database` as a non-superuser where the version allows it, because planning a
    /// query can call functions of the table's owner.
    async fn open(self, database: &str) -> Result<Box<dyn OpenSession>, SqlError> {
        let (Self::Primary(_, psql) | Self::Copy(psql)) = self;
        let has_reader = psql.programs.version >= READ_ALL_DATA_VERSION;
        if let (Self::Primary(live, _), true) = (self, has_reader) {
            let password = passfile::password(&live.options.passfile, REWIND_ROLE)?;
            return live
                .open_reader(None, (REWIND_ROLE, &password), (database, APPLICATION_NAME))
                .await;
        }
        let mut config = Config::new();
        config.host_path(&psql.socket_dir).port(psql.port).dbname(database);
        config
            .user(if has_reader { REWIND_ROLE } else { &psql.user })
            .application_name(APPLICATION_NAME);
        Ok(Box::new(SqlSession::connect(&config, Instant::now() + LOGIN_TIMEOUT).await?))
    }
}

#[regent_boxed::boxed]
impl ComparedServers for UpgradeServers<'_> {
    fn names(&self) -> Vec<String> {
        let name =
            |(UpgradeServer::Primary(_, psql) | UpgradeServer::Copy(psql)): &UpgradeServer<'_>| {
                format!("version {}", psql.programs.version)
            };
        self.all.iter().map(name).collect()
    }

    async fn open(&self, at: usize, database: &str) -> Result<Box<dyn OpenSession>, SqlError> {
        self.all[at].open(database).await
    }

    /// Waits until the copy has the primary's commits. Without logical replication neither server
    /// accepts writes, so there is nothing to wait for.
    async fn catch_up(&self, _at: usize) -> Result<(), String> {
        let (Some(follower), [UpgradeServer::Primary(live, _), UpgradeServer::Copy(copy)]) =
            (self.follower, &self.all[..])
        else {
            return Ok(());
        };
        live.commit_barrier().await?;
        follower.sync_with_markers(copy).await.map_err(|error| error.to_string())
    }
}

/// Fails with every difference and every part that could not be compared. Row keys go only to the
/// agent's log, because the error is stored in the Raft log.
fn require_equal(verified: ComparisonOutcome) -> Result<String, CutoverPhaseError> {
    let ComparisonOutcome { findings, keys } = verified;
    let mut why = Vec::new();
    for (it, keys) in findings.differences.iter().zip(keys) {
        if !keys.is_empty() {
            let keys = keys.join("; ");
            tracing::warn!(
                object = it.object,
                keys,
                "verification found rows that differ between the upgraded copy and the original \
                 database"
            );
        }
        why.push(format!(
            "the copy differs in its {}: {}: {}",
            it.aspect.as_str(),
            it.object,
            it.detail
        ));
    }
    why.extend(
        findings.omissions.iter().map(|it| format!("{} cannot be compared: {}", it.object, it.why)),
    );
    CutoverPhaseError::fail_if_any(why)?;
    Ok(format!("{} tables with {} rows", findings.table_count, findings.row_count))
}

/// Compares the primary with a copy that is still replicating from it. Returns a summary, and the
/// rows that kept changing and must be compared during the write pause.
pub(super) async fn compare_while_replicating(
    live: &Postgres,
    follower: &UpgradeReplication,
    copy: &Psql,
    progress: ProgressCallback<'_>,
) -> Result<(String, Vec<BusyRows>), CutoverPhaseError> {
    let all =
        vec![UpgradeServer::Primary(live, follower.primary_psql()), UpgradeServer::Copy(copy)];
    let sides = UpgradeServers { all, follower: Some(follower) };
    let mut comparison =
        Comparison::new(&sides, ComparedCopyKind::Upgraded, VerifyEffort::default(), progress);
    for database in comparison.databases().await? {
        if comparison.enter_database(&database).await {
            comparison.compare_catalogs().await;
            comparison.compare_tables().await;
        }
    }
    let busy = comparison.take_busy_rows();
    // Check for recorded schema changes first, because they explain a difference better than the
    // comparison does.
    follower.check_replicable().await?;
    let compared = require_equal(comparison.finish())?;
    Ok((format!("proof: the copy has the same catalogs, and the same {compared}"), busy))
}

/// Compares what may have changed unnoticed since [`compare_while_replicating`]. Neither server
/// accepts writes at this point.
pub(super) async fn compare_during_pause(
    primary: UpgradeServer<'_>,
    copy: &Psql,
    busy: Vec<BusyRows>,
) -> Result<(), CutoverPhaseError> {
    let sides = UpgradeServers { all: vec![primary, UpgradeServer::Copy(copy)], follower: None };
    let mut comparison =
        Comparison::new(&sides, ComparedCopyKind::Upgraded, VerifyEffort::default(), &drop);
    for database in comparison.databases().await? {
        if comparison.enter_database(&database).await {
            comparison.compare_catalogs().await;
            comparison.compare_sequences().await;
            if database == UNREPLICATED_DATABASE {
                comparison.compare_tables().await;
            }
        }
    }
    comparison.compare_busy_rows(busy).await;
    if !comparison.take_busy_rows().is_empty() {
        return Err(refused(
            "rows are still changing although clients are blocked, so the upgraded \
            copy cannot be compared with the primary",
        ));
    }
    require_equal(comparison.finish()).map(drop)
}

/// A record of one server's catalogs and data at one moment, for a later comparison.
pub(super) struct DataFingerprint {
    likeness: ComparedCopyKind,
    version: u32,
    record: RecordedDataHashes,
}

impl DataFingerprint {
    /// Records the catalogs in full detail, for a later comparison with the same cluster.
    pub async fn of_catalogs(copy: &Psql) -> Result<Self, CutoverPhaseError> {
        Self::take(copy, ComparedCopyKind::Physical, DataHashExtent::Catalogs, &drop).await
    }

    /// Records the data for a comparison after `pg_upgrade`.
    pub async fn before_upgrade(
        copy: &Psql,
        extent: DataHashExtent,
        progress: ProgressCallback<'_>,
    ) -> Result<Self, CutoverPhaseError> {
        Self::take(copy, ComparedCopyKind::Upgraded, extent, progress).await
    }

    async fn take(
        copy: &Psql,
        likeness: ComparedCopyKind,
        extent: DataHashExtent,
        progress: ProgressCallback<'_>,
    ) -> Result<Self, CutoverPhaseError> {
        let sides = UpgradeServers { all: vec![UpgradeServer::Copy(copy)], follower: None };
        let mut comparison =
            Comparison::new(&sides, likeness.clone(), VerifyEffort::default(), progress);
        let record = comparison.record_hashes(extent).await.map_err(unreadable)?;
        Ok(Self { likeness, version: copy.programs.version, record })
    }

    /// Fails unless the server matches this record, prefixing each reason with `title`. Returns a
    /// summary of what was compared.
    pub async fn verify_server_matches(
        &self,
        side: UpgradeServer<'_>,
        title: &str,
        progress: ProgressCallback<'_>,
    ) -> Result<String, CutoverPhaseError> {
        let sides = UpgradeServers { all: vec![side], follower: None };
        let comparison =
            Comparison::new(&sides, self.likeness.clone(), VerifyEffort::default(), progress);
        let mut comparison = comparison.limit_to_version(self.version);
        let changes =
            comparison.changes_since_recorded_hashes(&self.record).await.map_err(unreadable)?;
        CutoverPhaseError::fail_if_any(
            changes.iter().map(|it| format!("{title}: {it}")).collect(),
        )?;
        require_equal(comparison.finish())
    }
}

fn unreadable(error: SqlError) -> CutoverPhaseError {
    refused(format!("the data cannot be compared: {}", error.server_message()))
}
