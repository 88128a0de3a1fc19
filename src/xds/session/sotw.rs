//! The state-of-the-world variant of xDS, in which each request lists all the resources of one type
//! that the client subscribes to.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use envoy_types::pb::envoy::service::discovery::v3 as ads;
use envoy_types::pb::google::rpc::Status;

use super::route_cache::ResourceState;
use super::subscription::{NonceStatus, SentResourceState, Subscription};
use super::{
    InvalidXdsRequest, RequestHeader, XdsSession, XdsStreamState, XdsVariant, check_name_limits,
};
use crate::client::{ClientKind, XdsClient};
use crate::names::ResourceKind;
use crate::resources::{Resource, placeholder_listener, response_version};

/// The session of a `StreamAggregatedResources` stream.
pub type SotwSession = XdsSession<StateOfTheWorld>;

/// Marker type for the state-of-the-world variant of xDS.
#[derive(Debug)]
pub enum StateOfTheWorld {}

/// `google.rpc.Code.NOT_FOUND`.
const NOT_FOUND: i32 = 5;

impl XdsVariant for StateOfTheWorld {
    type RequestMessage = ads::DiscoveryRequest;
    type ResponseMessage = ads::DiscoveryResponse;

    fn take_header(ask: &mut Self::RequestMessage) -> RequestHeader {
        RequestHeader {
            node: ask.node.take(),
            type_url: std::mem::take(&mut ask.type_url),
            nonce: std::mem::take(&mut ask.response_nonce),
            error: ask.error_detail.take(),
        }
    }

    fn subscribe(
        feed: &mut Subscription,
        client: &XdsClient,
        turn: NonceStatus,
        ask: Self::RequestMessage,
    ) -> Result<(), InvalidXdsRequest> {
        check_name_limits(ask.resource_names.iter())?;
        feed.is_legacy_wildcard &= ask.resource_names.is_empty();
        if turn == NonceStatus::Stale {
            // Ignore a stale request, because the client's reply to the latest response will list
            // its full subscription.
            return Ok(());
        }
        let mut names: BTreeSet<String> = ask.resource_names.into_iter().collect();
        let wildcard = names.remove("*") || feed.is_legacy_wildcard;
        if names != feed.explicit_names {
            feed.resubscribed = true;
            let before = std::mem::replace(&mut feed.explicit_names, names);
            let added: Vec<_> = feed.explicit_names.difference(&before).cloned().collect();
            feed.must_respond |= feed.kind.supports_wildcard() && !added.is_empty();
            feed.dirty.extend(added);
        }
        feed.set_wildcard(wildcard && feed.kind.supports_wildcard(), client);
        if feed.resubscribed {
            feed.forget_unsubscribed(client);
        }
        Ok(())
    }

    fn next_response(
        stream: &mut XdsStreamState,
        kind: ResourceKind,
    ) -> Option<Self::ResponseMessage> {
        let feed = stream.subscription_mut(kind);
        let must_wait = kind != ResourceKind::Endpoints && feed.is_in_flight();
        if feed.is_up_to_date() || must_wait {
            return None;
        }
        if kind.supports_wildcard() {
            full_response(stream, kind)
        } else {
            partial_response(stream, kind)
        }
    }
}

/// Builds a response with all subscribed resources. Returns `None` if no response is due, or if a
/// resource is not known yet.
fn full_response(
    stream: &mut XdsStreamState,
    kind: ResourceKind,
) -> Option<ads::DiscoveryResponse> {
    let names = stream.subscriptions[kind as usize].subscribed_names(&stream.client);
    let (mut said, mut resources, mut errors) = (BTreeMap::new(), Vec::new(), Vec::new());
    let stands_in = kind == ResourceKind::Listener && stream.client.kind == ClientKind::Grpc;
    for name in names {
        let word = match stream.route_cache.resource_state(kind, &name, &stream.client) {
            // Wait, because the client would delete this resource if the response omitted it.
            ResourceState::Waiting => return None,
            ResourceState::Absent if stands_in => {
                let closed = placeholder_listener(&name);
                let word = SentResourceState::Version(closed.version.clone());
                resources.push(Arc::new(closed));
                word
            }
            ResourceState::Absent => SentResourceState::Absent,
            ResourceState::Is(resource) | ResourceState::Was(resource) => {
                let word = SentResourceState::Version(resource.version.clone());
                resources.push(resource);
                word
            }
        };
        // Report an explicit error, because a client does not notice the omission of a resource
        // that it never had.
        if word == SentResourceState::Absent
            && stream.subscription_mut(kind).explicit_names.contains(&name)
        {
            errors.push(not_found(name.clone()));
        }
        said.insert(name, word);
    }
    let feed = stream.subscription_mut(kind);
    feed.dirty.clear();
    feed.forced.clear();
    let must_respond = std::mem::take(&mut feed.must_respond);
    if !must_respond && said == feed.last_sent {
        return None;
    }
    feed.last_sent = said;
    if kind == ResourceKind::Cluster {
        stream.resend_endpoints(resources.iter().map(|one| one.name.clone()));
    }
    Some(respond(stream, kind, &resources, errors))
}

/// Builds a response with only the changed resources, or returns `None` if there are none. A
/// resource that does not exist is reported as an error.
fn partial_response(
    stream: &mut XdsStreamState,
    kind: ResourceKind,
) -> Option<ads::DiscoveryResponse> {
    let (mut resources, mut errors) = (Vec::new(), Vec::new());
    for (name, forced) in stream.subscription_mut(kind).take_candidates() {
        let content = stream.route_cache.resource_state(kind, &name, &stream.client);
        let said = &mut stream.subscription_mut(kind).last_sent;
        let word = match &content {
            ResourceState::Waiting => continue,
            ResourceState::Was(_) if !said.contains_key(&name) => continue,
            ResourceState::Absent => SentResourceState::Absent,
            ResourceState::Is(resource) | ResourceState::Was(resource) => {
                SentResourceState::Version(resource.version.clone())
            }
        };
        if !forced && said.get(&name) == Some(&word) {
            continue;
        }
        said.insert(name.clone(), word);
        match content {
            ResourceState::Is(resource) | ResourceState::Was(resource) => resources.push(resource),
            ResourceState::Absent | ResourceState::Waiting => errors.push(not_found(name)),
        }
    }
    let nothing = resources.is_empty() && errors.is_empty();
    (!nothing).then(|| respond(stream, kind, &resources, errors))
}

fn not_found(name: String) -> ads::ResourceError {
    let message = format!("there is no {name}");
    let error = message!(Status { code: NOT_FOUND, message, details: Vec::new() });
    let name = message!(ads::ResourceName { name, dynamic_parameter_constraints: None });
    message!(ads::ResourceError { resource_name: Some(name), error_detail: Some(error) })
}

fn respond(
    stream: &mut XdsStreamState,
    kind: ResourceKind,
    resources: &[Arc<Resource>],
    resource_errors: Vec<ads::ResourceError>,
) -> ads::DiscoveryResponse {
    let nonce = stream.next_nonce();
    let version_info = response_version(resources.iter().map(Arc::as_ref));
    stream.subscription_mut(kind).record_response(&nonce, &version_info, resources);
    message!(ads::DiscoveryResponse {
        version_info,
        resources: resources.iter().map(|one| one.body.clone()).collect(),
        type_url: kind.type_url().to_owned(),
        nonce,
        resource_errors
    })
}
