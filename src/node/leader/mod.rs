//! The Raft leader's own background work. At every tick it bootstraps the cluster if needed, and
//! expires leases. A slower loop adds coordinators, finishes interrupted membership changes, and
//! gives up leadership if the local disk fails.
//!
//! Safety does not depend on the leader's memory. Each action is a log entry that `apply` validates
//! again, and a new leader finds the same work. Expiries are timed by the leader's own clocks,
//! under the late coordinator expiry rule (C2). `is_leader` is only a hint: an isolated leader
//! still believes it, but its proposals never commit.

pub(crate) mod areas;
pub mod conditions;
pub(crate) mod drills;
mod feature_level;
pub(crate) mod hooks;
pub mod roles;

use std::sync::Arc;
use std::time::Duration;

use regent_core::authz::Principal;
use regent_core::command::{ClusterCommand, SessionCommand, StateCommand};
use regent_core::decide::expiry::{
    IDLE_HORIZON_MS, LeaseExpiryInputs, refresh_and_check_no_expiry_due,
};
use regent_core::id::Incarnation;
use regent_core::reply::{Rejection, Reply};
use regent_raft::api::ConsensusStatus;
use tokio::time::{Instant, MissedTickBehavior};

use crate::aligned_sleep;
use crate::cluster::identity::random_nonzero;
use crate::cluster::members::ADDITION_INTERVAL;
use crate::context::NodeContext;
use crate::refusals::FLUSH_INTERVAL;

/// Timeout of one proposal by the leader. A lost proposal is repeated at a later tick.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// If the wait between two ticks takes longer than this, the process is considered to have stalled.
const STALL_THRESHOLD: Duration = Duration::from_millis(IDLE_HORIZON_MS + 1_000);
/// A coordinator that leads within this time after a stall waits for renewals before it expires any
/// session. An election often follows when all coordinators have stalled.
const POST_STALL_WINDOW: Duration = Duration::from_secs(4);
/// How long the leader waits for renewals after a stall. It is longer than an agent waits for slow
/// coordinators under coordinator overload protection (Q8).
const POST_STALL_GRACE: Duration = Duration::from_millis(1_700);
/// Interval of the leader's slower loop.
const SLOW_INTERVAL: Duration = ADDITION_INTERVAL;
/// How long the leader's disk must refuse writes before it transfers leadership. A disk that is
/// full only briefly is no reason to transfer.
const STORAGE_FAILURE_GRACE: Duration = Duration::from_secs(1);
/// Minimum interval between attempts to transfer leadership because of a storage problem.
const TRANSFER_RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long a joint membership is left alone before the leader finishes the change, which may still
/// be in progress.
const JOINT_MEMBERSHIP_GRACE: Duration = Duration::from_secs(2);

/// The state that the leader's slower loop keeps between iterations.
#[derive(Default)]
struct SlowLoopState {
    storage_problem_since: Option<Instant>,
    last_transfer_at: Option<Instant>,
    joint_since: Option<Instant>,
    /// The reason for not raising the feature level that was last logged.
    level_blocker: Option<feature_level::LevelBlocker>,
}

impl NodeContext {
    /// Bootstraps the cluster and expires leases whenever this coordinator is the Raft leader,
    /// until it stops.
    pub async fn run_leader_ticks_forever(self: Arc<Self>) {
        let tick = Duration::from_millis(self.config.timing().commit_tick_ms.max(5));
        let mut ticks = tokio::time::interval(tick);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut caught_up, mut wait_started_at) = (None, None::<Instant>);
        // When the last stall ended, and the term in which the leader has already waited since
        // then.
        let mut thawed = None::<(Instant, Option<u64>)>;
        loop {
            ticks.tick().await;
            if wait_started_at.take().is_some_and(|at| at.elapsed() > STALL_THRESHOLD) {
                thawed = Some((Instant::now(), None));
            }
            let leads = self.leadership.is_leader();
            if !leads {
                (caught_up, wait_started_at) = (None, Some(Instant::now()));
                self.expire(None).await;
                tokio::select! {
                    () = aligned_sleep::sleep_aligned(Duration::from_millis(IDLE_HORIZON_MS)) => {}
                    () = self.leadership.wait_for_term_change(None) => {}
                }
                continue;
            }
            let status = self.leadership.status();
            if caught_up != Some(status.term) && !self.catch_up(status.term).await {
                continue;
            }
            caught_up = Some(status.term);
            if !self.ensure_bootstrapped().await {
                continue;
            }
            if let Some((at, waited)) = &mut thawed
                && at.elapsed() < POST_STALL_WINDOW
                && std::mem::replace(waited, caught_up) != caught_up
            {
                tracing::warn!(
                    "the leading coordinator's process was stalled; it will process pending lease \
                     renewals before it expires any agent or client session"
                );
                tokio::time::sleep(POST_STALL_GRACE).await;
                continue;
            }
            self.expire(caught_up).await;
            wait_started_at = Some(Instant::now());
            tokio::select! {
                () = self.skip_idle_ticks(caught_up) => {}
                () = self.leadership.wait_for_term_change(caught_up) => {}
            }
        }
    }

    /// Sleeps through the ticks in which no lease can expire.
    async fn skip_idle_ticks(&self, term: Option<u64>) {
        let mut least_ttl_ms = self.clocks.least_ttl_ms();
        let is_quiet = {
            let (state, skew) = (self.state.read(), self.comparison.clock_skew_verdict());
            self.clocks.with_locked_clock(|clock, now| {
                refresh_and_check_no_expiry_due(
                    &LeaseExpiryInputs { state: &state, term, skew, now },
                    clock,
                )
            })
        };
        if is_quiet {
            tokio::select! {
                () = aligned_sleep::sleep_aligned(Duration::from_millis(IDLE_HORIZON_MS)) => {}
                _ = least_ttl_ms.changed() => {}
            }
        }
    }

    /// Runs the leader's work that waits for other coordinators. It is separate from the tick loop,
    /// which must never wait for a peer, so that an expired lease ends within a tick or two.
    pub async fn run_leader_peer_tasks_forever(self: Arc<Self>) {
        let mut slow = SlowLoopState::default();
        loop {
            aligned_sleep::sleep_aligned(SLOW_INTERVAL).await;
            let status = self.leadership.status();
            if !status.is_leader {
                slow = SlowLoopState::default();
                self.additions.clear();
            } else if self.state.read().cluster_row().is_bootstrapped() {
                self.run_slow_work(&status, &mut slow).await;
            }
        }
    }

    /// Returns true if this coordinator is the leader in `term` and has applied all entries from
    /// earlier terms. A linearizable read proves both.
    pub(crate) async fn catch_up(&self, term: u64) -> bool {
        let until = Instant::now() + PROPOSE_TIMEOUT;
        let proven = self.reads.wait_linearizable(until).await.is_ok();
        let status = self.leadership.status();
        proven && status.is_leader && status.term == term
    }

    /// Proposes the cluster's bootstrap entry if there is none. Returns false if the cluster is not
    /// bootstrapped yet.
    async fn ensure_bootstrapped(&self) -> bool {
        if self.state.read().cluster_row().is_bootstrapped() {
            return true;
        }
        let incarnation = Incarnation { counter: 1, id: random_nonzero() };
        let (cluster, timing) = (self.config.cluster.clone(), self.config.timing());
        let command =
            StateCommand::Cluster(ClusterCommand::Bootstrap { incarnation, cluster, timing });
        match self.propose_as_cluster(&command).await {
            Some(Reply::Rejected(why)) => {
                tracing::warn!(
                    %why,
                    "the cluster is already initialized; skipping its first-time setup"
                );
                true
            }
            Some(_) => {
                tracing::info!(
                    %incarnation,
                    cluster = self.config.cluster,
                    "bootstrapped the cluster"
                );
                true
            }
            None => false,
        }
    }

    /// Proposes the expiry of sessions and of unconfirmed grants, under the logged lease expiry
    /// (C4) and grant confirmation (C8) rules. `term` is `None` on a follower.
    async fn expire(&self, term: Option<u64>) {
        let decision = {
            // Lock the state before the clocks, in the same order as `apply`.
            let state = self.state.read();
            let skew = self.comparison.clock_skew_verdict();
            let mut expiry = self.expiry.lock();
            self.clocks.with_locked_clock(|clock, now| {
                expiry.decide(&LeaseExpiryInputs { state: &state, term, skew, now }, clock)
            })
        };
        for line in &decision.report {
            tracing::info!(acted = line.acted, "{line}");
        }
        for command in decision.commands {
            let kind = match command {
                StateCommand::Session(SessionCommand::Expire { .. }) => "session",
                _ => "grant",
            };
            if let Some(Reply::Expired { count, .. }) = self.propose_as_cluster(&command).await {
                let counter =
                    self.metrics.expiries.get_or_create(&crate::http::metrics::KindLabel { kind });
                counter.inc_by(u64::from(count));
            }
        }
    }

    /// Proposes a command in the cluster's own name. Returns `None` if it is not known to have
    /// committed.
    pub(crate) async fn propose_as_cluster(&self, command: &StateCommand) -> Option<Reply> {
        let until = Instant::now() + PROPOSE_TIMEOUT;
        let reply = self.propose(Principal::cluster_identity(), None, command, until).await;
        match reply {
            Ok(reply) => Some(reply),
            Err(error) => {
                tracing::debug!(
                    %error,
                    "a change that the leading coordinator proposed was not committed to the Raft \
                     log"
                );
                None
            }
        }
    }

    async fn run_slow_work(&self, status: &ConsensusStatus, slow: &mut SlowLoopState) {
        self.transfer_on_disk_failure(status, slow).await;
        self.finish_joint(status, slow).await;
        self.add_pending_members(status.term).await;
        self.raise_feature_level(status.term, &mut slow.level_blocker).await;
    }

    /// Transfers Raft leadership if this coordinator's disk keeps refusing writes.
    async fn transfer_on_disk_failure(&self, status: &ConsensusStatus, slow: &mut SlowLoopState) {
        if status.storage_problem.is_empty() {
            slow.storage_problem_since = None;
            return;
        }
        let since = *slow.storage_problem_since.get_or_insert_with(Instant::now);
        let rested = slow.last_transfer_at.is_none_or(|at| at.elapsed() >= TRANSFER_RETRY_DELAY);
        let others = status.members.iter().any(|(id, _, voter)| *voter && *id != self.node);
        if since.elapsed() < STORAGE_FAILURE_GRACE || !rested || !others {
            return;
        }
        slow.last_transfer_at = Some(Instant::now());
        match self.consensus.transfer_leader(None).await {
            Ok(to) => tracing::warn!(
                %to, problem = status.storage_problem,
                "transferred leadership, because this coordinator cannot write to its disk"
            ),
            Err(error) => {
                tracing::warn!(
                    %error,
                    "this coordinator cannot write to its disk, and could not transfer Raft \
                     leadership to another coordinator"
                );
            }
        }
    }

    async fn finish_joint(&self, status: &ConsensusStatus, slow: &mut SlowLoopState) {
        if !status.is_joint_config {
            slow.joint_since = None;
            return;
        }
        let since = *slow.joint_since.get_or_insert_with(Instant::now);
        if since.elapsed() < JOINT_MEMBERSHIP_GRACE {
            return;
        }
        match self.consensus.finish_joint_config().await {
            Ok(()) => tracing::info!("finished an interrupted change to the list of coordinators"),
            Err(error) => {
                tracing::warn!(
                    %error,
                    "could not finish an interrupted change to the list of coordinators; check \
                     `regent members list`"
                );
            }
        }
        slow.joint_since = None;
    }

    /// Records this process start in the Raft log. Returns once the entry is applied or rejected.
    pub async fn record_boot(&self) {
        let start = self.peers.own_process_start();
        let command = StateCommand::Cluster(ClusterCommand::RecordBoot {
            node: self.node,
            disk: start.disk,
            boot: start.boot,
            nonce: start.nonce,
        });
        let by = Principal::new(regent_core::authz::AccessRole::Node, self.node.to_string());
        loop {
            let until = Instant::now() + PROPOSE_TIMEOUT;
            let is_begun = self.state.read().cluster_row().is_bootstrapped();
            if is_begun {
                match self.propose(by.clone(), None, &command, until).await {
                    Ok(Reply::Rejected(why @ Rejection::DiskWentBack { .. })) => {
                        self.admission.quarantine_disk(why.to_string());
                        self.consensus.set_votes_allowed(false);
                        return;
                    }
                    Ok(Reply::Rejected(why)) => {
                        tracing::error!(
                            %why,
                            "the cluster refused to register this coordinator when it started"
                        );
                        return;
                    }
                    Ok(_) => return,
                    Err(error) => tracing::debug!(
                        %error,
                        "this coordinator has not yet been able to register with the cluster \
                         after starting; trying again"
                    ),
                }
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Writes refused requests to the Raft log once a second. This runs on every coordinator.
    pub async fn flush_refusals_forever(self: Arc<Self>) {
        let by = Principal::new(regent_core::authz::AccessRole::Node, self.node.to_string());
        loop {
            aligned_sleep::sleep_aligned(FLUSH_INTERVAL).await;
            self.refusals.flush(&self, &by).await;
        }
    }

    /// Runs a read index round at least every sixth of the shortest TTL while sessions exist, so
    /// that they stay believed live under the bounded staleness rule (C3).
    pub async fn refresh_liveness_forever(self: Arc<Self>) {
        const RETRY: Duration = Duration::from_millis(50);
        let mut least_ttl_ms = self.clocks.least_ttl_ms();
        loop {
            let ttl = least_ttl_ms.borrow_and_update().map(Duration::from_millis);
            let Some((ttl, due_in)) = ttl.zip(self.clocks.time_until_next_read_index()) else {
                self.clocks.wait_for_sessions().await;
                continue;
            };
            if !due_in.is_zero() {
                tokio::select! {
                    () = tokio::time::sleep(due_in.min(aligned_sleep::until_next_tick(ttl / 6))) => {}
                    _ = least_ttl_ms.changed() => continue,
                }
            }
            let until = Instant::now() + Duration::from_secs(1);
            if self.reads.wait_linearizable(until).await.is_err() {
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}
