//! Runs the agent's own commits that synchronous standbys must acknowledge: canary writes, probes
//! of a new standby set, and epoch records.
//!
//! A waiting commit cannot be withdrawn: if its session is closed, the backend keeps waiting and
//! holds its row lock. So each session runs at most one commit, in a background task. A caller that
//! times out leaves the commit running, and the next caller waits for it first. Otherwise an hour
//! without a standby would fill the server with waiting sessions.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

use crate::error::{SqlError, SyncCommitError};
use crate::postgres::config::reload_proof;
use crate::postgres::connection::link::{SessionPurpose, SqlSession};
use crate::postgres::names::{AGENT_ROLE, SYNC_NAMES_SETTING};
use crate::postgres::options::PostgresOptions;

/// Time from the start of a failed transaction within which it must be rolled back. After that, its
/// session is closed.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(10);

type CommitOutcome = (Option<SqlSession>, Result<Duration, SyncCommitError>);

#[derive(Default)]
struct CommitSessionState {
    link: Option<SqlSession>,
    running: Option<JoinHandle<CommitOutcome>>,
    /// The value of `synchronous_standby_names` that the postmaster and this session are known to
    /// have loaded. The next commit clears it.
    loaded_names: Option<String>,
}

/// A session that runs one synchronous commit at a time.
#[derive(Default)]
pub(crate) struct CommitSession(Mutex<CommitSessionState>);

/// Wraps a statement so that its commit waits for the synchronous standbys, whatever the defaults
/// of the role and the database.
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
        // Keep the session if possible, because the server may have no other connection left for
        // Regent.
        let rolled_back =
            timeout_at(began + ROLLBACK_TIMEOUT, link.execute("roll back", "ROLLBACK")).await;
        return (matches!(rolled_back, Ok(Ok(()))).then_some(link), Err(e.into()));
    }
    match link.take_cancel_warnings().pop() {
        Some((code, message)) => (Some(link), Err(SyncCommitError::Warned { code, message })),
        None => (Some(link), Ok(began.elapsed())),
    }
}

impl CommitSessionState {
    async fn begin(
        &mut self,
        options: &Arc<PostgresOptions>,
        statement: &str,
        by: Instant,
    ) -> Result<(), SyncCommitError> {
        if self.running.is_some() && self.finish(by).await.is_none() {
            return Err(SyncCommitError::StillWaiting);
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

    /// Waits until the session has loaded `names` as `synchronous_standby_names`. The postmaster
    /// must have loaded them already.
    async fn ensure_names_loaded(
        &mut self,
        options: &PostgresOptions,
        names: &str,
        by: Instant,
    ) -> Result<(), SyncCommitError> {
        if self.is_open() && self.loaded_names.as_deref() == Some(names) {
            return Ok(());
        }
        let link = match self.link.take().filter(|link| !link.is_closed()) {
            Some(link) => link,
            None => SqlSession::open(options, AGENT_ROLE, SessionPurpose::Commits, by).await?,
        };
        // Store the session first, so that it is kept even if the query fails.
        let link = self.link.insert(link);
        reload_proof::wait_for_setting(link, SYNC_NAMES_SETTING, names, by).await?;
        self.loaded_names = Some(names.to_owned());
        Ok(())
    }

    /// Waits for the running commit until `by`. Returns `None` if it is still running, or if there
    /// is none.
    async fn finish(&mut self, by: Instant) -> Option<Result<Duration, SyncCommitError>> {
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
    async fn lock(
        &self,
        by: Instant,
    ) -> Result<MutexGuard<'_, CommitSessionState>, SyncCommitError> {
        timeout_at(by, self.0.lock()).await.map_err(|_| SyncCommitError::StillWaiting)
    }

    /// Closes the session, unless a commit is using it.
    pub(crate) fn close(&self) {
        if let Ok(mut inside) = self.0.try_lock() {
            (inside.link, inside.loaded_names) = (None, None);
        }
    }

    /// Opens the session, unless it is already open or busy with a commit.
    pub(crate) async fn open(
        &self,
        options: &PostgresOptions,
        by: Instant,
    ) -> Result<(), SyncCommitError> {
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

    /// Commits `statement` synchronously, and returns the time from sending it to its
    /// acknowledgement.
    pub(crate) async fn run(
        &self,
        options: &Arc<PostgresOptions>,
        statement: &str,
        by: Instant,
    ) -> Result<Duration, SyncCommitError> {
        // The lock is held to the end, so that no other caller mistakes this commit's result for
        // its own.
        let mut inside = self.lock(by).await?;
        inside.begin(options, statement, by).await?;
        inside.finish(by).await.unwrap_or(Err(SyncCommitError::TimedOut))
    }

    /// Waits until the session has loaded `names` as `synchronous_standby_names`, ahead of a
    /// commit. The postmaster must have loaded them already. Does nothing while a commit is
    /// running.
    pub(crate) async fn prepare_for_names(
        &self,
        options: &Arc<PostgresOptions>,
        names: &str,
        by: Instant,
    ) -> Result<(), SyncCommitError> {
        let mut inside = self.lock(by).await?;
        match inside.running {
            Some(_) => Ok(()),
            None => inside.ensure_names_loaded(options, names, by).await,
        }
    }

    /// True if the session and the postmaster are known to have loaded `names` as
    /// `synchronous_standby_names`.
    pub(crate) async fn is_ready(&self, names: &str, by: Instant) -> Result<bool, SyncCommitError> {
        let inside = self.lock(by).await?;
        Ok(inside.is_open() && inside.loaded_names.as_deref() == Some(names))
    }

    /// Commits `statement` after the session has loaded `names`, so that the commit waits for those
    /// standbys. The postmaster must have loaded them already.
    pub(crate) async fn run_with_names(
        &self,
        options: &Arc<PostgresOptions>,
        names: &str,
        statement: &str,
        by: Instant,
    ) -> Result<Duration, SyncCommitError> {
        let mut inside = self.lock(by).await?;
        if inside.running.is_some() && inside.finish(by).await.is_none() {
            return Err(SyncCommitError::StillWaiting);
        }
        inside.ensure_names_loaded(options, names, by).await?;
        inside.begin(options, statement, by).await?;
        inside.finish(by).await.unwrap_or(Err(SyncCommitError::TimedOut))
    }

    /// Starts a commit in the background.
    pub(crate) async fn begin(
        &self,
        options: &Arc<PostgresOptions>,
        statement: &str,
        by: Instant,
    ) -> Result<(), SyncCommitError> {
        self.lock(by).await?.begin(options, statement, by).await
    }

    /// Waits for the background commit and returns its duration.
    pub(crate) async fn wait(&self, by: Instant) -> Result<Duration, SyncCommitError> {
        let mut inside = self.lock(by).await?;
        inside.finish(by).await.unwrap_or(Err(SyncCommitError::TimedOut))
    }

    /// True if a commit is in progress.
    pub(crate) async fn is_running(&self) -> bool {
        let inside = self.0.lock().await;
        inside.running.as_ref().is_some_and(|task| !task.is_finished())
    }
}

pub(crate) const CANARY_SQL: &str = "UPDATE regent.canary SET n = n + 1 WHERE id = 1";

/// The `application_name` of the commit that probes a change of `synchronous_standby_names`. It
/// distinguishes that commit from the canary in `pg_stat_activity`, where `track_activities` may
/// hide the statement's text.
pub(crate) const PROBE_NAME: &str = "regent_probe";

pub(crate) const PROBE_SQL: &str =
    "SET LOCAL application_name = regent_probe; UPDATE regent.canary SET n = n + 1 WHERE id = 2";
