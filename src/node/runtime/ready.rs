//! Background tasks that keep this coordinator's readiness up to date, and detect conditions under
//! which it must stop.

use std::time::Duration;

use tokio::time::Instant;

use crate::aligned_sleep;
use crate::cluster::admission::VotingAdmissionState;
use crate::context::NodeContext;

/// Interval between checks that this coordinator can reach a majority.
const MAJORITY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A majority check that takes longer than this has failed.
const MAJORITY_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of consecutive failed majority checks that make the coordinator unready. A leader
/// election takes less time.
const MAX_FAILED_CHECKS: u32 = 3;

/// Key of the readiness reason that is set while no majority is reachable.
const MAJORITY_REASON_KEY: &str = "majority";

impl NodeContext {
    /// True if no majority has responded for several seconds. The last known leader may then be
    /// dead.
    pub(crate) fn has_lost_majority(&self) -> bool {
        self.health.readiness().unready_reasons.contains_key(MAJORITY_REASON_KEY)
    }

    /// Keeps the coordinator unready while it cannot reach a majority. Knowing a leader is not
    /// enough, because a follower keeps reporting a dead leader until another is elected.
    pub(crate) async fn monitor_majority(&self) {
        let mut failed = 0_u32;
        loop {
            let proven =
                self.reads.wait_linearizable(Instant::now() + MAJORITY_CHECK_TIMEOUT).await;
            failed = if proven.is_ok() { 0 } else { failed.saturating_add(1) };
            let is_lost = failed >= MAX_FAILED_CHECKS;
            self.health.set_unready_reason(
                MAJORITY_REASON_KEY,
                is_lost.then_some("a majority of the coordinators is unreachable"),
            );
            match proven {
                Ok(_) => aligned_sleep::sleep_aligned(MAJORITY_CHECK_INTERVAL).await,
                // Sleep for the full interval, so that a single election cannot make all checks
                // fail.
                Err(_) => tokio::time::sleep(MAJORITY_CHECK_INTERVAL).await,
            }
        }
    }

    /// Waits until this coordinator must stop, and returns the reason: Raft has stopped, the
    /// configuration does not fit the cluster, or this release cannot apply a log entry.
    pub(crate) async fn watch_consensus(&self) -> String {
        let mut status = self.leadership.watch();
        loop {
            let (stopped, problem) = {
                let status = status.borrow_and_update();
                (status.role == "stopped", status.storage_problem.clone())
            };
            if stopped && !self.is_stopping() {
                return format!("Raft has stopped: {problem}");
            }
            let reason = (!problem.is_empty()).then_some(problem);
            self.health.set_unready_reason("storage", reason.as_deref());
            if let Some(why) = self.timing_violation().or_else(|| self.membership_mismatch()) {
                self.consensus.set_votes_allowed(false);
                return why;
            }
            if let Some(barrier) = self.state.read().version_barrier() {
                return barrier.to_string();
            }
            if status.changed().await.is_err() {
                return "Raft has stopped".into();
            }
        }
    }

    /// Keeps the readiness state and the `grpc.health.v1` service up to date.
    pub(crate) async fn report_health(&self, reporter: tonic_health::server::HealthReporter) {
        let mut standing = self.admission.watch_state();
        let mut status = self.leadership.watch();
        let mut health = self.health.watch();
        let mut served = None;
        loop {
            let against = match &*standing.borrow_and_update() {
                VotingAdmissionState::Admitted => None,
                VotingAdmissionState::Asking => {
                    Some("waiting for a majority of the coordinators to accept this one".to_owned())
                }
                VotingAdmissionState::Quarantined { why, .. } => {
                    Some(format!("quarantined: {why}"))
                }
            };
            self.metrics.quarantined.set(i64::from(against.is_some()));
            self.health.set_unready_reason("admission", against.as_deref());
            let leader = status.borrow_and_update().leader;
            self.health
                .set_unready_reason("leader", leader.is_none().then_some("no leader is known"));
            let ready = health.borrow_and_update().is_ready();
            if served != Some(ready) {
                served = Some(ready);
                let serving = match ready {
                    true => tonic_health::ServingStatus::Serving,
                    false => tonic_health::ServingStatus::NotServing,
                };
                for service in crate::runtime::server::HEALTH_SERVICE_NAMES {
                    reporter.set_service_status(service, serving).await;
                }
            }
            tokio::select! {
                _ = standing.changed() => {}
                _ = status.changed() => {}
                _ = health.changed() => {}
            }
        }
    }
}
