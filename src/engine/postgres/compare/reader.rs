//! A database session for a comparison. It cancels and retries its own statement whenever another
//! session waits for its locks, so that it does not block the application.

use std::time::Duration;

use futures::TryStreamExt as _;
use tokio::time::{sleep, timeout};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Row};

use super::{ComparedCopyKind, ComparedServers};
use crate::error::SqlError;
use crate::postgres::connection::link::{SqlSession, get};
use crate::postgres::names::REWIND_ROLE;

/// Session settings that make the same value print identically on every server. With `row_security`
/// off, a policy raises an error instead of hiding rows. They are set after login, so that
/// `reset_val` still shows the server's own defaults.
const SESSION_SETUP_SQL: &str = "SELECT pg_catalog.set_config(name, value, false) FROM (VALUES
  ('search_path', 'pg_catalog'), ('row_security', 'off'), ('default_transaction_read_only', 'on'),
  ('standard_conforming_strings', 'on'), ('quote_all_identifiers', 'off'), ('DateStyle', 'ISO'),
  ('IntervalStyle', 'postgres'), ('TimeZone', 'UTC'), ('extra_float_digits', '1'), ('bytea_output', 'hex'),
  ('lc_monetary', 'C'), ('jit', 'off'), ('max_parallel_workers_per_gather', '0'), ('enable_tidscan', 'on'),
  ('constraint_exclusion', 'off'), ('lock_timeout', '2s'), ('statement_timeout', '0'), \
    ('exit_on_error', 'off'),
  ('idle_session_timeout', '0'), ('transaction_timeout', '0'), ('client_connection_check_interval', '200')
  ) wanted (name, value) WHERE pg_catalog.current_setting(name, true) IS NOT NULL";
/// Planner settings that force an index scan wherever one is possible.
const PREFER_INDEX_SQL: &str =
    "SET enable_indexscan = on; SET enable_indexonlyscan = on; SET enable_seqscan = off;
  SET enable_bitmapscan = off; SET enable_sort = off; SET enable_incremental_sort = off";
/// Interval between checks for blocked sessions. It bounds how long an application's statement
/// waits for the comparison.
const LOCK_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A server that does not respond to the watching session within this time is considered hung.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);
/// Delays before retrying a statement after a recovery conflict, a lock wait or a broken session.
const RETRIES_MS: [u64; 5] = [50, 250, 1_000, 2_000, 4_000];
const NO_PARAMETERS: [(&(dyn ToSql + Sync), Type); 0] = [];

/// An open PostgreSQL session that a comparison can use.
pub(in crate::postgres) trait OpenSession: Send + Sync {
    fn client(&self) -> &Client;
}

impl OpenSession for SqlSession {
    fn client(&self) -> &Client {
        SqlSession::client(self)
    }
}

/// Returns the SQL that grants the comparing role its privileges on the given PostgreSQL version.
/// The role can already read every file, so this exposes nothing new. Each statement is on one
/// line, as single-user mode requires.
pub(in crate::postgres) fn grant_privileges_sql(version: u32) -> String {
    let mut sql = format!(
        "ALTER ROLE {REWIND_ROLE} BYPASSRLS;\nDO $$ DECLARE it name; BEGIN FOR it IN SELECT datname FROM \
          pg_database \
         WHERE datallowconn AND NOT has_database_privilege('{REWIND_ROLE}', oid, 'CONNECT') LOOP \
         EXECUTE format('GRANT CONNECT ON DATABASE %I TO {REWIND_ROLE}', it); END LOOP; END $$;\n"
    );
    if version >= 14 {
        sql += &format!("GRANT pg_read_all_data TO {REWIND_ROLE};\n");
    }
    if version >= 17 {
        sql += &format!("ALTER ROLE {REWIND_ROLE} SET event_triggers = off;\n");
    }
    sql
}

fn code(error: &SqlError) -> Option<&SqlState> {
    match error {
        SqlError::Connect(source) | SqlError::Statement { source, .. } => source.code(),
        _ => None,
    }
}

/// Returns true if the error indicates corrupt or missing data files.
pub(super) fn is_corruption(error: &SqlError) -> bool {
    let (SqlError::Connect(source) | SqlError::Statement { source, .. }) = error else {
        return false;
    };
    source.as_db_error().is_some_and(|it| {
        let is_one_of = |codes: [SqlState; 2]| codes.contains(it.code());
        // These error codes also occur for a missing library. Only errors raised in `md.c` concern
        // relation files.
        let lacks_file =
            is_one_of([SqlState::UNDEFINED_FILE, SqlState::IO_ERROR]) && it.file() == Some("md.c");
        let lacks_part = ["could not read block", "missing chunk"]
            .iter()
            .any(|words| it.message().contains(words));
        is_one_of([SqlState::DATA_CORRUPTED, SqlState::INDEX_CORRUPTED]) || lacks_file || lacks_part
    })
}

/// Returns true if the error says that the database no longer exists.
pub(super) fn is_database_dropped(error: &SqlError) -> bool {
    code(error) == Some(&SqlState::UNDEFINED_DATABASE)
}

/// Returns true if the error says that a relation no longer exists.
pub(super) fn is_relation_dropped(error: &SqlError) -> bool {
    code(error) == Some(&SqlState::UNDEFINED_TABLE)
}

pub(super) fn is_denied(error: &SqlError) -> bool {
    code(error) == Some(&SqlState::INSUFFICIENT_PRIVILEGE)
}

/// Formats an error for a report, and adds the fix if a privilege is missing.
pub(super) fn explain_error(error: &SqlError, likeness: &ComparedCopyKind) -> String {
    let words = error.server_message();
    match likeness {
        _ if !is_denied(error) => words,
        ComparedCopyKind::Site { .. } => format!("{words}: run `regent partitions add`"),
        _ => format!("{words}: {REWIND_ROLE} needs CONNECT, pg_read_all_data and BYPASSRLS"),
    }
}

fn is_transient(error: &SqlError) -> bool {
    let passes = [
        SqlState::T_R_SERIALIZATION_FAILURE,
        SqlState::T_R_DEADLOCK_DETECTED,
        SqlState::QUERY_CANCELED,
        SqlState::LOCK_NOT_AVAILABLE,
        SqlState::ADMIN_SHUTDOWN,
    ];
    match error {
        SqlError::Statement { source, .. } => {
            // A catalog lookup can fail because another session is dropping the object.
            let has_raced = || error.server_message().contains("cache lookup failed");
            source.code().map_or(source.is_closed(), |code| passes.contains(code) || has_raced())
        }
        _ => false,
    }
}

fn failed(source: tokio_postgres::Error) -> SqlError {
    SqlError::Statement { what: "compare", source }
}

/// A comparison's session in one database of one server. It connects on first use.
pub(super) struct ComparisonReader<'r> {
    servers: &'r dyn ComparedServers,
    server_index: usize,
    database: String,
    /// The open session and its backend pid.
    session: Option<(Box<dyn OpenSession>, i32)>,
    /// A second session, which checks whether a long statement of the first one blocks other
    /// sessions.
    watcher: Option<Box<dyn OpenSession>>,
    /// Additional `SET` statements for the session.
    settings: &'static str,
}

impl<'r> ComparisonReader<'r> {
    pub fn new(servers: &'r dyn ComparedServers, server_index: usize, database: &str) -> Self {
        Self {
            servers,
            server_index,
            database: database.to_owned(),
            session: None,
            watcher: None,
            settings: "",
        }
    }

    /// Returns a new reader for the same database whose queries prefer index scans.
    pub fn with_index_scans(&self) -> Self {
        Self {
            settings: PREFER_INDEX_SQL,
            ..Self::new(self.servers, self.server_index, &self.database)
        }
    }

    async fn open(&self) -> Result<(Box<dyn OpenSession>, i32), SqlError> {
        let session = self.servers.open(self.server_index, &self.database).await?;
        let role = self.servers.role(self.server_index).unwrap_or("NONE");
        session
            .client()
            .batch_execute(&format!("{SESSION_SETUP_SQL}; SET ROLE {role}; {}", self.settings))
            .await
            .map_err(failed)?;
        let rows = session.client().query_typed("SELECT pg_backend_pid() AS pid", &[]).await;
        let pid = get(rows.map_err(failed)?.first().ok_or(SqlError::Hidden("pid"))?, "pid")?;
        Ok((session, pid))
    }

    /// Runs a query once, without retries, and passes each row to `take`.
    pub async fn for_each_row(
        &mut self,
        sql: &str,
        mut take: impl FnMut(Row) + Send,
    ) -> Result<(), SqlError> {
        let (session, pid) = match self.session.take() {
            Some(open) if !open.0.client().is_closed() => open,
            _ => self.open().await?,
        };
        let read = async {
            let rows = session.client().query_typed_raw(sql, NO_PARAMETERS).await?;
            tokio::pin!(rows);
            while let Some(row) = rows.try_next().await? {
                take(row);
            }
            Ok(())
        };
        let done = tokio::select! {
            done = read => done.map_err(failed),
            () = self.cancel_when_blocking(pid) => return Err(SqlError::TimedOut("run a comparison query")),
        };
        self.session = Some((session, pid));
        done
    }

    /// Cancels the running statement when another session waits for one of its locks, because the
    /// application's commits would queue behind that session. Returns only if the server hangs.
    async fn cancel_when_blocking(&mut self, pid: i32) {
        let sql = format!(
            "SELECT pg_catalog.pg_cancel_backend({pid}) FROM pg_catalog.pg_locks
             WHERE NOT granted AND {pid} OPERATOR(pg_catalog.=) ANY (pg_catalog.pg_blocking_pids(pid)) \
               LIMIT 1"
        );
        loop {
            sleep(LOCK_CHECK_INTERVAL).await;
            let check_locks = async {
                let watcher = match self.watcher.take() {
                    Some(watcher) => watcher,
                    None => self.servers.open(self.server_index, &self.database).await.ok()?,
                };
                watcher.client().batch_execute(&sql).await.ok()?;
                Some(watcher)
            };
            match timeout(HANG_TIMEOUT, check_locks).await {
                Ok(Some(watcher)) => self.watcher = Some(watcher),
                // The server may be out of connections, so wait longer before trying again.
                Ok(None) => sleep(LOCK_CHECK_INTERVAL * 10).await,
                Err(_) => return,
            }
        }
    }

    /// Runs a query and returns its rows, retrying after transient errors.
    pub async fn query(&mut self, sql: &str) -> Result<Vec<Row>, SqlError> {
        let mut pauses = RETRIES_MS.into_iter();
        loop {
            let mut rows = Vec::new();
            match (self.for_each_row(sql, |row| rows.push(row)).await, pauses.next()) {
                (Err(error), Some(ms)) if is_transient(&error) => {
                    sleep(Duration::from_millis(ms)).await
                }
                (done, _) => return done.map(|()| rows),
            }
        }
    }

    /// Runs a query and returns its single row.
    pub async fn query_one(&mut self, sql: &str) -> Result<Row, SqlError> {
        self.query(sql).await?.pop().ok_or(SqlError::Hidden("a row"))
    }
}
