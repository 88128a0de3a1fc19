//! The mTLS connections to the other coordinators: one per peer and connection class, opened on
//! first use.
//!
//! Each connection verifies the coordinator id in the peer's certificate, because an answer in
//! another coordinator's name would be a false vote.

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

use crate::cluster::start::{
    CoordinatorStart, DISK_STATE_HEADER, INCARNATION_HEADER, START_HEADER, disk_state_header,
    incarnation_header,
};

/// Maximum size of a message between coordinators.
pub const MAX_MESSAGE_BYTES: usize = regent_rpc::limits::MAX_PEER_MESSAGE_BYTES;
/// The HTTP/2 flow-control window. It is large so that a snapshot or a burst of entries does not
/// need a round trip per 64 KiB.
pub const HTTP2_WINDOW_BYTES: u32 = 4 * 1024 * 1024;

/// A class of peer traffic. Each class has its own connection, so that small messages never queue
/// behind large ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ConnectionClass {
    /// Votes, heartbeats, replication.
    Raft,
    /// Forwarded proposals, read indexes, renewals, clocks.
    Peer,
    /// Snapshots.
    Bulk,
}

/// The connections to the other coordinators, and the identity headers that are sent with every
/// call.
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
    /// Creates an empty set of connections. `start` identifies this process in every call.
    pub fn new(tls: Arc<Tls>, start: CoordinatorStart) -> Self {
        let (header, held, incarnation_header) =
            (start.header(), OnceLock::new(), ArcSwapOption::empty());
        let (channels, heartbeats) = (Mutex::default(), Mutex::default());
        Self { tls, start, header, held, incarnation_header, channels, heartbeats }
    }

    /// Returns the disk id, boot counter and nonce of this process.
    pub fn own_process_start(&self) -> CoordinatorStart {
        self.start
    }

    /// Builds a request with this process's identity headers and the timeout `ttl`.
    pub fn request<T>(&self, message: T, ttl: Duration) -> Request<T> {
        let mut request = self.stream_request(message);
        request.set_timeout(ttl);
        request
    }

    /// Builds a streaming request with this process's identity headers and no timeout.
    pub fn stream_request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        self.add_identity_headers(request.metadata_mut());
        request
    }

    /// Sets the vote and log position that this coordinator's disk had at startup, which every
    /// later call reports. It must be set once, before the first call.
    pub fn set_startup_disk_state(&self, held: DurablePosition) {
        let _ = self.held.set(disk_state_header(held));
    }

    /// Adds headers with this process's start, its disk's content at startup, and its cluster
    /// incarnation.
    pub fn add_identity_headers(&self, metadata: &mut MetadataMap) {
        metadata.insert(START_HEADER, self.header.clone());
        if let Some(held) = self.held.get() {
            metadata.insert(DISK_STATE_HEADER, held.clone());
        }
        if let Some(life) = self.incarnation_header.load().as_deref() {
            metadata.insert(INCARNATION_HEADER, life.clone());
        }
    }

    /// Sets the cluster incarnation that later calls report.
    pub fn set_incarnation(&self, life: Incarnation) {
        self.incarnation_header
            .store((life.counter > 0).then(|| Arc::new(incarnation_header(life))));
    }

    /// Returns a Raft client for coordinator `to` at `address`. It connects at its first call.
    ///
    /// # Errors
    /// [`BadAddress`].
    pub fn raft_client(
        &self,
        to: NodeId,
        address: &str,
        class: ConnectionClass,
    ) -> Result<RaftServiceClient<Channel>, BadAddress> {
        Ok(RaftServiceClient::new(self.channel(to, address, class)?)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES))
    }

    /// Returns a peer service client for coordinator `to` at `address`. It connects at its first
    /// call.
    ///
    /// # Errors
    /// [`BadAddress`].
    pub fn peer_client(
        &self,
        to: NodeId,
        address: &str,
    ) -> Result<PeerServiceClient<Channel>, BadAddress> {
        self.peer_on(to, address, ConnectionClass::Peer)
    }

    /// Returns a peer service client that uses the connection of the given class.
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

    /// Returns a client for the public cluster service of coordinator `to` at `address`. It
    /// connects at its first call.
    ///
    /// # Errors
    /// [`BadAddress`].
    pub fn cluster_client(
        &self,
        to: NodeId,
        address: &str,
    ) -> Result<ClusterServiceClient<Channel>, BadAddress> {
        Ok(ClusterServiceClient::new(self.channel(to, address, ConnectionClass::Peer)?))
    }

    /// Returns a notification service client for coordinator `to` at `address`.
    pub(crate) fn notify(
        &self,
        to: NodeId,
        address: &str,
    ) -> Result<NotifyServiceClient<Channel>, BadAddress> {
        Ok(NotifyServiceClient::new(self.channel(to, address, ConnectionClass::Peer)?))
    }

    /// Returns the cached channel for a peer and connection class. Creates a new one if there is
    /// none, or the peer's address has changed.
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
        let options =
            ChannelOptions { window: Some(HTTP2_WINDOW_BYTES), ..ChannelOptions::default() };
        let channel = connect_lazy(address, self.tls.clone(), ExpectPeer::Node(to), options)?;
        channels.insert((to, class), (address.to_owned(), channel.clone()));
        Ok(channel)
    }

    /// Returns the heartbeat stream to coordinator `to` at `address`. Calls `open` if there is no
    /// usable stream.
    pub fn heartbeat_stream(&self, to: NodeId, address: &str, open: impl FnOnce() -> Mux) -> Mux {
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

    /// Drops the connections to coordinators that are no longer members.
    pub fn retain_members(&self, members: impl Fn(NodeId) -> bool) {
        self.channels.lock().retain(|(node, _), _| members(*node));
        self.heartbeats.lock().retain(|node, _| members(*node));
    }
}
