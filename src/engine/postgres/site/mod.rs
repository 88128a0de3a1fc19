//! One site of a pair in PostgreSQL 17 or newer (protocol.md P). `schema.sql` and `migrations.sql` have what
//! lies in the database.
//!
//! | file | what it has |
//! |---|---|
//! | `install` | what `regent partitions add` does, as a superuser |
//! | `migrated`, `shape` | the comparison of rows and of schemas after a migration |
//! | `gates` | gates, barriers, beats and records, in the site's own database |
//! | `stream` | the subscription, and its slots at the other site |
//! | `refill`, `load` | a new copy of the other site's partitions, and the rows of one table in it |
//! | `export` | the transactions that a lost site never sent |
//!
//! A function that backs a report returns only after a commit under the sync set.

mod capability;
mod export;
mod gates;
pub mod install;
mod load;
mod migrated;
mod refill;
mod shape;
mod stream;

use std::sync::Arc;
use std::time::Duration;

use postgres_protocol::escape::escape_literal as literal;
use tokio::time::Instant;
use tokio_postgres::Row;
use tokio_postgres::error::SqlState;

use super::connection::link::{SessionPurpose, SqlSession, config, get};
use super::connection::persistent::PersistentSession;
use super::instance::Postgres;
pub use super::names::SITE_LINK_ROLE;
use super::names::{AGENT_ROLE, REPLICATION_ROLE};
use super::options::PostgresOptions;
use super::pgdata::durable::FileOwner;
use crate::error::SqlError;

pub use crate::capability::{SiteError, SiteSessionPurpose};

pub use crate::capability::{ReceivedHeartbeats, WriteGateOutcome};

/// The file in the data directory with the password of [`LINK`]. Each start removes it.
pub(super) const PASSFILE: &str = "regent.link";
/// The slot that keeps what the other site's sync set may lack.
const TRAILING_SLOT: &str = "regent_site_trailing";
/// The version of `schema.sql`.
const SCHEMA_VERSION: i32 = 1;
/// Bounds each step but a refill and an export. It is longer than any `drain_ms`.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);

impl SiteSessionPurpose {
    const fn application_name(self) -> &'static str {
        match self {
            Self::Start => "regent start",
            Self::Orders => "regent orders",
            Self::Heartbeats => "regent beats",
            Self::Stream => "regent stream",
        }
    }
}

/// An instance as a member of a site.
pub struct PostgresSite {
    options: Arc<PostgresOptions>,
    owner: FileOwner,
    slots: PersistentSession,
}

/// A session with the application's database, on a primary.
pub struct PostgresSiteSession {
    link: SqlSession,
    options: Arc<PostgresOptions>,
    owner: FileOwner,
    database: String,
}

impl Postgres {
    /// This instance as a member of a site.
    pub fn site(&self) -> PostgresSite {
        let slots = PersistentSession::new(REPLICATION_ROLE, SessionPurpose::Facts);
        PostgresSite { options: Arc::clone(&self.options), owner: self.programs().owner, slots }
    }
}

impl PostgresSite {
    /// Opens a session, and ends the earlier ones of its lane: their statements may still run. `None`: the
    /// database is no site yet.
    ///
    /// # Errors
    /// [`SiteError`], also for a schema of a newer release.
    pub async fn open(
        &self,
        database: &str,
        class: SiteSessionPurpose,
    ) -> Result<Option<PostgresSiteSession>, SiteError> {
        let mut config = config(&self.options, AGENT_ROLE, SessionPurpose::Commits)?;
        let config = config.dbname(database).application_name(class.application_name());
        let link = match SqlSession::connect(config, Instant::now() + STEP_TIMEOUT).await {
            Err(SqlError::Connect(error))
                if error.code() == Some(&SqlState::UNDEFINED_DATABASE) =>
            {
                return Ok(None);
            }
            // Before `partitions add` the agent may have no right to connect to that database.
            Err(_) if !self.was_installed().await? => return Ok(None),
            link => link?,
        };
        // A setting of the database or the role must not weaken a receipt.
        link.execute("set up the session", "SET synchronous_commit = on").await?;
        let (options, database) = (Arc::clone(&self.options), database.to_owned());
        let session = PostgresSiteSession { link, options, owner: self.owner, database };
        session.terminate_other_sessions(class).await?;
        let sql = "SELECT to_regclass('regent.site') IS NOT NULL AS is_there";
        if !get::<bool>(
            &session
                .row(
                    "check whether the database is a site of an active-active \
                pair",
                    sql,
                )
                .await?,
            "is_there",
        )? {
            return Ok(None);
        }
        let row = session
            .row("read the site's state", "SELECT format, is_ready FROM regent.site")
            .await?;
        match get::<i32>(&row, "format")? {
            SCHEMA_VERSION => Ok(get::<bool>(&row, "is_ready")?.then_some(session)),
            other => Err(SiteError::Unfit(format!(
                "the schema regent has format {other}, which this agent does not support: upgrade \
                 the agent"
            ))),
        }
    }

    async fn was_installed(&self) -> Result<bool, SqlError> {
        let by = Instant::now() + STEP_TIMEOUT;
        let sql = "SELECT to_regrole('regent_link') IS NOT NULL AS is_there";
        let link = SqlSession::open(&self.options, AGENT_ROLE, SessionPurpose::Facts, by).await?;
        get(
            &link
                .row(
                    "check whether the database is a site of an active-active \
            pair",
                    sql,
                    by,
                )
                .await?,
            "is_there",
        )
    }

    /// Whether the server has the settings that a site needs.
    pub fn is_logical(&self) -> bool {
        self.options.logical_wal
    }

    /// On a standby: whether it could serve the other site after a promotion. It also drops the slots that
    /// are left from its time as the primary, because they would keep WAL for good.
    ///
    /// # Errors
    /// The server's.
    pub async fn has_trailing_slot(&self) -> Result<bool, SiteError> {
        let by = Instant::now() + STEP_TIMEOUT;
        let link = self.slots.link(&self.options, by).await?;
        let sql = r"SELECT (SELECT count(pg_drop_replication_slot(slot_name)::text) FROM pg_replication_slots
            WHERE slot_name ~ '^regent_site_\d' AND NOT synced AND NOT active
              AND pg_is_in_recovery()) AS dropped,
          EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = 'regent_site_trailing'
            AND NOT temporary AND invalidation_reason IS NULL) AS is_there";
        Ok(get(
            &link.prepared_row("check the site's replication slots", sql, by).await?,
            "is_there",
        )?)
    }
}

impl PostgresSiteSession {
    async fn rows(&self, what: &'static str, sql: &str) -> Result<Vec<Row>, SiteError> {
        Ok(self.link.rows(what, sql, Instant::now() + STEP_TIMEOUT).await?)
    }

    async fn row(&self, what: &'static str, sql: &str) -> Result<Row, SiteError> {
        Ok(self.link.row(what, sql, Instant::now() + STEP_TIMEOUT).await?)
    }

    /// Runs a statement that commits. A commit whose wait was cancelled tells of that only by a warning.
    async fn run_acknowledged(&self, what: &'static str, sql: &str) -> Result<Vec<Row>, SiteError> {
        self.link.take_cancel_warnings();
        let rows = self.rows(what, sql).await?;
        self.check_wait_not_cancelled().map(|()| rows)
    }

    fn check_wait_not_cancelled(&self) -> Result<(), SiteError> {
        self.link
            .take_cancel_warnings()
            .pop()
            .map_or(Ok(()), |(_, text)| Err(SiteError::Warned(text)))
    }

    /// Returns when the sync set has all that this session has seen.
    ///
    /// # Errors
    /// [`SiteError`].
    pub async fn commit(&self) -> Result<(), SiteError> {
        let sql = "UPDATE regent.beat SET commits = commits + 1 WHERE number = (SELECT number
          FROM regent.site)";
        self.run_acknowledged("commit with confirmation from the synchronous standbys", sql)
            .await
            .map(drop)
    }

    async fn terminate_other_sessions(&self, class: SiteSessionPurpose) -> Result<(), SiteError> {
        let sql = format!(
            "SELECT count(pg_terminate_backend(pid)) AS ended FROM pg_stat_activity
             WHERE usename = '{AGENT_ROLE}' AND application_name = '{}' AND pid <> pg_backend_pid()",
            class.application_name()
        );
        self.terminate_until_none(
            "end earlier sessions",
            &format!("SELECT ended > 0 AS any FROM ({sql}) it"),
        )
        .await
    }

    /// Repeats a statement that ends processes, until its column `any` says that none is left.
    async fn terminate_until_none(&self, what: &'static str, sql: &str) -> Result<(), SiteError> {
        let by = Instant::now() + STEP_TIMEOUT;
        while get(&self.link.row(what, sql, by).await?, "any")? {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    /// Installed sites keep their schema, so the agent's statements must fit each one that was ever made.
    #[test]
    fn the_schema_changes_only_with_its_format() {
        let statements = |text: &'static str| {
            let lines = text.lines().map(|line| line.split("--").next().unwrap_or_default());
            lines.flat_map(str::split_whitespace).collect::<Vec<_>>()
        };
        let first = include_str!("../../testdata/formats/2026-12-25c/site-schema.sql");
        assert!(
            (super::SCHEMA_VERSION, statements(include_str!("schema.sql")))
                == (1, statements(first)),
            "see the row of this schema in docs/internals/formats.md"
        );
    }
}
