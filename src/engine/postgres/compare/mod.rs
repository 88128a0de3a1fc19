//! The one comparison of a source with its copies: standbys, the other site, or an upgraded copy.
//!
//! | file | what it has |
//! |---|---|
//! | `listing` | a set of keyed rows, and the statements that hash, list and look up its parts |
//! | `scan` | the search for rows that seem to differ |
//! | `settle` | the proof that such a row differs, although clients write |
//! | `tables`, `catalog`, `objects`, `sequences` | the parts of a database |
//! | `amcheck`, `index_scans` | the search for damage within one server |
//! | `record` | a comparison with an earlier state of the same data |
//! | `reader` | a session that gives way to the application |
//! | `verify` | the standbys and the other site of a running primary |
//!
//! Each part ends as equal, as a difference, or as an omission with its cause.
//!
//! No statement writes, and no transaction outlasts a statement. A snapshot of the whole run would hold back
//! vacuum on the primary and replay on a standby, and with replay a failover.

mod amcheck;
mod catalog;
mod index_scans;
mod listing;
mod objects;
mod reader;
mod recheck;
mod record;
mod scan;
mod sequences;
mod tables;
mod verify;

use std::collections::BTreeSet;
use std::time::Duration;

use async_trait::async_trait;
use regent_core::verify::{
    DatabaseAspect, Difference, MAX_LISTED, Omission, VerifyEffort, VerifyFindings,
};
use tokio::time::Instant;

use self::listing::{RowKey, RowListing};
use self::reader::ComparisonReader;
pub(super) use self::reader::{OpenSession, grant_privileges_sql};
pub(super) use self::record::{DataHashExtent, RecordedDataHashes};
use super::connection::link::get;
use crate::capability::{ComparisonOutcome, ProgressCallback};
use crate::error::SqlError;

/// The source among the servers of a comparison.
const SOURCE: usize = 0;
const DATABASES_SQL: &str = "SELECT datname::text AS name FROM pg_database
  WHERE datallowconn AND datconnlimit <> -2 ORDER BY datname <> 'postgres', datname";
/// An unfinished `DROP DATABASE` leaves the limit -2, and no data that could be read again.
const UNCONNECTABLE_DATABASES_SQL: &str = "SELECT datname::text AS name FROM pg_database
  WHERE NOT datallowconn AND datconnlimit <> -2 AND datname <> 'template0' ORDER BY datname";

/// How a copy has come to its data. That decides which properties it must share with the source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ComparedCopyKind {
    /// By WAL: each row is at the same place, and each object has the same number.
    Physical,
    /// By `pg_upgrade`. Versions print expressions differently, so expressions are not compared.
    Upgraded,
    /// It is the other site. The default of this partition column differs on purpose.
    Site { column: String },
}

/// The servers of a comparison. The first one is the source.
#[async_trait]
pub(super) trait ComparedServers: Sync {
    /// Their names for people.
    fn names(&self) -> Vec<String>;

    /// Opens a session.
    async fn open(&self, at: usize, database: &str) -> Result<Box<dyn OpenSession>, SqlError>;

    /// The role that such a session takes to read rows.
    fn role(&self, _at: usize) -> Option<&'static str> {
        None
    }

    /// Returns when the copy has each commit that the source had at the call, and the source shows each
    /// commit that the copy had. The error says why it does not come so far.
    async fn catch_up(&self, at: usize) -> Result<(), String>;
}

/// Why a part was not compared.
#[derive(Debug)]
enum ComparisonFailure {
    /// A statement has failed on this server.
    Sql(usize, SqlError),
    /// This copy does not catch up.
    Behind(usize, String),
}

/// The rows of a table that clients changed during each attempt to compare them.
pub(super) struct BusyRows {
    database: String,
    listing: RowListing,
    keys: Vec<RowKey>,
}

/// One comparison, with what it has found so far.
pub(super) struct Comparison<'c> {
    servers: &'c dyn ComparedServers,
    copy_kind: ComparedCopyKind,
    effort: VerifyEffort,
    progress: ProgressCallback<'c>,
    names: Vec<String>,
    database: String,
    readers: Vec<ComparisonReader<'c>>,
    /// The copies that take part in the present database.
    copies: Vec<usize>,
    /// The copies that are left out from here on.
    excluded: BTreeSet<usize>,
    /// The oldest major version among the servers.
    version: i32,
    findings: VerifyFindings,
    differences: Vec<(Difference, Vec<String>)>,
    busy: Vec<BusyRows>,
    /// The earliest time for the next read, under a limit of the rate.
    next_read_at: Instant,
}

impl<'c> Comparison<'c> {
    pub fn new(
        servers: &'c dyn ComparedServers,
        copy_kind: ComparedCopyKind,
        effort: VerifyEffort,
        progress: ProgressCallback<'c>,
    ) -> Self {
        Self {
            names: servers.names(),
            servers,
            copy_kind,
            effort,
            progress,
            database: String::new(),
            readers: Vec::new(),
            copies: Vec::new(),
            excluded: BTreeSet::new(),
            version: i32::MAX,
            findings: VerifyFindings::default(),
            differences: Vec::new(),
            busy: Vec::new(),
            next_read_at: Instant::now(),
        }
    }

    /// Compares only what this older major version has too.
    pub fn limit_to_version(self, version: u32) -> Self {
        Self { version: version.cast_signed(), ..self }
    }

    /// The databases of the source that take connections, with `postgres` first.
    pub async fn databases(&self) -> Result<Vec<String>, SqlError> {
        let rows =
            ComparisonReader::new(self.servers, SOURCE, "postgres").query(DATABASES_SQL).await?;
        rows.iter().map(|row| get(row, "name")).collect()
    }

    /// Leaves out the databases that take no connections.
    pub async fn omit_unconnectable_databases(&mut self) -> Result<(), SqlError> {
        for row in ComparisonReader::new(self.servers, SOURCE, "postgres")
            .query(UNCONNECTABLE_DATABASES_SQL)
            .await?
        {
            self.database = get(&row, "name")?;
            self.copies = (1..self.names.len()).filter(|at| !self.excluded.contains(at)).collect();
            let why = "the database does not allow connections: run ALTER DATABASE ... \
                 ALLOW_CONNECTIONS true";
            self.omit_object("", why);
        }
        Ok(())
    }

    /// Logs in to a database on each server. Returns whether the source has let the comparison in.
    pub async fn enter_database(&mut self, database: &str) -> bool {
        database.clone_into(&mut self.database);
        let all = 0..self.names.len();
        self.readers =
            all.clone().map(|at| ComparisonReader::new(self.servers, at, database)).collect();
        self.copies = all.skip(1).filter(|at| !self.excluded.contains(at)).collect();
        let sql = "SELECT current_setting('server_version_num')::int / 10000 AS version";
        for at in self.active_servers() {
            let asked = self.readers[at].query_one(sql).await;
            match asked.and_then(|row| get::<i32>(&row, "version")) {
                Ok(version) => self.version = self.version.min(version),
                Err(error) if at != SOURCE && database == "postgres" => {
                    self.exclude_copy(at, &error.server_message())
                }
                Err(error) => {
                    let is_gone = reader::is_database_dropped(&error);
                    if at != SOURCE || !is_gone {
                        self.record_failure("", ComparisonFailure::Sql(at, error));
                    }
                    if at == SOURCE {
                        return false;
                    }
                    self.copies.retain(|copy| *copy != at);
                }
            }
        }
        true
    }

    /// Leaves the standbys out that replay too late on purpose for a comparison to wait for them. If all
    /// are delayed, nothing is compared, so they count as omissions unless the run searches for damage.
    pub async fn skip_delayed(&mut self) {
        let sql = "SELECT setting::int > 1000 AS is FROM pg_settings WHERE name = 'recovery_min_apply_delay'";
        for at in self.copies.clone() {
            if self.readers[at]
                .query_one(sql)
                .await
                .is_ok_and(|row| get(&row, "is").unwrap_or(false))
            {
                self.copies.retain(|copy| *copy != at);
                self.excluded.insert(at);
                self.findings.delayed.push(self.names[at].clone());
            }
        }
        if self.findings.delayed.len() + 1 == self.names.len() && !self.effort.is_deep {
            for at in 1..self.names.len() {
                let why = "all standbys are delayed, so none was compared; use --deep to check the \
                     primary";
                self.record_omission(at, String::new(), why.to_owned());
            }
        }
    }

    /// Waits for each copy, and leaves out those that do not catch up.
    pub async fn catch_up(&mut self) {
        for at in self.copies.clone() {
            if let Err(why) = self.servers.catch_up(at).await {
                self.exclude_copy(at, &why);
            }
        }
    }

    fn active_servers(&self) -> Vec<usize> {
        [SOURCE].into_iter().chain(self.copies.iter().copied()).collect()
    }

    /// Leaves a copy out from here on.
    pub fn exclude_copy(&mut self, at: usize, why: &str) {
        self.copies.retain(|copy| *copy != at);
        if self.excluded.insert(at) {
            self.record_omission(at, String::new(), why.to_owned());
        }
    }

    /// An object of the present database, as a report names it.
    fn qualified_name(&self, object: &str) -> String {
        if object.is_empty() {
            self.database.clone()
        } else {
            format!("{}: {object}", self.database)
        }
    }

    fn record_omission(&mut self, at: usize, object: String, why: String) {
        self.findings.omission_count += 1;
        if self.findings.omissions.len() < MAX_LISTED {
            self.findings.omissions.push(Omission { at: self.names[at].clone(), object, why });
        }
    }

    fn record_difference(
        &mut self,
        at: usize,
        aspect: DatabaseAspect,
        object: String,
        detail: String,
        keys: Vec<String>,
    ) {
        let found = Difference { at: self.names[at].clone(), aspect, object, detail };
        // Several checks can meet the same damaged page.
        if aspect == DatabaseAspect::Damage && self.differences.iter().any(|(it, _)| *it == found) {
            return;
        }
        self.findings.difference_count += 1;
        self.differences.push((found, keys));
        // Rows come first, so a thousand changed grants do not hide them.
        self.differences.sort_by_key(|(it, _)| it.aspect);
        self.differences.truncate(MAX_LISTED);
    }

    /// Records why an object was not compared. What the source cannot read is left out for each copy.
    fn record_failure(&mut self, name: &str, trouble: ComparisonFailure) {
        let (at, error) = match trouble {
            ComparisonFailure::Behind(at, why) => return self.exclude_copy(at, &why),
            ComparisonFailure::Sql(at, error) => (at, error),
        };
        let object = self.qualified_name(name);
        if reader::is_corruption(&error) {
            self.record_difference(
                at,
                DatabaseAspect::Damage,
                object.clone(),
                error.server_message(),
                Vec::new(),
            );
        }
        let why = reader::explain_error(&error, &self.copy_kind);
        match at {
            SOURCE => self.omit_object(name, &why),
            _ => self.record_omission(at, object, why),
        }
    }

    /// Leaves an object of the present database out for each copy. A search for damage misses it on the
    /// source too.
    pub fn omit_object(&mut self, object: &str, why: &str) {
        for at in self.active_servers() {
            if at != SOURCE || self.copies.is_empty() || self.effort.is_deep {
                self.record_omission(at, self.qualified_name(object), why.to_owned());
            }
        }
    }

    /// Waits until the limit of the rate allows for the bytes that were just read.
    async fn apply_rate_limit(&mut self, bytes: i64) {
        if self.effort.max_mib_s == 0 {
            return;
        }
        let seconds = bytes.max(0) as f64 / f64::from(self.effort.max_mib_s) / f64::from(1 << 20);
        // Time that was spent on other work is no credit for a burst.
        let floor = Instant::now().checked_sub(Duration::from_secs(1)).unwrap_or(self.next_read_at);
        self.next_read_at = self.next_read_at.max(floor) + Duration::from_secs_f64(seconds);
        tokio::time::sleep_until(self.next_read_at).await;
    }

    /// The rows that could not be compared, for a time without clients.
    pub fn take_busy(&mut self) -> Vec<BusyRows> {
        std::mem::take(&mut self.busy)
    }

    pub fn finish(self) -> ComparisonOutcome {
        let (differences, keys) = self.differences.into_iter().unzip();
        ComparisonOutcome { findings: VerifyFindings { differences, ..self.findings }, keys }
    }
}
