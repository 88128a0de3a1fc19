//! Updates the agent's knowledge of its database when one of the agent's own steps begins, succeeds
//! or fails, and when the server stops.
//!
//! A step that failed may still have taken effect, in whole or in part, so the agent assumes
//! neither outcome. For example, after a failed start of a standby, the upstream on disk counts as
//! unknown. Otherwise the agent could report that the standby has detached from the old primary
//! while it still streams from there.

use super::local_state::{AgentClusterView, LocalInstanceState};
use super::lowered_commits::{SyncCommitBypassScan, SyncCommitOverride};
use super::missing_stream::UpstreamProbes;
use super::{AgentStep, DataDirState, StartupRole};
use crate::id::{Epoch, InstanceName, Revision};
use crate::role::observe::{LoginProbeResult, ServerRunState};
use crate::role::{Lsn, MaintenanceKind, Position};
use crate::spec::EngineKind;

impl AgentStep {
    /// True if a new directive from the coordinators aborts this step instead of waiting for it,
    /// because the step can take a long time.
    pub fn is_interruptible(&self, run: ServerRunState) -> bool {
        match self {
            Self::Clone(_)
            | Self::Rewind(_)
            | Self::SetNames(_)
            | Self::WriteEpoch(_)
            | Self::SetGates(_)
            | Self::Replay
            | Self::Restart(_)
            | Self::Follow(_)
            | Self::Relay(_)
            | Self::AskUpstream(_)
            | Self::Compare(_) => true,
            // On a standby, this step only admits read-only clients.
            Self::Open => run == ServerRunState::Standby,
            Self::Greet => true,
            _ => false,
        }
    }

    /// True if this step rewrites the data directory (a clone or a rewind), so that the directory
    /// is not a usable database while the step runs.
    pub fn rebuilds_data(&self) -> bool {
        matches!(self, Self::Clone(_) | Self::Rewind(_))
    }

    pub fn starts_server(&self) -> bool {
        matches!(self, Self::StartStandby(_) | Self::StartPrimary)
    }

    /// True if this step stops all processes of the server.
    pub fn stops_server(&self) -> bool {
        matches!(self, Self::Kill | Self::ShutDown | Self::Withdraw | Self::RestartPrimary)
    }
}

impl LocalInstanceState {
    /// Returns the maintenance task (restart, reload or reinit) that is assigned to this instance
    /// and not yet completed, if any.
    pub fn due_maintenance(&self, from_log: &AgentClusterView) -> Option<MaintenanceKind> {
        from_log
            .maintenance_task
            .filter(|(id, _)| *id > self.completed_maintenance)
            .map(|(_, kind)| kind)
    }

    /// Marks the maintenance task `work` as completed if the finished `step` fulfils it. `work` is
    /// the task that was assigned when the step began.
    pub fn record_maintenance_done(
        &mut self,
        step: &AgentStep,
        work: Option<(Revision, MaintenanceKind)>,
    ) {
        let Some((id, kind)) = work else { return };
        let done = match kind {
            MaintenanceKind::Restart { .. } => step.starts_server(),
            MaintenanceKind::Reinit { .. } => matches!(step, AgentStep::Clone(_)),
            MaintenanceKind::Reload => false,
        };
        if done {
            self.completed_maintenance = self.completed_maintenance.max(id);
        }
    }

    /// Records that `step` is about to run. Knowledge that the step may invalidate is discarded
    /// now, because the step can fail halfway.
    pub fn record_step_begun(&mut self, step: &AgentStep) {
        self.activity = step.to_string();
        self.restarting |= *step == AgentStep::RestartPrimary;
        match step {
            _ if step.stops_server() => (self.stopping, self.accepts_clients) = (true, false),
            _ if step.rebuilds_data() => self.rebuilding = true,
            AgentStep::Open | AgentStep::Greet => {
                (self.are_clients_locked_out, self.has_accepted_clients) = (false, true)
            }
            AgentStep::WriteEpoch(epoch) => self.begun_epoch = self.begun_epoch.max(*epoch),
            AgentStep::Block => self.loaded_sync_set = None,
            AgentStep::SetNames(_) => self.are_commits_blocked = false,
            // The step can be interrupted at any point, which leaves either the old or the new
            // upstream on disk.
            AgentStep::Follow(_) => self.mark_upstream_unknown(),
            AgentStep::Relay(_) => {
                self.mark_upstream_unknown();
                self.diverged = None;
            }
            AgentStep::Detach => self.relay.in_use = None,
            _ => {}
        }
    }

    /// Records that `step` has ended, whether it succeeded or not.
    pub fn record_step_ended(&mut self, step: &AgentStep) {
        // The last poll may predate this step, so an unexpected `synchronous_standby_names` in that
        // poll proves nothing. Steps that only admit or reject clients do not change that setting.
        if !matches!(
            step,
            AgentStep::Open | AgentStep::Greet | AgentStep::Close | AgentStep::ShutOut
        ) {
            self.sync_mismatch_since = None;
        }
        self.rebuilding = false;
        self.stopping = false;
        self.activity.clear();
    }

    /// Records that `step` failed, although it may have taken effect in whole or in part. `runs` is
    /// true if the fencer reports a running server process.
    pub fn record_step_failed(&mut self, step: &AgentStep, runs: bool) {
        // The failed start may already have written an upstream to the standby's configuration.
        if matches!(step, AgentStep::StartStandby(_)) {
            self.mark_upstream_unknown();
        }
        self.is_access_uncertain |= *step == AgentStep::Close;
        self.restarting &= !matches!(step, AgentStep::RestartPrimary | AgentStep::StartPrimary);
        if step.starts_server() && !self.running && runs {
            self.record_server_started(self.last_exit_sequence);
            self.are_clients_locked_out = false;
        }
    }

    /// Marks the upstream in the standby's configuration as unknown. The instance's own name is the
    /// placeholder, because it matches no upstream that a directive can specify.
    fn mark_upstream_unknown(&mut self) {
        self.relay.in_use = None;
        if matches!(self.data, DataDirState::Present(StartupRole::Standby(_))) {
            self.data =
                DataDirState::Present(StartupRole::Standby(Some(self.instance_name.clone())));
        }
    }

    /// Records that the names of replication streams have changed (the replication stream identity
    /// rule, D18).
    ///
    /// If the instance's own name changed (`is_own_name`), the standby must connect to its upstream
    /// again. If the name of a synchronous standby changed (`is_member`), the primary must write
    /// `synchronous_standby_names` again, following the sync set transition rule (D7).
    pub fn record_stream_names_changed(&mut self, is_own_name: bool, is_member: bool) {
        if is_own_name && matches!(self.data, DataDirState::Present(StartupRole::Standby(Some(_))))
        {
            self.mark_upstream_unknown();
        }
        if is_member {
            self.loaded_sync_set = None;
            self.sync_set_in_effect = None;
        }
    }

    /// Records that the server is no longer running, and resets all state that belonged to that
    /// run. `proven` is true if the kernel confirmed that no process is left. `in_order` is true if
    /// an operator shut the server down cleanly.
    pub fn record_server_ended(&mut self, proven: bool, in_order: bool) {
        self.running = false;
        self.stopping = false;
        self.accepts_clients = false;
        self.had_clients_at_takeover = false;
        self.is_access_uncertain = false;
        self.allows_login_only = false;
        self.crashed = false;
        self.are_clients_locked_out = true;
        self.has_accepted_clients = false;
        self.are_commits_blocked = false;
        self.last_poll = None;
        self.logins_failing_since = None;
        self.last_test_commit = None;
        self.loaded_sync_set = None;
        self.sync_set_in_effect = None;
        self.replayed_end = None;
        self.login_probe = LoginProbeResult::Unknown;
        self.not_streaming_since = None;
        self.upstream_checks = UpstreamProbes::default();
        self.announced_switchover = None;
        self.prepared_switchover = None;
        self.has_slots = false;
        self.are_settings_too_low = false;
        self.write_gates_epoch = Epoch::NONE;
        self.lowered_sessions = SyncCommitBypassScan::default();
        self.refused_overrides = None;
        self.conditions.clear_server_conditions();
        self.is_exit_proven = proven;
        self.was_stopped_by_operator = in_order;
        self.was_shut_down_cleanly = false;
        self.stopped_wal_end = None;
        self.upstream_wal_end = Lsn(0);
        self.rejecting_clients_since = None;
        if self.engine != EngineKind::Postgres {
            self.history = None;
            self.is_unhealthy = false;
            self.record_no_upstream_on_disk();
        }
    }

    /// Records that the server was started. `after` is the sequence number of the last server exit
    /// that the fencer had reported before this start.
    ///
    /// If a later exit has been reported already, the new server has died and remains marked as
    /// stopped. Otherwise the agent would consider it running forever, because the fencer does not
    /// report that exit again.
    pub fn record_server_started(&mut self, after: u64) {
        self.restarting = false;
        if self.last_exit_sequence > after {
            return;
        }
        self.record_server_ended(false, false);
        self.running = true;
    }

    /// Records that the agent has taken over a running server from a previous agent process (the
    /// agent takeover rule, E2). Clients may already be connected.
    pub fn record_server_adopted(&mut self) {
        self.record_server_started(0);
        self.are_clients_locked_out = false;
        self.has_accepted_clients = true;
    }

    /// Records that the server was started as a standby of `upstream`, or without an upstream if
    /// that is `None`. `after` is the sequence number of the last server exit before this start.
    pub fn record_standby_started(&mut self, after: u64, upstream: Option<InstanceName>) {
        self.record_server_started(after);
        self.data = DataDirState::Present(StartupRole::Standby(upstream));
    }

    /// Records that the server was started as a primary. `after` is the sequence number of the last
    /// server exit before this start.
    pub fn record_primary_started(&mut self, after: u64) {
        self.record_server_started(after);
        self.data = DataDirState::Present(StartupRole::Primary);
    }

    /// Records that the agent has stopped the primary.
    ///
    /// - `proven` is true if the kernel confirmed that no process is left.
    /// - `clean` is the end of the WAL after a clean shutdown, and `None` otherwise. For
    ///   PostgreSQL, this function fills in the position's epoch.
    /// - `closed` is true if the data directory can no longer start as a primary.
    pub fn record_primary_stopped(&mut self, proven: bool, clean: Option<Position>, closed: bool) {
        let placed = clean.filter(|_| self.engine != EngineKind::Postgres);
        // The candidate completeness rule (D3) requires the successor to report the same epoch as
        // this final position. So include an epoch whose first transaction was only begun. If that
        // transaction never reached the WAL, no standby has the epoch, so including it can only
        // make the proof fail, which is safe.
        let epoch = placed.map_or(self.written_epoch.max(self.begun_epoch), |end| end.epoch);
        self.record_server_ended(proven, false);
        if closed {
            self.record_no_upstream_on_disk();
        }
        self.was_shut_down_cleanly = clean.is_some();
        self.stopped_wal_end = clean.map(|end| Position { epoch, ..end });
    }

    /// Records that the data directory can now start only as a standby without an upstream.
    pub fn record_no_upstream_on_disk(&mut self) {
        self.data = DataDirState::Present(StartupRole::Standby(None));
    }

    /// Records the end of the WAL of a stopped server. The epoch in that WAL is not known, so the
    /// position gets at least `may_carry`, the highest epoch that the WAL may contain. If an
    /// instance understated its position, a failover could choose a standby with less WAL and lose
    /// writes.
    pub fn record_wal_end(&mut self, end: Position, may_carry: Epoch) {
        let epoch = self.written_epoch.max(may_carry);
        self.stopped_wal_end = Some(Position { epoch, ..end });
    }

    /// Records that the standby no longer has an upstream. `replayed` is the end of its WAL if all
    /// of it has been replayed already, and `None` otherwise.
    pub fn record_upstream_removed(&mut self, replayed: Option<Position>) {
        self.data = DataDirState::Present(StartupRole::Standby(None));
        // Removing the upstream from the configuration also removed the list of synchronous
        // standbys.
        self.replayed_end = replayed;
        self.loaded_sync_set = None;
        self.written_epoch = self.written_epoch.max(replayed.map_or(Epoch::NONE, |end| end.epoch));
        if let Some((seen, _)) = &mut self.last_poll {
            seen.receiver = None;
            // This standby may be chosen as primary before the next poll. With the older position,
            // the promotion position check (N3) would wrongly conclude that data was lost.
            if self.engine == EngineKind::Driver {
                seen.position = replayed.unwrap_or(seen.position);
            }
        }
    }

    /// Records that the standby has replayed all the WAL that it received, up to `end`.
    pub fn record_replay_complete(&mut self, end: Position) {
        self.replayed_end = Some(end);
        self.written_epoch = self.written_epoch.max(end.epoch);
    }

    /// Records that the standby is now configured to stream from `upstream`.
    pub fn record_new_upstream(&mut self, upstream: InstanceName) {
        self.data = DataDirState::Present(StartupRole::Standby(Some(upstream)));
        self.replayed_end = None;
        self.not_streaming_since = None;
        self.upstream_checks = UpstreamProbes::default();
        // The list of synchronous standbys and the upstream's WAL end belonged to the previous
        // upstream.
        self.loaded_sync_set = None;
        self.upstream_wal_end = Lsn(0);
        // The walreceiver seen in the last poll was connected to the previous upstream.
        if let Some((seen, _)) = &mut self.last_poll {
            seen.receiver = None;
        }
    }

    /// Records whether the standby's WAL has diverged from its upstream's history.
    pub fn record_divergence(&mut self, diverged: bool) {
        self.diverged = Some(diverged);
    }

    /// Records that the data directory was rewound or cloned, and now has the data generation
    /// `generation`.
    pub fn record_data_rebuilt(&mut self, generation: u64) {
        self.data_generation = generation;
        self.diverged = Some(false);
        self.data = DataDirState::Present(StartupRole::Standby(None));
        self.written_epoch = Epoch::NONE;
        self.begun_epoch = Epoch::NONE;
    }

    /// Records that `synchronous_standby_names` was written and loaded for the set of synchronous
    /// standbys with revision `set`. `text` is the value that PostgreSQL shows.
    ///
    /// On a primary, the step has also completed a transaction under the new value, so the set is
    /// now in effect.
    pub fn record_sync_names_loaded(&mut self, set: Revision, text: String) {
        self.loaded_sync_set = Some(set);
        self.expected_sync_names = text;
        let primary = self.last_poll.as_ref().is_some_and(|(seen, _)| !seen.in_recovery);
        self.sync_set_in_effect = primary.then_some(set);
    }

    /// Records the set of synchronous standbys for a server that is not running. The agent applies
    /// the set, and waits for it to take effect, right after the start.
    pub fn record_sync_names_deferred(&mut self, set: Revision) {
        self.loaded_sync_set = Some(set);
    }

    /// Records that the promotion has ended recovery and begun `timeline`.
    pub fn record_promoted(&mut self, timeline: u32) {
        self.data = DataDirState::Present(StartupRole::Primary);
        self.replayed_end = None;
        self.history = None;
        self.has_accepted_clients = !self.are_clients_locked_out;
        if let Some((seen, _)) = &mut self.last_poll {
            seen.in_recovery = false;
            seen.position.timeline = timeline;
        }
    }

    /// Records that the new primary has committed the first transaction of `epoch`.
    pub fn record_epoch_first_commit(&mut self, epoch: Epoch) {
        self.written_epoch = self.written_epoch.max(epoch);
        // This transaction began after the promotion and completed, so the set of synchronous
        // standbys that was configured before it is in effect.
        self.sync_set_in_effect = self.sync_set_in_effect.or(self.loaded_sync_set);
    }

    /// Records that the server accepts client connections, except for the roles and databases in
    /// `refused`.
    pub fn record_clients_admitted(&mut self, refused: Vec<SyncCommitOverride>) {
        self.accepts_clients = true;
        self.is_access_uncertain = false;
        self.are_clients_locked_out = false;
        self.allows_login_only = false;
        self.refused_overrides = Some(refused);
    }

    /// Records that clients can log in to this standby, although it refuses their queries. A client
    /// with a list of hosts tries the next host only after a login.
    pub fn record_logins_allowed(&mut self) {
        self.allows_login_only = true;
        self.are_clients_locked_out = false;
    }

    /// Records that the server rejects client connections, and that no client session is left.
    pub fn record_clients_rejected(&mut self) {
        self.accepts_clients = false;
        self.is_access_uncertain = false;
        self.are_clients_locked_out = true;
        self.allows_login_only = false;
    }

    /// Records that this primary may accept writes, so that clients who were connected when the
    /// agent took over the server may stay.
    ///
    /// The agent repeats the step that admits clients once it knows that the epoch is in the WAL,
    /// because it could not query the server's access rules during the takeover.
    pub fn keep_adopted_clients(&mut self) {
        if std::mem::take(&mut self.had_clients_at_takeover) {
            self.accepts_clients = true;
            self.is_access_uncertain = true;
        }
    }

    /// Records that the roles and databases in `refused` are now denied access, and that the
    /// sessions which had lowered `synchronous_commit` were terminated.
    pub fn record_lockout_applied(&mut self, refused: Vec<SyncCommitOverride>) {
        self.refused_overrides = Some(refused);
        self.lowered_sessions.sessions.clear();
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::agent::{AgentState, ServerSnapshot};
    use crate::role::observe::InstanceStatusReport;
    use crate::time::ClockReading;

    fn report(local: &LocalInstanceState) -> InstanceStatusReport {
        local.build_report(
            &AgentClusterView::default(),
            &AgentState::default(),
            ClockReading::at_us(9_000_000),
        )
    }

    #[test]
    fn a_restart_in_place_is_never_reported_as_a_crash_and_a_crash_after_it_is() {
        let mut local = LocalInstanceState::new("pg1".parse().unwrap());
        local.record_primary_started(0);
        local.record_step_begun(&AgentStep::RestartPrimary);
        for teller in ["the step", "the fencer"] {
            local.record_server_ended(true, false);
            local.record_step_ended(&AgentStep::RestartPrimary);
            assert!(report(&local).was_stopped_cleanly, "{teller}");
        }
        local.record_primary_started(0);
        local.record_server_ended(true, false);
        assert!(!report(&local).was_stopped_cleanly);
    }

    #[test]
    fn a_restart_that_fails_gets_no_grace() {
        for step in [AgentStep::RestartPrimary, AgentStep::StartPrimary] {
            let mut local = LocalInstanceState::new("pg1".parse().unwrap());
            local.record_primary_started(0);
            local.record_step_begun(&AgentStep::RestartPrimary);
            local.record_server_ended(true, false);
            local.record_step_failed(&step, false);
            assert!(!report(&local).was_stopped_cleanly, "{step:?}");
        }
    }

    #[test]
    fn logins_that_failed_during_a_long_start_are_no_stall_and_later_ones_are() {
        let seen = ServerSnapshot {
            in_recovery: false,
            position: Position::default(),
            replay_lag_bytes: 0,
            receiver: None,
            senders: Vec::new(),
            sync_names: String::new(),
            is_sync_commit_lowered: false,
            overrides: Vec::new(),
            disk_free_bytes: 0,
        };
        let mut local = LocalInstanceState::new("pg1".parse().unwrap());
        local.record_primary_started(0);
        let late = LoginProbeResult::Failed { since_ms: 1_000, reason: String::new() };
        for (failed_at, expected) in [(0, LoginProbeResult::Unknown), (8_000_000, late)] {
            let (begun, now) = (ClockReading::at_us(failed_at), ClockReading::at_us(8_000_000));
            local.record_login_failure(String::new(), true, begun, now);
            local.record_poll(now, seen.clone(), now);
            assert_eq!(report(&local).probe, expected);
        }
    }

    #[test]
    fn a_server_that_exits_before_its_start_is_reported_stays_stopped() {
        let mut local = LocalInstanceState::new("pg1".parse().unwrap());
        local.record_server_started(0);
        assert_eq!(local.run_state(), ServerRunState::Starting);
        // It ends at once, and word of that comes first.
        local.last_exit_sequence = 4;
        local.record_server_ended(true, false);
        local.record_server_started(3);
        assert_eq!(local.run_state(), ServerRunState::Down);
        local.record_server_started(4);
        assert_eq!(local.run_state(), ServerRunState::Starting, "the next run");
    }

    #[test]
    fn after_a_start_whose_word_was_lost_nobody_believes_the_disk_or_that_it_is_shut() {
        let mut local = LocalInstanceState::new("a".parse().unwrap());
        local.record_no_upstream_on_disk();
        let step = AgentStep::StartStandby(Some("b".parse().unwrap()));
        local.record_step_begun(&step);
        local.record_step_ended(&step);
        local.record_step_failed(&step, true);
        assert_eq!(
            (local.run_state(), local.are_clients_locked_out),
            (ServerRunState::Starting, false)
        );
        assert_eq!(
            local.data,
            DataDirState::Present(StartupRole::Standby(Some("a".parse().unwrap())))
        );
    }
}
