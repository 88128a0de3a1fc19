//! Writes changes to the agent state file. The state machine requests each write, and continues
//! with the action that depends on it only after the write is confirmed.
//!
//! If a new desired role cannot be written, the agent postpones it. Otherwise the agent could make
//! a promise, restart, and forget that promise (section B of `protocol.md`). The one exception is
//! killing a primary, which promises nothing and therefore needs no write.

use super::{AgentEffect, AgentMachine, AgentNotice, RETRY_DELAY};
use crate::agent::agent_state::DirectiveOutcome;
use crate::agent::messages::Instruction;
use crate::agent::{AgentState, AgentStep};
use crate::id::{Epoch, Revision};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::role::DesiredRole;
use crate::time::ClockReading;

/// The writes of the agent state file that are in progress or still outstanding.
#[derive(Debug, Default)]
pub(super) struct StateWrites {
    /// The new contents of the agent state file that are being written, and the reason for the
    /// write.
    pending: Option<(AgentState, StateWriteReason)>,
    /// An instruction from the coordinators that is postponed because the agent state file could
    /// not be written.
    postponed_instruction: Option<Box<Instruction>>,
    /// True if the failsafe latch is set in memory, and its write to disk has not been requested
    /// yet.
    must_store_latch: bool,
    /// After a failed write, the time before which [`AgentMachine::store_outstanding_change`] does
    /// not retry.
    retry_at: Option<ClockReading>,
}

/// The reason for a write of the agent state file. It determines what happens after the write
/// succeeds or fails.
#[derive(Debug)]
pub(super) enum StateWriteReason {
    Start {
        mark: Revision,
    },
    Directive(Box<Instruction>, DirectiveOutcome),
    Latch,
    /// Quorum confirmations may count again, because the failsafe latch is cleared or commits are
    /// protected by synchronous standbys again.
    Certify,
    Promise(AgentStep),
    Lead,
    /// The write records on which host a primary without witness standbys runs, so that the same
    /// host can later prove that the primary has stopped.
    Host,
    /// The write updates the record from which the next agent process continues. See the failsafe
    /// state persistence rule (K10).
    HoldRecord,
}

impl AgentMachine {
    pub(super) fn is_storing(&self) -> bool {
        self.state_writes.pending.is_some()
    }

    /// Requests a write of `agent_state` to the agent state file. If nothing has changed, the write
    /// is skipped and the follow-up action runs at once. Writes for the failsafe latch and the
    /// failsafe record are never skipped, because the file may differ from memory.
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
            StateWriteReason::Directive(instruction, outcome) => {
                // Drop a postponed instruction that is not newer than this one. Retrying it later
                // would undo this one.
                self.state_writes.postponed_instruction.take_if(|postponed| {
                    postponed.directive.number() <= instruction.directive.number()
                });
                self.apply_instruction(instruction, outcome);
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
        let retry_at = Some(self.now().plus(RETRY_DELAY));
        self.state_writes.retry_at = retry_at;
        if matches!(purpose, StateWriteReason::Promise(_) | StateWriteReason::Lead) {
            self.work.next_step_at = retry_at;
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

    /// Sets the failsafe latch (K2), so that no new quorum confirmation lets this primary accept
    /// writes. The next iteration of the main loop writes the latch to disk before it decides
    /// anything else.
    pub(super) fn set_failsafe_latch(&mut self, why: &'static str) {
        if !self.agent_state.latched && !is_rule_disabled(Mutant::CertificatesLatched) {
            self.log(AgentNotice::Latched(why));
            self.agent_state.latch_failsafe_off();
            self.state_writes.must_store_latch = true;
        }
    }

    /// Starts the next outstanding write of the agent state file. Returns true if there was a
    /// change to store.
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
        } else if let Some(set) = self.view.covered_sync_set
            && self.agent_state.awaits_sync_set_coverage(set)
        {
            self.change_state(StateWriteReason::Certify, |agent_state| {
                agent_state.record_sync_set_covered(set)
            });
        } else if self.agent_state.latched && self.holds_lease() {
            self.change_state(StateWriteReason::Certify, AgentState::record_renewal_committed);
        } else if let Some(held_on) = self.failsafe_host_to_record()
            && held_on != self.agent_state.held_on
        {
            self.change_state(StateWriteReason::Host, |agent_state| agent_state.held_on = held_on);
        } else {
            return self.update_record();
        }
        true
    }

    /// Kills the primary if a postponed instruction requires it to stop. Another instance may be
    /// about to be promoted, so this cannot wait for the state file to become writable.
    fn kill_superseded_primary(&mut self) {
        let Some(postponed) = &self.state_writes.postponed_instruction else { return };
        if requires_killing_primary(&postponed.directive.order)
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
        // A primary that steps down for a switchover must shut down cleanly, so it is not killed
        // here. If that takes too long, the Raft leader starts a failover.
        DesiredRole::Wait | DesiredRole::Lead { .. } | DesiredRole::Resign { .. } => false,
    }
}
