//! The router's task for one database: it watches the routes at all nodes, writes both slices, and
//! acknowledges.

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
use crate::api::{ENDPOINT_SLICE, Kube};
use crate::error::{Error, Result};
use crate::object::name;

/// The interval of timers and retries. A new table is handled at once.
const TICK: Duration = Duration::from_millis(250);
/// Another API server may answer a second request.
const HEDGE_DELAY: Duration = Duration::from_secs(2);
/// The pause doubles between them, so the first request has 62 s. A webhook may hold a write for 30 s.
const MAX_HEDGED_REQUESTS: u32 = 5;
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Two routers can disagree within one revision. Each repeats a write at most this often.
const MIN_REWRITE_INTERVAL: Duration = Duration::from_secs(1);
/// A conflict usually means that the other router was first, so the second attempt finds nothing to do.
const MAX_WRITE_ATTEMPTS: usize = 3;
/// Tables that wait while a write is under way.
const TABLE_QUEUE_CAPACITY: usize = 64;

/// What the tasks of all databases share.
pub struct Router {
    pub kube: Kube,
    pub name: String,
    pub coordinators: Vec<(String, Channel)>,
}

/// One database, as the API server has reported it.
#[derive(Clone, Default, PartialEq)]
pub struct DatabaseObjects {
    pub rw_slice: Value,
    pub ro_slice: Value,
    pub pods: InstanceEndpoints,
}

/// Runs until the sender of `objects` is dropped.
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
    /// The newest known form, from the watch or from an answer.
    slice: Value,
    watched_version: Value,
    last_write: Option<(Value, Instant)>,
    is_failing: bool,
}

impl SliceWriter {
    /// Whether the slice needs no further write.
    async fn sync(
        &mut self,
        kube: &Kube,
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
        kube: &Kube,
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

/// Repeats a request that gets no answer, and cancels none: it may only be slow. Each write names its
/// `resourceVersion`, so at most one of them succeeds.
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

/// The watch at one node. It has a task of its own, so a lost node delays nothing.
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
                    let _ = self.tables.send((self.coordinator_index, Some(RoutingTable { stamp, routes }))).await;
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
