//! The handles that all request handlers and background tasks of a coordinator share.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, RwLock};
use regent_core::decide::ExpiryDecider;
use regent_core::id::{NodeId, Revision};
use regent_core::state::ReplicatedState;
use regent_raft::Consensus;
use regent_rpc::clock::Clock;
use regent_rpc::convert::common::response_stamp_to_proto;
use regent_rpc::pb::v1;
use regent_rpc::tls::Tls;
use tokio::time::Instant;
use tonic::Status;

use crate::agents::{
    AgentQueryRegistry, AgentReportRelay, DecisionReports, ObservationStore,
    ServiceRowSubscriptions,
};
use crate::audit::AuditExportLimiter;
use crate::cluster::admission::VotingAdmission;
use crate::cluster::compare::PeerComparison;
use crate::cluster::leadership::Leadership;
use crate::cluster::members::PendingMemberAdditions;
use crate::cluster::peers::PeerConnections;
use crate::config::NodeConfig;
use crate::files::ConnectionBudget;
use crate::history::History;
use crate::http::{CoordinatorHealth, Metrics};
use crate::raft_log::propose::Proposer;
use crate::raft_log::reads::ReadBarrier;
use crate::refusals::RefusedRequestBuffer;
use crate::routes::{RouteHub, RouterRegistry};
use crate::rpc::guard::InflightRequests;
use crate::runtime::background_tasks::BackgroundTasks;
use crate::sessions::clocks::LeaseClocks;
use crate::sessions::{RenewalCollector, RenewalMerger};
use crate::watch::WatchHub;

/// The shared components of one coordinator process.
pub struct NodeContext {
    /// The configuration with which the coordinator was started.
    pub config: NodeConfig,
    /// How many file descriptors the listening ports may use for connections.
    pub connection_budget: ConnectionBudget,
    /// This coordinator's id.
    pub node: NodeId,
    /// The boot counter of this process start.
    pub boot: u64,
    /// When the process started.
    pub started: Instant,
    /// The coordinator's time source.
    pub clock: Arc<dyn Clock>,
    /// Handle to this coordinator's Raft instance.
    pub consensus: Consensus,
    /// The replicated state.
    pub state: Arc<RwLock<ReplicatedState>>,
    /// Tracks which coordinator is the Raft leader.
    pub leadership: Leadership,
    /// Proposes entries to the Raft log.
    pub proposer: Proposer,
    /// The barrier for linearizable reads.
    pub reads: ReadBarrier,
    /// The lease clocks of all sessions.
    pub clocks: Arc<LeaseClocks>,
    /// Connections to the other coordinators.
    pub peers: Arc<PeerConnections>,
    /// Decides which coordinators may vote.
    pub admission: Arc<VotingAdmission>,
    /// The TLS certificates and CA bundle.
    pub tls: Arc<Tls>,
    /// Collects refused requests for the audit log.
    pub refusals: Arc<RefusedRequestBuffer>,
    /// Tracks the requests in progress.
    pub inflight: Arc<InflightRequests>,
    /// The results of comparing clocks and state hashes with the other coordinators.
    pub comparison: Arc<PeerComparison>,
    /// On the Raft leader, the coordinators that are waiting to be added.
    pub additions: Arc<PendingMemberAdditions>,
    /// Serves the keep-alive streams through which clients renew their sessions.
    pub renewer: RenewalCollector,
    /// On the Raft leader, merges the session renewals from all coordinators.
    pub renewal_merger: RenewalMerger,
    /// Delivers changes to watchers.
    pub watch_hub: WatchHub,
    /// Delivers changes of each service's rows to agent streams and operation watches.
    pub service_rows: Arc<ServiceRowSubscriptions>,
    /// Forwards the observations of this coordinator's agents to the Raft leader.
    pub observation_relay: Arc<AgentReportRelay>,
    /// The agents that are waiting to connect.
    pub arrivals: crate::agents::arrivals::AgentAdmissionQueue,
    /// The settings checks that this coordinator's agents perform.
    pub settings_checks: Arc<AgentQueryRegistry>,
    /// On the Raft leader, the observations of all agents.
    pub observations: Arc<ObservationStore>,
    /// Publishes the routes of each service.
    pub routes: Arc<RouteHub>,
    /// The routers that receive routes from this coordinator.
    pub routers: Arc<RouterRegistry>,
    /// On the Raft leader, the latest explanations of its role decisions.
    pub role_reports: DecisionReports,
    /// The state from which health summaries are computed. Lock it after the replicated state and
    /// the observations.
    pub summaries: parking_lot::Mutex<regent_core::decide::summary::HealthSummarizer>,
    /// The state that `regent doctor` keeps between runs.
    pub doctor: crate::rpc::doctor::DoctorState,
    /// For each notification receiver, the reason why the last delivery failed.
    pub delivery_problems: Mutex<std::collections::BTreeMap<String, String>>,
    /// The audit records on disk, including those older than the window in the replicated state.
    pub audit_history: History,
    /// Limits the concurrent audit exports.
    pub audit_exports: AuditExportLimiter,
    /// The Raft leader's state for expiring grants that were never confirmed.
    pub expiry: Arc<Mutex<ExpiryDecider>>,
    pub metrics: Arc<Metrics>,
    /// Liveness and readiness.
    pub health: CoordinatorHealth,
    /// The background tasks that run for the lifetime of the coordinator.
    pub background_tasks: BackgroundTasks,
    /// Set once the coordinator is stopping, after which no new work is started.
    pub stopping: AtomicBool,
}

impl NodeContext {
    /// Returns the stamp (incarnation, revision, coordinator and age) for a response that was read
    /// from `state`.
    pub fn response_stamp(&self, state: &ReplicatedState, age_ms: u64) -> v1::Stamp {
        response_stamp_to_proto(state.incarnation(), state.revision(), self.node, age_ms)
    }

    /// The stamp of a write that took effect at `revision`.
    pub fn stamp_at_revision(&self, revision: Option<Revision>) -> v1::Stamp {
        let state = self.state.read();
        // Prefer the given revision, because a follower that forwarded the write may not have
        // applied it yet.
        let revision = revision.unwrap_or_else(|| state.revision());
        response_stamp_to_proto(state.incarnation(), revision, self.node, 0)
    }

    /// Waits until `revision` is applied here, and returns its stamp. Use this if the caller relies
    /// on the stamp's incarnation, as a client that opens a session does. A coordinator that only
    /// forwarded the entry may still be in the previous incarnation.
    ///
    /// # Errors
    /// DEADLINE_EXCEEDED if the entry is not applied here in time.
    pub async fn stamp_once_applied(
        &self,
        revision: Revision,
        until: Instant,
    ) -> Result<v1::Stamp, Status> {
        self.reads.wait_applied(revision, until).await?;
        Ok(self.stamp_at_revision(Some(revision)))
    }

    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }
}
