//! What an agent knows of its instance at one instant.

use crate::id::{Epoch, InstanceName, Revision};
use crate::role::observe::ServerRunState;
use crate::role::{FenceAckKind, Position};

/// Everything [`super::next`] looks at beside the notebook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstanceSnapshot {
    /// This instance.
    pub me: InstanceName,
    /// Whether the log has accepted this start of the agent: before it nothing starts.
    pub is_start_accepted: bool,
    /// Whether writes may be served now, by a confirmed and held lease or by a certificate.
    pub may_serve: bool,
    /// Whether the *lease* is confirmed and held: only that starts or promotes a primary (C8, E4).
    pub holds_lease: bool,
    /// What lies on disk.
    pub data: DataDirState,
    /// What runs.
    pub run: ServerRunState,
    /// Whether the postmaster answers queries.
    pub is_responsive: bool,
    /// Whether a walreceiver is there.
    pub has_receiver: bool,
    /// Standby: that receives from its upstream, as far as it is known.
    pub is_streaming: bool,
    /// Standby: it has not streamed for longer than a connection takes.
    pub is_streamless: bool,
    /// Standby without a stream: the next question to its upstream is due.
    pub is_upstream_probe_due: bool,
    /// Standby: its upstream has answered as a primary for a while, and it does not stream.
    pub is_stuck_without_stream: bool,
    /// Standby: its server replays nothing more until it is started with higher settings.
    pub has_too_low_settings: bool,
    /// Operators asked for a restart that this run has not had.
    pub is_restart_requested: bool,
    /// Operators asked for a new copy that was not made yet.
    pub is_reinit_requested: bool,
    /// Standby: everything received is replayed, and the position stands.
    pub has_replayed_all: bool,
    /// Flushed end.
    pub position: Option<Position>,
    /// Standby: how far its WAL reached at the last look, though more may come.
    pub received: Option<Position>,
    /// The others have slots here.
    pub has_slots: bool,
    /// The set whose names are on disk and loaded.
    pub configured_sync_set: Option<Revision>,
    /// The set whose names every walsender and backend uses.
    pub effective_sync_set: Option<Revision>,
    /// Highest epoch written into the WAL.
    pub written_epoch: Epoch,
    /// The epoch under which this run has set its gates; `None`: the service is no site.
    pub write_gates_epoch: Option<Epoch>,
    /// Clients may connect.
    pub accepts_clients: bool,
    /// They may log in, and are refused whatever they ask.
    pub allows_login_only: bool,
    /// They may be kept out, although they were not all shut out.
    pub needs_access_rewrite: bool,
    /// The policy is strict, and commits of clients may wait for no standby: the names are not the set's.
    pub is_sync_config_tampered: bool,
    /// With clients let in: the access list differs from the policy, or a session is to be ended.
    pub must_enforce_sync_commit: bool,
    /// Primary: it has kept clients out for longer than a change of roles takes.
    pub has_long_lockout: bool,
    /// No client is in, and none can get in: known, not only hoped.
    pub has_locked_out_clients: bool,
    /// A role change is open, and this is likely to be the next primary.
    pub is_likely_next_primary: bool,
    /// Whether its WAL left the upstream's history; `None`: not known yet.
    pub diverged: Option<bool>,
    /// The first timeline that a promotion may begin; 0: not said yet.
    pub timeline: u32,
    /// The epoch whose promotion the log knows of.
    pub promoted_epoch: Epoch,
    /// The log knows of it, and no route leads here all the same, nor is that about to be changed: a fence
    /// was given up.
    pub are_routes_closed: bool,
    /// The set that the log knows to be covered.
    pub covered_sync_set: Option<Revision>,
    /// The best receipt of this instance in the log.
    pub committed_fence_ack: Option<(Revision, FenceAckKind, Option<Position>)>,
    /// The last end of the postmaster was an orderly shutdown whose record is on disk.
    pub was_shut_down_cleanly: bool,
    /// With nothing running: whether the end of every process was seen (namespace, cgroup), and not
    /// only looked for.
    pub is_stop_proven: bool,
    /// What a cutover demands. It goes before the directive.
    pub halt: HaltLevel,
    /// Primary: it has let clients in since its start.
    pub has_admitted_clients: bool,
    /// No commit returns (H7).
    pub are_commits_blocked: bool,
    /// How the other region stands to the hard RPO.
    pub rpo_lag: RpoLag,
    /// A drill cuts the replication of this standby.
    pub is_replication_cut: bool,
    /// What the instance does about an outside primary.
    pub external_action: ExternalFollowAction,
    /// The relay of a standby.
    pub relay: super::relay::RelayState,
}

/// What a copy does about the outside primary that its service follows (protocol.md O).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ExternalFollowAction {
    /// The instance follows none.
    #[default]
    None,
    /// The hosts are not probed yet.
    Unknown,
    /// Stream from this host.
    Follow(InstanceName),
    /// No host can be followed. A stream that exists goes on.
    Stay,
    /// End the stream, because commits would wait for it (O1).
    Leave,
    /// End the stream and replay all WAL, for a takeover.
    End,
}

/// How the standbys of other regions stand to a hard RPO (H7).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RpoLag {
    /// Commits may return until the fencer's deadline, or there is no hard RPO.
    #[default]
    Within,
    /// A block need not begin, and must not end.
    Near,
    /// Only the time for the block is left.
    Over,
}

/// How far a cutover has stopped an instance (R2).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HaltLevel {
    /// Not at all.
    #[default]
    No,
    /// No node has said yet whether there is a cutover, so nothing starts.
    Unknown,
    /// Clients are shut out, and the server goes on.
    Clients,
    /// The server is stopped.
    Server,
}

/// A data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DataDirState {
    /// There is none.
    Empty,
    /// An interrupted rewind or clone, or damage: only a clone helps.
    Broken,
    /// A database.
    Present(StartupRole),
}

/// As what a database would start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StartupRole {
    /// As a primary, closed (E3).
    Primary,
    /// As a standby of this instance, or without an upstream.
    Standby(Option<InstanceName>),
}

impl InstanceSnapshot {
    /// Its upstream, if it would be a standby; `None`: it would not.
    pub fn upstream(&self) -> Option<&Option<InstanceName>> {
        match &self.data {
            DataDirState::Present(StartupRole::Standby(upstream)) => Some(upstream),
            _ => None,
        }
    }

    /// Whether any process of it runs.
    pub fn is_running(&self) -> bool {
        self.run != ServerRunState::Down
    }
}
