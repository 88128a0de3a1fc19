//! What all handlers and duties of one node share. It holds handles, no decisions.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, RwLock};
use regent_core::decide::ExpiryDecider;
use regent_core::id::{NodeId, Revision};
use regent_core::state::ReplicatedState;
use regent_raft::Consensus;
use regent_rpc::clock::Clock;
use regent_rpc::convert::common::stamp_to_proto;
use regent_rpc::pb::v1;
use regent_rpc::tls::Tls;
use tokio::time::Instant;
use tonic::Status;

use crate::admission::Admission;
use crate::agents::{DecisionReports, ObservationStore, Relay, ServiceRows, SettingsChecks};
use crate::audit::AuditExports;
use crate::background_tasks::BackgroundTasks;
use crate::clocks::LeaseClocks;
use crate::compare::PeerComparison;
use crate::config::NodeConfig;
use crate::files::ConnectionBudget;
use crate::history::History;
use crate::http::{CoordinatorHealth, Metrics};
use crate::leadership::Leadership;
use crate::members::PendingAdditions;
use crate::peers::PeerConnections;
use crate::propose::Proposer;
use crate::reads::ReadBarrier;
use crate::refusals::RefusalBuffer;
use crate::routes::{RouteHub, RouterRegistry};
use crate::rpc::guard::InflightRequests;
use crate::sessions::{RenewalCollector, RenewalMerger};
use crate::watch::WatchHub;

/// One node's parts.
pub struct NodeContext {
    /// As it was started.
    pub config: NodeConfig,
    /// What of this process's files the ports may take.
    pub connection_budget: ConnectionBudget,
    /// This node.
    pub node: NodeId,
    /// This start's number.
    pub boot: u64,
    /// When the process started.
    pub started: Instant,
    /// The only source of time.
    pub clock: Arc<dyn Clock>,
    /// Raft.
    pub consensus: Consensus,
    /// The replicated state.
    pub state: Arc<RwLock<ReplicatedState>>,
    /// Where the leader is.
    pub leadership: Leadership,
    /// Writes.
    pub proposer: Proposer,
    /// Reads.
    pub reads: ReadBarrier,
    /// Lease clocks.
    pub clocks: Arc<LeaseClocks>,
    /// Channels to other nodes.
    pub peers: Arc<PeerConnections>,
    /// Which nodes may vote.
    pub admission: Arc<Admission>,
    /// Certificates.
    pub tls: Arc<Tls>,
    /// Refused attempts.
    pub refusals: Arc<RefusalBuffer>,
    /// Requests under way.
    pub inflight: Arc<InflightRequests>,
    /// Clocks and hashes compared with the other nodes.
    pub comparison: Arc<PeerComparison>,
    /// Members being added (on the leader).
    pub additions: Arc<PendingAdditions>,
    /// Keep-alive streams of clients.
    pub renewer: RenewalCollector,
    /// Merges the renewals of all nodes, while this one leads.
    pub renewal_merger: RenewalMerger,
    /// Watches.
    pub watch_hub: WatchHub,
    /// Rows of services, for agents' streams and watches of operations.
    pub service_rows: Arc<ServiceRows>,
    /// What agents of this node see, on its way to the leader.
    pub observation_relay: Arc<Relay>,
    /// The agents that wait to attach.
    pub arrivals: crate::agents::arrivals::AgentAdmissionQueue,
    /// The agents of this node that check settings.
    pub settings_checks: Arc<SettingsChecks>,
    /// What all agents see, while this node leads.
    pub observations: Arc<ObservationStore>,
    /// Routes of services.
    pub routes: Arc<RouteHub>,
    /// The routers that follow them on this node.
    pub routers: Arc<RouterRegistry>,
    /// What the decider of roles said last, while this node leads.
    pub role_reports: DecisionReports,
    /// The memory behind health summaries. Lock it after the state and the facts.
    pub summaries: parking_lot::Mutex<regent_core::decide::summary::HealthSummarizer>,
    /// The memory of `regent doctor`.
    pub doctor: crate::rpc::doctor::DoctorState,
    /// Why the last attempt to notify each receiver has failed.
    pub delivery_problems: Mutex<std::collections::BTreeMap<String, String>>,
    /// Audit records beyond the replicated window.
    pub audit_history: History,
    /// Exports of them under way.
    pub audit_exports: AuditExports,
    /// The leader's memory of unconfirmed grants.
    pub expiry: Arc<Mutex<ExpiryDecider>>,
    /// Figures.
    pub metrics: Arc<Metrics>,
    /// Liveness and readiness.
    pub health: CoordinatorHealth,
    /// The tasks that run for as long as the node does.
    pub background_tasks: BackgroundTasks,
    /// Set once the node is stopping: nothing new is begun.
    pub stopping: AtomicBool,
}

impl NodeContext {
    /// The stamp of an answer read from `state`.
    pub fn stamp(&self, state: &ReplicatedState, age_ms: u64) -> v1::Stamp {
        stamp_to_proto(state.incarnation(), state.revision(), self.node, age_ms)
    }

    /// The stamp of a write that took effect at `revision`.
    pub fn stamp_at(&self, revision: Option<Revision>) -> v1::Stamp {
        let state = self.state.read();
        // A follower that forwarded may not have applied the entry itself yet.
        let revision = revision.unwrap_or_else(|| state.revision());
        stamp_to_proto(state.incarnation(), revision, self.node, 0)
    }

    /// The stamp of a write at `revision`, once this node has applied it. It is for callers that
    /// rely on the stamp's incarnation: a client that opened a session judges by it what the
    /// session holds. A node that only forwarded the entry may still be in the incarnation before.
    ///
    /// # Errors
    /// DEADLINE_EXCEEDED when it is not applied here in time.
    pub async fn stamp_applied(
        &self,
        revision: Revision,
        until: Instant,
    ) -> Result<v1::Stamp, Status> {
        self.reads.wait_applied(revision, until).await?;
        Ok(self.stamp_at(Some(revision)))
    }

    /// Whether the node is stopping.
    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }
}
