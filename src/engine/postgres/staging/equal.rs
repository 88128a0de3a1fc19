//! The proof that an upgraded copy equals the old database.
//!
//! | way | before the pause | within the pause |
//! |---|---|---|
//! | logical | rows and catalogs, side by side | catalogs, sequences, `template1`, and busy rows |
//! | physical | a trial copy with its rows, before and after `pg_upgrade` | catalogs and sequences |
//!
//! Two versions print expressions differently. So the logical way also proves that the primary's catalogs are
//! still as they were when the copy left it, with each expression and each function's body.

use std::time::Duration;

use regent_core::verify::Effort;
use tokio::time::Instant;
use tokio_postgres::Config;

use super::error::refused;
use super::logical::{Follower, UNFOLLOWED};
use super::server::Psql;
use crate::capability::{Progress, StageError, Verified};
use crate::error::SqlError;
use crate::postgres::auth::passfile;
use crate::postgres::compare::{Busy, Comparison, Extent, Likeness, Open, Record, Servers};
use crate::postgres::connection::link::Link;
use crate::postgres::instance::Postgres;
use crate::postgres::names::REWIND;

const LOGIN: Duration = Duration::from_secs(30);
/// The first version with `pg_read_all_data`. Before it, only a superuser can read each table.
const READER_SINCE: u32 = 14;
const APPLICATION: &str = "regent upgrade";

/// A server of an upgrade.
#[derive(Clone, Copy)]
pub(super) enum Side<'s> {
    Primary(&'s Postgres, &'s Psql),
    Copy(&'s Psql),
}

/// The old server, and the new one if both run.
struct Sides<'s> {
    all: Vec<Side<'s>>,
    follower: Option<&'s Follower>,
}

impl Side<'_> {
    /// The plan of a query can call functions of the table's owner, so the reader is no superuser.
    async fn open(self, database: &str) -> Result<Box<dyn Open>, SqlError> {
        let (Self::Primary(_, psql) | Self::Copy(psql)) = self;
        let has_reader = psql.programs.version >= READER_SINCE;
        if let (Self::Primary(live, _), true) = (self, has_reader) {
            let password = passfile::password(&live.options.passfile, REWIND)?;
            return live.open_reader(None, (REWIND, &password), (database, APPLICATION)).await;
        }
        let mut config = Config::new();
        config.host_path(&psql.socket_dir).port(psql.port).dbname(database);
        config.user(if has_reader { REWIND } else { &psql.user }).application_name(APPLICATION);
        Ok(Box::new(Link::connect(&config, Instant::now() + LOGIN).await?))
    }
}

#[regent_boxed::boxed]
impl Servers for Sides<'_> {
    fn names(&self) -> Vec<String> {
        let name = |(Side::Primary(_, psql) | Side::Copy(psql)): &Side<'_>| {
            format!("version {}", psql.programs.version)
        };
        self.all.iter().map(name).collect()
    }

    async fn open(&self, at: usize, database: &str) -> Result<Box<dyn Open>, SqlError> {
        self.all[at].open(database).await
    }

    /// Without a follower, no server takes writes.
    async fn catch_up(&self, _at: usize) -> Result<(), String> {
        let (Some(follower), [Side::Primary(live, _), Side::Copy(copy)]) =
            (self.follower, &self.all[..])
        else {
            return Ok(());
        };
        live.pass_commits().await?;
        follower.round(copy).await.map_err(|error| error.to_string())
    }
}

/// Fails with each difference, and with each part that was not compared. Keys stay in the agent's log,
/// because the reasons go into the nodes' log.
fn demand_equal(verified: Verified) -> Result<String, StageError> {
    let Verified { findings, keys } = verified;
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
    StageError::unless(why)?;
    Ok(format!("{} tables with {} rows", findings.table_count, findings.row_count))
}

/// Compares a copy that follows the primary. Returns the proof, and the rows that are left for the pause.
pub(super) async fn while_following(
    live: &Postgres,
    follower: &Follower,
    copy: &Psql,
    progress: Progress<'_>,
) -> Result<(String, Vec<Busy>), StageError> {
    let all = vec![Side::Primary(live, follower.primary()), Side::Copy(copy)];
    let sides = Sides { all, follower: Some(follower) };
    let mut comparison = Comparison::new(&sides, Likeness::Upgraded, Effort::default(), progress);
    for database in comparison.databases().await? {
        if comparison.enter(&database).await {
            comparison.catalogs().await;
            comparison.tables().await;
        }
    }
    let busy = comparison.take_busy();
    // A recorded statement explains a difference better than its result does.
    follower.is_sound().await?;
    let compared = demand_equal(comparison.finish())?;
    Ok((format!("proof: the copy has the same catalogs, and the same {compared}"), busy))
}

/// Compares what can have changed unseen since [`while_following`]. Neither server takes writes.
pub(super) async fn in_the_pause(
    primary: Side<'_>,
    copy: &Psql,
    busy: Vec<Busy>,
) -> Result<(), StageError> {
    let sides = Sides { all: vec![primary, Side::Copy(copy)], follower: None };
    let mut comparison = Comparison::new(&sides, Likeness::Upgraded, Effort::default(), &drop);
    for database in comparison.databases().await? {
        if comparison.enter(&database).await {
            comparison.catalogs().await;
            comparison.sequences().await;
            if database == UNFOLLOWED {
                comparison.tables().await;
            }
        }
    }
    comparison.busy_rows(busy).await;
    if !comparison.take_busy().is_empty() {
        return Err(refused(
            "rows are still changing although clients are blocked, so the upgraded \
            copy cannot be compared with the primary",
        ));
    }
    demand_equal(comparison.finish()).map(drop)
}

/// One server's data at one time.
pub(super) struct Witness {
    likeness: Likeness,
    version: u32,
    record: Record,
}

impl Witness {
    /// For a later look at the same cluster: the catalogs with all their details.
    pub async fn of_catalogs(copy: &Psql) -> Result<Self, StageError> {
        Self::take(copy, Likeness::Physical, Extent::Catalogs, &drop).await
    }

    /// For a look at the same data after `pg_upgrade`.
    pub async fn before_upgrade(
        copy: &Psql,
        extent: Extent,
        progress: Progress<'_>,
    ) -> Result<Self, StageError> {
        Self::take(copy, Likeness::Upgraded, extent, progress).await
    }

    async fn take(
        copy: &Psql,
        likeness: Likeness,
        extent: Extent,
        progress: Progress<'_>,
    ) -> Result<Self, StageError> {
        let sides = Sides { all: vec![Side::Copy(copy)], follower: None };
        let mut comparison = Comparison::new(&sides, likeness.clone(), Effort::default(), progress);
        let record = comparison.record(extent).await.map_err(unreadable)?;
        Ok(Self { likeness, version: copy.programs.version, record })
    }

    /// Fails unless a server has the recorded data. `title` begins each reason. Returns what was compared.
    pub async fn confirm(
        &self,
        side: Side<'_>,
        title: &str,
        progress: Progress<'_>,
    ) -> Result<String, StageError> {
        let sides = Sides { all: vec![side], follower: None };
        let comparison =
            Comparison::new(&sides, self.likeness.clone(), Effort::default(), progress);
        let mut comparison = comparison.down_to(self.version);
        let changes = comparison.changes_since(&self.record).await.map_err(unreadable)?;
        StageError::unless(changes.iter().map(|it| format!("{title}: {it}")).collect())?;
        demand_equal(comparison.finish())
    }
}

fn unreadable(error: SqlError) -> StageError {
    refused(format!("the data cannot be compared: {}", error.words()))
}
