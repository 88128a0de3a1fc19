//! The part of `regent partitions add` that follows a schema migration: it regenerates the write
//! guards and compares the rows of the changed tables.
//!
//! The two sites (halves of an active-active pair) migrate one after the other. A row replicated in
//! between may be converted twice or never, or may stop replication. The site that owns the row has
//! the correct value, so a reload repairs both problems.

use std::collections::BTreeSet;
use std::time::Duration;

use regent_core::site::PairSide;
use regent_core::verify::VerifyEffort;
use tokio::time::{Instant, sleep};
use tokio_postgres::Client;

use super::install::SiteDatabase;
use super::literal;
use crate::capability::{ProgressCallback, SiteError};
use crate::error::SqlError;
use crate::postgres::compare::{ComparedCopyKind, ComparedServers, Comparison, OpenSession};
use crate::postgres::connection::dsn::ConnectionTask;
use crate::postgres::connection::link::get;

const MIGRATION_TRACKING_SQL: &str = include_str!("migrations.sql");
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Longest wait for replication to catch up before the command fails.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);
/// Number of new apply errors after which replication counts as stuck on one change. The agent
/// restarts a stopped subscription once a second.
const STUCK_ERROR_COUNT: i64 = 3;
const REPLICATION_STATUS_SQL: &str =
    "SELECT (SELECT at FROM regent.beat WHERE number = s.number) AS own,
    (SELECT at FROM regent.beat WHERE number <> s.number) AS heard,
    (SELECT apply_error_count FROM pg_stat_subscription_stats WHERE subid = (SELECT oid FROM \
      regent.subscription))
      AS errors FROM regent.site s";

/// The reason why the two sites' rows are not yet known to be equal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingSiteSync {
    /// The cause, as text for the operator.
    pub why: String,
    /// The sites that need a reload. Empty if a reload is already in progress.
    pub sites_to_refill: Vec<PairSide>,
}

impl OpenSession for (Client, ConnectionTask) {
    fn client(&self) -> &Client {
        &self.0
    }
}

/// Installs migration tracking, and regenerates outdated write guards and sequence settings.
/// Returns the tables that needed this.
pub(super) async fn refresh_guards(site: &SiteDatabase) -> Result<Vec<String>, SiteError> {
    site.run("set up the tracking of schema migrations", MIGRATION_TRACKING_SQL).await?;
    let sql = "SELECT ARRAY(SELECT id::text FROM regent.shared_keys WHERE kept <> wanted
      UNION SELECT id::text FROM regent.stray_sequences()) AS names";
    let names: Vec<String> = get(&site.row(sql).await?, "names")?;
    if !names.is_empty() {
        site.run("update the tables' write guards", "SELECT regent.renew()").await?;
    }
    Ok(names)
}

/// Records the leaf tables in `regent.leaves l` that satisfy `condition` as equal at both sites.
pub(super) async fn record_as_equal(site: &SiteDatabase, condition: &str) -> Result<(), SiteError> {
    let sql = format!(
        "INSERT INTO regent.compared SELECT id, facts FROM regent.leaves l WHERE {condition}
           ON CONFLICT (id) DO UPDATE SET facts = excluded.facts"
    );
    site.run("record the compared tables", &sql).await
}

/// Waits until each site has received the other's current commits. The inner error describes
/// replication that cannot get that far.
async fn wait_for_replication(
    sites: &[SiteDatabase],
) -> Result<Result<(), PendingSiteSync>, SiteError> {
    let read_status = async |site: &SiteDatabase| {
        let row = site.row(REPLICATION_STATUS_SQL).await?;
        let number = |column| get::<Option<i64>>(&row, column);
        Ok::<_, SiteError>((number("own")?, number("heard")?, number("errors")?))
    };
    let (first, by) = (
        [read_status(&sites[0]).await?, read_status(&sites[1]).await?],
        Instant::now() + CATCH_UP_TIMEOUT,
    );
    // A site's next heartbeat follows all its current commits. Any change of the value counts as a
    // new heartbeat, because a new primary has a different clock.
    let mut next = [None, None];
    loop {
        let now = [read_status(&sites[0]).await?, read_status(&sites[1]).await?];
        let (mut stuck, mut has_all) = (Vec::new(), true);
        for (at, site) in sites.iter().enumerate() {
            let ((own, received, errors), (own_then, _, errors_then)) = (now[at], first[at]);
            let (Some(errors), Some(errors_then)) = (errors, errors_then) else {
                return Ok(Err(PendingSiteSync {
                    why: format!("{} is being refilled", site.name),
                    sites_to_refill: Vec::new(),
                }));
            };
            next[at] = next[at].or(own.filter(|_| own != own_then));
            let has_arrived = next[1 - at].is_some() && received >= next[1 - at];
            has_all &= has_arrived;
            stuck.extend(
                (!has_arrived && errors - errors_then >= STUCK_ERROR_COUNT).then_some(site),
            );
        }
        if let Some(site) = stuck.first() {
            let why = format!(
                "replication to {} is stuck on a change that was made under the old schema",
                site.name
            );
            return Ok(Err(PendingSiteSync {
                why,
                sites_to_refill: stuck.iter().map(|it| it.side).collect(),
            }));
        }
        if has_all {
            return Ok(Ok(()));
        }
        if Instant::now() >= by {
            return Err(SiteError::Unfit(
                "replication between the sites is behind: see `regent partitions list`".into(),
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
}

struct BothSites<'b>(&'b [SiteDatabase]);

#[regent_boxed::boxed]
impl ComparedServers for BothSites<'_> {
    fn names(&self) -> Vec<String> {
        self.0.iter().map(|site| site.name.clone()).collect()
    }

    async fn open(&self, at: usize, _database: &str) -> Result<Box<dyn OpenSession>, SqlError> {
        let (login, address) = &self.0[at].login_and_address;
        Ok(Box::new(login.connect(address).await?))
    }

    async fn catch_up(&self, _at: usize) -> Result<(), String> {
        wait_for_replication(self.0).await.map_err(|error| error.to_string())?.map_err(|it| it.why)
    }
}

/// Compares the tables that a migration has changed at either site, and records them if they are
/// equal.
pub(super) async fn compare(
    sites: &[SiteDatabase],
    (database, column): (&str, &str),
    say: ProgressCallback<'_>,
) -> Result<Option<PendingSiteSync>, SiteError> {
    let sql = "SELECT ARRAY(SELECT name FROM regent.uncompared) AS names,
      ARRAY(SELECT concat(file, facts) FROM regent.leaves) AS states,
      EXISTS (SELECT FROM regent.compared WHERE id NOT IN (SELECT id FROM regent.leaves)) AS has_dropped";
    let (mut names, mut states, mut has_dropped) = (BTreeSet::new(), Vec::new(), false);
    for site in sites {
        let row = site.row(sql).await?;
        names.extend(get::<Vec<String>>(&row, "names")?);
        states.push(get::<Vec<String>>(&row, "states")?);
        has_dropped |= get::<bool>(&row, "has_dropped")?;
    }
    let names: Vec<_> = names.into_iter().collect();
    if !names.is_empty() || has_dropped {
        if let Err(unsettled) = wait_for_replication(sites).await? {
            return Ok(Some(unsettled));
        }
        say(format!("comparing the rows of {} migrated tables", names.len()));
        if let Some(why) = differences(sites, &names, (database, column)).await? {
            return Ok(Some(PendingSiteSync { why, sites_to_refill: PairSide::BOTH.to_vec() }));
        }
    }
    for (site, states) in sites.iter().zip(states) {
        // A table that was migrated again in the meantime is not recorded as compared.
        let states: Vec<_> = states.iter().map(|it| literal(it)).collect();
        record_as_equal(
            site,
            &format!("concat(file, facts) = ANY (ARRAY[{}]::text[])", states.join(", ")),
        )
        .await?;
        site.run(
            "forget dropped tables",
            "DELETE FROM regent.compared WHERE id NOT IN (SELECT id FROM regent.leaves)",
        )
        .await?;
    }
    Ok(None)
}

async fn differences(
    sites: &[SiteDatabase],
    names: &[String],
    (database, column): (&str, &str),
) -> Result<Option<String>, SiteError> {
    let (both, likeness) = (BothSites(sites), ComparedCopyKind::Site { column: column.to_owned() });
    let mut comparison = Comparison::new(&both, likeness, VerifyEffort::default(), &drop);
    if comparison.enter_database(database).await {
        comparison.compare_named_tables(names).await;
    }
    let found = comparison.finish().findings;
    if let Some(it) = found.omissions.first() {
        return Err(SiteError::Unfit(format!("{} cannot be compared: {}", it.object, it.why)));
    }
    let all: Vec<_> =
        found.differences.iter().map(|it| format!("{} ({})", it.object, it.detail)).collect();
    Ok((!all.is_empty()).then(|| format!("the rows differ in {}", all.join(", "))))
}
