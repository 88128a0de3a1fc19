//! Builds the xDS resources and their versions from the routes and the client's description.
//!
//! Only the endpoints change with the routes. The other three resource types stay the same while
//! the service exists, so a failover is a single EDS response and Envoy has nothing to warm.
//!
//! Equal content is encoded to equal bytes, and so has the same version on every coordinator. A
//! client that switches coordinators is therefore not sent what it already has.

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

/// An encoded xDS resource with its name and version.
#[derive(Clone, Debug, PartialEq)]
pub struct Resource {
    /// The resource name. It is a valid [`ResourceName`], except for a placeholder listener, which can have
    /// any name.
    pub name: String,
    /// A hash of the encoded message. For endpoints it is prefixed with the epoch, as in
    /// `1.173-9f3c…`.
    pub version: String,
    /// The epoch of the routes and the revision at which they were read, or `None` for resources
    /// other than endpoints. The revision is not part of the version, because the same content can
    /// be read at many revisions.
    pub routes_position: Option<(Epoch, Revision)>,
    /// The encoded protobuf message.
    pub body: Any,
}

impl Resource {
    fn new(
        kind: ResourceKind,
        name: String,
        routes_position: Option<(Epoch, Revision)>,
        message: &impl Message,
    ) -> Self {
        let body =
            message!(Any { type_url: kind.type_url().to_owned(), value: message.encode_to_vec() });
        let hash = xxh3_64(&body.value);
        let version = match routes_position {
            Some((epoch, _)) => format!("{epoch}-{hash:016x}"),
            None => format!("{hash:016x}"),
        };
        Self { name, version, routes_position, body }
    }
}

/// Builds a cluster, listener or route configuration, which stays the same while its service
/// exists. Returns `None` if this client has no such resource, and for endpoints, which
/// [`endpoints`] builds.
pub fn static_resource(
    kind: ResourceKind,
    name: &ResourceName,
    client: &XdsClient,
) -> Option<Resource> {
    static_resource_for_partition(kind, name, None, client)
}

/// Like `static_resource`, but for routes that may belong to a partition of an active-active pair.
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

/// Builds a placeholder listener without routes, for a gRPC client that requests a listener that
/// does not exist. The client then fails calls immediately instead of waiting for 15 s, and
/// recovers when a real listener arrives.
pub fn placeholder_listener(name: &str) -> Resource {
    listener::placeholder(name)
}

/// Returns the version of a response: a hash over all its resources, or the resource's own version
/// if there is only one.
pub fn response_version<'a>(resources: impl IntoIterator<Item = &'a Resource>) -> String {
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
    message!(Any { type_url: M::type_url(), value: message.encode_to_vec() })
}

/// Returns the config source that tells a client to fetch a resource over the same ADS stream.
fn ads_config_source() -> base::ConfigSource {
    use base::config_source::ConfigSourceSpecifier::Ads;
    message!(base::ConfigSource {
        resource_api_version: base::ApiVersion::V3 as i32,
        config_source_specifier: Some(Ads(base::AggregatedConfigSource::default()))
    })
}

fn address_to_proto(address: std::net::SocketAddr) -> base::Address {
    use base::address::Address::SocketAddress;
    use base::socket_address::PortSpecifier::PortValue;
    message!(base::Address {
        address: Some(SocketAddress(message!(base::SocketAddress {
            address: address.ip().to_string(),
            port_specifier: Some(PortValue(address.port().into()))
        }))),
    })
}

fn duration_to_proto(duration: Duration) -> proto::Duration {
    let seconds = i64::try_from(duration.as_secs()).unwrap_or(i64::MAX);
    let nanos = i32::try_from(duration.subsec_nanos()).unwrap_or(i32::MAX);
    message!(proto::Duration { seconds, nanos })
}

/// Returns the TCP keepalive settings. Envoy enables none by default, so it would keep a session
/// whose peer has silently disappeared.
fn keepalive() -> base::TcpKeepalive {
    message!(base::TcpKeepalive {
        keepalive_probes: Some(u32_to_proto(KEEPALIVE_PROBES)),
        keepalive_time: Some(u32_to_proto(KEEPALIVE_IDLE_S)),
        keepalive_interval: Some(u32_to_proto(KEEPALIVE_INTERVAL_S)),
    })
}

fn u32_to_proto(value: u32) -> proto::UInt32Value {
    message!(proto::UInt32Value { value })
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
