//! What is measured: connections to a cluster or a lab, and what its processes use.

use regent_lab::process::{Process, ResourceUsage};
use regent_lab::{Connections, Lab};
use regent_rpc::calls::CoordinatorCalls;
use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::{Value, json};
use tonic::transport::Channel;

use super::CommonArgs;
use crate::connect::{ClusterClient, ConnectionSettings};
use crate::context::CommandContext;
use crate::error::{CliError, CliResult};
use crate::lab;

/// A cluster to be measured.
pub struct BenchTarget {
    /// For what is asked once.
    pub cluster: ClusterClient,
    /// For the load; clients are spread over them.
    pub channels: Vec<Channel>,
    /// The same connections, for small calls.
    calls: Vec<CoordinatorCalls>,
    /// The lab, if it is one.
    pub lab: Option<Lab>,
}

impl BenchTarget {
    /// Finds the cluster and prepares the connections.
    pub async fn open(context: &CommandContext, common: &CommonArgs) -> CliResult<Self> {
        let lab = common.dir.as_deref().map(lab::open).transpose()?;
        let settings = match &lab {
            Some(lab) => lab_admin_settings(lab, context),
            None => ConnectionSettings::resolve(&context.globals)?,
        };
        let cluster = ClusterClient::with_settings(settings.clone())?;
        let endpoints = match common.leader_only {
            true => vec![leader_endpoint(&cluster).await?],
            false => settings.endpoints.clone(),
        };
        let channels = (0..common.connections.max(1))
            .map(|at| cluster.connect(&endpoints[at % endpoints.len()]))
            .collect::<CliResult<Vec<_>>>()?;
        let calls = channels.iter().cloned().map(CoordinatorCalls::new).collect();
        Ok(Self { cluster, channels, calls, lab })
    }

    /// The connection of a client.
    pub fn channel(&self, client: usize) -> Channel {
        self.channels[client % self.channels.len()].clone()
    }

    /// The same, for small calls.
    pub fn calls(&self, client: usize) -> CoordinatorCalls {
        self.calls[client % self.calls.len()].clone()
    }

    /// What the lab's processes have used so far.
    pub fn usage(&self) -> Vec<(u64, ResourceUsage)> {
        let nodes = self.lab.iter().flat_map(|lab| &lab.nodes);
        nodes
            .filter_map(|node| Some((node.id, node.process.as_ref().and_then(Process::usage)?)))
            .collect()
    }
}

/// Processor time of all nodes between two looks, in milliseconds.
pub fn cpu_ms(before: &[(u64, ResourceUsage)], after: &[(u64, ResourceUsage)]) -> f64 {
    let sum =
        |all: &[(u64, ResourceUsage)]| -> u64 { all.iter().map(|(_, usage)| usage.cpu_ms).sum() };
    sum(after).saturating_sub(sum(before)) as f64
}

/// Memory now and processor time per second between two looks.
pub fn usage_json(
    before: &[(u64, ResourceUsage)],
    after: &[(u64, ResourceUsage)],
    seconds: f64,
) -> Value {
    let nodes = after.iter().map(|(id, now)| {
        let then =
            before.iter().find(|(other, _)| other == id).map_or(now.cpu_ms, |(_, u)| u.cpu_ms);
        let cores = now.cpu_ms.saturating_sub(then) as f64 / 1_000.0 / seconds.max(0.001);
        json!({
            "id": id,
            "rss_mib": (now.rss_kib as f64 / 1024.0 * 10.0).round() / 10.0,
            "cores": (cores * 1_000.0).round() / 1_000.0,
        })
    });
    nodes.collect()
}

/// A lab's settings with its admin identity.
pub fn lab_admin_settings(lab: &Lab, context: &CommandContext) -> ConnectionSettings {
    let certificates = lab.certificates();
    ConnectionSettings {
        endpoints: lab.endpoints(),
        cert: certificates.admin.cert,
        key: certificates.admin.key,
        ca: certificates.ca,
        trust_domain: Some(lab.trust_domain.clone()),
        timeout: context.globals.timeout,
    }
}

/// The leader's endpoint.
async fn leader_endpoint(cluster: &ClusterClient) -> CliResult<String> {
    let status = cluster.call("find the leader", method::STATUS, &v1::StatusRequest {}).await?;
    match status.leader {
        0 => {
            Err(CliError::unreachable("cannot find the leader")
                .because("no coordinator is the leader"))
        }
        _ => Ok(status.leader_address),
    }
}

/// Connections of a lab with its admin identity.
pub fn connections(lab: &Lab) -> CliResult<Connections> {
    lab::connect(lab)
}
