//! Commits that must be acknowledged by the synchronous set: canary, probe, epoch.
//!
//! A commit that waits cannot be taken back: if its session is closed, the backend goes on waiting
//! and keeps its row lock. So a lane runs at most one commit, in a task of its own. A caller whose
//! time is up leaves the commit there, and the next caller waits for it first. Otherwise an hour
//! without a standby would fill the server with waiting sessions.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

use crate::error::{CommitError, SqlError};
use crate::postgres::config::reload_proof;
use crate::postgres::connection::link::{SessionPurpose, SqlSession};
use crate::postgres::names::{AGENT_ROLE, SYNC_NAMES_SETTING};
use crate::postgres::options::PostgresOptions;

/// A transaction that failed is rolled back within this long of its begin, or with its session.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(10);

type CommitOutcome = (Option<SqlSession>, Result<Duration, CommitError>);

#[derive(Default)]
struct CommitSessionState {
    link: Option<SqlSession>,
    running: Option<JoinHandle<CommitOutcome>>,
    /// The names that server and session were seen to have read, until its next commit.
    loaded_names: Option<String>,
}

/// A place for one commit at a time.
#[derive(Default)]
pub(crate) struct CommitSession(Mutex<CommitSessionState>);

/// Wraps a statement so that its commit waits for the sync set, whatever role and database say.
pub(crate) fn with_synchronous_commit(statement: &str) -> String {
    format!("BEGIN; SET LOCAL synchronous_commit = on; {statement}; COMMIT")
}

async fn commit(
    options: Arc<PostgresOptions>,
    link: Option<SqlSession>,
    sql: String,
    by: Instant,
) -> CommitOutcome {
    let link = match link.filter(|link| !link.is_closed()) {
        Some(link) => link,
        None => match SqlSession::open(&options, AGENT_ROLE, SessionPurpose::Commits, by).await {
            Ok(link) => link,
            Err(e) => return (None, Err(e.into())),
        },
    };
    link.take_cancel_warnings();
    let began = Instant::now();
    if let Err(e) = link.execute("commit", &sql).await {
        // The session is kept: perhaps the server lets Regent have no other one.
        let rolled_back =
            timeout_at(began + ROLLBACK_TIMEOUT, link.execute("roll back", "ROLLBACK")).await;
        return (matches!(rolled_back, Ok(Ok(()))).then_some(link), Err(e.into()));
    }
    match link.take_cancel_warnings().pop() {
        Some((code, message)) => (Some(link), Err(CommitError::Warned { code, message })),
        None => (Some(link), Ok(began.elapsed())),
    }
}

impl CommitSessionState {
    async fn begin(
        &mut self,
        options: &Arc<PostgresOptions>,
        statement: &str,
        by: Instant,
    ) -> Result<(), CommitError> {
        if self.running.is_some() && self.finish(by).await.is_none() {
            return Err(CommitError::StillWaiting);
        }
        self.loaded_names = None;
        let task =
            commit(Arc::clone(options), self.link.take(), with_synchronous_commit(statement), by);
        self.running = Some(tokio::spawn(task));
        Ok(())
    }

    fn is_open(&self) -> bool {
        self.link.as_ref().is_some_and(|link| !link.is_closed())
    }

    /// Makes sure that the session has read `names`. The caller knows that the postmaster has.
    async fn ensure_names_loaded(
        &mut self,
        options: &PostgresOptions,
        names: &str,
        by: Instant,
    ) -> Result<(), CommitError> {
        if self.is_open() && self.loaded_names.as_deref() == Some(names) {
            return Ok(());
        }
        let link = match self.link.take().filter(|link| !link.is_closed()) {
            Some(link) => link,
            None => SqlSession::open(options, AGENT_ROLE, SessionPurpose::Commits, by).await?,
        };
        // The session is kept, whatever comes of the question.
        let link = self.link.insert(link);
        reload_proof::wait_for_setting(link, SYNC_NAMES_SETTING, names, by).await?;
        self.loaded_names = Some(names.to_owned());
        Ok(())
    }

    /// Waits for what runs, until `by`; `None` when it still does.
    async fn finish(&mut self, by: Instant) -> Option<Result<Duration, CommitError>> {
        let task = self.running.as_mut()?;
        let ended = timeout_at(by, task).await.ok()?;
        self.running = None;
        match ended {
            Ok((link, result)) => {
                self.link = link;
                Some(result)
            }
            Err(_) => Some(Err(SqlError::TimedOut("commit (the session was terminated)").into())),
        }
    }
}

impl CommitSession {
    async fn lock(&self, by: Instant) -> Result<MutexGuard<'_, CommitSessionState>, CommitError> {
        timeout_at(by, self.0.lock()).await.map_err(|_| CommitError::StillWaiting)
    }

    /// Ends its session, unless a commit uses it.
    pub(crate) fn close(&self) {
        if let Ok(mut inside) = self.0.try_lock() {
            (inside.link, inside.loaded_names) = (None, None);
        }
    }

    /// Opens its session if it has none. One that waits in a commit has one.
    pub(crate) async fn open(
        &self,
        options: &PostgresOptions,
        by: Instant,
    ) -> Result<(), CommitError> {
        let lacks = |inside: &CommitSessionState| inside.running.is_none() && !inside.is_open();
        if !self.0.try_lock().is_ok_and(|inside| lacks(&inside)) {
            return Ok(());
        }
        let link = SqlSession::open(options, AGENT_ROLE, SessionPurpose::Commits, by).await?;
        let mut inside = self.lock(by).await?;
        if lacks(&inside) {
            (inside.link, inside.loaded_names) = (Some(link), None);
        }
        Ok(())
    }

    /// One synchronous commit of `statement`; how long it took from its first byte on.
    pub(crate) async fn run(
        &self,
        options: &Arc<PostgresOptions>,
        statement: &str,
        by: Instant,
    ) -> Result<Duration, CommitError> {
        // Held to the end: no other caller may take the answer to this commit for its own.
        let mut inside = self.lock(by).await?;
        inside.begin(options, statement, by).await?;
        inside.finish(by).await.unwrap_or(Err(CommitError::TimedOut))
    }

    /// Makes sure that the session has read `names`, for [`Self::run_under`] to use. The postmaster
    /// has read them before. This does nothing while a commit runs.
    pub(crate) async fn prepare_for_names(
        &self,
        options: &Arc<PostgresOptions>,
        names: &str,
        by: Instant,
    ) -> Result<(), CommitError> {
        let mut inside = self.lock(by).await?;
        match inside.running {
            Some(_) => Ok(()),
            None => inside.ensure_names_loaded(options, names, by).await,
        }
    }

    /// Whether the session and the postmaster were seen to have read `names`.
    pub(crate) async fn is_ready(&self, names: &str, by: Instant) -> Result<bool, CommitError> {
        let inside = self.lock(by).await?;
        Ok(inside.is_open() && inside.loaded_names.as_deref() == Some(names))
    }

    /// As [`Self::run`], in a session that has read `names`. The postmaster has read them before,
    /// so the commit waits for these names.
    pub(crate) async fn run_with_names(
        &self,
        options: &Arc<PostgresOptions>,
        names: &str,
        statement: &str,
        by: Instant,
    ) -> Result<Duration, CommitError> {
        let mut inside = self.lock(by).await?;
        if inside.running.is_some() && inside.finish(by).await.is_none() {
            return Err(CommitError::StillWaiting);
        }
        inside.ensure_names_loaded(options, names, by).await?;
        inside.begin(options, statement, by).await?;
        inside.finish(by).await.unwrap_or(Err(CommitError::TimedOut))
    }

    /// Starts one; it runs on by itself.
    pub(crate) async fn begin(
        &self,
        options: &Arc<PostgresOptions>,
        statement: &str,
        by: Instant,
    ) -> Result<(), CommitError> {
        self.lock(by).await?.begin(options, statement, by).await
    }

    /// Waits for the one that was started.
    pub(crate) async fn wait(&self, by: Instant) -> Result<Duration, CommitError> {
        let mut inside = self.lock(by).await?;
        inside.finish(by).await.unwrap_or(Err(CommitError::TimedOut))
    }

    /// Whether one runs now.
    pub(crate) async fn is_running(&self) -> bool {
        let inside = self.0.lock().await;
        inside.running.as_ref().is_some_and(|task| !task.is_finished())
    }
}

pub(crate) const CANARY_SQL: &str = "UPDATE regent.canary SET n = n + 1 WHERE id = 1";

/// The name of the probe's session. It tells the probe of a change of names from the canary in the
/// server's list of sessions. The text of the statement cannot: a site may have it hidden
/// (`track_activities`).
pub(crate) const PROBE_NAME: &str = "regent_probe";

pub(crate) const PROBE_SQL: &str =
    "SET LOCAL application_name = regent_probe; UPDATE regent.canary SET n = n + 1 WHERE id = 2";
