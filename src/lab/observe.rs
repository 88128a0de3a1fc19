//! Collects the current state of a lab: process states from `/proc`, and Raft roles from the
//! coordinators themselves.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use regent_rpc::channel::{ChannelOptions, connect_lazy};
use regent_rpc::method;
use regent_rpc::pb::v1::{StatusRequest, StatusResponse};
use regent_rpc::tls::{ExpectPeer, Tls, TlsError, TlsFiles};
use serde::Serialize;
use tonic::transport::Channel;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::databases::{self, LabDatabasesStatus};
use crate::layout::{Certificates, IdentityFiles, Lab, LabCoordinator};
use crate::network::Network;
use crate::process::{ProcessState, ResourceUsage};

/// Time after which a coordinator counts as unresponsive. A timeout is needed because a suspended
/// process keeps its connections open but never answers.
const STATUS_TIMEOUT: Duration = Duration::from_millis(1_000);

/// A snapshot of the state of a lab.
#[derive(Clone, Debug, Serialize)]
pub struct LabStatus {
    pub dir: std::path::PathBuf,
    /// The state of each coordinator.
    pub nodes: Vec<CoordinatorStatus>,
    /// Id of the Raft leader, according to the coordinator with the highest term. 0 if there is no
    /// leader.
    pub leader: u64,
    /// The state of the databases. `None` if the lab has none, or if they were not queried.
    #[serde(flatten)]
    pub databases: Option<LabDatabasesStatus>,
    /// The lab's virtual network. `None` if the lab uses the host's network.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network: Option<Network>,
    /// TLS files for connecting to the coordinators.
    pub certificates: Certificates,
}

/// A snapshot of the state of one lab coordinator.
#[derive(Clone, Debug, Serialize)]
pub struct CoordinatorStatus {
    pub id: u64,
    pub zone: String,
    /// gRPC address, as `host:port`.
    pub grpc: String,
    /// HTTP address, as `host:port`.
    pub http: String,
    /// Address (`host:port`) for Redis Sentinel clients, if enabled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sentinel: Option<String>,
    /// Process id, or `None` if the coordinator is dead.
    pub pid: Option<u32>,
    /// Whether the process is running, suspended or dead.
    pub life: ProcessState,
    /// True if the coordinator can serve requests: it is allowed to vote, knows the Raft leader,
    /// and its storage is healthy.
    pub ready: bool,
    /// The Raft role that the coordinator reports. Empty if it does not answer.
    pub role: String,
    /// The coordinator's Raft term, or 0 if it does not answer.
    pub term: u64,
    /// Id of the Raft leader according to this coordinator, or 0 if it knows none.
    pub leader: u64,
    /// Index of the last applied Raft log entry.
    pub applied: u64,
    /// Memory and CPU usage, or `None` if the process is dead.
    pub usage: Option<ResourceUsage>,
    /// Path of the coordinator's log file.
    pub log: std::path::PathBuf,
    pub data_dir: std::path::PathBuf,
}

/// gRPC connections to all coordinators of a lab, using one of its TLS identities.
pub struct LabCoordinatorConnections {
    channels: BTreeMap<u64, Channel>,
}

impl LabCoordinatorConnections {
    /// Creates a lazy connection to every coordinator. Each is established on first use.
    ///
    /// # Errors
    /// Fails if the certificates cannot be loaded.
    pub fn new(lab: &Lab, pair: &IdentityFiles) -> Result<Self, TlsError> {
        let tls = Tls::load(TlsFiles {
            cert: pair.cert.clone(),
            key: pair.key.clone(),
            ca: lab.certificates().ca,
            revoked: None,
            trust: Some(lab.trust_domain.clone()),
        })?;
        let options =
            ChannelOptions { connect_timeout: STATUS_TIMEOUT, ..ChannelOptions::default() };
        let channels = lab
            .nodes
            .iter()
            .map(|node| {
                let expect = ExpectPeer::AnyNode;
                let channel = connect_lazy(&node.grpc, Arc::clone(&tls), expect, options)
                    .expect("the lab chose host and port itself");
                (node.id, channel)
            })
            .collect();
        Ok(Self { channels })
    }

    /// Returns the connection to the coordinator with this id.
    pub fn channel(&self, id: u64) -> Option<Channel> {
        self.channels.get(&id).cloned()
    }

    /// Fetches a coordinator's status. Returns `None` if the call fails or times out.
    pub async fn status(&self, id: u64) -> Option<StatusResponse> {
        let asked = method::STATUS.call(self.channel(id)?, &StatusRequest {});
        let answer = tokio::time::timeout(STATUS_TIMEOUT, asked).await;
        answer.ok()?.ok().map(tonic::Response::into_inner)
    }
}

/// Queries all coordinators and database instances concurrently.
pub async fn inspect_lab(lab: &Lab, connections: &LabCoordinatorConnections) -> LabStatus {
    let (nodes, databases) =
        tokio::join!(inspect_coordinators(lab, connections), databases::inspect_databases(lab));
    LabStatus { databases, ..nodes }
}

/// Queries all coordinators concurrently, without querying the databases.
pub async fn inspect_coordinators(lab: &Lab, connections: &LabCoordinatorConnections) -> LabStatus {
    let mut queries = tokio::task::JoinSet::new();
    for node in &lab.nodes {
        let node = node.clone();
        let alive =
            node.process.as_ref().is_some_and(|process| process.state() == ProcessState::Running);
        let channel = connections.channel(node.id).filter(|_| alive);
        queries.spawn(async move { inspect_coordinator(node, channel).await });
    }
    let mut nodes = queries.join_all().await;
    nodes.sort_by_key(|node| node.id);
    let leader =
        nodes.iter().max_by_key(|node| (node.term, node.leader != 0)).map_or(0, |n| n.leader);
    LabStatus {
        dir: lab.dir.clone(),
        nodes,
        leader,
        databases: None,
        network: lab.network.clone(),
        certificates: lab.certificates(),
    }
}

async fn inspect_coordinator(node: LabCoordinator, channel: Option<Channel>) -> CoordinatorStatus {
    let (status, ready) = match channel {
        Some(channel) => {
            let mut health = HealthClient::new(channel.clone());
            let status = method::STATUS.call(channel, &StatusRequest {});
            // Send both requests concurrently, so that an unresponsive coordinator costs only one
            // timeout.
            let asked = tokio::time::timeout(STATUS_TIMEOUT, async {
                tokio::join!(status, health.check(HealthCheckRequest::default()))
            });
            match asked.await {
                Ok((status, health)) => {
                    let serving = health
                        .is_ok_and(|answer| answer.into_inner().status() == ServingStatus::Serving);
                    (status.ok().map(tonic::Response::into_inner), serving)
                }
                Err(_) => (None, false),
            }
        }
        None => (None, false),
    };
    // Check the process after the requests, so that a coordinator that died meanwhile is shown as
    // dead rather than unresponsive.
    let life = node.process.as_ref().map_or(ProcessState::Dead, |process| process.state());
    let usage = node.process.as_ref().and_then(|process| process.usage());
    let pid =
        node.process.as_ref().map(|process| process.pid).filter(|_| life != ProcessState::Dead);
    let status = status.unwrap_or_default();
    let own = status.node.unwrap_or_default();
    CoordinatorStatus {
        id: node.id,
        zone: node.zone,
        grpc: node.grpc,
        http: node.http,
        sentinel: node.sentinel,
        pid,
        life,
        ready,
        role: own.role,
        term: status.term,
        leader: status.leader,
        applied: own.applied,
        usage,
        log: node.log,
        data_dir: node.data_dir,
    }
}
