//! The table into which the probe of a drill writes numbered rows, as an ordinary client.
//!
//! The probe sets nothing in its sessions: it is to get what the application's role gets.

use std::collections::BTreeSet;

use tokio_postgres::Client;

use super::dsn::ConnectionTask;
use crate::error::SqlError;

pub use crate::postgres::connection::dsn::{DsnLogin, LoginError};

/// `CREATE TABLE IF NOT EXISTS` needs the right to create even where the table is there.
const CREATE_TABLE_SQL: &str = "DO $$ BEGIN IF to_regclass('regent_drill_probe') IS NULL THEN
  CREATE TABLE regent_drill_probe (run bigint, n bigint, at timestamptz DEFAULT now(), PRIMARY KEY (run, n));
  END IF; END $$";

/// One session of a probe. Its connection is closed when it is dropped.
pub struct ProbeSession {
    client: Client,
    run: u32,
    _connection: ConnectionTask,
}

impl DsnLogin {
    /// Opens a session for the rows of `run`: at `address` (`host:port`), or else where the string says.
    ///
    /// # Errors
    /// [`SqlError`].
    pub async fn open(&self, address: &str, run: u32) -> Result<ProbeSession, SqlError> {
        let (client, connection) = self.connect(address).await?;
        Ok(ProbeSession { client, run, _connection: connection })
    }
}

impl ProbeSession {
    /// The driver's own client, for statements of the caller.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Plain queries take one round trip, and pass any pooler.
    async fn query_numbers(
        &self,
        what: &'static str,
        sql: &str,
    ) -> Result<BTreeSet<u64>, SqlError> {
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
    pub async fn create_table(&self) -> Result<(), SqlError> {
        self.query_numbers("create the drill's test table", CREATE_TABLE_SQL).await.map(drop)
    }

    /// Commits one row.
    ///
    /// # Errors
    /// [`SqlError`]. The row may be there all the same.
    pub async fn write(&self, number: u64) -> Result<(), SqlError> {
        let sql =
            format!("INSERT INTO regent_drill_probe (run, n) VALUES ({}, {number})", self.run);
        self.query_numbers("write a row", &sql).await.map(drop)
    }

    /// The numbers of the rows that are there.
    ///
    /// # Errors
    /// [`SqlError`].
    pub async fn row_numbers(&self) -> Result<BTreeSet<u64>, SqlError> {
        self.query_numbers(
            "count the rows",
            &format!("SELECT n FROM regent_drill_probe WHERE run = {}", self.run),
        )
        .await
    }

    /// Deletes the rows of this run, and old ones of probes that died.
    ///
    /// # Errors
    /// [`SqlError`].
    pub async fn delete_rows(&self) -> Result<(), SqlError> {
        let sql = format!(
            "DELETE FROM regent_drill_probe WHERE run = {} OR at < now() - interval '2 days'",
            self.run
        );
        self.query_numbers("delete the rows", &sql).await.map(drop)
    }
}
