//! Runs a PostgreSQL 17 or newer service as a site, which is one half of an active-active pair.
//! `schema.sql` and `migrations.sql` define the database objects.
//!
//! | file | purpose |
//! |---|---|
//! | `install` | `regent partitions add`, which runs as a superuser |
//! | `migrated`, `shape` | comparing rows and schemas after a migration |
//! | `gates` | write gates, handover barriers and heartbeats in the site's own database |
//! | `stream` | the subscription, and its slots at the other site |
//! | `refill`, `load` | reloading the other site's partitions |
//! | `export` | exporting the transactions that a lost site never sent |
//!
//! A function whose result is reported to the coordinators returns only after the synchronous
//! standbys have acknowledged a commit, so that a failover cannot undo what was reported.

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

/// Name of the password file in the data directory with which the apply worker logs in to the other
/// site. Every start removes it.
pub(super) const PASSFILE: &str = "regent.link";
/// Name of the slot that retains the changes that the other site's synchronous standbys may still
/// lack.
const TRAILING_SLOT: &str = "regent_site_trailing";
/// The version of `schema.sql`.
const SCHEMA_VERSION: i32 = 1;
/// Time limit for every step except a reload and an export. It exceeds any `drain_ms`.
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

/// The local instance in its role as a member of one half of an active-active pair.
pub struct PostgresSite {
    options: Arc<PostgresOptions>,
    owner: FileOwner,
    slots: PersistentSession,
}

/// The agent's session with the application's database on a site's primary.
pub struct PostgresSiteSession {
    link: SqlSession,
    options: Arc<PostgresOptions>,
    owner: FileOwner,
    database: String,
}

impl Postgres {
    /// Returns the interface for this instance's work in an active-active pair.
    pub fn active_active_site(&self) -> PostgresSite {
        let slots = PersistentSession::new(REPLICATION_ROLE, SessionPurpose::Facts);
        PostgresSite { options: Arc::clone(&self.options), owner: self.programs().owner, slots }
    }
}

impl PostgresSite {
    /// Opens a session, and terminates earlier sessions of the same connection class because their
    /// statements may still be running. Returns `None` if the database is not set up as a site yet.
    ///
    /// # Errors
    /// Fails on a SQL error, or if a newer release installed the schema.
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
            // Before `regent partitions add`, the agent may lack the privilege to connect to that
            // database.
            Err(_) if !self.was_installed().await? => return Ok(None),
            link => link?,
        };
        // The agent's reports rely on synchronous commits, so override any weaker default of the
        // database or the role.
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

    /// True if the server is configured with `wal_level = logical`, which a site requires.
    pub fn is_logical(&self) -> bool {
        self.options.logical_wal
    }

    /// True if this standby has a valid copy of the trailing slot, so that it could serve the other
    /// site after a promotion. Also drops slots left from its time as primary, which would retain
    /// WAL forever.
    ///
    /// # Errors
    /// Fails if the query fails.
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

    /// Runs a statement that commits, and fails if its wait for the synchronous standbys was
    /// cancelled. PostgreSQL reports that only with a warning.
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

    /// Commits a write, and returns once the synchronous standbys have everything that this session
    /// has seen.
    ///
    /// # Errors
    /// Fails if the commit fails, times out or is not acknowledged.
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

    /// Repeats a statement that terminates processes until its column `any` is false.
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
