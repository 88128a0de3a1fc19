//! Summarizes the agent's knowledge of its database: as the snapshot from which the next step is
//! chosen, and as reports for the coordinators. Nothing here changes that knowledge.

use super::{AgentClusterView, LocalInstanceState, WalReceiverSnapshot};
use crate::agent::{AgentState, DataDirState, InstanceSnapshot, StartupRole};
use crate::id::Epoch;
use crate::mutant::{Mutant, is_rule_disabled};
use crate::role::observe::{
    FencerSummary, InstanceStatusReport, LoginProbeResult, ServerRunState, TestCommitStatus,
    WalReceiverStatus,
};
use crate::role::{DataDirectoryIdentity, LeaseHolderInstant, MaintenanceKind, WalFlushWatermark};
use crate::spec::EngineKind;
use crate::time::{ClockReading, Micros};

/// A primary that has had to reject clients for this long is stopped, so that clients try their
/// next host. Most interruptions are shorter, and end without a restart. In most longer ones,
/// another instance has become the primary.
const STOP_AFTER_REJECTING_CLIENTS: Micros = Micros::from_ms(15_000);

impl LocalInstanceState {
    /// Returns the end of the running primary's WAL, together with the time at which it was
    /// sampled. The coordinators use these samples to bound the data loss of a failover. Returns
    /// `None` if the server is not a running primary, or its position is unknown.
    pub fn wal_watermark(&self) -> Option<WalFlushWatermark> {
        let is_running_primary =
            self.data == DataDirState::Present(StartupRole::Primary) && self.running;
        let (seen, _) = self.last_poll.as_ref()?;
        if !is_running_primary || seen.in_recovery {
            return None;
        }
        // Do not report a position whose replication history is unknown. A standby with any other
        // unknown history would wrongly appear to have reached that position.
        let is_history_known =
            self.engine == EngineKind::Postgres || seen.position.epoch != Epoch::NONE;
        let sampled = LeaseHolderInstant(self.poll_started_at.boottime_us);
        is_history_known.then_some(WalFlushWatermark { at: seen.position, sampled })
    }

    /// Returns the description of the local data that the agent presents to the coordinators when
    /// it starts, or `None` if there is no usable database. `led` is the highest epoch in which
    /// this instance has been the primary.
    pub fn data_identity(&self, led: Epoch) -> Option<DataDirectoryIdentity> {
        matches!(self.data, DataDirState::Present(_)).then(|| DataDirectoryIdentity {
            system: self.system_id,
            generation: self.data_generation,
            epoch: if self.engine == EngineKind::Postgres {
                led.max(self.written_epoch)
            } else {
                Epoch::NONE
            },
            position: self.flushed_wal_position(),
            out_of_recovery: self.data == DataDirState::Present(StartupRole::Primary),
        })
    }

    /// Describes for operators what the agent is doing: the current step, or else the checkpoint
    /// for a switchover that runs in the background.
    fn describe_activity(&self, now: ClockReading) -> String {
        match self.announced_switchover {
            Some((operation, since))
                if self.activity.is_empty() && self.prepared_switchover.is_none() =>
            {
                let seconds = now.since(since).as_ms() / 1_000;
                format!("running a checkpoint for switchover {operation} ({seconds} s so far)")
            }
            _ => self.activity.clone(),
        }
    }

    /// Combines the local state with the coordinators' information into the snapshot from which the
    /// agent chooses its next step.
    pub fn snapshot(&self, from_log: &AgentClusterView, now: ClockReading) -> InstanceSnapshot {
        let run = self.run_state();
        let has_receiver = self.last_poll.as_ref().is_some_and(|(seen, _)| seen.receiver.is_some());
        InstanceSnapshot {
            me: self.instance_name.clone(),
            is_start_accepted: from_log.is_start_accepted,
            may_serve: from_log.may_serve,
            holds_lease: from_log.holds_lease,
            data: self.data.clone(),
            run,
            is_responsive: self.recent_poll(now).is_some(),
            has_receiver: has_receiver && run != ServerRunState::Down,
            is_streaming: self.streams_from_upstream(from_log) && run != ServerRunState::Down,
            is_streamless: self.is_streamless(now),
            is_upstream_probe_due: self.is_upstream_probe_due(from_log),
            is_stuck_without_stream: self.is_stuck_without_stream(),
            has_replayed_all: self.replayed_end.is_some(),
            position: match run {
                ServerRunState::Standby => self.replayed_end,
                _ => self.flushed_wal_position(),
            },
            received: self.flushed_wal_position(),
            has_slots: self.has_slots,
            write_gates_epoch: from_log.is_site.then_some(self.write_gates_epoch),
            configured_sync_set: self.loaded_sync_set,
            effective_sync_set: self.sync_set_in_effect,
            written_epoch: self.written_epoch,
            accepts_clients: self.accepts_clients,
            allows_login_only: self.allows_login_only,
            has_long_lockout: self
                .rejecting_clients_since
                .is_some_and(|since| now.since(since) >= STOP_AFTER_REJECTING_CLIENTS),
            needs_access_rewrite: self.is_access_uncertain,
            is_sync_config_tampered: self.requires_full_lockout(from_log, now),
            must_enforce_sync_commit: self.needs_lockout_update(from_log),
            has_locked_out_clients: self.are_clients_locked_out
                || is_rule_disabled(Mutant::ReadersShut),
            is_likely_next_primary: from_log.is_expected_primary,
            diverged: self.diverged,
            has_too_low_settings: self.are_settings_too_low,
            is_restart_requested: matches!(
                self.due_maintenance(from_log),
                Some(MaintenanceKind::Restart { .. })
            ),
            is_reinit_requested: matches!(
                self.due_maintenance(from_log),
                Some(MaintenanceKind::Reinit { .. })
            ),
            timeline: from_log.timeline,
            promoted_epoch: from_log.promoted_epoch,
            are_routes_closed: from_log.is_route_closed,
            covered_sync_set: from_log.covered_sync_set,
            committed_fence_ack: from_log.committed_fence_ack,
            was_shut_down_cleanly: self.was_shut_down_cleanly,
            is_stop_proven: self.is_exit_proven,
            halt: from_log.cutover_halt,
            has_admitted_clients: self.has_accepted_clients,
            are_commits_blocked: self.are_commits_blocked,
            rpo_lag: from_log.rpo_lag,
            is_replication_cut: from_log.is_replication_cut,
            external_action: from_log.external_source_action.clone(),
            relay: self.relay.clone(),
        }
    }

    /// Builds the agent's report for the coordinators. The caller adds the results of its probes of
    /// other instances, and the state of the fencer.
    pub fn build_report(
        &self,
        from_log: &AgentClusterView,
        agent_state: &AgentState,
        now: ClockReading,
    ) -> InstanceStatusReport {
        let run = self.run_state();
        let seen = self.last_poll.as_ref().map(|(seen, _)| seen);
        let replay_lag_bytes =
            seen.filter(|seen| seen.in_recovery).map_or(0, |seen| seen.replay_lag_bytes);
        let receiver_status = |receiver: &WalReceiverSnapshot| WalReceiverStatus {
            upstream: from_log.instances_by_address.get(&receiver.address).cloned(),
            is_streaming: receiver.is_streaming,
            silent_ms: receiver.silent_ms,
        };
        InstanceStatusReport {
            // Report a crashed primary as down at once, so that a failover can begin. Only a fence
            // acknowledgement proves that all its processes have exited.
            run_state: if self.crashed && run == ServerRunState::Primary {
                ServerRunState::Down
            } else {
                run
            },
            was_stopped_cleanly: run == ServerRunState::Down
                && (self.was_stopped_by_operator || self.restarting),
            position: self.flushed_wal_position(),
            replay_lag_bytes,
            unreceived_bytes: self.lag_bytes().saturating_sub(replay_lag_bytes),
            receiver: seen.and_then(|seen| seen.receiver.as_ref()).map(receiver_status),
            senders: seen.map(|seen| seen.senders.clone()).unwrap_or_default(),
            probe: match (&self.login_probe, self.logins_failing_since) {
                (LoginProbeResult::Failed { reason, .. }, Some(since)) => {
                    LoginProbeResult::Failed {
                        since_ms: now.since(since).as_ms(),
                        reason: reason.clone(),
                    }
                }
                (probe, _) => probe.clone(),
            },
            test_commit: self.last_test_commit.map(|(at, returned)| TestCommitStatus {
                age_ms: now.since(at).as_ms(),
                succeeded: Some(returned),
            }),
            active_sync_set: self.sync_set_in_effect,
            replicated_sync_set: self.sync_set_in_effect,
            checkpointed_switchover: self.prepared_switchover.map(|(operation, _)| operation),
            serving_epoch: if self.is_serving_primary() { agent_state.led } else { Epoch::NONE },
            peer_probes: Vec::new(),
            accepted_directive: agent_state.directive_number(),
            current_step: self.describe_activity(now),
            problem: self.problem.clone(),
            sync_commit_tampering: self.describe_sync_tampering(from_log, now),
            is_postmaster_active: self.is_postmaster_active,
            disk_free_bytes: seen.map_or(0, |seen| seen.disk_free_bytes),
            fencer: FencerSummary::default(),
            health_check_address: String::new(),
            conditions: self.conditions.list(now),
            completed_maintenance: self.completed_maintenance,
            restart_lowers_setting: self.restart_lowers_setting,
            may_have_clients: !self.accepts_clients && !self.are_clients_locked_out,
            has_no_data: self.engine == EngineKind::Exec,
            logical_slots: None,
            ..InstanceStatusReport::default()
        }
    }
}
