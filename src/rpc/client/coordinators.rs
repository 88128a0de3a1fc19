//! The nodes a client knows, and which one to ask next.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use regent_core::command::IdempotencyKey;
use regent_core::id::{ClientId, InstanceName};
use tokio::sync::Notify;
use tonic::transport::Channel;

use super::OpenError;
use crate::calls::CoordinatorCalls;
use crate::channel::{BadAddress, ChannelOptions, connect_with};
use crate::tls::{ExpectPeer, Tls};

/// Nodes remembered at most: hints of a cluster that replaces its members again and again must not
/// grow a client for ever.
const MAX_COORDINATORS: usize = 64;

/// No place in the list.
const NO_COORDINATOR: usize = usize::MAX;

#[derive(Debug)]
pub(super) struct CoordinatorConnection {
    pub address: String,
    pub calls: CoordinatorCalls,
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
        Ok(Arc::new(Self { address: address.to_owned(), calls: CoordinatorCalls::new(channel) }))
    }
}

#[derive(Debug)]
pub(super) struct CoordinatorList {
    list: RwLock<Vec<Arc<CoordinatorConnection>>>,
    /// The node that answered last.
    current: AtomicUsize,
    /// The node through which a renewal was committed last; [`NOBODY`] before the first.
    renewing: AtomicUsize,
    /// The node of the agent's newest stream; [`NOBODY`] if this client is no agent.
    stream_index: AtomicUsize,
    /// Renewals have left that node.
    stream_suspected: Notify,
    /// `renewing` has changed.
    renewing_changed: Notify,
    /// A standby's agent has ended its rest.
    idle_ended: Notify,
    tls: Arc<Tls>,
    options: ChannelOptions,
    /// How long data may stay unacknowledged.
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
        // Clients begin at different nodes, so that not all of them hang on the first one.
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

    /// The id under which a request of a lane is sent. A lane belongs to the principal that used it
    /// first, and a corrected certificate can have another one. So each principal has its own ids.
    pub fn scope_to_principal(&self, request: IdempotencyKey) -> IdempotencyKey {
        IdempotencyKey {
            client: ClientId((request.client.0 ^ self.tls.principal_hash()).max(1)),
            ..request
        }
    }

    /// The instance that the certificate names, if this client is an agent.
    pub fn instance(&self) -> Option<InstanceName> {
        self.tls.principal().instance().map(|(_, instance)| instance)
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

    /// The node at `address`. An unknown one is not remembered.
    pub fn find(&self, address: &str) -> Result<Arc<CoordinatorConnection>, BadAddress> {
        let known = self.read().iter().find(|node| node.address == address).cloned();
        known.map_or_else(
            || CoordinatorConnection::new(address, &self.tls, self.options, self.ack_timeout),
            Ok,
        )
    }

    /// The node to ask now, and its place for [`Nodes::leave`].
    pub fn current(&self) -> (usize, Arc<CoordinatorConnection>) {
        let list = self.read();
        let at = self.current.load(Ordering::Relaxed) % list.len();
        (at, Arc::clone(&list[at]))
    }

    /// The node at `at` gave no answer: the next call goes to the next one. Many calls may say so
    /// at once and must move on by one node, not by many.
    pub fn advance_past(&self, at: usize) {
        let next = (at + 1) % self.read().len();
        let _ = self.current.compare_exchange(at, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// A renewal was committed through the node at `address`: it reaches a majority.
    pub fn record_renewal(&self, address: &str) {
        if let Some(at) = self.read().iter().position(|node| node.address == address)
            && self.renewing.swap(at, Ordering::Relaxed) != at
        {
            self.renewing_changed.notify_one();
        }
    }

    /// Returns when renewals are committed through another node than the one at `at`.
    pub async fn wait_renewing_elsewhere(&self, at: usize) {
        while !self.renews_elsewhere(at) {
            self.renewing_changed.notified().await;
        }
    }

    /// A standby's agent has ended its rest.
    pub fn wake(&self) {
        self.idle_ended.notify_waiters();
    }

    /// Returns at the next [`Nodes::wake`].
    pub async fn woken(&self) {
        self.idle_ended.notified().await;
    }

    /// Whether renewals are committed through another node than the one at `at`.
    pub fn renews_elsewhere(&self, at: usize) -> bool {
        ![at, NO_COORDINATOR].contains(&self.renewing.load(Ordering::Relaxed))
    }

    /// Asks the node through which renewals are committed from now on.
    pub fn switch_to_renewing(&self) {
        let at = self.renewing.load(Ordering::Relaxed);
        if at != NO_COORDINATOR {
            self.current.store(at, Ordering::Relaxed);
        }
    }

    /// The agent's stream goes to the node at `at`.
    pub fn set_stream_coordinator(&self, at: usize) {
        self.stream_index.store(at, Ordering::Relaxed);
    }

    /// The node of the agent's stream, and its place.
    pub fn stream_coordinator(&self) -> Option<(usize, Arc<CoordinatorConnection>)> {
        let at = self.stream_index.load(Ordering::Relaxed);
        self.read().get(at).map(|node| (at, Arc::clone(node)))
    }

    /// Renewals have left the node at `address`, because it was silent or ended their stream.
    pub fn mark_suspect(&self, address: &str) {
        if self.stream_coordinator().is_some_and(|(_, home)| home.address == address) {
            self.stream_suspected.notify_one();
        }
    }

    /// Returns when renewals have left the node of the agent's stream.
    pub async fn wait_until_suspect(&self) {
        self.stream_suspected.notified().await;
    }

    /// Asks the node at `address` from now on. Only a node with a verified certificate can name
    /// another address, and the process that answers there must show a node's certificate itself.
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
