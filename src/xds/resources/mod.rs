//! Resources: messages that follow from the routes and the client, and their versions.
//!
//! Of all four kinds only the endpoints change with the routes. The others say how a side of a
//! service is reached, and stay as long as the service does. So a failover is one EDS answer, and
//! Envoy has nothing to warm.
//!
//! The same content has the same bytes, and so the same version, on each node. A client that goes
//! on with another node is not told again what it knows.

mod cluster;
mod endpoints;
mod listener;
mod wire;

use std::time::Duration;

use envoy_types::pb::envoy::config::core::v3 as base;
use envoy_types::pb::google::protobuf as proto;
use envoy_types::pb::google::protobuf::Any;
use prost::Message;
use regent_core::id::{Epoch, PartitionName, Revision};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use crate::client::XdsClient;
use crate::names::{ResourceKind, ResourceName};
use crate::tuning::{KEEPALIVE_IDLE_S, KEEPALIVE_INTERVAL_S, KEEPALIVE_PROBES};

pub use endpoints::{EndpointAssignment, UnroutableInstance, endpoints};

/// One resource, as it is sent.
#[derive(Clone, Debug, PartialEq)]
pub struct Resource {
    /// Its name: a [`Name`], except for a closed listener, which can have any name.
    pub name: String,
    /// A hash of its bytes. Endpoints have their epoch before it: `1.173-9f3c…`.
    pub version: String,
    /// For endpoints: the epoch of their routes, and the revision at which these were read. The
    /// revision is no part of the version, because the same content may be read at any revision.
    pub routes_position: Option<(Epoch, Revision)>,
    /// The message.
    pub body: Any,
}

impl Resource {
    fn new(
        kind: ResourceKind,
        name: String,
        routes_position: Option<(Epoch, Revision)>,
        message: &impl Message,
    ) -> Self {
        let body = Any { type_url: kind.type_url().to_owned(), value: message.encode_to_vec() };
        let hash = xxh3_64(&body.value);
        let version = match routes_position {
            Some((epoch, _)) => format!("{epoch}-{hash:016x}"),
            None => format!("{hash:016x}"),
        };
        Self { name, version, routes_position, body }
    }
}

/// A resource that stays as long as its service does; [`endpoints`] makes the endpoints. `None`:
/// this client has no resource of this name.
pub fn static_resource(
    kind: ResourceKind,
    name: &ResourceName,
    client: &XdsClient,
) -> Option<Resource> {
    static_resource_for_partition(kind, name, None, client)
}

/// The same where the routes may be those of a partition.
pub fn static_resource_for_partition(
    kind: ResourceKind,
    name: &ResourceName,
    partition: Option<&PartitionName>,
    client: &XdsClient,
) -> Option<Resource> {
    match kind {
        ResourceKind::Cluster => Some(cluster::cluster(name, partition, client)),
        ResourceKind::Endpoints => None,
        ResourceKind::Listener => listener::listener(name, client),
        ResourceKind::Route => Some(listener::route(name)),
    }
}

/// A listener without any route, for a library within a client that asks for a listener that does
/// not exist. Without it the client would wait for 15 s, and tell its callers nothing meanwhile.
/// With it the client refuses their calls at once, and goes on when a real listener comes.
pub fn placeholder_listener(name: &str) -> Resource {
    listener::placeholder(name)
}

/// The version of an answer with many resources. An answer with one resource has that one's
/// version.
pub fn version_of<'a>(resources: impl IntoIterator<Item = &'a Resource>) -> String {
    let mut all: Vec<_> = resources.into_iter().collect();
    if let [only] = all[..] {
        return only.version.clone();
    }
    all.sort_by(|a, b| a.name.cmp(&b.name));
    let mut hash = Xxh3::new();
    for one in all {
        hash.update(one.name.as_bytes());
        hash.update(b" ");
        hash.update(one.version.as_bytes());
        hash.update(b"\n");
    }
    format!("{:016x}", hash.digest())
}

fn to_any<M: Message + prost::Name>(message: &M) -> Any {
    Any { type_url: M::type_url(), value: message.encode_to_vec() }
}

/// "Ask on this same stream."
fn ads_config_source() -> base::ConfigSource {
    use base::config_source::ConfigSourceSpecifier::Ads;
    base::ConfigSource {
        resource_api_version: base::ApiVersion::V3 as i32,
        config_source_specifier: Some(Ads(base::AggregatedConfigSource::default())),
        ..Default::default()
    }
}

fn address_to_proto(address: std::net::SocketAddr) -> base::Address {
    use base::address::Address::SocketAddress;
    use base::socket_address::PortSpecifier::PortValue;
    base::Address {
        address: Some(SocketAddress(base::SocketAddress {
            address: address.ip().to_string(),
            port_specifier: Some(PortValue(address.port().into())),
            ..Default::default()
        })),
    }
}

fn duration_to_proto(duration: Duration) -> proto::Duration {
    let seconds = i64::try_from(duration.as_secs()).unwrap_or(i64::MAX);
    let nanos = i32::try_from(duration.subsec_nanos()).unwrap_or(i32::MAX);
    proto::Duration { seconds, nanos }
}

/// Envoy sets none by itself, so it would keep a session whose other end is gone without a word.
fn keepalive() -> base::TcpKeepalive {
    base::TcpKeepalive {
        keepalive_probes: Some(u32_to_proto(KEEPALIVE_PROBES)),
        keepalive_time: Some(u32_to_proto(KEEPALIVE_IDLE_S)),
        keepalive_interval: Some(u32_to_proto(KEEPALIVE_INTERVAL_S)),
    }
}

fn u32_to_proto(value: u32) -> proto::UInt32Value {
    proto::UInt32Value { value }
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
