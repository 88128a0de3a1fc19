//! One ADS stream as a state machine: requests and news in, responses out; no clock, no I/O.
//!
//! ```text
//! asked(request) ─┐                                  ┌─► responses, what is referred to first
//!                 ├─► Feed per kind: names, said, ───┼─► services to follow, and to follow no more
//! told(routes) ───┘   in flight   ▲                  └─► notes: applied, refused, left out
//!                              Table: routes of the services that are followed
//! ```
//!
//! One rule leads to most of the others: a resource is due when it differs from what this stream
//! last said of it. So an ACK causes no new response. Neither does a refusal, because the client
//! would refuse the same bytes again. A name of which nothing was said yet is answered.
//!
//! The protocol has some more rules:
//! * After each answer with clusters, the stream sends their endpoints again. Envoy waits for these
//!   when it warms a cluster, for 15 s if they do not come.
//! * Clusters and listeners in state-of-the-world form are always sent as a whole, because a client
//!   deletes what an answer leaves out. So they wait until everything in them is known.
//! * In that form one answer of a kind is under way at a time, and newer content replaces what
//!   waits. Endpoints are the exception: a failover does not wait for the ACK of an older answer.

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
use crate::tuning::{MAX_EVENT_TEXT_BYTES, MAX_NAME_BYTES, MAX_NAMES, MAX_REPORTED_UNKNOWN_TYPES};
use route_cache::RouteCache;
use subscription::{NonceStatus, Subscription};

pub use delta::DeltaSession;
pub use sotw::SotwSession;

/// What a stream does after an event.
#[derive(Clone, Debug, PartialEq)]
pub struct SessionOutput<Answer> {
    /// To send, in this order.
    pub responses: Vec<Answer>,
    /// Services to follow from now on. The stream must first be told of their present routes.
    pub follow: Vec<ServiceName>,
    /// Services that it needs no more.
    pub unfollow: Vec<ServiceName>,
    /// For logs and metrics.
    pub events: Vec<StreamEvent>,
}

impl<Answer> Default for SessionOutput<Answer> {
    fn default() -> Self {
        Self { responses: vec![], follow: vec![], unfollow: vec![], events: vec![] }
    }
}

/// An event on a stream that the node may want to know of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamEvent {
    /// The client applied an answer.
    Applied {
        /// Of this kind.
        kind: ResourceKind,
        /// Of this version.
        version: String,
        /// What it routes by now; of endpoints only.
        routes: Vec<AppliedRoutes>,
    },
    /// The client refused an answer, and goes on with what it had.
    Refused {
        /// Of this kind.
        kind: ResourceKind,
        /// Of this version.
        version: String,
        /// The version of the last answer of this kind that it applied, if it did any.
        last_accepted: Option<String>,
        /// In its words.
        why: String,
    },
    /// The client asked for a kind that this server does not have. It gets no answer.
    UnknownKind {
        /// What it asked for.
        type_url: String,
    },
    /// The instances that are left out of the endpoints of this side changed; empty: none is left
    /// out.
    LeftOut {
        /// Of which endpoints.
        name: ResourceName,
        /// The instances, and why each is left out.
        unroutable: Vec<UnroutableInstance>,
    },
}

/// Routes whose endpoints a client has applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedRoutes {
    /// The side of the service.
    pub name: ResourceName,
    /// The epoch of the role.
    pub epoch: Epoch,
    /// The revision at which the routes were read.
    pub revision: Revision,
}

/// Why a request ends its stream.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidXdsRequest {
    /// What the client says of itself cannot be read.
    #[error(transparent)]
    Node(#[from] InvalidClientField),
    /// Too many names of one kind.
    #[error(
        "the xDS client requested {count} resources of one type, and the maximum is {MAX_NAMES}; \
         subscribe to fewer services"
    )]
    TooMany {
        /// How many.
        count: usize,
    },
    /// No resource has a name this long.
    #[error(
        "the xDS client requested a resource (a listener, cluster or endpoint list) whose name is \
         {length} bytes long, and the maximum is {MAX_NAME_BYTES}; correct the name in the client's \
         configuration"
    )]
    LongName {
        /// How long.
        length: usize,
    },
}

/// The part of a request that both protocols share.
#[derive(Debug)]
pub struct RequestHeader {
    node: Option<Node>,
    type_url: String,
    nonce: String,
    error: Option<Status>,
}

/// One of the two forms of the protocol.
pub trait XdsVariant {
    /// A request.
    type RequestMessage;
    /// A response.
    type ResponseMessage;

    /// Takes the common part out of a request.
    fn take_header(ask: &mut Self::RequestMessage) -> RequestHeader;
    /// Applies what a request subscribes to. `turn`: what its nonce says of it.
    ///
    /// # Errors
    /// [`Refusal`] if it is beyond a bound.
    fn subscribe(
        feed: &mut Subscription,
        client: &XdsClient,
        turn: NonceStatus,
        ask: Self::RequestMessage,
    ) -> Result<(), InvalidXdsRequest>;
    /// What is due of a kind now.
    fn next_response(
        stream: &mut XdsStreamState,
        kind: ResourceKind,
    ) -> Option<Self::ResponseMessage>;
}

/// What a stream remembers; the same in both protocols.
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

    /// Clusters were sent: their endpoints are due, changed or not.
    fn resend_endpoints(&mut self, clusters: impl IntoIterator<Item = String>) {
        let feed = &mut self.subscriptions[ResourceKind::Endpoints as usize];
        feed.forced.extend(clusters.into_iter().filter(|name| feed.explicit_names.contains(name)));
    }
}

/// The state machine of one stream.
#[derive(Debug)]
pub struct XdsSession<P> {
    stream: XdsStreamState,
    /// Whether the node was read; only a stream's first request has one for certain.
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

    /// A request arrived.
    ///
    /// # Errors
    /// [`Refusal`]: the stream must end with it, and nothing more be asked of this session.
    pub fn handle_request(
        &mut self,
        mut ask: P::RequestMessage,
    ) -> Result<SessionOutput<P::ResponseMessage>, InvalidXdsRequest> {
        let mut output = SessionOutput::default();
        let head = P::take_header(&mut ask);
        if !self.is_client_known {
            self.stream.client = XdsClient::of(&head.node.unwrap_or_default())?;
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

    /// The routes of services changed; `None`: there is no such service, or none any more.
    pub fn update_routes(
        &mut self,
        news: impl IntoIterator<Item = (ServiceName, Option<Arc<Routes>>)>,
    ) -> SessionOutput<P::ResponseMessage> {
        let mut output = SessionOutput::default();
        let mut only_gone = true;
        for (service, routes) in news {
            let Some(changed) = self.stream.route_cache.put(&service, routes) else { continue };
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
        let left_out = self.stream.route_cache.take_left_out();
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
        output.follow = required.into_iter().filter(|one| !route_cache.follows(one)).collect();
        output.unfollow.iter().for_each(|one| route_cache.forget(one));
        output.follow.iter().for_each(|one| route_cache.start_following(one));
    }

    fn note_unknown(&mut self, type_url: &str) -> Option<StreamEvent> {
        let type_url = sanitize_client_text(type_url);
        let new = self.unknown_type_urls.len() < MAX_REPORTED_UNKNOWN_TYPES
            && self.unknown_type_urls.insert(type_url.clone());
        new.then_some(StreamEvent::UnknownKind { type_url })
    }
}

/// A client's text as it is noted: one line, and no longer than it may be.
fn sanitize_client_text(text: &str) -> String {
    let text = printable(text.trim());
    let mut end = text.len().min(MAX_EVENT_TEXT_BYTES);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].to_owned()
}

/// Checks names before any of them is remembered.
fn check_name_limits<'a>(
    names: impl ExactSizeIterator<Item = &'a String>,
) -> Result<(), InvalidXdsRequest> {
    if names.len() > MAX_NAMES {
        return Err(InvalidXdsRequest::TooMany { count: names.len() });
    }
    match names.map(String::len).max() {
        Some(length) if length > MAX_NAME_BYTES => Err(InvalidXdsRequest::LongName { length }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;
