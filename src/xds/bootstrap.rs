//! Generates Envoy's bootstrap configuration: its name and locality, the coordinator addresses, and
//! its listen addresses. Envoy then gets its listeners, clusters and endpoints from the
//! coordinators.

use std::path::Path;

use regent_core::route::distance::RouterRoundTripTime;
use serde_json::{Value, json};

/// Name of the static Envoy cluster that contains the coordinators.
const COORDINATORS_CLUSTER: &str = "regent-nodes";

/// The addresses on which Envoy listens for one service.
#[derive(Clone, Debug)]
pub struct ListenAddresses<'a> {
    /// Name of the service.
    pub service: &'a str,
    /// Listen address for writes, as `host:port`.
    pub write: &'a str,
    /// Listen address for reads, as `host:port`.
    pub read: &'a str,
}

/// Name and location of the xDS client that a bootstrap is generated for.
#[derive(Clone, Copy, Debug)]
pub struct XdsClientIdentity<'a> {
    /// The id that the client reports to the coordinators.
    pub id: &'a str,
    /// Region of the client, used to prefer nearby endpoints.
    pub region: &'a str,
    /// Zone of the client, used to prefer nearby endpoints.
    pub zone: &'a str,
    /// Round-trip time to the farthest agent, which Envoy's health check timeout must allow for.
    pub round_trip: RouterRoundTripTime,
}

/// Addresses and TLS files with which Envoy connects to the coordinators. The certificate must be
/// allowed to read services (role `router`).
#[derive(Clone, Debug)]
pub struct CoordinatorAccess<'a> {
    /// Address of each coordinator, as `host:port`.
    pub endpoints: &'a [String],
    /// SPIFFE trust domain of the coordinators' certificates.
    pub trust_domain: &'a str,
    /// Envoy's own certificate.
    pub cert: &'a Path,
    /// Private key of Envoy's certificate.
    pub key: &'a Path,
    /// The certificate authority that Envoy trusts.
    pub ca: &'a Path,
}

/// Returns Envoy's bootstrap configuration as JSON.
///
/// # Errors
/// Fails if a coordinator endpoint is not a valid `host:port`.
pub fn envoy_bootstrap_json(
    nodes: &CoordinatorAccess<'_>,
    who: &XdsClientIdentity<'_>,
    listens: &ListenAddresses<'_>,
) -> Result<Value, String> {
    let endpoints: Vec<Value> =
        nodes.endpoints.iter().map(|node| endpoint(node)).collect::<Result<_, _>>()?;
    let (service, sides) =
        (listens.service, json!({ "write": listens.write, "read": listens.read }));
    let from_nodes = json!({ "resource_api_version": "V3", "ads": {} });
    let mut regent = json!({ "services": { service: sides } });
    // Include `round_trip_ms` only when needed, because coordinators of earlier releases reject it
    // as an unknown field.
    if who.round_trip > RouterRoundTripTime::SAME_REGION {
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
                        // A coordinator whose host has failed does not close the connection.
                        // Keepalive probes make Envoy switch to another coordinator quickly.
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
            // As a client, Envoy defaults to at most TLS 1.2, but the coordinators require TLS 1.3.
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
