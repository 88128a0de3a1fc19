//! Sessions that a CLI command opens as an ordinary client, with a connection string from the
//! operator.

use std::path::Path;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio_postgres::config::{SslMode, TargetSessionAttrs};
use tokio_postgres::{Client, Config, NoTls};

use crate::error::{DiskError, SqlError};
use crate::postgres::auth::ssl::VerifyingConnector;

/// Default time after which the next host in the list is tried, because a dead host never answers.
const HOST_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason why a connection string or its TLS settings are unusable.
#[derive(Debug, thiserror::Error)]
pub enum DsnLoginError {
    /// The connection string is malformed.
    #[error(transparent)]
    Dsn(tokio_postgres::Error),
    /// The CA certificates cannot be read.
    #[error(transparent)]
    Authorities(DiskError),
    /// TLS is required, but no CA certificate was given.
    #[error("sslmode=require needs the CA certificate that signed the servers' certificates")]
    NoAuthority,
}

/// The connection parameters and TLS settings with which a CLI command logs in.
#[derive(Clone)]
pub struct DsnLogin {
    config: Config,
    tls: Option<VerifyingConnector>,
}

/// The task that drives a session's connection. Dropping it closes the session.
pub(crate) type ConnectionTask = JoinSet<Result<(), tokio_postgres::Error>>;

impl DsnLogin {
    /// Parses a connection string. `variable` looks up libpq's environment variables for a missing
    /// user, password or database. With `ca`, each server's certificate and host name are verified.
    ///
    /// # Errors
    /// Fails if the string is malformed, or if the CA certificate is unreadable or required but
    /// missing.
    pub fn new(
        dsn: &str,
        ca: Option<&Path>,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, DsnLoginError> {
        let mut config: Config = dsn.parse().map_err(DsnLoginError::Dsn)?;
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
            ca.map(VerifyingConnector::trusting).transpose().map_err(DsnLoginError::Authorities)?;
        if tls.is_some() {
            config.ssl_mode(SslMode::Require);
        } else if config.get_ssl_mode() == SslMode::Require {
            return Err(DsnLoginError::NoAuthority);
        }
        Ok(Self { config, tls })
    }

    /// True if the connection string specifies a host name or address.
    pub fn has_hosts(&self) -> bool {
        !self.config.get_hosts().is_empty() || !self.config.get_hostaddrs().is_empty()
    }

    /// Adapts the login for a read-only command, so that a standby is accepted too.
    pub(crate) fn for_reading(mut self, application: &str) -> Self {
        self.config.application_name(application).target_session_attrs(TargetSessionAttrs::Any);
        self
    }

    /// Adapts the login to connect to `database` on a primary.
    pub(crate) fn for_database(mut self, application: &str, database: &str) -> Self {
        let config = self.config.application_name(application).dbname(database);
        config.target_session_attrs(TargetSessionAttrs::ReadWrite);
        self
    }

    /// Connects to `address` (`host:port`), or else to the hosts in the connection string.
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
