//! The state machine of one Aggregated Discovery Service (ADS) stream. It turns requests and route
//! updates into responses, without a clock or I/O.
//!
//! ```text
//! request ──────┐                                    ┌─► responses, dependencies first
//!               ├─► subscription per resource type ──┼─► services to follow and unfollow
//! route update ─┘                ▲                   └─► events: ACK, NACK, omitted instances
//!                  cached routes of followed services
//! ```
//!
//! A resource is sent when it has not been sent yet, or differs from what this stream last sent. An
//! ACK therefore causes no response, and neither does a NACK, because the client would reject the
//! same bytes again. In addition:
//!
//! - After a response with clusters, their endpoints are sent again. Otherwise Envoy would wait 15
//!   s for them while it warms the clusters.
//! - State-of-the-world responses for clusters and listeners are always complete, because a client
//!   deletes omitted resources. They are delayed until all their content is known.
//! - In the state-of-the-world variant, only one response per type is unacknowledged at a time, and
//!   the next one carries the latest content. Endpoints are exempt, so that a failover never waits
//!   for an ACK.

mod delta;
mod route_cache;
mod sotw;
mod subscription;

use std::collections::BTreeSet;
use std::sync::Arc;

use envoy_types::pb::envoy::config::core::v3::Node;
use envoy_types::pb::google::rpc::Status;
use regent_core::id::{Epoch, Revision, ServiceName};
use regent_core::route::table::Routes;

use crate::client::{InvalidClientField, XdsClient, printable};
use crate::names::{ResourceKind, ResourceName};
use crate::resources::UnroutableInstance;
use crate::tuning::{
    MAX_EVENT_TEXT_BYTES, MAX_NAME_BYTES, MAX_REPORTED_UNKNOWN_TYPES, MAX_RESOURCE_NAMES,
};
use route_cache::RouteCache;
use subscription::{NonceStatus, Subscription};

pub use delta::DeltaSession;
pub use sotw::SotwSession;

/// The actions that a stream must carry out after a request or a route update.
#[derive(Clone, Debug, PartialEq)]
pub struct SessionOutput<Answer> {
    /// Responses to send, in this order.
    pub responses: Vec<Answer>,
    /// Services to subscribe to. Their current routes must then be passed to the session.
    pub follow: Vec<ServiceName>,
    /// Services whose routes the session no longer needs.
    pub unfollow: Vec<ServiceName>,
    /// Events to report in logs and metrics.
    pub events: Vec<StreamEvent>,
}

impl<Answer> Default for SessionOutput<Answer> {
    fn default() -> Self {
        Self { responses: vec![], follow: vec![], unfollow: vec![], events: vec![] }
    }
}

/// An event on an xDS stream that is reported to the coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamEvent {
    /// The client accepted a response (ACK).
    Applied {
        /// Resource type of the response.
        kind: ResourceKind,
        /// Version of the accepted response.
        version: String,
        /// The routes that the client now uses. Empty unless the response contained endpoints.
        routes: Vec<AppliedRoutes>,
    },
    /// The client rejected a response (NACK), and keeps its previous configuration.
    Refused {
        /// Resource type of the response.
        kind: ResourceKind,
        /// Version of the rejected response.
        version: String,
        /// Version of the last response of this type that the client accepted, if any.
        last_accepted: Option<String>,
        /// The client's error message.
        why: String,
    },
    /// The client requested a resource type that this server does not support. No response is sent.
    UnknownKind {
        /// Type URL from the request.
        type_url: String,
    },
    /// The set of instances omitted from an endpoints resource has changed.
    LeftOut {
        /// Name of the endpoints resource.
        name: ResourceName,
        /// The omitted instances with their reasons. Empty if none is omitted any more.
        unroutable: Vec<UnroutableInstance>,
    },
}

/// Identifies the routes whose endpoints a client has applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedRoutes {
    /// Name of the endpoints resource.
    pub name: ResourceName,
    /// Epoch of the service's primary in these routes.
    pub epoch: Epoch,
    /// The revision at which the routes were read.
    pub revision: Revision,
}

/// An error in a request that ends its stream.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidXdsRequest {
    /// The client's description of itself is invalid.
    #[error(transparent)]
    Node(#[from] InvalidClientField),
    /// The client requested too many resources of one type.
    #[error(
        "the xDS client requested {count} resources of one type, and the maximum is {MAX_RESOURCE_NAMES}; \
         subscribe to fewer services"
    )]
    TooMany {
        /// Number of requested resources.
        count: usize,
    },
    /// A name in the request exceeds the length limit.
    #[error(
        "the xDS client requested a resource (a listener, cluster or endpoint list) whose name is \
         {length} bytes long, and the maximum is {MAX_NAME_BYTES}; correct the name in the client's \
         configuration"
    )]
    LongName {
        /// Length of the name, in bytes.
        length: usize,
    },
}

/// The request fields that both variants of the xDS protocol share.
#[derive(Debug)]
pub struct RequestHeader {
    node: Option<Node>,
    type_url: String,
    nonce: String,
    error: Option<Status>,
}

/// A variant of the xDS protocol: state-of-the-world or incremental.
pub trait XdsVariant {
    /// The request message of this variant.
    type RequestMessage;
    /// The response message of this variant.
    type ResponseMessage;

    /// Moves the fields that both variants share out of a request.
    fn take_header(ask: &mut Self::RequestMessage) -> RequestHeader;
    /// Updates the subscription from a request. `turn` says how the request's nonce relates to the
    /// responses sent so far.
    ///
    /// # Errors
    /// Returns [`InvalidXdsRequest`] if the request exceeds a limit.
    fn subscribe(
        feed: &mut Subscription,
        client: &XdsClient,
        turn: NonceStatus,
        ask: Self::RequestMessage,
    ) -> Result<(), InvalidXdsRequest>;
    /// Builds the next response for a resource type, or returns `None` if nothing should be sent
    /// now.
    fn next_response(
        stream: &mut XdsStreamState,
        kind: ResourceKind,
    ) -> Option<Self::ResponseMessage>;
}

/// The state of a stream that is common to both protocol variants.
#[derive(Debug)]
pub struct XdsStreamState {
    client: XdsClient,
    route_cache: RouteCache,
    subscriptions: [Subscription; 4],
    last_nonce: u64,
}

impl XdsStreamState {
    fn subscription_mut(&mut self, kind: ResourceKind) -> &mut Subscription {
        &mut self.subscriptions[kind as usize]
    }

    fn next_nonce(&mut self) -> String {
        self.last_nonce += 1;
        self.last_nonce.to_string()
    }

    /// Marks the endpoints of these clusters to be sent again, even if they are unchanged.
    fn resend_endpoints(&mut self, clusters: impl IntoIterator<Item = String>) {
        let feed = &mut self.subscriptions[ResourceKind::Endpoints as usize];
        feed.forced.extend(clusters.into_iter().filter(|name| feed.explicit_names.contains(name)));
    }
}

/// The state machine of one xDS stream, for the protocol variant `P`.
#[derive(Debug)]
pub struct XdsSession<P> {
    stream: XdsStreamState,
    /// True once the client's description has been read. Only the first request of a stream is
    /// guaranteed to contain it.
    is_client_known: bool,
    unknown_type_urls: BTreeSet<String>,
    protocol: std::marker::PhantomData<fn() -> P>,
}

impl<P> Default for XdsSession<P> {
    fn default() -> Self {
        let stream = XdsStreamState {
            client: XdsClient::default(),
            route_cache: RouteCache::default(),
            subscriptions: ResourceKind::ADD_ORDER.map(Subscription::new),
            last_nonce: 0,
        };
        let (unknown_type_urls, protocol) = (BTreeSet::new(), std::marker::PhantomData);
        Self { stream, is_client_known: false, unknown_type_urls, protocol }
    }
}

impl<P: XdsVariant> XdsSession<P> {
    /// The client of this stream, as its first request described it.
    pub fn client(&self) -> &XdsClient {
        &self.stream.client
    }

    /// Processes a request from the client.
    ///
    /// # Errors
    /// Returns [`InvalidXdsRequest`] for an invalid request. The stream must then end, and this
    /// session must not be used again.
    pub fn handle_request(
        &mut self,
        mut ask: P::RequestMessage,
    ) -> Result<SessionOutput<P::ResponseMessage>, InvalidXdsRequest> {
        let mut output = SessionOutput::default();
        let head = P::take_header(&mut ask);
        if !self.is_client_known {
            self.stream.client = XdsClient::from_node(&head.node.unwrap_or_default())?;
            self.is_client_known = true;
        }
        let Some(kind) = ResourceKind::from_type_url(&head.type_url) else {
            output.events.extend(self.note_unknown(&head.type_url));
            return Ok(output);
        };
        let XdsStreamState { client, subscriptions, .. } = &mut self.stream;
        let feed = &mut subscriptions[kind as usize];
        let (turn, note) = feed.handle_nonce(&head.nonce, head.error.as_ref());
        output.events.extend(note);
        P::subscribe(feed, client, turn, ask)?;
        if std::mem::take(&mut feed.resubscribed) {
            self.update_followed_services(&mut output);
        }
        self.flush(&ResourceKind::ADD_ORDER, &mut output);
        Ok(output)
    }

    /// Processes new routes of services. `None` means that the service does not exist, or no longer
    /// exists.
    pub fn update_routes(
        &mut self,
        news: impl IntoIterator<Item = (ServiceName, Option<Arc<Routes>>)>,
    ) -> SessionOutput<P::ResponseMessage> {
        let mut output = SessionOutput::default();
        let mut only_gone = true;
        for (service, routes) in news {
            let Some(changed) = self.stream.route_cache.store_routes(&service, routes) else {
                continue;
            };
            only_gone &= changed.gone;
            for kind in ResourceKind::ADD_ORDER {
                if kind == ResourceKind::Endpoints || changed.existence_changed {
                    let feed = &mut self.stream.subscriptions[kind as usize];
                    feed.mark_dirty(&service, &self.stream.client);
                }
            }
        }
        let order = if only_gone { &ResourceKind::REMOVE_ORDER } else { &ResourceKind::ADD_ORDER };
        self.flush(order, &mut output);
        output
    }

    fn flush(&mut self, order: &[ResourceKind], output: &mut SessionOutput<P::ResponseMessage>) {
        for kind in order {
            output.responses.extend(P::next_response(&mut self.stream, *kind));
        }
        let left_out = self.stream.route_cache.take_omitted_instances();
        output.events.extend(
            left_out
                .into_iter()
                .map(|(name, unroutable)| StreamEvent::LeftOut { name, unroutable }),
        );
    }

    fn update_followed_services(&mut self, output: &mut SessionOutput<P::ResponseMessage>) {
        let XdsStreamState { client, route_cache, subscriptions, .. } = &mut self.stream;
        let names = subscriptions.iter().flat_map(|feed| feed.services(client));
        let required: BTreeSet<ServiceName> = names.collect();
        output.unfollow =
            route_cache.services().filter(|one| !required.contains(*one)).cloned().collect();
        output.follow =
            required.into_iter().filter(|one| !route_cache.follows_service(one)).collect();
        output.unfollow.iter().for_each(|one| route_cache.stop_following(one));
        output.follow.iter().for_each(|one| route_cache.start_following(one));
    }

    fn note_unknown(&mut self, type_url: &str) -> Option<StreamEvent> {
        let type_url = sanitize_client_text(type_url);
        let new = self.unknown_type_urls.len() < MAX_REPORTED_UNKNOWN_TYPES
            && self.unknown_type_urls.insert(type_url.clone());
        new.then_some(StreamEvent::UnknownKind { type_url })
    }
}

/// Makes client-supplied text safe to report: a single line of at most `MAX_EVENT_TEXT_BYTES`.
fn sanitize_client_text(text: &str) -> String {
    let text = printable(text.trim());
    let mut end = text.len().min(MAX_EVENT_TEXT_BYTES);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].to_owned()
}

/// Checks the number and length of names before any of them is stored.
fn check_name_limits<'a>(
    names: impl ExactSizeIterator<Item = &'a String>,
) -> Result<(), InvalidXdsRequest> {
    if names.len() > MAX_RESOURCE_NAMES {
        return Err(InvalidXdsRequest::TooMany { count: names.len() });
    }
    match names.map(String::len).max() {
        Some(length) if length > MAX_NAME_BYTES => Err(InvalidXdsRequest::LongName { length }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;
