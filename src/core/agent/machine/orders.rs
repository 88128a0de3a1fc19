//! Handles what the agent receives from the coordinators: new sessions, replies to its requests,
//! and instructions. An instruction takes effect only after its desired role has been written to
//! the agent state file. This module also injects the faults that failover drills request.

use super::state_writes::StateWriteReason;
use super::{AgentEffect, AgentMachine, AgentNotice};
use crate::agent::agent_state::DirectiveOutcome;
use crate::agent::messages::Instruction;
use crate::agent::{AgentStep, PrimaryWriteLimits};
use crate::drill::DrillFault;
use crate::id::{Epoch, Revision, SessionId};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::role::observe::ServerRunState;
use crate::role::{DesiredRole, FenceAckKind};
use crate::spec::ExternalPrimaryPolicy;
use crate::time::{ClockReading, Micros};

/// How long a stopped instance waits for its new upstream to be promoted before it proceeds anyway.
/// It must not wait longer, because the new primary's first commit may be waiting for this very
/// standby.
const UPSTREAM_PROMOTION_WAIT: Micros = Micros::from_ms(150);

/// Tracks the faults that failover drills request. The agent injects each fault at most once, and
/// confirms it to the coordinators after it has taken effect.
#[derive(Debug, Default)]
pub(super) struct DrillFaults {
    /// The cluster incarnation and revision up to which faults have been handled. `None` until the
    /// first instruction arrives.
    handled_up_to: Option<(u64, Revision)>,
    /// ID of a fault that killed the postmaster, until the fencer reports that the server has
    /// exited.
    pending_kill: Option<Revision>,
    /// ID of the newest fault that has taken effect.
    pub last_completed: Revision,
    /// The end of a simulated network partition. The agent sends no lease renewals before this
    /// time.
    pub link_cut_until: ClockReading,
    /// ID and end time of a fault that is interrupting this standby's replication.
    replication_cut: Option<(Revision, ClockReading)>,
}

impl DrillFaults {
    pub fn server_ended(&mut self) {
        self.last_completed = self.pending_kill.take().unwrap_or(self.last_completed);
    }
}

impl AgentMachine {
    pub(super) fn on_session_opened(&mut self, id: SessionId) {
        self.latch_on_refused_renewal();
        if self.session.replace(id) != Some(id) {
            self.grant = Revision(0);
            self.lease.reset_for_new_session();
        }
        let start = self.build_start_message(id);
        self.emit(AgentEffect::Hello(start));
    }

    pub(super) fn on_start_accepted(&mut self, boot: u64, mark: Revision) {
        let nonce = self.setup.nonce;
        self.change_state(StateWriteReason::Start { mark }, |agent_state| {
            agent_state.record_start_accepted(nonce, boot)
        });
    }

    pub(super) fn on_request_committed(&mut self, receipt: Option<(Revision, FenceAckKind)>) {
        if let (Some((fence, proof)), Some(promise)) = (receipt, &self.agent_state.promise) {
            let position = promise.position.filter(|_| promise.proof == proof);
            self.view.committed_fence_ack = Some((fence, proof, position));
        }
        self.outbox.clear_pending_requests();
    }

    pub(super) fn on_hello_refused(&mut self, is_transient: bool, is_quarantined: bool) {
        self.view.is_start_accepted &= is_transient;
        // A quarantined instance may have lost its promises in a disk rollback, so it must not
        // stream or acknowledge commits. See the start counter rule (B3).
        if is_quarantined && self.local.running {
            self.interrupt_step();
            if self.work.running_step.is_none() {
                self.launch_step(AgentStep::Kill);
            }
        }
    }

    /// Adopts the grant with revision `mark` for the current session, so that lease renewals
    /// confirm it.
    pub(super) fn adopt_grant(&mut self, mark: Revision) {
        // Session IDs and grants are both Raft log revisions, so a grant older than this session
        // belongs to an earlier session. Ignore it, or a renewal would confirm a grant that this
        // session never received.
        if self.session.is_some_and(|session| mark.0 > session.0) && mark != self.grant {
            self.grant = mark;
            // Set the report first, because the first renewal that confirms the grant must already
            // carry it. See the logged lease expiry rule (C4).
            self.update_renewal_report();
            self.emit(AgentEffect::Granted(mark));
        }
    }

    pub(super) fn on_instruction(&mut self, mut instruction: Box<Instruction>) {
        self.renumber_wait_after_restore(&mut instruction);
        let mut agent_state = self.agent_state.clone();
        for branch in &instruction.lineage.0 {
            agent_state.lineage.record_branch(*branch);
        }
        agent_state.stream_names.update(
            (instruction.read_at.0.counter, instruction.read_at.1),
            &instruction.stream_names,
        );
        let outcome = match agent_state.accept_directive(&instruction.directive) {
            DirectiveOutcome::Stale { .. } if is_rule_disabled(Mutant::LowerDirectiveRefused) => {
                agent_state.directive = Some(instruction.directive.clone());
                DirectiveOutcome::New
            }
            outcome => outcome,
        };
        self.store_state(agent_state, StateWriteReason::Directive(instruction, outcome));
    }

    /// Puts an instruction into effect after the agent state file has been updated, unless
    /// `outcome` says that its desired role is outdated.
    pub(super) fn apply_instruction(
        &mut self,
        instruction: Box<Instruction>,
        outcome: DirectiveOutcome,
    ) {
        match outcome {
            DirectiveOutcome::Stale { current } => {
                return self.log(AgentNotice::StaleDirective {
                    have: current,
                    got: instruction.directive.number(),
                });
            }
            DirectiveOutcome::New => self.on_new_directive(&instruction),
            DirectiveOutcome::Same => {}
        }
        if instruction.promoted && self.work.failure_count == 0 {
            self.work.next_step_at = None;
        }
        let has_other_holder =
            instruction.holder.as_ref().is_some_and(|holder| holder != self.instance_name());
        if self.agent_state.led != Epoch::NONE && (has_other_holder || instruction.fence.is_some())
        {
            self.set_failsafe_latch("another instance may be primary");
        }
        self.outbox.has_reported_wal_end &= !instruction.must_repeat_start;
        if self.instruction.as_ref().is_some_and(|last| last.read_at.0 != instruction.read_at.0) {
            self.forget_maintenance();
        }
        self.update_cutover_order(&instruction);
        self.set_condition(
            crate::role::condition::ConditionKind::DataDiffers,
            instruction.data_difference.clone(),
        );
        self.update_log_view(&instruction);
        let mut terms = PrimaryWriteLimits::from_instruction(&instruction, self.instance_name());
        terms.assign_pause_number(self.lease.terms.as_ref(), self.facts.fencer.pause);
        self.set_lease_terms(terms);
        let grant = instruction.lease_revision;
        let read_at = (instruction.read_at.0.counter, instruction.read_at.1);
        let fault = instruction.drill_fault;
        self.instruction = Some(instruction);
        self.adopt_grant(grant);
        self.inject_drill_fault(read_at, fault);
        self.emit(AgentEffect::Reconfigure);
        self.emit(AgentEffect::PollServer);
    }

    fn on_new_directive(&mut self, instruction: &Instruction) {
        self.log(AgentNotice::Directed(instruction.directive.clone()));
        self.outbox.last_urgent_change_at = self.now();
        self.work.directive_received_at = self.now();
        self.local.diverged = None;
        self.local.replayed_end = None;
        self.view.committed_fence_ack = None;
        self.local.relay = Default::default();
        // A stopped standby briefly waits for the new primary's promotion, because until then there
        // is no new timeline history to compare with.
        let follows = matches!(instruction.directive.order, DesiredRole::Follow { .. });
        let waits =
            follows && !instruction.promoted && self.local.run_state() == ServerRunState::Down;
        self.work.next_step_at = waits.then(|| self.now().plus(UPSTREAM_PROMOTION_WAIT));
        self.work.failure_count = 0;
        self.interrupt_step();
    }

    fn update_log_view(&mut self, instruction: &Instruction) {
        let view = &mut self.view;
        view.timeline = instruction.timeline;
        view.is_expected_primary = instruction.is_expected_primary;
        view.maintenance_task = instruction.maintenance_task;
        view.promoted_epoch = if instruction.promoted { instruction.epoch } else { Epoch::NONE };
        // Closed routes are expected while a switchover is being prepared, because the switchover
        // closes them itself.
        view.is_route_closed = instruction.promoted
            && !instruction.routes_open
            && instruction.fence.is_none()
            && instruction.switchover_to_prepare.is_none();
        view.covered_sync_set = instruction
            .sync_set
            .as_ref()
            .filter(|_| instruction.is_sync_set_covered)
            .map(|set| set.revision);
        view.is_site = instruction.site.is_some();
        view.instances_by_address = instruction
            .spec
            .instances
            .iter()
            .map(|instance| (instance.address.clone(), instance.name.clone()))
            .collect();
        view.instances_by_address.extend(
            instruction.external_primary().into_iter().flat_map(ExternalPrimaryPolicy::named_hosts),
        );
        // The settings for following the external primary have changed, so the standby must
        // reconnect with a different login or slot.
        if let Some(previous) = &self.instruction
            && let Some(old_settings) = previous.external_primary()
            && let Some(new_settings) = instruction.external_primary()
            && old_settings != new_settings
        {
            self.local.record_stream_names_changed(true, false);
            self.outside.clone_count = 0;
        }
    }

    /// Injects a drill's fault, if it is new. A fault in the first instruction that this process
    /// receives is skipped, because the previous agent process may already have injected it.
    fn inject_drill_fault(&mut self, at: (u64, Revision), fault: Option<(Revision, DrillFault)>) {
        let before = *self.drill.handled_up_to.get_or_insert(at);
        let Some((id, fault)) = fault.filter(|(id, _)| (at.0, *id) > before) else { return };
        self.drill.handled_up_to = Some((at.0, id));
        self.log(AgentNotice::Drilled(fault));
        match fault {
            // Kill only the postmaster, and let the agent discover that like any other crash.
            // Otherwise the drill would not test failure detection.
            DrillFault::Kill => {
                self.drill.pending_kill = Some(id);
                self.emit(AgentEffect::KillPostmaster);
            }
            DrillFault::Cut { seconds } => {
                let lasts = Micros::from_ms(u64::from(seconds) * 1_000);
                // The fault can be marked as done now, because the coordinators see that only in
                // the first status report after the agent reconnects.
                self.drill.last_completed = id;
                self.drill.link_cut_until = self.now().plus(lasts);
                self.outbox.is_attached = false;
                self.emit(AgentEffect::CutLink(lasts));
            }
            DrillFault::CutReplication { seconds } => {
                let lasts = Micros::from_ms(u64::from(seconds) * 1_000);
                self.drill.replication_cut = Some((id, self.now().plus(lasts)));
            }
        }
    }

    /// Ends a drill's interruption of replication once its time is up, or once the coordinators no
    /// longer request it.
    pub(super) fn expire_replication_cut(&mut self) {
        let now = self.now();
        let requested_fault = self.instruction().and_then(|instruction| instruction.drill_fault);
        let requested_id = requested_fault.map(|(id, _)| id);
        let is_over = |(id, until): &mut (Revision, ClockReading)| {
            requested_id != Some(*id) || !now.is_before(*until)
        };
        if let Some((id, _)) = self.drill.replication_cut.take_if(is_over) {
            self.drill.last_completed = id;
        }
        self.view.is_replication_cut = self.drill.replication_cut.is_some();
    }
}
