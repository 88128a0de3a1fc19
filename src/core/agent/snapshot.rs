//! A snapshot of everything that an agent knows about its instance at one instant: the data
//! directory, the running server, the lease, and the coordinators' latest instruction. The agent
//! chooses its next step from this snapshot and from its state file.

use crate::id::{Epoch, InstanceName, Revision};
use crate::role::observe::ServerRunState;
use crate::role::{FenceAckKind, Position};

/// The facts about an instance from which the agent chooses its next step, in addition to the agent
/// state file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstanceSnapshot {
    /// The name of this instance.
    pub me: InstanceName,
    /// True if the coordinators have validated this start of the agent. No server is started before
    /// that.
    pub is_start_accepted: bool,
    /// True if the primary may accept writes now, because of a confirmed lease, failsafe mode or a
    /// maintenance pause.
    pub may_serve: bool,
    /// True if the instance holds a confirmed lease. Only a lease, and not failsafe mode, allows
    /// starting or promoting a primary. See the grant confirmation rule (C8) and the in-place
    /// restart rule (E4).
    pub holds_lease: bool,
    /// The state of the data directory.
    pub data: DataDirState,
    /// Whether the server is down, starting, stopping, being rebuilt, or running as a standby or a
    /// primary.
    pub run: ServerRunState,
    /// True if the server has answered a query recently.
    pub is_responsive: bool,
    /// True if a walreceiver process exists.
    pub has_receiver: bool,
    /// True if the standby was streaming from its configured upstream at the last poll.
    pub is_streaming: bool,
    /// True if the standby has been without a replication stream for longer than a reconnection
    /// takes.
    pub is_streamless: bool,
    /// True if the standby is not streaming and the next probe of its upstream is due.
    pub is_upstream_probe_due: bool,
    /// True if the standby is still not streaming although its upstream has been available as a
    /// primary for a while.
    pub is_stuck_without_stream: bool,
    /// True if the standby has paused replay until it is restarted with higher settings, such as
    /// `max_connections`.
    pub has_too_low_settings: bool,
    /// True if an operator has requested a restart that has not happened yet.
    pub is_restart_requested: bool,
    /// True if an operator has requested a new clone that has not been made yet.
    pub is_reinit_requested: bool,
    /// True if the standby has replayed all the WAL that it received, so its position is final.
    pub has_replayed_all: bool,
    /// The end of the flushed WAL, or `None` if it is unknown. For a running standby it is set only
    /// once all of the WAL has been replayed.
    pub position: Option<Position>,
    /// The end of the standby's WAL at the last poll. More WAL may have arrived since.
    pub received: Option<Position>,
    /// True if this server has a replication slot for each other instance.
    pub has_slots: bool,
    /// Revision of the set of synchronous standbys that is written to `synchronous_standby_names`
    /// and loaded, if any.
    pub configured_sync_set: Option<Revision>,
    /// Revision of the set of synchronous standbys that every walsender and backend is known to
    /// use, if any.
    pub effective_sync_set: Option<Revision>,
    /// The highest epoch that is recorded in this instance's WAL.
    pub written_epoch: Epoch,
    /// The epoch in which the running server last set the write gates of its partitions. `None` if
    /// the service is not part of an active-active pair.
    pub write_gates_epoch: Option<Epoch>,
    /// True if the server accepts client connections.
    pub accepts_clients: bool,
    /// True if clients can log in, but all their queries are refused.
    pub allows_login_only: bool,
    /// True if the access rules in effect may be outdated or may reject clients, for example after
    /// a lockout that failed halfway. They must be written again before clients can rely on them.
    pub needs_access_rewrite: bool,
    /// True if the policy is strict and client commits may be skipping the synchronous standbys,
    /// because `synchronous_standby_names` or `synchronous_commit` was changed outside Regent.
    pub is_sync_config_tampered: bool,
    /// True if the access rules for roles and databases that lower `synchronous_commit` differ from
    /// the policy, or if a session that lowers it must be terminated.
    pub must_enforce_sync_commit: bool,
    /// True if the primary has been rejecting clients for longer than a failover takes.
    pub has_long_lockout: bool,
    /// True if it is certain that no client is connected and that none can connect.
    pub has_locked_out_clients: bool,
    /// True if a failover or switchover is in progress, and this instance is likely to be the next
    /// primary.
    pub is_likely_next_primary: bool,
    /// Whether this instance's WAL has diverged from the upstream's timeline history. `None` if
    /// that has not been checked yet.
    pub diverged: Option<bool>,
    /// The lowest timeline ID that a promotion may use, or 0 if the coordinators have not assigned
    /// one yet.
    pub timeline: u32,
    /// The current epoch if the Raft log has recorded its promotion, and `Epoch::NONE` otherwise.
    pub promoted_epoch: Epoch,
    /// True if the promotion is recorded in the Raft log, but the routes to the primary are closed
    /// and no failover or switchover is under way. This happens after one was aborted, and the
    /// primary must then report its promotion again.
    pub are_routes_closed: bool,
    /// Revision of the current set of synchronous standbys, if the Raft log has recorded that this
    /// set has all earlier commits.
    pub covered_sync_set: Option<Revision>,
    /// The strongest fence acknowledgement from this instance that is known to be in the Raft log:
    /// the fence, the kind of proof, and the reported WAL position.
    pub committed_fence_ack: Option<(Revision, FenceAckKind, Option<Position>)>,
    /// True if the server last stopped with a clean shutdown, whose checkpoint record is on disk.
    pub was_shut_down_cleanly: bool,
    /// For a stopped server, true if the kernel confirmed through the PID namespace or cgroup that
    /// every process has ended. False if the agent merely found no process.
    pub is_stop_proven: bool,
    /// How far the instance must be stopped, for example for a restore or an upgrade. This takes
    /// precedence over its desired role.
    pub halt: HaltLevel,
    /// True if the primary has accepted clients at any time since it was started.
    pub has_admitted_clients: bool,
    /// True if all commits are being made to wait, to stay within the hard RPO. See the recovery
    /// point deadline rule (H7).
    pub are_commits_blocked: bool,
    /// How close the replication lag of the standbys in other regions is to the hard RPO.
    pub rpo_lag: RpoLag,
    /// True if a failover drill is interrupting this standby's replication.
    pub is_replication_cut: bool,
    /// What the instance should do about replicating from an external primary, which Regent does
    /// not manage.
    pub external_action: ExternalFollowAction,
    /// The standby's cascading replication state: which other standby it should stream from, and
    /// which it does stream from.
    pub relay: super::relay::CascadingUpstreamState,
}

/// What a standby should do about replicating from an external primary, which Regent does not
/// manage (section O of `protocol.md`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ExternalFollowAction {
    /// The instance does not follow an external primary.
    #[default]
    None,
    /// The external hosts have not been probed yet.
    Unknown,
    /// Stream from this external host.
    Follow(InstanceName),
    /// No external host is suitable to follow. An existing replication stream continues.
    Stay,
    /// Stop streaming, because the external primary would treat this standby as synchronous and
    /// make commits wait for it. See the external source selection rule (O1).
    Leave,
    /// Stop streaming and replay all WAL, in order to take over from the external primary.
    End,
}

/// How close the replication lag of the standbys in other regions is to the hard RPO. See the
/// recovery point deadline rule (H7).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RpoLag {
    /// There is no hard RPO, or the lag is small enough for commits to be acknowledged until the
    /// fencer's deadline.
    #[default]
    Within,
    /// The lag is close to the RPO. Commits need not be blocked yet, but blocked commits must stay
    /// blocked.
    Near,
    /// Commits must be blocked now, because only the time needed to block them is left before the
    /// RPO is exceeded.
    Over,
}

/// How far an instance is stopped regardless of its desired role, for example for a restore or an
/// upgrade. See the halt precedence rule (R2).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HaltLevel {
    /// The instance is not halted.
    #[default]
    No,
    /// No coordinator has reported yet whether a restore or an upgrade is in progress, so no server
    /// may be started.
    Unknown,
    /// Clients are locked out, but the server keeps running.
    Clients,
    /// The server is stopped.
    Server,
}

/// Whether an instance has a usable data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DataDirState {
    /// There is no database.
    Empty,
    /// The data directory is damaged, or a rewind or clone was interrupted. Only a new clone can
    /// repair it.
    Broken,
    /// The data directory contains a database, which would start in the given role.
    Present(StartupRole),
}

/// The role in which a server would start from its data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StartupRole {
    /// The server would start as a primary that rejects clients. See the manual start lockout rule
    /// (E3).
    Primary,
    /// The server would start as a standby of the given instance, or without an upstream if `None`.
    /// The instance's own name means that the upstream is unknown.
    Standby(Option<InstanceName>),
}

impl InstanceSnapshot {
    /// Returns the upstream that is configured on disk. The result is `None` if the data directory
    /// is not a standby's, and `Some(None)` for a standby without an upstream.
    pub fn upstream(&self) -> Option<&Option<InstanceName>> {
        match &self.data {
            DataDirState::Present(StartupRole::Standby(upstream)) => Some(upstream),
            _ => None,
        }
    }

    /// Returns true unless the server is completely down.
    pub fn is_running(&self) -> bool {
        self.run != ServerRunState::Down
    }
}
