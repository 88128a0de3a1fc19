//! What `regent partitions add` does after a migration: it derives the guards again, and compares the rows of
//! the tables that the migration has changed.
//!
//! The sites migrate one after the other. A row that crosses between the two is converted twice or never, or
//! stops the stream. Its owner has the right value, so a refill mends both.

use std::collections::BTreeSet;
use std::time::Duration;

use regent_core::site::Side;
use regent_core::verify::Effort;
use tokio::time::{Instant, sleep};
use tokio_postgres::Client;

use super::install::Found;
use super::literal;
use crate::capability::{Progress, SiteError};
use crate::error::SqlError;
use crate::postgres::compare::{Comparison, Likeness, Open, Servers};
use crate::postgres::connection::dsn::Connection;
use crate::postgres::connection::link::get;

const OBJECTS: &str = include_str!("migrations.sql");
const LOOK: Duration = Duration::from_millis(20);
/// A stream that is further behind ends the command.
const CATCH_UP: Duration = Duration::from_secs(120);
/// The agent starts a stopped stream once a second. After so many new errors, the same change fails each
/// time.
const STUCK_ERRORS: i64 = 3;
const STREAM: &str = "SELECT (SELECT at FROM regent.beat WHERE number = s.number) AS own,
    (SELECT at FROM regent.beat WHERE number <> s.number) AS heard,
    (SELECT apply_error_count FROM pg_stat_subscription_stats WHERE subid = (SELECT oid FROM \
      regent.subscription))
      AS errors FROM regent.site s";

/// Why the sites are not known to be equal yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unsettled {
    /// The cause, for people.
    pub why: String,
    /// The sites that a refill would mend. Empty: a refill is under way.
    pub refills: Vec<Side>,
}

impl Open for (Client, Connection) {
    fn client(&self) -> &Client {
        &self.0
    }
}

/// Installs what notices migrations, and derives guards and sequences again. Returns the tables that needed
/// it.
pub(super) async fn renew(site: &Found) -> Result<Vec<String>, SiteError> {
    site.run("set up the tracking of schema migrations", OBJECTS).await?;
    let sql = "SELECT ARRAY(SELECT id::text FROM regent.shared_keys WHERE kept <> wanted
      UNION SELECT id::text FROM regent.stray_sequences()) AS names";
    let names: Vec<String> = get(&site.row(sql).await?, "names")?;
    if !names.is_empty() {
        site.run("update the tables' write guards", "SELECT regent.renew()").await?;
    }
    Ok(names)
}

/// Records the leaves of `regent.leaves l` that meet a condition as equal in both sites.
pub(super) async fn record(site: &Found, condition: &str) -> Result<(), SiteError> {
    let sql = format!(
        "INSERT INTO regent.compared SELECT id, facts FROM regent.leaves l WHERE {condition}
           ON CONFLICT (id) DO UPDATE SET facts = excluded.facts"
    );
    site.run("record the compared tables", &sql).await
}

/// Waits until each site has the other's present commits. The error is a stream that does not come so far.
async fn streams(sites: &[Found]) -> Result<Result<(), Unsettled>, SiteError> {
    let look = async |site: &Found| {
        let row = site.row(STREAM).await?;
        let number = |column| get::<Option<i64>>(&row, column);
        Ok::<_, SiteError>((number("own")?, number("heard")?, number("errors")?))
    };
    let (first, by) = ([look(&sites[0]).await?, look(&sites[1]).await?], Instant::now() + CATCH_UP);
    // A site's next beat follows all its present commits. A new primary has another clock, so any change
    // counts.
    let mut next = [None, None];
    loop {
        let now = [look(&sites[0]).await?, look(&sites[1]).await?];
        let (mut stuck, mut has_all) = (Vec::new(), true);
        for (at, site) in sites.iter().enumerate() {
            let ((own, heard, errors), (own_then, _, errors_then)) = (now[at], first[at]);
            let (Some(errors), Some(errors_then)) = (errors, errors_then) else {
                return Ok(Err(Unsettled {
                    why: format!("{} is being refilled", site.name),
                    refills: Vec::new(),
                }));
            };
            next[at] = next[at].or(own.filter(|_| own != own_then));
            let has_arrived = next[1 - at].is_some() && heard >= next[1 - at];
            has_all &= has_arrived;
            stuck.extend((!has_arrived && errors - errors_then >= STUCK_ERRORS).then_some(site));
        }
        if let Some(site) = stuck.first() {
            let why = format!(
                "replication to {} is stuck on a change that was made under the old schema",
                site.name
            );
            return Ok(Err(Unsettled { why, refills: stuck.iter().map(|it| it.side).collect() }));
        }
        if has_all {
            return Ok(Ok(()));
        }
        if Instant::now() >= by {
            return Err(SiteError::Unfit(
                "replication between the sites is behind: see `regent partitions list`".into(),
            ));
        }
        sleep(LOOK).await;
    }
}

struct Both<'b>(&'b [Found]);

#[regent_boxed::boxed]
impl Servers for Both<'_> {
    fn names(&self) -> Vec<String> {
        self.0.iter().map(|site| site.name.clone()).collect()
    }

    async fn open(&self, at: usize, _database: &str) -> Result<Box<dyn Open>, SqlError> {
        let (login, address) = &self.0[at].way;
        Ok(Box::new(login.connect(address).await?))
    }

    async fn catch_up(&self, _at: usize) -> Result<(), String> {
        streams(self.0).await.map_err(|error| error.to_string())?.map_err(|it| it.why)
    }
}

/// Compares the tables that a migration has changed in either site, and records those that are equal.
pub(super) async fn compare(
    sites: &[Found],
    (database, column): (&str, &str),
    say: Progress<'_>,
) -> Result<Option<Unsettled>, SiteError> {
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
        if let Err(unsettled) = streams(sites).await? {
            return Ok(Some(unsettled));
        }
        say(format!("comparing the rows of {} migrated tables", names.len()));
        if let Some(why) = differences(sites, &names, (database, column)).await? {
            return Ok(Some(Unsettled { why, refills: Side::BOTH.to_vec() }));
        }
    }
    for (site, states) in sites.iter().zip(states) {
        // A table that was migrated again meanwhile stays uncompared.
        let states: Vec<_> = states.iter().map(|it| literal(it)).collect();
        record(site, &format!("concat(file, facts) = ANY (ARRAY[{}]::text[])", states.join(", ")))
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
    sites: &[Found],
    names: &[String],
    (database, column): (&str, &str),
) -> Result<Option<String>, SiteError> {
    let (both, likeness) = (Both(sites), Likeness::Site { column: column.to_owned() });
    let mut comparison = Comparison::new(&both, likeness, Effort::default(), &drop);
    if comparison.enter(database).await {
        comparison.tables_named(names).await;
    }
    let found = comparison.finish().findings;
    if let Some(it) = found.omissions.first() {
        return Err(SiteError::Unfit(format!("{} cannot be compared: {}", it.object, it.why)));
    }
    let all: Vec<_> =
        found.differences.iter().map(|it| format!("{} ({})", it.object, it.detail)).collect();
    Ok((!all.is_empty()).then(|| format!("the rows differ in {}", all.join(", "))))
}
