//! The incremental (delta) variant of xDS. A request lists changes to the subscription, and a
//! response contains only the resources that have changed.

use std::sync::Arc;

use envoy_types::pb::envoy::service::discovery::v3 as ads;

use super::route_cache::ResourceState;
use super::subscription::{NonceStatus, SentResourceState, Subscription};
use super::{
    InvalidXdsRequest, RequestHeader, XdsSession, XdsStreamState, XdsVariant, check_name_limits,
};
use crate::client::XdsClient;
use crate::names::ResourceKind;
use crate::resources::{Resource, response_version};
use crate::tuning::MAX_RESOURCE_NAMES;

/// The session of a `DeltaAggregatedResources` stream.
pub type DeltaSession = XdsSession<Incremental>;

/// Marker type for the incremental variant of xDS.
#[derive(Debug)]
pub enum Incremental {}

impl XdsVariant for Incremental {
    type RequestMessage = ads::DeltaDiscoveryRequest;
    type ResponseMessage = ads::DeltaDiscoveryResponse;

    fn take_header(ask: &mut Self::RequestMessage) -> RequestHeader {
        RequestHeader {
            node: ask.node.take(),
            type_url: std::mem::take(&mut ask.type_url),
            nonce: std::mem::take(&mut ask.response_nonce),
            error: ask.error_detail.take(),
        }
    }

    /// Applies subscription changes even if the nonce is stale, because the client does not repeat
    /// them.
    fn subscribe(
        feed: &mut Subscription,
        client: &XdsClient,
        turn: NonceStatus,
        ask: Self::RequestMessage,
    ) -> Result<(), InvalidXdsRequest> {
        let (added, gone) = (ask.resource_names_subscribe, ask.resource_names_unsubscribe);
        check_name_limits(added.iter())?;
        check_name_limits(gone.iter())?;
        check_name_limits(ask.initial_resource_versions.keys())?;
        check_name_limits(ask.initial_resource_versions.values())?;
        let first = turn == NonceStatus::First;
        feed.resubscribed |= !added.is_empty() || !gone.is_empty();
        let (mut all, none) = (first && added.is_empty(), gone.iter().any(|name| name == "*"));
        for name in added {
            if name == "*" {
                all = true;
                continue;
            }
            if !first {
                // Always resend, because the client may have dropped this resource and resubscribed
                // without reporting the drop.
                feed.forced.insert(name.clone());
            }
            feed.dirty.insert(name.clone());
            feed.explicit_names.insert(name);
        }
        if feed.explicit_names.len() > MAX_RESOURCE_NAMES {
            return Err(InvalidXdsRequest::TooMany { count: feed.explicit_names.len() });
        }
        for name in gone {
            feed.explicit_names.remove(&name);
            // If a wildcard subscription still covers this resource, it is sent again as if it were
            // new.
            feed.last_sent.remove(&name);
            feed.dirty.insert(name);
        }
        feed.set_wildcard((feed.wildcard || all) && !none && feed.kind.supports_wildcard(), client);
        feed.forget_unsubscribed(client);
        if !first && feed.must_respond {
            // A response may have reached the client after it unsubscribed, so resources that no
            // longer exist are removed explicitly.
            feed.forced.extend(feed.dirty.iter().cloned());
        }
        if first {
            for (name, version) in ask.initial_resource_versions {
                // A wildcard subscriber must also learn which of its resources no longer exist.
                if feed.wildcard || feed.explicit_names.contains(&name) {
                    feed.dirty.insert(name.clone());
                    feed.last_sent.insert(name, SentResourceState::Version(version));
                    feed.must_respond = false;
                }
            }
        }
        Ok(())
    }

    fn next_response(
        stream: &mut XdsStreamState,
        kind: ResourceKind,
    ) -> Option<Self::ResponseMessage> {
        let XdsStreamState { client, route_cache, subscriptions, .. } = stream;
        let feed = &mut subscriptions[kind as usize];
        if feed.is_up_to_date() {
            return None;
        }
        if feed.must_respond {
            // The first response to a wildcard subscription must be complete, because it ends
            // Envoy's initialization.
            let waits = |name: &String| {
                matches!(route_cache.resource_state(kind, name, client), ResourceState::Waiting)
            };
            if feed.subscribed_names(client).iter().any(waits) {
                return None;
            }
        }
        let must_respond = std::mem::take(&mut feed.must_respond);
        let (mut resources, mut removed) = (Vec::new(), Vec::new());
        for (name, forced) in feed.take_candidates() {
            if !feed.covers(&name, client) {
                if let Some(SentResourceState::Version(_)) = feed.last_sent.remove(&name) {
                    removed.push(name);
                }
                continue;
            }
            let said = feed.last_sent.get(&name);
            match route_cache.resource_state(kind, &name, client) {
                ResourceState::Waiting if forced => {
                    // Forget the last version sent, so that the resource is sent as soon as it is
                    // known.
                    feed.last_sent.remove(&name);
                }
                ResourceState::Waiting => {}
                ResourceState::Was(_) if said.is_none() => {}
                ResourceState::Absent => {
                    let asked = feed.explicit_names.contains(&name) && said.is_none();
                    let had = matches!(said, Some(SentResourceState::Version(_)));
                    feed.last_sent.insert(name.clone(), SentResourceState::Absent);
                    if asked || had || forced {
                        removed.push(name);
                    }
                }
                ResourceState::Is(resource) | ResourceState::Was(resource) => {
                    let word = SentResourceState::Version(resource.version.clone());
                    if forced || said != Some(&word) {
                        feed.last_sent.insert(name, word);
                        resources.push(resource);
                    }
                }
            }
        }
        if resources.is_empty() && removed.is_empty() && !must_respond {
            return None;
        }
        if kind == ResourceKind::Cluster {
            stream.resend_endpoints(resources.iter().map(|one| one.name.clone()));
        }
        Some(respond(stream, kind, &resources, removed))
    }
}

fn respond(
    stream: &mut XdsStreamState,
    kind: ResourceKind,
    resources: &[Arc<Resource>],
    removed_resources: Vec<String>,
) -> ads::DeltaDiscoveryResponse {
    let nonce = stream.next_nonce();
    let system_version_info = response_version(resources.iter().map(Arc::as_ref));
    stream.subscription_mut(kind).record_response(&nonce, &system_version_info, resources);
    let resource = |one: &Arc<Resource>| {
        message!(ads::Resource {
            name: one.name.clone(),
            version: one.version.clone(),
            resource: Some(one.body.clone())
        })
    };
    message!(ads::DeltaDiscoveryResponse {
        system_version_info,
        resources: resources.iter().map(resource).collect(),
        type_url: kind.type_url().to_owned(),
        removed_resources,
        nonce
    })
}
