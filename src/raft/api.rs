//! The interface between Raft and its users, the coordinator and the simulator: the network
//! transport, the receiver of applied entries, and the status and error types.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use regent_core::effect::AppliedEntry;
use regent_core::id::{Locality, NodeId, Revision};
use regent_core::state::ReplicatedState;
use serde::{Deserialize, Serialize};

/// The kind of a unary Raft RPC. The numeric values are part of the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum RpcKind {
    /// Requests a vote.
    Vote = 1,
    /// Asks whether a vote would be granted, without changing any state.
    PreVote = 2,
    /// Sends a heartbeat, or appends entries when no replication stream is available.
    Append = 3,
    /// Transfers leadership to the receiver.
    TransferLeader = 4,
}

impl RpcKind {
    /// Parses the numeric wire value. Returns `None` if it is unknown.
    pub fn from_wire(kind: u32) -> Option<Self> {
        [Self::Vote, Self::PreVote, Self::Append, Self::TransferLeader]
            .into_iter()
            .find(|k| *k as u32 == kind)
    }
}

impl std::fmt::Display for RpcKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Vote => "vote request",
            Self::PreVote => "pre-vote request",
            Self::Append => "heartbeat or append",
            Self::TransferLeader => "leadership transfer",
        })
    }
}

/// A coordinator's addresses and location, as stored in the Raft membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftMember {
    /// `host:port` of the coordinator's gRPC listener.
    pub address: String,
    /// `host:port` of the coordinator's HTTP listener, for metrics and health checks.
    pub http_address: String,
    /// The region and zone in which the coordinator runs.
    pub locality: Locality,
    /// A human-readable name.
    pub label: String,
}

/// A Raft RPC did not receive a usable response.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct TransportError(pub String);

/// Carries opaque Raft messages between coordinators.
///
/// An implementation must verify by TLS certificate that a response comes from the requested
/// coordinator. It must not keep failing immediately, because openraft would retry in a busy loop.
pub trait Transport: Send + Sync + 'static {
    /// Makes one unary call, which must finish within `ttl`.
    fn call(
        &self,
        to: NodeId,
        member: &RaftMember,
        kind: RpcKind,
        body: Bytes,
        ttl: Duration,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>>;

    /// Opens a pipelined replication stream, whose responses arrive in request order. Returns
    /// `None` if this transport has no streams, in which case [`RpcKind::Append`] is used.
    #[allow(clippy::type_complexity)]
    fn stream_append(
        &self,
        to: NodeId,
        member: &RaftMember,
        input: BoxStream<'static, Bytes>,
    ) -> Option<
        BoxFuture<
            'static,
            Result<BoxStream<'static, Result<Bytes, TransportError>>, TransportError>,
        >,
    >;

    /// Sends a whole snapshot: first `head` (the vote and metadata), then `data` in chunks of any
    /// size. `ttl` limits the whole transfer, and is already scaled to its size.
    fn snapshot(
        &self,
        to: NodeId,
        member: &RaftMember,
        head: Bytes,
        data: Arc<Vec<u8>>,
        ttl: Duration,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>>;
}

/// Receives every applied entry, in order. It is called with the state locked for writing, so an
/// implementation should only forward the event.
pub trait ApplyListener: Send + Sync + 'static {
    /// An entry was applied; `state` is the state after it.
    fn applied(&self, state: &ReplicatedState, applied: &AppliedEntry);
    /// The whole state was replaced, because a snapshot was installed or was loaded at startup.
    fn installed(&self, state: &ReplicatedState);
}

/// The reason why a proposal, read or membership change failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ConsensusError {
    /// This coordinator is not the Raft leader.
    #[error("this coordinator is not the leader")]
    NotLeader {
        /// The current leader, if this coordinator knows it.
        leader: Option<(NodeId, RaftMember)>,
    },
    /// The leader has had no recent response from a quorum, and may have been replaced.
    #[error("no quorum answers")]
    NoQuorum,
    /// No answer within the deadline; the proposal may still take effect.
    #[error("no answer in time; the outcome is unknown, so the change may still take effect")]
    Unknown,
    /// Too many proposals are in progress.
    #[error("too many changes are already waiting to be written to the Raft log")]
    Overloaded,
    /// The disk is full or failing. Nothing is acknowledged until it recovers.
    #[error("storage: {0}")]
    Storage(String),
    /// A membership change was refused, for example because the member is unknown or lagging, the
    /// quorum would be lost, or another change is in progress.
    #[error("{0}")]
    Membership(String),
    /// The coordinator is shutting down, or Raft has stopped permanently.
    #[error("Raft has stopped on this coordinator: {0}")]
    Stopped(String),
}

/// The state of Raft as this coordinator sees it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ConsensusStatus {
    /// This coordinator's id.
    pub id: NodeId,
    /// This coordinator's current Raft term.
    pub term: u64,
    /// The current leader, if this coordinator knows it.
    pub leader: Option<NodeId>,
    /// Whether openraft considers this coordinator the leader. Do not base decisions on it, because
    /// it stays true on a partitioned leader.
    pub is_leader: bool,
    /// One of "leader", "follower", "learner", "candidate" and "stopped".
    pub role: &'static str,
    /// Revision of the last entry in the Raft log.
    pub last_log: Revision,
    /// Revision of the last applied entry.
    pub applied: Revision,
    /// Revision of the last entry in the newest snapshot.
    pub snapshot: Revision,
    /// All members. The flag is true for voters.
    pub members: Vec<(NodeId, RaftMember, bool)>,
    /// On the leader, the last revision that each other member is known to have stored.
    pub matched: Vec<(NodeId, Revision)>,
    /// Describes a storage failure. Empty if storage is healthy.
    pub storage_problem: String,
    /// Describes non-blocking problems for operators. They are never a reason to refuse a request
    /// or to give up leadership.
    pub warning: String,
    /// True if a joint configuration is in effect, as after an interrupted membership change.
    pub is_joint_config: bool,
}

impl ConsensusStatus {
    /// Returns the message to show to operators: the storage failure if there is one, and otherwise
    /// the warning.
    pub fn operator_message(&self) -> &str {
        if self.storage_problem.is_empty() { &self.warning } else { &self.storage_problem }
    }
}
