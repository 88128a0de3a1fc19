//! Connects test clients to the lab's PostgreSQL servers, either to a given host or to the first
//! that accepts writes. Every step has a timeout.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio_postgres::tls::NoTlsStream;
use tokio_postgres::{AsyncMessage, Client, Config, Connection, NoTls, Statement};

use super::ClientTiming;
use crate::network;

/// Connection parameters for the lab's database.
#[derive(Clone, Debug)]
pub struct DatabaseAccess {
    /// Address and port of every host, in the order of the instances.
    pub hosts: Vec<(String, u16)>,
    /// PostgreSQL role to log in as.
    pub user: String,
    /// Password of that role.
    pub password: String,
    /// Name of the database to connect to.
    pub dbname: String,
    /// Network namespace to connect from. `None` means the caller's own.
    pub source_namespace: Option<String>,
    /// Address and port of a proxy's write port, used to reach the primary. Connections to a
    /// specific host bypass the proxy.
    pub write_proxy: Option<(String, u16)>,
}

/// An error while connecting to the lab's database or running a statement.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    /// An operation timed out.
    #[error("{what} took longer than {within:?}")]
    Late {
        /// The operation that timed out.
        what: &'static str,
        /// The timeout that expired.
        within: Duration,
    },
    /// The client library or the server reported an error.
    #[error("{what} failed: {}", describe_error(source))]
    Postgres {
        /// The operation that failed.
        what: &'static str,
        /// The underlying error.
        source: tokio_postgres::Error,
    },
    /// The server is reachable but does not accept writes.
    #[error("the server does not accept writes")]
    ReadOnly,
    /// No host accepted writes in time. Contains the last error.
    #[error("no host accepts writes; last error: {0}")]
    Nobody(String),
    /// The proxy connected to a server that is not one of the lab's hosts.
    #[error("the proxy connected to a server that is not an instance of this lab")]
    Stranger,
    /// The host index is out of range.
    #[error("there is no such host")]
    NoHost,
    /// Opening a socket from another network namespace failed.
    #[error("connecting failed: {0}")]
    Socket(#[from] std::io::Error),
}

/// Formats an error with the server's message and SQLSTATE, because `tokio_postgres` itself prints
/// only "db error".
fn describe_error(error: &tokio_postgres::Error) -> String {
    match (error.as_db_error(), std::error::Error::source(error)) {
        (Some(server), _) => format!("{} ({})", server.message(), server.code().code()),
        (None, Some(cause)) => format!("{error}: {cause}"),
        (None, None) => error.to_string(),
    }
}

fn postgres_error(what: &'static str) -> impl FnOnce(tokio_postgres::Error) -> AccessError {
    move |source| AccessError::Postgres { what, source }
}

const CONNECTING: &str = "connecting";

async fn with_connect_timeout<T>(
    work: impl Future<Output = Result<T, AccessError>>,
    within: Duration,
) -> Result<T, AccessError> {
    let late = |_| AccessError::Late { what: CONNECTING, within };
    tokio::time::timeout(within, work).await.map_err(late)?
}

/// Opens a TCP connection from inside a network namespace. The socket stays in that namespace,
/// whichever thread uses it later.
fn dial(space: &str, address: &str, within: Duration) -> std::io::Result<std::net::TcpStream> {
    let connect = || -> std::io::Result<std::net::TcpStream> {
        let address = address.parse().map_err(std::io::Error::other)?;
        let stream = std::net::TcpStream::connect_timeout(&address, within)?;
        stream.set_nonblocking(true)?;
        stream.set_nodelay(true)?;
        Ok(stream)
    };
    network::in_namespace(Some(space), connect).and_then(|dialled| dialled)
}

/// A PostgreSQL connection that counts the warnings that the server sends.
pub struct Session {
    client: Client,
    /// Whether the server accepts writes, derived from the parameters it reported at login, as
    /// libpq does. `None` before PostgreSQL 14, which does not report them.
    accepts_writes: Option<bool>,
    warnings: Arc<AtomicU64>,
    connection_task: tokio::task::JoinHandle<()>,
}

impl Drop for Session {
    fn drop(&mut self) {
        // Abort instead of closing gracefully, because a suspended server would never answer.
        self.connection_task.abort();
    }
}

/// Returns true if a server notice has the severity `WARNING`.
fn is_warning(notice: &tokio_postgres::error::DbError) -> bool {
    // Prefer the untranslated severity. Older servers send only the localized one.
    notice.parsed_severity().map_or_else(
        || notice.severity() == "WARNING",
        |severity| matches!(severity, tokio_postgres::error::Severity::Warning),
    )
}

impl Session {
    async fn open(config: &Config, within: Duration) -> Result<Self, AccessError> {
        let opened = async { config.connect(NoTls).await.map_err(postgres_error(CONNECTING)) };
        let (client, connection) = with_connect_timeout(opened, within).await?;
        Ok(Self::from_connection(client, connection))
    }

    /// Like `open`, but connects from the network namespace `space`.
    async fn open_from(
        space: &str,
        config: &Config,
        address: String,
        within: Duration,
    ) -> Result<Self, AccessError> {
        let space = space.to_owned();
        let opened = async {
            let dialled = tokio::task::spawn_blocking(move || dial(&space, &address, within));
            let stream = dialled.await.map_err(std::io::Error::other)??;
            let stream = tokio::net::TcpStream::from_std(stream)?;
            config.connect_raw(stream, NoTls).await.map_err(postgres_error(CONNECTING))
        };
        let (client, connection) = with_connect_timeout(opened, within).await?;
        Ok(Self::from_connection(client, connection))
    }

    fn from_connection<S>(client: Client, mut connection: Connection<S, NoTlsStream>) -> Self
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let is_off = |name: &str| connection.parameter(name).map(|value| value == "off");
        let said = is_off("in_hot_standby").zip(is_off("default_transaction_read_only"));
        let accepts_writes = said.map(|(leads, writes)| leads && writes);
        let warnings = Arc::new(AtomicU64::new(0));
        let count = Arc::clone(&warnings);
        let connection_task = tokio::spawn(async move {
            // A notice arrives before its statement completes, and is counted before the result is
            // delivered. So a caller that has the result also sees the updated count.
            while let Some(Ok(message)) = poll_fn(|cx| connection.poll_message(cx)).await {
                if let AsyncMessage::Notice(notice) = message
                    && is_warning(&notice)
                {
                    count.fetch_add(1, Ordering::SeqCst);
                }
            }
        });
        Self { client, accepts_writes, warnings, connection_task }
    }

    /// Returns true if the server accepts writes, querying it if the login did not reveal that.
    async fn accepts_writes(&self, within: Duration) -> Result<bool, AccessError> {
        if let Some(known) = self.accepts_writes {
            return Ok(known);
        }
        let what = "checking whether the server accepts writes";
        let sql = "SELECT NOT pg_is_in_recovery() AND \
                   current_setting('transaction_read_only') = 'off'";
        let row = tokio::time::timeout(within, self.client.query_one(sql, &[]))
            .await
            .map_err(|_| AccessError::Late { what, within })?
            .map_err(postgres_error(what))?;
        Ok(row.get(0))
    }

    /// Address and port of the server that the session has reached, even through a proxy.
    async fn server_address(&self, within: Duration) -> Result<(String, u16), AccessError> {
        let what = "identifying the server";
        let sql = "SELECT host(inet_server_addr()), inet_server_port()";
        let row = tokio::time::timeout(within, self.client.query_one(sql, &[]))
            .await
            .map_err(|_| AccessError::Late { what, within })?
            .map_err(postgres_error(what))?;
        let port: i32 = row.get(1);
        Ok((row.get(0), u16::try_from(port).unwrap_or(0)))
    }

    /// Runs statements without parameters.
    ///
    /// # Errors
    /// Fails on a server error or a timeout.
    pub async fn batch_execute(&self, sql: &str, within: Duration) -> Result<(), AccessError> {
        let what = "running a statement";
        tokio::time::timeout(within, self.client.batch_execute(sql))
            .await
            .map_err(|_| AccessError::Late { what, within })?
            .map_err(postgres_error(what))
    }

    /// Prepares a statement.
    ///
    /// # Errors
    /// Fails on a server error or a timeout.
    pub async fn prepare(&self, sql: &str, within: Duration) -> Result<Statement, AccessError> {
        let what = "preparing a statement";
        tokio::time::timeout(within, self.client.prepare(sql))
            .await
            .map_err(|_| AccessError::Late { what, within })?
            .map_err(postgres_error(what))
    }

    /// Returns the underlying client, for callers that apply their own timeout.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the number of warnings received on this connection so far.
    pub fn warning_count(&self) -> u64 {
        self.warnings.load(Ordering::SeqCst)
    }
}

impl DatabaseAccess {
    /// Connects to the host with index `at`, whether it is a primary or a standby.
    ///
    /// # Errors
    /// Fails if the index is out of range, or the login fails or times out.
    pub async fn connect_host(&self, at: usize, within: Duration) -> Result<Session, AccessError> {
        let (host, port) = self.hosts.get(at).ok_or(AccessError::NoHost)?;
        self.open(host, *port, within).await
    }

    async fn open(&self, host: &str, port: u16, within: Duration) -> Result<Session, AccessError> {
        let mut config = Config::new();
        config
            .host(host)
            .port(port)
            .user(&self.user)
            .password(&self.password)
            .dbname(&self.dbname)
            .application_name("regent lab")
            .connect_timeout(within)
            .tcp_user_timeout(within);
        match &self.source_namespace {
            None => Session::open(&config, within).await,
            Some(space) => {
                let address = format!("{host}:{port}");
                Session::open_from(space, &config, address, within).await
            }
        }
    }

    /// Connects to the host with index `at`, and checks that it accepts writes.
    ///
    /// # Errors
    /// Fails if the login fails or times out, or the host is read-only.
    pub async fn connect_host_if_writable(
        &self,
        at: usize,
        within: Duration,
    ) -> Result<Session, AccessError> {
        // The login and the check share one timeout, like a client's `connect_timeout`.
        let both = async {
            let session = self.connect_host(at, within).await?;
            if session.accepts_writes(within).await? {
                Ok(session)
            } else {
                Err(AccessError::ReadOnly)
            }
        };
        with_connect_timeout(both, within).await
    }

    /// Connects through the proxy and checks that the server accepts writes. Returns the session
    /// and the index of the host that was reached.
    async fn writable_via(
        &self,
        (host, port): &(String, u16),
        within: Duration,
    ) -> Result<(Session, usize), AccessError> {
        let what = "connecting through the proxy";
        let both = async {
            let session = self.open(host, *port, within).await?;
            if !session.accepts_writes(within).await? {
                return Err(AccessError::ReadOnly);
            }
            let at = session.server_address(within).await?;
            let at = self.hosts.iter().position(|one| *one == at).ok_or(AccessError::Stranger)?;
            Ok((session, at))
        };
        match tokio::time::timeout(within, both).await {
            Ok(result) => result,
            Err(_) => Err(AccessError::Late { what, within }),
        }
    }

    /// Connects to a writable server, through the proxy if there is one, or else by trying each
    /// host once, starting at index `first`. Returns the session and the host's index.
    ///
    /// # Errors
    /// Returns the error of the last attempt.
    pub async fn connect_writable(
        &self,
        timing: ClientTiming,
        first: usize,
    ) -> Result<(Session, usize), AccessError> {
        if let Some(via) = &self.write_proxy {
            return self.writable_via(via, timing.connect_timeout).await;
        }
        let count = self.hosts.len();
        let mut last = AccessError::NoHost;
        for step in 0..count {
            let at = (first + step) % count;
            match self.connect_host_if_writable(at, timing.connect_timeout).await {
                Ok(session) => return Ok((session, at)),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// Retries until a host accepts writes or `within` has passed.
    ///
    /// # Errors
    /// Returns `AccessError::Nobody` if no host accepted writes in time.
    pub async fn connect_writable_within(
        &self,
        timing: ClientTiming,
        first: usize,
        within: Duration,
    ) -> Result<(Session, usize), AccessError> {
        let deadline = Instant::now() + within;
        loop {
            match self.connect_writable(timing, first).await {
                Ok(found) => return Ok(found),
                Err(error) if Instant::now() >= deadline => {
                    return Err(AccessError::Nobody(error.to_string()));
                }
                Err(_) => tokio::time::sleep(timing.retry_delay).await,
            }
        }
    }

    /// Returns a host's number of replication connections and its `synchronous_standby_names`. The
    /// query needs no special privileges.
    ///
    /// # Errors
    /// Fails if the login or the query fails or times out.
    pub async fn replication_status(
        &self,
        at: usize,
        within: Duration,
    ) -> Result<(usize, String), AccessError> {
        let session = self.connect_host(at, within).await?;
        let what = "reading pg_stat_replication";
        let sql = "SELECT (SELECT count(*) FROM pg_stat_replication), \
                   current_setting('synchronous_standby_names')";
        let row = tokio::time::timeout(within, session.client.query_one(sql, &[]))
            .await
            .map_err(|_| AccessError::Late { what, within })?
            .map_err(postgres_error(what))?;
        let streams: i64 = row.get(0);
        Ok((usize::try_from(streams).unwrap_or(0), row.get(1)))
    }
}
