//! The tables of the services that are followed on this node.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_core::decide::facts::InstanceFact;
use regent_core::effect::{AppliedEntry, RowChange};
use regent_core::id::{InstanceName, ServiceName};
use regent_core::role::Lsn;
use regent_core::route::fitness::FitnessTracker;
use regent_core::route::table::{NoWriteRouteReason, Routes, WriteRoute};
use regent_core::state::ReplicatedState;
use regent_core::state::service::DeclaredService;
use regent_core::time::ClockReading;
use regent_rpc::convert::status::{quota, rule, unavailable};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tonic::Status;

use super::encoded::RouteAudiences;
use super::fitness_table::{FitnessRow, FitnessTable, UndeclaredFitnessRows};
use super::followed::WatchedRouteTable;
use crate::watch::LeaseLiveness;

/// How often belief is looked at. A table may name a primary this much longer than belief lasts.
const SWEEP_INTERVAL: Duration = Duration::from_millis(20);
/// How long it may take until this node first believes a lease live: two renewal intervals at most.
pub const INITIAL_LIVENESS_WAIT: Duration = Duration::from_secs(1);
/// Followers of all services on one node at most.
pub(super) const MAX_ROUTE_SUBSCRIBERS: usize = 65_536;

/// The newest table; `None`: there is no such service.
pub type NewestTable = Option<Arc<Routes>>;

/// Tables of followed services.
pub struct RouteHub {
    lease_liveness: Arc<dyn LeaseLiveness>,
    /// The followers, grouped by what they are told.
    pub audiences: RouteAudiences,
    pub(super) initial_liveness_wait: Duration,
    inner: Mutex<RouteHubState>,
    /// Notified when a follower joins.
    subscriber_joined: Notify,
    /// Number of the newest change of what the leader says.
    fitness_sequence: watch::Sender<u64>,
    /// Told whenever the set of declared services may have changed.
    declarations_changed: watch::Sender<()>,
}

#[derive(Default)]
struct RouteHubState {
    tables: HashMap<ServiceName, WatchedRouteTable>,
    /// The followed names that can be those of partitions.
    partitions: BTreeSet<ServiceName>,
    fitness_table: FitnessTable,
    undeclared: UndeclaredFitnessRows,
    /// While this node leads.
    evaluators: HashMap<ServiceName, HashMap<InstanceName, FitnessTracker>>,
    closed: bool,
    /// Followers of all services: counted by each look at belief, and upwards in between.
    subscriber_count: usize,
}

/// How many followed services have which write route.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteRouteCounts {
    /// An instance takes writes.
    pub open: u64,
    /// No instance takes writes.
    pub closed: u64,
    /// This node cannot say, and does not take back what it said before.
    pub held: u64,
}

/// The service whose routes a change may change.
fn affected_service(change: &RowChange) -> Option<&ServiceName> {
    match change {
        RowChange::Service(name, _)
        | RowChange::Role(name, _)
        | RowChange::Operation(name, _, _) => Some(name),
        _ => None,
    }
}

impl RouteHub {
    /// A hub without followers.
    pub fn new(lease_liveness: Arc<dyn LeaseLiveness>) -> Self {
        let (inner, subscriber_joined) = (Mutex::default(), Notify::new());
        let fitness_sequence = watch::Sender::new(0);
        let declarations_changed = watch::Sender::new(());
        let (audiences, initial_liveness_wait) = (RouteAudiences::default(), INITIAL_LIVENESS_WAIT);
        Self {
            lease_liveness,
            audiences,
            initial_liveness_wait,
            inner,
            subscriber_joined,
            fitness_sequence,
            declarations_changed,
        }
    }

    /// Follows the routes of `service`, from those of `state` on.
    ///
    /// # Errors
    /// UNAVAILABLE while the node stops, RESOURCE_EXHAUSTED for too many followers.
    pub fn subscribe(
        &self,
        state: &ReplicatedState,
        service: &ServiceName,
    ) -> Result<watch::Receiver<NewestTable>, Status> {
        let mut inner = self.inner.lock();
        if inner.closed {
            let why = "this coordinator is stopping";
            return Err(unavailable(rule::NOT_READY, why, crate::error_status::RETRY_AFTER));
        }
        if inner.subscriber_count >= MAX_ROUTE_SUBSCRIBERS {
            let text = format!(
                "this coordinator has reached its limit of {MAX_ROUTE_SUBSCRIBERS} route watchers"
            );
            return Err(quota("max_followers", text));
        }
        inner.subscriber_count += 1;
        if service.as_str().contains('/') {
            inner.partitions.insert(service.clone());
        }
        let RouteHubState { tables, fitness_table, .. } = &mut *inner;
        // A table that is here is as new as the state, even if its last follower has gone.
        let it = tables.entry(service.clone()).or_insert_with(|| {
            let mut it = WatchedRouteTable::of(state, service);
            it.lease_unknown_until = Some(Instant::now() + self.initial_liveness_wait);
            it.rebuild(service, fitness_table, self.lease_liveness.as_ref());
            it
        });
        let receiver = it.sender.subscribe();
        drop(inner);
        self.subscriber_joined.notify_one();
        Ok(receiver)
    }

    /// The routes of `service` as of `state`.
    pub fn resolve(&self, state: &ReplicatedState, service: &ServiceName) -> NewestTable {
        let inner = self.inner.lock();
        let mut it = WatchedRouteTable::of(state, service);
        it.rebuild(service, &inner.fitness_table, self.lease_liveness.as_ref());
        it.sender.borrow().clone()
    }

    /// The table of a followed service, with what is believed at this very moment. It is for
    /// callers that ask again and again and do not wait for changes. `None`: the service is not
    /// followed, or the node stops.
    pub fn current(&self, service: &ServiceName) -> Option<NewestTable> {
        let mut inner = self.inner.lock();
        let RouteHubState { tables, fitness_table, .. } = &mut *inner;
        let it = tables.get_mut(service)?;
        it.rebuild_if_stale(service, fitness_table, self.lease_liveness.as_ref());
        Some(it.sender.borrow().clone())
    }

    /// Told whenever the set of declared services may have changed.
    pub fn watch_declarations(&self) -> watch::Receiver<()> {
        self.declarations_changed.subscribe()
    }

    /// An entry was applied; `state` is the state after it, and the clocks have heard of it.
    pub fn applied(&self, state: &ReplicatedState, applied: &AppliedEntry) {
        if applied.changes.contains(&RowChange::Incarnation) {
            return self.installed(state);
        }
        let mut inner = self.inner.lock();
        for change in &applied.changes {
            if let RowChange::Service(name, row) = change {
                inner.apply_declaration(name, row.as_deref());
                self.declarations_changed.send_replace(());
            }
        }
        // Each table is made once, when the whole entry is in: no follower must see half of it.
        let mut names: BTreeSet<_> =
            applied.changes.iter().filter_map(affected_service).cloned().collect();
        let RouteHubState { tables, fitness_table, partitions, .. } = &mut *inner;
        if !state.pairs_touched(&applied.changes).is_empty() {
            // A name may be followed before its partition is declared, and after that is gone.
            names.extend(partitions.iter().cloned());
        }
        for name in &names {
            if let Some(it) = tables.get_mut(name) {
                it.apply(state, name, &applied.changes);
                it.rebuild(name, fitness_table, self.lease_liveness.as_ref());
            }
        }
    }

    /// The whole state was replaced.
    pub fn installed(&self, state: &ReplicatedState) {
        self.declarations_changed.send_replace(());
        let mut inner = self.inner.lock();
        for name in inner.fitness_table.services().into_iter().chain(inner.undeclared.services()) {
            inner.apply_declaration(&name, state.services().get(&name).map(AsRef::as_ref));
        }
        let RouteHubState { tables, fitness_table, .. } = &mut *inner;
        for (name, it) in tables {
            it.reload_rows(state, name);
            it.rebuild(name, fitness_table, self.lease_liveness.as_ref());
        }
    }

    /// Judges what an agent's report means for routes, on the leader. `head`: where the WAL of the
    /// primary ended at the primary's last report.
    pub fn evaluate_fitness(
        &self,
        (service, instance): (&ServiceName, &InstanceName),
        fact: Option<&InstanceFact>,
        head: Option<Lsn>,
        now: ClockReading,
    ) {
        let mut inner = self.inner.lock();
        inner.fitness_table.start_settling();
        let RouteHubState { fitness_table, evaluators, .. } = &mut *inner;
        let evaluators = evaluators.entry(service.clone()).or_default();
        let known = || fitness_table.for_instance(service, instance).cloned();
        let judge =
            evaluators.entry(instance.clone()).or_insert_with(|| FitnessTracker::resume(known()));
        if let (true, Some(fitness)) = (judge.update(fact, head, now), judge.fitness().cloned())
            && inner.fitness_table.set((service.clone(), instance.clone(), fitness))
        {
            self.publish_fitness_change(&mut inner, [service]);
        }
    }

    /// This node leads, or hears the leader: from now on silence means something.
    pub fn start_settling(&self) {
        self.inner.lock().fitness_table.start_settling();
    }

    /// Takes what the leader, another node, says of instances.
    pub fn apply_leader_fitness(&self, state: &ReplicatedState, rows: Vec<FitnessRow>) {
        let mut inner = self.inner.lock();
        inner.fitness_table.start_settling();
        inner.evaluators.clear();
        let mut changed = BTreeSet::new();
        for row in rows {
            let service = row.0.clone();
            if !is_declared(state.services().get(&service).map(AsRef::as_ref), &row.1) {
                // This node may only be late.
                inner.undeclared.keep(row);
            } else if inner.fitness_table.set(row) {
                changed.insert(service);
            }
        }
        // The tables are made when all rows are in: no follower must see only some of the standbys.
        if !changed.is_empty() {
            self.publish_fitness_change(&mut inner, &changed);
        }
    }

    /// What is said of instances of these services has changed: makes their tables anew.
    fn publish_fitness_change<'a>(
        &self,
        inner: &mut RouteHubState,
        services: impl IntoIterator<Item = &'a ServiceName>,
    ) {
        self.fitness_sequence.send_replace(inner.fitness_table.last_sequence());
        let RouteHubState { tables, fitness_table, partitions, .. } = inner;
        for service in services {
            if let Some(it) = tables.get_mut(service) {
                it.rebuild(service, fitness_table, self.lease_liveness.as_ref());
            }
            for name in partitions.iter() {
                if let Some(it) = tables.get_mut(name).filter(|it| it.has_site(service)) {
                    it.rebuild(name, fitness_table, self.lease_liveness.as_ref());
                }
            }
        }
    }

    #[cfg(test)]
    pub(super) fn early(&self) -> usize {
        self.inner.lock().undeclared.count()
    }

    #[cfg(test)]
    pub(super) fn settle_after(&self, settle: Duration) {
        self.inner.lock().fitness_table.settle_time = settle;
    }

    /// Up to `most` rows of what was said after change `after`, and the number to go on from.
    pub fn fitness_changes_since(&self, after: u64, most: usize) -> (Vec<FitnessRow>, u64) {
        self.inner.lock().fitness_table.changes_since(after, most)
    }

    /// Number of the newest change of what is said.
    pub fn watch_fitness(&self) -> watch::Receiver<u64> {
        self.fitness_sequence.subscribe()
    }

    /// Looks at belief for as long as the node runs, because belief begins and ends by the clock
    /// alone.
    pub async fn sweep_forever(self: Arc<Self>) {
        loop {
            if self.sweep() {
                tokio::time::sleep(SWEEP_INTERVAL).await;
            } else {
                self.subscriber_joined.notified().await;
            }
        }
    }

    /// Looks at belief once. Returns whether any service is followed.
    pub(super) fn sweep(&self) -> bool {
        let mut inner = self.inner.lock();
        let settles = inner.fitness_table.take_just_settled();
        let RouteHubState { tables, fitness_table, subscriber_count, partitions, .. } = &mut *inner;
        tables.retain(|_, it| it.sender.receiver_count() > 0);
        partitions.retain(|name| tables.contains_key(name));
        *subscriber_count = tables.values().map(|it| it.sender.receiver_count()).sum();
        for (name, it) in tables.iter_mut() {
            if settles {
                it.rebuild(name, fitness_table, self.lease_liveness.as_ref());
            }
            it.rebuild_if_stale(name, fitness_table, self.lease_liveness.as_ref());
        }
        !tables.is_empty()
    }

    /// How long ago the table of a followed service last changed.
    pub fn changed_ago(&self, service: &ServiceName) -> Option<Duration> {
        Some(self.inner.lock().tables.get(service)?.changed.elapsed())
    }

    /// How many followed services take writes.
    pub fn write_route_counts(&self) -> WriteRouteCounts {
        let mut count = WriteRouteCounts::default();
        for it in self.inner.lock().tables.values() {
            match it.sender.borrow().as_deref().map(|table| &table.write) {
                Some(WriteRoute::To(_)) => count.open += 1,
                Some(WriteRoute::Nobody(NoWriteRouteReason::Unproven { keeps_route: true })) => {
                    count.held += 1
                }
                Some(WriteRoute::Nobody(_)) => count.closed += 1,
                // There is no such service.
                None => {}
            }
        }
        count
    }

    /// The node stops: every follower is told by the end of its table.
    pub fn close(&self) {
        let mut inner = self.inner.lock();
        inner.closed = true;
        inner.tables.clear();
    }
}

fn is_declared(service: Option<&DeclaredService>, instance: &InstanceName) -> bool {
    service.is_some_and(|row| row.spec.instances.iter().any(|one| one.name == *instance))
}

impl RouteHubState {
    /// A service was declared or changed; `None`: it was removed.
    fn apply_declaration(&mut self, name: &ServiceName, service: Option<&DeclaredService>) {
        for row in
            self.fitness_table.retain_instances(name, |instance| is_declared(service, instance))
        {
            // The declaration that lacks the instance may be older than what the leader said of it.
            self.undeclared.keep(row);
        }
        for row in self.undeclared.take(name, |instance| is_declared(service, instance)) {
            self.fitness_table.set(row);
        }
        if let Some(judges) = self.evaluators.get_mut(name) {
            judges.retain(|instance, _| is_declared(service, instance));
        }
    }
}
