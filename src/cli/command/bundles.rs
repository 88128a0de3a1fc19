//! Checks which coordinators and agents have loaded a CA bundle, so that `regent pki rotate` can
//! tell whether its next step is safe.

use std::path::Path;

use regent_rpc::tls::sha256_of_bundle;

use super::status::gather::ClusterStatus;
use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult};

/// Names of the cluster's coordinators and agents, grouped by whether they have loaded a given CA
/// bundle.
#[derive(Default)]
pub struct CaBundleRollout {
    pub loaded: Vec<String>,
    /// Processes that have loaded a different bundle.
    pub lacking: Vec<String>,
    /// Processes that do not respond, or whose release is too old to report the bundle.
    pub unknown: Vec<String>,
}

impl CaBundleRollout {
    /// Compares the SHA-256 hash of the `bundle` file with the hash that each coordinator and agent
    /// reports.
    pub async fn fetch(context: &CommandContext, bundle: &Path) -> CliResult<Self> {
        let bytes = std::fs::read(bundle).map_err(|error| {
            CliError::refused(format!("cannot read {}", bundle.display()))
                .with_cause_text(error.to_string())
        })?;
        let (expected_hash, mut all) = (sha256_of_bundle(&bytes), Self::default());
        let status =
            ClusterStatus::gather(&ClusterClient::open(&context.globals)?, None, true).await?;
        let mut add = |name: String, has: &str| match has {
            "" => all.unknown.push(name),
            _ if expected_hash.starts_with(has) => all.loaded.push(name),
            _ => all.lacking.push(name),
        };
        for member in &status.newest_view.members {
            let answer = status
                .views
                .iter()
                .find(|it| it.is_from(member.id))
                .and_then(|it| it.answer.as_ref().ok());
            let own = answer.and_then(|it| it.node.as_ref());
            add(format!("node {}", member.id), own.map_or("", |it| &it.bundle_sha256));
        }
        for service in status.health? {
            for one in &service.instances {
                add(format!("agent {}/{}", service.service, one.name), &one.bundle);
            }
        }
        Ok(all)
    }

    /// Lists the processes that the next step of a CA rotation could lock out, or returns `None` if
    /// all have loaded the bundle.
    pub fn rotation_risk(&self) -> Option<String> {
        let parts = [
            ("have not loaded bundle.crt", &self.lacking),
            ("have not reported which CA bundle they use", &self.unknown),
        ];
        let parts = parts.iter().filter(|(_, names)| !names.is_empty());
        let parts = Vec::from_iter(
            parts.map(|(what, names)| format!("these processes {what}: {}", names.join(", "))),
        );
        (!parts.is_empty()).then(|| parts.join("; "))
    }
}
