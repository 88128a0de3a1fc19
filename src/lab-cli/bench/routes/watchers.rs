//! Runs many route watchers, and records when each learns which instance accepts writes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use regent_rpc::method;
use regent_rpc::pb::v1;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use crate::error::{CliError, CliResult};

/// Maximum time for all watchers to receive their first route.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);

/// The latest write route that a watcher received, with the time of its arrival.
#[derive(Clone, Debug, Default)]
struct LastSeenRoute {
    /// Name of the instance that accepts writes, or `None` if there is none.
    write: Option<String>,
    received_at: Option<Instant>,
}

/// A set of route watchers, which run until this value is dropped.
pub struct RouteWatchers {
    last_routes: Arc<Mutex<Vec<LastSeenRoute>>>,
    _tasks: JoinSet<()>,
}

impl RouteWatchers {
    /// Starts `count` watchers, spread over `channels`, and waits until each knows which instance
    /// accepts writes.
    ///
    /// # Errors
    /// Some watchers get no response in time.
    pub async fn begin(service: &str, channels: &[Channel], count: usize) -> CliResult<Self> {
        let last_routes = Arc::new(Mutex::new(vec![LastSeenRoute::default(); count]));
        let mut tasks = JoinSet::new();
        for at in 0..count {
            let channel = channels[at % channels.len()].clone();
            tasks.spawn(watch(channel, service.to_owned(), at, last_routes.clone()));
        }
        let watchers = Self { last_routes, _tasks: tasks };
        let deadline = Instant::now() + STARTUP_TIMEOUT;
        while !watchers.all(|last_routes| last_routes.write.is_some()) {
            if Instant::now() >= deadline {
                return Err(CliError::unreachable("cannot start the watchers")
                    .with_cause_text(format!("some of {count} watchers got no answer in time"))
                    .hint(
                        "raise --connections, because each connection carries a limited number \
                         of streams",
                    ));
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Ok(watchers)
    }

    fn all(&self, is: impl Fn(&LastSeenRoute) -> bool) -> bool {
        self.last_routes.lock().iter().all(is)
    }

    /// True if at least one watcher currently sees no instance that accepts writes.
    pub fn any_sees_write_route_closed(&self) -> bool {
        self.last_routes.lock().iter().any(|last| last.write.is_none())
    }

    /// Returns the time at which the last watcher learned of a primary other than `old`, or `None`
    /// if some watchers have not yet.
    pub fn all_saw_new_primary_at(&self, old: &str) -> Option<Instant> {
        let last = self.last_routes.lock();
        let moved = |last: &LastSeenRoute| last.write.as_ref().is_some_and(|to| to != old);
        last.iter().all(moved).then(|| last.iter().filter_map(|last| last.received_at).max())?
    }
}

async fn watch(channel: Channel, service: String, at: usize, last: Arc<Mutex<Vec<LastSeenRoute>>>) {
    let ask = v1::WatchRoutesRequest { service, router: String::new(), client: None };
    let Ok(opened) = method::WATCH.open(channel, &ask).await else { return };
    let mut stream = opened.into_inner();
    while let Ok(Some(message)) = stream.message().await {
        let Some(routes) = message.routes else { continue };
        let now = Instant::now();
        let write = routes.write.map(|one| one.instance);
        let mut all = last.lock();
        if all[at].write != write {
            all[at] = LastSeenRoute { write, received_at: Some(now) };
        }
    }
}
