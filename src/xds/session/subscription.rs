//! What a client wants of one kind, what it was told, and what it has not answered yet.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use envoy_types::pb::google::rpc::Status;
use regent_core::id::ServiceName;

use super::{AppliedRoutes, StreamEvent, sanitize_client_text};
use crate::client::XdsClient;
use crate::names::{ResourceKind, ResourceName, RouteSide};
use crate::resources::Resource;
use crate::tuning::MAX_IN_FLIGHT;

/// What was last said of a resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SentState {
    /// It has this version.
    Version(String),
    /// There is none.
    Absent,
}

/// What the nonce of a request says of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NonceStatus {
    /// The first of its kind on the stream.
    First,
    /// It answers the last response, or was sent before any.
    Current,
    /// It answers an older response: the client had not seen the last one.
    Stale,
}

/// An answer that the client has not answered.
#[derive(Debug)]
struct InFlightResponse {
    nonce: String,
    version: String,
    routes: Vec<AppliedRoutes>,
}

/// The state of one kind on one stream.
#[derive(Debug)]
pub struct Subscription {
    pub(super) kind: ResourceKind,
    /// The names that the client asked for.
    pub(super) explicit_names: BTreeSet<String>,
    /// The client asked for everything that its metadata lists.
    pub(super) wildcard: bool,
    /// No request has named anything yet: the old way of asking for all.
    pub(super) is_legacy_wildcard: bool,
    /// What was last said of each resource that the client wants.
    pub(super) last_sent: BTreeMap<String, SentState>,
    /// Resources that may differ from what was said.
    pub(super) dirty: BTreeSet<String>,
    /// Resources to send even if they did not change.
    pub(super) forced: BTreeSet<String>,
    /// An answer is due even if there is nothing in it.
    pub(super) must_respond: bool,
    /// The subscription changed.
    pub(super) resubscribed: bool,
    has_seen_request: bool,
    in_flight: VecDeque<InFlightResponse>,
    last_nonce: String,
    last_accepted_version: Option<String>,
}

impl Subscription {
    pub(super) fn new(kind: ResourceKind) -> Self {
        Self {
            kind,
            explicit_names: BTreeSet::new(),
            wildcard: false,
            is_legacy_wildcard: true,
            last_sent: BTreeMap::new(),
            dirty: BTreeSet::new(),
            forced: BTreeSet::new(),
            must_respond: false,
            resubscribed: false,
            has_seen_request: false,
            in_flight: VecDeque::new(),
            last_nonce: String::new(),
            last_accepted_version: None,
        }
    }

    /// A request with `nonce` arrived. An answer to an older response still says what was applied.
    pub(super) fn handle_nonce(
        &mut self,
        nonce: &str,
        error: Option<&Status>,
    ) -> (NonceStatus, Option<StreamEvent>) {
        let first = !std::mem::replace(&mut self.has_seen_request, true);
        // On a new stream the nonces of the old one mean nothing.
        if first {
            return (NonceStatus::First, None);
        }
        let at = self.in_flight.iter().position(|flight| flight.nonce == nonce);
        // A client answers in order, so it will never answer a response that it passed over.
        let flight = at.and_then(|at| self.in_flight.drain(..=at).next_back());
        let note = flight.map(|flight| self.record_ack_or_nack(flight, error));
        let current = nonce.is_empty() || nonce == self.last_nonce;
        (if current { NonceStatus::Current } else { NonceStatus::Stale }, note)
    }

    fn record_ack_or_nack(
        &mut self,
        flight: InFlightResponse,
        error: Option<&Status>,
    ) -> StreamEvent {
        let InFlightResponse { version, routes, .. } = flight;
        let kind = self.kind;
        match error {
            None => {
                self.last_accepted_version = Some(version.clone());
                StreamEvent::Applied { kind, version, routes }
            }
            Some(error) => {
                let why = sanitize_client_text(&error.message);
                StreamEvent::Refused {
                    kind,
                    version,
                    last_accepted: self.last_accepted_version.clone(),
                    why,
                }
            }
        }
    }

    /// A response with these resources is on its way.
    pub(super) fn record_response(
        &mut self,
        nonce: &str,
        version: &str,
        resources: &[Arc<Resource>],
    ) {
        let reached = resources.iter().filter_map(|one| {
            let (epoch, revision) = one.routes_position?;
            Some(AppliedRoutes { name: ResourceName::parse(&one.name)?, epoch, revision })
        });
        if self.in_flight.len() == MAX_IN_FLIGHT {
            self.in_flight.pop_front();
        }
        self.in_flight.push_back(InFlightResponse {
            nonce: nonce.to_owned(),
            version: version.to_owned(),
            routes: reached.collect(),
        });
        self.last_nonce = nonce.to_owned();
    }

    /// Whether the client has yet to answer a response.
    pub(super) fn is_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Whether the client wants to be told of `name`.
    pub(super) fn covers(&self, name: &str, client: &XdsClient) -> bool {
        self.explicit_names.contains(name) || self.wildcard && has_listen_address(client, name)
    }

    /// All that the client wants to be told of.
    pub(super) fn subscribed_names(&self, client: &XdsClient) -> BTreeSet<String> {
        let mut names = self.explicit_names.clone();
        if self.wildcard {
            names.extend(client.listen_addresses.keys().map(ResourceName::to_string));
        }
        names
    }

    /// The services of everything that the client wants.
    pub(super) fn services(&self, client: &XdsClient) -> Vec<ServiceName> {
        let named =
            self.explicit_names.iter().filter_map(|name| Some(ResourceName::parse(name)?.service));
        let listed = client.listen_addresses.keys().map(|name| name.service.clone());
        named.chain(listed.filter(|_| self.wildcard)).collect()
    }

    /// There is news of a service.
    pub(super) fn mark_dirty(&mut self, service: &ServiceName, client: &XdsClient) {
        for side in RouteSide::ALL {
            let name = ResourceName { service: service.clone(), side }.to_string();
            if self.covers(&name, client) {
                self.dirty.insert(name);
            }
        }
    }

    /// Begins or ends the subscription to everything.
    pub(super) fn set_wildcard(&mut self, wildcard: bool, client: &XdsClient) {
        if wildcard == self.wildcard {
            return;
        }
        self.wildcard = wildcard;
        self.resubscribed = true;
        if wildcard {
            self.must_respond = true;
            self.dirty.extend(client.listen_addresses.keys().map(ResourceName::to_string));
        } else {
            self.forget_unsubscribed(client);
        }
    }

    /// Forgets what was said of names that the client does not want any more.
    pub(super) fn forget_unsubscribed(&mut self, client: &XdsClient) {
        let Self { explicit_names, wildcard, .. } = self;
        let covers = |name: &String| {
            explicit_names.contains(name) || *wildcard && has_listen_address(client, name)
        };
        self.last_sent.retain(|name, _| covers(name));
        self.dirty.retain(covers);
        self.forced.retain(covers);
    }

    /// The names that may be due, each once.
    pub(super) fn take_candidates(&mut self) -> Vec<(String, bool)> {
        let forced = std::mem::take(&mut self.forced);
        let touched = std::mem::take(&mut self.dirty);
        let all = touched.union(&forced);
        all.map(|name| (name.clone(), forced.contains(name))).collect()
    }

    /// Whether there may be anything due.
    pub(super) fn is_up_to_date(&self) -> bool {
        !self.must_respond && self.dirty.is_empty() && self.forced.is_empty()
    }
}

fn has_listen_address(client: &XdsClient, name: &str) -> bool {
    ResourceName::parse(name).is_some_and(|name| client.listen_addresses.contains_key(&name))
}
