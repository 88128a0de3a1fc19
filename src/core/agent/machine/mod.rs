//! The agent's loop, as a pure function from events to effects. The real agent and the simulator both drive
//! it.
//!
//! ```text
//!  nodes, fencer, probes ──> Event ─┐                ┌─> Effect ──> steps, fencer, nodes, disk, log
//!  clock, session, fencer ─> Facts ─┴─> Machine::on ─┤
//!                             ▲                      └─> the last effect may be Store or Turn:
//!                             └───────────────────────── the shell answers it before any other event
//! ```
//!
//! The shell carries out the effects of one call in their order. The machine must never act on a promise
//! that is not on disk (protocol.md B), so it changes its notebook only after [`Event::Stored`].
//!
//! | file | what it decides |
//! |---|---|
//! | `orders` | answers and instructions of the nodes, the faults of drills |
//! | `notes` | which changes of the notebook are stored, and what follows each |
//! | `rights` | lease, certificates, the fencer's deadline, the contents of renewals |
//! | `promises` | the witnesses of a hold in lease mode and of a hard RPO, and when commits wait |
//! | `restart` | the record by which a hold or a pause survives a restart of the agent |
//! | `grace` | a deliberate stop of the agent, and the fencer's grace period |
//! | `work` | when a step begins, is aborted, or is tried again |
//! | `senses` | the consequences of probes, and of the fencer's news |
//! | `engines` | the same for other engines than PostgreSQL |
//! | `halt` | cutovers, and the shutdown of the host |
//! | `outside` | the host of an outside primary that the instance follows |
//! | `tempo` | when the agent rests, and when it wakes |
//! | `outbox` | asks, observations, the page for health checks, the next turn |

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
pub use event::{AgentEvent, ProbeOutcome, RequestTopic, ServerEnd};
pub use facts::{AgentFacts, FencerFacts, ServerExitRecord, SessionFacts};
pub use outbox::{LocalStatus, LocalStatusSummary};

use super::host_shutdown::ShutdownAction;
use super::messages::Instruction;
use super::{AgentState, AgentStep, LocalInstanceState, LogView, WritePermission};
use crate::id::{InstanceName, Nonce, Revision, SessionId};
use crate::mutant::{Mutant, leaves_out};
use crate::role::DesiredRole;
use crate::role::observe::ServerRunState;
use crate::time::{ClockReading, Micros};

/// A step or a write of the notebook that failed is tried again after this long.
pub const RETRY_DELAY: Micros = Micros::from_ms(100);

/// The constants of one start of the agent.
#[derive(Clone, Debug)]
pub struct AgentSetup {
    /// Names this start (B).
    pub nonce: Nonce,
    /// The time that the fencer may take to kill the server (C6).
    pub fence_budget_ms: u64,
    /// The time between two observations while something happens.
    pub report_interval: Micros,
    /// Names this host and the instance's directory on it; `None`: unknown (K8).
    pub host_id: Option<u64>,
}

/// One start of an agent.
#[derive(Debug)]
pub struct AgentMachine {
    setup: AgentSetup,
    /// As it is on disk. Only the latch may be ahead of the disk.
    agent_state: AgentState,
    local: LocalInstanceState,
    view: LogView,
    instruction: Option<Box<Instruction>>,
    session: Option<SessionId>,
    /// The mark under which the session holds the role; 0: it holds none.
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
    foreign_streams: super::streams::ForeignStreams,
    /// Of the present call.
    facts: AgentFacts,
    effects: Vec<AgentEffect>,
}

impl AgentMachine {
    /// An agent that has stored its start in `book`, and has found `local` on its host.
    pub fn new(
        setup: AgentSetup,
        agent_state: AgentState,
        mut local: LocalInstanceState,
        facts: AgentFacts,
    ) -> Self {
        // K8: the server of that epoch ran on this host, and has ended with its fencer.
        let is_here =
            setup.host_id.is_some_and(|host| agent_state.held_on == Some((agent_state.led, host)))
                || leaves_out(Mutant::OwnHostProves) && agent_state.held_on.is_some();
        local.is_exit_proven |= is_here && !local.running;
        let mut machine = Self {
            setup,
            work: step_execution::StepExecution::new(agent_state.stream_names.clone()),
            agent_state,
            local,
            view: LogView::default(),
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

    /// Takes one event, with facts that were read after the effects of the last call.
    pub fn handle_event(&mut self, event: AgentEvent, facts: AgentFacts) -> Vec<AgentEffect> {
        debug_assert_eq!(self.is_storing(), matches!(event, AgentEvent::Stored(_)), "{event:?}");
        self.facts = facts;
        self.track_possible_commits();
        self.dispatch_event(event);
        // An effect may change the facts, and a turn must not go by the old ones.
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

    /// Brings the notebook up to date, judges the right to serve, begins the next step, and reports.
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

    /// Whether `at` has come. No time has always come.
    fn is_time_reached(&self, at: Option<ClockReading>) -> bool {
        at.is_none_or(|at| !self.now().is_before(at))
    }

    /// This instance.
    pub fn me(&self) -> &InstanceName {
        &self.local.instance_name
    }

    /// The notebook in force.
    pub fn agent_state(&self) -> &AgentState {
        &self.agent_state
    }

    /// The agent's knowledge of its database.
    pub fn local(&self) -> &LocalInstanceState {
        &self.local
    }

    /// The instruction in force.
    pub fn instruction(&self) -> Option<&Instruction> {
        self.instruction.as_deref()
    }

    /// The mark for which the shell reads [`SessionFacts`].
    pub fn grant(&self) -> Revision {
        self.grant
    }

    /// The lease and the newest certificate.
    pub fn write_permission(&self) -> WritePermission {
        self.lease.write_permission
    }

    /// The step that runs.
    pub fn running_step(&self) -> Option<(StepId, &AgentStep)> {
        self.work.running_step.as_ref().map(|(id, step)| (*id, step))
    }

    /// The instances to probe. While replication has failed for a while these are all others, so that the
    /// leader learns whether another primary would have standbys.
    pub fn peers_to_probe(&self) -> Vec<&crate::spec::InstanceSpec> {
        /// A failover for a dead primary has begun by then, and no probe delays its promotion.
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
            true => {
                instruction.spec.instances.iter().filter(|one| one.name != *self.me()).collect()
            }
            false => instruction.peers_to_probe(self.me()).collect(),
        }
    }

    /// Whether the directive in force makes this instance the primary.
    pub fn is_assigned_primary(&self) -> bool {
        matches!(self.order(), Some(DesiredRole::Lead { .. }))
    }

    /// Whether this primary may work for its site. Before its first commit under the present epoch, a commit
    /// that returns proves nothing.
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
