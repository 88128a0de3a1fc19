//! Chooses the agent's next step for engines other than PostgreSQL (protocol.md, section N).
//!
//! A database that is managed through a driver may keep its data only in memory, and lose it at
//! each restart. Such a server therefore always starts as a standby, because a primary that
//! restarted empty would be copied by its standbys. A slow standby is never killed, because it may
//! have the last copy of the data.
//!
//! A program without data (the `Exec` engine) runs only on the instance that the Raft log has made
//! the primary. Its standbys run nothing.

use super::step::step_for_halt;
use super::{AgentState, AgentStep, FencePromise, InstanceSnapshot, LocalInstanceState};
use crate::id::{Epoch, InstanceName, Revision};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::role::observe::ServerRunState;
use crate::role::{DesiredRole, FenceAckKind, Position};
use crate::spec::EngineKind;
use crate::time::Micros;

/// Time for which a former primary stays down after it has stepped down cleanly. Its next fence
/// acknowledgement replaces the one with its final position, and a standby needs that position to
/// prove that it has all the data.
const STAY_DOWN_AFTER_RESIGNING: Micros = Micros::from_ms(5_000);
const WAIT_FOR_LEASE_CONFIRMATION: AgentStep =
    AgentStep::Stuck("the coordinators have not confirmed the lease yet");

/// Everything on which the choice of the agent's next step depends.
pub(super) struct StepInputs<'a> {
    pub agent_state: &'a AgentState,
    pub local: &'a LocalInstanceState,
    pub world: &'a InstanceSnapshot,
    /// Time since the current directive arrived from the coordinators.
    pub directive_age: Micros,
    pub promote_calls: PromoteCalls,
}

/// Counts the `promote` calls that this agent process may have sent to the driver in one epoch.
/// Under the standby preservation rule (N9), a fence spares the server only if no call was sent.
/// The count is lost when the agent restarts, and the new agent then assumes that a call was sent.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PromoteCalls {
    /// The epoch to which `count` applies.
    epoch: Epoch,
    count: u32,
}

impl PromoteCalls {
    /// Starts a count of zero for `epoch`. Called when the agent records the epoch in the agent
    /// state file, which it does before the first `promote` call.
    pub fn for_epoch(epoch: Epoch) -> Self {
        Self { epoch, count: 0 }
    }

    /// Counts a promotion that is about to begin. The call counts as sent unless the step later
    /// reports that it was not.
    pub fn record_attempt(&mut self) {
        self.count += 1;
    }

    /// Takes back the last counted call, because the promotion failed before it reached the driver.
    pub fn record_not_sent(&mut self) {
        self.count = self.count.saturating_sub(1);
    }
}

impl StepInputs<'_> {
    /// Returns the agent's next step. For PostgreSQL, this delegates to the `step` module.
    pub fn next_step(&self) -> AgentStep {
        let world = self.world;
        if self.local.engine == EngineKind::Postgres {
            return super::next_step(self.agent_state, world);
        }
        // The start validation rule (B4): start no server until the Raft log has accepted this
        // start of the agent. Otherwise a server restored from an old disk image could run
        // unnoticed.
        let may_act = (world.is_start_accepted || world.is_running())
            && world.run != ServerRunState::Stopping;
        let Some(directive) = self.agent_state.directive.as_ref().filter(|_| may_act) else {
            return AgentStep::Rest;
        };
        step_for_halt(world).unwrap_or_else(|| match &directive.order {
            DesiredRole::Quarantined if world.is_running() => AgentStep::Kill,
            DesiredRole::Quarantined => AgentStep::Stuck(
                "this instance is quarantined: stop the agent, empty its state_dir, and start the \
                 agent again",
            ),
            DesiredRole::Stop { fence } => self.stop_step(*fence, false),
            DesiredRole::Resign { fence } => self.stop_step(*fence, true),
            order if self.local.engine == EngineKind::Exec => {
                self.program_step(order, directive.epoch)
            }
            DesiredRole::Lead { .. } => self.primary_step(directive.epoch),
            _ if world.run == ServerRunState::Primary => AgentStep::Kill,
            DesiredRole::Detach { fence } | DesiredRole::Fetch { fence, .. } => {
                self.detach_step(*fence, None)
            }
            _ if world.run == ServerRunState::Down => AgentStep::StartStandby(None),
            DesiredRole::Wait => AgentStep::Rest,
            DesiredRole::Follow { upstream } => self.standby_step(upstream, directive.epoch),
        })
    }

    /// Returns the next step for a program without data.
    ///
    /// Under the singleton start rule (N13), the program starts only after the coordinators have
    /// confirmed the lease for this epoch. If it started on an earlier lease, the Raft log could
    /// assume that it never ran, and start a second copy elsewhere.
    fn program_step(&self, order: &DesiredRole, epoch: Epoch) -> AgentStep {
        let world = self.world;
        let is_granted = matches!(order, DesiredRole::Lead { .. });
        let has_recorded_grant = self.agent_state.led == epoch;
        match (world.run, order.fence_to_acknowledge()) {
            (ServerRunState::Down, Some(fence)) => {
                let promise = FencePromise {
                    fence,
                    proof: FenceAckKind::Recruited,
                    position: Some(Position::default()),
                    is_proven: true,
                };
                self.acknowledge_fence_step(promise).unwrap_or(AgentStep::Rest)
            }
            (ServerRunState::Down, _) if !is_granted => AgentStep::Rest,
            (ServerRunState::Down, _)
                if !world.holds_lease && !is_rule_disabled(Mutant::ProgramConfirmed) =>
            {
                WAIT_FOR_LEASE_CONFIRMATION
            }
            (ServerRunState::Down, _) if !has_recorded_grant => AgentStep::NoteLead(epoch),
            (ServerRunState::Down, _) => AgentStep::StartPrimary,
            _ if !is_granted || !has_recorded_grant || self.local.is_unhealthy => AgentStep::Kill,
            _ if world.is_restart_requested && world.holds_lease => AgentStep::RestartPrimary,
            (ServerRunState::Primary, _) => self.serving_step(epoch),
            _ => AgentStep::Rest,
        }
    }

    /// Returns the next step for a driver-managed server that is to be the primary in `epoch`.
    /// Three rules apply:
    ///
    /// - Single-use grant (N2): a primary that has stopped, or has changed its role or history, is
    ///   not promoted again in the same epoch. It could have restarted from an older snapshot.
    /// - Promotion position check (N3): the server must still have the position for which it was
    ///   chosen. Otherwise a server that restarted empty would wipe its standbys.
    /// - New replication history (N6): the Raft log must record the history that the promotion
    ///   began before the server admits clients.
    fn primary_step(&self, epoch: Epoch) -> AgentStep {
        let world = self.world;
        let has_recorded_grant = self.agent_state.led == epoch;
        let Some(branch) = self.agent_state.lineage.find_by_epoch(epoch) else {
            return AgentStep::Rest;
        };
        let has_base =
            world.received.is_some_and(|received| received.is_at_or_beyond(&branch.base));
        match (world.run, branch.name, self.local.history) {
            (ServerRunState::Down, ..) => {
                AgentStep::Stuck("the server has stopped, and needs a failover")
            }
            (ServerRunState::Primary, ..) if !has_recorded_grant => AgentStep::Kill,
            (ServerRunState::Primary, Some(recorded), Some(own))
                if recorded != own && !is_rule_disabled(Mutant::HistoryKept) =>
            {
                AgentStep::Kill
            }
            (ServerRunState::Primary, Some(_), Some(_)) => self.serving_step(epoch),
            (ServerRunState::Primary, None, Some(own)) => AgentStep::ReportHistory(epoch, own),
            _ if world.run != ServerRunState::Standby || !world.is_responsive => AgentStep::Rest,
            // The Raft log has recorded this server's promotion, yet it is a standby. So something
            // other than Regent has demoted it, and it must not be promoted again in this epoch.
            (_, Some(_), _) => AgentStep::Kill,
            _ if world.upstream() != Some(&None) => AgentStep::Detach,
            _ if !has_base && !is_rule_disabled(Mutant::PromotesAtLeast) => AgentStep::Kill,
            _ if !world.has_locked_out_clients => AgentStep::ShutReaders,
            _ if !world.holds_lease => WAIT_FOR_LEASE_CONFIRMATION,
            _ if !has_recorded_grant => AgentStep::NoteLead(epoch),
            _ => AgentStep::Promote(0),
        }
    }

    /// Returns the next step for a running primary: admit or reject clients, depending on whether
    /// it may accept writes, and then report the promotion.
    fn serving_step(&self, epoch: Epoch) -> AgentStep {
        let world = self.world;
        match (world.accepts_clients, world.may_serve) {
            (true, false) => AgentStep::Close,
            (false, true) if world.is_responsive => AgentStep::Open,
            (true, true) if world.promoted_epoch < epoch || world.are_routes_closed => {
                AgentStep::ReportPromoted(epoch)
            }
            _ => AgentStep::Rest,
        }
    }

    /// Returns the next step for a driver-managed standby that is to replicate from `upstream`.
    /// Following a new primary can overwrite the standby's data, so the standby waits until the
    /// Raft log has recorded that primary's promotion.
    fn standby_step(&self, upstream: &InstanceName, epoch: Epoch) -> AgentStep {
        let world = self.world;
        match world.upstream() {
            _ if world.is_restart_requested && !world.is_likely_next_primary => {
                AgentStep::Restart(upstream.clone())
            }
            Some(Some(current)) if world.run == ServerRunState::Starting && current != upstream => {
                AgentStep::Detach
            }
            _ if world.run != ServerRunState::Standby
                || !world.is_responsive
                || world.promoted_epoch < epoch =>
            {
                AgentStep::Rest
            }
            Some(None) if world.is_replication_cut => {
                AgentStep::Stuck("a drill has interrupted replication")
            }
            _ if world.is_replication_cut => AgentStep::Detach,
            Some(Some(current))
                if current == upstream && world.is_streaming && !world.accepts_clients =>
            {
                AgentStep::Open
            }
            Some(Some(current)) if current == upstream => AgentStep::Rest,
            _ => AgentStep::Follow(upstream.clone()),
        }
    }

    /// Returns the next step for a driver-managed server that must detach from its upstream and
    /// report its position for `fence`.
    ///
    /// The fence acknowledgement is sent again whenever the position changes, for example after a
    /// restart has lost data. A slow server is never killed, because it may have the last copy (the
    /// standby preservation rule, N9). For the former primary, `stopped` is its earlier promise
    /// that it has stopped.
    fn detach_step(&self, fence: Revision, stopped: Option<&FencePromise>) -> AgentStep {
        let world = self.world;
        let is_detached = world.run == ServerRunState::Standby && world.upstream() == Some(&None);
        let position = world.position.filter(|_| is_detached);
        let proof = match (stopped, position) {
            (Some(_), _) => FenceAckKind::Stopped,
            (None, Some(_)) => FenceAckKind::Recruited,
            (None, None) => FenceAckKind::Detached,
        };
        let is_proven = stopped.is_none_or(|promise| promise.is_proven);
        let receipt =
            self.acknowledge_fence_step(FencePromise { fence, proof, position, is_proven });
        match world.run {
            ServerRunState::Down => receipt.unwrap_or(AgentStep::StartStandby(None)),
            ServerRunState::Standby if position.is_some() => receipt.unwrap_or(AgentStep::Rest),
            ServerRunState::Standby if world.is_responsive => AgentStep::Detach,
            // The starting server may be waiting for a full copy from an upstream that is gone.
            ServerRunState::Starting if world.upstream() != Some(&None) => AgentStep::Detach,
            _ => AgentStep::Rest,
        }
    }

    /// Returns the next step for a primary that must stop because of `fence`. `in_order` is true if
    /// it should step down cleanly, as in a switchover, instead of being killed.
    fn stop_step(&self, fence: Revision, in_order: bool) -> AgentStep {
        let world = self.world;
        let has_data = self.local.engine == EngineKind::Driver;
        let stored_promise =
            self.agent_state.promise.as_ref().filter(|promise| promise.fence == fence);
        let has_just_resigned = |promise: &FencePromise| {
            promise.proof == FenceAckKind::Resigned
                && self.directive_age < STAY_DOWN_AFTER_RESIGNING
        };
        match (stored_promise, world.run) {
            (None, ServerRunState::Down) => {
                // A clean step-down also needs the kernel's confirmation. Nothing else can prove
                // that an arbitrary program has left no process behind.
                let resigns = in_order && world.was_shut_down_cleanly && world.is_stop_proven;
                let proof = if resigns { FenceAckKind::Resigned } else { FenceAckKind::Stopped };
                let position = world.position.filter(|_| resigns || !has_data);
                AgentStep::StorePromise(FencePromise {
                    fence,
                    proof,
                    position,
                    is_proven: world.is_stop_proven,
                })
            }
            // A server that was never asked to promote must not be killed (the standby preservation
            // rule, N9). A newly started agent has not polled the server yet, so it waits for the
            // first poll before it acknowledges the fence.
            (None, ServerRunState::Starting) if has_data && self.is_promotion_unsent() => {
                AgentStep::Rest
            }
            (None, ServerRunState::Standby) if has_data && self.is_promotion_unsent() => {
                AgentStep::StorePromise(FencePromise {
                    fence,
                    proof: FenceAckKind::Stopped,
                    position: None,
                    is_proven: true,
                })
            }
            (None, ServerRunState::Primary) if in_order => AgentStep::ShutDown,
            (None, _) | (_, ServerRunState::Primary) => AgentStep::Kill,
            (Some(promise), _) if !has_data || has_just_resigned(promise) => {
                self.acknowledge_fence_step(promise.clone()).unwrap_or(AgentStep::Rest)
            }
            // The former primary restarts as a standby, and competes by its position like any other
            // candidate (the restarted primary ranking rule, N4), because it may have lost its
            // data.
            (stopped, _) => self.detach_step(fence, stopped),
        }
    }

    /// True if the server cannot have received a `promote` call in the current epoch, so that the
    /// standby preservation rule (N9) applies. A call that was sent can take effect at any later
    /// time, even if it appeared to fail. After such a call, only killing the server proves that it
    /// is not a primary.
    fn is_promotion_unsent(&self) -> bool {
        let epoch = self.agent_state.directive_number().epoch;
        let calls = self.promote_calls;
        let is_unsent = calls.epoch == epoch
            && (calls.count == 0 || is_rule_disabled(Mutant::KillsPromotingCandidate))
            && !is_rule_disabled(Mutant::SparesUntold);
        let is_grant_unrecorded = self.agent_state.led < epoch;
        (is_grant_unrecorded || is_unsent) && !is_rule_disabled(Mutant::SparesCandidate)
    }

    /// Returns the next step toward getting this fence acknowledgement into the Raft log: first
    /// write it to disk, and then send it. Returns `None` once the log has it.
    fn acknowledge_fence_step(&self, promise: FencePromise) -> Option<AgentStep> {
        if self.agent_state.promise.as_ref() != Some(&promise) {
            return Some(AgentStep::StorePromise(promise));
        }
        let is_in_log = self.world.committed_fence_ack
            == Some((promise.fence, promise.proof, promise.position));
        (!is_in_log).then_some(AgentStep::SendReceipt)
    }
}
