//! The list of coordinators that a client knows, and the choice of which one to call next.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use regent_core::command::IdempotencyKey;
use regent_core::id::{ClientId, InstanceName};
use tokio::sync::Notify;
use tonic::transport::Channel;

use super::OpenError;
use crate::calls::CoordinatorRpcConnection;
use crate::channel::{BadAddress, ChannelOptions, connect_with};
use crate::tls::{ExpectPeer, Tls};

/// Maximum number of coordinators to remember. Without a limit, the leader hints of a cluster that
/// keeps replacing its members would grow the list forever.
const MAX_COORDINATORS: usize = 64;

/// Index value that refers to no coordinator.
const NO_COORDINATOR: usize = usize::MAX;

#[derive(Debug)]
pub(super) struct CoordinatorConnection {
    pub address: String,
    pub calls: CoordinatorRpcConnection,
}

impl CoordinatorConnection {
    fn new(
        address: &str,
        tls: &Arc<Tls>,
        options: ChannelOptions,
        patience: Option<Duration>,
    ) -> Result<Arc<Self>, BadAddress> {
        let channel =
            connect_with(address, Arc::clone(tls), ExpectPeer::AnyNode, options, patience)?;
        Ok(Arc::new(Self {
            address: address.to_owned(),
            calls: CoordinatorRpcConnection::new(channel),
        }))
    }
}

#[derive(Debug)]
pub(super) struct CoordinatorList {
    list: RwLock<Vec<Arc<CoordinatorConnection>>>,
    /// Index of the coordinator that receives the next call, normally the last one that responded.
    current: AtomicUsize,
    /// Index of the coordinator that last committed a renewal, or [`NO_COORDINATOR`] before the
    /// first renewal.
    renewing: AtomicUsize,
    /// Index of the coordinator of the agent's newest stream, or [`NO_COORDINATOR`] if this client
    /// is not an agent.
    stream_index: AtomicUsize,
    /// Notified when renewals leave the coordinator of the agent's stream.
    stream_suspected: Notify,
    /// Notified when `renewing` changes.
    renewing_changed: Notify,
    /// Notified when a standby's agent leaves idle polling.
    idle_ended: Notify,
    tls: Arc<Tls>,
    options: ChannelOptions,
    /// How long sent data may stay unacknowledged before the connection is considered dead.
    ack_timeout: Option<Duration>,
}

impl CoordinatorList {
    pub fn new(
        endpoints: &[String],
        tls: Arc<Tls>,
        options: ChannelOptions,
        ack_timeout: Option<Duration>,
    ) -> Result<Self, OpenError> {
        let dial =
            |address: &String| CoordinatorConnection::new(address, &tls, options, ack_timeout);
        let list = endpoints.iter().map(dial).collect::<Result<Vec<_>, _>>()?;
        if list.is_empty() {
            return Err(OpenError::NoEndpoint);
        }
        // Start at a random coordinator, so that clients do not all connect to the first one.
        let current = AtomicUsize::new(rand::random_range(0..list.len()));
        let (renewing, stream_index) =
            (AtomicUsize::new(NO_COORDINATOR), AtomicUsize::new(NO_COORDINATOR));
        let (list, stream_suspected) = (RwLock::new(list), Notify::new());
        let (renewing_changed, idle_ended) = (Notify::new(), Notify::new());
        Ok(Self {
            list,
            current,
            renewing,
            stream_index,
            stream_suspected,
            renewing_changed,
            idle_ended,
            tls,
            options,
            ack_timeout,
        })
    }

    fn read(&self) -> std::sync::RwLockReadGuard<'_, Vec<Arc<CoordinatorConnection>>> {
        self.list.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes a request id specific to this client's TLS principal. An idempotency slot belongs to
    /// the principal that first used it, and a replaced certificate may have a different principal.
    pub fn scope_to_principal(&self, request: IdempotencyKey) -> IdempotencyKey {
        IdempotencyKey {
            client: ClientId((request.client.0 ^ self.tls.principal_hash()).max(1)),
            ..request
        }
    }

    /// Returns the instance in the client's TLS certificate, or `None` if this client is not an
    /// agent.
    pub fn instance(&self) -> Option<InstanceName> {
        self.tls.principal().service_and_instance().map(|(_, instance)| instance)
    }

    pub fn all(&self) -> Vec<Arc<CoordinatorConnection>> {
        self.read().clone()
    }

    pub fn addresses(&self) -> Vec<String> {
        self.read().iter().map(|node| node.address.clone()).collect()
    }

    pub fn channels(&self) -> Vec<(String, Channel)> {
        self.read().iter().map(|node| (node.address.clone(), node.calls.channel())).collect()
    }

    /// Returns the connection to `address`. An unknown address gets a new connection that is not
    /// added to the list.
    pub fn find(&self, address: &str) -> Result<Arc<CoordinatorConnection>, BadAddress> {
        let known = self.read().iter().find(|node| node.address == address).cloned();
        known.map_or_else(
            || CoordinatorConnection::new(address, &self.tls, self.options, self.ack_timeout),
            Ok,
        )
    }

    /// Returns the coordinator to call now, with its index for [`CoordinatorList::advance_past`].
    pub fn current(&self) -> (usize, Arc<CoordinatorConnection>) {
        let list = self.read();
        let at = self.current.load(Ordering::Relaxed) % list.len();
        (at, Arc::clone(&list[at]))
    }

    /// Moves on from the unresponsive coordinator at index `at`. If many concurrent calls report
    /// the same failure, the index advances only once.
    pub fn advance_past(&self, at: usize) {
        let next = (at + 1) % self.read().len();
        let _ = self.current.compare_exchange(at, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Records that the coordinator at `address` committed a renewal, which shows that it can reach
    /// a majority.
    pub fn record_renewal(&self, address: &str) {
        if let Some(at) = self.read().iter().position(|node| node.address == address)
            && self.renewing.swap(at, Ordering::Relaxed) != at
        {
            self.renewing_changed.notify_one();
        }
    }

    /// Waits until renewals are committed through a coordinator other than the one at index `at`.
    pub async fn wait_renewing_elsewhere(&self, at: usize) {
        while !self.renews_elsewhere(at) {
            self.renewing_changed.notified().await;
        }
    }

    /// Signals that a standby's agent has left idle polling.
    pub fn wake(&self) {
        self.idle_ended.notify_waiters();
    }

    /// Returns at the next [`CoordinatorList::wake`].
    pub async fn woken(&self) {
        self.idle_ended.notified().await;
    }

    /// True if renewals are committed through a coordinator other than the one at index `at`.
    pub fn renews_elsewhere(&self, at: usize) -> bool {
        ![at, NO_COORDINATOR].contains(&self.renewing.load(Ordering::Relaxed))
    }

    /// Sends further calls to the coordinator that commits this client's renewals.
    pub fn switch_to_renewing(&self) {
        let at = self.renewing.load(Ordering::Relaxed);
        if at != NO_COORDINATOR {
            self.current.store(at, Ordering::Relaxed);
        }
    }

    /// Records that the agent's stream is connected to the coordinator at index `at`.
    pub fn set_stream_coordinator(&self, at: usize) {
        self.stream_index.store(at, Ordering::Relaxed);
    }

    /// Returns the coordinator of the agent's stream, with its index.
    pub fn stream_coordinator(&self) -> Option<(usize, Arc<CoordinatorConnection>)> {
        let at = self.stream_index.load(Ordering::Relaxed);
        self.read().get(at).map(|node| (at, Arc::clone(node)))
    }

    /// Reports that renewals have left the coordinator at `address`, because it timed out or closed
    /// their stream.
    pub fn mark_suspect(&self, address: &str) {
        if self.stream_coordinator().is_some_and(|(_, home)| home.address == address) {
            self.stream_suspected.notify_one();
        }
    }

    /// Waits until renewals have left the coordinator of the agent's stream.
    pub async fn wait_until_suspect(&self) {
        self.stream_suspected.notified().await;
    }

    /// Sends further calls to the coordinator at `address`. Following a redirect is safe, because
    /// only an authenticated coordinator can supply the address, and the server there must also
    /// present a coordinator's certificate.
    pub fn switch_to(&self, address: &str) {
        let mut list = self.list.write().unwrap_or_else(PoisonError::into_inner);
        let at = match list.iter().position(|node| node.address == address) {
            Some(at) => at,
            None if list.len() < MAX_COORDINATORS => {
                let Ok(node) =
                    CoordinatorConnection::new(address, &self.tls, self.options, self.ack_timeout)
                else {
                    return;
                };
                list.push(node);
                list.len() - 1
            }
            None => return,
        };
        self.current.store(at, Ordering::Relaxed);
    }
}
