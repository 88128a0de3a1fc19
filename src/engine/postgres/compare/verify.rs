//! A verification on a running primary: against its standbys, or against the other site of its pair.

use std::time::Duration;

use regent_core::verify::Effort;
use tokio::time::{Instant, sleep};
use tokio_postgres::Config;

use super::{Comparison, Likeness, Open, SOURCE, Servers};
use crate::capability::{Against, Progress, Verified, Verifier};
use crate::error::SqlError;
use crate::orders::{Secret, Source};
use crate::postgres::auth::passfile;
use crate::postgres::connection::link::{self, For, Link, get};
use crate::postgres::instance::Postgres;
use crate::postgres::names::{AGENT, LINK, REWIND, VERIFY};
use crate::postgres::replication::canary::synchronous;

const LOGIN: Duration = Duration::from_secs(10);
/// A copy that is further behind is left out.
const CATCH_UP: Duration = Duration::from_secs(30);
const LOOK: Duration = Duration::from_millis(5);
/// The tables of a site that are neither replicated nor local on purpose.
const NOT_ADDED: &str =
    "SELECT name FROM regent.unguarded WHERE why = 'it is not replicated' ORDER BY name";
/// A hot standby refuses each statement of a serializable transaction, also the one that would end that.
const STARTUP: &str =
    r"-c default_transaction_isolation=read\ committed -c local_preload_libraries=";

impl Postgres {
    /// A session with the server's own defaults, here or at `source`.
    pub(in crate::postgres) async fn open_reader(
        &self,
        source: Option<&Source>,
        (role, password): (&str, &Secret),
        (database, application): (&str, &str),
    ) -> Result<Box<dyn Open>, SqlError> {
        let (mut config, by) = (Config::new(), Instant::now() + LOGIN);
        config.user(role).password(password.reveal()).dbname(database);
        config.application_name(application).options(STARTUP).connect_timeout(LOGIN);
        config.keepalives_idle(LOGIN).keepalives_interval(LOGIN / 10).tcp_user_timeout(CATCH_UP);
        Ok(Box::new(match source {
            Some(source) => Link::reach_with(&self.options, source, config, by).await?,
            None => Link::connect(config.host("127.0.0.1").port(self.options.port), by).await?,
        }))
    }

    /// Returns when the primary shows each commit that a copy may have had at the call. Such a commit waits
    /// for the sync set, and so does this later one. Returns a position after it.
    pub(in crate::postgres) async fn pass_commits(&self) -> Result<String, String> {
        let commit = async {
            let by = Instant::now() + CATCH_UP;
            let link = Link::open(&self.options, AGENT, For::Commits, by).await?;
            // A row of its own, because the agent's other commits must not wait for this one's lock.
            let sql = synchronous(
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
        commit.await.map_err(|error: SqlError| error.words())
    }
}

/// Returns when a question on a session answers true.
async fn until(session: &dyn Open, question: &str, late: &str) -> Result<(), String> {
    let ask = async {
        loop {
            let rows = session.client().query_typed(question, &[]).await;
            let rows =
                rows.map_err(|source| SqlError::Statement { what: "wait", source }.words())?;
            if rows.first().is_some_and(|row| row.try_get(0).unwrap_or(false)) {
                return Ok(());
            }
            sleep(LOOK).await;
        }
    };
    tokio::time::timeout(CATCH_UP, ask).await.map_err(|_| format!("{late} after {CATCH_UP:?}"))?
}

struct Standbys<'s> {
    primary: &'s Postgres,
    name: &'s str,
    standbys: &'s [(String, Source)],
    password: Secret,
}

#[regent_boxed::boxed]
impl Servers for Standbys<'_> {
    fn names(&self) -> Vec<String> {
        let others = self.standbys.iter().map(|(name, _)| name.clone());
        [self.name.to_owned()].into_iter().chain(others).collect()
    }

    async fn open(&self, at: usize, database: &str) -> Result<Box<dyn Open>, SqlError> {
        let source = at.checked_sub(1).map(|at| &self.standbys[at].1);
        self.primary.open_reader(source, (REWIND, &self.password), (database, VERIFY)).await
    }

    async fn catch_up(&self, at: usize) -> Result<(), String> {
        let position = self.primary.pass_commits().await?;
        let session = self.open(at, "postgres").await.map_err(|error| error.words())?;
        let question = format!(
            "SELECT pg_catalog.pg_is_in_recovery()
               AND pg_catalog.pg_last_wal_replay_lsn() OPERATOR(pg_catalog.>=) '{position}'"
        );
        until(
            &*session,
            &question,
            "the standby has not replayed the primary's latest \
            WAL in time",
        )
        .await
    }
}

struct Sites<'s> {
    primary: &'s Postgres,
    names: &'s [String; 2],
    other: &'s Source,
    /// The agent's session in the pair's database.
    own: Link,
    passwords: [Secret; 2],
}

#[regent_boxed::boxed]
impl Servers for Sites<'_> {
    fn names(&self) -> Vec<String> {
        self.names.to_vec()
    }

    async fn open(&self, at: usize, database: &str) -> Result<Box<dyn Open>, SqlError> {
        let (source, role) = if at == SOURCE { (None, AGENT) } else { (Some(self.other), LINK) };
        self.primary.open_reader(source, (role, &self.passwords[at]), (database, VERIFY)).await
    }

    fn role(&self, at: usize) -> Option<&'static str> {
        (at == SOURCE).then_some("regent_refill")
    }

    /// The other site echoes a later beat of this one. So each has the other's earlier commits (P12).
    async fn catch_up(&self, _at: usize) -> Result<(), String> {
        let own = "FROM regent.beat WHERE number = (SELECT number FROM regent.site)";
        let sql = format!("SELECT boot, at {own}");
        let row = self.own.row("read the site's heartbeat", &sql, Instant::now() + LOGIN).await;
        let beat = row.and_then(|row| Ok((get::<i64>(&row, "boot")?, get::<i64>(&row, "at")?)));
        let (boot, at) = beat.map_err(|error| error.words())?;
        // The beat after the visible one may have been committed before this call, so the echo must pass it.
        let question = format!(
            "SELECT echo_boot = {boot} AND echo_at > {at} + {} FROM regent.beat
             WHERE number <> (SELECT number FROM regent.site)",
            regent_core::site::judge::BEAT_EVERY_MS * 1_500
        );
        until(&self.own, &question, "replication between the sites is still behind").await
    }
}

impl Postgres {
    async fn verify_standbys(
        &self,
        servers: &Standbys<'_>,
        own_parameters: &[String],
        (effort, progress): (Effort, Progress<'_>),
    ) -> Result<Verified, SqlError> {
        let mut comparison = Comparison::new(servers, Likeness::Physical, effort, progress);
        for database in comparison.databases().await? {
            if !comparison.enter(&database).await {
                continue;
            }
            if database == "postgres" {
                comparison.skip_delayed().await;
                comparison.catch_up().await;
                comparison.server_settings(own_parameters).await;
            }
            comparison.catalogs().await;
            comparison.sequences().await;
            comparison.tables().await;
            if effort.is_deep {
                comparison.amcheck().await;
            }
        }
        comparison.leave_closed_out().await?;
        Ok(comparison.finish())
    }

    async fn verify_sites(
        &self,
        (names, other, database): (&[String; 2], &Source, &str),
        (effort, progress): (Effort, Progress<'_>),
    ) -> Result<Verified, SqlError> {
        let by = Instant::now() + LOGIN;
        let mut config = link::config(&self.options, AGENT, For::Facts)?;
        let own = Link::connect(config.dbname(database), by).await?;
        let sql = "SELECT password, part_column FROM regent.secret, regent.site";
        let row = own.row("read the site's state", sql, by).await?;
        let passwords = [
            passfile::password(&self.options.passfile, AGENT)?,
            Secret::of(get(&row, "password")?),
        ];
        let servers = Sites { primary: self, names, other, own, passwords };
        let likeness = Likeness::Site { column: get(&row, "part_column")? };
        let mut comparison = Comparison::new(&servers, likeness, effort, progress);
        if comparison.enter(database).await {
            comparison.catch_up().await;
            comparison.catalogs().await;
            comparison.sequences().await;
            comparison.tables().await;
            for row in servers.own.rows("list tables", NOT_ADDED, Instant::now() + LOGIN).await? {
                let why = "the table is not replicated: run `regent partitions add`, or list the \
                    table under `local` in the pair's declaration";
                comparison.leave_out(get(&row, "name")?, why);
            }
            if effort.is_deep {
                comparison.amcheck().await;
            }
        }
        Ok(comparison.finish())
    }
}

#[regent_boxed::boxed]
impl Verifier for Postgres {
    async fn verify(
        &self,
        against: &Against,
        effort: Effort,
        progress: Progress<'_>,
    ) -> Result<Verified, SqlError> {
        match against {
            Against::Standbys { primary, standbys, own_parameters } => {
                let password = passfile::password(&self.options.passfile, REWIND)?;
                let servers = Standbys { primary: self, name: primary, standbys, password };
                self.verify_standbys(&servers, own_parameters, (effort, progress)).await
            }
            Against::Site { names, other, database } => {
                self.verify_sites((names, other, database), (effort, progress)).await
            }
        }
    }
}
