//! The table into which a failover drill writes numbered test rows as an ordinary client.
//!
//! The drill's sessions change no settings, so that they behave like those of the application's
//! role.

use std::collections::BTreeSet;

use tokio_postgres::Client;

use super::dsn::ConnectionTask;
use crate::error::SqlError;

pub use crate::postgres::connection::dsn::{DsnLogin, DsnLoginError};

/// Creates the table if it is missing. `CREATE TABLE IF NOT EXISTS` would need the
/// `CREATE` privilege even when the table exists.
const CREATE_TABLE_SQL: &str = "DO $$ BEGIN IF to_regclass('regent_drill_probe') IS NULL THEN
  CREATE TABLE regent_drill_probe (run bigint, n bigint, at timestamptz DEFAULT now(), PRIMARY KEY (run, n));
  END IF; END $$";

/// A session that writes a drill's test rows. Dropping it closes the connection.
pub struct DrillProbeSession {
    client: Client,
    run: u32,
    _connection: ConnectionTask,
}

impl DsnLogin {
    /// Opens a session for the rows of drill `run`, at `address` (`host:port`) or else at the hosts
    /// in the connection string.
    ///
    /// # Errors
    /// Fails if the login fails.
    pub async fn open(&self, address: &str, run: u32) -> Result<DrillProbeSession, SqlError> {
        let (client, connection) = self.connect(address).await?;
        Ok(DrillProbeSession { client, run, _connection: connection })
    }
}

impl DrillProbeSession {
    /// The driver's own client, for statements of the caller.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Runs `sql` and returns the numbers in its first column. The simple query protocol takes one
    /// round trip and works through any pooler.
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
    /// Fails if the statement fails. The row may have been committed nevertheless.
    pub async fn write(&self, number: u64) -> Result<(), SqlError> {
        let sql =
            format!("INSERT INTO regent_drill_probe (run, n) VALUES ({}, {number})", self.run);
        self.query_numbers("write a row", &sql).await.map(drop)
    }

    /// Returns the numbers of this run's rows that are in the table.
    ///
    /// # Errors
    /// Fails if the query fails.
    pub async fn row_numbers(&self) -> Result<BTreeSet<u64>, SqlError> {
        self.query_numbers(
            "count the rows",
            &format!("SELECT n FROM regent_drill_probe WHERE run = {}", self.run),
        )
        .await
    }

    /// Deletes the rows of this run, and rows older than two days that interrupted drills left
    /// behind.
    ///
    /// # Errors
    /// Fails if the statement fails.
    pub async fn delete_rows(&self) -> Result<(), SqlError> {
        let sql = format!(
            "DELETE FROM regent_drill_probe WHERE run = {} OR at < now() - interval '2 days'",
            self.run
        );
        self.query_numbers("delete the rows", &sql).await.map(drop)
    }
}
