//! Channels to the other nodes: one per node and lane, dialled when first used, over mTLS.
//!
//! A channel only ever speaks to the node it was made for: the dialer checks the certificate's node
//! id, because an answer in another's name would be a false vote.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use regent_core::id::{Incarnation, NodeId};
use regent_raft::durable_position::DurablePosition;
use regent_rpc::channel::{BadAddress, ChannelOptions, connect_lazy};
use regent_rpc::mux::Mux;
use regent_rpc::pb::raft::peer_service_client::PeerServiceClient;
use regent_rpc::pb::raft::raft_service_client::RaftServiceClient;
use regent_rpc::pb::v1::cluster_service_client::ClusterServiceClient;
use regent_rpc::pb::v1::notify_service_client::NotifyServiceClient;
use regent_rpc::tls::{ExpectPeer, Tls};
use tonic::Request;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::transport::Channel;

use crate::start::{
    CoordinatorStart, DISK_STATE_HEADER, INCARNATION_HEADER, START_HEADER, disk_state_header,
    incarnation_header,
};

/// Largest message among nodes.
pub const MAX_MESSAGE_BYTES: usize = regent_rpc::limits::MAX_PEER_MESSAGE_BYTES;
/// Flow-control window: a snapshot or a burst of entries must not wait for a round trip per 64 KiB.
pub const WINDOW_BYTES: u32 = 4 * 1024 * 1024;

/// What travels on a connection of its own, so that it cannot wait behind something bigger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ConnectionClass {
    /// Votes, heartbeats, replication.
    Raft,
    /// Forwarded proposals, read indexes, renewals, clocks.
    Peer,
    /// Snapshots.
    Bulk,
}

/// Channels to the other nodes.
pub struct PeerConnections {
    tls: Arc<Tls>,
    start: CoordinatorStart,
    header: MetadataValue<Ascii>,
    held: OnceLock<MetadataValue<Ascii>>,
    incarnation_header: ArcSwapOption<MetadataValue<Ascii>>,
    channels: Mutex<HashMap<(NodeId, ConnectionClass), (String, Channel)>>,
    heartbeats: Mutex<HashMap<NodeId, (String, Mux)>>,
}

impl PeerConnections {
    /// No channel yet; `start` is shown in every call.
    pub fn new(tls: Arc<Tls>, start: CoordinatorStart) -> Self {
        let (header, held, incarnation_header) =
            (start.header(), OnceLock::new(), ArcSwapOption::empty());
        let (channels, heartbeats) = (Mutex::default(), Mutex::default());
        Self { tls, start, header, held, incarnation_header, channels, heartbeats }
    }

    /// This process's start.
    pub fn start(&self) -> CoordinatorStart {
        self.start
    }

    /// A request that shows this process's start and must be answered within `ttl`.
    pub fn request<T>(&self, message: T, ttl: Duration) -> Request<T> {
        let mut request = self.stream_request(message);
        request.set_timeout(ttl);
        request
    }

    /// A request for a stream, which has no deadline as a whole.
    pub fn stream_request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        self.add_identity_headers(request.metadata_mut());
        request
    }

    /// What this node's disk held when it started; shown in every call from now on. Set once, before
    /// the first call.
    pub fn set_held(&self, held: DurablePosition) {
        let _ = self.held.set(disk_state_header(held));
    }

    /// Shows this process's start, what its disk held, and the life of the cluster its state belongs to.
    pub fn add_identity_headers(&self, metadata: &mut MetadataMap) {
        metadata.insert(START_HEADER, self.header.clone());
        if let Some(held) = self.held.get() {
            metadata.insert(DISK_STATE_HEADER, held.clone());
        }
        if let Some(life) = self.incarnation_header.load().as_deref() {
            metadata.insert(INCARNATION_HEADER, life.clone());
        }
    }

    /// The state belongs to this life of the cluster from now on.
    pub fn set_incarnation(&self, life: Incarnation) {
        self.incarnation_header
            .store((life.counter > 0).then(|| Arc::new(incarnation_header(life))));
    }

    /// The Raft service of node `to` at `address`.
    ///
    /// # Errors
    /// [`BadAddress`]; nothing is dialled before the first call.
    pub fn raft(
        &self,
        to: NodeId,
        address: &str,
        class: ConnectionClass,
    ) -> Result<RaftServiceClient<Channel>, BadAddress> {
        Ok(RaftServiceClient::new(self.channel(to, address, class)?)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES))
    }

    /// The peer service of node `to` at `address`.
    ///
    /// # Errors
    /// [`BadAddress`]; nothing is dialled before the first call.
    pub fn peer(
        &self,
        to: NodeId,
        address: &str,
    ) -> Result<PeerServiceClient<Channel>, BadAddress> {
        self.peer_on(to, address, ConnectionClass::Peer)
    }

    /// The same over the connection of a lane.
    pub(crate) fn peer_on(
        &self,
        to: NodeId,
        address: &str,
        class: ConnectionClass,
    ) -> Result<PeerServiceClient<Channel>, BadAddress> {
        Ok(PeerServiceClient::new(self.channel(to, address, class)?)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES))
    }

    /// The cluster service of node `to` at `address`. It answers all callers, not only nodes.
    ///
    /// # Errors
    /// [`BadAddress`]; nothing is dialled before the first call.
    pub fn cluster(
        &self,
        to: NodeId,
        address: &str,
    ) -> Result<ClusterServiceClient<Channel>, BadAddress> {
        Ok(ClusterServiceClient::new(self.channel(to, address, ConnectionClass::Peer)?))
    }

    /// The service for notifications of node `to` at `address`.
    pub(crate) fn notify(
        &self,
        to: NodeId,
        address: &str,
    ) -> Result<NotifyServiceClient<Channel>, BadAddress> {
        Ok(NotifyServiceClient::new(self.channel(to, address, ConnectionClass::Peer)?))
    }

    /// The channel for a lane; made anew when the node's address changed.
    fn channel(
        &self,
        to: NodeId,
        address: &str,
        class: ConnectionClass,
    ) -> Result<Channel, BadAddress> {
        let mut channels = self.channels.lock();
        if let Some((known, channel)) = channels.get(&(to, class))
            && known == address
        {
            return Ok(channel.clone());
        }
        let options = ChannelOptions { window: Some(WINDOW_BYTES), ..ChannelOptions::default() };
        let channel = connect_lazy(address, self.tls.clone(), ExpectPeer::Node(to), options)?;
        channels.insert((to, class), (address.to_owned(), channel.clone()));
        Ok(channel)
    }

    /// The stream of heartbeats to node `to` at `address`; `open` makes one where there is none.
    pub fn heartbeats(&self, to: NodeId, address: &str, open: impl FnOnce() -> Mux) -> Mux {
        let mut heartbeats = self.heartbeats.lock();
        if let Some((known, stream)) = heartbeats.get(&to)
            && known == address
            && !stream.is_closed()
        {
            return stream.clone();
        }
        let stream = open();
        heartbeats.insert(to, (address.to_owned(), stream.clone()));
        stream
    }

    /// Forgets nodes that are no longer members, so that their connections end.
    pub fn retain_members(&self, members: impl Fn(NodeId) -> bool) {
        self.channels.lock().retain(|(node, _), _| members(*node));
        self.heartbeats.lock().retain(|node, _| members(*node));
    }
}
