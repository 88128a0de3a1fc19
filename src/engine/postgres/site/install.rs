//! Implements `regent partitions add`, which makes two databases the sites (halves) of an
//! active-active pair, and adds write guards and replication to new tables. It runs as a superuser
//! and can be repeated after any interruption.
//!
//! - Empty tables reject writes until both subscriptions include them, so no reload is needed.
//! - Tables with rows require one site to own all partitions. The other site is then reloaded from
//!   it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use postgres_protocol::escape::escape_identifier;
use regent_core::site::PairSide;
use regent_core::spec::PairSpec;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Row};

pub use super::migrated::PendingSiteSync;
use super::{SCHEMA_VERSION, literal, migrated, shape};
use crate::capability::SiteError;
use crate::error::SqlError;
use crate::orders::Secret;
use crate::postgres::auth::scram;
use crate::postgres::connection::dsn::{ConnectionTask, DsnLogin};
use crate::postgres::connection::link::get;
use crate::postgres::names::SITE_LINK_ROLE;
use crate::postgres::partitions::{SEARCH_PATH_RULE, SchemaCatalog, TableWriteOwnership, check};

/// Number of polls, 100 ms apart, while waiting for a stopped subscription to resume.
const SUBSCRIPTION_POLLS: u32 = 100;
const SCHEMA: &str = include_str!("schema.sql");
/// Session settings. The lock timeout is short and statements are retried, because clients queue
/// behind a statement that waits for a table lock.
const SESSION_SETTINGS_SQL: &str = "SET search_path = pg_catalog; SET standard_conforming_strings = on;
  SET lock_timeout = '200ms'; SET statement_timeout = 0; SET row_security = off; SET synchronous_commit = on;
  SET default_transaction_isolation = 'read committed'; SET password_encryption = 'scram-sha-256'";
const LOCK_TRIES: u32 = 40;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(300);

/// The inputs of `regent partitions add`.
pub struct AddTablesRequest<'a> {
    /// The declaration of the active-active pair.
    pub spec: &'a PairSpec,
    /// A superuser login and the primary's address for each site. `None` if that site is lost.
    pub sites: [Option<(DsnLogin, String)>; 2],
    /// The site that owns all partitions, if one does.
    pub sole_owner: Option<PairSide>,
    /// True if existing rows in the other site's new tables may be replaced.
    pub discard: bool,
}

/// The changes that `regent partitions add` made.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddTablesOutcome {
    /// The tables that are replicated from now on.
    pub tables: Vec<String>,
    /// The tables whose write guards were repaired.
    pub repaired_tables: Vec<String>,
    /// The site that must be reloaded to receive the new tables' rows, if any.
    pub site_to_refill: Option<PairSide>,
    /// Set if the rows of migrated tables are not yet known to be equal. The command must then be
    /// repeated after the sites are reloaded.
    pub pending_sync: Option<PendingSiteSync>,
}

/// A superuser connection to one site's database, with the state that it had when the command
/// began.
pub(super) struct SiteDatabase {
    pub side: PairSide,
    pub name: String,
    /// The login and the address of the site's primary.
    pub login_and_address: (DsnLogin, String),
    client: Client,
    _connection: ConnectionTask,
    /// The tables that must be replicated, each with whether it is shared.
    desired_tables: BTreeMap<String, bool>,
    local_tables: Vec<String>,
    /// State of the installed `regent` schema, or `None` if it is missing.
    installed: Option<InstalledSchema>,
}

struct InstalledSchema {
    password: String,
    is_ready: bool,
    /// True if this site has the data and has never received a command from the coordinators.
    is_initial_source: bool,
    is_subscribed: bool,
    published: BTreeMap<String, bool>,
    /// Published tables that the subscription lacks, or that still refuse all writes.
    unfinished: BTreeSet<String>,
    unguarded: BTreeSet<String>,
}

fn unfit<T>(why: String) -> Result<T, SiteError> {
    Err(SiteError::Unfit(why))
}

impl SiteDatabase {
    async fn read(
        spec: &PairSpec,
        side: PairSide,
        login: DsnLogin,
        address: &str,
        say: &(dyn Fn(String) + Sync),
    ) -> Result<Self, SiteError> {
        let (name, login) = (
            spec.sites[side].to_string(),
            login.for_database("regent partitions add", &spec.database),
        );
        let (client, _connection) = match login.connect(address).await {
            Ok(connected) => connected,
            Err(error) => {
                return unfit(format!("{name}, at {address}: {}", error.server_message()));
            }
        };
        let catalog = SchemaCatalog::read_with(&client, &spec.column).await?;
        let report = check(&catalog, &spec.shared, &spec.local)
            .or_else(|why| unfit(format!("{name}: {why}")))?;
        let (warned, refused): (Vec<_>, Vec<_>) = report
            .findings()
            .partition(|(table, it)| it.rule == SEARCH_PATH_RULE && catalog.is_replicated(table));
        for (table, it) in warned {
            say(format!("warning: {name}: {table}: {}", it.problem));
        }
        let tables = refused.iter().map(|(table, it)| format!("{table}: {}", it.problem));
        let lacks: Vec<_> = report
            .server
            .iter()
            .map(|it| format!("{}; {}", it.problem, it.advice))
            .chain(tables)
            .collect();
        if let Some(first) = lacks.first() {
            let count = lacks.len();
            return unfit(format!(
                "{name} is not ready: {first} (`regent partitions check` shows all {count})"
            ));
        }
        let (mut desired, mut local_tables) = (BTreeMap::new(), Vec::new());
        for (table, (kind, _)) in report.tables {
            match kind {
                TableWriteOwnership::Local => local_tables.push(table),
                kind => drop(desired.insert(table, kind == TableWriteOwnership::Shared)),
            }
        }
        let login_and_address = (login, address.to_owned());
        let mut found = Self {
            side,
            name,
            login_and_address,
            client,
            _connection,
            desired_tables: desired,
            local_tables,
            installed: None,
        };
        found.run("set up the session", SESSION_SETTINGS_SQL).await?;
        found.installed = found.read_installed_schema(spec).await?;
        Ok(found)
    }

    async fn read_installed_schema(
        &self,
        spec: &PairSpec,
    ) -> Result<Option<InstalledSchema>, SiteError> {
        let sql = "SELECT current_setting('is_superuser') = 'on' AS may,
          to_regrole('regent_agent') IS NOT NULL AS is_run,
          to_regnamespace('regent') IS NOT NULL AS has_schema,
            to_regclass('regent.secret') IS NOT NULL AS is_there";
        let (row, name) = (self.row(sql).await?, &self.name);
        match (
            get(&row, "may")?,
            get(&row, "is_run")?,
            get(&row, "has_schema")?,
            get(&row, "is_there")?,
        ) {
            (false, ..) => return unfit(format!("the user is not a superuser in {name}")),
            (_, false, ..) => {
                return unfit(format!("the PostgreSQL server of {name} is not managed by Regent"));
            }
            (.., true, false) => {
                return unfit(format!(
                    "{name} already has a schema named regent that Regent did not create: rename \
                     it"
                ));
            }
            (.., false) => return Ok(None),
            _ => {}
        }
        let sql =
            "SELECT format, pair, name, password, is_ready, is_whole AND revision = 0 AS is_first,
            EXISTS (SELECT FROM regent.subscription WHERE is_enabled) AS listens,
            ARRAY(SELECT id::text FROM regent.tables) AS published,
            ARRAY(SELECT id::text FROM regent.tables WHERE is_shared) AS shared,
            ARRAY(SELECT unnest(lacks) FROM regent.subscription UNION SELECT tgrelid::regclass::text
              FROM pg_trigger WHERE tgfoid = 'regent.guard_new'::regproc) AS unfinished,
            ARRAY(SELECT name FROM regent.unguarded) AS unguarded
          FROM regent.site, regent.secret";
        let row = self.row(sql).await?;
        let (pair, site): (&str, &str) = (get(&row, "pair")?, get(&row, "name")?);
        if (pair, site, get(&row, "format")?) != (spec.name.as_str(), name.as_str(), SCHEMA_VERSION)
        {
            return unfit(format!(
                "{name} was already set up as site {site} of pair {pair}, or by a newer Regent \
                 release"
            ));
        }
        let set = |column| get::<Vec<String>>(&row, column).map(BTreeSet::from_iter);
        let shared = set("shared")?;
        Ok(Some(InstalledSchema {
            password: get(&row, "password")?,
            is_ready: get(&row, "is_ready")?,
            is_initial_source: get(&row, "is_first")?,
            is_subscribed: get(&row, "listens")?,
            published: set("published")?
                .into_iter()
                .map(|it| (it.clone(), shared.contains(&it)))
                .collect(),
            unfinished: set("unfinished")?,
            unguarded: set("unguarded")?,
        }))
    }

    /// Waits for the subscription to be enabled, and returns whether it is. A migration stops
    /// replication into the site that is migrated last, and the agent restarts it within seconds.
    async fn wait_for_subscription(
        &self,
        say: &(dyn Fn(String) + Sync),
    ) -> Result<bool, SiteError> {
        let Some(installed) = &self.installed else { return Ok(false) };
        if installed.is_subscribed || !installed.is_ready {
            return Ok(installed.is_subscribed);
        }
        say(format!("waiting for replication to {}", self.name));
        let sql = "SELECT EXISTS (SELECT FROM regent.subscription WHERE is_enabled) AS listens";
        for _ in 0..SUBSCRIPTION_POLLS {
            tokio::time::sleep(Duration::from_millis(100)).await;
            if get(&self.row(sql).await?, "listens")? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(super) async fn row(&self, sql: &str) -> Result<Row, SqlError> {
        self.client
            .query_one(sql, &[])
            .await
            .map_err(|source| SqlError::Statement { what: "read the site's state", source })
    }

    /// Runs statements as one transaction, retrying after a lock timeout.
    pub(super) async fn run(&self, what: &'static str, sql: &str) -> Result<(), SiteError> {
        let mut tries = 0;
        loop {
            tries += 1;
            match self.client.batch_execute(sql).await {
                Ok(()) => return Ok(()),
                Err(error)
                    if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE)
                        && tries < LOCK_TRIES =>
                {
                    tokio::time::sleep(LOCK_RETRY_DELAY).await;
                }
                Err(source) => {
                    return unfit(format!(
                        "{}: {}",
                        self.name,
                        SiteError::from(SqlError::Statement { what, source })
                    ));
                }
            }
        }
    }

    fn publishes(&self, table: &str) -> bool {
        self.installed.as_ref().is_some_and(|it| it.published.contains_key(table))
    }

    /// Returns the first of `tables` that contains a row.
    async fn first_nonempty_table<'t>(
        &self,
        tables: impl Iterator<Item = &'t String>,
    ) -> Result<Option<&'t String>, SqlError> {
        for table in tables {
            if get(&self.row(&format!("SELECT EXISTS (SELECT FROM {table}) AS any")).await?, "any")?
            {
                return Ok(Some(table));
            }
        }
        Ok(None)
    }

    /// Installs the `regent` schema. With `has_data`, all write gates start open, so that the
    /// application can keep writing.
    async fn install(
        &self,
        spec: &PairSpec,
        password: &str,
        has_data: bool,
    ) -> Result<(), SiteError> {
        let (column, name) = (escape_identifier(&spec.column), literal(&self.name));
        let mut sql = SCHEMA.replace(":column", &column);
        sql += &format!(
            "INSERT INTO regent.site (pair, name, number, part_column, is_whole) VALUES ({}, {name},
              {}, quote_ident({}), {has_data});
             ALTER ROLE {SITE_LINK_ROLE} PASSWORD '{}';",
            literal(spec.name.as_str()),
            self.side as usize + 1,
            literal(&spec.column),
            scram::verifier(&Secret::of(password))
        );
        for one in spec.partitions.iter().filter(|_| has_data) {
            let partition = literal(one.name.as_str());
            sql += &format!(
                "INSERT INTO regent.partition VALUES ({}, {partition}, {name}, 0, 0, true);",
                one.value
            );
        }
        self.run(
            "install the schema regent",
            &format!("BEGIN; {sql} SELECT regent.set_gates(true)"),
        )
        .await?;
        // COPY keeps the password out of the server's log.
        let copy = async {
            let sink = self.client.copy_in("COPY regent.secret FROM STDIN").await?;
            tokio::pin!(sink);
            futures::SinkExt::send(
                &mut sink,
                std::io::Cursor::new(password.to_owned().into_bytes()),
            )
            .await?;
            sink.finish().await
        };
        copy.await.map_err(|source| SqlError::Statement { what: "store the password", source })?;
        self.run("install the schema regent", "COMMIT").await
    }

    /// Adds write guards to `tables` and then refreshes those of the shared tables, which depend on
    /// the tables that reference them.
    async fn add_write_guards(
        &self,
        spec: &PairSpec,
        tables: &BTreeSet<String>,
        is_new: bool,
    ) -> Result<(), SiteError> {
        let homes = spec.partitions.iter().filter(|it| {
            it.home == spec.sites[self.side] && it.value != PairSpec::SHARED_PARTITION_VALUE
        });
        let homes: Vec<_> = homes.map(|it| it.value).collect();
        let home =
            homes.first().filter(|_| !homes.contains(&1)).map_or("NULL".to_owned(), u32::to_string);
        let mut all: Vec<_> =
            self.desired_tables.iter().map(|(table, is_shared)| (*is_shared, table)).collect();
        all.retain(|(is_shared, table)| {
            tables.contains(*table) || *is_shared && !is_new && !tables.is_empty()
        });
        all.sort();
        for (is_shared, table) in all {
            let sql = format!(
                "SELECT regent.guard_table({}, {is_shared}, {is_new}, {home})",
                literal(table)
            );
            self.run("add write guards to a table", &sql).await?;
        }
        Ok(())
    }
}

fn regclasses<'t>(tables: impl Iterator<Item = &'t String>) -> String {
    format!("ARRAY[{}]::regclass[]", tables.map(|it| literal(it)).collect::<Vec<_>>().join(", "))
}

/// Fails if the two sites' schemas differ, or if a replicated table would change its kind.
async fn check_schemas_match(sites: &[SiteDatabase]) -> Result<(), SiteError> {
    let mut shapes = Vec::new();
    for site in sites {
        let roots = format!("SELECT unnest({})::oid", regclasses(site.desired_tables.keys()));
        shapes.push(get::<String>(&site.row(&shape::description_sql(&roots)).await?, "shape")?);
    }
    if let ([one, other], [ours, theirs]) = (sites, &shapes[..])
        && let Some(why) = shape::difference([(&one.name, ours), (&other.name, theirs)])
    {
        return unfit(format!("{why}: migrate both sites first"));
    }
    for one in sites {
        let published = one.installed.iter().flat_map(|it| &it.published);
        for (table, is_shared) in published {
            if one.desired_tables.get(table).is_none_or(|desired| desired != is_shared) {
                return unfit(format!(
                    "table {table} is already replicated as a different kind (shared or \
                     partitioned): keep its original declaration"
                ));
            }
        }
    }
    Ok(())
}

/// Sets up both sites and adds the new tables. `say` receives a progress message for each step.
///
/// # Errors
/// Fails if a check or a statement fails. Completed steps remain in effect, and another run does
/// the rest.
pub async fn add_tables(
    request: AddTablesRequest<'_>,
    say: &(dyn Fn(String) + Sync),
) -> Result<AddTablesOutcome, SiteError> {
    let (spec, mut sites) = (request.spec, Vec::new());
    for (side, site) in PairSide::BOTH.into_iter().zip(request.sites) {
        let Some((login, address)) = site else { continue };
        say(format!("checking the schema in {}", spec.sites[side]));
        sites.push(SiteDatabase::read(spec, side, login, &address, say).await?);
    }
    check_schemas_match(&sites).await?;
    let is_done = |site: &SiteDatabase, table: &String| {
        site.publishes(table)
            && site
                .installed
                .as_ref()
                .is_some_and(|it| it.is_ready && !it.unfinished.contains(table))
    };
    let all = sites.iter().flat_map(|site| site.desired_tables.keys());
    let new: BTreeSet<_> =
        all.filter(|table| !sites.iter().all(|site| is_done(site, table))).cloned().collect();
    let mut are_empty = sites.len() == 2 && !new.is_empty();
    for site in &sites {
        are_empty &=
            site.installed.is_some() && site.first_nonempty_table(new.iter()).await?.is_none();
    }
    for site in &sites {
        are_empty = are_empty && site.wait_for_subscription(say).await?;
    }
    let mut added =
        AddTablesOutcome { tables: new.iter().cloned().collect(), ..AddTablesOutcome::default() };
    if are_empty {
        say(format!("adding {} empty tables", new.len()));
        add_empty(spec, &sites, &new).await?;
    } else if !new.is_empty() {
        say(format!("adding write guards to {} tables", new.len()));
        added.site_to_refill = Some(
            add_with_rows(spec, &sites, &new, (request.sole_owner, request.discard)).await?.other(),
        );
    } else if sites.iter().any(|site| site.installed.is_none()) {
        return unfit(format!("database {} has no table to replicate", spec.database));
    }
    for site in &sites {
        let unguarded = site.installed.iter().flat_map(|it| &it.unguarded);
        let mended: BTreeSet<_> =
            unguarded.filter(|it| site.publishes(it) && !new.contains(*it)).cloned().collect();
        site.add_write_guards(spec, &mended, false).await?;
        let renewed =
            migrated::refresh_guards(site).await?.into_iter().filter(|it| !new.contains(it));
        let mended: BTreeSet<_> = mended.into_iter().chain(renewed).collect();
        added
            .repaired_tables
            .extend(mended.into_iter().map(|table| format!("{table} in {}", site.name)));
        // Record the tables that are known to be equal: new tables are empty, and a reload from the
        // sole owner makes every table equal.
        let is_new =
            format!("coalesce(pg_partition_root(id), id) = ANY ({})", regclasses(new.iter()));
        let is_filled = added.site_to_refill.is_some() || sites.len() == 1;
        migrated::record_as_equal(site, if is_filled { "true" } else { &is_new }).await?;
        let locals: Vec<_> = site.local_tables.iter().map(|table| literal(table)).collect();
        let sql = format!(
            "UPDATE regent.site SET is_ready = true, locals = ARRAY[{}]::text[]",
            locals.join(", ")
        );
        site.run("finish", &sql).await?;
    }
    if added.site_to_refill.is_none() && sites.len() == 2 {
        added.pending_sync = migrated::compare(&sites, (&spec.database, &spec.column), say).await?;
    }
    Ok(added)
}

async fn add_empty(
    spec: &PairSpec,
    sites: &[SiteDatabase],
    new: &BTreeSet<String>,
) -> Result<(), SiteError> {
    for site in sites {
        site.add_write_guards(spec, new, true).await?;
    }
    for site in sites {
        let sql = "ALTER SUBSCRIPTION regent_in REFRESH PUBLICATION WITH (copy_data = false)";
        site.run("refresh the subscription", sql).await?;
    }
    for site in sites {
        site.add_write_guards(spec, new, false).await?;
    }
    Ok(())
}

/// Adds tables that may contain rows. Returns the site whose rows are kept.
async fn add_with_rows(
    spec: &PairSpec,
    sites: &[SiteDatabase],
    new: &BTreeSet<String>,
    (sole_owner, discard): (Option<PairSide>, bool),
) -> Result<PairSide, SiteError> {
    let first =
        sites.iter().find(|site| site.installed.as_ref().is_some_and(|it| it.is_initial_source));
    let is_fresh = sites.len() == 2 && sites.iter().all(|site| site.installed.is_none());
    let side = sole_owner.or(first.map(|site| site.side)).or(is_fresh.then_some(PairSide::First));
    let source = sites
        .iter()
        .find(|site| Some(site.side) == side && (site.installed.is_some() || sole_owner.is_none()));
    let Some(source) = source else {
        let tables = new.iter().cloned().collect::<Vec<_>>().join(", ");
        return unfit(format!(
            "{tables} cannot be added as empty tables while both sites replicate to each other: \
             move all partitions to one site first"
        ));
    };
    let other = sites.iter().find(|site| site.side != source.side);
    if let Some(other) = other.filter(|_| !discard)
        && let Some(table) =
            other.first_nonempty_table(new.iter().filter(|it| !other.publishes(it))).await?
    {
        let (name, source) = (&other.name, &source.name);
        return unfit(format!(
            "table {table} has rows in {name}, which would be replaced by the rows from {source}: \
             allow this with --discard"
        ));
    }
    let known = sites.iter().find_map(|site| site.installed.as_ref()).map(|it| it.password.clone());
    let password = known.unwrap_or_else(|| {
        format!("{:032x}{:032x}", rand::random::<u128>(), rand::random::<u128>())
    });
    for site in [Some(source), other].into_iter().flatten().filter(|site| site.installed.is_none())
    {
        site.install(spec, &password, site.side == source.side).await?;
    }
    // From here on the other site rejects handovers, because its subscription lacks these tables.
    if let Some(other) = other {
        other.add_write_guards(spec, new, false).await?;
    }
    if !get::<bool>(
        &source.row("SELECT bool_and(is_open) AS owns_all FROM regent.partition").await?,
        "owns_all",
    )? {
        return unfit(format!(
            "{} no longer accepts writes for all partitions, but one site must \
            own them all while tables are added",
            source.name
        ));
    }
    source.add_write_guards(spec, new, false).await?;
    // An agent that finds no subscription requests a reload.
    for site in sites {
        site.run("drop the subscription", "SELECT regent.forget()").await?;
    }
    Ok(source.side)
}
