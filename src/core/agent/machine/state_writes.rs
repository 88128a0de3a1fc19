//! Changes of the notebook: the machine asks for a write, and goes on when the disk has answered.
//!
//! A directive that the notebook cannot take waits, because nothing is promised that is not on disk
//! (protocol.md B). Only the end of a primary does not wait: an end promises nothing, and needs no disk.

use super::{AgentEffect, AgentMachine, AgentNotice, RETRY_DELAY};
use crate::agent::agent_state::DirectiveOutcome;
use crate::agent::messages::Instruction;
use crate::agent::{AgentState, AgentStep};
use crate::id::{Epoch, Revision};
use crate::mutant::{Mutant, leaves_out};
use crate::role::DesiredRole;
use crate::time::ClockReading;

#[derive(Debug, Default)]
pub(super) struct StateWrites {
    /// The notebook that is being written.
    pending: Option<(AgentState, StateWriteReason)>,
    /// An instruction that the notebook could not take yet.
    postponed_instruction: Option<Box<Instruction>>,
    /// The latch is set in memory only.
    must_store_latch: bool,
    /// After a failed write, [`Machine::catch_up`] waits until then.
    retry_at: Option<ClockReading>,
}

/// Why the notebook changes.
#[derive(Debug)]
pub(super) enum StateWriteReason {
    Start {
        mark: Revision,
    },
    Directive(Box<Instruction>, DirectiveOutcome),
    Latch,
    /// Certificates count again.
    Certify,
    Promise(AgentStep),
    Lead,
    /// The host of a hold without witnesses.
    Host,
    /// The record for the next start of the agent (K10).
    HoldRecord,
}

impl AgentMachine {
    pub(super) fn is_storing(&self) -> bool {
        self.state_writes.pending.is_some()
    }

    /// Goes on at once if `book` is the notebook in force.
    pub(super) fn store_state(&mut self, agent_state: AgentState, purpose: StateWriteReason) {
        if agent_state == self.agent_state
            && !matches!(purpose, StateWriteReason::Latch | StateWriteReason::HoldRecord)
        {
            return self.continue_after_store(purpose);
        }
        self.emit(AgentEffect::Store(Box::new(agent_state.clone())));
        self.state_writes.pending = Some((agent_state, purpose));
    }

    pub(super) fn change_state(
        &mut self,
        purpose: StateWriteReason,
        change: impl FnOnce(&mut AgentState),
    ) {
        let mut agent_state = self.agent_state.clone();
        change(&mut agent_state);
        self.store_state(agent_state, purpose);
    }

    pub(super) fn on_state_stored(&mut self, result: Result<(), String>) {
        let Some((agent_state, purpose)) = self.state_writes.pending.take() else { return };
        match result {
            Ok(()) => {
                self.agent_state = agent_state;
                self.mark_record_certain();
                self.continue_after_store(purpose);
            }
            Err(error) => self.on_store_failed(purpose, error),
        }
    }

    fn continue_after_store(&mut self, purpose: StateWriteReason) {
        match purpose {
            StateWriteReason::Start { mark } => {
                self.view.is_start_accepted = self.agent_state.boot > 0;
                self.adopt_grant(mark);
            }
            StateWriteReason::Directive(instruction, taken) => {
                // Tried again later, the instruction that waits would undo this one.
                self.state_writes
                    .postponed_instruction
                    .take_if(|it| it.directive.number() <= instruction.directive.number());
                self.apply_instruction(instruction, taken);
            }
            StateWriteReason::Promise(step) => {
                self.log(AgentNotice::PromiseStored(step));
                self.send_receipt();
            }
            StateWriteReason::Latch
            | StateWriteReason::Certify
            | StateWriteReason::Lead
            | StateWriteReason::Host
            | StateWriteReason::HoldRecord => {}
        }
    }

    fn on_store_failed(&mut self, purpose: StateWriteReason, error: String) {
        let later = Some(self.now().plus(RETRY_DELAY));
        self.state_writes.retry_at = later;
        if matches!(purpose, StateWriteReason::Promise(_) | StateWriteReason::Lead) {
            self.work.next_step_at = later;
        }
        let consequence = match purpose {
            StateWriteReason::Directive(instruction, _) => {
                return self.postpone_instruction(instruction, error);
            }
            StateWriteReason::Start { .. } => {
                "the agent cannot record that the coordinators have accepted \
                it since it started"
            }
            StateWriteReason::Latch => {
                "after a restart, the agent would forget that this primary may run only with a \
                 lease that the coordinators have confirmed"
            }
            StateWriteReason::Certify => {
                "if the coordinators become unreachable, this primary stops when its lease \
                 expires, even if its standbys still acknowledge commits"
            }
            StateWriteReason::Promise(_) => {
                "the agent cannot confirm to the coordinators that this instance has stopped or \
                 detached"
            }
            StateWriteReason::Host => {
                "after a reboot of this host, this primary may need an operator's \
                approval to start again"
            }
            StateWriteReason::HoldRecord => {
                self.mark_record_uncertain();
                "if the agent restarts while the coordinators are unreachable, this primary may \
                 stop"
            }
            StateWriteReason::Lead => "this instance cannot become primary",
        };
        self.log(AgentNotice::NotStored { error, consequence });
    }

    fn postpone_instruction(&mut self, instruction: Box<Instruction>, error: String) {
        let problem = format!("cannot write the agent's state file: {error}");
        if self.local.problem != problem {
            self.local.problem = problem;
            self.log(AgentNotice::NotStored {
                error,
                consequence: "the agent postpones the coordinators' latest \
                instruction until it can write the file",
            });
        }
        if self.agent_state.led != Epoch::NONE
            && requires_killing_primary(&instruction.directive.order)
        {
            self.set_failsafe_latch("another instance may be primary");
        }
        self.state_writes.postponed_instruction = Some(instruction);
        self.kill_superseded_primary();
    }

    /// K2: no new certificate counts. The next turn stores the latch before it does anything else.
    pub(super) fn set_failsafe_latch(&mut self, why: &'static str) {
        if !self.agent_state.latched && !leaves_out(Mutant::CertificatesLatched) {
            self.log(AgentNotice::Latched(why));
            self.agent_state.latch_failsafe_off();
            self.state_writes.must_store_latch = true;
        }
    }

    /// Stores the next change that the notebook lacks. Returns whether there was one.
    pub(super) fn store_outstanding_change(&mut self) -> bool {
        if std::mem::take(&mut self.state_writes.must_store_latch) {
            self.store_state(self.agent_state.clone(), StateWriteReason::Latch);
            return true;
        }
        if self.facts.is_disk_stalled || !self.is_time_reached(self.state_writes.retry_at) {
            self.kill_superseded_primary();
            return false;
        }
        if let Some(instruction) = self.state_writes.postponed_instruction.take() {
            self.on_instruction(instruction);
        } else if let Some(set) =
            self.view.covered_sync_set.filter(|set| self.agent_state.awaits_sync_set_coverage(*set))
        {
            self.change_state(StateWriteReason::Certify, |agent_state| {
                agent_state.record_sync_set_covered(set)
            });
        } else if self.agent_state.latched && self.holds_lease() {
            self.change_state(StateWriteReason::Certify, AgentState::record_renewal_committed);
        } else if let Some(held_on) =
            self.failsafe_host_to_record().filter(|it| *it != self.agent_state.held_on)
        {
            self.change_state(StateWriteReason::Host, |agent_state| agent_state.held_on = held_on);
        } else {
            return self.update_record();
        }
        true
    }

    /// Kills a primary whose successor may be on its way.
    fn kill_superseded_primary(&mut self) {
        let order = self
            .state_writes
            .postponed_instruction
            .as_ref()
            .map(|instruction| &instruction.directive.order);
        if order.is_some_and(requires_killing_primary)
            && self.is_assigned_primary()
            && self.local.running
        {
            self.interrupt_step();
            if self.work.running_step.is_none() {
                self.log(AgentNotice::KillingPrimaryUnrecorded);
                self.launch_step(AgentStep::Kill);
            }
        }
    }
}

fn requires_killing_primary(order: &DesiredRole) -> bool {
    match order {
        DesiredRole::Stop { .. }
        | DesiredRole::Follow { .. }
        | DesiredRole::Detach { .. }
        | DesiredRole::Fetch { .. }
        | DesiredRole::Quarantined => true,
        // A primary that resigns must stop in order. If that takes too long, the leader begins a failover.
        DesiredRole::Wait | DesiredRole::Lead { .. } | DesiredRole::Resign { .. } => false,
    }
}
