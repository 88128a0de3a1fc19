//! Watches of routes: when each was told which instance takes writes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use regent_rpc::method;
use regent_rpc::pb::v1;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use crate::error::{CliError, CliResult};

/// How long all of them may take to begin.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);

/// What a watch was told last, and when.
#[derive(Clone, Debug, Default)]
struct LastSeenRoute {
    /// The instance that takes writes.
    write: Option<String>,
    received_at: Option<Instant>,
}

/// Watches that go on for as long as this is here.
pub struct RouteWatchers {
    last_routes: Arc<Mutex<Vec<LastSeenRoute>>>,
    _tasks: JoinSet<()>,
}

impl RouteWatchers {
    /// `count` watches spread over `channels`. Returns when each knows which instance takes writes.
    ///
    /// # Errors
    /// Some are not served.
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
                    .because(format!("some of {count} watchers got no answer in time"))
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

    /// Whether any watch knows that no instance takes writes.
    pub fn any_closed(&self) -> bool {
        self.last_routes.lock().iter().any(|last| last.write.is_none())
    }

    /// When the last watch was told of another primary than `old`; `None`: not all were.
    pub fn all_moved_from(&self, old: &str) -> Option<Instant> {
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
