//! Implements `/regent.v1.RoutingService/Watch`. A routing table is encoded once for all
//! subscribers in the same locality (see [`crate::watch::serve`]), and each stream prepends its own
//! `Stamp`.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use futures::{FutureExt as _, Stream};
use prometheus_client::metrics::counter::Counter;
use prost::Message as _;
use regent_core::authz::{AccessRole, Permission};
use regent_core::route::table::Routes;
use regent_rpc::convert::common::{parse_service_name, parse_text};
use regent_rpc::convert::status;
use regent_rpc::pb::v1;
use tokio::time::{Instant, Sleep};
use tokio_stream::wrappers::WatchStream;
use tonic::{Request, Status};

use super::{parse_client_locality, service_not_found};
use crate::context::NodeContext;
use crate::http::metrics::KindLabel;
use crate::routes::encoded::RouteSubscriberGroup;
use crate::routes::{NewestRouteTable, RouterRegistration};
use crate::watch::serve::WatchCall;

/// An idle watch sends a bookmark (a message with only a `Stamp`) at this interval, so that the
/// client knows how fresh its routes are.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(5);

/// The handler for `/regent.v1.RoutingService/Watch`.
pub struct WatchRoutesCall(pub Arc<NodeContext>);

/// The stream of encoded `WatchRoutesResponse` messages for one subscriber.
pub struct RouteWatchStream {
    context: Arc<NodeContext>,
    audience: Arc<RouteSubscriberGroup>,
    tables: WatchStream<NewestRouteTable>,
    pushes: Counter,
    /// True once the initial routing table has been sent. That table does not count as a push in
    /// the metrics.
    sent_initial_table: bool,
    /// True once an error has been sent, which ends the stream.
    ended: bool,
    last_sent_at: Instant,
    /// Fires when the next bookmark is due, or earlier, because resetting the timer for each
    /// message would cost more.
    bookmark_timer: Pin<Box<Sleep>>,
    /// Keeps the router registered as a subscriber until the stream is dropped.
    _router_registration: Option<RouterRegistration>,
}

impl WatchCall for WatchRoutesCall {
    type RequestMessage = v1::WatchRoutesRequest;
    type EncodedStream = RouteWatchStream;

    fn watch(
        &self,
        request: Request<v1::WatchRoutesRequest>,
    ) -> BoxFuture<'static, Result<RouteWatchStream, Status>> {
        let context = self.0.clone();
        async move { start_watch(context, request) }.boxed()
    }
}

fn start_watch(
    context: Arc<NodeContext>,
    request: Request<v1::WatchRoutesRequest>,
) -> Result<RouteWatchStream, Status> {
    let caller =
        context.admit_request(&request, Permission::ServicesRead, &request.get_ref().service)?;
    context.require_routes_known()?;
    let request = request.into_inner();
    let (service, client) =
        (parse_service_name("service", &request.service)?, parse_client_locality(request.client)?);
    let router = parse_text("router", &request.router)?;
    let tables = {
        let state = context.state.read();
        context.routes.subscribe(&state, &service)?
    };
    if tables.borrow().is_none() {
        return Err(service_not_found(&service));
    }
    // Only routers apply routes, so other callers, such as operators, are not registered.
    let is_router = caller.principal.role == AccessRole::Router;
    let following = is_router
        .then(|| context.routers.register(&service, caller.principal.to_string(), router, "watch"));
    Ok(RouteWatchStream {
        audience: context.routes.audiences.group_for(service, client),
        tables: WatchStream::new(tables),
        pushes: context.metrics.route_pushes.get_or_create_owned(&KindLabel { kind: "watch" }),
        context,
        sent_initial_table: false,
        ended: false,
        last_sent_at: Instant::now(),
        bookmark_timer: Box::pin(tokio::time::sleep(BOOKMARK_INTERVAL)),
        _router_registration: following,
    })
}

impl Stream for RouteWatchStream {
    type Item = Result<Bytes, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.ended {
            return Poll::Ready(None);
        }
        let next = ready!(self.poll_message(cx));
        self.ended = next.is_err();
        Poll::Ready(Some(next))
    }
}

impl RouteWatchStream {
    /// Polls for the next routing table or bookmark. An error ends the stream.
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, Status>> {
        match Pin::new(&mut self.tables).poll_next(cx) {
            Poll::Ready(Some(Some(routes))) => {
                return Poll::Ready(Ok(self.encode_response(Some(&routes))));
            }
            Poll::Ready(Some(None)) => {
                return Poll::Ready(Err(service_not_found(self.audience.service())));
            }
            Poll::Ready(None) => {
                let (why, after) =
                    ("this coordinator is stopping", crate::raft_log::error_status::RETRY_AFTER);
                return Poll::Ready(Err(status::unavailable(status::rule::NOT_READY, why, after)));
            }
            Poll::Pending => {}
        }
        loop {
            ready!(self.bookmark_timer.as_mut().poll(cx));
            let (now, due) = (Instant::now(), self.last_sent_at + BOOKMARK_INTERVAL);
            if now >= due {
                self.bookmark_timer.as_mut().reset(now + BOOKMARK_INTERVAL);
                return Poll::Ready(Ok(self.encode_response(None)));
            }
            self.bookmark_timer.as_mut().reset(due);
        }
    }

    fn encode_response(&mut self, routes: Option<&Arc<Routes>>) -> Bytes {
        self.last_sent_at = Instant::now();
        let age_ms = self.context.reads.age_ms().unwrap_or(u64::MAX);
        let stamp = self.context.response_stamp(&self.context.state.read(), age_ms);
        let front = v1::WatchRoutesResponse { stamp: Some(stamp), routes: None };
        let table = routes.map(|routes| self.audience.encode_routes(routes)).unwrap_or_default();
        let mut message = BytesMut::with_capacity(front.encoded_len() + table.len());
        front.encode(&mut message).expect("the room is there");
        message.extend_from_slice(&table);
        if routes.is_some() && std::mem::replace(&mut self.sent_initial_table, true) {
            self.pushes.inc();
            self.context.record_push_latency(self.audience.service());
        }
        message.freeze()
    }
}
