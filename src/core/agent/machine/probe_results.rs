//! Applies probe results and the fencer's notifications to the agent's state machine.
//!
//! Probes report the server's state, logins, test commits and health problems. The fencer reports
//! that a server has exited. The handlers here update the agent's view of its instance, and trigger
//! an immediate report to the Raft leader when a change could matter for a failover.

use super::{AgentEffect, AgentMachine, AgentNotice, ProbeOutcome, ServerExitKind};
use crate::agent::streams::ReplicationConnection;
use crate::agent::{AgentStep, CommitWaitCause, HealthProbeResult, ServerSnapshot};
use crate::id::{InstanceName, Revision};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::role::DesiredRole;
use crate::role::condition::ConditionKind;
use crate::role::observe::ServerRunState;
use crate::spec::{EngineKind, ReplicationMode};
use crate::time::ClockReading;

impl AgentMachine {
    /// Updates the agent's state with the result of one probe.
    pub(super) fn handle_probe_result(&mut self, result: ProbeOutcome) {
        let (now, runs) = (self.now(), self.local.running);
        match result {
            ProbeOutcome::Seen { polled_at: queried_at, seen, foreign } => {
                self.outbox.has_polled = true;
                if runs {
                    self.record_server_status(queried_at, *seen, &foreign);
                }
            }
            ProbeOutcome::Glimpsed(queried_at, glimpse) => {
                self.on_engine_polled(queried_at, *glimpse)
            }
            ProbeOutcome::Unseen(why) if runs && self.local.last_poll.is_some() => {
                (self.local.problem, self.polling.last_suspected_at) = (why, now);
            }
            ProbeOutcome::LoggedIn { took } if runs => {
                self.local.record_login_success(took.as_ms())
            }
            ProbeOutcome::LoginFailed { why, is_postmaster_active, elapsed } if runs => {
                self.local.record_login_failure(why, is_postmaster_active, now.minus(elapsed), now);
            }
            ProbeOutcome::Unseen(_)
            | ProbeOutcome::LoggedIn { .. }
            | ProbeOutcome::LoginFailed { .. } => {}
            ProbeOutcome::Committed { sent, set, has_returned } => {
                self.record_test_commit(sent, set, has_returned)
            }
            ProbeOutcome::Source(probe) => self.on_source_probed(probe),
            ProbeOutcome::LastRecord(end, is_shut_down) => {
                self.outside.source.last_record = Some((end, is_shut_down));
                self.outbox.report_now();
            }
            ProbeOutcome::Nudged(sent) => self.on_async_test_commit(sent),
            ProbeOutcome::Checkpointed(operation) => {
                if self.local.record_checkpoint(operation, now) {
                    self.log(AgentNotice::Checkpointed(operation));
                    self.outbox.report_now();
                }
            }
            ProbeOutcome::Sessions(lowered) => {
                if self.local.record_sync_bypass_scan(lowered) {
                    let why =
                        self.local.lowered_sessions.inspection_error.clone().unwrap_or_default();
                    self.log(AgentNotice::SessionsUnseen(why));
                }
            }
            ProbeOutcome::Condition(kind, detail) => self.set_condition(kind, detail),
            ProbeOutcome::Felt(finding) => self.update_conditions_from_finding(finding),
            ProbeOutcome::SettingsTooLow(is_low) => {
                self.local.are_settings_too_low = is_low && runs
            }
            ProbeOutcome::AccessChanged => {
                self.local.is_access_uncertain |= self.local.accepts_clients
            }
            ProbeOutcome::RestartPending { detail, lowers_standby_minimum } => {
                self.local.restart_lowers_setting = lowers_standby_minimum;
                self.set_condition(ConditionKind::RestartPending, detail);
            }
            ProbeOutcome::NotReloaded(id) if self.local.completed_maintenance == id => {
                self.local.completed_maintenance = Revision(id.0.saturating_sub(1));
            }
            ProbeOutcome::NotReloaded(_) => {}
            ProbeOutcome::NeighbourChanged => self.outbox.report_now(),
        }
    }

    /// Records the server's answer to a status query. `foreign` lists the replication streams that
    /// use an instance's name or slot without belonging to that instance.
    pub(super) fn record_server_status(
        &mut self,
        queried_at: ClockReading,
        seen: ServerSnapshot,
        foreign: &[(ReplicationConnection, InstanceName)],
    ) {
        let (now, streamed) = (self.now(), self.local.is_streaming());
        self.reset_failed_starts();
        self.check_sync_standby_progress(&seen);
        self.note_flushes(queried_at, &seen);
        self.local.record_poll(queried_at, seen, now);
        self.terminate_foreign_streams(foreign);
        if self.work.running_step.is_none() && self.local.detect_sync_tampering(now) {
            self.log(match self.local.is_commit_lowered_globally() {
                true => AgentNotice::CommitsLowered,
                false => AgentNotice::NamesChanged(self.local.observed_sync_names().to_owned()),
            });
        }
        // Streaming has just stopped, so the primary may be down. Probe the other instances and
        // report to the Raft leader immediately.
        if streamed && !self.local.is_streaming() {
            self.emit(AgentEffect::ProbePeers);
            self.outbox.report_now();
        }
    }

    /// Terminates replication streams that use an instance's name or slot without belonging to that
    /// instance, under the replication stream identity rule (D18). Otherwise a backup tool with a
    /// standby's name could acknowledge commits that no standby has.
    fn terminate_foreign_streams(&mut self, foreign: &[(ReplicationConnection, InstanceName)]) {
        let foreign = if self.local.run_state() == ServerRunState::Primary { foreign } else { &[] };
        let (now, is_quorum) =
            (self.now(), self.policy().is_some_and(|it| it.mode == ReplicationMode::Quorum));
        for pid in self.foreign_streams.select_for_termination(
            foreign,
            &self.agent_state.stream_names,
            is_quorum,
            now,
        ) {
            self.emit(AgentEffect::EndStream(pid));
        }
        let detail = self.foreign_streams.condition_message(now).map(str::to_owned);
        self.set_condition(ConditionKind::ForeignStream, detail);
    }

    fn record_test_commit(
        &mut self,
        sent: ClockReading,
        set: Option<Revision>,
        has_returned: bool,
    ) {
        self.local.record_test_commit(has_returned, self.facts.now);
        // A test commit is a quorum confirmation (K1) only if `synchronous_standby_names` matches
        // the set of synchronous standbys in the Raft log.
        if let Some(set) = set.filter(|_| has_returned && self.local.has_expected_sync_names()) {
            let is_latched =
                self.agent_state.latched && !is_rule_disabled(Mutant::CertificatesLatched);
            self.lease.write_permission.record_quorum_confirmation(sent, set, is_latched);
        }
    }

    pub(super) fn set_condition(&mut self, kind: ConditionKind, detail: Option<String>) {
        if self.local.conditions.set(kind, detail.clone(), self.facts.now) {
            self.log(AgentNotice::Condition(kind, detail));
            self.outbox.report_now();
        }
    }

    /// Raises or clears health conditions according to one probe finding.
    fn update_conditions_from_finding(&mut self, finding: HealthProbeResult) {
        if !self.local.running
            && !matches!(finding, HealthProbeResult::Writes(_) | HealthProbeResult::Written(_))
        {
            return;
        }
        // The agent itself blocks commits to enforce the hard RPO. The `rpo_blocks` condition
        // already explains this wait, so do not report it again.
        let is_blocked = self.local.are_commits_blocked
            && matches!(finding, HealthProbeResult::Waits(_, CommitWaitCause::Standbys));
        let finding = if is_blocked { HealthProbeResult::Idle } else { finding };
        let members: Vec<_> = match self.order() {
            Some(DesiredRole::Lead { set }) => {
                set.members.iter().map(|name| name.as_str()).collect()
            }
            _ => Vec::new(),
        };
        let names = members.join(", ");
        for (kind, detail) in self.local.conditions.record_probe(finding, &names, self.facts.now) {
            self.log(AgentNotice::Condition(kind, detail));
            self.outbox.report_now();
        }
    }

    pub(super) fn handle_server_exit(&mut self, end: ServerExitKind) {
        // Ignore a late notification about an earlier server: a new one has been started since.
        if self.facts.fencer.has_server_started_since(end.sequence) {
            return;
        }
        self.log(AgentNotice::ServerEnded(end));
        self.local.last_exit_sequence = end.sequence;
        self.drill.server_ended();
        let step = self.running_step().map(|(_, step)| step);
        // The server that exited was a standby whose read-only sessions are being ended. That step
        // reports the exit itself.
        if step == Some(&AgentStep::ShutReaders) && self.local.engine == EngineKind::Postgres {
            return;
        }
        let is_ordered = step.is_some_and(AgentStep::stops_server);
        // The kill and shutdown steps report the exit themselves.
        if !matches!(step, Some(AgentStep::Kill | AgentStep::ShutDown)) {
            if !end.is_clean_exit && !end.is_killed_at_deadline {
                self.handle_unexpected_exit();
            }
            self.local.record_server_ended(end.is_proven, end.is_clean_exit);
            self.work.has_died = !end.is_clean_exit;
            self.outbox.report_now();
            // Interrupted promotion rule (D17): only the data directory shows how far the promotion
            // got, so inspect it.
            if std::mem::take(&mut self.work.may_be_promoted) {
                self.inspect_data_dir();
            }
        }
        if !is_rule_disabled(if is_ordered {
            Mutant::RenewalAfterStop
        } else {
            Mutant::RenewalAfterCrash
        }) {
            self.drop_write_permission();
        }
    }

    pub(super) fn handle_server_crash(&mut self, at: ClockReading) {
        let is_late = self.facts.fencer.started_at.is_some_and(|started| at.is_before(started));
        self.local.crashed = !is_late && self.local.running && !self.local.stopping;
        self.outbox.report_now();
    }
}
