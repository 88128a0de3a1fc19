//! Takes or lists backups in the background for `regent database backup`, and answers the
//! coordinators' queries about these jobs.
//!
//! A job is kept only in memory. If the agent restarts, the archive shows whether the backup exists.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use futures::StreamExt as _;
use parking_lot::Mutex;
use regent_core::backup::BackupType;
use regent_core::role::observe::ServerRunState;
use regent_engine::postgres::{BackupAttempt, BackupProgress, Postgres};
use regent_rpc::convert::backups::page_of_job;
use regent_rpc::pb::v1::backup_job::State;
use regent_rpc::pb::v1::backup_query::Action;
use regent_rpc::pb::v1::{BackupJob, BackupQuery, DatabaseBackup};
use tokio::sync::{mpsc, watch};

use crate::postgres::backup::{backup_to_proto, record_progress};
use crate::postgres::cutover::CutoverInput;
use crate::step_error::failed;

/// The number of finished jobs of each action whose result is kept for their callers.
const KEPT_JOBS: usize = 8;

struct Job {
    action: Action,
    started: Instant,
    shown: BackupJob,
}

impl Job {
    fn is_running(&self) -> bool {
        !matches!(self.shown.state(), State::Done | State::Failed)
    }
}

/// The backups that a job has taken or listed, and its warnings.
type JobResult = Result<(Vec<DatabaseBackup>, Vec<String>), String>;

/// The main loop's handle to the backup jobs.
#[derive(Clone)]
pub(crate) struct BackupJobs {
    jobs: Arc<Mutex<VecDeque<Job>>>,
    started: mpsc::UnboundedSender<BackupQuery>,
}

impl BackupJobs {
    /// Returns the handle, and the future that runs the jobs.
    pub fn new(
        postgres: Arc<Postgres>,
        situation: watch::Receiver<CutoverInput>,
    ) -> (Self, impl Future<Output = ()>) {
        let (started, mut queries) = mpsc::unbounded_channel();
        let jobs = Arc::<Mutex<VecDeque<Job>>>::default();
        let worker = Worker { postgres, situation, jobs: Arc::clone(&jobs) };
        let work = async move {
            let queries = futures::stream::poll_fn(|context| queries.poll_recv(context));
            queries.for_each_concurrent(None, |query| worker.run(query)).await;
        };
        (Self { jobs, started }, work)
    }

    /// Starts a job if the query asks for one, and returns the job's state. At most one job of each
    /// action runs, and a second caller is given that job.
    pub fn answer(&self, query: BackupQuery) -> BackupJob {
        let (mut jobs, action) = (self.jobs.lock(), query.action());
        let same = jobs.iter().find(|it| it.shown.job == query.job);
        if let Some(job) = same.or(jobs.iter().find(|it| it.action == action && it.is_running())) {
            let elapsed_ms = crate::local::millis(job.started.elapsed());
            return BackupJob { elapsed_ms, ..page_of_job(&job.shown, query.offset) };
        }
        let mut shown = BackupJob { job: query.job, ..BackupJob::default() };
        match action {
            Action::Show => return shown,
            Action::List => shown.set_state(State::Listing),
            Action::Take => shown.set_state(State::Preparing),
        }
        shown.r#type.clone_from(&query.r#type);
        if jobs.iter().filter(|it| it.action == action).count() >= KEPT_JOBS
            && let Some(oldest) = jobs.iter().position(|it| it.action == action)
        {
            jobs.remove(oldest);
        }
        jobs.push_back(Job { action, started: Instant::now(), shown: shown.clone() });
        // The worker ends only when the agent does.
        let _ = self.started.send(query);
        shown
    }
}

struct Worker {
    postgres: Arc<Postgres>,
    situation: watch::Receiver<CutoverInput>,
    jobs: Arc<Mutex<VecDeque<Job>>>,
}

impl Worker {
    fn update(&self, id: u64, change: impl FnOnce(&mut BackupJob)) {
        if let Some(job) = self.jobs.lock().iter_mut().find(|it| it.shown.job == id) {
            change(&mut job.shown);
        }
    }

    async fn run(&self, query: BackupQuery) {
        let result = match query.action() {
            Action::Take => self.take_while_primary(&query).await,
            Action::List | Action::Show => self.list().await,
        };
        self.update(query.job, |job| match result {
            Ok((backups, warnings)) => {
                (job.backups, job.warnings) = (backups, warnings);
                job.set_state(State::Done);
            }
            Err(why) => {
                job.error = why;
                job.set_state(State::Failed);
            }
        });
    }

    async fn list(&self) -> JobResult {
        let listing = self.postgres.backup_listing().await.map_err(|it| failed("")(it).reason)?;
        let backups =
            listing.backups.iter().map(|(it, is_current)| backup_to_proto(it, *is_current));
        Ok((backups.collect(), listing.warnings))
    }

    async fn take_while_primary(&self, query: &BackupQuery) -> JobResult {
        let mut situation = self.situation.clone();
        let has_left = |now: &CutoverInput| now.serves_as != Some(ServerRunState::Primary);
        if has_left(&situation.borrow()) {
            return Err("the instance is not serving as the primary".to_owned());
        }
        let progress =
            |step: BackupProgress| self.update(query.job, |it| record_progress(it, step));
        let kind = BackupType::parse(&query.r#type);
        let taken = tokio::select! {
            taken = self.postgres.take_requested_backup(kind, None, &progress) => {
                taken.map_err(|error| failed("")(error).reason)
            }
            _ = async { situation.wait_for(has_left).await.map(drop) } => {
                Err("the instance stopped serving as the primary during the backup".to_owned())
            }
        };
        match taken {
            Ok(BackupAttempt::Taken(backup) | BackupAttempt::Skipped(backup)) => {
                tracing::info!(id = %backup.id, "took a requested backup");
                Ok((vec![backup_to_proto(&backup, true)], backup.warnings))
            }
            Err(why) => {
                tracing::error!(why, "the requested backup failed");
                Err(why)
            }
        }
    }
}
