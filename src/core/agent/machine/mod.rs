//! The agent's main loop, written as a deterministic state machine that turns events into effects.
//! It performs no I/O. That is left to a *shell*, which is either the real agent or the simulator.
//!
//! ```text
//!  coordinators, fencer, probes ──> event ─┐                   ┌─> effects: run a step, call the
//!                                          ├─> state machine ──┤   fencer, send a message, write
//!  clock, session, fencer state ──> facts ─┘                   └─> the state file, write a log line
//! ```
//!
//! The shell carries out the effects of each call in order. If the last effect is `Store` or
//! `Turn`, the shell must answer it before it delivers any other event.
//!
//! The agent must never act on a promise that is not on disk, because it would forget that promise
//! in a crash (section B of `protocol.md`). So the machine adopts a change to the agent state file
//! only after [`AgentEvent::Stored`] has confirmed the write. The exception is
//! `set_failsafe_latch`, which sets the latch in memory before the write is stored. That is safe
//! because the latch only restricts the primary.
//!
//! - `orders`: replies and instructions from the coordinators, and faults injected by drills.
//! - `state_writes`: writes to the agent state file, and the action that follows each.
//! - `lease_validity`: the lease, quorum confirmations, the fencer's deadline, and the contents of renewals.
//! - `promises`: witness standbys for failsafe mode in lease mode and for a hard RPO; blocking commits.
//! - `restart`: the record that lets failsafe mode or a pause survive a restart of the agent.
//! - `grace`: a deliberate stop of the agent, and the fencer's grace period.
//! - `step_execution`: starting, aborting and retrying steps.
//! - `probe_results`: results of probes, and notifications from the fencer.
//! - `engines`: results of probes for engines other than PostgreSQL.
//! - `halt`: stopping the server for a restore, an upgrade or a host shutdown.
//! - `outside`: choosing the host of an external primary to follow.
//! - `polling`: switching between normal and idle polling.
//! - `outbox`: requests and reports to the coordinators, health status, and the next wake-up.

mod effect;
mod engines;
mod event;
mod facts;
mod grace;
mod halt;
mod lease_validity;
mod orders;
mod outbox;
mod outside;
mod polling;
mod probe_results;
mod promises;
mod restart;
mod state_writes;
mod step_execution;
#[cfg(test)]
pub(crate) mod tests;

pub use effect::{AgentEffect, AgentNotice, StepId, StepInput, StepJob};
pub use engines::EnginePollResult;
pub use event::{AgentEvent, AgentRequestKind, ProbeOutcome, ServerExitKind};
pub use facts::{AgentFacts, FencerFacts, ServerExitRecord, SessionFacts};
pub use outbox::{LocalStatus, LocalStatusSummary};

use super::host_shutdown::ShutdownAction;
use super::messages::Instruction;
use super::{AgentClusterView, AgentState, AgentStep, LocalInstanceState, WritePermission};
use crate::id::{InstanceName, Nonce, Revision, SessionId};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::role::DesiredRole;
use crate::role::observe::ServerRunState;
use crate::time::{ClockReading, Micros};

/// Delay before the agent retries a failed step or a failed write of its state file.
pub const RETRY_DELAY: Micros = Micros::from_ms(100);

/// Parameters that stay constant for the lifetime of one agent process.
#[derive(Clone, Debug)]
pub struct AgentSetup {
    /// Identifies this start of the agent to the coordinators. See the start counter rule (B3).
    pub nonce: Nonce,
    /// Time that the fencer is allowed for killing the server, in milliseconds. See the lease
    /// timing budget rule (C6).
    pub fence_budget_ms: u64,
    /// Interval between status reports to the coordinators while the agent is not idle.
    pub report_interval: Micros,
    /// Identifies this host and the instance's directory on it, or `None` if that is unknown. The
    /// witness fencing rule (K8) uses it to prove that an earlier primary ran on the same host.
    pub host_id: Option<u64>,
}

/// The state machine of one agent process. It receives events, and returns the effects for the
/// agent's I/O layer to carry out.
#[derive(Debug)]
pub struct AgentMachine {
    setup: AgentSetup,
    /// The contents of the agent state file. Only the failsafe latch may be set here before it is
    /// on disk.
    agent_state: AgentState,
    local: LocalInstanceState,
    view: AgentClusterView,
    instruction: Option<Box<Instruction>>,
    session: Option<SessionId>,
    /// The Raft log revision at which the session was granted the primary's lease, or 0 if it holds
    /// no lease.
    grant: Revision,
    state_writes: state_writes::StateWrites,
    lease: lease_validity::AgentLeaseState,
    promised: promises::PromiseTracker,
    failsafe_record_writes: restart::FailsafeRecordWrites,
    grace: grace::ShutdownGrace,
    work: step_execution::StepExecution,
    outbox: outbox::Outbox,
    polling: polling::AgentPollingState,
    cutover: halt::AgentCutoverState,
    drill: orders::DrillFaults,
    outside: outside::ExternalFollowState,
    foreign_streams: super::streams::ForeignStreamTracker,
    /// The clock, session and fencer state that were passed in with the event being handled.
    facts: AgentFacts,
    effects: Vec<AgentEffect>,
}

impl AgentMachine {
    /// Creates the state machine for a new agent process. `agent_state` is the agent state file,
    /// which must already record this start, and `local` is what the agent found on its host.
    pub fn new(
        setup: AgentSetup,
        agent_state: AgentState,
        mut local: LocalInstanceState,
        facts: AgentFacts,
    ) -> Self {
        // If the primary of that epoch ran in failsafe mode on this very host and no server is
        // running now, it must have died with its fencer. That proves it has stopped, under the
        // witness fencing rule (K8).
        let is_here =
            setup.host_id.is_some_and(|host| agent_state.held_on == Some((agent_state.led, host)))
                || is_rule_disabled(Mutant::OwnHostProves) && agent_state.held_on.is_some();
        local.is_exit_proven |= is_here && !local.running;
        let mut machine = Self {
            setup,
            work: step_execution::StepExecution::new(agent_state.stream_names.clone()),
            agent_state,
            local,
            view: AgentClusterView::default(),
            instruction: None,
            session: None,
            grant: Revision(0),
            state_writes: state_writes::StateWrites::default(),
            lease: lease_validity::AgentLeaseState::new(facts.fencer.deadline_number),
            promised: promises::PromiseTracker::new(facts.now),
            failsafe_record_writes: restart::FailsafeRecordWrites::default(),
            grace: grace::ShutdownGrace::default(),
            outbox: outbox::Outbox::new(facts.now),
            polling: polling::AgentPollingState::default(),
            cutover: halt::AgentCutoverState::default(),
            drill: orders::DrillFaults::default(),
            outside: outside::ExternalFollowState::default(),
            foreign_streams: Default::default(),
            facts,
            effects: Vec::new(),
        };
        machine.continue_from_record();
        machine
    }

    /// Handles one event, and returns the effects to carry out in order. `facts` must have been
    /// read after the effects of the previous call were carried out.
    pub fn handle_event(&mut self, event: AgentEvent, facts: AgentFacts) -> Vec<AgentEffect> {
        debug_assert_eq!(self.is_storing(), matches!(event, AgentEvent::Stored(_)), "{event:?}");
        self.facts = facts;
        self.track_possible_commits();
        self.dispatch_event(event);
        // Carrying out an effect may change the facts. So if the event produced any effects,
        // request fresh facts before making further decisions.
        if self.effects.is_empty() {
            self.run_iteration();
        } else {
            self.request_iteration();
        }
        std::mem::take(&mut self.effects)
    }

    fn dispatch_event(&mut self, event: AgentEvent) {
        match event {
            AgentEvent::Tick => {}
            AgentEvent::Stored(result) => self.on_state_stored(result),
            AgentEvent::SessionOpened(id) => self.on_session_opened(id),
            AgentEvent::Attached => self.outbox.on_connected(),
            AgentEvent::Detached => self.outbox.is_attached = false,
            AgentEvent::StartAccepted { accepted_start_count, grant_revision } => {
                self.on_start_accepted(accepted_start_count, grant_revision)
            }
            AgentEvent::AskCommitted { receipt } => self.on_request_committed(receipt),
            AgentEvent::HelloRefused { is_transient, is_quarantined } => {
                self.on_hello_refused(is_transient, is_quarantined);
            }
            AgentEvent::AskRefused => self.outbox.has_reported_wal_end = false,
            AgentEvent::Instructed(instruction) => self.on_instruction(instruction),
            AgentEvent::Called if self.poll_mode().idle_polling_interval().is_some() => {
                self.outbox.report_now()
            }
            AgentEvent::Called => {}
            AgentEvent::ServerEnded(end) => self.handle_server_exit(end),
            AgentEvent::ServerCrashed { at } => self.handle_server_crash(at),
            AgentEvent::AgentStops => self.on_stop_requested(),
            AgentEvent::HostStops => self.on_host_shutdown(),
            AgentEvent::StepEnded(id, result) => self.handle_step_result(id, result),
            AgentEvent::Inspected(found) => self.handle_inspection_result(found),
            AgentEvent::CutoverWorked { drained, report } => {
                self.cutover.record_progress(drained, report)
            }
            AgentEvent::SiteFound(news) => self.report_site(news),
            AgentEvent::Verified(report) => self.outbox.verify_report = Some(report),
            AgentEvent::Probed(outcome) => self.handle_probe_result(outcome),
        }
    }

    /// Runs one iteration of the main loop: updates the agent state file, decides whether the
    /// primary may accept writes, starts the next step, and reports to the coordinators.
    fn run_iteration(&mut self) {
        if self.host_shutdown_action() == Some(ShutdownAction::Go) {
            self.interrupt_step();
            return self.emit(AgentEffect::Exit);
        }
        self.latch_on_refused_renewal();
        if self.store_outstanding_change() {
            return self.request_iteration();
        }
        self.update_write_deadline();
        self.update_renewal_rate();
        self.update_renewal_report();
        self.update_halt();
        self.expire_replication_cut();
        self.update_rpo_lag();
        self.rename_streams();
        self.choose_external_source();
        self.begin_steps();
        self.track_sync_set_change();
        if self.is_storing() {
            return;
        }
        self.update_test_commits();
        self.update_async_test_commits();
        self.update_switchover_checkpoint();
        self.report_cutover();
        self.report_verification();
        self.reload_if_requested();
        self.skip_program_standby_work();
        self.report_wal_end();
        self.update_local_status();
        self.update_poll_mode();
        self.send_observation_if_due();
        self.schedule_next_iteration();
    }

    fn request_iteration(&mut self) {
        if !self.is_storing() {
            self.emit(AgentEffect::Turn);
        }
    }

    fn emit(&mut self, effect: AgentEffect) {
        debug_assert!(!self.is_storing(), "{effect:?} follows a write of the notebook");
        self.effects.push(effect);
    }

    fn log(&mut self, notice: AgentNotice) {
        self.emit(AgentEffect::Log(notice));
    }

    fn now(&self) -> ClockReading {
        self.facts.now
    }

    /// Returns true if the time `at` has been reached, or if `at` is `None`.
    fn is_time_reached(&self, at: Option<ClockReading>) -> bool {
        at.is_none_or(|at| !self.now().is_before(at))
    }

    /// Returns the name of this agent's instance.
    pub fn instance_name(&self) -> &InstanceName {
        &self.local.instance_name
    }

    /// Returns the current contents of the agent state file.
    pub fn agent_state(&self) -> &AgentState {
        &self.agent_state
    }

    /// Returns what the agent knows about its local database server.
    pub fn local_state(&self) -> &LocalInstanceState {
        &self.local
    }

    /// Returns the current instruction from the coordinators, or `None` if this agent process has
    /// not received one yet.
    pub fn instruction(&self) -> Option<&Instruction> {
        self.instruction.as_deref()
    }

    /// Returns the Raft log revision at which the session was granted the primary's lease, or 0 if
    /// it holds none. The caller reads [`SessionFacts`] for this grant.
    pub fn lease_grant_revision(&self) -> Revision {
        self.grant
    }

    /// Returns the primary's permission to accept writes: its lease and its newest quorum
    /// confirmation.
    pub fn write_permission(&self) -> WritePermission {
        self.lease.write_permission
    }

    /// Returns the step that is running, if any.
    pub fn running_step(&self) -> Option<(StepId, &AgentStep)> {
        self.work.running_step.as_ref().map(|(id, step)| (*id, step))
    }

    /// Returns the other instances whose reachability this agent should probe.
    ///
    /// While replication is failing, this is every other instance, so that the Raft leader learns
    /// whether a different primary could reach enough standbys.
    pub fn peers_to_probe(&self) -> Vec<&crate::spec::InstanceSpec> {
        /// How long the upstream must be silent before a standby probes all other instances. If the
        /// primary is dead, the failover has begun by then, so the extra probes cannot delay the
        /// promotion.
        const UPSTREAM_SILENCE_MS: u64 = 1_200;
        let Some(instruction) = self.instruction() else { return Vec::new() };
        let is_cut_off = match (self.order(), self.local.run_state()) {
            (Some(DesiredRole::Lead { set }), ServerRunState::Primary) => {
                let streams = self.local.last_poll.iter().flat_map(|(seen, _)| &seen.senders);
                streams.filter(|it| it.is_streaming).count() < set.k as usize
            }
            (Some(DesiredRole::Follow { .. }), ServerRunState::Standby) => self
                .facts
                .upstream_answered_ms
                .map_or(!self.local.is_streaming(), |ms| ms > UPSTREAM_SILENCE_MS),
            _ => false,
        };
        match is_cut_off && instruction.promoted && instruction.sync_set.is_some() {
            true => instruction
                .spec
                .instances
                .iter()
                .filter(|one| one.name != *self.instance_name())
                .collect(),
            false => instruction.peers_to_probe(self.instance_name()).collect(),
        }
    }

    /// Returns true if the coordinators have assigned the primary role to this instance. It may not
    /// have been promoted yet.
    pub fn is_assigned_primary(&self) -> bool {
        matches!(self.order(), Some(DesiredRole::Lead { .. }))
    }

    /// Returns true if this instance is the primary of one half of an active-active pair, and is
    /// ready to do that site's work. It must first have committed in the current epoch, because
    /// until then a successful commit proves nothing about the synchronous standbys.
    pub fn is_ready_site_primary(&self) -> bool {
        self.is_assigned_primary()
            && self.local.run_state() == ServerRunState::Primary
            && self.local.sync_set_in_effect.is_some()
            && self.instruction().is_some_and(|instruction| {
                instruction.site.is_some() && self.local.written_epoch >= instruction.epoch
            })
    }

    fn order(&self) -> Option<&DesiredRole> {
        self.agent_state.directive.as_ref().map(|directive| &directive.order)
    }
}
