//! Forwards proposals from a follower to the Raft leader. One stream carries the entries of all
//! callers.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use regent_core::id::NodeId;
use regent_core::reply::Reply;
use regent_rpc::convert::status::Leader;
use regent_rpc::mux::{Mux, MuxLimits, MuxOutcome, MuxRequest};
use tokio::time::Instant;
use tonic::{Response, Status};

use crate::cluster::peers::PeerConnections;
use crate::telemetry::request;

/// Limits of the forwarding stream. A batch is far below the maximum peer message size, and the
/// number of entries in flight is below what the leader accepts from one follower.
const LIMITS: MuxLimits = MuxLimits { batch_bytes: 1024 * 1024, max_in_flight: 6_144 };

/// The outcome of forwarding an entry to the leader.
#[derive(Debug)]
pub enum ForwardOutcome {
    /// The leader answered. An error status means that the entry was refused, or that its outcome
    /// is unknown.
    Answer(Result<Reply, Status>),
    /// No answer came, so the entry may or may not have reached the leader.
    Lost,
    /// The entry was certainly not sent.
    NotSent,
}

/// Forwards entries to the Raft leader over a single stream, which is opened on first use.
pub struct Forwarder {
    peers: Arc<PeerConnections>,
    current_stream: Mutex<Option<LeaderStream>>,
}

struct LeaderStream {
    to: NodeId,
    address: String,
    stream: Mux,
}

impl Forwarder {
    /// Creates a forwarder that opens its streams through `peers`.
    pub fn new(peers: Arc<PeerConnections>) -> Self {
        Self { peers, current_stream: Mutex::default() }
    }

    /// Sends `entry` to `leader`, and waits for the answer until `until`. If the future is dropped
    /// earlier, the entry may still take effect.
    pub async fn forward(&self, leader: &Leader, entry: Bytes, until: Instant) -> ForwardOutcome {
        let request_id =
            request::current_request_id().map_or_else(String::new, |id| id.to_string());
        let ask = MuxRequest { request_id, ..MuxRequest::new("", entry, until) };
        let asked = self.stream(leader).call(ask);
        match tokio::time::timeout_at(until, asked).await {
            Ok(MuxOutcome::Answer(Ok(reply))) => ForwardOutcome::Answer(
                Reply::decode_forwarded(&reply)
                    .map_err(|_| Status::internal("the leader's reply cannot be decoded")),
            ),
            Ok(MuxOutcome::Answer(Err(status))) => ForwardOutcome::Answer(Err(status)),
            Ok(MuxOutcome::NotSent(_)) => ForwardOutcome::NotSent,
            Ok(MuxOutcome::Lost(_)) | Err(_) => ForwardOutcome::Lost,
        }
    }

    /// Returns the stream to `leader`. Opens a new one if the previous stream has ended or goes to
    /// another leader.
    fn stream(&self, leader: &Leader) -> Mux {
        let mut current_stream = self.current_stream.lock();
        if let Some(open) = &*current_stream
            && open.to == leader.node
            && open.address == leader.address
            && !open.stream.is_closed()
        {
            return open.stream.clone();
        }
        let (peers, to, address) = (self.peers.clone(), leader.node, leader.address.clone());
        let stream = Mux::start(LIMITS, move |entries| async move {
            let client = peers.peer_client(to, &address);
            let mut client = client.map_err(|bad| Status::internal(bad.to_string()))?;
            client.forward(peers.stream_request(entries)).await.map(Response::into_inner)
        });
        let open = LeaderStream { to, address: leader.address.clone(), stream: stream.clone() };
        *current_stream = Some(open);
        stream
    }
}
