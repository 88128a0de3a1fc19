//! The table into which the probe of a drill writes numbered rows, as an ordinary client.
//!
//! The probe sets nothing in its sessions: it is to get what the application's role gets.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio_postgres::config::{SslMode, TargetSessionAttrs};
use tokio_postgres::{Client, Config, NoTls};

use super::secure::Secure;
use crate::error::{DiskError, SqlError};

/// `CREATE TABLE IF NOT EXISTS` needs the right to create even where the table is there.
const CREATE: &str = "DO $$ BEGIN IF to_regclass('regent_drill_probe') IS NULL THEN
  CREATE TABLE regent_drill_probe (run bigint, n bigint, at timestamptz DEFAULT now(), PRIMARY KEY (run, n));
  END IF; END $$";
/// A host that is gone answers nothing. The next one of a list is tried after this long.
const HOST_WITHIN: Duration = Duration::from_secs(1);

/// Why a probe cannot log in so.
#[derive(Debug, thiserror::Error)]
pub enum LoginError {
    /// The connection string is malformed.
    #[error(transparent)]
    Dsn(tokio_postgres::Error),
    /// The authorities cannot be read.
    #[error(transparent)]
    Authorities(DiskError),
    /// TLS is required, and no authority is named.
    #[error("sslmode=require needs the authority that signed the servers")]
    NoAuthority,
}

/// How a probe logs in.
#[derive(Clone)]
pub struct Login {
    config: Config,
    tls: Option<Secure>,
}

/// One session of a probe. Its connection is closed when it is dropped.
pub struct Session {
    client: Client,
    run: u32,
    _connection: JoinSet<Result<(), tokio_postgres::Error>>,
}

impl Login {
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
        let within = config.get_connect_timeout().copied().unwrap_or(HOST_WITHIN);
        config.application_name("regent drill").connect_timeout(within);
        if !config.get_hosts().is_empty() {
            config.target_session_attrs(TargetSessionAttrs::ReadWrite);
        }
        let tls = ca.map(Secure::trusting).transpose().map_err(LoginError::Authorities)?;
        if tls.is_some() {
            config.ssl_mode(SslMode::Require);
        } else if config.get_ssl_mode() == SslMode::Require {
            return Err(LoginError::NoAuthority);
        }
        Ok(Self { config, tls })
    }

    /// Whether the string says where to connect to.
    pub fn names_hosts(&self) -> bool {
        !self.config.get_hosts().is_empty() || !self.config.get_hostaddrs().is_empty()
    }

    /// Opens a session for the rows of `run`: at `address` (`host:port`), or else where the string says.
    ///
    /// # Errors
    /// [`SqlError`].
    pub async fn open(&self, address: &str, run: u32) -> Result<Session, SqlError> {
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
        Ok(Session { client: opened.map_err(SqlError::Connect)?.0, run, _connection: connection })
    }
}

impl Session {
    /// Plain queries take one round trip, and pass any pooler.
    async fn ask(&self, what: &'static str, sql: &str) -> Result<BTreeSet<u64>, SqlError> {
        let answers = self
            .client
            .simple_query(sql)
            .await
            .map_err(|source| SqlError::Statement { what, source })?;
        let number = |answer| match answer {
            tokio_postgres::SimpleQueryMessage::Row(row) => row.get(0)?.parse().ok(),
            _ => None,
        };
        Ok(answers.into_iter().filter_map(number).collect())
    }

    /// Makes the table if it is missing.
    ///
    /// # Errors
    /// [`SqlError`].
    pub async fn prepare(&self) -> Result<(), SqlError> {
        self.ask("make the probe's table", CREATE).await.map(drop)
    }

    /// Commits one row.
    ///
    /// # Errors
    /// [`SqlError`]. The row may be there all the same.
    pub async fn write(&self, number: u64) -> Result<(), SqlError> {
        let sql =
            format!("INSERT INTO regent_drill_probe (run, n) VALUES ({}, {number})", self.run);
        self.ask("write a row", &sql).await.map(drop)
    }

    /// The numbers of the rows that are there.
    ///
    /// # Errors
    /// [`SqlError`].
    pub async fn numbers(&self) -> Result<BTreeSet<u64>, SqlError> {
        self.ask(
            "count the rows",
            &format!("SELECT n FROM regent_drill_probe WHERE run = {}", self.run),
        )
        .await
    }

    /// Deletes the rows of this run, and old ones of probes that died.
    ///
    /// # Errors
    /// [`SqlError`].
    pub async fn clean(&self) -> Result<(), SqlError> {
        let sql = format!(
            "DELETE FROM regent_drill_probe WHERE run = {} OR at < now() - interval '2 days'",
            self.run
        );
        self.ask("delete the rows", &sql).await.map(drop)
    }
}
