//! The cutover worker, which does this instance's part in each phase of a restore or upgrade, and
//! cleans up afterwards.
//!
//! It never reports `Stop` or `Seal` as done, and never swaps the data, until the main loop
//! confirms that the instance's server is stopped for this cutover.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use regent_core::agent::HaltLevel;
use regent_core::cutover::{
    CutoverGoal, CutoverMode, CutoverOrder, CutoverPhase, CutoverPhaseStatus, UpgradeMethod,
};
use regent_core::id::Revision;
use regent_engine::{CopySourceServer, CutoverOperations, CutoverPhaseError, ReplicationSlots};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use super::{CutoverInput, CutoverWorkerOutcome};
use crate::report::TaskReport;
use crate::step_error::failed;

/// Minimum interval between progress reports, because each one is a Raft log entry.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between checks of a waiting staged copy, and between retries of work that must succeed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks of the free disk space while a staged copy exists.
const DISK_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for connecting to the builder. It allows three lost packets in the TCP handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(8);

/// Runs the phases of restores and upgrades on this instance.
pub(crate) struct CutoverWorker {
    pub staging: Box<dyn CutoverOperations>,
    /// Measures the disks of the instance.
    pub disks: Arc<dyn ReplicationSlots>,
    pub input: watch::Receiver<CutoverInput>,
    pub reporter: CutoverReporter,
    /// Path of a marker file that records the last logical upgrade whose slots and publications
    /// were dropped on this instance.
    pub cleanup_marker_path: PathBuf,
}

/// Sends the cutover worker's results to the main loop.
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

    fn report_failure(&self, order: &CutoverOrder, error: CutoverPhaseError) {
        let mut why = match error {
            CutoverPhaseError::Refused(why) => why,
            other => vec![failed("")(other).reason],
        };
        tracing::warn!(
            id = %order.id,
            stage = %order.stage,
            why = why.join("; "),
            "this stage of the restore or upgrade failed"
        );
        // Truncate the reasons, because an agent's messages must be small.
        why.truncate(30);
        why.iter_mut().for_each(|line| *line = line.chars().take(500).collect());
        self.report(order, CutoverPhaseStatus::Failed(why));
    }
}

/// Identifies the work that is currently requested. When this value changes, the worker aborts its
/// current work.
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
                // Do not clean up during a swap, because the staged copy is then the service's
                // data.
                if order.as_ref().is_none_or(|order| is_new && order.stage < CutoverPhase::Swap) {
                    self.remove_staged_copy().await;
                }
                match &order {
                    Some(order) => {
                        let disks = Arc::clone(&self.disks);
                        tokio::select! {
                            () = self.run_and_monitor(order, &now) => {}
                            why = wait_for_low_disk_space(disks.as_ref(), order) => {
                                self.reporter.report_failure(order, CutoverPhaseError::Refused(vec![why]));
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

    /// Drops what a logical upgrade left on this instance: its event triggers would record every
    /// migration, and its slots would retain WAL. After a failover, these may be on an instance
    /// other than the builder. Never returns.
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

    /// Runs the requested phase if it is due, and then monitors the waiting staged copy. Never
    /// returns.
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
    ) -> Result<CutoverPhaseStatus, CutoverPhaseError> {
        let Self { staging, input, reporter, .. } = self;
        let last_reported_at = Mutex::new(None::<Instant>);
        let progress = |text: String| {
            let mut last_reported_at = last_reported_at.lock();
            // Always report a text without figures, because the work that follows it may report
            // nothing for a long time.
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
            CutoverPhaseError::Refused(vec![format!(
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

/// Checks that this standby can reach the builder of a physical upgrade. The plan then shows a
/// broken link, which would otherwise be found only after the trial upgrade.
async fn check_builder_reachable(
    order: &CutoverOrder,
    now: &CutoverInput,
) -> Result<(), CutoverPhaseError> {
    let (
        CutoverGoal::Upgrade { way: UpgradeMethod::Physical, .. },
        Some(CopySourceServer { host, port }),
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
    Err(CutoverPhaseError::Refused(vec![format!(
        "this standby cannot reach {builder} at {host}:{port} to clone the upgraded data ({why}); \
         fix the connection between them"
    )]))
}

/// Waits until the staged copy or its slots are about to fill a disk of the running instance, and
/// returns the error text. The plan checks the free space only once, but both grow with the
/// service's writes.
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

/// Swaps in the new data, retrying on failure. Returns only in an agent process that started on the
/// new data, so that the Raft log learns of that data before the swap is reported as done.
async fn swap(staging: &mut dyn CutoverOperations, order: &CutoverOrder, voice: &CutoverReporter) {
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
