//! Runs the steps that bring an instance to its desired role, such as starting, promoting or
//! cloning it.
//!
//! Only one step runs at a time. This module chooses the next step, passes it to the agent's I/O
//! layer, and applies the result when the step ends. It also delays retries after failures, and
//! aborts long steps when the desired role changes. A promotion or the start of a primary begins
//! only with a valid lease, whose end becomes the fencer's deadline.

use super::state_writes::StateWriteReason;
use super::{
    AgentEffect, AgentMachine, AgentNotice, AgentRequestKind, RETRY_DELAY, StepId, StepInput,
    StepJob,
};
use crate::agent::StepResult;
use crate::agent::backoff::FailoverBackoff;
use crate::agent::engines::{PromoteCalls, StepInputs};
use crate::agent::messages::AgentLogRequest;
use crate::agent::streams::ReplicationStreamNames;
use crate::agent::{AgentStep, DataDirContents, ExternalFollowAction, STREAM_SILENT_MS};
use crate::id::{Epoch, InstanceName, Revision};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::role::condition::ConditionKind;
use crate::role::{DesiredRole, MaintenanceKind};
use crate::spec::EngineKind;
use crate::time::{ClockReading, Micros};

/// Maximum number of steps in one run of the state machine. No desired role needs more consecutive
/// steps that complete immediately.
const MAX_STEPS_PER_TICK: usize = 4;
/// Number of consecutive failures beyond which a step is retried at a longer interval.
const MAX_FAST_RETRIES: u32 = 50;
const SLOW_RETRY_INTERVAL: Micros = Micros::from_ms(2_000);
/// Base of the exponential backoff for failed clones. The first retry waits twice this long, which
/// is short because the source of a new service may simply be starting. A clone puts load on its
/// source, so each further failure doubles the delay, up to about a minute.
const CLONE_BACKOFF_BASE: Micros = Micros::from_ms(125);
const MAX_CLONE_BACKOFF_DOUBLINGS: u32 = 9;
/// The upstream server counts as reachable if it answered a probe less than this many milliseconds
/// ago.
const UPSTREAM_REACHABLE_WITHIN_MS: u64 = 1_000;
/// Number of consecutive starts in which the server exits before answering a query, after which the
/// agent treats this as a crash loop.
const CRASH_LOOP_THRESHOLD: u32 = 3;
/// Number of consecutive failures of a start step (for example, because the port is in use) after
/// which the agent raises the `StartsFail` condition. Fewer failures may only mean that the
/// start came too early.
const START_ERROR_THRESHOLD: u32 = 10;
/// Delay before each further start in a crash loop. Starts are expensive, because after a crash
/// PostgreSQL syncs the whole data directory.
const CRASH_LOOP_RESTART_DELAY: Micros = Micros::from_ms(2_000);

/// The step that the agent is running, and the failure history that delays the next one.
#[derive(Debug, Default)]
pub(super) struct StepExecution {
    pub running_step: Option<(StepId, AgentStep)>,
    last_step_id: StepId,
    /// True while the agent is inspecting the data directory. No step begins during that time.
    is_inspecting: bool,
    /// True if the last step is a promotion that has not reported success, so the server may or may
    /// not have been promoted.
    pub may_be_promoted: bool,
    promote_calls: PromoteCalls,
    backoff: FailoverBackoff,
    /// Number of consecutive step failures.
    pub failure_count: u32,
    /// Number of consecutive starts in which the server exited by itself before it answered a
    /// query.
    failed_start_count: u32,
    /// True if the `StartsFail` condition was raised because the start step failed, rather
    /// than because the server kept exiting.
    is_start_step_failing: bool,
    /// True if the last server exited without a clean shutdown.
    pub has_died: bool,
    /// Earliest time at which the next step may begin. `None` means immediately.
    pub next_step_at: Option<ClockReading>,
    /// When the last step ended.
    pub last_step_ended_at: ClockReading,
    /// When the current desired role arrived from the coordinators.
    pub directive_received_at: ClockReading,
    /// The id and kind of the maintenance (restart, reload or reinit) that was requested when the
    /// step began.
    requested_maintenance: Option<(Revision, MaintenanceKind)>,
    /// True if the agent has stopped the server in order to restart it.
    has_stopped_for_restart: bool,
    /// The replication stream names that steps use. They are updated from the agent state file only
    /// between two steps.
    stream_names: ReplicationStreamNames,
    /// The switchover for which the agent has requested a checkpoint, if any.
    checkpoint_switchover: Option<Revision>,
}

impl StepExecution {
    pub fn new(stream_names: ReplicationStreamNames) -> Self {
        Self { stream_names, ..Self::default() }
    }

    pub fn is_idle(&self) -> bool {
        self.running_step.is_none() && !self.is_inspecting
    }
}

impl AgentMachine {
    pub(super) fn begin_steps(&mut self) {
        self.view.upstream_answers =
            matches!(self.view.external_source_action, ExternalFollowAction::Follow(_))
                || self
                    .facts
                    .upstream_answered_ms
                    .is_some_and(|ms| ms < UPSTREAM_REACHABLE_WITHIN_MS);
        self.update_relay_choice();
        for _ in 0..MAX_STEPS_PER_TICK {
            if !self.work.is_idle() || !self.is_time_reached(self.work.next_step_at) {
                return;
            }
            let step = self.choose_step();
            let is_immediate = matches!(
                step,
                AgentStep::StorePromise(_) | AgentStep::NoteLead(_) | AgentStep::ConfirmSet(_)
            );
            self.dispatch_step(step);
            if !is_immediate || self.is_storing() {
                return;
            }
        }
    }

    fn choose_step(&mut self) -> AgentStep {
        let agent_state = &self.agent_state;
        let local = &self.local;
        let now = self.now();
        let world = &local.snapshot(&self.view, now);
        let directive_age = now.since(self.work.directive_received_at);
        let step = StepInputs {
            agent_state,
            local,
            world,
            directive_age,
            promote_calls: self.work.promote_calls,
        }
        .next_step();
        self.work.backoff.update_failure_counts(agent_state.directive_number().epoch, world, now);
        match agent_state.directive.as_ref().filter(|_| local.engine == EngineKind::Postgres) {
            Some(directive) => self.work.backoff.defer_slow_standby_kill(
                step,
                (directive, directive_age),
                world,
                now,
            ),
            None => step,
        }
    }

    /// Decides whether this standby uses the cascading standby (relay) that the coordinators
    /// assigned to it.
    ///
    /// The relay is used only while the primary also answers probes. A relay keeps its streams
    /// alive while its region is cut off from the primary, so a standby behind it would otherwise
    /// appear to be up to date.
    fn update_relay_choice(&mut self) {
        let is_reachable = self.facts.upstream_answered_ms.is_some_and(|ms| ms < STREAM_SILENT_MS);
        let assigned_relay = match self.instruction() {
            Some(instruction) if is_reachable => {
                instruction.relays.get(self.instance_name()).cloned()
            }
            _ => None,
        };
        let now = self.facts.now;
        let is_streamless = self.local.is_streamless(now);
        self.local.relay.update(assigned_relay, self.local.running, is_streamless, now);
    }

    fn dispatch_step(&mut self, step: AgentStep) {
        if !matches!(step, AgentStep::Rest | AgentStep::Stuck(_)) {
            self.log(AgentNotice::StepChosen(step.clone()));
        }
        match step {
            AgentStep::Rest => self.local.activity.clear(),
            AgentStep::Stuck(why) => why.clone_into(&mut self.local.activity),
            // A driver-managed server can lose its data after acknowledging a fence, so replace the
            // stored promise even if its position is lower. With a stale position, the instance
            // could be granted the primary role and then fail the promotion position check (N3).
            AgentStep::StorePromise(ref promise) if self.local.engine == EngineKind::Driver => {
                let promise = Some(promise.clone());
                self.view.committed_fence_ack = None;
                self.change_state(StateWriteReason::Promise(step), |state| state.promise = promise);
            }
            AgentStep::StorePromise(ref promise) => {
                let promise = promise.clone();
                self.change_state(StateWriteReason::Promise(step), |state| {
                    _ = state.record_fence_promise(promise)
                });
            }
            AgentStep::SendReceipt => self.send_receipt(),
            AgentStep::NoteLead(epoch) => {
                self.work.promote_calls = PromoteCalls::for_epoch(epoch);
                self.change_state(StateWriteReason::Lead, |state| state.led = epoch);
            }
            // Forget that this set of synchronous standbys was configured. The next step then sets
            // `synchronous_standby_names` again, and returns once the setting is in effect.
            AgentStep::ConfirmSet(set) => {
                _ = self.local.loaded_sync_set.take_if(|names| *names == set)
            }
            AgentStep::ReportCovered(set) => {
                self.send_request(
                    AgentRequestKind::Covered,
                    AgentLogRequest::Covered { epoch: self.agent_state.led, set },
                );
            }
            AgentStep::ReportHistory(epoch, name) => {
                self.send_request(AgentRequestKind::Promoted, AgentLogRequest::History(epoch, name))
            }
            AgentStep::ReportPromoted(epoch) => self.report_promotion(epoch),
            step => self.launch_step(step),
        }
    }

    fn report_promotion(&mut self, epoch: Epoch) {
        let at = self.local.flushed_wal_position().unwrap_or_default();
        let timeline = at.timeline;
        // When the same promotion is reported again, repeat the LSN of the first report, even
        // though the WAL has grown since.
        let switch = match self.outbox.pending_request(AgentRequestKind::Promoted) {
            Some(AgentLogRequest::Promoted {
                epoch: sent_epoch,
                timeline: sent_timeline,
                switch,
            }) if *sent_epoch == epoch && *sent_timeline == timeline => *switch,
            _ => at.end,
        };
        self.send_request(
            AgentRequestKind::Promoted,
            AgentLogRequest::Promoted { epoch, timeline, switch },
        );
    }

    /// Passes `step` to the agent's I/O layer. A promotion or the start of a primary is skipped
    /// unless the lease is valid, and carries the end of the lease as the fencer's deadline.
    pub(super) fn launch_step(&mut self, step: AgentStep) {
        let fencer_deadline = match (&step, self.lease.write_permission.lease) {
            (AgentStep::StartPrimary, None) if is_rule_disabled(Mutant::ProgramConfirmed) => None,
            (AgentStep::StartPrimary | AgentStep::Promote(_), None) => return,
            (AgentStep::StartPrimary | AgentStep::Promote(_), Some(until)) => {
                Some(self.next_fencer_deadline(until))
            }
            _ => None,
        };
        // A standby that is streaming from its upstream already satisfies the timeline divergence
        // rule (D16), so its restart needs no new timeline comparison.
        if matches!(step, AgentStep::Restart(_)) && self.local.streams_from_upstream(&self.view) {
            self.local.diverged = Some(false);
        }
        self.local.record_step_begun(&step);
        let has_permit = self.instruction().is_some_and(|instruction| instruction.has_permit);
        let input = StepInput {
            max_wal_epoch: match is_rule_disabled(Mutant::EndCarriesDirective) {
                true => self.agent_state.led,
                false => self.agent_state.max_possible_wal_epoch(),
            },
            sync_commit_enforcement: self.local.required_lockout(&self.view),
            stream_names: self.work.stream_names.clone(),
            failure_count: self.work.failure_count,
            failed_grant_count: self.work.backoff.failed_promotion_count(),
            has_died: self.work.has_died,
            needs_upstream: !has_permit || self.local.diverged != Some(false),
            are_starts_failing: self.work.failed_start_count >= CRASH_LOOP_THRESHOLD,
            checkpointed_at: self.local.prepared_switchover.map(|(_, at)| at),
        };
        let stopped_for = self.stopped_for_maintenance();
        let work = &mut self.work;
        work.requested_maintenance = self.view.maintenance_task.or(stopped_for);
        work.has_stopped_for_restart =
            matches!(step, AgentStep::Restart(_) | AgentStep::RestartPrimary)
                || stopped_for.is_some();
        work.may_be_promoted = matches!(step, AgentStep::Promote(_));
        if work.may_be_promoted {
            work.promote_calls.record_attempt();
        }
        work.has_died &= !matches!(step, AgentStep::StartStandby(_));
        work.last_step_id.0 += 1;
        let id = work.last_step_id;
        work.running_step = Some((id, step.clone()));
        self.emit(AgentEffect::Begin(Box::new(StepJob { id, step, fencer_deadline, input })));
    }

    /// Returns the maintenance request for which the agent has stopped the server, while the server
    /// is down. The restart thus still counts for that request if its disruption permit ends after
    /// the stop.
    fn stopped_for_maintenance(&self) -> Option<(Revision, MaintenanceKind)> {
        self.work
            .requested_maintenance
            .filter(|_| !self.local.running && self.work.has_stopped_for_restart)
    }

    /// Aborts the running step, if it is one of the long steps that a change of the desired role
    /// should not wait for.
    pub(super) fn interrupt_step(&mut self) {
        let run = self.local.run_state();
        let Some((_, step)) =
            self.work.running_step.take_if(|(_, step)| step.is_interruptible(run))
        else {
            return;
        };
        self.emit(AgentEffect::Abort);
        self.local.rebuilding = false;
        if step.rebuilds_data() {
            self.set_condition(ConditionKind::Copying, None);
            self.inspect_data_dir();
        }
        self.log(AgentNotice::StepAborted(step));
    }

    /// Requests an inspection of the data directory before the next step, because an aborted or
    /// failed step may have left it partly changed.
    pub(super) fn inspect_data_dir(&mut self) {
        self.work.is_inspecting = true;
        self.emit(AgentEffect::Inspect);
    }

    pub(super) fn handle_inspection_result(&mut self, found: DataDirContents) {
        self.work.is_inspecting = false;
        if !self.local.running {
            self.local.record_data_directory(found);
        }
    }

    pub(super) fn handle_step_result(&mut self, id: StepId, result: Result<StepResult, String>) {
        let Some((_, step)) = self.work.running_step.take_if(|(busy, _)| *busy == id) else {
            return;
        };
        self.local.record_step_ended(&step);
        self.work.last_step_ended_at = self.now();
        match result {
            Ok(StepResult::PromotionNotSent(error)) => {
                self.work.promote_calls.record_not_sent();
                self.handle_step_failure(step, error);
            }
            Ok(done) => self.handle_step_success(step, done),
            Err(error) => self.handle_step_failure(step, error),
        }
        self.emit(AgentEffect::PollServer);
        self.outbox.report_now();
    }

    fn handle_step_success(&mut self, step: AgentStep, done: StepResult) {
        self.log(AgentNotice::StepDone(step.clone()));
        self.work.failure_count = 0;
        self.work.may_be_promoted = false;
        self.local.problem.clear();
        if step.starts_server() && std::mem::take(&mut self.work.is_start_step_failing) {
            self.set_condition(ConditionKind::StartsFail, None);
        }
        if self.local.is_unhealthy {
            self.handle_unexpected_exit();
        }
        self.local.apply_step_result(done);
        if step.rebuilds_data() && self.view.external_source_action != ExternalFollowAction::None {
            // Report the new clone again: a takeover from an external primary needs the identity of
            // its data in the Raft log.
            self.outbox.has_reported_wal_end = false;
            self.outside.clone_count += 1;
        }
        self.local.record_maintenance_done(&step, self.work.requested_maintenance);
        if step.stops_server() && !is_rule_disabled(Mutant::RenewalAfterStop) {
            self.drop_write_permission();
        }
        if step == AgentStep::Close {
            self.disarm_if_allowed();
        }
    }

    fn handle_step_failure(&mut self, step: AgentStep, error: String) {
        let is_repeated = std::mem::replace(&mut self.local.problem, error.clone()) == error;
        let count = self.work.failure_count.saturating_add(1);
        let pause = match step {
            AgentStep::Clone(_) => {
                Micros(CLONE_BACKOFF_BASE.0 << count.min(MAX_CLONE_BACKOFF_DOUBLINGS))
            }
            _ if count > MAX_FAST_RETRIES => SLOW_RETRY_INTERVAL,
            _ => RETRY_DELAY,
        };
        self.work.failure_count = count;
        self.work.next_step_at = Some(self.now().plus(pause));
        if step.starts_server() && count >= START_ERROR_THRESHOLD {
            self.work.is_start_step_failing = true;
            self.set_condition(ConditionKind::StartsFail, Some(error.clone()));
        }
        self.local.record_step_failed(&step, self.facts.fencer.is_busy);
        if !self.local.running && !step.stops_server() {
            self.inspect_data_dir();
        }
        self.log(AgentNotice::StepFailed { step, error, is_repeated });
    }

    /// Handles a server exit that no step, fencer deadline or operator caused. Counts failed
    /// starts, and delays the restart where needed.
    pub(super) fn handle_unexpected_exit(&mut self) {
        // Delay the restart by one tick. An agent that leaves idle polling renews its lease
        // immediately, so it could restart the primary before the Raft leader has checked on the
        // service. Clients would then wait for crash recovery instead of a failover.
        let uses_idle_polling =
            self.instruction().is_some_and(|instruction| instruction.idle_polling_interval_ms > 0);
        if (uses_idle_polling || self.local.engine == EngineKind::Exec)
            && self.is_assigned_primary()
            && self.local.last_poll.is_some()
        {
            self.work.next_step_at =
                Some(self.now().plus(crate::agent::idle_polling::TICK_INTERVAL));
        }
        if self.local.last_poll.is_none() {
            self.work.failed_start_count = self.work.failed_start_count.saturating_add(1);
        }
        if self.work.failed_start_count >= CRASH_LOOP_THRESHOLD {
            self.work.next_step_at = Some(self.now().plus(CRASH_LOOP_RESTART_DELAY));
        }
    }

    /// Resets the count of failed starts, because the server has answered a query.
    pub(super) fn reset_failed_starts(&mut self) {
        if std::mem::take(&mut self.work.failed_start_count) >= CRASH_LOOP_THRESHOLD {
            self.set_condition(ConditionKind::StartsFail, None);
        }
    }

    /// Switches to the replication stream names in the agent state file, under the replication
    /// stream identity rule (D18).
    ///
    /// A running step keeps the names that it began with, so the change waits until that step ends.
    /// A step that waits for standbys under their former names is aborted.
    pub(super) fn rename_streams(&mut self) {
        let old_names = &self.work.stream_names;
        let new_names = &self.agent_state.stream_names;
        if old_names == new_names {
            return;
        }
        let is_renamed =
            |instance: &InstanceName| old_names.name_of(instance) != new_names.name_of(instance);
        let is_sync_standby_renamed = match self.order() {
            Some(DesiredRole::Lead { set }) => set.members.iter().any(is_renamed),
            _ => false,
        };
        let is_self_renamed = is_renamed(self.instance_name());
        if is_sync_standby_renamed
            && matches!(
                self.running_step(),
                Some((_, AgentStep::SetNames(_) | AgentStep::WriteEpoch(_)))
            )
        {
            self.interrupt_step();
        }
        if self.work.running_step.is_none() {
            self.local.record_stream_names_changed(is_self_renamed, is_sync_standby_renamed);
            self.work.stream_names = self.agent_state.stream_names.clone();
        }
    }

    /// Starts or cancels the checkpoint that prepares the primary for an announced switchover. The
    /// checkpoint runs concurrently with steps, so that it never delays a change of role.
    pub(super) fn update_switchover_checkpoint(&mut self) {
        let switchover =
            self.instruction().and_then(|instruction| instruction.switchover_to_prepare);
        if self.local.record_switchover_announcement(switchover, self.facts.now) {
            self.outbox.report_now();
        }
        // Skip the checkpoint on a full disk, where it would crash the server.
        let has_free_space = !self.local.conditions.has(ConditionKind::DiskFull);
        let desired = self
            .local
            .announced_switchover
            .filter(|_| has_free_space)
            .map(|(operation, _)| operation);
        if std::mem::replace(&mut self.work.checkpoint_switchover, desired) != desired {
            self.emit(AgentEffect::Checkpoint(desired));
        }
    }

    /// Returns true if the agent may restart itself to replace an idle fencer of an outdated
    /// version. This is allowed only during a restart that an operator requested.
    ///
    /// A new fencer cannot continue the lease, under the agent takeover rule (E2), so a primary
    /// with standbys keeps its fencer. The agent also does not restart during a host shutdown,
    /// because it would forget that the host is shutting down.
    pub fn may_replace_fencer(&self) -> bool {
        if self.host_shutdown_action().is_some() {
            return false;
        }
        let Some(instruction) = self.instruction() else { return false };
        let task = instruction.maintenance_task.or(self.stopped_for_maintenance());
        let is_restarting = matches!(task, Some((_, MaintenanceKind::Restart { .. })));
        if !is_restarting || instruction.fence.is_some() {
            return false;
        }
        instruction.upstream().is_some()
            || instruction.spec.instances.len() == 1
            || is_rule_disabled(Mutant::PrimaryKeepsFencer)
    }

    /// Forgets the maintenance tasks of the previous cluster incarnation. Restored coordinators
    /// reuse revisions, so a new task could otherwise be mistaken for a completed one.
    pub(super) fn forget_maintenance(&mut self) {
        self.local.completed_maintenance = Revision(0);
        self.work.requested_maintenance = None;
    }

    /// Reloads the server's configuration if an operator has requested it. If the server is down,
    /// the request counts as done, because the next start reads the files anyway.
    pub(super) fn reload_if_requested(&mut self) {
        let due =
            self.view.maintenance_task.filter(|(id, _)| *id > self.local.completed_maintenance);
        let Some((id, MaintenanceKind::Reload)) = due else { return };
        self.local.completed_maintenance = id;
        if self.local.running {
            self.emit(AgentEffect::Reload(id));
        }
    }
}
