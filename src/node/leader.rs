//! What a leader does by itself. Once per tick: begin the cluster, expire what lapsed. A few times a
//! second, beside the ticks: add nodes, finish what was interrupted, step aside when its own disk
//! fails.
//!
//! Nothing that a leader remembers matters. Each act is an entry that `apply` judges again. The
//! leader proposes it when its time has come by the leader's own clocks (C2). A new leader finds
//! the same things to do. `is_leader` is only a hint: an isolated leader says yes, too, but what it
//! proposes is never committed.

use std::sync::Arc;
use std::time::Duration;

use regent_core::authz::Principal;
use regent_core::command::{ClusterCommand, SessionCommand, StateCommand};
use regent_core::decide::expiry::{ExpiryView, IDLE_HORIZON_MS, refresh_and_can_idle};
use regent_core::id::{Incarnation, NodeId};
use regent_core::reply::{Rejection, Reply};
use regent_core::state::version::{FEATURE_LEVEL, FIRST_FEATURE_LEVEL};
use regent_raft::api::ConsensusStatus;
use tokio::time::{Instant, MissedTickBehavior};

use crate::aligned_sleep;
use crate::context::NodeContext;
use crate::identity::random_nonzero;
use crate::members::ADDITION_INTERVAL;
use crate::refusals::FLUSH_INTERVAL;

/// How long one entry of a duty may take; what was lost is proposed again at a later tick.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// A node whose wait has taken longer than this has stood still.
const STALL_THRESHOLD: Duration = Duration::from_millis(IDLE_HORIZON_MS + 1_000);
/// If it leads within this time, it waits for renewals before it expires a session. An election often
/// follows when all nodes have stood still.
const POST_STALL_WINDOW: Duration = Duration::from_secs(4);
/// That wait outlasts the patience of an agent with slow nodes (Q8).
const POST_STALL_GRACE: Duration = Duration::from_millis(1_700);
/// How often the slower duties are looked at.
const SLOW_INTERVAL: Duration = ADDITION_INTERVAL;
/// A disk that is full for a moment is no reason to move; one that stays so is.
const STORAGE_FAILURE_GRACE: Duration = Duration::from_secs(1);
/// Between two tries to hand leadership over because of storage.
const TRANSFER_RETRY_DELAY: Duration = Duration::from_secs(5);
/// An interrupted membership change is left alone for this long: it may be under way.
const JOINT_MEMBERSHIP_GRACE: Duration = Duration::from_secs(2);

/// What a leader remembers between slow ticks.
#[derive(Default)]
struct SlowLoopState {
    storage_problem_since: Option<Instant>,
    last_transfer_at: Option<Instant>,
    joint_since: Option<Instant>,
    /// The announced node that the log has last named as the reason for an old feature level.
    level_blocker: Option<NodeId>,
}

impl NodeContext {
    /// Runs the duties until the node stops.
    pub async fn lead_forever(self: Arc<Self>) {
        let tick = Duration::from_millis(self.config.timing().commit_tick_ms.max(5));
        let mut ticks = tokio::time::interval(tick);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut caught_up, mut wait_started_at) = (None, None::<Instant>);
        // The end of the last standstill, and the term that has waited since.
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

    /// Skips the ticks in which nothing can lapse.
    async fn skip_idle_ticks(&self, term: Option<u64>) {
        let mut least_ttl_ms = self.clocks.least_ttl_ms();
        let is_quiet = {
            let (state, skew) = (self.state.read(), self.comparison.skew());
            self.clocks.with(|clock, now| {
                refresh_and_can_idle(&ExpiryView { state: &state, term, skew, now }, clock)
            })
        };
        if is_quiet {
            tokio::select! {
                () = aligned_sleep::sleep_aligned(Duration::from_millis(IDLE_HORIZON_MS)) => {}
                _ = least_ttl_ms.changed() => {}
            }
        }
    }

    /// Runs the duties that wait for other nodes, until the node stops. They run apart from the
    /// ticks, because a tick must not wait for another node: a lease that lapsed ends within a tick
    /// or two.
    pub async fn lead_slowly_forever(self: Arc<Self>) {
        let mut slow = SlowLoopState::default();
        loop {
            aligned_sleep::sleep_aligned(SLOW_INTERVAL).await;
            let status = self.leadership.status();
            if !status.is_leader {
                slow = SlowLoopState::default();
                self.additions.clear();
            } else if self.state.read().cluster().is_bootstrapped() {
                self.run_slow_work(&status, &mut slow).await;
            }
        }
    }

    /// Whether this node leads in `term`, and has applied everything from before that term. A
    /// quorum round proves that it leads. Once the index of that round is applied, the rest is
    /// proven, too.
    pub(crate) async fn catch_up(&self, term: u64) -> bool {
        let until = Instant::now() + PROPOSE_TIMEOUT;
        let proven = self.reads.linearizable(until).await.is_ok();
        let status = self.leadership.status();
        proven && status.is_leader && status.term == term
    }

    /// Makes sure that the cluster has its first entry. `false`: not yet.
    async fn ensure_bootstrapped(&self) -> bool {
        if self.state.read().cluster().is_bootstrapped() {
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

    /// C4 and C8: proposes the end of what lapsed. `None`: this node does not lead.
    async fn expire(&self, term: Option<u64>) {
        let decision = {
            // State before clocks: the order in which `apply` takes them.
            let state = self.state.read();
            let skew = self.comparison.skew();
            let mut expiry = self.expiry.lock();
            self.clocks.with(|clock, now| {
                expiry.decide(&ExpiryView { state: &state, term, skew, now }, clock)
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

    /// Proposes for the leader itself; `None`: it was not committed, as far as is known.
    pub(crate) async fn propose_as_cluster(&self, command: &StateCommand) -> Option<Reply> {
        let until = Instant::now() + PROPOSE_TIMEOUT;
        let reply = self.propose(Principal::cluster(), None, command, until).await;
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
        self.continue_additions(status.term).await;
        self.raise_feature_level(slow).await;
    }

    /// Hands leadership over while this node's own disk does not take writes.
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

    /// Raises the feature level once every member has said that it can read it. A node that waits to
    /// be added holds the level too, because it may run the release before. A new cluster has no such
    /// release to keep, and does not wait.
    async fn raise_feature_level(&self, slow: &mut SlowLoopState) {
        let have = self.state.read().cluster().feature_level;
        if have >= FEATURE_LEVEL {
            return;
        }
        let awaited = self.additions.waiting().first().map(|(node, _)| *node);
        let logged = std::mem::replace(&mut slow.level_blocker, awaited);
        if let Some(node) = awaited.filter(|_| have > FIRST_FEATURE_LEVEL) {
            if logged != awaited {
                tracing::info!(
                    %node,
                    level = have,
                    "not raising the feature level, because a coordinator that is being added has \
                     not joined yet and may run an older release; features of the new release \
                     stay disabled until then"
                );
            }
            return;
        }
        // The status of this tick lacks a learner that the tick has added.
        let status = self.consensus.fresh_status();
        let others = status.members.iter().map(|(id, _, _)| *id);
        let others: Vec<NodeId> = others.filter(|id| *id != self.node).collect();
        let Some(to) = self.comparison.common_level(others) else { return };
        if to <= have {
            return;
        }
        match self
            .propose_as_cluster(&StateCommand::Cluster(ClusterCommand::RaiseFeatureLevel { to }))
            .await
        {
            Some(Reply::Rejected(why)) => tracing::warn!(
                %why,
                to,
                "cannot raise the feature level"
            ),
            Some(_) => tracing::info!(to, "raised the feature level"),
            None => {}
        }
    }

    /// Puts this start into the log; returns once it is there, or once the log refuses it.
    pub async fn record_boot(&self) {
        let start = self.peers.start();
        let command = StateCommand::Cluster(ClusterCommand::RecordBoot {
            node: self.node,
            disk: start.disk,
            boot: start.boot,
            nonce: start.nonce,
        });
        let by = Principal::new(regent_core::authz::AccessRole::Node, self.node.to_string());
        loop {
            let until = Instant::now() + PROPOSE_TIMEOUT;
            let is_begun = self.state.read().cluster().is_bootstrapped();
            if is_begun {
                match self.propose(by.clone(), None, &command, until).await {
                    Ok(Reply::Rejected(why @ Rejection::DiskWentBack { .. })) => {
                        self.admission.quarantine_self(why.to_string());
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

    /// Puts refused attempts into the log, once a second, on every node.
    pub async fn flush_refusals_forever(self: Arc<Self>) {
        let by = Principal::new(regent_core::authz::AccessRole::Node, self.node.to_string());
        loop {
            aligned_sleep::sleep_aligned(FLUSH_INTERVAL).await;
            self.refusals.flush(&self, &by).await;
        }
    }

    /// Keeps the believed-live clocks fed (C3): a round at least every ttl/6 while there are
    /// sessions.
    pub async fn refresh_liveness_forever(self: Arc<Self>) {
        const RETRY: Duration = Duration::from_millis(50);
        let mut least_ttl_ms = self.clocks.least_ttl_ms();
        loop {
            let ttl = least_ttl_ms.borrow_and_update().map(Duration::from_millis);
            let Some((ttl, due_in)) = ttl.zip(self.clocks.next_round_in()) else {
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
            if self.reads.linearizable(until).await.is_err() {
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}
