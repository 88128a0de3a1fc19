//! Tests of the xDS session. Each rule is checked by a script that reads like a transcript of the
//! stream.

mod delta;
mod random;
mod sotw;

use std::collections::BTreeMap;
use std::sync::Arc;

use envoy_types::pb::envoy::config::cluster::v3::Cluster;
use envoy_types::pb::envoy::config::endpoint::v3::ClusterLoadAssignment;
use envoy_types::pb::envoy::config::listener::v3::Listener;
use envoy_types::pb::envoy::config::route::v3::RouteConfiguration;
use envoy_types::pb::google::protobuf::{Any, value::Kind as Is};
use prost::Message;
use regent_core::id::ServiceName;
use regent_core::route::table::{NoWriteRouteReason, Routes, WriteRoute};

use super::*;
use crate::testing::{routes, to};

const CDS: ResourceKind = ResourceKind::Cluster;
const EDS: ResourceKind = ResourceKind::Endpoints;
const LDS: ResourceKind = ResourceKind::Listener;
const RDS: ResourceKind = ResourceKind::Route;

fn service(text: &str) -> ServiceName {
    text.parse().expect("a name")
}

/// Routes of `s` with primary `name` since `epoch`.
fn primary(name: &str, epoch: u64) -> Option<Arc<Routes>> {
    Some(Arc::new(routes("s", epoch, to(name, 1))))
}

fn nobody(closed: NoWriteRouteReason, epoch: u64) -> Option<Arc<Routes>> {
    Some(Arc::new(routes("s", epoch, WriteRoute::Nobody(closed))))
}

const HOLDS: NoWriteRouteReason = NoWriteRouteReason::Unproven { keeps_route: true };

fn closed_listener_of(name: &str) -> Listener {
    let closed = crate::resources::placeholder_listener(name);
    Listener::decode(closed.body.value.as_slice()).expect("a listener")
}

/// The name of a resource. A listener that stands for a missing one is `no-s.write`. Endpoints come
/// with their instances: `s.write=a`.
fn named(any: &Any) -> String {
    let bytes = any.value.as_slice();
    match ResourceKind::from_type_url(&any.type_url).expect("a known kind") {
        ResourceKind::Cluster => Cluster::decode(bytes).expect("a cluster").name,
        ResourceKind::Listener => {
            let listener = Listener::decode(bytes).expect("a listener");
            let closed = listener == closed_listener_of(&listener.name);
            format!("{}{}", if closed { "no-" } else { "" }, listener.name)
        }
        ResourceKind::Route => RouteConfiguration::decode(bytes).expect("a route").name,
        ResourceKind::Endpoints => {
            let all = ClusterLoadAssignment::decode(bytes).expect("endpoints");
            let hosts = all.endpoints.iter().flat_map(|group| &group.lb_endpoints);
            let instance = |host: &envoy_types::pb::envoy::config::endpoint::v3::LbEndpoint| {
                let metadata = host.metadata.as_ref().expect("each has it");
                match &metadata.filter_metadata["regent"].fields["instance"].kind {
                    Some(Is::StringValue(text)) => text.clone(),
                    other => panic!("{other:?}"),
                }
            };
            let hosts: Vec<_> = hosts.map(instance).collect();
            format!("{}={}", all.cluster_name, hosts.join("+"))
        }
    }
}

/// A response in one line: its kind, what is in it, and after `-` what there is not.
trait Rendered {
    fn nonce(&self) -> (ResourceKind, String);
    fn line(&self) -> String;
}

fn line<'a>(
    type_url: &str,
    resources: impl Iterator<Item = &'a Any>,
    gone: impl Iterator<Item = String>,
) -> String {
    let kind = ResourceKind::from_type_url(type_url).expect("a known kind").as_str();
    let resources = resources.map(|any| {
        assert_eq!(any.type_url, type_url);
        format!(" {}", named(any))
    });
    let all: String = resources.chain(gone.map(|name| format!(" -{name}"))).collect();
    format!("{kind}:{all}")
}

/// What came out, in lines; follows and notes after the responses.
fn lines<A: Rendered>(output: &SessionOutput<A>) -> String {
    let mut lines: Vec<String> = output.responses.iter().map(Rendered::line).collect();
    lines.extend(output.follow.iter().map(|one| format!("follow {one}")));
    lines.extend(output.unfollow.iter().map(|one| format!("unfollow {one}")));
    for note in &output.events {
        lines.push(match note {
            StreamEvent::Applied { kind, routes, .. } => {
                let routes = routes.iter().map(|one| format!(" {}@{}", one.name, one.epoch));
                format!("applied {}{}", kind.as_str(), routes.collect::<String>())
            }
            StreamEvent::Refused { kind, why, last_accepted, .. } => {
                let last_accepted =
                    if last_accepted.is_some() { "has an older one" } else { "has none" };
                format!("refused {}: {why}; {last_accepted}", kind.as_str())
            }
            StreamEvent::UnknownKind { type_url } => format!("unknown {type_url}"),
            StreamEvent::LeftOut { name, unroutable } => {
                let who: String =
                    unroutable.iter().map(|one| format!(" {}", one.instance)).collect();
                format!("left out of {name}:{who}")
            }
        });
    }
    lines.join("\n")
}

/// The last nonce of each kind that a client has seen.
#[derive(Default)]
struct Nonces(BTreeMap<ResourceKind, String>);

impl Nonces {
    fn see<A: Rendered>(&mut self, output: &SessionOutput<A>) {
        self.0.extend(output.responses.iter().map(Rendered::nonce));
    }

    fn of(&self, kind: ResourceKind) -> String {
        self.0.get(&kind).cloned().unwrap_or_default()
    }
}

fn strings(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}
