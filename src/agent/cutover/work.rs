//! Does this instance's part in each stage of a cutover, and tidies up after it.
//!
//! It must never report `Stop` or `Seal` as done, and never swap, unless the loop says that the instance's
//! server is stopped for this cutover.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use regent_core::agent::HaltLevel;
use regent_core::cutover::{
    CutoverGoal, CutoverMode, CutoverOrder, CutoverPhase, CutoverPhaseStatus, UpgradeMethod,
};
use regent_core::id::Revision;
use regent_engine::{ReplicationSlots, SourceServer, StageError, Stager};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use super::{CutoverInput, CutoverWorkerOutcome};
use crate::report::TaskReport;
use crate::step_error::failed;

/// Each report of progress is an entry of the log.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// Between two looks at a copy that waits, and two tries of what must succeed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Between two looks at the disks beside a copy.
const DISK_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// This time allows three lost packets in a connection's handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(8);

/// The worker of one agent.
pub(crate) struct CutoverWorker {
    pub staging: Box<dyn Stager>,
    /// Measures the disks of the instance.
    pub disks: Arc<dyn ReplicationSlots>,
    pub input: watch::Receiver<CutoverInput>,
    pub reporter: CutoverReporter,
    /// Names the last logical upgrade whose slots and publications are gone from this instance.
    pub cleanup_marker_path: PathBuf,
}

/// How the worker speaks.
pub(crate) struct CutoverReporter {
    pub outcome: Arc<Mutex<CutoverWorkerOutcome>>,
    pub reports: mpsc::UnboundedSender<TaskReport>,
}

impl CutoverReporter {
    fn update_outcome(&self, change: impl FnOnce(&mut CutoverWorkerOutcome)) {
        change(&mut self.outcome.lock());
        let _ = self.reports.send(TaskReport::Cutover);
    }

    fn report(&self, order: &CutoverOrder, outcome_report: CutoverPhaseStatus) {
        self.update_outcome(|outcome| {
            outcome.report = Some((order.id, order.stage, outcome_report))
        });
    }

    fn report_failure(&self, order: &CutoverOrder, error: StageError) {
        let mut why = match error {
            StageError::Refused(why) => why,
            other => vec![failed("")(other).reason],
        };
        tracing::warn!(
            id = %order.id,
            stage = %order.stage,
            why = why.join("; "),
            "this stage of the restore or upgrade failed"
        );
        // A message of an agent is small.
        why.truncate(30);
        why.iter_mut().for_each(|line| *line = line.chars().take(500).collect());
        self.report(order, CutoverPhaseStatus::Failed(why));
    }
}

/// What a piece of work is for. Work for anything else is dropped.
fn work_key(now: &CutoverInput) -> Option<(Revision, CutoverPhase, bool)> {
    let order = now.order.as_ref().filter(|order| !order.is_over || order.is_due)?;
    Some((order.id, order.stage, order.is_due))
}

impl CutoverWorker {
    pub async fn run(mut self) {
        let mut newest = None;
        loop {
            let Ok(now) =
                self.input.wait_for(|now| now.has_instruction).await.map(|now| now.clone())
            else {
                return;
            };
            let (mut changes, mine) = (self.input.clone(), work_key(&now));
            let order = now.order.clone().filter(|_| mine.is_some());
            let is_new = std::mem::replace(&mut newest, mine.map(|it| it.0)) != mine.map(|it| it.0);
            let work = async {
                // A staged copy that is found during a swap is the service's data.
                if order.as_ref().is_none_or(|order| is_new && order.stage < CutoverPhase::Swap) {
                    self.remove_staged_copy().await;
                }
                match &order {
                    Some(order) => {
                        let disks = Arc::clone(&self.disks);
                        tokio::select! {
                            () = self.run_and_monitor(order, &now) => {}
                            why = wait_for_low_disk_space(disks.as_ref(), order) => {
                                self.reporter.report_failure(order, StageError::Refused(vec![why]));
                                std::future::pending().await
                            }
                        }
                    }
                    None => self.clean_up_logical_upgrade().await,
                }
            };
            tokio::select! {
                () = work => {}
                _ = changes.wait_for(|now| work_key(now) != mine) => {}
            }
        }
    }

    async fn remove_staged_copy(&mut self) {
        if let Err(error) = self.staging.clean_up().await {
            tracing::warn!(%error, "cannot remove the staged copy of a restore or upgrade; this \
                temporary copy of the database may still use disk space");
        }
    }

    /// Event triggers that stay would record each migration, and a slot would keep WAL.
    /// After a failover they are on another instance than the builder. Never returns.
    async fn clean_up_logical_upgrade(&mut self) {
        loop {
            let now = self.input.borrow_and_update().clone();
            let is_left = |order: &CutoverOrder| {
                matches!(order.goal, CutoverGoal::Upgrade { way: UpgradeMethod::Logical, .. })
                    && order.depth != CutoverMode::DryRun
                    && (CutoverPhase::Build..CutoverPhase::Swap).contains(&order.stage)
            };
            if now.order.as_ref().is_some_and(is_left) {
                let id = now.order.as_ref().map(|order| order.id.to_string()).unwrap_or_default();
                let mark = now.serves_as.map(|run| format!("{id} {}\n", run.as_str()));
                let done = tokio::fs::read_to_string(&self.cleanup_marker_path).await.ok();
                if let Some(mark) = mark.filter(|mark| done.as_ref() != Some(mark)) {
                    match self.staging.unpublish().await {
                        Ok(()) => drop(tokio::fs::write(&self.cleanup_marker_path, mark).await),
                        Err(error) => {
                            tracing::warn!(
                                %error,
                                "cannot drop the replication slots and publications that an \
                                 upgrade created; trying again"
                            );
                            tokio::time::sleep(POLL_INTERVAL * 5).await;
                            continue;
                        }
                    }
                }
            }
            if self.input.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Never returns: a copy that waits is watched.
    async fn run_and_monitor(&mut self, order: &CutoverOrder, now: &CutoverInput) {
        if order.is_due {
            tracing::info!(
                id = %order.id,
                stage = %order.stage,
                "starting a stage of a restore or upgrade"
            );
            if order.stage == CutoverPhase::Check {
                self.reporter.report(order, CutoverPhaseStatus::Progress("checks".to_owned()));
            }
            match self.run_phase(order, now).await {
                Ok(outcome_report) => self.reporter.report(order, outcome_report),
                Err(error) => self.reporter.report_failure(order, error),
            }
        }
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if let Err(error) = self.staging.check_staged_copy().await {
                self.reporter.report_failure(order, error);
                return std::future::pending().await;
            }
        }
    }

    async fn run_phase(
        &mut self,
        order: &CutoverOrder,
        now: &CutoverInput,
    ) -> Result<CutoverPhaseStatus, StageError> {
        let Self { staging, input, reporter, .. } = self;
        let last_reported_at = Mutex::new(None::<Instant>);
        let progress = |text: String| {
            let mut last_reported_at = last_reported_at.lock();
            // Other work follows a text without figures, and may say nothing for long.
            if last_reported_at.is_none_or(|at| at.elapsed() >= PROGRESS_INTERVAL)
                || !text.contains(':')
            {
                *last_reported_at = Some(Instant::now());
                reporter.report(order, CutoverPhaseStatus::Progress(text));
            }
        };
        let mut halted = async |halt| {
            if input.wait_for(|now| now.halted == halt).await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        let unknown = || {
            StageError::Refused(vec![format!(
                "{} is not in the service's declaration",
                order.builder
            )])
        };
        let (mut notes, mut staged) = (Vec::new(), None);
        if matches!(order.stage, CutoverPhase::Check | CutoverPhase::Copy) {
            check_builder_reachable(order, now).await?;
        }
        staging.note_differences(now.differences);
        match order.stage {
            CutoverPhase::Check => notes = staging.check(order, now.delayed.as_ref()).await?,
            CutoverPhase::Build if order.goal == CutoverGoal::Discard => {
                staging.discard_kept().await?
            }
            CutoverPhase::Build => {
                let built = staging.build(order, now.delayed.as_ref(), &progress).await?;
                (notes, staged) = (built.0, Some(built.1));
            }
            CutoverPhase::Copy => {
                staging.copy(order, now.builder.as_ref().ok_or_else(unknown)?, &progress).await?
            }
            CutoverPhase::Ask => {}
            CutoverPhase::Ready => staging.get_ready(order, &progress).await?,
            CutoverPhase::Stop => {
                if matches!(order.goal, CutoverGoal::Upgrade { way: UpgradeMethod::Logical, .. }) {
                    halted(HaltLevel::Clients).await;
                    staging.drain().await?;
                    reporter.update_outcome(|outcome| outcome.drained_upgrade = order.id);
                }
                halted(HaltLevel::Server).await;
                let built = staging.complete(order, &progress).await?;
                (notes, staged) = (built.0, Some(built.1));
            }
            CutoverPhase::Seal => {
                staging.seal(order, now.builder.as_ref().ok_or_else(unknown)?, &progress).await?;
                notes = staging.take_notes();
                halted(HaltLevel::Server).await;
            }
            CutoverPhase::Swap => {
                halted(HaltLevel::Server).await;
                swap(staging.as_mut(), order, reporter).await;
            }
        }
        Ok(CutoverPhaseStatus::Done { notes, staged })
    }
}

/// The plan of a physical upgrade names a broken link, which would otherwise show only after the trial.
async fn check_builder_reachable(
    order: &CutoverOrder,
    now: &CutoverInput,
) -> Result<(), StageError> {
    let (
        CutoverGoal::Upgrade { way: UpgradeMethod::Physical, .. },
        Some(SourceServer { host, port }),
    ) = (&order.goal, &now.builders_server)
    else {
        return Ok(());
    };
    let why = match timeout(CONNECT_TIMEOUT, TcpStream::connect((host.as_str(), *port))).await {
        Ok(Ok(_)) => return Ok(()),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no answer within {CONNECT_TIMEOUT:?}"),
    };
    let builder = &order.builder;
    Err(StageError::Refused(vec![format!(
        "this standby cannot reach {builder} at {host}:{port} to clone the upgraded data ({why}); \
         fix the connection between them"
    )]))
}

/// Returns when a copy or its slots are about to fill a disk of the running instance. The plan has checked
/// the room only once, and both grow with the service's writes.
async fn wait_for_low_disk_space(disks: &dyn ReplicationSlots, order: &CutoverOrder) -> String {
    let has_slots = matches!(order.goal, CutoverGoal::Upgrade { .. });
    let has_copy = has_slots || matches!(order.goal, CutoverGoal::Restore { .. });
    if !has_copy || !(CutoverPhase::Build..CutoverPhase::Stop).contains(&order.stage) {
        return std::future::pending().await;
    }
    loop {
        tokio::time::sleep(DISK_CHECK_INTERVAL).await;
        let Ok((wal, data)) = disks.disk_space().await else { continue };
        let mut watched = std::iter::once(("data", data)).chain(has_slots.then_some(("WAL", wal)));
        if let Some((what, space)) = watched.find(|(_, space)| space.must_abort_staged_copies()) {
            return format!(
                "only {} MiB are free on the {what} disk, and the running service needs that \
                 space; free some space and try again",
                space.free >> 20
            );
        }
    }
}

/// Returns only in a start of the agent that has found the new data, so that the log knows of that data
/// first.
async fn swap(staging: &mut dyn Stager, order: &CutoverOrder, voice: &CutoverReporter) {
    let mut has_failed = false;
    loop {
        match staging.swap(order).await {
            Ok(false) if !has_failed => return,
            Ok(_) => {
                voice.update_outcome(|outcome| outcome.has_swapped = true);
                return std::future::pending().await;
            }
            Err(error) => voice.report_failure(order, error),
        }
        has_failed = true;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
