//! A port that speaks the Redis Sentinel discovery protocol, so that Sentinel clients can find the
//! primary of a driver-managed service.
//!
//! It is read-only and unauthenticated, and answers from the current routes, so the route freshness
//! rule (S8) applies.

mod events;
mod replies;
mod resp;
mod session;
#[cfg(test)]
mod tests;
mod view;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use regent_core::id::ServiceName;
use regent_core::route::table::Routes;
use regent_core::spec::EngineKind;
use regent_rpc::connection_limiter::ConnectionLimiter;
use regent_rpc::convert::common::Freshness;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::broadcast;
use tokio::time::Instant;

use self::events::{EventAnnouncer, SentinelEvent};
use self::session::SentinelSession;
use self::view::{ClusterView, ListedServer, SentinelSource, ServiceView};
use crate::aligned_sleep;
use crate::context::NodeContext;
use crate::routes::NewestRouteTable;

/// File descriptors reserved for the port and its connections. Each client process uses one or two
/// connections.
pub const RESERVED_FILE_DESCRIPTORS: usize = 1_026;
/// A subscriber that falls behind by more messages than this is disconnected, and must query the
/// primary again.
const MAX_UNREAD_CHANGES: usize = 1_024;
/// Interval between checks for the events that change no route table: an agent's session ends, or
/// another coordinator stops answering.
const EVENT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// `SENTINEL ckquorum` reuses a confirmation of the leader that is at most this old, so that
/// unauthenticated clients cannot keep the coordinators busy with confirmations.
const MAX_QUORUM_AGE_MS: u64 = 100;
/// Time for which `SENTINEL ckquorum` waits for a confirmation. It is below one second, which is
/// the usual timeout of a health check.
const QUORUM_TIMEOUT: Duration = Duration::from_millis(800);
const ACCEPT_ERROR_DELAY: Duration = Duration::from_millis(100);

/// Spawns the tasks that serve the Sentinel port, if one is configured.
pub(crate) fn spawn_server(context: &Arc<NodeContext>, listener: Option<TcpListener>) {
    let Some(listener) = listener else { return };
    if let Ok(address) = listener.local_addr() {
        context.comparison.sentinel_ports.set_own_listen(address);
    }
    let port = Arc::new(SentinelServer {
        context: context.clone(),
        services: Mutex::default(),
        events: broadcast::Sender::new(MAX_UNREAD_CHANGES),
    });
    context.background_tasks.spawn("switches for Sentinel's clients", port.clone().announce());
    context.background_tasks.spawn("Sentinel's port", port.accept(listener));
}

struct SentinelServer {
    context: Arc<NodeContext>,
    /// The driver-managed services.
    services: Mutex<BTreeSet<ServiceName>>,
    /// Each message has the events of one change of one service.
    events: broadcast::Sender<Arc<[SentinelEvent]>>,
}

impl SentinelSource for SentinelServer {
    fn names(&self) -> Vec<ServiceName> {
        self.services.lock().iter().cloned().collect()
    }

    fn service(&self, name: &ServiceName) -> Option<ServiceView> {
        let is_served = self.services.lock().contains(name);
        let routes = is_served.then(|| self.context.routes.current_table(name))???;
        Some(self.service_view(&routes))
    }

    fn cluster(&self) -> ClusterView {
        let (own, ports) = (self.context.node, &self.context.comparison.sentinel_ports);
        let members = self.context.leadership.status().members;
        let others = || members.iter().filter(|(id, ..)| *id != own);
        let voters = || members.iter().filter(|(_, _, is_voter)| *is_voter).map(|(id, ..)| *id);
        let peers = others().filter_map(|(id, member, _)| {
            let address = ports.client_address(*id, &member.address)?;
            Some((*id, ListedServer { address, is_up: ports.is_answering(*id) }))
        });
        ClusterView {
            own,
            port: self.context.config.sentinel.as_ref().map_or(0, |config| config.listen.port()),
            uptime_s: self.context.started.elapsed().as_secs(),
            peers: peers.collect(),
            other_count: others().count(),
            majority: voters().count() / 2 + 1,
            answering_voter_count: voters()
                .filter(|id| *id == own || ports.is_answering(*id))
                .count(),
        }
    }
}

impl SentinelServer {
    fn service_view(&self, routes: &Routes) -> ServiceView {
        let state = self.context.state.read();
        let role = state.roles().get(&routes.service);
        ServiceView::new(routes, |instance| {
            let row = role.and_then(|role| role.instances.get(instance));
            row.is_some_and(|row| state.sessions().contains_key(&row.session))
        })
    }

    /// Returns true if a majority of the voters has just confirmed a Raft leader, and can store
    /// its decisions. Knowing a leader is not enough, because an isolated leader still believes
    /// that it leads.
    async fn has_quorum(&self) -> bool {
        let freshness = Freshness::MaxAgeMs(MAX_QUORUM_AGE_MS);
        let confirmed = self.context.reads.wait_fresh(freshness, Instant::now() + QUORUM_TIMEOUT);
        confirmed.await.is_ok() && self.context.comparison.disks.check_writable().is_ok()
    }

    async fn announce(self: Arc<Self>) {
        let (mut declared, mut followed) =
            (self.context.routes.watch_declarations(), FuturesUnordered::new());
        declared.mark_changed();
        loop {
            tokio::select! {
                Ok(()) = declared.changed() => {}
                Some(name) = followed.next() => {
                    self.services.lock().remove(&name);
                }
                else => return,
            }
            let state = self.context.state.read();
            for (name, _) in
                state.services().iter().filter(|(_, it)| it.spec.engine == EngineKind::Driver)
            {
                let is_new = !self.services.lock().contains(name);
                if is_new && let Ok(table) = self.context.routes.subscribe(&state, name) {
                    self.services.lock().insert(name.clone());
                    followed.push(self.follow(name.clone(), table));
                }
            }
        }
    }

    /// Publishes the events of a service, until the service is deleted.
    async fn follow(
        &self,
        name: ServiceName,
        mut table: tokio::sync::watch::Receiver<NewestRouteTable>,
    ) -> ServiceName {
        let mut announcer = EventAnnouncer::default();
        loop {
            let Some(routes) = table.borrow_and_update().clone() else { return name };
            let events = announcer.update(&self.service_view(&routes), &self.cluster());
            if !events.is_empty() {
                // There may be no subscriber.
                let _ = self.events.send(events.into());
            }
            let wait = aligned_sleep::until_next_tick(EVENT_CHECK_INTERVAL);
            if let Ok(Err(_)) = tokio::time::timeout(wait, table.changed()).await {
                return name;
            }
        }
    }

    async fn accept(self: Arc<Self>, listener: TcpListener) {
        let (limiter, mut connections) =
            (ConnectionLimiter::new(RESERVED_FILE_DESCRIPTORS - 2), tokio::task::JoinSet::new());
        loop {
            let Ok((stream, from)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_ERROR_DELAY).await;
                continue;
            };
            let (slot, port) = (limiter.acquire(from.ip()).await, self.clone());
            while connections.try_join_next().is_some() {}
            connections.spawn(regent_tasks::box_future(async move {
                tokio::select! {
                    _ = port.serve_connection(stream) => {}
                    () = slot.wait_for_eviction() => {}
                }
            }));
        }
    }

    async fn serve_connection(&self, mut stream: TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let (mut session, mut input, mut changes) =
            (SentinelSession::default(), Vec::new(), self.events.subscribe());
        while !session.is_closed {
            let output = match resp::take_command(&mut input)? {
                Some(words) => {
                    let has_quorum = session::asks_for_quorum(&words) && self.has_quorum().await;
                    session.answer(&words, self, has_quorum)
                }
                None => tokio::select! {
                    read = stream.read_buf(&mut input) => {
                        session.is_closed = read? == 0;
                        continue;
                    }
                    events = changes.recv() => {
                        session.event_messages(&events.map_err(io::Error::other)?)
                    }
                },
            };
            stream.write_all(output.as_bytes()).await?;
        }
        Ok(())
    }
}
