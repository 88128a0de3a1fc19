//! Queries that a session runs over and over. They are planned once, and take little room in an audit log.
//!
//! With `log_statement = all`, PostgreSQL logs the whole text of a driver's prepared statement at each run.
//! So the query is prepared in SQL, which is logged once, and the driver prepares only
//! `EXECUTE read_the_state_0`. Each run still has its line in the log.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::SystemTime;

use parking_lot::Mutex;
use tokio_postgres::{Client, Error, Row, Statement};

/// An answer, and when the session had last read the configuration files.
type CachedSettings = (SystemTime, Arc<[Row]>);

/// The repeated queries of one session, by their text.
#[derive(Default)]
pub(super) struct PreparedQueries {
    prepared: Mutex<HashMap<&'static str, Statement>>,
    /// No name is used twice: a caller that has timed out may have left its `PREPARE` behind.
    name_count: AtomicU32,
    settings: Mutex<HashMap<&'static str, CachedSettings>>,
}

impl PreparedQueries {
    /// Runs `sql`. The server knows it by a name that is made of `what`.
    pub(super) async fn rows(
        &self,
        client: &Client,
        what: &str,
        sql: &'static str,
    ) -> Result<Vec<Row>, Error> {
        let known = self.prepared.lock().get(sql).cloned();
        let statement = match known {
            Some(statement) => statement,
            None => {
                let name = what.replace(|it: char| !it.is_ascii_alphabetic(), "_");
                let number = self.name_count.fetch_add(1, Ordering::Relaxed);
                let prepare = format!("PREPARE {name}_{number} AS {sql}");
                let execute = format!("EXECUTE {name}_{number}");
                let (done, fresh) =
                    tokio::join!(biased; client.batch_execute(&prepare), client.prepare(&execute));
                let fresh = done.and(fresh)?;
                self.prepared.lock().insert(sql, fresh.clone());
                fresh
            }
        };
        client.query(&statement, &[]).await
    }

    /// Runs `sql` only if the session has reloaded the configuration since its last run.
    pub(super) async fn settings(
        &self,
        client: &Client,
        what: &str,
        sql: &'static str,
    ) -> Result<Arc<[Row]>, Error> {
        // The time is read first, so a reload between the two queries causes another run.
        let loaded = self
            .rows(client, "check for configuration reloads", "SELECT pg_conf_load_time()")
            .await?;
        let loaded: Option<SystemTime> = loaded.first().map(|row| row.try_get(0)).transpose()?;
        let kept = self.settings.lock().get(sql).cloned();
        if let Some((_, rows)) = kept.filter(|(at, _)| Some(*at) == loaded) {
            return Ok(rows);
        }
        let rows: Arc<[Row]> = self.rows(client, what, sql).await?.into();
        self.settings.lock().extend(loaded.map(|at| (sql, (at, Arc::clone(&rows)))));
        Ok(rows)
    }
}
