//! The status report that an agent sends about its own instance and about the other instances that
//! it probes.
//!
//! Status reports are not written to the Raft log. The Raft leader keeps the newest report from
//! each agent in memory, and uses it to decide what to propose, such as a failover.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::{Epoch, InstanceName, Revision};
use crate::role::condition::{ConditionKind, InstanceCondition};
use crate::role::logical_slots::LogicalSlotSample;
use crate::role::outside::ExternalPrimaryReport;
use crate::role::{DirectiveNumber, Lsn, Position};
use crate::time::WallMs;

/// The state of an instance's database server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServerRunState {
    /// No process is running on the data directory.
    #[default]
    Down,
    /// The server is starting, and does not accept queries yet.
    Starting,
    /// The server is running in recovery.
    Standby,
    /// The server is running, and is not in recovery.
    Primary,
    /// The server is shutting down.
    Stopping,
    /// The data directory is being rewound or cloned.
    Rebuilding,
}

worded!(ServerRunState {
    Down = "down",
    Starting = "starting",
    Standby = "standby",
    Primary = "primary",
    Stopping = "stopping",
    Rebuilding = "rebuilding",
});

/// An agent's status report about its instance. The agent sends it periodically, and immediately
/// after a significant change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InstanceStatusReport {
    pub run_state: ServerRunState,
    /// True if the server is down after a clean shutdown that the agent did not request, or is down
    /// for a restart.
    pub was_stopped_cleanly: bool,
    /// The end of the instance's flushed WAL, or `None` if it is unknown.
    pub position: Option<Position>,
    /// Bytes of WAL that a standby has received but not yet replayed. Agents before release 0.4.0
    /// include `unreceived_bytes` in this value, so their replay appears to be further behind than
    /// it is.
    pub replay_lag_bytes: u64,
    /// Bytes of WAL that the upstream server has announced, but that have not arrived yet.
    pub unreceived_bytes: u64,
    /// The state of the WAL receiver, or `None` if none is running.
    pub receiver: Option<WalReceiverStatus>,
    /// One entry for each instance that streams WAL from this one.
    pub senders: Vec<WalSenderStatus>,
    /// The result of the agent's last attempt to run a query on a new connection.
    pub probe: LoginProbeResult,
    /// On a primary, the agent's last synchronous test commit.
    pub test_commit: Option<TestCommitStatus>,
    /// On a primary, the revision of the set of synchronous standbys that is confirmed to be in
    /// effect in `synchronous_standby_names`.
    pub active_sync_set: Option<Revision>,
    /// Revision of the set of synchronous standbys that has acknowledged a transaction begun after
    /// the set took effect. This shows that all earlier commits have been replicated to that set.
    pub replicated_sync_set: Option<Revision>,
    /// The switchover for which the primary has completed its preparatory checkpoint in its current
    /// run.
    pub checkpointed_switchover: Option<Revision>,
    /// The epoch in which the instance accepts writes, or [`Epoch::NONE`] if it accepts none.
    pub serving_epoch: Epoch,
    /// The results of probing the other instances directly.
    pub peer_probes: Vec<PeerReachability>,
    /// The number of the newest desired role that the agent has accepted.
    pub accepted_directive: DirectiveNumber,
    /// Description of the agent's current step, for operators. Empty if no step is running.
    pub current_step: String,
    /// Why the instance cannot reach its desired role. Empty if there is no problem.
    pub problem: String,
    /// While logins fail: true if the postmaster is still doing work, which means that logins are
    /// merely slow. A postmaster that is frozen, or waiting for a dead disk, does no work.
    pub is_postmaster_active: bool,
    /// Describes how `synchronous_commit` was lowered or `synchronous_standby_names` was changed
    /// outside Regent. Empty if neither happened.
    pub sync_commit_tampering: String,
    /// Free space on the disk that holds the data directory.
    pub disk_free_bytes: u64,
    /// Information about the instance's fencer, the process that kills the server when its lease
    /// expires.
    pub fencer: FencerSummary,
    /// The `host:port` at which the agent answers health checks. If the host is omitted, it is that
    /// of the instance's declared address. Empty if the agent does not report one.
    pub health_check_address: String,
    /// The problems that currently impair the instance.
    pub conditions: Vec<InstanceCondition>,
    /// Id of the newest maintenance request (restart, reload or reinit) that the instance has
    /// completed.
    pub completed_maintenance: Revision,
    /// True if a restart would lower a setting that standbys need at least as high as their
    /// primary, such as `max_connections`.
    pub restart_lowers_setting: bool,
    /// Id of the newest fault that the agent has injected for a failover drill.
    pub last_injected_fault: Revision,
    /// True if this standby, in one half of an active-active pair, lacks a copy of the replication
    /// slot for the other half. Promoting it would force a reload of the replicated data.
    pub lacks_site_slot: bool,
    /// The server's logical replication slots when the agent last read them. `None` if it has not
    /// read them, or is too old to report them.
    pub logical_slots: Option<LogicalSlotSample>,
    /// True if the instance is a program without data. As a standby it runs nothing, and needs no
    /// replication stream.
    pub has_no_data: bool,
    /// On a primary with a backup program: the points in time to which the service can be restored
    /// from its archive.
    pub restore_windows: Option<RestorableRanges>,
    /// The commits that a recent rewind discarded, or `None` if there was no recent rewind.
    pub discarded: Option<DiscardedCommits>,
    /// Set if this former primary needed no rewind, because its WAL ended exactly where the new
    /// timeline began.
    pub ended_at_fork: Option<TimelineForkPoint>,
    /// Measurements for `regent doctor`.
    pub gauges: InstanceGauges,
    /// During idle polling, the time until the agent's next report, in milliseconds. 0 during
    /// normal polling.
    pub idle_interval_ms: u64,
    /// True if the agent has just started beside a running server, and has neither admitted nor
    /// locked out clients yet.
    pub may_have_clients: bool,
    /// What the agent knows about the external primary (not managed by Regent) that its instance
    /// replicates from, if there is one.
    pub source: Option<Box<ExternalPrimaryReport>>,
    /// The versions of the agent and the fencer.
    pub versions: InstanceVersions,
}

impl InstanceStatusReport {
    /// Returns true if the instance has completed the maintenance task `id`. A higher ID proves
    /// nothing, because it can be from before a restore of the coordinators.
    pub fn has_completed(&self, id: Revision) -> bool {
        self.completed_maintenance == id
    }

    /// How far a standby's replay is behind its upstream, including WAL that has not arrived.
    pub const fn total_lag_bytes(&self) -> u64 {
        self.replay_lag_bytes.saturating_add(self.unreceived_bytes)
    }
}

/// The point at which a promotion started a new timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimelineForkPoint {
    /// The LSN at which the parent timeline ends.
    pub at: Lsn,
    /// The new timeline.
    pub timeline: u32,
}

/// The release and Git commit of an instance's agent and fencer. Both are empty for releases before
/// 0.3.0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InstanceVersions {
    /// The agent's version.
    pub agent: String,
    /// The fencer's version. It can differ from the agent's, because the fencer keeps running when
    /// the agent restarts.
    pub fencer: String,
}

/// Diagnostic measurements of an instance, on which no role decision depends. A value is `None` if
/// it is unknown, or if the agent is too old to report it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InstanceGauges {
    /// Duration of the agent's newest test commit in microseconds, if it completed.
    pub commit_us: Option<u64>,
    /// Free space on the data disk or the WAL disk, whichever has less.
    pub min_free_bytes: Option<u64>,
    /// Time since the agent last tested its files and its logins to the other instances, in
    /// milliseconds.
    pub self_test_age_ms: Option<u64>,
    /// The first eight bytes of the SHA-256 hash of the agent's CA bundle.
    pub ca_bundle_hash: Option<u64>,
    /// When the agent's TLS certificate expires. The coordinators reject the agent from then on.
    pub certificate_expires_at: Option<WallMs>,
    /// The size of the data directory, without the WAL.
    pub data_bytes: Option<u64>,
    /// True if this primary has logical replication slots that are synchronized to its standbys.
    pub has_failover_slots: bool,
}

/// The transactions that a rewind of a former primary discards. The WAL does not show whether their
/// commits were acknowledged to clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct DiscardedCommits {
    /// The LSN at which the instance's WAL diverged from the current primary's history.
    #[n(0)]
    pub fork: Lsn,
    /// Number of commits after the point of divergence.
    #[n(1)]
    pub count: u64,
    /// True if part of the discarded WAL could not be counted or saved.
    #[n(2)]
    pub is_partial: bool,
    /// The directory on the instance's host in which the discarded WAL is saved.
    #[n(3)]
    pub kept_in: String,
    /// The timeline that began at `fork`, or 0 if no timeline began there.
    #[n(4)]
    pub timeline: u32,
}

/// Maximum number of restorable time ranges in one status report. Each gap in the WAL archive ends
/// a range.
pub const MAX_RESTORE_WINDOWS: usize = 4;

/// The time ranges to which a service can be restored, along the timeline history of its current
/// data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestorableRanges {
    /// The start and end of each restorable time range, oldest first. Empty if no backup is an
    /// ancestor of the current data.
    pub windows: Vec<(WallMs, WallMs)>,
    /// When the newest usable backup finished.
    pub newest_backup: Option<WallMs>,
    /// The highest timeline in the archive for the current system identifier, whichever server
    /// wrote it. `None` if there is none, or if the agent is too old to report it.
    pub highest_timeline: Option<u32>,
    /// The age at which the newest backup is old, according to the agent's schedule. `None` if the
    /// agent has no schedule, or is too old to report it.
    pub backup_age_limit_ms: Option<u64>,
}

/// Information for operators about an instance's fencer, as its agent reports it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FencerSummary {
    /// The longest time that the fencer has taken to kill all server processes, in milliseconds. 0
    /// if none has been measured.
    pub slowest_fence_ms: u64,
    /// The time reserved for killing all server processes, in milliseconds. It is part of the lease
    /// timing budget (C6).
    pub fence_budget_ms: u64,
    /// Timeout of the watchdog that the fencer keeps resetting, in milliseconds, or 0 if it uses
    /// none. The watchdog backs the fencer liveness assumption (A3).
    pub watchdog_ms: u64,
    /// True if the kernel kills the server at the deadline even when the agent and the fencer are
    /// both frozen, so that the fencer liveness assumption (A3) is not needed. `None` if the agent
    /// is too old to report this.
    pub has_kernel_deadline: Option<bool>,
    /// What happens to this primary if its agent disappears. `None` if the instance is not a
    /// primary, or if its agent is too old to report this.
    pub without_agent: Option<AgentLossOutcome>,
}

/// What the fencer does with a primary whose agent has disappeared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AgentLossOutcome {
    /// The fencer kills the server within the lease's TTL.
    KilledAtDeadline,
    /// The fencer kills the server after the shutdown grace period (E6), which the stopping agent
    /// has requested.
    KilledAfterGrace,
    /// The server keeps running, because a maintenance pause (E5) has removed the fencer's
    /// deadline.
    KeepsRunning,
}

/// The state of a standby's WAL receiver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalReceiverStatus {
    /// The instance that the standby streams from. `None` if the address is not that of a declared
    /// instance.
    pub upstream: Option<InstanceName>,
    /// True if PostgreSQL reports that it is streaming. This can stay true after the upstream host
    /// dies, because a dead host does not close the connection, so check `silent_ms` too.
    pub is_streaming: bool,
    /// Time since the last message from the WAL sender, in milliseconds.
    pub silent_ms: u64,
}

/// The state of the WAL sender for one standby.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalSenderStatus {
    /// The instance that receives the WAL.
    pub standby: InstanceName,
    /// True if the standby is streaming, and false while it is still catching up.
    pub is_streaming: bool,
    /// True if PostgreSQL counts the standby as synchronous under the current
    /// `synchronous_standby_names`.
    pub is_sync: bool,
    /// The LSN up to which the standby has flushed the WAL.
    pub flush_lsn: Lsn,
}

/// The result of the agent's attempt to run a query on a new connection to its server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum LoginProbeResult {
    /// No attempt has been made yet.
    #[default]
    Unknown,
    /// The server answered after this many milliseconds.
    Answered(u64),
    /// The last attempt to log in and run the query failed.
    Failed {
        /// Time since the first of the consecutive failures, in milliseconds.
        since_ms: u64,
        /// The reason for the last failure.
        reason: String,
    },
}

/// The state of a synchronous test commit, which the agent makes to check that the primary can
/// commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TestCommitStatus {
    /// Time since the test commit began, in milliseconds.
    pub age_ms: u64,
    /// Whether the commit completed without a warning. `None` while it is still waiting.
    pub succeeded: Option<bool>,
}

/// The result of an agent's direct probes of another instance's server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerReachability {
    /// The instance that was probed.
    pub instance: InstanceName,
    /// Time since the instance last gave any answer, in milliseconds. `None` if it has never
    /// answered.
    pub last_answer_age_ms: Option<u64>,
    /// True if the connection was refused, which means that the host is up but no server is
    /// listening.
    pub refused: bool,
    /// Time since the last probe of the instance, in milliseconds.
    pub last_attempt_age_ms: u64,
}

impl InstanceStatusReport {
    /// Returns true if this instance is a standby that streams from `primary`, or a standby without
    /// data that needs no stream.
    pub fn is_following(&self, primary: &InstanceName) -> bool {
        let streams = |receiver: &WalReceiverStatus| {
            receiver.is_streaming && receiver.upstream.as_ref() == Some(primary)
        };
        self.run_state == ServerRunState::Standby
            && (self.has_no_data || self.receiver.as_ref().is_some_and(streams))
    }

    /// Returns true if this instance streams WAL to `standby`, or has no data to send.
    pub fn is_streaming_to(&self, standby: &InstanceName) -> bool {
        self.has_no_data
            || self.senders.iter().any(|sender| sender.is_streaming && sender.standby == *standby)
    }

    /// Returns true if logins hang and the postmaster is doing no work. A server that is merely
    /// overloaded does not count, because its postmaster still runs.
    pub fn is_hung(&self) -> bool {
        self.condition(ConditionKind::LoginsSlow).is_some()
            && !self.probe.is_answered()
            && !self.is_postmaster_active
    }

    /// Returns true if the instance is hung, or has failed a test of something that a promotion
    /// needs. It then ranks behind the other candidates, unless an operator chooses it.
    pub fn is_poor_promotion_candidate(&self) -> bool {
        let failed = [ConditionKind::HostDiffers, ConditionKind::PeerRefuses];
        self.is_hung() || failed.iter().any(|kind| self.condition(*kind).is_some())
    }

    /// Returns true if this report differs from `before` in a way that the Raft leader should learn
    /// of immediately. Values that change continuously, such as positions, ages and free space, can
    /// wait for the next periodic report.
    pub fn has_significant_change(&self, before: &Self) -> bool {
        fn streaming_standbys(
            observation: &InstanceStatusReport,
        ) -> impl Iterator<Item = &InstanceName> {
            observation.senders.iter().filter(|one| one.is_streaming).map(|one| &one.standby)
        }
        fn unreachable_peers(
            observation: &InstanceStatusReport,
        ) -> impl Iterator<Item = (&InstanceName, bool)> {
            observation
                .peer_probes
                .iter()
                .filter(|probe| probe.has_failed())
                .map(|probe| (&probe.instance, probe.refused))
        }
        fn condition_kinds(
            observation: &InstanceStatusReport,
        ) -> impl Iterator<Item = ConditionKind> {
            observation.conditions.iter().map(|condition| condition.kind)
        }
        let from = |observation: &Self| {
            observation.receiver.as_ref().map(|one| (one.is_streaming, one.upstream.clone()))
        };
        let state = |observation: &Self| {
            let probe = matches!(observation.probe, LoginProbeResult::Failed { .. });
            (
                observation.run_state,
                probe,
                observation.was_stopped_cleanly,
                observation.is_postmaster_active,
                observation.restart_lowers_setting,
                observation.serving_epoch,
            )
        };
        let done = |observation: &Self| {
            (
                observation.active_sync_set,
                observation.replicated_sync_set,
                observation.checkpointed_switchover,
                observation.completed_maintenance,
            )
        };
        let source = |observation: &Self| {
            observation.source.as_ref().map(|report| {
                (
                    report.probed_for_takeover,
                    report.writable_host.is_some(),
                    report.maybe_writable_reason.is_some(),
                    report.final_position,
                )
            })
        };
        state(self) != state(before)
            || source(self) != source(before)
            || done(self) != done(before)
            || from(self) != from(before)
            || !streaming_standbys(self).eq(streaming_standbys(before))
            || !unreachable_peers(self).eq(unreachable_peers(before))
            || self.idle_interval_ms != before.idle_interval_ms
            || !condition_kinds(self).eq(condition_kinds(before))
            || self.sync_commit_tampering.is_empty() != before.sync_commit_tampering.is_empty()
    }

    /// Returns the condition of this kind, if it is active.
    pub fn condition(&self, kind: ConditionKind) -> Option<&InstanceCondition> {
        self.conditions.iter().find(|condition| condition.kind == kind)
    }

    /// Returns true if this is a standby that deliberately delays replay. Neither its lag nor a
    /// missing replication stream is then a fault.
    pub fn is_delayed_standby(&self) -> bool {
        self.run_state == ServerRunState::Standby
            && self.condition(ConditionKind::ReplayDelayed).is_some()
    }
}

impl PeerReachability {
    /// Returns true if the latest probe got no answer from the other instance's server.
    pub fn has_failed(&self) -> bool {
        self.refused || self.last_answer_age_ms.is_none_or(|ms| self.last_attempt_age_ms < ms)
    }
}

impl LoginProbeResult {
    /// Returns true if the server answered the last query, which shows that it is alive.
    pub const fn is_answered(&self) -> bool {
        matches!(self, Self::Answered(_))
    }
}
