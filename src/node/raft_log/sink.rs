//! Distributes each applied Raft log entry to the coordinator's components, starting with the lease
//! clocks.
//!
//! This code runs while the state is write-locked, so it must not block or take long.

use std::sync::Arc;

use parking_lot::Mutex;
use regent_core::decide::ExpiryDecider;
use regent_core::effect::{AppliedEntry, RowChange};
use regent_core::state::ReplicatedState;
use regent_raft::api::ApplyListener;
use regent_rpc::clock::Clock;

use crate::agents::{ObservationStore, ServiceRowSubscriptions};
use crate::cluster::admission::VotingAdmission;
use crate::cluster::compare::PeerComparison;
use crate::cluster::peers::PeerConnections;
use crate::history::History;
use crate::routes::RouteHub;
use crate::sessions::clocks::LeaseClocks;
use crate::watch::WatchHub;

/// Passes applied entries and installed snapshots to every component that follows the replicated
/// state.
pub struct AppliedEntryFanOut {
    pub clock: Arc<dyn Clock>,
    /// Lease timers, for the late coordinator expiry rule (C2) and the bounded staleness rule (C3).
    pub clocks: Arc<LeaseClocks>,
    /// The leader's record of grants that their holders have not yet confirmed.
    pub expiry: Arc<Mutex<ExpiryDecider>>,
    /// Compares state hashes between coordinators.
    pub comparison: Arc<PeerComparison>,
    /// Delivers changes to watch streams.
    pub hub: WatchHub,
    /// Delivers service rows to agent streams.
    pub service_rows: Arc<ServiceRowSubscriptions>,
    /// Delivers routes to routers.
    pub routes: Arc<RouteHub>,
    /// The leader's in-memory observations of instances.
    pub observations: Arc<ObservationStore>,
    /// Local store of audit records.
    pub history: History,
    /// Peer connections, which need the current cluster incarnation.
    pub peers: Arc<PeerConnections>,
    /// Admission checks, which need to know which process is registered for each coordinator id.
    pub admission: Arc<VotingAdmission>,
}

impl ApplyListener for AppliedEntryFanOut {
    fn applied(&self, state: &ReplicatedState, applied: &AppliedEntry) {
        // Update the clocks first, so that a watcher never receives a lease holder that the clocks
        // do not know.
        self.clocks.on_applied(state, applied.revision, &applied.clocks);
        self.expiry.lock().track_new_grants(applied, self.clock.now());
        self.comparison.on_applied(state);
        self.hub.publish(state, applied);
        self.routes.on_applied(state, applied);
        self.service_rows.publish_applied_entry(state, applied);
        for change in &applied.changes {
            if let RowChange::Service(name, _) = change {
                self.observations.drop_if_instance_undeclared(state, name);
            }
        }
        self.history.queue_records(&applied.audit);
        if applied.changes.iter().any(|c| matches!(c, RowChange::Cluster | RowChange::Incarnation))
        {
            self.peers.set_incarnation(state.incarnation());
            self.admission.update_from_state(state);
        }
    }

    fn installed(&self, state: &ReplicatedState) {
        self.clocks.on_state_replaced(state);
        self.comparison.on_state_replaced(state);
        self.hub.on_state_replaced(state);
        self.routes.on_state_replaced(state);
        self.service_rows.republish_all(state);
        self.history.set_head(state.recent_audit_log().head().number);
        self.peers.set_incarnation(state.incarnation());
        self.admission.update_from_state(state);
    }
}
