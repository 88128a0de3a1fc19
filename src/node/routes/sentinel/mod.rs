//! A port that speaks the Redis Sentinel discovery protocol, so that Sentinel clients can find the
//! primary of a driver-managed service.
//!
//! It is read-only and unauthenticated, and answers from the current routes, so the route freshness
//! rule (S8) applies.

mod resp;
mod session;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use regent_core::id::ServiceName;
use regent_core::route::table::WriteRoute;
use regent_core::spec::EngineKind;
use regent_rpc::connection_limiter::ConnectionLimiter;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::broadcast;

use self::session::{SentinelRouteSource, SentinelSession, switch_text};
use crate::context::NodeContext;
use crate::routes::NewestRouteTable;

/// File descriptors reserved for the port and its connections. Each client process uses one or two
/// connections.
pub const RESERVED_FILE_DESCRIPTORS: usize = 1_026;
/// A subscriber that falls behind by more messages than this is disconnected, and must query the
/// primary again.
const MAX_UNREAD_SWITCHES: usize = 1_024;
const ACCEPT_ERROR_DELAY: Duration = Duration::from_millis(100);

/// Spawns the tasks that serve the Sentinel port, if one is configured.
pub(crate) fn spawn_server(context: &Arc<NodeContext>, listener: Option<TcpListener>) {
    let Some(listener) = listener else { return };
    let switches = broadcast::Sender::new(MAX_UNREAD_SWITCHES);
    let port = Arc::new(SentinelServer {
        context: context.clone(),
        primaries: Mutex::default(),
        switches,
    });
    context.background_tasks.spawn("switches for Sentinel's clients", port.clone().announce());
    context.background_tasks.spawn("Sentinel's port", port.accept(listener));
}

struct SentinelServer {
    context: Arc<NodeContext>,
    /// The driver-managed services, each with the primary address that was last announced.
    primaries: Mutex<BTreeMap<ServiceName, Option<String>>>,
    switches: broadcast::Sender<String>,
}

impl SentinelRouteSource for SentinelServer {
    fn names(&self) -> Vec<ServiceName> {
        self.primaries.lock().keys().cloned().collect()
    }

    fn routes(&self, name: &ServiceName) -> NewestRouteTable {
        let is_served = self.primaries.lock().contains_key(name);
        is_served.then(|| self.context.routes.current_table(name))??
    }

    fn other_coordinator_count(&self) -> usize {
        self.context.leadership.status().members.len().saturating_sub(1)
    }
}

impl SentinelServer {
    async fn announce(self: Arc<Self>) {
        let (mut declared, mut followed) =
            (self.context.routes.watch_declarations(), FuturesUnordered::new());
        declared.mark_changed();
        loop {
            tokio::select! {
                Ok(()) = declared.changed() => {}
                Some(name) = followed.next() => drop(self.primaries.lock().remove(&name)),
                else => return,
            }
            let state = self.context.state.read();
            for (name, _) in
                state.services().iter().filter(|(_, it)| it.spec.engine == EngineKind::Driver)
            {
                let is_new = !self.primaries.lock().contains_key(name);
                if is_new && let Ok(table) = self.context.routes.subscribe(&state, name) {
                    self.primaries.lock().insert(name.clone(), None);
                    followed.push(self.follow(name.clone(), table));
                }
            }
        }
    }

    /// Announces each new primary, until the service is deleted.
    async fn follow(
        &self,
        name: ServiceName,
        mut table: tokio::sync::watch::Receiver<NewestRouteTable>,
    ) -> ServiceName {
        loop {
            let Some(routes) = table.borrow_and_update().clone() else { return name };
            if let WriteRoute::To(new) = &routes.write {
                let old =
                    self.primaries.lock().insert(name.clone(), Some(new.address.clone())).flatten();
                if old.as_ref() != Some(&new.address) {
                    // There may be no subscriber.
                    let _ = self.switches.send(switch_text(
                        &name,
                        old.as_ref().unwrap_or(&new.address),
                        &new.address,
                    ));
                }
            }
            if table.changed().await.is_err() {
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
        let (mut session, mut input, mut switches) =
            (SentinelSession::default(), Vec::new(), self.switches.subscribe());
        while !session.is_closed {
            let output = match resp::take_command(&mut input)? {
                Some(words) => session.answer(&words, self),
                None => tokio::select! {
                    read = stream.read_buf(&mut input) => {
                        session.is_closed = read? == 0;
                        continue;
                    }
                    text = switches.recv() => {
                        session.switch_master_messages(&text.map_err(io::Error::other)?)
                    }
                },
            };
            stream.write_all(output.as_bytes()).await?;
        }
        Ok(())
    }
}
