//! The leader's hot facts: the newest observation of each declared instance, no matter which node
//! relays it.
//!
//! Nothing here outlives leadership. It must never hold more than the declared instances of the
//! existing services, whatever nodes and agents send.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::{Mutex, MutexGuard};
use regent_core::decide::LeaderFacts;
use regent_core::decide::facts::RouterProgress;
use regent_core::id::{InstanceName, NodeId, ServiceName};
use regent_core::role::observe::Observation;
use regent_core::state::ReplicatedState;
use regent_core::time::{ClockReading, Micros};
use tokio::sync::Notify;

/// Something an agent said, or that its stream is gone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RelayedReport {
    /// Of which service.
    pub service: ServiceName,
    /// Which instance.
    pub instance: InstanceName,
    /// The stream of the relaying node over which it was said; rises there.
    pub stream: u64,
    /// How long relays had it.
    pub age: Micros,
    /// What it saw; `None`: nothing was said on this stream.
    pub observation: Option<Observation>,
    /// Whether the stream is gone.
    pub lost: bool,
}

/// The node and its stream that said the newest.
type ReportSource = (NodeId, u64);

/// The facts and where they came from.
#[derive(Debug, Default)]
pub struct ObservationStore {
    inner: Mutex<ObservationState>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct ObservationState {
    facts: LeaderFacts,
    sources: BTreeMap<ServiceName, BTreeMap<InstanceName, ReportSource>>,
    /// The nodes whose process has ended, and that have relayed nothing since.
    ended_relays: BTreeSet<NodeId>,
    /// Whether this node leads: else nothing is kept.
    open: bool,
}

/// The facts, locked.
pub struct ObservationsGuard<'a>(MutexGuard<'a, ObservationState>);

impl std::ops::Deref for ObservationsGuard<'_> {
    type Target = LeaderFacts;
    fn deref(&self) -> &LeaderFacts {
        &self.0.facts
    }
}

fn is_declared(state: &ReplicatedState, service: &ServiceName, instance: &InstanceName) -> bool {
    let row = state.services().get(service);
    row.is_some_and(|row| row.spec.instances.iter().any(|one| one.name == *instance))
}

impl ObservationStore {
    /// This node leads: the store takes facts from now on. Returns whether it took none before.
    pub fn open(&self) -> bool {
        !std::mem::replace(&mut self.inner.lock().open, true)
    }

    /// This node does not lead (any more): what was known is forgotten.
    pub fn close(&self) {
        let mut inner = self.inner.lock();
        if inner.open {
            *inner = ObservationState::default();
        }
    }

    /// Takes what node `from` relays. `false`: this node does not lead, nothing was taken.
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

    /// The process of a node has ended. It can no longer say that the stream of an agent has broken.
    pub fn relay_ended(&self, node: NodeId, now: ClockReading) {
        let mut inner = self.inner.lock();
        if inner.open && inner.ended_relays.insert(node) {
            for service in Vec::from_iter(inner.sources.keys().cloned()) {
                inner.mark_orphans_lost(&service, now);
            }
            drop(inner);
            self.changed.notify_one();
        }
    }

    /// The leader calls the agents of these services.
    pub fn record_wake_up(&self, services: &[ServiceName], now: ClockReading) {
        let mut inner = self.inner.lock();
        services.iter().for_each(|service| inner.facts.record_wake_call(service, now));
    }

    /// A service was changed or removed: facts of instances that are no longer declared are
    /// dropped.
    pub fn service_changed(&self, state: &ReplicatedState, service: &ServiceName) {
        let mut inner = self.inner.lock();
        let Some(sources) = inner.sources.get(service) else { return };
        if !sources.keys().all(|instance| is_declared(state, service, instance)) {
            // All facts of the service go: the remaining instances report again within one
            // interval.
            inner.sources.remove(service);
            inner.facts.forget(service);
        }
    }

    /// Notes the routers of a service whose operation waits for them, if this node leads.
    pub fn record_routers(&self, service: &ServiceName, routers: RouterProgress) {
        let mut inner = self.inner.lock();
        if inner.open && inner.facts.routers(service) != Some(&routers) {
            inner.facts.record_routers(service, routers);
            drop(inner);
            self.changed.notify_one();
        }
    }

    /// Forgets the routers of all other services: no operation waits for them any more.
    pub fn retain_routers(&self, is_awaited: impl Fn(&ServiceName) -> bool) {
        self.inner.lock().facts.retain_routers(is_awaited);
    }

    /// The facts. Locked after the state, if both are.
    pub fn facts(&self) -> ObservationsGuard<'_> {
        ObservationsGuard(self.inner.lock())
    }

    /// Returns when something new was heard since the last return. What only grows or counts is no news.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }
}

impl ObservationState {
    fn record_report(&mut self, from: NodeId, relayed: RelayedReport, now: ClockReading) {
        let RelayedReport { service, instance, stream, age, observation, lost } = relayed;
        let source = (from, stream);
        if let Some(observation) = observation {
            let before = self.facts.latest_report(&service, &instance).map(|fact| fact.received_at);
            // A relay may repeat an old observation. What another relay has said since is newer.
            let is_older = before.is_some_and(|heard| heard.since(now.minus(age)) > Micros(0));
            if !is_older {
                self.facts.record_observation(&service, &instance, observation, age, now);
                let sources = self.sources.entry(service.clone()).or_default();
                sources.insert(instance.clone(), source);
            }
        }
        let newest = self.sources.get(&service).and_then(|sources| sources.get(&instance));
        // The agent may speak over another stream by now.
        if lost && newest == Some(&source) {
            self.facts.record_disconnect(&service, &instance, now);
        }
        if !self.ended_relays.is_empty() {
            self.mark_orphans_lost(&service, now);
        }
    }

    /// The stream of an agent whose node has ended counts as broken once its database refuses connections
    /// too. The node's other agents are moving to the next node, and a verdict would wake their services.
    fn mark_orphans_lost(&mut self, service: &ServiceName, now: ClockReading) {
        for (instance, (node, _)) in self.sources.get(service).into_iter().flatten() {
            if self.ended_relays.contains(node) && self.facts.is_refused(service, instance, now) {
                self.facts.record_disconnect(service, instance, now);
            }
        }
    }
}
