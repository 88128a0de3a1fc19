//! The agent's SQL session with a local or remote PostgreSQL server.
//!
//! A commit whose wait for synchronous standbys was cancelled still succeeds, with only a warning,
//! so each session records that warning. A session also sets every parameter that its results
//! depend on when it connects, because an installation may have changed the defaults of the server,
//! the database or the role.

use std::future::poll_fn;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_postgres::config::SslMode;
use tokio_postgres::error::{DbError, SqlState};
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::{AsyncMessage, Client, Config, NoTls, Row, Socket};

use super::loopback;
use super::repeated::PreparedQueries;
use crate::error::{ServerChangeError, SqlError};
use crate::orders::{CopySourceServer, Secret};
use crate::postgres::auth::passfile;
use crate::postgres::names::{AGENT_ROLE, NONEXISTENT_ROLE, REWIND_ROLE};
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::pg_control;

/// Statement timeout for queries, so that a hanging server does not keep sessions busy.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time allowed for closing a session with another instance gracefully.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Idle time after which the kernel sends TCP keepalives to another host.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);

/// Parameters that every session sets when it connects, which override those of the role and the
/// database. Each must exist in versions 13 to 18 and be changeable without privileges. Otherwise
/// the login would fail.
const SESSION_SETTINGS: [(&str, &str); 20] = [
    // Names resolve to the system catalog, warnings reach the client, and errors do not end the
    // session.
    ("search_path", "pg_catalog"),
    ("role", "none"),
    ("client_min_messages", "warning"),
    ("exit_on_error", "off"),
    ("row_security", "on"),
    // A hot standby rejects every statement of a serializable transaction.
    ("default_transaction_isolation", "read committed"),
    ("default_transaction_read_only", "off"),
    ("default_transaction_deferrable", "off"),
    // Literals and output use the formats that this code expects.
    ("standard_conforming_strings", "on"),
    ("bytea_output", "hex"),
    ("DateStyle", "ISO"),
    ("IntervalStyle", "postgres"),
    ("TimeZone", "UTC"),
    ("extra_float_digits", "1"),
    // No timeout ends the session, and no feature slows down its small queries.
    ("statement_timeout", "0"),
    ("lock_timeout", "0"),
    ("idle_in_transaction_session_timeout", "0"),
    ("local_preload_libraries", ""),
    ("jit", "off"),
    ("max_parallel_workers_per_gather", "0"),
];
/// Session parameters that only newer versions have, each with the first major version that
/// supports it.
const VERSIONED_SETTINGS: [(u32, &str, &str); 2] =
    [(14, "idle_session_timeout", "0"), (17, "transaction_timeout", "0")];

/// The settings for a server of this version, each as `key=value`.
pub(crate) fn assignments(version: u32) -> impl Iterator<Item = String> {
    let later = VERSIONED_SETTINGS.into_iter().filter(move |(since, ..)| version >= *since);
    let all = SESSION_SETTINGS.into_iter().chain(later.map(|(_, key, value)| (key, value)));
    all.map(|(key, value)| format!("{key}={value}"))
}

/// Returns the session parameters for this major version as `-c key=value` connection options. An
/// option that the caller appends overrides these.
pub(crate) fn session_options(version: u32) -> String {
    assignments(version).map(|it| format!("-c {} ", it.replace(' ', r"\ "))).collect()
}

/// A warning: SQLSTATE and text.
pub(crate) type Warning = (String, String);

/// One open SQL session with a PostgreSQL server.
pub(crate) struct SqlSession {
    client: Client,
    warnings: Arc<Mutex<Vec<Warning>>>,
    repeated: PreparedQueries,
    driver: AbortHandle,
    /// True if the session is closed gracefully on drop. PostgreSQL 18 logs an error for each TLS
    /// session that ends abruptly.
    closes_gracefully: bool,
}

impl Drop for SqlSession {
    fn drop(&mut self) {
        let driver = self.driver.clone();
        match Handle::try_current() {
            // The driver ends by itself once the client is gone, unless the server does not answer.
            Ok(runtime) if self.closes_gracefully => drop(runtime.spawn(async move {
                sleep(CLOSE_TIMEOUT).await;
                driver.abort();
            })),
            _ => driver.abort(),
        }
    }
}

/// The purpose of a session, which determines its statement timeout and read-only default.
#[derive(Clone, Copy)]
pub(crate) enum SessionPurpose {
    /// Queries, with a statement timeout of two seconds.
    Facts,
    /// Commits and checkpoints, which wait as long as the caller does.
    Commits,
    /// A login test. It has the timeout of queries, but inherits `default_transaction_read_only` as
    /// a client would.
    Login,
}

pub(crate) fn config(
    options: &PostgresOptions,
    role: &str,
    purpose: SessionPurpose,
) -> Result<Config, SqlError> {
    let statement = match purpose {
        SessionPurpose::Facts | SessionPurpose::Login => STATEMENT_TIMEOUT.as_millis(),
        SessionPurpose::Commits => 0,
    };
    let version = pg_control::data_version(&options.data_dir)?.unwrap_or(0);
    let mut settings = session_options(version);
    if matches!(purpose, SessionPurpose::Login) {
        settings = settings.replace("-c default_transaction_read_only=off ", "");
    }
    let mut config = Config::new();
    match &options.socket_dir {
        Some(dir) => config.host_path(dir),
        None => config.host("127.0.0.1"),
    };
    match options.borrowed() {
        Some(borrowed) => config.user(borrowed.superuser),
        None => config.user(role).password(passfile::password(&options.passfile, role)?.reveal()),
    };
    config
        .port(options.port)
        .dbname("postgres")
        .application_name("regent")
        .options(format!("{settings}-c statement_timeout={statement}"));
    Ok(config)
}

/// True if the notice reports that a commit's wait for synchronous standbys was cancelled. The
/// SQLSTATE is not enough, because unrelated warnings (such as the wraparound warning) share it.
///
/// The source file and routine are never translated. Any one match suffices, so that a version or
/// fork that changes one of them cannot make a cancelled wait look like an acknowledgement.
fn is_cancelled_wait(notice: &DbError) -> bool {
    notice.routine().is_none_or(|routine| routine.starts_with("SyncRep"))
        || notice.file().is_none_or(|file| file.contains("syncrep"))
        || notice.message().contains("wait for synchronous replication")
}

impl SqlSession {
    /// Opens a session with the local server as `role`, with the deadline `by`.
    pub(crate) async fn open(
        options: &PostgresOptions,
        role: &str,
        purpose: SessionPurpose,
        by: Instant,
    ) -> Result<Self, SqlError> {
        let config = config(options, role, purpose)?;
        Self::connect_to_own_server(&config, &options.data_dir, by).await
    }

    /// Opens a session and verifies that the server runs on `data_dir`, because two services may
    /// share passwords. Only the agent's role may read `data_directory`, so other roles are not
    /// checked. They are used only after the agent's role has connected.
    pub(crate) async fn connect_to_own_server(
        config: &Config,
        data_dir: &Path,
        by: Instant,
    ) -> Result<Self, SqlError> {
        let link = Self::connect(config, by).await?;
        if config.get_user() != Some(AGENT_ROLE) {
            return Ok(link);
        }
        let row = match link.row("ask for the data directory", "SHOW data_directory", by).await {
            // A missing `pg_monitor` membership is reported when the server's state is read.
            Err(SqlError::Statement { source, .. })
                if source.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) =>
            {
                return Ok(link);
            }
            row => row?,
        };
        let found = Path::new(get::<&str>(&row, "data_directory")?);
        match loopback::is_same_directory(found, data_dir) {
            true => Ok(link),
            false => Err(SqlError::OtherServer(found.to_owned())),
        }
    }

    /// Opens a session with a server of this host.
    pub(crate) async fn connect(config: &Config, by: Instant) -> Result<Self, SqlError> {
        Self::connect_with(config, NoTls, by).await
    }

    /// Opens a session with another instance, and verifies its identity if TLS is configured.
    /// `patience` is the connect timeout.
    pub(crate) async fn connect_remote(
        options: &PostgresOptions,
        source: &CopySourceServer,
        patience: Duration,
        by: Instant,
    ) -> Result<Self, SqlError> {
        if options.external_source_at(&source.host, source.port).is_some() {
            return Err(SqlError::Source(std::io::Error::other(
                "Regent does not run SQL on an external primary",
            )));
        }
        let password = passfile::password(&options.passfile, REWIND_ROLE)?;
        Self::connect_remote_as(options, source, (REWIND_ROLE, &password, "postgres"), patience, by)
            .await
    }

    /// Opens a session with another instance, using the given role, password and database.
    pub(crate) async fn connect_remote_as(
        options: &PostgresOptions,
        source: &CopySourceServer,
        (role, password, database): (&str, &Secret, &str),
        patience: Duration,
        by: Instant,
    ) -> Result<Self, SqlError> {
        // The local data was streamed from the source, so both have the same major version.
        let version = pg_control::data_version(&options.data_dir)?.unwrap_or(0);
        let mut config = Config::new();
        config
            .user(role)
            .password(password.reveal())
            .dbname(database)
            .keepalives_idle(KEEPALIVE_IDLE)
            .keepalives_interval(KEEPALIVE_IDLE / 10)
            .application_name("regent")
            .options(session_options(version))
            .connect_timeout(patience);
        Self::connect_remote_with(options, source, config, by).await
    }

    /// Opens a session with another instance, using the login and settings in `config`.
    pub(crate) async fn connect_remote_with(
        options: &PostgresOptions,
        source: &CopySourceServer,
        mut config: Config,
        by: Instant,
    ) -> Result<Self, SqlError> {
        let found = timeout_at(by, regent_names::resolve(&source.host)).await;
        let found = found.map_err(|_| SqlError::TimedOut("resolve the host name"))?;
        // If the name does not resolve, the driver is left to report the error.
        let addresses = found.unwrap_or_default();
        for address in &addresses {
            config.host(&source.host).hostaddr(*address);
        }
        if addresses.is_empty() {
            config.host(&source.host);
        }
        config.port(source.port);
        match &options.tls {
            None => Self::connect_with(&config, NoTls, by).await,
            Some(files) => {
                let secure = files.connector()?;
                let config = config.ssl_mode(SslMode::Require);
                let mut link = Self::connect_with(config, secure, by).await?;
                link.closes_gracefully = true;
                Ok(link)
            }
        }
    }

    async fn connect_with<T>(config: &Config, tls: T, by: Instant) -> Result<Self, SqlError>
    where
        T: MakeTlsConnect<Socket>,
        T::Stream: Send + 'static,
    {
        let (client, mut connection) = timeout_at(by, config.connect(tls))
            .await
            .map_err(|_| SqlError::TimedOut("connect to PostgreSQL"))?
            .map_err(SqlError::Connect)?;
        let warnings = Arc::new(Mutex::new(Vec::new()));
        let recorded_warnings = Arc::clone(&warnings);
        let driver = regent_tasks::spawn(async move {
            while let Some(message) = poll_fn(|cx| connection.poll_message(cx)).await {
                match message {
                    Ok(AsyncMessage::Notice(notice)) if is_cancelled_wait(&notice) => {
                        let what = (notice.code().code().to_owned(), notice.message().to_owned());
                        recorded_warnings.lock().push(what);
                    }
                    Ok(_) => {}
                    Err(_) => break,
                }
            }
        });
        let repeated = PreparedQueries::default();
        let driver = driver.abort_handle();
        Ok(Self { client, warnings, repeated, driver, closes_gracefully: false })
    }

    /// Returns the underlying client, for `COPY` and for results that do not fit into memory.
    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    /// Returns the warnings about cancelled waits for synchronous replication since the last call.
    pub(crate) fn take_cancel_warnings(&self) -> Vec<Warning> {
        std::mem::take(&mut *self.warnings.lock())
    }

    /// Runs a query in one round trip and returns all rows.
    pub(crate) async fn rows(
        &self,
        what: &'static str,
        sql: &str,
        by: Instant,
    ) -> Result<Vec<Row>, SqlError> {
        timeout_at(by, self.client.query_typed(sql, &[]))
            .await
            .map_err(|_| SqlError::TimedOut(what))?
            .map_err(|source| SqlError::Statement { what, source })
    }

    /// Runs a frequent query as a prepared statement. For system views, parsing and planning are
    /// most of the cost.
    pub(crate) async fn prepared_rows(
        &self,
        what: &'static str,
        sql: &'static str,
        by: Instant,
    ) -> Result<Vec<Row>, SqlError> {
        timeout_at(by, self.repeated.rows(&self.client, what, sql))
            .await
            .map_err(|_| SqlError::TimedOut(what))?
            .map_err(|source| SqlError::Statement { what, source })
    }

    /// Runs a frequent query as a prepared statement and returns its single row.
    pub(crate) async fn prepared_row(
        &self,
        what: &'static str,
        sql: &'static str,
        by: Instant,
    ) -> Result<Row, SqlError> {
        self.prepared_rows(what, sql, by).await?.pop().ok_or(SqlError::Hidden(what))
    }

    /// Runs a query on settings, and caches the result until the next configuration reload. Each
    /// scan of `pg_settings` is costly because it formats all settings.
    pub(crate) async fn cached_settings_rows(
        &self,
        what: &'static str,
        sql: &'static str,
        by: Instant,
    ) -> Result<Arc<[Row]>, SqlError> {
        timeout_at(by, self.repeated.settings(&self.client, what, sql))
            .await
            .map_err(|_| SqlError::TimedOut(what))?
            .map_err(|source| SqlError::Statement { what, source })
    }

    /// Runs a query and returns its single row.
    pub(crate) async fn row(
        &self,
        what: &'static str,
        sql: &str,
        by: Instant,
    ) -> Result<Row, SqlError> {
        self.rows(what, sql, by).await?.pop().ok_or(SqlError::Hidden(what))
    }

    /// Runs statements that return no rows.
    pub(crate) async fn execute(&self, what: &'static str, sql: &str) -> Result<(), SqlError> {
        self.client.batch_execute(sql).await.map_err(|source| SqlError::Statement { what, source })
    }
}

/// Reads one column of a row. An unreadable value is reported as hidden from the role.
pub(crate) fn get<'a, T>(row: &'a Row, column: &'static str) -> Result<T, SqlError>
where
    T: tokio_postgres::types::FromSql<'a>,
{
    row.try_get(column).map_err(|_| SqlError::Hidden(column))
}

/// Tests whether `pg_hba.conf` admits clients other than Regent's roles, by logging in under a role
/// name that does not exist. Returns `None` if the server has no free connection, which it reports
/// before it checks the rules.
pub(crate) async fn accepts_clients(
    options: &PostgresOptions,
    by: Instant,
) -> Result<Option<bool>, SqlError> {
    let mut config = Config::new();
    // Use TCP and not the socket, because the rules that admit clients match this role name on the
    // loopback address.
    config.host("127.0.0.1").port(options.port).user(NONEXISTENT_ROLE).dbname("postgres");
    match SqlSession::connect(&config, by).await {
        Ok(_) => Ok(Some(true)),
        Err(SqlError::Connect(e)) => match e.code() {
            // The rules that admit clients request a password, which this login does not have.
            None if !is_io_error(&e) => Ok(Some(true)),
            Some(code) if *code == SqlState::INVALID_PASSWORD => Ok(Some(true)),
            // The rules that reject clients have no entry for this role. The SQLSTATE shows this in
            // any locale.
            Some(code) if *code == SqlState::INVALID_AUTHORIZATION_SPECIFICATION => Ok(Some(false)),
            Some(code) if *code == SqlState::TOO_MANY_CONNECTIONS => Ok(None),
            _ => Err(SqlError::Connect(e)),
        },
        Err(e) => Err(e),
    }
}

fn is_io_error(e: &tokio_postgres::Error) -> bool {
    let mut cause = std::error::Error::source(e);
    while let Some(e) = cause {
        if e.is::<std::io::Error>() {
            return true;
        }
        cause = e.source();
    }
    e.is_closed()
}

/// Interval between two polls of the server. A poll takes about half a millisecond.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Sleeps for one poll interval. Fails once the deadline `by` has passed.
pub(crate) async fn wait_for_next_poll(
    by: Instant,
    what: &'static str,
) -> Result<(), ServerChangeError> {
    timeout_at(by, sleep(POLL_INTERVAL)).await.map_err(|_| ServerChangeError::TimedOut(what))
}
