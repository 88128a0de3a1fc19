//! The configuration that Envoy is started with: its name and place, the nodes, and the addresses
//! where it listens. Listeners, clusters and endpoints come from the nodes.

use std::path::Path;

use regent_core::route::distance::RoundTrip;
use serde_json::{Value, json};

/// Name of the cluster of nodes.
const COORDINATORS_CLUSTER: &str = "regent-nodes";

/// Where Envoy listens for a service.
#[derive(Clone, Debug)]
pub struct ListenAddresses<'a> {
    /// The service.
    pub service: &'a str,
    /// For writes, as `host:port`.
    pub write: &'a str,
    /// For reads.
    pub read: &'a str,
}

/// The Envoy that the bootstrap is for.
#[derive(Clone, Copy, Debug)]
pub struct ClientIdentity<'a> {
    /// What it calls itself.
    pub id: &'a str,
    /// Where it is: the nearest endpoints come first.
    pub region: &'a str,
    /// See `region`.
    pub zone: &'a str,
    /// From there to the farthest agent and back: Envoy's health checks allow for it.
    pub round_trip: RoundTrip,
}

/// How Envoy reaches the nodes: with a certificate that may read services (of role `router`).
#[derive(Clone, Debug)]
pub struct CoordinatorAccess<'a> {
    /// Each as `host:port`.
    pub endpoints: &'a [String],
    /// The trust domain of the nodes' certificates.
    pub trust_domain: &'a str,
    /// Envoy's own certificate.
    pub cert: &'a Path,
    /// The key of that certificate.
    pub key: &'a Path,
    /// The certificate authority that Envoy trusts.
    pub ca: &'a Path,
}

/// The bootstrap of an Envoy.
///
/// # Errors
/// The endpoint that is no `host:port`.
pub fn envoy(
    nodes: &CoordinatorAccess<'_>,
    who: &ClientIdentity<'_>,
    listens: &ListenAddresses<'_>,
) -> Result<Value, String> {
    let endpoints: Vec<Value> =
        nodes.endpoints.iter().map(|node| endpoint(node)).collect::<Result<_, _>>()?;
    let (service, sides) =
        (listens.service, json!({ "write": listens.write, "read": listens.read }));
    let from_nodes = json!({ "resource_api_version": "V3", "ads": {} });
    let mut regent = json!({ "services": { service: sides } });
    // Nodes of earlier releases know no distance, and refuse what they do not know.
    if who.round_trip > RoundTrip::NEAR {
        regent["round_trip_ms"] = who.round_trip.0.into();
    }
    Ok(json!({
        "node": {
            "id": who.id,
            "cluster": "regent",
            "locality": { "region": who.region, "zone": who.zone },
            "metadata": { "regent": regent },
        },
        "dynamic_resources": {
            "ads_config": {
                "api_type": "GRPC",
                "transport_api_version": "V3",
                "grpc_services": [{ "envoy_grpc": { "cluster_name": COORDINATORS_CLUSTER } }],
            },
            "lds_config": from_nodes,
            "cds_config": from_nodes,
        },
        "static_resources": { "clusters": [{
            "name": COORDINATORS_CLUSTER,
            "type": "STRICT_DNS",
            "connect_timeout": "1s",
            "load_assignment": {
                "cluster_name": COORDINATORS_CLUSTER,
                "endpoints": [{ "lb_endpoints": endpoints }],
            },
            "typed_extension_protocol_options": {
                "envoy.extensions.upstreams.http.v3.HttpProtocolOptions": {
                    "@type": "type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions",
                    "explicit_http_config": { "http2_protocol_options": {
                        // A node whose host is gone says nothing. With these probes Envoy soon asks
                        // another node.
                        "connection_keepalive": { "interval": "2s", "timeout": "2s" },
                    } },
                },
            },
            "transport_socket": {
                "name": "envoy.transport_sockets.tls",
                "typed_config": tls(nodes),
            },
        }] },
    }))
}

fn endpoint(node: &str) -> Result<Value, String> {
    let bad = || format!("{node:?} is not a valid host:port");
    let (host, port) = node.rsplit_once(':').ok_or_else(bad)?;
    let port: u16 = port.parse().map_err(|_| bad())?;
    let address = json!({ "address": host.trim_matches(['[', ']']), "port_value": port });
    Ok(json!({ "endpoint": { "address": { "socket_address": address } } }))
}

fn tls(nodes: &CoordinatorAccess<'_>) -> Value {
    let file = |path: &Path| json!({ "filename": path });
    json!({
        "@type": "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext",
        "common_tls_context": {
            "alpn_protocols": ["h2"],
            // As a client, Envoy speaks TLS up to 1.2 unless told otherwise. Nodes accept nothing
            // below 1.3.
            "tls_params": {
                "tls_minimum_protocol_version": "TLSv1_3",
                "tls_maximum_protocol_version": "TLSv1_3",
            },
            "tls_certificates": [{
                "certificate_chain": file(nodes.cert),
                "private_key": file(nodes.key),
            }],
            "validation_context": {
                "trusted_ca": file(nodes.ca),
                "match_typed_subject_alt_names": [{
                    "san_type": "URI",
                    "matcher": { "prefix": format!("spiffe://{}/node/", nodes.trust_domain) },
                }],
            },
        },
    })
}
