//! The Raft leader's in-memory store of the newest observation of each declared instance, whichever
//! coordinator relayed it.
//!
//! The store is cleared when leadership ends. It accepts only declared instances of existing
//! services, so its size is bounded whatever coordinators and agents send.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::{Mutex, MutexGuard};
use regent_core::decide::LeaderObservations;
use regent_core::decide::facts::RouterProgress;
use regent_core::id::{InstanceName, NodeId, ServiceName};
use regent_core::role::observe::InstanceStatusReport;
use regent_core::state::ReplicatedState;
use regent_core::time::{ClockReading, Micros};
use tokio::sync::Notify;

/// An agent's observation, or the loss of its stream, as relayed to the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RelayedReport {
    pub service: ServiceName,
    pub instance: InstanceName,
    /// Number of the agent's stream on the relaying coordinator. Later streams have higher numbers.
    pub stream: u64,
    /// Time that the report has spent waiting in relays.
    pub age: Micros,
    /// The agent's observation, or `None` if it has reported nothing on this stream.
    pub observation: Option<InstanceStatusReport>,
    /// True if the agent's stream has ended.
    pub lost: bool,
}

/// The coordinator and stream number that delivered an instance's newest observation.
type ReportSource = (NodeId, u64);

/// The newest observation of each instance, and the stream that delivered it.
#[derive(Debug, Default)]
pub struct ObservationStore {
    inner: Mutex<ObservationState>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct ObservationState {
    facts: LeaderObservations,
    sources: BTreeMap<ServiceName, BTreeMap<InstanceName, ReportSource>>,
    /// Coordinators whose process has ended, and that have relayed nothing since.
    ended_relays: BTreeSet<NodeId>,
    /// True while this coordinator leads. Otherwise nothing is stored.
    open: bool,
}

/// Lock guard that gives read access to the observations.
pub struct ObservationsGuard<'a>(MutexGuard<'a, ObservationState>);

impl std::ops::Deref for ObservationsGuard<'_> {
    type Target = LeaderObservations;
    fn deref(&self) -> &LeaderObservations {
        &self.0.facts
    }
}

fn is_declared(state: &ReplicatedState, service: &ServiceName, instance: &InstanceName) -> bool {
    let row = state.services().get(service);
    row.is_some_and(|row| row.spec.instances.iter().any(|one| one.name == *instance))
}

impl ObservationStore {
    /// Starts accepting reports, because this coordinator now leads. Returns true if the store was
    /// closed before.
    pub fn start_accepting_reports(&self) -> bool {
        !std::mem::replace(&mut self.inner.lock().open, true)
    }

    /// Discards all observations and stops accepting reports, because this coordinator does not
    /// lead.
    pub fn clear_and_stop_accepting(&self) {
        let mut inner = self.inner.lock();
        if inner.open {
            *inner = ObservationState::default();
        }
    }

    /// Stores the reports relayed by coordinator `from`. Returns `false` and stores nothing if this
    /// coordinator does not lead.
    pub fn record_batch(
        &self,
        state: &ReplicatedState,
        from: NodeId,
        relayed: Vec<RelayedReport>,
        now: ClockReading,
    ) -> bool {
        let mut inner = self.inner.lock();
        if !inner.open {
            return false;
        }
        let before = inner.facts.change_count();
        inner.ended_relays.remove(&from);
        for one in relayed {
            if is_declared(state, &one.service, &one.instance) {
                inner.record_report(from, one, now);
            }
        }
        let has_news = inner.facts.change_count() != before;
        drop(inner);
        if has_news {
            self.changed.notify_one();
        }
        true
    }

    /// Records that a coordinator's process has ended, so that it can no longer report broken agent
    /// streams.
    pub fn record_coordinator_exit(&self, node: NodeId, now: ClockReading) {
        let mut inner = self.inner.lock();
        if inner.open && inner.ended_relays.insert(node) {
            for service in Vec::from_iter(inner.sources.keys().cloned()) {
                inner.mark_orphans_lost(&service, now);
            }
            drop(inner);
            self.changed.notify_one();
        }
    }

    /// Records that the leader has sent a wake-up call to the agents of these services.
    pub fn record_wake_up(&self, services: &[ServiceName], now: ClockReading) {
        let mut inner = self.inner.lock();
        services.iter().for_each(|service| inner.facts.record_wake_call(service, now));
    }

    /// Drops a changed or removed service's observations if one of the observed instances is no
    /// longer declared.
    pub fn drop_if_instance_undeclared(&self, state: &ReplicatedState, service: &ServiceName) {
        let mut inner = self.inner.lock();
        let Some(sources) = inner.sources.get(service) else { return };
        if !sources.keys().all(|instance| is_declared(state, service, instance)) {
            // Drop all observations of the service. The remaining instances report again within one
            // interval.
            inner.sources.remove(service);
            inner.facts.forget_service(service);
        }
    }

    /// Records the routers of a service whose operation waits for them. Does nothing unless this
    /// coordinator leads.
    pub fn record_routers(&self, service: &ServiceName, routers: RouterProgress) {
        let mut inner = self.inner.lock();
        if inner.open && inner.facts.router_progress(service) != Some(&routers) {
            inner.facts.record_router_progress(service, routers);
            drop(inner);
            self.changed.notify_one();
        }
    }

    /// Forgets the routers of every service for which `is_awaited` is false.
    pub fn retain_routers(&self, is_awaited: impl Fn(&ServiceName) -> bool) {
        self.inner.lock().facts.retain_router_progress(is_awaited);
    }

    /// Locks the observations. A caller that also needs the state lock must take that one first.
    pub fn lock_observations(&self) -> ObservationsGuard<'_> {
        ObservationsGuard(self.inner.lock())
    }

    /// Waits until a significant change has arrived since the last call. Advancing positions and
    /// counters are not significant.
    pub async fn wait_for_significant_change(&self) {
        self.changed.notified().await;
    }
}

impl ObservationState {
    fn record_report(&mut self, from: NodeId, relayed: RelayedReport, now: ClockReading) {
        let RelayedReport { service, instance, stream, age, observation, lost } = relayed;
        let source = (from, stream);
        if let Some(observation) = observation {
            let before = self.facts.latest_report(&service, &instance).map(|fact| fact.received_at);
            // A relay may resend an old observation, which must not replace a newer one from
            // another relay.
            let is_older = before.is_some_and(|heard| heard.since(now.minus(age)) > Micros(0));
            if !is_older {
                self.facts.record_observation(&service, &instance, observation, age, now);
                let sources = self.sources.entry(service.clone()).or_default();
                sources.insert(instance.clone(), source);
            }
        }
        let newest = self.sources.get(&service).and_then(|sources| sources.get(&instance));
        // Ignore the loss of an old stream if the agent already reports over another.
        if lost && newest == Some(&source) {
            self.facts.record_agent_disconnect(&service, &instance, now);
        }
        if !self.ended_relays.is_empty() {
            self.mark_orphans_lost(&service, now);
        }
    }

    /// Marks an agent's stream as lost if its coordinator has ended and its database also refuses
    /// connections. The coordinator's other agents are merely reconnecting, and suspecting them
    /// would needlessly wake their idle services.
    fn mark_orphans_lost(&mut self, service: &ServiceName, now: ClockReading) {
        for (instance, (node, _)) in self.sources.get(service).into_iter().flatten() {
            if self.ended_relays.contains(node)
                && self.facts.host_refuses_connections(service, instance, now)
            {
                self.facts.record_agent_disconnect(service, instance, now);
            }
        }
    }
}
