//! Compares the data of a source server with its copies: standbys, the other site (half) of an
//! active-active pair, or an upgraded copy.
//!
//! | module | purpose |
//! |---|---|
//! | `listing` | a set of keyed rows, and the SQL that hashes, lists and looks up its parts |
//! | `scan` | finds rows that seem to differ |
//! | `recheck` | confirms that such a row really differs while clients keep writing |
//! | `tables`, `catalog`, `objects`, `sequences` | compare the parts of a database |
//! | `amcheck`, `index_scans` | look for corruption within one server |
//! | `record` | compares with an earlier state of the same data |
//! | `reader` | a session that yields to the application's lock requests |
//! | `verify` | compares a running primary with its standbys or the other site |
//!
//! Each part is reported as equal, as a difference, or as an omission with its cause.
//!
//! The comparison's statements do not write, and no transaction spans more than one statement. A
//! single snapshot for the whole run would hold back vacuum on the primary and replay on a standby,
//! which would also delay a failover.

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
    DatabaseAspect, Difference, MAX_LISTED_FINDINGS, VerificationOmission, VerifyEffort,
    VerifyFindings,
};
use tokio::time::Instant;

use self::listing::{RowKey, RowListing};
use self::reader::ComparisonReader;
pub(super) use self::reader::{OpenSession, grant_privileges_sql};
pub(super) use self::record::{DataHashExtent, RecordedDataHashes};
use super::connection::link::get;
use crate::capability::{ComparisonOutcome, ProgressCallback};
use crate::error::SqlError;

/// Index of the source among the servers of a comparison.
const SOURCE: usize = 0;
const DATABASES_SQL: &str = "SELECT datname::text AS name FROM pg_database
  WHERE datallowconn AND datconnlimit <> -2 ORDER BY datname <> 'postgres', datname";
/// Query for the databases that do not allow connections. Those with the connection limit -2 are
/// excluded: an unfinished `DROP DATABASE` left them, and their data cannot be read
/// again.
const UNCONNECTABLE_DATABASES_SQL: &str = "SELECT datname::text AS name FROM pg_database
  WHERE NOT datallowconn AND datconnlimit <> -2 AND datname <> 'template0' ORDER BY datname";

/// How a copy was derived from the source. This determines which properties the two must share.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ComparedCopyKind {
    /// A physical standby: each row has the same `ctid`, and each object has the same OID.
    Physical,
    /// A copy made by `pg_upgrade`. Expressions are not compared, because versions print them
    /// differently.
    Upgraded,
    /// The other site of an active-active pair. The default of the partition column `column`
    /// differs on purpose.
    Site { column: String },
}

/// The servers of a comparison. The first one is the source.
#[async_trait]
pub(super) trait ComparedServers: Sync {
    /// Returns the servers' display names.
    fn names(&self) -> Vec<String>;

    /// Opens a session in `database` on the server with index `at`.
    async fn open(&self, at: usize, database: &str) -> Result<Box<dyn OpenSession>, SqlError>;

    /// Returns the role that a session on server `at` switches to in order to read rows, if any.
    fn role(&self, _at: usize) -> Option<&'static str> {
        None
    }

    /// Waits until the copy has every commit that the source had at the time of the call, and every
    /// commit that the copy had is visible on the source. The error explains why the copy did not
    /// catch up.
    async fn catch_up(&self, at: usize) -> Result<(), String>;
}

/// Why a part was not compared.
#[derive(Debug)]
enum ComparisonFailure {
    /// A statement failed on the server with this index.
    Sql(usize, SqlError),
    /// The copy with this index did not catch up.
    Behind(usize, String),
}

/// The rows of a table that clients changed during each attempt to compare them.
pub(super) struct BusyRows {
    database: String,
    listing: RowListing,
    keys: Vec<RowKey>,
}

/// A running comparison and its findings so far.
pub(super) struct Comparison<'c> {
    servers: &'c dyn ComparedServers,
    copy_kind: ComparedCopyKind,
    effort: VerifyEffort,
    progress: ProgressCallback<'c>,
    names: Vec<String>,
    database: String,
    readers: Vec<ComparisonReader<'c>>,
    /// Indexes of the copies that are compared in the current database.
    copies: Vec<usize>,
    /// Indexes of the copies that are excluded from the rest of the comparison.
    excluded: BTreeSet<usize>,
    /// The oldest major version among the servers.
    version: i32,
    findings: VerifyFindings,
    differences: Vec<(Difference, Vec<String>)>,
    busy: Vec<BusyRows>,
    /// The earliest time at which the rate limit allows the next read.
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

    /// Restricts the comparison to features that the given older major version also has.
    pub fn limit_to_version(self, version: u32) -> Self {
        Self { version: version.cast_signed(), ..self }
    }

    /// Returns the source's databases that allow connections, with `postgres` first.
    pub async fn databases(&self) -> Result<Vec<String>, SqlError> {
        let rows =
            ComparisonReader::new(self.servers, SOURCE, "postgres").query(DATABASES_SQL).await?;
        rows.iter().map(|row| get(row, "name")).collect()
    }

    /// Records an omission for each database that does not allow connections.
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

    /// Connects to a database on each server and makes it the current one. Returns false if the
    /// connection to the source fails.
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

    /// Excludes delayed standbys, because the comparison cannot wait for their replay. If all
    /// standbys are delayed, nothing is compared, so they are recorded as omissions unless the run
    /// checks for corruption.
    pub async fn exclude_delayed_standbys(&mut self) {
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

    /// Waits for each copy to catch up, and excludes those that do not.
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

    /// Excludes a copy from the rest of the comparison, and records the omission.
    pub fn exclude_copy(&mut self, at: usize, why: &str) {
        self.copies.retain(|copy| *copy != at);
        if self.excluded.insert(at) {
            self.record_omission(at, String::new(), why.to_owned());
        }
    }

    /// Returns the name of an object for reports, prefixed with the current database.
    fn qualified_name(&self, object: &str) -> String {
        if object.is_empty() {
            self.database.clone()
        } else {
            format!("{}: {object}", self.database)
        }
    }

    fn record_omission(&mut self, at: usize, object: String, why: String) {
        self.findings.omission_count += 1;
        if self.findings.omissions.len() < MAX_LISTED_FINDINGS {
            self.findings.omissions.push(VerificationOmission {
                at: self.names[at].clone(),
                object,
                why,
            });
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
        // Row differences sort first, so that a thousand changed grants cannot push them out of the
        // list.
        self.differences.sort_by_key(|(it, _)| it.aspect);
        self.differences.truncate(MAX_LISTED_FINDINGS);
    }

    /// Records why an object was not compared. An object that the source cannot read is omitted for
    /// every copy.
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

    /// Records an object of the current database as omitted for every copy. It is also recorded for
    /// the source if there are no copies or the run checks for corruption.
    pub fn omit_object(&mut self, object: &str, why: &str) {
        for at in self.active_servers() {
            if at != SOURCE || self.copies.is_empty() || self.effort.is_deep {
                self.record_omission(at, self.qualified_name(object), why.to_owned());
            }
        }
    }

    /// Sleeps until the rate limit allows for the bytes that were just read.
    async fn apply_rate_limit(&mut self, bytes: i64) {
        if self.effort.max_mib_s == 0 {
            return;
        }
        let seconds = bytes.max(0) as f64 / f64::from(self.effort.max_mib_s) / f64::from(1 << 20);
        // At most one second spent on other work counts as credit, so that no long burst follows.
        let floor = Instant::now().checked_sub(Duration::from_secs(1)).unwrap_or(self.next_read_at);
        self.next_read_at = self.next_read_at.max(floor) + Duration::from_secs_f64(seconds);
        tokio::time::sleep_until(self.next_read_at).await;
    }

    /// Takes the rows that changed too often to be compared, so that they can be compared again
    /// while no clients are connected.
    pub fn take_busy_rows(&mut self) -> Vec<BusyRows> {
        std::mem::take(&mut self.busy)
    }

    pub fn finish(self) -> ComparisonOutcome {
        let (differences, keys) = self.differences.into_iter().unzip();
        ComparisonOutcome { findings: VerifyFindings { differences, ..self.findings }, keys }
    }
}
