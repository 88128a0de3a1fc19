//! Tracks one resource type on one xDS stream: what the client subscribes to, what it was sent, and
//! which responses it has not acknowledged yet.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use envoy_types::pb::google::rpc::Status;
use regent_core::id::ServiceName;

use super::{AppliedRoutes, StreamEvent, sanitize_client_text};
use crate::client::XdsClient;
use crate::names::{ResourceKind, ResourceName, RouteSide};
use crate::resources::Resource;
use crate::tuning::MAX_UNACKED_RESPONSES;

/// The state of a resource as last sent to the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SentResourceState {
    /// The client was sent this version.
    Version(String),
    /// The client was notified that the resource does not exist.
    Absent,
}

/// How the nonce of a request relates to the responses sent so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NonceStatus {
    /// This is the first request for its resource type on the stream.
    First,
    /// The request has the nonce of the latest response, or no nonce.
    Current,
    /// The request refers to an older response, so the client had not yet seen the latest one.
    Stale,
}

/// A response that the client has neither accepted nor rejected yet.
#[derive(Debug)]
struct InFlightResponse {
    nonce: String,
    version: String,
    routes: Vec<AppliedRoutes>,
}

/// A client's subscription to one resource type on one stream.
#[derive(Debug)]
pub struct Subscription {
    pub(super) kind: ResourceKind,
    /// Resource names that the client subscribed to explicitly.
    pub(super) explicit_names: BTreeSet<String>,
    /// True if the client has a wildcard subscription, which covers every resource listed in its
    /// metadata.
    pub(super) wildcard: bool,
    /// True while no request has named a resource, which is the legacy form of a wildcard
    /// subscription.
    pub(super) is_legacy_wildcard: bool,
    /// The last state sent for each subscribed resource.
    pub(super) last_sent: BTreeMap<String, SentResourceState>,
    /// Resources that may have changed since they were last sent.
    pub(super) dirty: BTreeSet<String>,
    /// Resources to send even if they did not change.
    pub(super) forced: BTreeSet<String>,
    /// True if a response must be sent even if it is empty.
    pub(super) must_respond: bool,
    /// True if the subscription has changed since the followed services were last updated.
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

    /// Processes the nonce of a request, and returns an ACK or NACK event if it matches an
    /// outstanding response, even an older one.
    pub(super) fn handle_nonce(
        &mut self,
        nonce: &str,
        error: Option<&Status>,
    ) -> (NonceStatus, Option<StreamEvent>) {
        let first = !std::mem::replace(&mut self.has_seen_request, true);
        // Ignore the nonce of a first request, because it can only come from a previous stream.
        if first {
            return (NonceStatus::First, None);
        }
        let at = self.in_flight.iter().position(|flight| flight.nonce == nonce);
        // A client acknowledges responses in order, so the responses that it skipped can be
        // dropped.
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

    /// Records that a response with these resources has been sent and awaits an ACK.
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
        if self.in_flight.len() == MAX_UNACKED_RESPONSES {
            self.in_flight.pop_front();
        }
        self.in_flight.push_back(InFlightResponse {
            nonce: nonce.to_owned(),
            version: version.to_owned(),
            routes: reached.collect(),
        });
        self.last_nonce = nonce.to_owned();
    }

    /// True if a response is still unacknowledged.
    pub(super) fn is_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// True if the client subscribes to `name`, explicitly or by wildcard.
    pub(super) fn covers(&self, name: &str, client: &XdsClient) -> bool {
        self.explicit_names.contains(name) || self.wildcard && has_listen_address(client, name)
    }

    /// Returns the names of all subscribed resources, including those covered by a wildcard.
    pub(super) fn subscribed_names(&self, client: &XdsClient) -> BTreeSet<String> {
        let mut names = self.explicit_names.clone();
        if self.wildcard {
            names.extend(client.listen_addresses.keys().map(ResourceName::to_string));
        }
        names
    }

    /// Returns the services that the subscribed resources belong to.
    pub(super) fn services(&self, client: &XdsClient) -> Vec<ServiceName> {
        let named =
            self.explicit_names.iter().filter_map(|name| Some(ResourceName::parse(name)?.service));
        let listed = client.listen_addresses.keys().map(|name| name.service.clone());
        named.chain(listed.filter(|_| self.wildcard)).collect()
    }

    /// Marks the subscribed resources of `service` as possibly changed.
    pub(super) fn mark_dirty(&mut self, service: &ServiceName, client: &XdsClient) {
        for side in RouteSide::ALL {
            let name = ResourceName { service: service.clone(), side }.to_string();
            if self.covers(&name, client) {
                self.dirty.insert(name);
            }
        }
    }

    /// Starts or ends the wildcard subscription.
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

    /// Drops all state about resources that the client no longer subscribes to.
    pub(super) fn forget_unsubscribed(&mut self, client: &XdsClient) {
        let Self { explicit_names, wildcard, .. } = self;
        let covers = |name: &String| {
            explicit_names.contains(name) || *wildcard && has_listen_address(client, name)
        };
        self.last_sent.retain(|name, _| covers(name));
        self.dirty.retain(covers);
        self.forced.retain(covers);
    }

    /// Removes and returns the names that may need to be sent, each with a flag that is true if it
    /// must be sent even when unchanged.
    pub(super) fn take_candidates(&mut self) -> Vec<(String, bool)> {
        let forced = std::mem::take(&mut self.forced);
        let touched = std::mem::take(&mut self.dirty);
        let all = touched.union(&forced);
        all.map(|name| (name.clone(), forced.contains(name))).collect()
    }

    /// True if nothing needs to be sent.
    pub(super) fn is_up_to_date(&self) -> bool {
        !self.must_respond && self.dirty.is_empty() && self.forced.is_empty()
    }
}

fn has_listen_address(client: &XdsClient, name: &str) -> bool {
    ResourceName::parse(name).is_some_and(|name| client.listen_addresses.contains_key(&name))
}
