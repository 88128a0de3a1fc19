//! What an agent knows of its database, kept between looks: what was seen and when, what its own steps
//! have changed, and how that becomes the world of [`super::next`] and an observation for the coordinators.
//!
//! It must never look at a clock: each reading comes from the shell, and what was seen too long ago says
//! nothing of now. What steps change is in [`super::deeds`], lowered commits in [`super::lowered`].

use std::collections::BTreeMap;

use super::conditions::InstanceConditions;
use super::lowered_commits::{LoweredSessionScan, SyncCommitOverride};
use super::missing_stream::UpstreamProbes;
pub use super::server_state::{DataDirContents, ServerSnapshot, WalReceiverSnapshot};
use super::{
    AgentState, DataDirState, ExternalFollowAction, HaltLevel, InstanceSnapshot, PrimaryValidity,
    RpoLag, StartupRole,
};
use crate::id::{Epoch, InstanceName, Revision};
use crate::mutant::{Mutant, leaves_out};
use crate::role::lineage::HistoryName;
use crate::role::observe::{
    FencerSummary, LoginProbeResult, Observation, ServerRunState, TestCommitStatus,
    WalReceiverStatus,
};
use crate::role::{
    DataIdentity, FenceAckKind, HolderInstant, Lsn, MaintenanceKind, Position, Watermark,
};
use crate::spec::EngineKind;
use crate::time::{ClockReading, Micros};

/// An answer older than this says nothing about now.
const POLL_RESULT_VALID_FOR: Micros = Micros::from_ms(1_500);
/// A sender says something each second at least: a stream that is silent for longer brings nothing.
pub const STREAM_SILENT_MS: u64 = 5_000;
/// A primary that has no right to let clients in for this long is withdrawn. Most interruptions are shorter,
/// and end without a restart; in most longer ones another instance is primary.
const STOP_AFTER_REJECTING_CLIENTS: Micros = Micros::from_ms(15_000);
/// A standby that does not stream for this long is closed to readers for more than a moment.
pub(super) const DISCONNECTED_AFTER: Micros = Micros::from_ms(1_000);
/// A standby that still does not stream after this long is compared with its upstream once more.
const COMPARE_AGAIN_AFTER: Micros = Micros::from_ms(30_000);
/// A look at the names is at most this old when it is heard of.
const SYNC_MISMATCH_REPAIRED_AFTER: Micros = Micros::from_ms(500);

/// What the agent was told, beyond the notebook.
#[derive(Clone, Debug, Default)]
pub struct LogView {
    /// The log has accepted this start.
    pub is_start_accepted: bool,
    /// Writes may be served now.
    pub may_serve: bool,
    /// The lease is confirmed and held.
    pub holds_lease: bool,
    /// Lowered commits are not only told of.
    pub is_sync_strict: bool,
    /// It is likely to be the next primary.
    pub is_expected_primary: bool,
    /// The first timeline that a promotion may begin; 0: not said yet.
    pub timeline: u32,
    /// The epoch whose promotion the log knows of.
    pub promoted_epoch: Epoch,
    /// The log knows of it, and its routes wait for this agent's word.
    pub is_route_closed: bool,
    /// The set the log knows to be covered.
    pub covered_sync_set: Option<Revision>,
    /// The best receipt of this instance in the log.
    pub committed_fence_ack: Option<(Revision, FenceAckKind, Option<Position>)>,
    /// The instance it is to follow answers connections.
    pub upstream_answers: bool,
    /// The instance behind each address.
    pub instances_by_address: BTreeMap<String, InstanceName>,
    /// The work that operators asked for, if it is this instance's turn.
    pub maintenance_task: Option<(Revision, MaintenanceKind)>,
    /// The service is a site of a pair.
    pub is_site: bool,
    /// What a cutover demands.
    pub cutover_halt: HaltLevel,
    /// How the other region stands to the hard RPO.
    pub rpo_lag: RpoLag,
    /// A drill cuts the replication of this standby.
    pub is_replication_cut: bool,
    /// What the instance does about an outside primary.
    pub external_source_action: ExternalFollowAction,
}

/// Everything local.
#[derive(Debug)]
pub struct LocalInstanceState {
    pub(super) instance_name: InstanceName,
    /// The engine that the host's configuration names.
    pub engine: EngineKind,
    /// The history that a driver has named last.
    pub history: Option<HistoryName>,
    /// A program has failed its health check too often.
    pub is_unhealthy: bool,
    /// What lies on disk.
    pub data: DataDirState,
    /// Its identity, as it was last read.
    pub system_id: u64,
    /// Of the data directory.
    pub data_generation: u64,
    /// A process of it runs, as the fencer says.
    pub running: bool,
    /// Asked to stop, not gone yet.
    pub stopping: bool,
    /// Its postmaster crashed, and what is left of it is being ended.
    pub crashed: bool,
    /// A rewind or a clone is under way.
    pub rebuilding: bool,
    /// What this run was last seen to be, and when that was heard.
    pub last_poll: Option<(ServerSnapshot, ClockReading)>,
    /// Read before that look was begun: what was acknowledged by then lies in it.
    pub poll_started_at: ClockReading,
    /// The newest probe.
    pub login_probe: LoginProbeResult,
    /// Since when probes fail.
    pub logins_failing_since: Option<ClockReading>,
    /// While they fail: the server's first process works all the same.
    pub is_postmaster_active: bool,
    /// When the newest own commit was heard of, and whether it returned.
    pub last_test_commit: Option<(ClockReading, bool)>,
    /// The others have slots here.
    pub has_slots: bool,
    /// The epoch under which this run has set its gates.
    pub write_gates_epoch: Epoch,
    /// The set whose names are on disk and loaded.
    pub loaded_sync_set: Option<Revision>,
    /// Those names, as PostgreSQL shows them.
    pub expected_sync_names: String,
    /// Since when PostgreSQL shows other names than those that were set.
    pub sync_mismatch_since: Option<ClockReading>,
    /// Sessions of clients whose commits wait for less than the set.
    pub lowered_sessions: LoweredSessionScan,
    /// What the access list refuses for that; `None`: not looked at yet.
    pub refused_overrides: Option<Vec<SyncCommitOverride>>,
    /// The set that is in force everywhere.
    pub sync_set_in_effect: Option<Revision>,
    /// The switchover that is announced, and since when this run knows of it.
    pub announced_switchover: Option<(Revision, ClockReading)>,
    /// The one that this run has checkpointed for, and when.
    pub prepared_switchover: Option<(Revision, ClockReading)>,
    /// Clients may connect: to write, or at a standby to read.
    pub accepts_clients: bool,
    /// Clients were in when this start of the agent took over: that counts from when it may serve.
    pub had_clients_at_takeover: bool,
    /// Clients may log in, and are refused whatever they ask.
    pub allows_login_only: bool,
    /// Primary: since when it has kept clients out.
    pub rejecting_clients_since: Option<ClockReading>,
    /// Where the upstream's WAL ended, as the stream said last.
    pub upstream_wal_end: Lsn,
    /// Shutting clients out failed half-way: new ones may be kept out already.
    pub is_access_uncertain: bool,
    /// No client is in, or can get in: it was started so, or shut since.
    pub are_clients_locked_out: bool,
    /// This primary has let clients in since its start. A session may have outlasted each later shutting out.
    pub has_accepted_clients: bool,
    /// No commit returns: the names match no standby, in each process of the server (H7).
    pub are_commits_blocked: bool,
    /// Highest epoch this run has written.
    pub written_epoch: Epoch,
    /// Highest epoch whose first transaction was begun. While that commit waits for a standby, no query on
    /// this server sees it, although it is in the WAL and other standbys replay it.
    pub(super) begun_epoch: Epoch,
    /// Since when a standby that has an upstream does not stream.
    pub not_streaming_since: Option<ClockReading>,
    /// What the upstream has answered meanwhile.
    pub(super) upstream_checks: UpstreamProbes,
    /// Whether its WAL left the upstream's history.
    pub diverged: Option<bool>,
    /// Standby: its server replays nothing more until it is started with higher settings.
    pub are_settings_too_low: bool,
    /// Everything received is replayed up to here.
    pub replayed_end: Option<Position>,
    /// Where its WAL ends, of one that is down.
    pub stopped_wal_end: Option<Position>,
    /// The last end of the postmaster was an orderly shutdown.
    pub was_shut_down_cleanly: bool,
    /// The last end was orderly, and by a person's command.
    pub was_stopped_by_operator: bool,
    /// The agent restarts the primary in place, and the next run has not begun. The fencer and the step
    /// both report the end, in any order, and the fencer does not know that a start follows.
    pub(super) restarting: bool,
    /// The last end of everything is proven.
    pub is_exit_proven: bool,
    /// The receipt of the newest end that was heard of.
    pub last_exit_sequence: u64,
    /// What the agent does now, and what keeps it from it.
    pub activity: String,
    /// What went wrong last.
    pub problem: String,
    /// What keeps the instance from doing its part, as the senses say.
    pub conditions: InstanceConditions,
    /// The newest work that is done.
    pub completed_maintenance: Revision,
    /// A restart would lower a setting that standbys need at least as high.
    pub restart_lowers_setting: bool,
    pub(super) relay: super::relay::RelayState,
}

impl LocalInstanceState {
    /// Nothing is known yet.
    pub fn new(instance_name: InstanceName) -> Self {
        Self {
            instance_name,
            engine: EngineKind::Postgres,
            history: None,
            is_unhealthy: false,
            data: DataDirState::Empty,
            system_id: 0,
            data_generation: 0,
            running: false,
            stopping: false,
            crashed: false,
            rebuilding: false,
            last_poll: None,
            poll_started_at: ClockReading::default(),
            login_probe: LoginProbeResult::Unknown,
            logins_failing_since: None,
            is_postmaster_active: false,
            last_test_commit: None,
            has_slots: false,
            write_gates_epoch: Epoch::NONE,
            loaded_sync_set: None,
            expected_sync_names: String::new(),
            sync_mismatch_since: None,
            lowered_sessions: LoweredSessionScan::default(),
            refused_overrides: None,
            sync_set_in_effect: None,
            announced_switchover: None,
            prepared_switchover: None,
            accepts_clients: false,
            had_clients_at_takeover: false,
            upstream_wal_end: Lsn(0),
            allows_login_only: false,
            rejecting_clients_since: None,
            is_access_uncertain: false,
            are_clients_locked_out: true,
            has_accepted_clients: false,
            are_commits_blocked: false,
            written_epoch: Epoch::NONE,
            begun_epoch: Epoch::NONE,
            not_streaming_since: None,
            upstream_checks: UpstreamProbes::default(),
            diverged: None,
            are_settings_too_low: false,
            replayed_end: None,
            stopped_wal_end: None,
            was_shut_down_cleanly: false,
            was_stopped_by_operator: false,
            restarting: false,
            is_exit_proven: false,
            last_exit_sequence: 0,
            activity: String::new(),
            problem: String::new(),
            conditions: InstanceConditions::default(),
            completed_maintenance: Revision(0),
            restart_lowers_setting: false,
            relay: Default::default(),
        }
    }

    /// What lies on disk, as it was found. The upstream is not believed from a file: "itself"
    /// stands for "not known", which no directive asks for.
    pub fn record_data_directory(&mut self, found: DataDirContents) {
        self.data = match found {
            DataDirContents::Empty => DataDirState::Empty,
            DataDirContents::Cluster { system_id, generation, is_standby } => {
                (self.system_id, self.data_generation) = (system_id, generation);
                DataDirState::Present(match is_standby {
                    true => StartupRole::Standby(Some(self.instance_name.clone())),
                    false => StartupRole::Primary,
                })
            }
            DataDirContents::Broken(why) => {
                self.problem = why;
                DataDirState::Broken
            }
        };
    }

    /// A look was answered, which was begun at `asked`.
    pub fn record_poll(&mut self, asked: ClockReading, seen: ServerSnapshot, now: ClockReading) {
        if self.last_poll.is_none() && self.logins_failing_since.take().is_some() {
            // The server refused these logins while it started. That is no stall.
            self.login_probe = LoginProbeResult::Unknown;
        }
        let flushed_more = |(last, _): &(ServerSnapshot, _)| last.position.end < seen.position.end;
        if !seen.in_recovery && self.last_poll.as_ref().is_some_and(flushed_more) {
            self.conditions.record_wal_flush(self.poll_started_at);
        }
        self.poll_started_at = asked;
        self.written_epoch = self.written_epoch.max(seen.position.epoch);
        if !seen.in_recovery {
            // A promotion that outlasted its step: it is not closed on disk any more.
            self.data = DataDirState::Present(StartupRole::Primary);
        }
        let wants = matches!(self.data, DataDirState::Present(StartupRole::Standby(Some(_))));
        let streams = seen.receiver.as_ref().is_some_and(|it| it.is_streaming);
        if seen.in_recovery && wants && !streams {
            self.note_replay(&seen);
            let since = *self.not_streaming_since.get_or_insert(now);
            if now.since(since) >= COMPARE_AGAIN_AFTER {
                // What was found then is not so any more: the WAL it needs may be gone.
                self.diverged = None;
            }
        } else {
            (self.not_streaming_since, self.upstream_checks) = (None, UpstreamProbes::default());
        }
        self.rejecting_clients_since = match !seen.in_recovery && !self.accepts_clients {
            true => self.rejecting_clients_since.or(Some(now)),
            false => None,
        };
        if let Some(receiver) = seen.receiver.as_ref().filter(|it| it.upstream_end_lsn > Lsn(0)) {
            self.upstream_wal_end = receiver.upstream_end_lsn;
        }
        self.last_poll = Some((seen, now));
    }

    /// How far what it has replayed is behind its primary, as far as that is known here: WAL that has not
    /// even arrived counts.
    pub fn lag_bytes(&self) -> u64 {
        let Some((seen, _)) = self.last_poll.as_ref().filter(|(seen, _)| seen.in_recovery) else {
            return 0;
        };
        seen.replay_lag_bytes.max(self.upstream_wal_end.0.saturating_sub(seen.replayed_lsn()))
    }

    /// Names that were changed by hand are in force no more, and are to be set again; whether that was
    /// found just now. Not at the first sight of them: a look may be older than the last change of ours.
    pub fn detect_sync_tampering(&mut self, now: ClockReading) -> bool {
        let has_names = self.sync_set_in_effect.is_some() || self.are_commits_blocked;
        if !has_names
            || self.run_state() != ServerRunState::Primary
            || self.has_expected_sync_names() && !self.is_commit_lowered_globally()
        {
            self.sync_mismatch_since = None;
            return false;
        }
        let since = *self.sync_mismatch_since.get_or_insert(now);
        let are_strange = now.since(since) >= SYNC_MISMATCH_REPAIRED_AFTER;
        if are_strange {
            (self.loaded_sync_set, self.sync_set_in_effect, self.sync_mismatch_since) =
                (None, None, None);
            self.are_commits_blocked = false;
        }
        are_strange
    }

    /// The names that PostgreSQL shows.
    pub fn observed_sync_names(&self) -> &str {
        self.last_poll.as_ref().map_or("", |(seen, _)| seen.sync_names.as_str())
    }

    /// Whether the names that PostgreSQL shows are those of the set in force.
    pub fn has_expected_sync_names(&self) -> bool {
        self.last_poll.as_ref().is_some_and(|(seen, _)| seen.sync_names == self.expected_sync_names)
    }

    /// Whether a walreceiver streamed at the last look.
    pub fn is_streaming(&self) -> bool {
        let receiver = self.last_poll.as_ref().and_then(|(seen, _)| seen.receiver.as_ref());
        receiver
            .is_some_and(|receiver| receiver.is_streaming && receiver.silent_ms < STREAM_SILENT_MS)
    }

    /// Standby: its server receives from its upstream on disk. A stream that it was only just told
    /// to leave is none: what came over that may be nowhere else.
    pub(super) fn streams_from_upstream(&self, from_log: &LogView) -> bool {
        let DataDirState::Present(StartupRole::Standby(Some(upstream))) = &self.data else {
            return false;
        };
        let receiver = self.last_poll.as_ref().and_then(|(seen, _)| seen.receiver.as_ref());
        let receiver = receiver.filter(|receiver| receiver.is_streaming);
        receiver.is_some_and(|it| from_log.instances_by_address.get(&it.address) == Some(upstream))
    }

    /// A fresh connection was made, within so many milliseconds.
    pub fn record_login_success(&mut self, took_ms: u64) {
        (self.logins_failing_since, self.is_postmaster_active) = (None, false);
        self.login_probe = LoginProbeResult::Answered(took_ms);
    }

    /// A fresh connection that was begun at `begun` was not made. `works`: the server's first process did
    /// something meanwhile.
    pub fn record_login_failure(
        &mut self,
        reason: String,
        works: bool,
        begun: ClockReading,
        now: ClockReading,
    ) {
        self.is_postmaster_active = works;
        let since = *self.logins_failing_since.get_or_insert(begun);
        self.login_probe = LoginProbeResult::Failed { since_ms: now.since(since).as_ms(), reason };
    }

    /// An own commit returned, or did not in time.
    pub fn record_test_commit(&mut self, returned: bool, now: ClockReading) {
        self.last_test_commit = Some((now, returned));
    }

    /// What is announced to it, if it serves: whether that is another switchover than before, or none any
    /// more. It is prepared for that one only.
    pub fn record_switchover_announcement(
        &mut self,
        from_log: Option<Revision>,
        now: ClockReading,
    ) -> bool {
        let wants = from_log.filter(|_| self.is_serving_primary());
        let changes = self.announced_switchover.map(|(operation, _)| operation) != wants;
        if changes {
            self.announced_switchover = wants.map(|operation| (operation, now));
            self.prepared_switchover = None;
        }
        changes
    }

    /// What a stop would have to write is written; whether that is still asked for.
    pub fn record_checkpoint(&mut self, operation: Revision, now: ClockReading) -> bool {
        let counts = self.announced_switchover.is_some_and(|(announced, _)| announced == operation);
        if counts {
            self.prepared_switchover = Some((operation, now));
        }
        counts
    }

    fn recent_poll(&self, now: ClockReading) -> Option<&ServerSnapshot> {
        let (seen, at) = self.last_poll.as_ref()?;
        (now.since(*at) < POLL_RESULT_VALID_FOR).then_some(seen)
    }

    /// What runs.
    pub fn run_state(&self) -> ServerRunState {
        if self.rebuilding {
            return ServerRunState::Rebuilding;
        }
        if !self.running {
            return ServerRunState::Down;
        }
        if self.stopping {
            return ServerRunState::Stopping;
        }
        match &self.last_poll {
            // It answers, and lets the agent open no session: what lies on disk says what it is.
            None if self.conditions.is_agent_locked_out() => match self.data {
                DataDirState::Present(StartupRole::Primary) => ServerRunState::Primary,
                _ => ServerRunState::Standby,
            },
            None => ServerRunState::Starting,
            Some((seen, _)) if seen.in_recovery => ServerRunState::Standby,
            Some(_) => ServerRunState::Primary,
        }
    }

    /// It is a primary that lets clients in.
    pub fn is_serving_primary(&self) -> bool {
        self.accepts_clients && self.run_state() == ServerRunState::Primary
    }

    /// S8: for how long it may be named the primary, of what its rights alone would allow.
    pub fn advertisable_as_primary(&self, naming: PrimaryValidity) -> PrimaryValidity {
        if self.is_serving_primary() { naming } else { PrimaryValidity::Never }
    }

    /// How far its flushed WAL reaches.
    pub fn position(&self) -> Option<Position> {
        match self.run_state() {
            _ if self.engine == EngineKind::Exec => Some(Position::default()),
            ServerRunState::Down => self.stopped_wal_end,
            _ => self.replayed_end.max(self.last_poll.as_ref().map(|(seen, _)| seen.position)),
        }
    }

    /// H: how far the WAL of a primary reached, and when that was asked.
    pub fn watermark(&self) -> Option<Watermark> {
        let primary = self.data == DataDirState::Present(StartupRole::Primary) && self.running;
        let seen = self.last_poll.as_ref().filter(|(seen, _)| primary && !seen.in_recovery);
        let sampled = HolderInstant(self.poll_started_at.boottime_us);
        // Any other unknown history would seem to hold the mark of one.
        let is_known =
            |at: &Position| self.engine == EngineKind::Postgres || at.epoch != Epoch::NONE;
        seen.map(|(seen, _)| seen.position).filter(is_known).map(|at| Watermark { at, sampled })
    }

    /// B: which data a start of the agent presents, on an instance that has led `led`.
    pub fn data_identity(&self, led: Epoch) -> Option<DataIdentity> {
        matches!(self.data, DataDirState::Present(_)).then(|| DataIdentity {
            system: self.system_id,
            generation: self.data_generation,
            epoch: if self.engine == EngineKind::Postgres {
                led.max(self.written_epoch)
            } else {
                Epoch::NONE
            },
            position: self.position(),
            out_of_recovery: self.data == DataDirState::Present(StartupRole::Primary),
        })
    }

    /// What it does now, for people: a step, or what goes on beside.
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

    /// The core's world.
    pub fn snapshot(&self, from_log: &LogView, now: ClockReading) -> InstanceSnapshot {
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
                _ => self.position(),
            },
            received: self.position(),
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
            has_locked_out_clients: self.are_clients_locked_out || leaves_out(Mutant::ReadersShut),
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

    /// What the coordinators are told; the shell adds what it sees of others and of its fencer.
    pub fn observation(
        &self,
        from_log: &LogView,
        agent_state: &AgentState,
        now: ClockReading,
    ) -> Observation {
        let run = self.run_state();
        let seen = self.last_poll.as_ref().map(|(seen, _)| seen);
        let replay_lag_bytes = seen.filter(|it| it.in_recovery).map_or(0, |it| it.replay_lag_bytes);
        let receiver = |it: &WalReceiverSnapshot| WalReceiverStatus {
            upstream: from_log.instances_by_address.get(&it.address).cloned(),
            is_streaming: it.is_streaming,
            silent_ms: it.silent_ms,
        };
        Observation {
            // That it is dead is news at once; that nothing is left of it is a receipt's to say.
            run_state: if self.crashed && run == ServerRunState::Primary {
                ServerRunState::Down
            } else {
                run
            },
            was_stopped_cleanly: run == ServerRunState::Down
                && (self.was_stopped_by_operator || self.restarting),
            position: self.position(),
            replay_lag_bytes,
            unreceived_bytes: self.lag_bytes().saturating_sub(replay_lag_bytes),
            receiver: seen.and_then(|seen| seen.receiver.as_ref()).map(receiver),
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
            ..Observation::default()
        }
    }
}
