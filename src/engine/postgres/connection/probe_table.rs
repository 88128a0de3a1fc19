//! The table into which the probe of a drill writes numbered rows, as an ordinary client.
//!
//! The probe sets nothing in its sessions: it is to get what the application's role gets.

use std::collections::BTreeSet;

use tokio_postgres::Client;

use super::dsn::Connection;
use crate::error::SqlError;

pub use crate::postgres::connection::dsn::{Login, LoginError};

/// `CREATE TABLE IF NOT EXISTS` needs the right to create even where the table is there.
const CREATE: &str = "DO $$ BEGIN IF to_regclass('regent_drill_probe') IS NULL THEN
  CREATE TABLE regent_drill_probe (run bigint, n bigint, at timestamptz DEFAULT now(), PRIMARY KEY (run, n));
  END IF; END $$";

/// One session of a probe. Its connection is closed when it is dropped.
pub struct Session {
    client: Client,
    run: u32,
    _connection: Connection,
}

impl Login {
    /// Opens a session for the rows of `run`: at `address` (`host:port`), or else where the string says.
    ///
    /// # Errors
    /// [`SqlError`].
    pub async fn open(&self, address: &str, run: u32) -> Result<Session, SqlError> {
        let (client, connection) = self.connect(address).await?;
        Ok(Session { client, run, _connection: connection })
    }
}

impl Session {
    /// The driver's own client, for statements of the caller.
    pub fn client(&self) -> &Client {
        &self.client
    }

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
        self.ask("create the drill's test table", CREATE).await.map(drop)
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
