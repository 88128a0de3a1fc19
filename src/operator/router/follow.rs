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

use super::slice::{self, Endpoints, Route};
use super::view::{Table, View};
use crate::api::{ENDPOINT_SLICE, Kube};
use crate::error::{Error, Result};
use crate::object::name;

/// The interval of timers and retries. A new table is handled at once.
const TICK: Duration = Duration::from_millis(250);
/// Another API server may answer a second request.
const AGAIN_AFTER: Duration = Duration::from_secs(2);
/// The pause doubles between them, so the first request has 62 s. A webhook may hold a write for 30 s.
const REQUESTS: u32 = 5;
pub const LONGEST_REQUEST: Duration = Duration::from_secs(60);
/// Two routers can disagree within one revision. Each repeats a write at most this often.
const REPEAT_AFTER: Duration = Duration::from_secs(1);
/// A conflict usually means that the other router was first, so the second attempt finds nothing to do.
const ATTEMPTS: usize = 3;
/// Tables that wait while a write is under way.
const QUEUE: usize = 64;

/// What the tasks of all databases share.
pub struct Router {
    pub kube: Kube,
    pub name: String,
    pub nodes: Vec<(String, Channel)>,
}

/// One database, as the API server has reported it.
#[derive(Clone, Default, PartialEq)]
pub struct Objects {
    pub write: Value,
    pub reads: Value,
    pub pods: Endpoints,
}

/// Runs until the sender of `objects` is dropped.
pub async fn follow(router: Arc<Router>, service: String, mut objects: watch::Receiver<Objects>) {
    let (tables, mut heard) = mpsc::channel(QUEUE);
    let applied = watch::Sender::new(Route::default());
    let mut watches = JoinSet::new();
    for node in 0..router.nodes.len() {
        let (router, service, tables) = (router.clone(), service.clone(), tables.clone());
        watches.spawn(Watch { router, service, node, tables, applied: applied.subscribe() }.run());
    }
    let mut view = View::new(router.nodes.len());
    let (mut write, mut reads) = (Writer::default(), Writer::default());
    let mut known = objects.borrow_and_update().clone();
    loop {
        tokio::select! {
            Some((node, table)) = heard.recv() => view.hear(node, table),
            changed = objects.changed() => match changed {
                Ok(()) => known = objects.borrow_and_update().clone(),
                Err(_) => return,
            },
            () = sleep(TICK) => {}
        }
        while let Ok((node, table)) = heard.try_recv() {
            view.hear(node, table);
        }
        let wanted = view.wanted(Instant::now());
        if !write.sync(&router.kube, &known.write, wanted.write.as_ref(), &known.pods).await {
            continue;
        }
        if let Some(route) = wanted.write
            && route != *applied.borrow()
            && route.says_the_same(&Route::of(&write.slice))
            && route.instances.iter().all(|it| known.pods.contains_key(it))
        {
            applied.send_replace(route);
        }
        reads.sync(&router.kube, &known.reads, wanted.reads.as_ref(), &known.pods).await;
    }
}

#[derive(Default)]
struct Writer {
    /// The newest known form, from the watch or from an answer.
    slice: Value,
    watched_version: Value,
    written: Option<(Value, Instant)>,
    is_failing: bool,
}

impl Writer {
    /// Whether the slice needs no further write.
    async fn sync(
        &mut self,
        kube: &Kube,
        watched: &Value,
        wanted: Option<&Route>,
        pods: &Endpoints,
    ) -> bool {
        let version = &watched["metadata"]["resourceVersion"];
        if *version != self.watched_version {
            (self.slice, self.watched_version) = (watched.clone(), version.clone());
        }
        let outcome = self.write(kube, wanted, pods).await;
        if let (Err(error), false) = (&outcome, self.is_failing) {
            tracing::warn!(slice = name(watched), %error, "cannot write an EndpointSlice; retrying");
        }
        self.is_failing = outcome.is_err();
        outcome.unwrap_or(false)
    }

    async fn write(
        &mut self,
        kube: &Kube,
        wanted: Option<&Route>,
        pods: &Endpoints,
    ) -> Result<bool> {
        for _ in 0..ATTEMPTS {
            let Some(next) = slice::next(&self.slice, wanted, pods) else { return Ok(true) };
            let (endpoints, began) = (next["endpoints"].clone(), Instant::now());
            if self
                .written
                .as_ref()
                .is_some_and(|(last, at)| *last == endpoints && began < *at + REPEAT_AFTER)
            {
                break;
            }
            match patiently(|| kube.replace(ENDPOINT_SLICE, next.clone())).await {
                Err(error) if error.is_conflict() => {
                    let read = patiently(|| kube.get(ENDPOINT_SLICE, name(&next)));
                    self.slice = read.await?.unwrap_or_default();
                }
                answer => {
                    (self.slice, self.written) = (answer?, Some((endpoints, began)));
                    let Route { instances, revision, .. } = Route::of(&self.slice);
                    let (slice, took_ms) = (name(&self.slice), began.elapsed().as_millis());
                    tracing::info!(slice, ?instances, revision, took_ms, "wrote an EndpointSlice");
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

async fn patiently<T, F: Future<Output = Result<T>>>(send: impl FnMut() -> F) -> Result<T> {
    let answer = first_answer(AGAIN_AFTER, send).await;
    answer.unwrap_or_else(|| Err(Error::other("the API server does not answer")))
}

/// Repeats a request that gets no answer, and cancels none: it may only be slow. Each write names its
/// `resourceVersion`, so at most one of them succeeds.
pub(super) async fn first_answer<F: Future>(
    pause: Duration,
    mut send: impl FnMut() -> F,
) -> Option<F::Output> {
    let mut open = FuturesUnordered::new();
    for at in 0..REQUESTS {
        open.push(send());
        if let Ok(answer) = timeout(pause * (1 << at), open.next()).await {
            return answer;
        }
    }
    None
}

/// The watch at one node. It has a task of its own, so a lost node delays nothing.
struct Watch {
    router: Arc<Router>,
    service: String,
    node: usize,
    tables: mpsc::Sender<(usize, Option<Table>)>,
    applied: watch::Receiver<Route>,
}

impl Watch {
    async fn run(mut self) {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
        let mut is_logged = false;
        while self.tables.send((self.node, None)).await.is_ok() {
            let mut has_heard = false;
            let ended = self.listen(&mut has_heard).await;
            if has_heard {
                backoff.reset();
            }
            if let (Err(status), true) = (ended, has_heard || !is_logged) {
                let (node, why) = (&self.router.nodes[self.node].0, status.message());
                tracing::info!(
                    service = self.service,
                    node,
                    why,
                    "a coordinator is not sending routes; retrying"
                );
                is_logged = true;
            }
            sleep(backoff.pause()).await;
        }
    }

    async fn listen(&mut self, has_heard: &mut bool) -> Result<(), tonic::Status> {
        let node = self.router.nodes[self.node].1.clone();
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
                    *has_heard = true;
                    unacknowledged = Some((stamp.incarnation_id, routes.revision, routes.epoch));
                    let _ = self.tables.send((self.node, Some(Table { stamp, routes }))).await;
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
