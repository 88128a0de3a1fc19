//! Sessions with the server: one that stays open for facts, new ones for proofs.
//!
//! A commit whose wait was cancelled succeeds with a warning, so a session is watched for that one.
//! It depends on no default that a site may have changed for the server, the database or the role:
//! what its answers rest on it sets itself, before its first statement ([`SETTINGS`]).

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
use crate::error::{ChangeError, SqlError};
use crate::orders::{Secret, SourceServer};
use crate::postgres::auth::passfile;
use crate::postgres::names::{AGENT_ROLE, NONEXISTENT_ROLE, REWIND_ROLE};
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::pg_control;

/// Nothing that Regent asks takes longer; a server that hangs must not keep sessions busy.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(2);
/// The most time that the end of a session with another instance takes.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// After so long without a packet, the kernel asks whether another host is still there.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);

/// What every session sets for itself. The server takes these from the connection before those of role
/// and database. Only settings that each of the versions 13 to 18 knows, and that a role without
/// privileges may change: another one here would refuse the login.
const SESSION_SETTINGS: [(&str, &str); 20] = [
    // Names mean the server's own, warnings are heard, and errors do not end the session.
    ("search_path", "pg_catalog"),
    ("role", "none"),
    ("client_min_messages", "warning"),
    ("exit_on_error", "off"),
    ("row_security", "on"),
    // A hot standby refuses each statement of a serializable transaction.
    ("default_transaction_isolation", "read committed"),
    ("default_transaction_read_only", "off"),
    ("default_transaction_deferrable", "off"),
    // Texts read as they are written here.
    ("standard_conforming_strings", "on"),
    ("bytea_output", "hex"),
    ("DateStyle", "ISO"),
    ("IntervalStyle", "postgres"),
    ("TimeZone", "UTC"),
    ("extra_float_digits", "1"),
    // Nothing ends the session but its owner, and nothing makes its small questions slow.
    ("statement_timeout", "0"),
    ("lock_timeout", "0"),
    ("idle_in_transaction_session_timeout", "0"),
    ("local_preload_libraries", ""),
    ("jit", "off"),
    ("max_parallel_workers_per_gather", "0"),
];
/// Of later versions, with the first that knows them.
const VERSIONED_SETTINGS: [(u32, &str, &str); 2] =
    [(14, "idle_session_timeout", "0"), (17, "transaction_timeout", "0")];

/// The settings for a server of this version, each as `key=value`.
pub(crate) fn assignments(version: u32) -> impl Iterator<Item = String> {
    let later = VERSIONED_SETTINGS.into_iter().filter(move |(since, ..)| version >= *since);
    let all = SESSION_SETTINGS.into_iter().chain(later.map(|(_, key, value)| (key, value)));
    all.map(|(key, value)| format!("{key}={value}"))
}

/// The settings as a connection names them, for a server of this version. A setting that a caller appends
/// overrides the one here.
pub(crate) fn session_options(version: u32) -> String {
    assignments(version).map(|it| format!("-c {} ", it.replace(' ', r"\ "))).collect()
}

/// A warning: SQLSTATE and text.
pub(crate) type Warning = (String, String);

/// One open session.
pub(crate) struct SqlSession {
    client: Client,
    warnings: Arc<Mutex<Vec<Warning>>>,
    repeated: PreparedQueries,
    driver: AbortHandle,
    /// It says goodbye: PostgreSQL 18 logs an error for each TLS session that just ends.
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

/// How a session is to be set up.
#[derive(Clone, Copy)]
pub(crate) enum SessionPurpose {
    /// Questions, which end in two seconds.
    Facts,
    /// Commits and checkpoints, which wait as long as the caller does.
    Commits,
    /// As questions; and whether it may write is left to what sessions of clients have by default.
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

/// Whether a message says that a commit's wait for the standbys was cancelled. Other warnings have the same
/// SQLSTATE, such as the one before a wraparound, and say nothing of the commit.
///
/// The place in the server's source is never translated. Each sign alone is enough, so that a version or a
/// fork that changes one of them cannot pass a cancelled wait for an acknowledgement.
fn is_cancelled_wait(notice: &DbError) -> bool {
    notice.routine().is_none_or(|routine| routine.starts_with("SyncRep"))
        || notice.file().is_none_or(|file| file.contains("syncrep"))
        || notice.message().contains("wait for synchronous replication")
}

impl SqlSession {
    /// Opens a session, by `by` at the latest.
    pub(crate) async fn open(
        options: &PostgresOptions,
        role: &str,
        purpose: SessionPurpose,
        by: Instant,
    ) -> Result<Self, SqlError> {
        let config = config(options, role, purpose)?;
        Self::connect_to_own_server(&config, &options.data_dir, by).await
    }

    /// Opens a session with the server of `data_dir`, and with no other: two services may share their
    /// passwords. Only the agent's role may ask for the directory. Each use of another role follows one of
    /// it.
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
            // The facts report a role that lacks `pg_monitor`.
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

    /// Opens a session with another instance. Where TLS is configured, that instance has to prove
    /// its identity. A host that does not answer is given up after `patience`.
    pub(crate) async fn connect_remote(
        options: &PostgresOptions,
        source: &SourceServer,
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

    /// The same as this role, with this password and this database.
    pub(crate) async fn connect_remote_as(
        options: &PostgresOptions,
        source: &SourceServer,
        (role, password, database): (&str, &Secret, &str),
        patience: Duration,
        by: Instant,
    ) -> Result<Self, SqlError> {
        // Data that it streams, or streamed, is of the source's version.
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

    /// The same with a login and settings of the caller's.
    pub(crate) async fn connect_remote_with(
        options: &PostgresOptions,
        source: &SourceServer,
        mut config: Config,
        by: Instant,
    ) -> Result<Self, SqlError> {
        let found = timeout_at(by, regent_names::resolve(&source.host)).await;
        let found = found.map_err(|_| SqlError::TimedOut("resolve the host name"))?;
        // For a name that does not resolve, the driver has the error.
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

    /// For `COPY`, and for answers that do not fit into memory.
    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    /// The warnings of cancelled waits since the last call.
    pub(crate) fn take_cancel_warnings(&self) -> Vec<Warning> {
        std::mem::take(&mut *self.warnings.lock())
    }

    /// All rows of a question, in one round trip.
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

    /// All rows of a question that this session asks over and over: it is parsed and planned once, which
    /// for a view of the server's is most of its work.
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

    /// The one row of such a question.
    pub(crate) async fn prepared_row(
        &self,
        what: &'static str,
        sql: &'static str,
        by: Instant,
    ) -> Result<Row, SqlError> {
        self.prepared_rows(what, sql, by).await?.pop().ok_or(SqlError::Hidden(what))
    }

    /// All rows of a question whose answer only a reload changes. Each scan of `pg_settings` formats all
    /// settings, so the answer is kept until then.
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

    /// The one row of a question.
    pub(crate) async fn row(
        &self,
        what: &'static str,
        sql: &str,
        by: Instant,
    ) -> Result<Row, SqlError> {
        self.rows(what, sql, by).await?.pop().ok_or(SqlError::Hidden(what))
    }

    /// Statements without an answer.
    pub(crate) async fn execute(&self, what: &'static str, sql: &str) -> Result<(), SqlError> {
        self.client.batch_execute(sql).await.map_err(|source| SqlError::Statement { what, source })
    }
}

/// One column; a value that cannot be read is one that the role may not see.
pub(crate) fn get<'a, T>(row: &'a Row, column: &'static str) -> Result<T, SqlError>
where
    T: tokio_postgres::types::FromSql<'a>,
{
    row.try_get(column).map_err(|_| SqlError::Hidden(column))
}

/// Whether the server lets in clients, and not only Regent's roles. The login uses a name that no
/// role has. `None`: the server has no connection left, and says so before it looks at its access
/// list.
pub(crate) async fn accepts_clients(
    options: &PostgresOptions,
    by: Instant,
) -> Result<Option<bool>, SqlError> {
    let mut config = Config::new();
    // Never by the socket: the open list has a line for this name on loopback.
    config.host("127.0.0.1").port(options.port).user(NONEXISTENT_ROLE).dbname("postgres");
    match SqlSession::connect(&config, by).await {
        Ok(_) => Ok(Some(true)),
        Err(SqlError::Connect(e)) => match e.code() {
            // The open list asks this name for a password, which it has not.
            None if !is_io_error(&e) => Ok(Some(true)),
            Some(code) if *code == SqlState::INVALID_PASSWORD => Ok(Some(true)),
            // The closed list has no line for it. The code says so in every language.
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

/// Between two looks at the server; a look takes half a millisecond.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Sleeps between two looks; an error once the time is up.
pub(crate) async fn wait_for_next_poll(by: Instant, what: &'static str) -> Result<(), ChangeError> {
    timeout_at(by, sleep(POLL_INTERVAL)).await.map_err(|_| ChangeError::TimedOut(what))
}
