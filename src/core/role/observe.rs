//! Hot facts: what an agent sees of its own instance and of its neighbours. They are not log
//! entries; the leader keeps the newest of each in memory and decides by them.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::{Epoch, InstanceName, Revision};
use crate::role::condition::{ConditionKind, InstanceCondition};
use crate::role::outside::SourceReport;
use crate::role::{DirectiveNumber, Lsn, Position};
use crate::time::WallMs;

/// What runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServerRunState {
    /// No process of the data directory.
    #[default]
    Down,
    /// It comes up and takes no query yet.
    Starting,
    /// In recovery.
    Standby,
    /// Out of recovery.
    Primary,
    /// On its way down.
    Stopping,
    /// Being rewound or cloned.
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

/// What an agent reports, at the interval of its tempo and at once when it changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Observation {
    /// What runs.
    pub run_state: ServerRunState,
    /// With nothing running: whether it was shut down in order, and not by us.
    pub was_stopped_cleanly: bool,
    /// How far its flushed WAL reaches, as far as it is known.
    pub position: Option<Position>,
    /// WAL that a standby has received and not yet replayed. Agents before release 0.4.0 add
    /// `unreceived_bytes` to it, so their replay appears to be further behind than it is.
    pub replay_lag_bytes: u64,
    /// WAL that the upstream has announced, and that has not arrived yet.
    pub unreceived_bytes: u64,
    /// The walreceiver, if there is one.
    pub receiver: Option<WalReceiverStatus>,
    /// The instances that stream from this one.
    pub senders: Vec<WalSenderStatus>,
    /// A query on a fresh connection.
    pub probe: LoginProbeResult,
    /// The last own synchronous commit, on a primary.
    pub test_commit: Option<TestCommitStatus>,
    /// The sync set whose names were confirmed to be in force, on a primary.
    pub active_sync_set: Option<Revision>,
    /// A transaction begun after that set was in force has returned under it.
    pub replicated_sync_set: Option<Revision>,
    /// The switchover for which it has checkpointed, in this run of it.
    pub checkpointed_switchover: Option<Revision>,
    /// The epoch it serves writes under; [`Epoch::NONE`]: it serves none.
    pub serving_epoch: Epoch,
    /// What is known of the neighbours by trying to reach them.
    pub peer_probes: Vec<PeerReachability>,
    /// Highest directive obeyed.
    pub accepted_directive: DirectiveNumber,
    /// Which step it is at, for people; empty: at rest.
    pub current_step: String,
    /// What keeps it from doing what it is told; empty: nothing.
    pub problem: String,
    /// While logins fail: the first process works all the same, so logins are only slow. A first
    /// process that is frozen, or waits for a dead disk, does nothing.
    pub is_postmaster_active: bool,
    /// How synchronous commit was lowered, or the names were changed; empty: neither happened.
    pub sync_commit_tampering: String,
    /// Room on the disk of the data directory.
    pub disk_free_bytes: u64,
    /// What guards it.
    pub fencer: FencerSummary,
    /// `host:port` where its agent answers health checks; without a host: that of the instance's
    /// declared address. Empty: it does not say.
    pub health_check_address: String,
    /// What keeps it from doing its part.
    pub conditions: Vec<InstanceCondition>,
    /// The newest work that it has done.
    pub completed_maintenance: Revision,
    /// A restart would lower a setting that standbys need at least as high.
    pub restart_lowers_setting: bool,
    /// The newest fault of a drill that the agent has caused.
    pub last_injected_fault: Revision,
    /// A standby of a site has no copy of the slot for the other site. Its promotion would cost a refill.
    pub lacks_site_slot: bool,
    /// The instance is a program without data. As a standby it runs nothing, and needs no stream.
    pub has_no_data: bool,
    /// Of a primary with a backup program: the times to which its archive can restore the service.
    pub restore_windows: Option<RestorableRanges>,
    /// What a recent rewind has discarded.
    pub discarded: Option<DiscardedCommits>,
    /// Set if this former primary needed no rewind, because its WAL ended exactly at this fork.
    pub ended_at_fork: Option<TimelineForkPoint>,
    /// Measurements for `regent doctor`.
    pub gauges: InstanceGauges,
    /// The agent rests, and its next report is due after this long; 0: it does not rest.
    pub idle_interval_ms: u64,
    /// The agent has not opened the server, and has not shut it either: it has just started beside it.
    pub may_have_clients: bool,
    /// What the agent knows of the outside primary that its instance follows.
    pub source: Option<Box<SourceReport>>,
    /// The programs that run.
    pub versions: InstanceVersions,
}

impl Observation {
    /// How far a standby's replay is behind its upstream, including WAL that has not arrived.
    pub const fn total_lag_bytes(&self) -> u64 {
        self.replay_lag_bytes.saturating_add(self.unreceived_bytes)
    }
}

/// The point at which a promotion started a new timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimelineForkPoint {
    /// The end of the parent timeline.
    pub at: Lsn,
    /// The new timeline.
    pub timeline: u32,
}

/// Release and commit of the programs of an instance. Before release 0.3.0 they name none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InstanceVersions {
    /// Of the agent.
    pub agent: String,
    /// Of the fencer, which outlives a restart of the agent.
    pub fencer: String,
}

/// Measurements on which no role depends. `None`: unknown, or the agent is of an older release.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InstanceGauges {
    /// How long the newest test commit took, if it returned.
    pub commit_us: Option<u64>,
    /// The room on the fuller one of the disks of data and WAL.
    pub min_free_bytes: Option<u64>,
    /// The time since the agent has tried its files and its logins to the other instances.
    pub self_test_age_ms: Option<u64>,
    /// The first eight bytes of the SHA-256 of the agent's bundle of authorities.
    pub ca_bundle_hash: Option<u64>,
    /// When the agent's own certificate expires. The coordinators refuse the agent from then on.
    pub certificate_expires_at: Option<WallMs>,
    /// The size of the data directory, without the WAL.
    pub data_bytes: Option<u64>,
    /// This primary has logical slots of which the standbys keep copies.
    pub has_failover_slots: bool,
}

/// The transactions that a rewind discards. The WAL does not say whether their commits were acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct DiscardedCommits {
    /// Where the WAL of the instance left the primary's history.
    #[n(0)]
    pub fork: Lsn,
    /// The commits after that position.
    #[n(1)]
    pub count: u64,
    /// A part of that WAL was not counted or not kept.
    #[n(2)]
    pub is_partial: bool,
    /// The directory on the host that keeps that WAL.
    #[n(3)]
    pub kept_in: String,
    /// The timeline that began at `fork`; 0: none did.
    #[n(4)]
    pub timeline: u32,
}

/// The most windows of one observation. Each gap in the archive ends one.
pub const MAX_RESTORE_WINDOWS: usize = 4;

/// The times to which a service can be restored, along the history of its present data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestorableRanges {
    /// The first and the last moment of each window, oldest first; empty: no backup leads to the present
    /// data.
    pub windows: Vec<(WallMs, WallMs)>,
    /// The end of the newest of these backups.
    pub newest_backup: Option<WallMs>,
    /// The highest timeline that the archive has for the present system, whichever server wrote it. `None`:
    /// there is none, or the agent is of an older release.
    pub highest_timeline: Option<u32>,
}

/// A fencer, as its agent knows it; for people.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FencerSummary {
    /// The slowest end of everything, in milliseconds; 0: none was measured.
    pub slowest_fence_ms: u64,
    /// What is set aside for one (C6), in milliseconds.
    pub fence_budget_ms: u64,
    /// Timeout of the watchdog that it feeds (A3), in milliseconds; 0: it feeds none.
    pub watchdog_ms: u64,
    /// Whether the kernel ends everything at its deadline though agent and fencer are frozen (A3);
    /// `None`: an agent of a release that does not say.
    pub has_kernel_deadline: Option<bool>,
    /// What happens to this primary if its agent goes away. `None`: it is no primary, or its agent is too old
    /// to say.
    pub without_agent: Option<AgentLossOutcome>,
}

/// What the fencer does with a primary whose agent is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AgentLossOutcome {
    /// It kills the server within the lease's ttl.
    KilledAtDeadline,
    /// The agent is stopping, and has asked for a grace period (E6).
    KilledAfterGrace,
    /// The service is paused, and the fencer has no deadline (E5).
    KeepsRunning,
}

/// A standby's end of streaming.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalReceiverStatus {
    /// The instance that it streams from, if the address is a declared one.
    pub upstream: Option<InstanceName>,
    /// Whether it says that it streams. A dead host sends no FIN: see `silent_ms`.
    pub is_streaming: bool,
    /// Since the last message of the sender, in milliseconds.
    pub silent_ms: u64,
}

/// A primary's end of streaming.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalSenderStatus {
    /// The instance that receives the WAL.
    pub standby: InstanceName,
    /// Whether it streams, and not only catches up.
    pub is_streaming: bool,
    /// Whether PostgreSQL counts it for the names in force.
    pub is_sync: bool,
    /// How far it has flushed.
    pub flush_lsn: Lsn,
}

/// A query on a fresh connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum LoginProbeResult {
    /// None was tried yet.
    #[default]
    Unknown,
    /// It was answered, after so many milliseconds.
    Answered(u64),
    /// It was not; since so many milliseconds none was.
    Failed {
        /// Since the first of the failures in a row.
        since_ms: u64,
        /// The last one's reason.
        reason: String,
    },
}

/// An own synchronous commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TestCommitStatus {
    /// Since it was begun, in milliseconds.
    pub age_ms: u64,
    /// Whether it returned without a warning; `None`: it still waits.
    pub succeeded: Option<bool>,
}

/// A neighbour, tried directly.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerReachability {
    /// The neighbour's name.
    pub instance: InstanceName,
    /// Since it last answered anything, in milliseconds; `None`: never.
    pub last_answer_age_ms: Option<u64>,
    /// Its address refused the connection: the host lives and nothing listens.
    pub refused: bool,
    /// Since it was last tried, in milliseconds.
    pub last_attempt_age_ms: u64,
}

impl Observation {
    /// Whether this standby streams from `primary`, or needs no stream.
    pub fn is_following(&self, primary: &InstanceName) -> bool {
        let streams =
            |it: &WalReceiverStatus| it.is_streaming && it.upstream.as_ref() == Some(primary);
        self.run_state == ServerRunState::Standby
            && (self.has_no_data || self.receiver.as_ref().is_some_and(streams))
    }

    /// Whether this primary streams to `standby`, or has nothing to send.
    pub fn is_streaming_to(&self, standby: &InstanceName) -> bool {
        self.has_no_data || self.senders.iter().any(|it| it.is_streaming && it.standby == *standby)
    }

    /// Whether logins wait, and the postmaster does not run. A server that is only overloaded runs.
    pub fn is_hung(&self) -> bool {
        self.condition(ConditionKind::LoginsSlow).is_some()
            && !self.probe.is_answered()
            && !self.is_postmaster_active
    }

    /// Whether the instance hangs, or has failed a trial of what a role change needs. It ranks behind the
    /// others, unless an operator names it.
    pub fn is_poor_candidate(&self) -> bool {
        let failed = [ConditionKind::HostDiffers, ConditionKind::PeerRefuses];
        self.is_hung() || failed.iter().any(|kind| self.condition(*kind).is_some())
    }

    /// Whether the leader should hear of this without delay, having heard `before`. What only grows or counts
    /// (positions, ages, free room) can wait.
    pub fn has_significant_change(&self, before: &Self) -> bool {
        fn streaming_standbys(observation: &Observation) -> impl Iterator<Item = &InstanceName> {
            observation.senders.iter().filter(|one| one.is_streaming).map(|one| &one.standby)
        }
        fn unreachable_peers(
            observation: &Observation,
        ) -> impl Iterator<Item = (&InstanceName, bool)> {
            observation
                .peer_probes
                .iter()
                .filter(|it| it.has_failed())
                .map(|it| (&it.instance, it.refused))
        }
        fn condition_kinds(observation: &Observation) -> impl Iterator<Item = ConditionKind> {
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
            observation.source.as_ref().map(|it| {
                (
                    it.probed_for_takeover,
                    it.writable_host.is_some(),
                    it.maybe_writable_reason.is_some(),
                    it.final_position,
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

    /// The condition of this kind, if it holds.
    pub fn condition(&self, kind: ConditionKind) -> Option<&InstanceCondition> {
        self.conditions.iter().find(|condition| condition.kind == kind)
    }

    /// Whether it is a delayed standby that waits. Neither its lag nor a missing stream is a fault then.
    pub fn is_delayed(&self) -> bool {
        self.run_state == ServerRunState::Standby
            && self.condition(ConditionKind::ReplayDelayed).is_some()
    }
}

impl PeerReachability {
    /// Whether the newest attempt got no answer from a server.
    pub fn has_failed(&self) -> bool {
        self.refused || self.last_answer_age_ms.is_none_or(|ms| self.last_attempt_age_ms < ms)
    }
}

impl LoginProbeResult {
    /// Whether it is worth anything as a sign of life.
    pub const fn is_answered(&self) -> bool {
        matches!(self, Self::Answered(_))
    }
}
