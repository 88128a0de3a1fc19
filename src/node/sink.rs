//! Hears every applied entry, and hands it on: to the clocks first, then to all other parts.
//!
//! Called with the state locked for writing, so nothing here may wait or take long.

use std::sync::Arc;

use parking_lot::Mutex;
use regent_core::decide::ExpiryDecider;
use regent_core::effect::{AppliedEntry, RowChange};
use regent_core::state::ReplicatedState;
use regent_raft::api::ApplyListener;
use regent_rpc::clock::Clock;

use crate::admission::Admission;
use crate::agents::{ObservationStore, ServiceRows};
use crate::clocks::LeaseClocks;
use crate::compare::PeerComparison;
use crate::history::History;
use crate::peers::PeerConnections;
use crate::routes::RouteHub;
use crate::watch::WatchHub;

/// Hands on what was applied.
pub struct AppliedEntryFanOut {
    /// The only source of time.
    pub clock: Arc<dyn Clock>,
    /// Lease clocks (C2, C3).
    pub clocks: Arc<LeaseClocks>,
    /// The leader's memory of unconfirmed grants.
    pub expiry: Arc<Mutex<ExpiryDecider>>,
    /// State hashes.
    pub comparison: Arc<PeerComparison>,
    /// Watches.
    pub hub: WatchHub,
    /// Rows of services for agents.
    pub service_rows: Arc<ServiceRows>,
    /// Routes.
    pub routes: Arc<RouteHub>,
    /// The leader's hot facts.
    pub observations: Arc<ObservationStore>,
    /// Audit records.
    pub history: History,
    /// Told which life of the cluster the state belongs to.
    pub peers: Arc<PeerConnections>,
    /// Told which process may speak for which node.
    pub admission: Arc<Admission>,
}

impl ApplyListener for AppliedEntryFanOut {
    fn applied(&self, state: &ReplicatedState, applied: &AppliedEntry) {
        // The clocks come first: a watcher must not be told of a holder that they do not know.
        self.clocks.on_applied(state, applied.revision, &applied.clocks);
        self.expiry.lock().observe(applied, self.clock.now());
        self.comparison.on_applied(state);
        self.hub.publish(state, applied);
        self.routes.applied(state, applied);
        self.service_rows.applied(state, applied);
        for change in &applied.changes {
            if let RowChange::Service(name, _) = change {
                self.observations.service_changed(state, name);
            }
        }
        self.history.record(&applied.audit);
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
        self.routes.installed(state);
        self.service_rows.installed(state);
        self.history.set_head(state.audit().head().number);
        self.peers.set_incarnation(state.incarnation());
        self.admission.update_from_state(state);
    }
}
