//! Verifies a running primary's data against its standbys, or against the other site (half) of its
//! active-active pair.

use std::time::Duration;

use regent_core::verify::VerifyEffort;
use tokio::time::{Instant, sleep};
use tokio_postgres::Config;

use super::{ComparedCopyKind, ComparedServers, Comparison, OpenSession, SOURCE};
use crate::capability::{ComparisonOutcome, DataVerifier, ProgressCallback, VerifyTargets};
use crate::error::SqlError;
use crate::orders::{CopySourceServer, Secret};
use crate::postgres::auth::passfile;
use crate::postgres::connection::link::{self, SessionPurpose, SqlSession, get};
use crate::postgres::instance::Postgres;
use crate::postgres::names::{AGENT_ROLE, REWIND_ROLE, SITE_LINK_ROLE, VERIFY_APPLICATION_NAME};
use crate::postgres::replication::canary::with_synchronous_commit;

const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// A copy that needs longer than this to catch up is excluded from the comparison.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Query for a site's tables that are neither replicated nor declared as local.
const UNREPLICATED_TABLES_SQL: &str =
    "SELECT name FROM regent.unguarded WHERE why = 'it is not replicated' ORDER BY name";
/// Connection options for a comparison session. The isolation level must be set at login, because a
/// hot standby rejects every statement of a serializable transaction, including one that would
/// change the level.
const STARTUP_OPTIONS: &str =
    r"-c default_transaction_isolation=read\ committed -c local_preload_libraries=";

impl Postgres {
    /// Opens a session that keeps the server's own defaults, on `source` or, if that is `None`, on
    /// the local server.
    pub(in crate::postgres) async fn open_reader(
        &self,
        source: Option<&CopySourceServer>,
        (role, password): (&str, &Secret),
        (database, application): (&str, &str),
    ) -> Result<Box<dyn OpenSession>, SqlError> {
        let (mut config, by) = (Config::new(), Instant::now() + LOGIN_TIMEOUT);
        config.user(role).password(password.reveal()).dbname(database);
        config
            .application_name(application)
            .options(STARTUP_OPTIONS)
            .connect_timeout(LOGIN_TIMEOUT);
        config
            .keepalives_idle(LOGIN_TIMEOUT)
            .keepalives_interval(LOGIN_TIMEOUT / 10)
            .tcp_user_timeout(CATCH_UP_TIMEOUT);
        Ok(Box::new(match source {
            Some(source) => {
                SqlSession::connect_remote_with(&self.options, source, config, by).await?
            }
            None => {
                SqlSession::connect(config.host("127.0.0.1").port(self.options.port), by).await?
            }
        }))
    }

    /// Waits until every commit that a copy may have had at the time of the call is visible on the
    /// primary, and returns an LSN after them. It does so with a synchronous commit of its own,
    /// which waits for the same standbys as those earlier commits.
    pub(in crate::postgres) async fn commit_barrier(&self) -> Result<String, String> {
        let commit = async {
            let by = Instant::now() + CATCH_UP_TIMEOUT;
            let link =
                SqlSession::open(&self.options, AGENT_ROLE, SessionPurpose::Commits, by).await?;
            // Use a separate row, so that the agent's other commits do not wait for this commit's
            // lock.
            let sql = with_synchronous_commit(
                "INSERT INTO regent.canary VALUES (4, 0) ON CONFLICT (id) DO UPDATE SET n = canary.n + 1",
            );
            let done = tokio::time::timeout_at(by, link.execute("commit", &sql)).await;
            done.map_err(|_| SqlError::TimedOut("commit on the primary"))??;
            get(
                &link
                    .row(
                        "read the primary's LSN",
                        "SELECT pg_current_wal_flush_lsn()::text AS at",
                        by,
                    )
                    .await?,
                "at",
            )
        };
        commit.await.map_err(|error: SqlError| error.server_message())
    }
}

/// Polls a boolean query on a session until it returns true. On timeout, fails with the message
/// `late`.
async fn wait_until_true(
    session: &dyn OpenSession,
    question: &str,
    late: &str,
) -> Result<(), String> {
    let ask = async {
        loop {
            let rows = session.client().query_typed(question, &[]).await;
            let rows = rows
                .map_err(|source| SqlError::Statement { what: "wait", source }.server_message())?;
            if rows.first().is_some_and(|row| row.try_get(0).unwrap_or(false)) {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(CATCH_UP_TIMEOUT, ask)
        .await
        .map_err(|_| format!("{late} after {CATCH_UP_TIMEOUT:?}"))?
}

struct PrimaryAndStandbys<'s> {
    primary: &'s Postgres,
    name: &'s str,
    standbys: &'s [(String, CopySourceServer)],
    password: Secret,
}

#[regent_boxed::boxed]
impl ComparedServers for PrimaryAndStandbys<'_> {
    fn names(&self) -> Vec<String> {
        let others = self.standbys.iter().map(|(name, _)| name.clone());
        [self.name.to_owned()].into_iter().chain(others).collect()
    }

    async fn open(&self, at: usize, database: &str) -> Result<Box<dyn OpenSession>, SqlError> {
        let source = at.checked_sub(1).map(|at| &self.standbys[at].1);
        self.primary
            .open_reader(source, (REWIND_ROLE, &self.password), (database, VERIFY_APPLICATION_NAME))
            .await
    }

    async fn catch_up(&self, at: usize) -> Result<(), String> {
        let position = self.primary.commit_barrier().await?;
        let session = self.open(at, "postgres").await.map_err(|error| error.server_message())?;
        let question = format!(
            "SELECT pg_catalog.pg_is_in_recovery()
               AND pg_catalog.pg_last_wal_replay_lsn() OPERATOR(pg_catalog.>=) '{position}'"
        );
        wait_until_true(
            &*session,
            &question,
            "the standby has not replayed the primary's latest \
            WAL in time",
        )
        .await
    }
}

struct ComparedSites<'s> {
    primary: &'s Postgres,
    names: &'s [String; 2],
    other: &'s CopySourceServer,
    /// The agent's session in the pair's database.
    own: SqlSession,
    passwords: [Secret; 2],
}

#[regent_boxed::boxed]
impl ComparedServers for ComparedSites<'_> {
    fn names(&self) -> Vec<String> {
        self.names.to_vec()
    }

    async fn open(&self, at: usize, database: &str) -> Result<Box<dyn OpenSession>, SqlError> {
        let (source, role) =
            if at == SOURCE { (None, AGENT_ROLE) } else { (Some(self.other), SITE_LINK_ROLE) };
        self.primary
            .open_reader(source, (role, &self.passwords[at]), (database, VERIFY_APPLICATION_NAME))
            .await
    }

    fn role(&self, at: usize) -> Option<&'static str> {
        (at == SOURCE).then_some("regent_refill")
    }

    /// Waits until the other site echoes a later heartbeat of this site, which proves that each has
    /// the other's earlier commits. The heartbeats are those of the heartbeat loss bound rule
    /// (P12).
    async fn catch_up(&self, _at: usize) -> Result<(), String> {
        let own = "FROM regent.beat WHERE number = (SELECT number FROM regent.site)";
        let sql = format!("SELECT boot, at {own}");
        let row =
            self.own.row("read the site's heartbeat", &sql, Instant::now() + LOGIN_TIMEOUT).await;
        let heartbeat =
            row.and_then(|row| Ok((get::<i64>(&row, "boot")?, get::<i64>(&row, "at")?)));
        let (boot, at) = heartbeat.map_err(|error| error.server_message())?;
        // The heartbeat after the visible one may have been committed before this call, so the echo
        // must be later than that one too.
        let question = format!(
            "SELECT echo_boot = {boot} AND echo_at > {at} + {} FROM regent.beat
             WHERE number <> (SELECT number FROM regent.site)",
            regent_core::site::checks::HEARTBEAT_INTERVAL_MS * 1_500
        );
        wait_until_true(&self.own, &question, "replication between the sites is still behind").await
    }
}

impl Postgres {
    async fn verify_standbys(
        &self,
        servers: &PrimaryAndStandbys<'_>,
        own_parameters: &[String],
        (effort, progress): (VerifyEffort, ProgressCallback<'_>),
    ) -> Result<ComparisonOutcome, SqlError> {
        let mut comparison = Comparison::new(servers, ComparedCopyKind::Physical, effort, progress);
        for database in comparison.databases().await? {
            if !comparison.enter_database(&database).await {
                continue;
            }
            if database == "postgres" {
                comparison.exclude_delayed_standbys().await;
                comparison.catch_up().await;
                comparison.compare_server_settings(own_parameters).await;
            }
            comparison.compare_catalogs().await;
            comparison.compare_sequences().await;
            comparison.compare_tables().await;
            if effort.is_deep {
                comparison.amcheck().await;
            }
        }
        comparison.omit_unconnectable_databases().await?;
        Ok(comparison.finish())
    }

    async fn verify_sites(
        &self,
        (names, other, database): (&[String; 2], &CopySourceServer, &str),
        (effort, progress): (VerifyEffort, ProgressCallback<'_>),
    ) -> Result<ComparisonOutcome, SqlError> {
        let by = Instant::now() + LOGIN_TIMEOUT;
        let mut config = link::config(&self.options, AGENT_ROLE, SessionPurpose::Facts)?;
        let own = SqlSession::connect(config.dbname(database), by).await?;
        let sql = "SELECT password, part_column FROM regent.secret, regent.site";
        let row = own.row("read the site's state", sql, by).await?;
        let passwords = [
            passfile::password(&self.options.passfile, AGENT_ROLE)?,
            Secret::of(get(&row, "password")?),
        ];
        let servers = ComparedSites { primary: self, names, other, own, passwords };
        let likeness = ComparedCopyKind::Site { column: get(&row, "part_column")? };
        let mut comparison = Comparison::new(&servers, likeness, effort, progress);
        if comparison.enter_database(database).await {
            comparison.catch_up().await;
            comparison.compare_catalogs().await;
            comparison.compare_sequences().await;
            comparison.compare_tables().await;
            for row in servers
                .own
                .rows("list tables", UNREPLICATED_TABLES_SQL, Instant::now() + LOGIN_TIMEOUT)
                .await?
            {
                let why = "the table is not replicated: run `regent partitions add`, or list the \
                    table under `local` in the pair's declaration";
                comparison.omit_object(get(&row, "name")?, why);
            }
            if effort.is_deep {
                comparison.amcheck().await;
            }
        }
        Ok(comparison.finish())
    }
}

#[regent_boxed::boxed]
impl DataVerifier for Postgres {
    async fn verify(
        &self,
        against: &VerifyTargets,
        effort: VerifyEffort,
        progress: ProgressCallback<'_>,
    ) -> Result<ComparisonOutcome, SqlError> {
        match against {
            VerifyTargets::Standbys { primary, standbys, own_parameters } => {
                let password = passfile::password(&self.options.passfile, REWIND_ROLE)?;
                let servers =
                    PrimaryAndStandbys { primary: self, name: primary, standbys, password };
                self.verify_standbys(&servers, own_parameters, (effort, progress)).await
            }
            VerifyTargets::Site { names, other, database } => {
                self.verify_sites((names, other, database), (effort, progress)).await
            }
        }
    }
}
