//! The agent's knowledge of its own database, kept between polls: what the agent last observed and
//! when, and what its own steps have changed since. From this knowledge the module builds the input
//! of [`super::next_step`], which chooses the next step, and the report for the coordinators.
//!
//! The module never reads a clock. The caller passes in the time, and an old poll result does not
//! count as evidence that the server still answers. The effects of steps are in
//! [`super::step_effects`], and the handling of a lowered `synchronous_commit` is in
//! [`super::lowered_commits`].

mod summaries;

use std::collections::BTreeMap;

use super::conditions::InstanceConditions;
use super::lowered_commits::{SyncCommitBypassScan, SyncCommitOverride};
use super::missing_stream::UpstreamProbes;
pub use super::server_state::{DataDirContents, ServerSnapshot, WalReceiverSnapshot};
use super::{
    DataDirState, ExternalFollowAction, HaltLevel, PrimaryRouteValidity, RpoLag, StartupRole,
};
use crate::id::{Epoch, InstanceName, Revision};
use crate::role::lineage::ReplicationHistoryHash;
use crate::role::observe::{LoginProbeResult, ServerRunState};
use crate::role::{FenceAckKind, Lsn, MaintenanceKind, Position};
use crate::spec::EngineKind;
use crate::time::{ClockReading, Micros};

/// A poll result older than this no longer shows that the server answers queries.
const POLL_RESULT_VALID_FOR: Micros = Micros::from_ms(1_500);
/// A replication stream that has delivered nothing for this long is considered dead. A working
/// walsender sends a message at least once per second.
pub const STREAM_SILENT_MS: u64 = 5_000;
/// A standby that has not streamed for this long is considered disconnected, and not just
/// reconnecting.
pub(super) const DISCONNECTED_AFTER: Micros = Micros::from_ms(1_000);
/// If a standby still does not stream after this long, its WAL is compared with its upstream's
/// history again.
const COMPARE_AGAIN_AFTER: Micros = Micros::from_ms(30_000);
/// How long an unexpected `synchronous_standby_names` must persist before the agent rewrites the
/// setting. A poll result can be this old when it arrives, and so may predate the agent's own last
/// change.
const SYNC_MISMATCH_REPAIRED_AFTER: Micros = Micros::from_ms(500);

/// What the agent has learned from the coordinators, and derived from their instructions. Unlike
/// the agent state file, this is kept only in memory.
#[derive(Clone, Debug, Default)]
pub struct AgentClusterView {
    /// True if the Raft log has accepted this start of the agent.
    pub is_start_accepted: bool,
    /// True if the primary may accept writes now, under its lease or in failsafe mode.
    pub may_serve: bool,
    /// True if the coordinators have confirmed this instance's lease as primary, and the lease has
    /// not expired.
    pub holds_lease: bool,
    /// True if the policy's `on_lowered_sync` is `strict`: the agent locks out clients whose
    /// commits skip the synchronous standbys, instead of only reporting them.
    pub is_sync_strict: bool,
    /// True if this instance is likely to be the next primary.
    pub is_expected_primary: bool,
    /// The lowest timeline number that a promotion may use. 0 if the coordinators have not sent one
    /// yet.
    pub timeline: u32,
    /// The epoch for which the Raft log has recorded a completed promotion.
    pub promoted_epoch: Epoch,
    /// True if the promotion is recorded, but clients are not routed to this primary until the
    /// agent reports the promotion again. This happens after a fence was aborted.
    pub is_route_closed: bool,
    /// Revision of the set of synchronous standbys that, according to the Raft log, has all
    /// previously acknowledged commits. `None` if the current set is not known to have them.
    pub covered_sync_set: Option<Revision>,
    /// This instance's strongest fence acknowledgement in the Raft log: the fence, what the
    /// instance has proved, and its WAL position.
    pub committed_fence_ack: Option<(Revision, FenceAckKind, Option<Position>)>,
    /// True if the instance from which this standby should stream answers connection attempts.
    pub upstream_answers: bool,
    /// Maps each `host:port` address to the instance that has that address.
    pub instances_by_address: BTreeMap<String, InstanceName>,
    /// The maintenance task (restart, reload or reinit) that operators requested, with its id, if
    /// it is this instance's turn.
    pub maintenance_task: Option<(Revision, MaintenanceKind)>,
    /// True if the service is one half of an active-active pair.
    pub is_site: bool,
    /// How far a cutover (a restore or a major upgrade) requires this instance to stop.
    pub cutover_halt: HaltLevel,
    /// How close the replication lag to another region is to the hard RPO.
    pub rpo_lag: RpoLag,
    /// True if a drill is interrupting this standby's replication on purpose.
    pub is_replication_cut: bool,
    /// Whether and from where this instance should stream, if the service follows an external
    /// primary that Regent does not manage.
    pub external_source_action: ExternalFollowAction,
}

/// Everything that the agent knows in memory about its own database: the data directory, the
/// running server, and the effects of the agent's steps.
#[derive(Debug)]
pub struct LocalInstanceState {
    /// The name of this instance.
    pub(super) instance_name: InstanceName,
    /// The database engine, as set in the agent's configuration file.
    pub engine: EngineKind,
    /// The replication history that the driver last reported. Used only for engines that are
    /// managed through a driver.
    pub history: Option<ReplicationHistoryHash>,
    /// True if the managed program (the `Exec` engine) has failed its health check too many times.
    pub is_unhealthy: bool,
    /// The state of the data directory, including the role in which the server would start.
    pub data: DataDirState,
    /// The system identifier that was last read from the data directory.
    pub system_id: u64,
    /// The generation number of the data directory. Each clone or rewind begins a new generation.
    pub data_generation: u64,
    /// True if the fencer reports that a process of the server is running.
    pub running: bool,
    /// True if the agent has begun to stop the server, and that step has not ended yet.
    pub stopping: bool,
    /// True if the postmaster has crashed, and its remaining processes are being killed.
    pub crashed: bool,
    /// True while a rewind or a clone is in progress.
    pub rebuilding: bool,
    /// The result of the last poll of the running server, and when that result arrived. `None` if
    /// the server has not answered since it started.
    pub last_poll: Option<(ServerSnapshot, ClockReading)>,
    /// A time just before the last answered poll began. The WAL position from that poll includes
    /// every commit that was acknowledged by this time.
    pub poll_started_at: ClockReading,
    /// The result of the most recent test login.
    pub login_probe: LoginProbeResult,
    /// When test logins began to fail. `None` if they are not failing.
    pub logins_failing_since: Option<ClockReading>,
    /// True if the postmaster still shows activity although test logins fail.
    pub is_postmaster_active: bool,
    /// When the result of the most recent test commit arrived, and whether that commit completed in
    /// time.
    pub last_test_commit: Option<(ClockReading, bool)>,
    /// True if this server has a replication slot for each other instance.
    pub has_slots: bool,
    /// The epoch for which the write gates of an active-active pair were set since the server
    /// started. `Epoch::NONE` if they have not been set.
    pub write_gates_epoch: Epoch,
    /// Revision of the set of synchronous standbys that is written to `synchronous_standby_names`
    /// and loaded. `None` if the setting must be written again.
    pub loaded_sync_set: Option<Revision>,
    /// The value of `synchronous_standby_names` that the agent last set, as PostgreSQL shows it.
    pub expected_sync_names: String,
    /// Since when the primary has shown a `synchronous_standby_names` that the agent did not set,
    /// or a server-wide lowered `synchronous_commit`. `None` if both settings are as expected.
    pub sync_mismatch_since: Option<ClockReading>,
    /// Client sessions that have lowered `synchronous_commit`, so that their commits do not wait
    /// for the synchronous standbys.
    pub lowered_sessions: SyncCommitBypassScan,
    /// The roles and databases that the access rules deny because they lower `synchronous_commit`.
    /// `None` if the agent does not know yet what the rules deny.
    pub refused_overrides: Option<Vec<SyncCommitOverride>>,
    /// Revision of the set of synchronous standbys that every server process is known to use.
    /// `None` if no set is known to be in effect.
    pub sync_set_in_effect: Option<Revision>,
    /// The id of the switchover that the Raft leader has announced, and when the agent learned of
    /// it during this run of the server.
    pub announced_switchover: Option<(Revision, ClockReading)>,
    /// The id of the switchover for which the running server has completed a checkpoint, and when
    /// the checkpoint completed.
    pub prepared_switchover: Option<(Revision, ClockReading)>,
    /// True if clients may connect: to write on a primary, or to read on a standby.
    pub accepts_clients: bool,
    /// True if the server accepted clients when this agent process took it over. The agent treats
    /// the server as accepting clients only once the instance may accept writes.
    pub had_clients_at_takeover: bool,
    /// True if clients can log in to this standby, but all their queries are refused.
    pub allows_login_only: bool,
    /// Since when this primary has been rejecting clients. `None` on a standby, and while clients
    /// are accepted.
    pub rejecting_clients_since: Option<ClockReading>,
    /// The end of the upstream's WAL, as last reported over the replication stream. 0 if unknown.
    pub upstream_wal_end: Lsn,
    /// True if the server's access rules may differ from what the agent assumes, for example
    /// because a step to reject clients failed halfway. The rules must then be applied again.
    pub is_access_uncertain: bool,
    /// True if it is certain that no client is connected or can connect, because the server was
    /// started that way or all clients were locked out since.
    pub are_clients_locked_out: bool,
    /// True if this primary has accepted clients at any time since it started. A client session may
    /// have survived every later attempt to lock clients out.
    pub has_accepted_clients: bool,
    /// True if no commit can complete, because every server process uses a
    /// `synchronous_standby_names` that matches no standby. The agent blocks commits in this way to
    /// keep a hard RPO (the recovery point deadline rule, H7).
    pub are_commits_blocked: bool,
    /// The highest epoch that is known to be in this instance's WAL.
    pub written_epoch: Epoch,
    /// The highest epoch whose first transaction the agent has begun. While that commit waits for a
    /// standby, no query on this server can see it, although it is already in the WAL and other
    /// standbys replay it.
    pub(super) begun_epoch: Epoch,
    /// Since when this standby has had an upstream configured without streaming from it. `None` if
    /// it streams, or has no upstream.
    pub not_streaming_since: Option<ClockReading>,
    /// How the upstream has answered the agent's role checks since this standby stopped streaming.
    pub(super) upstream_checks: UpstreamProbes,
    /// Whether this instance's WAL has diverged from its upstream's history. `None` if the two have
    /// not been compared, or must be compared again.
    pub diverged: Option<bool>,
    /// True if this standby cannot continue to replay WAL until it restarts with higher values for
    /// settings such as `max_connections`.
    pub are_settings_too_low: bool,
    /// The end of the standby's WAL, once the standby has replayed everything that it received.
    /// `None` until then.
    pub replayed_end: Option<Position>,
    /// The end of the WAL of a stopped server. `None` if the server is running, or the end has not
    /// been determined.
    pub stopped_wal_end: Option<Position>,
    /// True if the agent last stopped the server with a clean shutdown.
    pub was_shut_down_cleanly: bool,
    /// True if the server last stopped because an operator shut it down cleanly.
    pub was_stopped_by_operator: bool,
    /// True while the agent is restarting the primary in place, and the new server has not started
    /// yet. Both the fencer and the restart step report the stop, in either order, and the fencer
    /// does not know that a start will follow.
    pub(super) restarting: bool,
    /// True if the kernel confirmed that no process was left when the server last stopped.
    pub is_exit_proven: bool,
    /// Sequence number of the newest server exit that the fencer has reported.
    pub last_exit_sequence: u64,
    /// A description, for operators, of the step that the agent is running or of what prevents it.
    /// Empty if there is no such step.
    pub activity: String,
    /// A description of the most recent error, for operators.
    pub problem: String,
    /// The problems that the agent's probes have found, such as a stalled disk or refused logins.
    pub conditions: InstanceConditions,
    /// The id of the newest maintenance task that this instance has completed.
    pub completed_maintenance: Revision,
    /// True if a restart would lower a setting, such as `max_connections`, that must be at least as
    /// high on the standbys as on the primary.
    pub restart_lowers_setting: bool,
    /// The state of cascading replication: which standby this instance should stream from, and
    /// which one it uses now.
    pub(super) relay: super::relay::CascadingUpstreamState,
}

impl LocalInstanceState {
    /// Creates the state for an instance, before anything is known about its data directory or its
    /// server.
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
            lowered_sessions: SyncCommitBypassScan::default(),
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

    /// Records what the agent found in the data directory.
    ///
    /// The upstream in a standby's configuration file is not trusted. The instance's own name is
    /// stored instead, which means "unknown". No directive specifies that upstream, so the agent
    /// always sets the upstream again.
    pub fn record_data_directory(&mut self, found: DataDirContents) {
        self.data = match found {
            DataDirContents::Empty => DataDirState::Empty,
            DataDirContents::Cluster { system_id, generation, is_standby } => {
                self.system_id = system_id;
                self.data_generation = generation;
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

    /// Records the result of a poll of the running server. `asked` is the time at which the poll
    /// began.
    pub fn record_poll(&mut self, asked: ClockReading, seen: ServerSnapshot, now: ClockReading) {
        if self.last_poll.is_none() && self.logins_failing_since.take().is_some() {
            // These logins failed only because the server was still starting, so they must not
            // count as a stall.
            self.login_probe = LoginProbeResult::Unknown;
        }
        if !seen.in_recovery
            && let Some((previous, _)) = &self.last_poll
            && previous.position.end < seen.position.end
        {
            self.conditions.record_wal_flush(self.poll_started_at);
        }
        self.poll_started_at = asked;
        self.written_epoch = self.written_epoch.max(seen.position.epoch);
        if !seen.in_recovery {
            // The server is out of recovery, for example because a promotion completed after its
            // step had ended. So the data directory would now start as a primary.
            self.data = DataDirState::Present(StartupRole::Primary);
        }
        let has_upstream =
            matches!(self.data, DataDirState::Present(StartupRole::Standby(Some(_))));
        let is_streaming = seen.receiver.as_ref().is_some_and(|receiver| receiver.is_streaming);
        if seen.in_recovery && has_upstream && !is_streaming {
            self.note_replay(&seen);
            let since = *self.not_streaming_since.get_or_insert(now);
            if now.since(since) >= COMPARE_AGAIN_AFTER {
                // The last comparison with the upstream is outdated: the WAL that this standby
                // needs may have been removed since.
                self.diverged = None;
            }
        } else {
            self.not_streaming_since = None;
            self.upstream_checks = UpstreamProbes::default();
        }
        let is_rejecting_primary = !seen.in_recovery && !self.accepts_clients;
        self.rejecting_clients_since =
            if is_rejecting_primary { self.rejecting_clients_since.or(Some(now)) } else { None };
        if let Some(receiver) = &seen.receiver
            && receiver.upstream_end_lsn > Lsn(0)
        {
            self.upstream_wal_end = receiver.upstream_end_lsn;
        }
        self.last_poll = Some((seen, now));
    }

    /// Returns how many bytes of WAL this standby still has to replay, as far as it knows. This
    /// includes WAL that the upstream has but the standby has not received yet. Returns 0 if the
    /// server is not a standby.
    pub fn lag_bytes(&self) -> u64 {
        let Some((seen, _)) = self.last_poll.as_ref().filter(|(seen, _)| seen.in_recovery) else {
            return 0;
        };
        seen.replay_lag_bytes.max(self.upstream_wal_end.0.saturating_sub(seen.replayed_lsn()))
    }

    /// Detects that someone has changed `synchronous_standby_names` on the primary, or has lowered
    /// `synchronous_commit` for the whole server. If so, marks the set of synchronous standbys as
    /// no longer in effect, so that the agent writes it again, and returns true.
    ///
    /// The mismatch must persist for `SYNC_MISMATCH_REPAIRED_AFTER`, because a single poll result
    /// may predate the agent's own last change.
    pub fn detect_sync_tampering(&mut self, now: ClockReading) -> bool {
        let has_names = self.sync_set_in_effect.is_some() || self.are_commits_blocked;
        let is_checked = has_names && self.run_state() == ServerRunState::Primary;
        let has_mismatch =
            is_checked && (!self.has_expected_sync_names() || self.is_commit_lowered_globally());
        if !has_mismatch {
            self.sync_mismatch_since = None;
            return false;
        }
        let since = *self.sync_mismatch_since.get_or_insert(now);
        let has_persisted = now.since(since) >= SYNC_MISMATCH_REPAIRED_AFTER;
        if has_persisted {
            self.loaded_sync_set = None;
            self.sync_set_in_effect = None;
            self.sync_mismatch_since = None;
            self.are_commits_blocked = false;
        }
        has_persisted
    }

    /// Returns the value of `synchronous_standby_names` from the last poll, or an empty string if
    /// there was no poll.
    pub fn observed_sync_names(&self) -> &str {
        self.last_poll.as_ref().map_or("", |(seen, _)| seen.sync_names.as_str())
    }

    /// True if the last poll showed the value of `synchronous_standby_names` that the agent had
    /// set.
    pub fn has_expected_sync_names(&self) -> bool {
        self.last_poll.as_ref().is_some_and(|(seen, _)| seen.sync_names == self.expected_sync_names)
    }

    /// True if the last poll showed a walreceiver that was streaming and had recently received a
    /// message.
    pub fn is_streaming(&self) -> bool {
        let receiver = self.last_poll.as_ref().and_then(|(seen, _)| seen.receiver.as_ref());
        receiver
            .is_some_and(|receiver| receiver.is_streaming && receiver.silent_ms < STREAM_SILENT_MS)
    }

    /// True if this standby streams from the upstream that is configured on disk. A remaining
    /// stream from the previous upstream does not count, because the WAL received over that stream
    /// may exist nowhere else.
    pub(super) fn streams_from_upstream(&self, from_log: &AgentClusterView) -> bool {
        let DataDirState::Present(StartupRole::Standby(Some(upstream))) = &self.data else {
            return false;
        };
        let receiver = self.last_poll.as_ref().and_then(|(seen, _)| seen.receiver.as_ref());
        receiver.is_some_and(|receiver| {
            receiver.is_streaming
                && from_log.instances_by_address.get(&receiver.address) == Some(upstream)
        })
    }

    /// Records that a test login succeeded, and took `took_ms` milliseconds.
    pub fn record_login_success(&mut self, took_ms: u64) {
        self.logins_failing_since = None;
        self.is_postmaster_active = false;
        self.login_probe = LoginProbeResult::Answered(took_ms);
    }

    /// Records that a test login, started at `begun`, failed for `reason`. `is_postmaster_active`
    /// is true if the postmaster showed any activity in the meantime.
    pub fn record_login_failure(
        &mut self,
        reason: String,
        is_postmaster_active: bool,
        begun: ClockReading,
        now: ClockReading,
    ) {
        self.is_postmaster_active = is_postmaster_active;
        let since = *self.logins_failing_since.get_or_insert(begun);
        self.login_probe = LoginProbeResult::Failed { since_ms: now.since(since).as_ms(), reason };
    }

    /// Records the result of a test commit. `returned` is false if the commit did not complete in
    /// time.
    pub fn record_test_commit(&mut self, returned: bool, now: ClockReading) {
        self.last_test_commit = Some((now, returned));
    }

    /// Records the id of the switchover that the Raft leader has announced, or `None` if there is
    /// none. An announcement counts only on a primary that serves clients.
    ///
    /// Returns true if the announcement changed. A checkpoint made for the previous switchover then
    /// no longer counts.
    pub fn record_switchover_announcement(
        &mut self,
        from_log: Option<Revision>,
        now: ClockReading,
    ) -> bool {
        let announced = from_log.filter(|_| self.is_serving_primary());
        let has_changed = self.announced_switchover.map(|(operation, _)| operation) != announced;
        if has_changed {
            self.announced_switchover = announced.map(|operation| (operation, now));
            self.prepared_switchover = None;
        }
        has_changed
    }

    /// Records that the checkpoint for the switchover `operation` has completed. Returns false, and
    /// records nothing, if that switchover is no longer announced.
    pub fn record_checkpoint(&mut self, operation: Revision, now: ClockReading) -> bool {
        let is_still_announced =
            self.announced_switchover.is_some_and(|(announced, _)| announced == operation);
        if is_still_announced {
            self.prepared_switchover = Some((operation, now));
        }
        is_still_announced
    }

    /// Returns the result of the last poll, or `None` if there is none or it is too old to describe
    /// the present.
    fn recent_poll(&self, now: ClockReading) -> Option<&ServerSnapshot> {
        let (seen, at) = self.last_poll.as_ref()?;
        (now.since(*at) < POLL_RESULT_VALID_FOR).then_some(seen)
    }

    /// Returns the current state of the server, such as down, starting, standby or primary.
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
            // The server is running but refuses the agent's logins, so its role is taken from the
            // data directory.
            None if self.conditions.is_agent_locked_out() => match self.data {
                DataDirState::Present(StartupRole::Primary) => ServerRunState::Primary,
                _ => ServerRunState::Standby,
            },
            None => ServerRunState::Starting,
            Some((seen, _)) if seen.in_recovery => ServerRunState::Standby,
            Some(_) => ServerRunState::Primary,
        }
    }

    /// True if the server is a primary that accepts client connections.
    pub fn is_serving_primary(&self) -> bool {
        self.accepts_clients && self.run_state() == ServerRunState::Primary
    }

    /// Returns how long this instance may be advertised to clients as the primary (the route
    /// freshness rule, S8). `naming` is what its lease or failsafe mode allows, and applies only
    /// while the server is a primary that accepts clients.
    pub fn primary_route_validity(&self, naming: PrimaryRouteValidity) -> PrimaryRouteValidity {
        if self.is_serving_primary() { naming } else { PrimaryRouteValidity::Never }
    }

    /// Returns the end of the instance's flushed WAL, or `None` if that is not known. A program
    /// without data always has the default position.
    pub fn flushed_wal_position(&self) -> Option<Position> {
        match self.run_state() {
            _ if self.engine == EngineKind::Exec => Some(Position::default()),
            ServerRunState::Down => self.stopped_wal_end,
            _ => self.replayed_end.max(self.last_poll.as_ref().map(|(seen, _)| seen.position)),
        }
    }
}
