//! Sessions that a command opens with an operator's connection string, as an ordinary client.

use std::path::Path;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio_postgres::config::{SslMode, TargetSessionAttrs};
use tokio_postgres::{Client, Config, NoTls};

use crate::error::{DiskError, SqlError};
use crate::postgres::auth::ssl::VerifyingConnector;

/// A host that is gone answers nothing. The next one of a list is tried after this long.
const HOST_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a command cannot log in so.
#[derive(Debug, thiserror::Error)]
pub enum LoginError {
    /// The connection string is malformed.
    #[error(transparent)]
    Dsn(tokio_postgres::Error),
    /// The authorities cannot be read.
    #[error(transparent)]
    Authorities(DiskError),
    /// TLS is required, and no authority is named.
    #[error("sslmode=require needs the CA certificate that signed the servers' certificates")]
    NoAuthority,
}

/// How a command logs in.
#[derive(Clone)]
pub struct DsnLogin {
    config: Config,
    tls: Option<VerifyingConnector>,
}

/// Carries the messages of a session, and closes it when it is dropped.
pub(crate) type ConnectionTask = JoinSet<Result<(), tokio_postgres::Error>>;

impl DsnLogin {
    /// Reads a connection string. `variable` fills in what it leaves out, by libpq's names. With `ca` each
    /// server must prove its name.
    ///
    /// # Errors
    /// [`LoginError`].
    pub fn new(
        dsn: &str,
        ca: Option<&Path>,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, LoginError> {
        let mut config: Config = dsn.parse().map_err(LoginError::Dsn)?;
        if let (None, Some(user)) = (config.get_user(), variable("PGUSER")) {
            config.user(user);
        }
        if let (None, Some(password)) = (config.get_password(), variable("PGPASSWORD")) {
            config.password(password);
        }
        if let (None, Some(database)) = (config.get_dbname(), variable("PGDATABASE")) {
            config.dbname(database);
        }
        let within = config.get_connect_timeout().copied().unwrap_or(HOST_CONNECT_TIMEOUT);
        config.application_name("regent drill").connect_timeout(within);
        if !config.get_hosts().is_empty() {
            config.target_session_attrs(TargetSessionAttrs::ReadWrite);
        }
        let tls =
            ca.map(VerifyingConnector::trusting).transpose().map_err(LoginError::Authorities)?;
        if tls.is_some() {
            config.ssl_mode(SslMode::Require);
        } else if config.get_ssl_mode() == SslMode::Require {
            return Err(LoginError::NoAuthority);
        }
        Ok(Self { config, tls })
    }

    /// Whether the string says where to connect to.
    pub fn has_hosts(&self) -> bool {
        !self.config.get_hosts().is_empty() || !self.config.get_hostaddrs().is_empty()
    }

    /// The same login for a command that only reads, so a standby will do.
    pub(crate) fn for_reading(mut self, application: &str) -> Self {
        self.config.application_name(application).target_session_attrs(TargetSessionAttrs::Any);
        self
    }

    /// The same login for one database of a primary.
    pub(crate) fn for_database(mut self, application: &str, database: &str) -> Self {
        let config = self.config.application_name(application).dbname(database);
        config.target_session_attrs(TargetSessionAttrs::ReadWrite);
        self
    }

    /// Connects to `address` (`host:port`), or else where the string says.
    pub(crate) async fn connect(
        &self,
        address: &str,
    ) -> Result<(Client, ConnectionTask), SqlError> {
        let (mut config, mut connection) = (self.config.clone(), JoinSet::new());
        if let Some((host, port)) = address.rsplit_once(':') {
            config.host(host.trim_matches(['[', ']']));
            if let ([], Ok(port)) = (config.get_ports(), port.parse()) {
                config.port(port);
            }
        }
        let opened = match self.tls.clone() {
            Some(tls) => {
                config.connect(tls).await.map(|(client, it)| (client, connection.spawn(it)))
            }
            None => config.connect(NoTls).await.map(|(client, it)| (client, connection.spawn(it))),
        };
        Ok((opened.map_err(SqlError::Connect)?.0, connection))
    }
}
