//! What `regent partitions add` does after a migration: it derives the guards again, and compares the rows of
//! the tables that the migration has changed.
//!
//! The sites migrate one after the other. A row that crosses between the two is converted twice or never, or
//! stops the stream. Its owner has the right value, so a refill mends both.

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
/// A stream that is further behind ends the command.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);
/// The agent starts a stopped stream once a second. After so many new errors, the same change fails each
/// time.
const STUCK_ERROR_COUNT: i64 = 3;
const REPLICATION_STATUS_SQL: &str =
    "SELECT (SELECT at FROM regent.beat WHERE number = s.number) AS own,
    (SELECT at FROM regent.beat WHERE number <> s.number) AS heard,
    (SELECT apply_error_count FROM pg_stat_subscription_stats WHERE subid = (SELECT oid FROM \
      regent.subscription))
      AS errors FROM regent.site s";

/// Why the sites are not known to be equal yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingSiteSync {
    /// The cause, for people.
    pub why: String,
    /// The sites that a refill would mend. Empty: a refill is under way.
    pub sites_to_refill: Vec<PairSide>,
}

impl OpenSession for (Client, ConnectionTask) {
    fn client(&self) -> &Client {
        &self.0
    }
}

/// Installs what notices migrations, and derives guards and sequences again. Returns the tables that needed
/// it.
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

/// Records the leaves of `regent.leaves l` that meet a condition as equal in both sites.
pub(super) async fn record_as_equal(site: &SiteDatabase, condition: &str) -> Result<(), SiteError> {
    let sql = format!(
        "INSERT INTO regent.compared SELECT id, facts FROM regent.leaves l WHERE {condition}
           ON CONFLICT (id) DO UPDATE SET facts = excluded.facts"
    );
    site.run("record the compared tables", &sql).await
}

/// Waits until each site has the other's present commits. The error is a stream that does not come so far.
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
    // A site's next beat follows all its present commits. A new primary has another clock, so any change
    // counts.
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

/// Compares the tables that a migration has changed in either site, and records those that are equal.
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
        // A table that was migrated again meanwhile stays uncompared.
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
