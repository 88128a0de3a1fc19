//! Builds the xDS bootstrap file for gRPC clients, which contains the coordinator addresses, the
//! credentials and the client's location. Clients get everything else from the coordinators (gRFC
//! A27, A65).

use regent_xds::bootstrap::XdsClientIdentity;
use serde_json::{Value, json};

use crate::connect::ConnectionSettings;

/// Returns a gRPC xDS bootstrap that uses the certificate in `settings`, which should have the
/// router role.
///
/// `nodes_at` is a single address that reaches all coordinators. Without it, each coordinator is
/// listed as a separate xDS server, and a client falls back to another server only if it lacks a
/// resource (gRFC A71). A client that has all its resources then does not learn of a new primary
/// until its own coordinator returns.
pub fn grpc_xds_bootstrap(
    settings: &ConnectionSettings,
    who: &XdsClientIdentity<'_>,
    nodes_at: Option<&str>,
) -> Value {
    let file = |path: &std::path::Path| std::path::absolute(path).unwrap_or_else(|_| path.into());
    let credentials = json!([{
        "type": "tls",
        "config": {
            "certificate_file": file(&settings.cert),
            "private_key_file": file(&settings.key),
            "ca_certificate_file": file(&settings.ca),
        },
    }]);
    let all: Vec<&str> = match nodes_at {
        Some(one) => vec![one],
        None => settings.endpoints.iter().map(String::as_str).collect(),
    };
    let server = |at: &str| {
        json!({
            "server_uri": at,
            "channel_creds": credentials,
            "server_features": ["xds_v3"],
        })
    };
    json!({
        "xds_servers": all.into_iter().map(server).collect::<Vec<_>>(),
        "node": {
            "id": who.id,
            "locality": { "region": who.region, "zone": who.zone },
        },
    })
}

/// Returns a note that tells the operator how to use the bootstrap file.
pub fn bootstrap_usage_note(service: &str) -> String {
    format!(
        "save this configuration to a file, start clients with GRPC_XDS_BOOTSTRAP=<file>, and \
         have them connect to\nxds:///{service}.write or xds:///{service}.read"
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use regent_core::route::distance::RouterRoundTripTime;

    use super::*;

    #[test]
    fn each_node_is_a_server_unless_one_name_stands_for_all_and_paths_are_found_from_anywhere() {
        let settings = ConnectionSettings {
            endpoints: vec!["n1:7400".into(), "n2:7400".into()],
            cert: "a.crt".into(),
            key: "/k/a.key".into(),
            ca: "/k/ca.crt".into(),
            trust_domain: None,
            timeout: std::time::Duration::from_secs(1),
        };
        let who = XdsClientIdentity {
            id: "web",
            region: "eu",
            zone: "a",
            round_trip: RouterRoundTripTime::SAME_REGION,
        };
        let uris = |printed: &Value| {
            let all = printed["xds_servers"].as_array().unwrap().clone();
            all.iter().map(|one| one["server_uri"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
        };
        let printed = grpc_xds_bootstrap(&settings, &who, None);
        assert_eq!(uris(&printed), ["n1:7400", "n2:7400"]);
        assert_eq!(uris(&grpc_xds_bootstrap(&settings, &who, Some("nodes:7400"))), ["nodes:7400"]);
        let files = &printed["xds_servers"][1]["channel_creds"][0]["config"];
        let here = std::env::current_dir().unwrap().join("a.crt");
        assert_eq!(files["certificate_file"], here.to_str().unwrap());
        assert_eq!(files["private_key_file"], "/k/a.key");
        assert_eq!(printed["node"]["locality"], json!({ "region": "eu", "zone": "a" }));
    }
}
