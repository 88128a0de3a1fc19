//! Generates the configuration file of a lab coordinator, as read by `regent server --config`.
//!
//! The types are duplicated here because this crate cannot depend on the coordinator's crate. An
//! end-to-end test verifies that the two formats agree.

use std::path::PathBuf;

use serde::Serialize;

use crate::layout::{Lab, LabCoordinator};

#[derive(Serialize)]
struct CoordinatorConfig {
    node_id: u64,
    cluster: String,
    data_dir: PathBuf,
    profile: &'static str,
    label: String,
    listen: ListenSection,
    locality: LocalitySection,
    tls: CoordinatorTlsSection,
    sentinel: Option<SentinelSection>,
    initial_members: Vec<Member>,
}

#[derive(Serialize)]
struct SentinelSection {
    listen: String,
}

#[derive(Serialize)]
struct ListenSection {
    grpc: String,
    http: String,
}

#[derive(Serialize)]
struct LocalitySection {
    region: String,
    zone: String,
    host: String,
}

#[derive(Serialize)]
struct CoordinatorTlsSection {
    cert: PathBuf,
    key: PathBuf,
    ca: PathBuf,
    trust_domain: String,
    revoked: PathBuf,
}

#[derive(Serialize)]
struct Member {
    id: u64,
    address: String,
    http_address: String,
    label: String,
    locality: LocalitySection,
}

fn locality_section(node: &LabCoordinator) -> LocalitySection {
    LocalitySection {
        region: node.region.clone(),
        zone: node.zone.clone(),
        host: format!("host-{}", node.id),
    }
}

fn label(node: &LabCoordinator) -> String {
    format!("lab node {}", node.id)
}

/// Renders a coordinator's configuration file as TOML.
///
/// # Errors
/// Fails if serialization fails, for example because a path is not valid UTF-8.
pub fn render_coordinator_config(
    lab: &Lab,
    node: &LabCoordinator,
) -> Result<String, toml::ser::Error> {
    let pki = lab.pki_dir();
    let members = lab.nodes.iter().map(|member| Member {
        id: member.id,
        address: member.grpc.clone(),
        http_address: member.http.clone(),
        label: label(member),
        locality: locality_section(member),
    });
    toml::to_string(&CoordinatorConfig {
        node_id: node.id,
        cluster: lab.cluster.clone(),
        data_dir: node.data_dir.clone(),
        profile: lab.profile.as_str(),
        label: label(node),
        listen: ListenSection { grpc: node.grpc.clone(), http: node.http.clone() },
        locality: locality_section(node),
        tls: CoordinatorTlsSection {
            cert: pki.join(format!("node-{}.crt", node.id)),
            key: pki.join(format!("node-{}.key", node.id)),
            ca: pki.join("bundle.crt"),
            trust_domain: lab.trust_domain.clone(),
            revoked: lab.revocation_list_path(),
        },
        sentinel: node.sentinel.clone().map(|listen| SentinelSection { listen }),
        initial_members: members.collect(),
    })
}
