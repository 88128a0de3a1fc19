//! Connects a benchmark to a cluster or a lab (a local test cluster), and reads the CPU and memory
//! usage of a lab's coordinators.

use regent_lab::process::{Process, ResourceUsage};
use regent_lab::{Lab, LabCoordinatorConnections};
use regent_rpc::calls::CoordinatorRpcConnection;
use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::{Value, json};
use tonic::transport::Channel;

use super::CommonArgs;
use crate::connect::{ClusterClient, ConnectionSettings};
use crate::context::CommandContext;
use crate::error::{CliError, CliResult};
use crate::lab;

/// The cluster that a benchmark measures, with the connections to it.
pub struct BenchTarget {
    /// Client for one-off requests that are not part of the measured load.
    pub cluster: ClusterClient,
    /// Connections that carry the measured load. The benchmark's clients are spread over them.
    pub channels: Vec<Channel>,
    /// The connections of `channels`, wrapped for small unary calls.
    calls: Vec<CoordinatorRpcConnection>,
    /// The local test cluster, or `None` if the benchmark runs against another cluster.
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
        let calls = channels.iter().cloned().map(CoordinatorRpcConnection::new).collect();
        Ok(Self { cluster, channels, calls, lab })
    }

    /// Returns the connection for the benchmark client with index `client`.
    pub fn channel(&self, client: usize) -> Channel {
        self.channels[client % self.channels.len()].clone()
    }

    /// Returns the connection for the benchmark client with index `client`, wrapped for small unary
    /// calls.
    pub fn unary_channel(&self, client: usize) -> CoordinatorRpcConnection {
        self.calls[client % self.calls.len()].clone()
    }

    /// Returns the id and resource usage of each running coordinator. The list is empty if the
    /// target is not a lab.
    pub fn coordinator_resource_usage(&self) -> Vec<(u64, ResourceUsage)> {
        let nodes = self.lab.iter().flat_map(|lab| &lab.nodes);
        nodes
            .filter_map(|node| Some((node.id, node.process.as_ref().and_then(Process::usage)?)))
            .collect()
    }
}

/// Returns the CPU time, in milliseconds, that all coordinators used between two usage samples.
pub fn cpu_ms(before: &[(u64, ResourceUsage)], after: &[(u64, ResourceUsage)]) -> f64 {
    let sum =
        |all: &[(u64, ResourceUsage)]| -> u64 { all.iter().map(|(_, usage)| usage.cpu_ms).sum() };
    sum(after).saturating_sub(sum(before)) as f64
}

/// Returns, as JSON, each coordinator's current memory and its average number of busy CPU cores
/// between two usage samples.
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

/// Returns the connection settings for a lab, with its admin certificate.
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

/// Returns the endpoint of the Raft leader.
async fn leader_endpoint(cluster: &ClusterClient) -> CliResult<String> {
    let status = cluster.call("find the leader", method::STATUS, &v1::StatusRequest {}).await?;
    match status.leader {
        0 => Err(CliError::unreachable("cannot find the leader")
            .with_cause_text("no coordinator is the leader")),
        _ => Ok(status.leader_address),
    }
}

/// Connects to a lab's coordinators with its admin certificate.
pub fn lab_admin_connections(lab: &Lab) -> CliResult<LabCoordinatorConnections> {
    lab::connect(lab)
}
