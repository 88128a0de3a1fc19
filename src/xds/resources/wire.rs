//! Handwritten EDS messages that match Envoy's API on the wire, but always encode to the same
//! bytes.
//!
//! The generated messages store metadata in hash maps, whose order would make the bytes, and so the
//! version hash, differ between coordinators. These types store a map as a list of entries, and
//! contain only the fields that Regent uses. Tests decode them as the generated messages.

use envoy_types::pb::envoy::config::core::v3::Locality;
use envoy_types::pb::envoy::config::endpoint::v3::Endpoint;
use envoy_types::pb::google::protobuf::{UInt32Value, Value, value::Kind as Is};
use prost::Message;

/// `envoy.config.endpoint.v3.ClusterLoadAssignment`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct ClusterLoadAssignment {
    #[prost(string, tag = "1")]
    pub cluster_name: String,
    #[prost(message, repeated, tag = "2")]
    pub endpoints: Vec<LocalityLbEndpoints>,
}

/// `envoy.config.endpoint.v3.LocalityLbEndpoints`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct LocalityLbEndpoints {
    #[prost(message, optional, tag = "1")]
    pub locality: Option<Locality>,
    #[prost(message, repeated, tag = "2")]
    pub lb_endpoints: Vec<LbEndpoint>,
    #[prost(message, optional, tag = "3")]
    pub load_balancing_weight: Option<UInt32Value>,
    #[prost(uint32, tag = "5")]
    pub priority: u32,
}

/// `envoy.config.endpoint.v3.LbEndpoint`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct LbEndpoint {
    #[prost(message, optional, tag = "1")]
    pub endpoint: Option<Endpoint>,
    #[prost(int32, tag = "2")]
    pub health_status: i32,
    #[prost(message, optional, tag = "3")]
    pub metadata: Option<OrderedMap>,
    #[prost(message, optional, tag = "4")]
    pub load_balancing_weight: Option<UInt32Value>,
}

/// A message whose first field is a map with a fixed order. It encodes both
/// `envoy.config.core.v3.Metadata` and `google.protobuf.Struct`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct OrderedMap {
    #[prost(message, repeated, tag = "1")]
    entries: Vec<MapEntry>,
}

#[derive(Clone, PartialEq, Message)]
struct MapEntry {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

/// Builds Envoy metadata that holds the string `fields` under the filter name `name`.
pub(super) fn metadata<const N: usize>(name: &str, fields: [(&str, String); N]) -> OrderedMap {
    let entries = fields.into_iter().map(|(key, text)| {
        let value = message!(Value { kind: Some(Is::StringValue(text)) });
        MapEntry { key: key.to_owned(), value: value.encode_to_vec() }
    });
    let fields = OrderedMap { entries: entries.collect() };
    OrderedMap { entries: vec![MapEntry { key: name.to_owned(), value: fields.encode_to_vec() }] }
}
