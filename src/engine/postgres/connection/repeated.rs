//! Prepares the queries that a session runs repeatedly, so that they are planned once and stay
//! short in an audit log.
//!
//! With `log_statement = all`, PostgreSQL logs the full text of a protocol-level prepared statement
//! at each execution. So the query is prepared with SQL `PREPARE`, which is logged once, and each
//! execution logs only a line such as `EXECUTE read_the_state_0`.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::SystemTime;

use parking_lot::Mutex;
use tokio_postgres::{Client, Error, Row, Statement};

/// Cached rows, with the `pg_conf_load_time()` at which they were read.
type CachedSettings = (SystemTime, Arc<[Row]>);

/// The prepared statements and cached settings of one session, keyed by query text.
#[derive(Default)]
pub(super) struct PreparedQueries {
    prepared: Mutex<HashMap<&'static str, Statement>>,
    /// Counter that keeps statement names unique, because a caller that timed out may have left its
    /// `PREPARE` behind.
    name_count: AtomicU32,
    settings: Mutex<HashMap<&'static str, CachedSettings>>,
}

impl PreparedQueries {
    /// Runs `sql`, preparing it on first use under a name derived from `what`.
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

    /// Returns the cached rows of `sql`, and reruns it only if the session has reloaded the
    /// configuration since.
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
