//! The gRPC service for xDS. Each stream has one task, which passes requests and route updates to
//! the session state machine and sends its responses.
//!
//! All queues are bounded: a client that stops reading blocks only its own task, and later receives
//! the latest state. An invalid request ends its stream with a status that describes the error.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;

use ads::aggregated_discovery_service_server::{
    AggregatedDiscoveryService, AggregatedDiscoveryServiceServer,
};
use envoy_types::pb::envoy::service::discovery::v3 as ads;
use futures::FutureExt;
use futures::future::{AbortHandle, Abortable, BoxFuture};
use futures::stream::{FuturesUnordered, Stream, StreamExt};
use regent_core::id::ServiceName;
use regent_core::route::table::Routes;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataMap;
use tonic::{Code, Extensions, Request, Response, Status, Streaming};

use crate::client::XdsClient;
use crate::session::{
    DeltaSession, InvalidXdsRequest, SessionOutput, SotwSession, StreamEvent, XdsSession,
    XdsVariant,
};
use crate::tuning::{MAX_REQUEST_BYTES, RESPONSE_QUEUE_CAPACITY};

/// Receives the routes of a service as they change. `None` means that the service does not exist.
pub type RoutesReceiver = watch::Receiver<Option<Arc<Routes>>>;

/// The interface through which the xDS server gets routes and authorization from the coordinator.
pub trait XdsRouteSource: Clone + Send + Sync + 'static {
    /// The coordinator's information about the caller of one stream.
    type Caller: Send + Sync + 'static;

    /// Identifies the caller from its connection and its request headers.
    ///
    /// # Errors
    /// Returns the status with which the stream is refused.
    fn authenticate(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
    ) -> Result<Self::Caller, Status>;

    /// Subscribes `caller` to the routes of `service`, which must contain IP addresses rather than
    /// host names. Dropping the receiver ends the subscription. Dropping the sender ends the
    /// stream, and the client reconnects to another coordinator.
    ///
    /// # Errors
    /// Returns the status that ends the stream, for example if the caller may not read this
    /// service.
    fn follow(
        &self,
        caller: &Self::Caller,
        service: &ServiceName,
    ) -> Result<RoutesReceiver, Status>;

    /// Called when the stream of `caller` no longer needs updates for `service`.
    fn unfollow(&self, caller: &Self::Caller, service: &ServiceName);

    /// Called when all responses caused by a route change of `service` have been handed to the
    /// connection of `caller`. It is not called for the initial routes. It must not block.
    fn on_responses_sent(&self, caller: &Self::Caller, service: &ServiceName, answers: usize);

    /// Reports an event on a stream of `caller`, such as an ACK or a NACK. It must not block.
    fn on_event(&self, caller: &Self::Caller, client: &XdsClient, note: StreamEvent);
}

/// Returns the xDS gRPC service, ready to be added to a tonic server.
pub fn service<S: XdsRouteSource>(source: S) -> AggregatedDiscoveryServiceServer<AdsService<S>> {
    AggregatedDiscoveryServiceServer::new(AdsService { source })
        .max_decoding_message_size(MAX_REQUEST_BYTES)
}

/// The Aggregated Discovery Service (ADS), in both its state-of-the-world and its incremental
/// variant.
#[derive(Clone, Debug)]
pub struct AdsService<S> {
    source: S,
}

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl<S: XdsRouteSource> AggregatedDiscoveryService for AdsService<S> {
    type StreamAggregatedResourcesStream = ResponseStream<ads::DiscoveryResponse>;
    type DeltaAggregatedResourcesStream = ResponseStream<ads::DeltaDiscoveryResponse>;

    async fn stream_aggregated_resources(
        &self,
        request: Request<Streaming<ads::DiscoveryRequest>>,
    ) -> Result<Response<Self::StreamAggregatedResourcesStream>, Status> {
        open_stream(&self.source, SotwSession::default(), request)
    }

    async fn delta_aggregated_resources(
        &self,
        request: Request<Streaming<ads::DeltaDiscoveryRequest>>,
    ) -> Result<Response<Self::DeltaAggregatedResourcesStream>, Status> {
        open_stream(&self.source, DeltaSession::default(), request)
    }
}

fn open_stream<S, P>(
    source: &S,
    session: XdsSession<P>,
    request: Request<Streaming<P::RequestMessage>>,
) -> Result<Response<ResponseStream<P::ResponseMessage>>, Status>
where
    S: XdsRouteSource,
    P: XdsVariant + 'static,
    P::RequestMessage: Send + 'static,
    P::ResponseMessage: Send + 'static,
{
    let caller = source.authenticate(request.metadata(), request.extensions())?;
    let (outbox, answers) = mpsc::channel(RESPONSE_QUEUE_CAPACITY);
    let asks = request.into_inner();
    let (route_updates, following) = (FuturesUnordered::new(), BTreeMap::new());
    let stream =
        StreamTask { source: source.clone(), caller, session, route_updates, following, outbox };
    tokio::spawn(stream.run(asks));
    Ok(Response::new(Box::pin(ReceiverStream::new(answers))))
}

/// Signals that a service's routes have changed. The receiver is `None` if the source has dropped
/// its sender.
type RouteUpdate = (ServiceName, Option<RoutesReceiver>);

struct StreamTask<S: XdsRouteSource, P: XdsVariant> {
    source: S,
    caller: S::Caller,
    session: XdsSession<P>,
    route_updates: FuturesUnordered<Abortable<BoxFuture<'static, RouteUpdate>>>,
    following: BTreeMap<ServiceName, AbortHandle>,
    outbox: mpsc::Sender<Result<P::ResponseMessage, Status>>,
}

/// The reason why a stream's task ends.
enum XdsStreamEnd {
    /// The client has disconnected or closed its request stream.
    Gone,
    /// The stream failed, and this status is sent to the client.
    Status(Status),
}

impl From<Status> for XdsStreamEnd {
    fn from(status: Status) -> Self {
        Self::Status(status)
    }
}

impl<S: XdsRouteSource, P: XdsVariant> StreamTask<S, P> {
    async fn run(mut self, mut asks: Streaming<P::RequestMessage>) {
        let end = loop {
            let step = tokio::select! {
                ask = asks.message() => match ask {
                    Ok(Some(ask)) => self.handle_request(ask).await,
                    Ok(None) => Err(XdsStreamEnd::Gone),
                    Err(status) => Err(XdsStreamEnd::Status(status)),
                },
                Some(news) = self.route_updates.next() => match news {
                    Ok(news) => self.handle_route_update(news).await,
                    // The wait was aborted, because the stream has unsubscribed from the service.
                    Err(_) => Ok(()),
                },
                () = self.outbox.closed() => Err(XdsStreamEnd::Gone),
            };
            if let Err(end) = step {
                break end;
            }
        };
        if let XdsStreamEnd::Status(status) = end {
            // If the client is gone too, the status cannot be delivered.
            let _ = self.outbox.send(Err(status)).await;
        }
    }

    async fn handle_request(&mut self, ask: P::RequestMessage) -> Result<(), XdsStreamEnd> {
        let output = self.session.handle_request(ask).map_err(end_for_refusal)?;
        let follow = self.send(output).await?;
        let mut first = Vec::new();
        for service in follow {
            let mut routed = self.source.follow(&self.caller, &service)?;
            first.push((service.clone(), routed.borrow_and_update().clone()));
            self.follow(service, routed);
        }
        self.push_routes(first).await.map(drop)
    }

    async fn handle_route_update(
        &mut self,
        (service, routed): RouteUpdate,
    ) -> Result<(), XdsStreamEnd> {
        let Some(mut routed) = routed else {
            return Err(Status::unavailable(
                "this coordinator has stopped sending route updates; connect to another \
                 coordinator",
            )
            .into());
        };
        let routes = routed.borrow_and_update().clone();
        self.follow(service.clone(), routed);
        let answers = self.push_routes(vec![(service.clone(), routes)]).await?;
        if answers > 0 {
            self.source.on_responses_sent(&self.caller, &service, answers);
        }
        Ok(())
    }

    /// Passes new routes to the session, sends the resulting responses, and returns their number.
    async fn push_routes(
        &mut self,
        news: Vec<(ServiceName, Option<Arc<Routes>>)>,
    ) -> Result<usize, XdsStreamEnd> {
        let output = self.session.update_routes(news);
        let answers = output.responses.len();
        // The list of new services can be ignored, because only requests change the subscriptions.
        self.send(output).await.map(|_| answers)
    }

    /// Carries out the session's output, and returns the newly subscribed services, whose routes
    /// the session still needs.
    async fn send(
        &mut self,
        output: SessionOutput<P::ResponseMessage>,
    ) -> Result<Vec<ServiceName>, XdsStreamEnd> {
        let SessionOutput { responses, follow, unfollow, events } = output;
        for service in unfollow {
            if let Some(handle) = self.following.remove(&service) {
                handle.abort();
                self.source.unfollow(&self.caller, &service);
            }
        }
        for note in events {
            self.source.on_event(&self.caller, self.session.client(), note);
        }
        for response in responses {
            self.outbox.send(Ok(response)).await.map_err(|_| XdsStreamEnd::Gone)?;
        }
        Ok(follow)
    }

    fn follow(&mut self, service: ServiceName, mut routed: RoutesReceiver) {
        let (handle, registration) = AbortHandle::new_pair();
        self.following.insert(service.clone(), handle);
        let next = async move {
            let more = routed.changed().await.is_ok();
            (service, more.then_some(routed))
        };
        self.route_updates.push(Abortable::new(next.boxed(), registration));
    }
}

fn end_for_refusal(refusal: InvalidXdsRequest) -> XdsStreamEnd {
    let code = match &refusal {
        InvalidXdsRequest::Node(_) | InvalidXdsRequest::LongName { .. } => Code::InvalidArgument,
        InvalidXdsRequest::TooMany { .. } => Code::ResourceExhausted,
    };
    XdsStreamEnd::Status(Status::new(code, refusal.to_string()))
}

#[cfg(test)]
#[path = "serve_tests.rs"]
mod tests;
