//! One session of a comparison. It gives way to each statement of the application that waits for its locks.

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

/// The same value must print alike on each server. With `row_security` off, a policy gives an error and hides
/// no row. They are set after the login, so that `reset_val` still shows the server's own values.
const SESSION_SETUP_SQL: &str = "SELECT pg_catalog.set_config(name, value, false) FROM (VALUES
  ('search_path', 'pg_catalog'), ('row_security', 'off'), ('default_transaction_read_only', 'on'),
  ('standard_conforming_strings', 'on'), ('quote_all_identifiers', 'off'), ('DateStyle', 'ISO'),
  ('IntervalStyle', 'postgres'), ('TimeZone', 'UTC'), ('extra_float_digits', '1'), ('bytea_output', 'hex'),
  ('lc_monetary', 'C'), ('jit', 'off'), ('max_parallel_workers_per_gather', '0'), ('enable_tidscan', 'on'),
  ('constraint_exclusion', 'off'), ('lock_timeout', '2s'), ('statement_timeout', '0'), \
    ('exit_on_error', 'off'),
  ('idle_session_timeout', '0'), ('transaction_timeout', '0'), ('client_connection_check_interval', '200')
  ) wanted (name, value) WHERE pg_catalog.current_setting(name, true) IS NOT NULL";
/// With these the planner takes an index wherever one can answer.
const PREFER_INDEX_SQL: &str =
    "SET enable_indexscan = on; SET enable_indexonlyscan = on; SET enable_seqscan = off;
  SET enable_bitmapscan = off; SET enable_sort = off; SET enable_incremental_sort = off";
/// The longest time for which a statement of the application waits behind one of the comparison.
const LOCK_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A server that does not answer a second session for so long hangs.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);
/// The pauses before a statement is repeated: after a conflict with replay, a lock, or a broken session.
const RETRIES_MS: [u64; 5] = [50, 250, 1_000, 2_000, 4_000];
const NO_PARAMETERS: [(&(dyn ToSql + Sync), Type); 0] = [];

/// An open session.
pub(in crate::postgres) trait OpenSession: Send + Sync {
    fn client(&self) -> &Client;
}

impl OpenSession for SqlSession {
    fn client(&self) -> &Client {
        SqlSession::client(self)
    }
}

/// Gives the role of comparisons its rights, in a server of this version. It may read each file anyway. One
/// statement a line, for single mode.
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

/// Whether the server says that its files are damaged or missing.
pub(super) fn is_corruption(error: &SqlError) -> bool {
    let (SqlError::Connect(source) | SqlError::Statement { source, .. }) = error else {
        return false;
    };
    source.as_db_error().is_some_and(|it| {
        let is_one_of = |codes: [SqlState; 2]| codes.contains(it.code());
        // The same codes stand for a missing library. Only `md.c` reads the files of relations.
        let lacks_file =
            is_one_of([SqlState::UNDEFINED_FILE, SqlState::IO_ERROR]) && it.file() == Some("md.c");
        let lacks_part = ["could not read block", "missing chunk"]
            .iter()
            .any(|words| it.message().contains(words));
        is_one_of([SqlState::DATA_CORRUPTED, SqlState::INDEX_CORRUPTED]) || lacks_file || lacks_part
    })
}

/// Whether the database was dropped meanwhile.
pub(super) fn is_database_dropped(error: &SqlError) -> bool {
    code(error) == Some(&SqlState::UNDEFINED_DATABASE)
}

/// Whether a relation was dropped meanwhile.
pub(super) fn is_relation_dropped(error: &SqlError) -> bool {
    code(error) == Some(&SqlState::UNDEFINED_TABLE)
}

pub(super) fn is_denied(error: &SqlError) -> bool {
    code(error) == Some(&SqlState::INSUFFICIENT_PRIVILEGE)
}

/// An error for a report, with its way out.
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
            // The catalogs are read while other sessions drop objects.
            let has_raced = || error.server_message().contains("cache lookup failed");
            source.code().map_or(source.is_closed(), |code| passes.contains(code) || has_raced())
        }
        _ => false,
    }
}

fn failed(source: tokio_postgres::Error) -> SqlError {
    SqlError::Statement { what: "compare", source }
}

/// The session with one database of one server. It is opened at its first use.
pub(super) struct ComparisonReader<'r> {
    servers: &'r dyn ComparedServers,
    server_index: usize,
    database: String,
    /// With its process id.
    session: Option<(Box<dyn OpenSession>, i32)>,
    /// A second session, which watches the first one during long statements.
    watcher: Option<Box<dyn OpenSession>>,
    /// Further settings of the session.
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

    /// Another session with the same database, whose statements read through indexes.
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

    /// Passes each row of a statement to `take`, in one attempt.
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

    /// Cancels the running statement when another session waits for its lock. Commits would queue behind that
    /// session. Returns only if the server hangs.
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
                // The server may have no connection left.
                Ok(None) => sleep(LOCK_CHECK_INTERVAL * 10).await,
                Err(_) => return,
            }
        }
    }

    /// The rows of a statement. It is repeated after an error that passes.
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

    /// The one row of a statement.
    pub async fn query_one(&mut self, sql: &str) -> Result<Row, SqlError> {
        self.query(sql).await?.pop().ok_or(SqlError::Hidden("a row"))
    }
}
