//! The next step of an instance that is not PostgreSQL (protocol.md N).
//!
//! A server behind a driver may keep its data only in memory. So it starts only as a standby, and no slow
//! standby is killed. A program without data runs only under its grant.

use super::step::step_for_halt;
use super::{AgentState, AgentStep, FencePromise, InstanceSnapshot, LocalInstanceState};
use crate::id::{Epoch, InstanceName, Revision};
use crate::mutant::{Mutant, leaves_out};
use crate::role::observe::ServerRunState;
use crate::role::{DesiredRole, FenceAckKind, Position};
use crate::spec::EngineKind;
use crate::time::Micros;

/// A primary that has resigned stays down for so long. Its next receipt replaces the resignation, by which a
/// standby proves that it lacks nothing.
const STAY_DOWN_AFTER_RESIGNING: Micros = Micros::from_ms(5_000);
const WAIT_FOR_LEASE_CONFIRMATION: AgentStep =
    AgentStep::Stuck("the coordinators have not confirmed the lease yet");

/// The inputs of one choice.
pub(super) struct StepInputs<'a> {
    pub agent_state: &'a AgentState,
    pub local: &'a LocalInstanceState,
    pub world: &'a InstanceSnapshot,
    /// The age of the directive.
    pub directive_age: Micros,
    pub promote_calls: PromoteCalls,
}

/// N9: the calls of `promote` that this start of the agent may have sent under the grant that it has noted.
/// An agent that restarts forgets them, and then assumes that one was sent.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PromoteCalls {
    epoch: Epoch,
    count: u32,
}

impl PromoteCalls {
    /// The agent notes `epoch` in its notebook, which it does before the first call.
    pub fn for_epoch(epoch: Epoch) -> Self {
        Self { epoch: epoch, count: 0 }
    }

    /// A promotion begins. It counts as sent until its step says otherwise.
    pub fn record_attempt(&mut self) {
        self.count += 1;
    }

    pub fn record_not_sent(&mut self) {
        self.count = self.count.saturating_sub(1);
    }
}

impl StepInputs<'_> {
    pub fn next_step(&self) -> AgentStep {
        let world = self.world;
        if self.local.engine == EngineKind::Postgres {
            return super::next_step(self.agent_state, world);
        }
        // B4.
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

    /// N13.
    fn program_step(&self, order: &DesiredRole, epoch: Epoch) -> AgentStep {
        let world = self.world;
        let (is_granted, leads) =
            (matches!(order, DesiredRole::Lead { .. }), self.agent_state.led == epoch);
        match (world.run, order.fence()) {
            (ServerRunState::Down, Some(fence)) => {
                let (proof, position) = (FenceAckKind::Recruited, Some(Position::default()));
                self.acknowledge_fence_step(FencePromise {
                    fence,
                    proof,
                    position,
                    is_proven: true,
                })
                .unwrap_or(AgentStep::Rest)
            }
            (ServerRunState::Down, _) if !is_granted => AgentStep::Rest,
            (ServerRunState::Down, _)
                if !world.holds_lease && !leaves_out(Mutant::ProgramConfirmed) =>
            {
                WAIT_FOR_LEASE_CONFIRMATION
            }
            (ServerRunState::Down, _) if !leads => AgentStep::NoteLead(epoch),
            (ServerRunState::Down, _) => AgentStep::StartPrimary,
            _ if !is_granted || !leads || self.local.is_unhealthy => AgentStep::Kill,
            _ if world.is_restart_requested && world.holds_lease => AgentStep::RestartPrimary,
            (ServerRunState::Primary, _) => self.serving_step(epoch),
            _ => AgentStep::Rest,
        }
    }

    /// N2, N3, N6.
    fn primary_step(&self, epoch: Epoch) -> AgentStep {
        let (world, leads) = (self.world, self.agent_state.led == epoch);
        let Some(branch) = self.agent_state.lineage.find_by_epoch(epoch) else {
            return AgentStep::Rest;
        };
        let has_base = world.received.is_some_and(|own| own.covers(&branch.base));
        match (world.run, branch.name, self.local.history) {
            (ServerRunState::Down, ..) => {
                AgentStep::Stuck("the server has stopped, and needs a failover")
            }
            (ServerRunState::Primary, ..) if !leads => AgentStep::Kill,
            (ServerRunState::Primary, Some(recorded), Some(own))
                if recorded != own && !leaves_out(Mutant::HistoryKept) =>
            {
                AgentStep::Kill
            }
            (ServerRunState::Primary, Some(_), Some(_)) => self.serving_step(epoch),
            (ServerRunState::Primary, None, Some(own)) => AgentStep::ReportHistory(epoch, own),
            _ if world.run != ServerRunState::Standby || !world.is_responsive => AgentStep::Rest,
            // A command from outside has demoted the server.
            (_, Some(_), _) => AgentStep::Kill,
            _ if world.upstream() != Some(&None) => AgentStep::Detach,
            _ if !has_base && !leaves_out(Mutant::PromotesAtLeast) => AgentStep::Kill,
            _ if !world.has_locked_out_clients => AgentStep::ShutReaders,
            _ if !world.holds_lease => WAIT_FOR_LEASE_CONFIRMATION,
            _ if !leads => AgentStep::NoteLead(epoch),
            _ => AgentStep::Promote(0),
        }
    }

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

    /// A standby keeps its data until the new primary is in the log.
    fn standby_step(&self, upstream: &InstanceName, epoch: Epoch) -> AgentStep {
        let world = self.world;
        match world.upstream() {
            _ if world.is_restart_requested && !world.is_likely_next_primary => {
                AgentStep::Restart(upstream.clone())
            }
            Some(Some(set)) if world.run == ServerRunState::Starting && set != upstream => {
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
            Some(Some(set)) if set == upstream && world.is_streaming && !world.accepts_clients => {
                AgentStep::Open
            }
            Some(Some(set)) if set == upstream => AgentStep::Rest,
            _ => AgentStep::Follow(upstream.clone()),
        }
    }

    /// The receipt follows the data, and no slow server is killed (N9).
    /// `stopped` is the pledge of a former primary.
    fn detach_step(&self, fence: Revision, stopped: Option<&FencePromise>) -> AgentStep {
        let world = self.world;
        let is_detached = world.run == ServerRunState::Standby && world.upstream() == Some(&None);
        let position = world.position.filter(|_| is_detached);
        let proof = match (stopped, position) {
            (Some(_), _) => FenceAckKind::Stopped,
            (None, Some(_)) => FenceAckKind::Recruited,
            (None, None) => FenceAckKind::Detached,
        };
        let is_proven = stopped.is_none_or(|it| it.is_proven);
        let receipt =
            self.acknowledge_fence_step(FencePromise { fence, proof, position, is_proven });
        match world.run {
            ServerRunState::Down => receipt.unwrap_or(AgentStep::StartStandby(None)),
            ServerRunState::Standby if position.is_some() => receipt.unwrap_or(AgentStep::Rest),
            ServerRunState::Standby if world.is_responsive => AgentStep::Detach,
            // It may wait for a copy from an upstream that is gone.
            ServerRunState::Starting if world.upstream() != Some(&None) => AgentStep::Detach,
            _ => AgentStep::Rest,
        }
    }

    fn stop_step(&self, fence: Revision, in_order: bool) -> AgentStep {
        let (world, has_data) = (self.world, self.local.engine == EngineKind::Driver);
        match (self.agent_state.promise.as_ref().filter(|it| it.fence == fence), world.run) {
            (None, ServerRunState::Down) => {
                // Only the kernel knows that an arbitrary program has left no process.
                let resigns = in_order && world.was_shut_down_cleanly && world.is_stop_proven;
                let proof = if resigns { FenceAckKind::Resigned } else { FenceAckKind::Stopped };
                let position = world.position.filter(|_| resigns || !has_data);
                AgentStep::Pledge(FencePromise {
                    fence,
                    proof,
                    position,
                    is_proven: world.is_stop_proven,
                })
            }
            // N9. A new agent has not seen the server yet, and gives its receipt after the first look.
            (None, ServerRunState::Starting) if has_data && self.is_promotion_unsent() => {
                AgentStep::Rest
            }
            (None, ServerRunState::Standby) if has_data && self.is_promotion_unsent() => {
                AgentStep::Pledge(FencePromise {
                    fence,
                    proof: FenceAckKind::Stopped,
                    position: None,
                    is_proven: true,
                })
            }
            (None, ServerRunState::Primary) if in_order => AgentStep::ShutDown,
            (None, _) | (_, ServerRunState::Primary) => AgentStep::Kill,
            (Some(it), _)
                if !has_data
                    || it.proof == FenceAckKind::Resigned
                        && self.directive_age < STAY_DOWN_AFTER_RESIGNING =>
            {
                self.acknowledge_fence_step(it.clone()).unwrap_or(AgentStep::Rest)
            }
            // N4.
            (stopped, _) => self.detach_step(fence, stopped),
        }
    }

    /// N9: whether the server was never told to promote under the present grant. A call that was sent can
    /// take effect at any later time, even if it has failed, so only a kill proves the end of that server.
    fn is_promotion_unsent(&self) -> bool {
        let (epoch, calls) = (self.agent_state.directive_number().epoch, self.promote_calls);
        let is_unsent = calls.epoch == epoch
            && (calls.count == 0 || leaves_out(Mutant::KillsPromotingCandidate))
            && !leaves_out(Mutant::SparesUntold);
        (self.agent_state.led < epoch || is_unsent) && !leaves_out(Mutant::SparesCandidate)
    }

    /// The next step until the log has this receipt.
    fn acknowledge_fence_step(&self, promise: FencePromise) -> Option<AgentStep> {
        if self.agent_state.promise.as_ref() != Some(&promise) {
            return Some(AgentStep::Pledge(promise));
        }
        let is_in_log = self.world.committed_fence_ack
            == Some((promise.fence, promise.proof, promise.position));
        (!is_in_log).then_some(AgentStep::SendReceipt)
    }
}
