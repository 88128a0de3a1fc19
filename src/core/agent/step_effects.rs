//! What the agent's own steps change in what it knows: when one begins, when it is done or has failed,
//! and when nothing of the database runs any more.
//!
//! It must never take a step for done that has failed: it may have been done all the same, or half, and
//! a receipt that says otherwise would be false.

use super::local_state::{LocalInstanceState, LogView};
use super::lowered_commits::{LoweredSessionScan, SyncCommitOverride};
use super::missing_stream::UpstreamProbes;
use super::{AgentStep, DataDirState, StartupRole};
use crate::id::{Epoch, InstanceName, Revision};
use crate::role::observe::{LoginProbeResult, ServerRunState};
use crate::role::{Lsn, MaintenanceKind, Position};
use crate::spec::EngineKind;

impl AgentStep {
    /// Whether a new directive does not wait for this step of the old one, which may take long.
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
            // Readers.
            Self::Open => run == ServerRunState::Standby,
            Self::Greet => true,
            _ => false,
        }
    }

    /// Whether the directory is no database while it is at work.
    pub fn rebuilds_data(&self) -> bool {
        matches!(self, Self::Clone(_) | Self::Rewind(_))
    }

    /// Whether it starts the server.
    pub fn starts_server(&self) -> bool {
        matches!(self, Self::StartStandby(_) | Self::StartPrimary)
    }

    /// Whether it ends everything.
    pub fn stops_server(&self) -> bool {
        matches!(self, Self::Kill | Self::ShutDown | Self::Withdraw | Self::RestartPrimary)
    }
}

impl LocalInstanceState {
    /// The work that is to be done now.
    pub fn due_maintenance(&self, from_log: &LogView) -> Option<MaintenanceKind> {
        from_log
            .maintenance_task
            .filter(|(id, _)| *id > self.completed_maintenance)
            .map(|(_, kind)| kind)
    }

    /// A step has ended that was begun while `work` was asked for: whether that is done by it.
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

    /// A step is about to be done.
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
            // It may be interrupted at any point.
            AgentStep::Follow(_) => self.mark_upstream_unknown(),
            AgentStep::Relay(_) => {
                self.mark_upstream_unknown();
                self.diverged = None;
            }
            AgentStep::Detach => self.relay.in_use = None,
            _ => {}
        }
    }

    /// It is over, one way or another.
    pub fn record_step_ended(&mut self, step: &AgentStep) {
        // A look may be older than the step; letting in and shutting out change no names.
        if !matches!(
            step,
            AgentStep::Open | AgentStep::Greet | AgentStep::Close | AgentStep::ShutOut
        ) {
            self.sync_mismatch_since = None;
        }
        (self.rebuilding, self.stopping) = (false, false);
        self.activity.clear();
    }

    /// It failed, and may have been done all the same, or half; `runs`: the fencer has something running.
    pub fn record_step_failed(&mut self, step: &AgentStep, runs: bool) {
        // The disk may name an upstream.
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

    /// The upstream on disk is not known any more.
    fn mark_upstream_unknown(&mut self) {
        self.relay.in_use = None;
        if matches!(self.data, DataDirState::Present(StartupRole::Standby(_))) {
            self.data =
                DataDirState::Present(StartupRole::Standby(Some(self.instance_name.clone())));
        }
    }

    /// D18: names of streams have changed. A standby with a new name follows its upstream again. A primary
    /// whose set has a renamed member puts the set in force again, through the closed one (D7).
    pub fn record_streams_renamed(&mut self, is_own_name: bool, is_member: bool) {
        if is_own_name && matches!(self.data, DataDirState::Present(StartupRole::Standby(Some(_))))
        {
            self.mark_upstream_unknown();
        }
        if is_member {
            (self.loaded_sync_set, self.sync_set_in_effect) = (None, None);
        }
    }

    /// Everything of this run is over.
    pub fn record_server_ended(&mut self, proven: bool, in_order: bool) {
        (self.running, self.stopping, self.accepts_clients) = (false, false, false);
        (self.had_clients_at_takeover, self.is_access_uncertain, self.allows_login_only) =
            (false, false, false);
        (self.crashed, self.are_clients_locked_out) = (false, true);
        (self.has_accepted_clients, self.are_commits_blocked) = (false, false);
        (self.last_poll, self.logins_failing_since, self.last_test_commit) = (None, None, None);
        (self.loaded_sync_set, self.sync_set_in_effect, self.replayed_end) = (None, None, None);
        (self.login_probe, self.not_streaming_since, self.upstream_checks) =
            (LoginProbeResult::Unknown, None, UpstreamProbes::default());
        (self.announced_switchover, self.prepared_switchover) = (None, None);
        (self.has_slots, self.are_settings_too_low, self.write_gates_epoch) =
            (false, false, Epoch::NONE);
        (self.lowered_sessions, self.refused_overrides) = (LoweredSessionScan::default(), None);
        self.conditions.clear_server_conditions();
        self.is_exit_proven = proven;
        self.was_stopped_by_operator = in_order;
        self.was_shut_down_cleanly = false;
        (self.stopped_wal_end, self.upstream_wal_end, self.rejecting_clients_since) =
            (None, Lsn(0), None);
        if self.engine != EngineKind::Postgres {
            (self.history, self.is_unhealthy) = (None, false);
            self.record_detached_on_disk();
        }
    }

    /// A run began, after the end with this receipt. One that ended before its start was told stays ended:
    /// that end would not be told again.
    pub fn record_server_started(&mut self, after: u64) {
        self.restarting = false;
        if self.last_exit_sequence > after {
            return;
        }
        self.record_server_ended(false, false);
        self.running = true;
    }

    /// E2: a server runs that an earlier start of the agent began. Clients may be in.
    pub fn record_server_adopted(&mut self) {
        self.record_server_started(0);
        (self.are_clients_locked_out, self.has_accepted_clients) = (false, true);
    }

    /// It was started as a standby of this instance, or without an upstream.
    pub fn record_standby_started(&mut self, after: u64, upstream: Option<InstanceName>) {
        self.record_server_started(after);
        self.data = DataDirState::Present(StartupRole::Standby(upstream));
    }

    /// It was started as a primary.
    pub fn record_primary_started(&mut self, after: u64) {
        self.record_server_started(after);
        self.data = DataDirState::Present(StartupRole::Primary);
    }

    /// It was stopped: in order, if it is known where that `clean` end is, and without the epoch that its
    /// WAL carries. `closed`: what lies on disk does not start as a primary.
    pub fn record_primary_stopped(&mut self, proven: bool, clean: Option<Position>, closed: bool) {
        let placed = clean.filter(|_| self.engine != EngineKind::Postgres);
        // A successor must report the same epoch as this end (D3). If the transaction that was begun never
        // reached the WAL, no standby has its epoch, so naming it can only withhold that proof.
        let epoch = placed.map_or(self.written_epoch.max(self.begun_epoch), |end| end.epoch);
        self.record_server_ended(proven, false);
        if closed {
            self.record_detached_on_disk();
        }
        self.was_shut_down_cleanly = clean.is_some();
        self.stopped_wal_end = clean.map(|end| Position { epoch, ..end });
    }

    /// What lies on disk comes up as a standby without an upstream.
    pub fn record_detached_on_disk(&mut self) {
        self.data = DataDirState::Present(StartupRole::Standby(None));
    }

    /// Where the WAL of a database that is down ends, without its epoch: never less than what it
    /// `may_carry`, since a recruit that says too little loses writes.
    pub fn record_wal_end(&mut self, end: Position, may_carry: Epoch) {
        let epoch = self.written_epoch.max(may_carry);
        self.stopped_wal_end = Some(Position { epoch, ..end });
    }

    /// It has no upstream any more; where its WAL ends, if all of that was replayed at once.
    pub fn record_detached(&mut self, replayed: Option<Position>) {
        self.data = DataDirState::Present(StartupRole::Standby(None));
        // The names went with the upstream.
        (self.replayed_end, self.loaded_sync_set) = (replayed, None);
        self.written_epoch = self.written_epoch.max(replayed.map_or(Epoch::NONE, |end| end.epoch));
        if let Some((seen, _)) = &mut self.last_poll {
            seen.receiver = None;
            // The grant can come before the next look. The older position would pass for lost data (N3).
            if self.engine == EngineKind::Driver {
                seen.position = replayed.unwrap_or(seen.position);
            }
        }
    }

    /// All that was received is replayed.
    pub fn record_replayed(&mut self, end: Position) {
        self.replayed_end = Some(end);
        self.written_epoch = self.written_epoch.max(end.epoch);
    }

    /// It follows another one from here on.
    pub fn record_new_upstream(&mut self, upstream: InstanceName) {
        self.data = DataDirState::Present(StartupRole::Standby(Some(upstream)));
        (self.replayed_end, self.not_streaming_since, self.upstream_checks) =
            (None, None, UpstreamProbes::default());
        // They went with the upstream that was set.
        (self.loaded_sync_set, self.upstream_wal_end) = (None, Lsn(0));
        // What was seen was the last upstream's.
        if let Some((seen, _)) = &mut self.last_poll {
            seen.receiver = None;
        }
    }

    /// Its WAL was compared with its upstream's.
    pub fn record_divergence(&mut self, diverged: bool) {
        self.diverged = Some(diverged);
    }

    /// It was rewound or cloned.
    pub fn record_data_rebuilt(&mut self, generation: u64) {
        self.data_generation = generation;
        self.diverged = Some(false);
        self.data = DataDirState::Present(StartupRole::Standby(None));
        (self.written_epoch, self.begun_epoch) = (Epoch::NONE, Epoch::NONE);
    }

    /// The names of a set are on disk and loaded, which reads as `text`. On a primary a transaction that
    /// was begun under them has returned.
    pub fn record_sync_names_loaded(&mut self, set: Revision, text: String) {
        self.loaded_sync_set = Some(set);
        self.expected_sync_names = text;
        let primary = self.last_poll.as_ref().is_some_and(|(seen, _)| !seen.in_recovery);
        self.sync_set_in_effect = primary.then_some(set);
    }

    /// Nothing runs: they are set, and waited for, right after the start.
    pub fn record_sync_names_deferred(&mut self, set: Revision) {
        self.loaded_sync_set = Some(set);
    }

    /// Recovery is over, and this timeline has begun.
    pub fn record_promoted(&mut self, timeline: u32) {
        self.data = DataDirState::Present(StartupRole::Primary);
        (self.replayed_end, self.history, self.has_accepted_clients) =
            (None, None, !self.are_clients_locked_out);
        if let Some((seen, _)) = &mut self.last_poll {
            seen.in_recovery = false;
            seen.position.timeline = timeline;
        }
    }

    /// The first transaction of the epoch returned.
    pub fn record_epoch_written(&mut self, epoch: Epoch) {
        self.written_epoch = self.written_epoch.max(epoch);
        // A transaction begun after the promotion returned under the names set before it.
        self.sync_set_in_effect = self.sync_set_in_effect.or(self.loaded_sync_set);
    }

    /// Clients are let in, but for these.
    pub fn record_clients_admitted(&mut self, refused: Vec<SyncCommitOverride>) {
        (self.accepts_clients, self.is_access_uncertain, self.are_clients_locked_out) =
            (true, false, false);
        self.allows_login_only = false;
        self.refused_overrides = Some(refused);
    }

    /// Clients may log in to a standby that must not be read.
    pub fn record_logins_allowed(&mut self) {
        (self.allows_login_only, self.are_clients_locked_out) = (true, false);
    }

    /// Clients are shut out, and none is left.
    pub fn record_clients_rejected(&mut self) {
        (self.accepts_clients, self.is_access_uncertain, self.are_clients_locked_out) =
            (false, false, true);
        self.allows_login_only = false;
    }

    /// This instance may serve, so clients that were in at the takeover may stay. They are let in once more
    /// when the epoch is known to be written: the takeover could not ask the server for its access list.
    pub fn keep_adopted_clients(&mut self) {
        if std::mem::take(&mut self.had_clients_at_takeover) {
            (self.accepts_clients, self.is_access_uncertain) = (true, true);
        }
    }

    /// These are refused, and the sessions that were to end are over.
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
    use crate::role::observe::Observation;
    use crate::time::ClockReading;

    fn report(local: &LocalInstanceState) -> Observation {
        local.observation(
            &LogView::default(),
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
        for (failed_at, wanted) in [(0, LoginProbeResult::Unknown), (8_000_000, late)] {
            let (begun, now) = (ClockReading::at_us(failed_at), ClockReading::at_us(8_000_000));
            local.record_login_failure(String::new(), true, begun, now);
            local.record_poll(now, seen.clone(), now);
            assert_eq!(report(&local).probe, wanted);
        }
    }

    #[test]
    fn a_run_that_ended_before_its_start_was_told_stays_ended() {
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
        local.record_detached_on_disk();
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
