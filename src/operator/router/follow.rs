//! The router's task for one database. It watches the routes on every coordinator, writes the
//! EndpointSlices of `-rw` and `-ro`, and acknowledges each route to the coordinators once it is
//! applied.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use regent_rpc::backoff::Backoff;
use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::Value;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use super::slice::{self, InstanceEndpoints, Route};
use super::view::{RoutingTable, RoutingView};
use crate::api::{ENDPOINT_SLICE, KubeClient};
use crate::error::{Error, Result};
use crate::object::name;

/// Interval at which timers are checked and failed writes are retried. A new routing table is
/// handled immediately.
const TICK: Duration = Duration::from_millis(250);
/// Delay before an unanswered request is sent again in parallel, because another API server may
/// answer it.
const HEDGE_DELAY: Duration = Duration::from_secs(2);
/// Maximum number of parallel copies of one API request. The delay doubles after each copy, so the
/// first has 62 s to finish. An admission webhook may delay a write by 30 s.
const MAX_HEDGED_REQUESTS: u32 = 5;
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum interval between identical writes. Two routers can disagree within one revision, and
/// would otherwise overwrite each other in a tight loop.
const MIN_REWRITE_INTERVAL: Duration = Duration::from_secs(1);
/// Number of write attempts after conflicts. A conflict usually means that the other router wrote
/// first, so the second attempt finds nothing to do.
const MAX_WRITE_ATTEMPTS: usize = 3;
/// Number of routing tables that can be queued while a write is in progress.
const TABLE_QUEUE_CAPACITY: usize = 64;

/// The router's name and connections, shared by the tasks of all databases.
pub struct Router {
    pub kube: KubeClient,
    pub name: String,
    pub coordinators: Vec<(String, Channel)>,
}

/// The EndpointSlices and pod addresses of one database, as the API server last reported them.
#[derive(Clone, Default, PartialEq)]
pub struct DatabaseObjects {
    pub rw_slice: Value,
    pub ro_slice: Value,
    pub pods: InstanceEndpoints,
}

/// Keeps the EndpointSlices of `service` in line with the coordinators' routes, until the sender of
/// `objects` is dropped.
pub async fn sync_routes(
    router: Arc<Router>,
    service: String,
    mut objects: watch::Receiver<DatabaseObjects>,
) {
    let (tables, mut incoming) = mpsc::channel(TABLE_QUEUE_CAPACITY);
    let applied = watch::Sender::new(Route::default());
    let mut watches = JoinSet::new();
    for coordinator_index in 0..router.coordinators.len() {
        let (router, service, tables) = (router.clone(), service.clone(), tables.clone());
        watches.spawn(
            RouteWatch { router, service, coordinator_index, tables, applied: applied.subscribe() }
                .run(),
        );
    }
    let mut view = RoutingView::new(router.coordinators.len());
    let (mut write, mut reads) = (SliceWriter::default(), SliceWriter::default());
    let mut known = objects.borrow_and_update().clone();
    loop {
        tokio::select! {
            Some((coordinator_index, table)) = incoming.recv() => view.record_table(coordinator_index, table),
            changed = objects.changed() => match changed {
                Ok(()) => known = objects.borrow_and_update().clone(),
                Err(_) => return,
            },
            () = sleep(TICK) => {}
        }
        while let Ok((coordinator_index, table)) = incoming.try_recv() {
            view.record_table(coordinator_index, table);
        }
        let desired = view.desired_routes(Instant::now());
        if !write.sync(&router.kube, &known.rw_slice, desired.write.as_ref(), &known.pods).await {
            continue;
        }
        if let Some(route) = desired.write
            && route != *applied.borrow()
            && route.has_same_target(&Route::from_slice(&write.slice))
            && route.instances.iter().all(|it| known.pods.contains_key(it))
        {
            applied.send_replace(route);
        }
        reads.sync(&router.kube, &known.ro_slice, desired.reads.as_ref(), &known.pods).await;
    }
}

#[derive(Default)]
struct SliceWriter {
    /// The newest known version of the EndpointSlice, from the watch or from an API response.
    slice: Value,
    watched_version: Value,
    last_write: Option<(Value, Instant)>,
    is_failing: bool,
}

impl SliceWriter {
    /// Updates the EndpointSlice to the desired route. Returns true if no further write is needed.
    async fn sync(
        &mut self,
        kube: &KubeClient,
        watched: &Value,
        desired: Option<&Route>,
        pods: &InstanceEndpoints,
    ) -> bool {
        let version = &watched["metadata"]["resourceVersion"];
        if *version != self.watched_version {
            (self.slice, self.watched_version) = (watched.clone(), version.clone());
        }
        let outcome = self.write(kube, desired, pods).await;
        if let (Err(error), false) = (&outcome, self.is_failing) {
            tracing::warn!(slice = name(watched), %error, "cannot write an EndpointSlice; retrying");
        }
        self.is_failing = outcome.is_err();
        outcome.unwrap_or(false)
    }

    async fn write(
        &mut self,
        kube: &KubeClient,
        desired: Option<&Route>,
        pods: &InstanceEndpoints,
    ) -> Result<bool> {
        for _ in 0..MAX_WRITE_ATTEMPTS {
            let Some(next) = slice::updated_slice(&self.slice, desired, pods) else {
                return Ok(true);
            };
            let (endpoints, began) = (next["endpoints"].clone(), Instant::now());
            if self
                .last_write
                .as_ref()
                .is_some_and(|(last, at)| *last == endpoints && began < *at + MIN_REWRITE_INTERVAL)
            {
                break;
            }
            match send_hedged(|| kube.replace(ENDPOINT_SLICE, next.clone())).await {
                Err(error) if error.is_conflict() => {
                    let read = send_hedged(|| kube.get(ENDPOINT_SLICE, name(&next)));
                    self.slice = read.await?.unwrap_or_default();
                }
                answer => {
                    (self.slice, self.last_write) = (answer?, Some((endpoints, began)));
                    let Route { instances, revision, .. } = Route::from_slice(&self.slice);
                    let (slice, took_ms) = (name(&self.slice), began.elapsed().as_millis());
                    tracing::info!(slice, ?instances, revision, took_ms, "wrote an EndpointSlice");
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

async fn send_hedged<T, F: Future<Output = Result<T>>>(send: impl FnMut() -> F) -> Result<T> {
    let answer = first_response(HEDGE_DELAY, send).await;
    answer.unwrap_or_else(|| Err(Error::other("the API server does not answer")))
}

/// Sends further copies of a request while it is unanswered, and returns the first response, or
/// `None` if all time out. Earlier copies are not cancelled, because they may only be slow. Each
/// write includes its `resourceVersion`, so at most one copy succeeds.
pub(super) async fn first_response<F: Future>(
    pause: Duration,
    mut send: impl FnMut() -> F,
) -> Option<F::Output> {
    let mut open = FuturesUnordered::new();
    for at in 0..MAX_HEDGED_REQUESTS {
        open.push(send());
        if let Ok(answer) = timeout(pause * (1 << at), open.next()).await {
            return answer;
        }
    }
    None
}

/// Watches the routes on one coordinator. Each watch runs in its own task, so that an unreachable
/// coordinator delays nothing.
struct RouteWatch {
    router: Arc<Router>,
    service: String,
    coordinator_index: usize,
    tables: mpsc::Sender<(usize, Option<RoutingTable>)>,
    applied: watch::Receiver<Route>,
}

impl RouteWatch {
    async fn run(mut self) {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
        let mut is_logged = false;
        while self.tables.send((self.coordinator_index, None)).await.is_ok() {
            let mut has_received = false;
            let ended = self.listen(&mut has_received).await;
            if has_received {
                backoff.reset();
            }
            if let (Err(status), true) = (ended, has_received || !is_logged) {
                let (node, why) =
                    (&self.router.coordinators[self.coordinator_index].0, status.message());
                tracing::info!(
                    service = self.service,
                    node,
                    why,
                    "a coordinator is not sending routes; retrying"
                );
                is_logged = true;
            }
            sleep(backoff.next_delay()).await;
        }
    }

    async fn listen(&mut self, has_received: &mut bool) -> Result<(), tonic::Status> {
        let node = self.router.coordinators[self.coordinator_index].1.clone();
        let (service, router) = (self.service.clone(), self.router.name.clone());
        let request = v1::WatchRoutesRequest {
            service: service.clone(),
            client: None,
            router: router.clone(),
        };
        let mut stream = method::WATCH.open(node.clone(), &request).await?.into_inner();
        let mut unacknowledged = None;
        loop {
            tokio::select! {
                message = stream.message() => {
                    let Some(message) = message? else { return Ok(()) };
                    let (Some(stamp), Some(routes)) = (message.stamp, message.routes) else { continue };
                    *has_received = true;
                    unacknowledged = Some((stamp.incarnation_id, routes.revision, routes.epoch));
                    let _ = self
                        .tables
                        .send((self.coordinator_index, Some(RoutingTable { stamp, routes })))
                        .await;
                }
                Ok(()) = self.applied.changed() => {}
            }
            let applied = self.applied.borrow().clone();
            let due = unacknowledged
                .take_if(|it| it.0 == applied.incarnation_id && it.1 <= applied.revision);
            if let Some((_, revision, epoch)) = due {
                let (service, router) = (service.clone(), router.clone());
                let ack = v1::AckRoutesRequest { service, router, epoch, revision };
                method::ACK.call(node.clone(), &ack).await?;
            }
        }
    }
}
