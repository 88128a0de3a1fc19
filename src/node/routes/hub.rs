//! Holds the route tables of all services that are watched through this coordinator. A table is
//! rebuilt when the replicated state, an instance's fitness as a route target, or the liveness of
//! the primary's lease changes.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_core::decide::facts::InstanceReportState;
use regent_core::effect::{AppliedEntry, RowChange};
use regent_core::id::{InstanceName, ServiceName};
use regent_core::role::Lsn;
use regent_core::route::fitness::ReadFitnessTracker;
use regent_core::route::table::{NoWriteRouteReason, Routes, WriteRoute};
use regent_core::state::ReplicatedState;
use regent_core::state::service::DeclaredService;
use regent_core::time::ClockReading;
use regent_rpc::convert::status::{quota_exceeded, rule, unavailable};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tonic::Status;

use super::encoded::RouteSubscriberGroups;
use super::fitness_table::{FitnessRow, FitnessTable, UndeclaredFitnessRows};
use super::followed::WatchedRouteTable;
use crate::watch::LeaseLiveness;

/// Interval between checks of lease liveness. A table may advertise a primary for this long after
/// its lease stops counting as live.
const SWEEP_INTERVAL: Duration = Duration::from_millis(20);
/// Time allowed for this coordinator to first see a lease as live, which takes at most two renewal
/// intervals.
pub const INITIAL_LIVENESS_WAIT: Duration = Duration::from_secs(1);
/// Maximum number of route subscribers on one coordinator.
pub(super) const MAX_ROUTE_SUBSCRIBERS: usize = 65_536;

/// The newest route table, or `None` if the service does not exist.
pub type NewestRouteTable = Option<Arc<Routes>>;

/// Builds and publishes the route tables of the watched services.
pub struct RouteHub {
    lease_liveness: Arc<dyn LeaseLiveness>,
    /// Subscribers, grouped so that those who receive the same table share its encoding.
    pub audiences: RouteSubscriberGroups,
    pub(super) initial_liveness_wait: Duration,
    inner: Mutex<RouteHubState>,
    /// Notified when a subscriber joins.
    subscriber_joined: Notify,
    /// Sequence number of the newest change in instance fitness.
    fitness_sequence: watch::Sender<u64>,
    /// Signalled whenever the set of declared services may have changed.
    declarations_changed: watch::Sender<()>,
}

#[derive(Default)]
struct RouteHubState {
    tables: HashMap<ServiceName, WatchedRouteTable>,
    /// The watched names that may refer to partitions.
    partitions: BTreeSet<ServiceName>,
    fitness_table: FitnessTable,
    undeclared: UndeclaredFitnessRows,
    /// Per-instance fitness evaluators, used only while this coordinator leads.
    evaluators: HashMap<ServiceName, HashMap<InstanceName, ReadFitnessTracker>>,
    closed: bool,
    /// Number of subscribers. Each subscription increments it, and each sweep recounts it.
    subscriber_count: usize,
}

/// Numbers of watched services by the state of their write route.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServicesByWriteRouteState {
    /// Services whose write route points to an instance.
    pub open: u64,
    /// Services without a write route.
    pub closed: u64,
    /// Services whose primary this coordinator cannot confirm, so routers keep the last route.
    pub held: u64,
}

/// Returns the service whose routes `change` may affect.
fn affected_service(change: &RowChange) -> Option<&ServiceName> {
    match change {
        RowChange::Service(name, _)
        | RowChange::Role(name, _)
        | RowChange::Operation(name, _, _) => Some(name),
        _ => None,
    }
}

impl RouteHub {
    pub fn new(lease_liveness: Arc<dyn LeaseLiveness>) -> Self {
        let (inner, subscriber_joined) = (Mutex::default(), Notify::new());
        let fitness_sequence = watch::Sender::new(0);
        let declarations_changed = watch::Sender::new(());
        let (audiences, initial_liveness_wait) =
            (RouteSubscriberGroups::default(), INITIAL_LIVENESS_WAIT);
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

    /// Subscribes to the routes of `service`, starting with those in `state`.
    ///
    /// # Errors
    /// Returns UNAVAILABLE while the coordinator stops, and RESOURCE_EXHAUSTED if there are too
    /// many subscribers.
    pub fn subscribe(
        &self,
        state: &ReplicatedState,
        service: &ServiceName,
    ) -> Result<watch::Receiver<NewestRouteTable>, Status> {
        let mut inner = self.inner.lock();
        if inner.closed {
            let why = "this coordinator is stopping";
            return Err(unavailable(
                rule::NOT_READY,
                why,
                crate::raft_log::error_status::RETRY_AFTER,
            ));
        }
        if inner.subscriber_count >= MAX_ROUTE_SUBSCRIBERS {
            let text = format!(
                "this coordinator has reached its limit of {MAX_ROUTE_SUBSCRIBERS} route watchers"
            );
            return Err(quota_exceeded("max_followers", text));
        }
        inner.subscriber_count += 1;
        if service.as_str().contains('/') {
            inner.partitions.insert(service.clone());
        }
        let RouteHubState { tables, fitness_table, .. } = &mut *inner;
        // An existing table is always current, even if its last subscriber has gone.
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
    pub fn resolve(&self, state: &ReplicatedState, service: &ServiceName) -> NewestRouteTable {
        let inner = self.inner.lock();
        let mut it = WatchedRouteTable::of(state, service);
        it.rebuild(service, &inner.fitness_table, self.lease_liveness.as_ref());
        it.sender.borrow().clone()
    }

    /// Returns a watched service's table after checking lease liveness right now, for callers that
    /// poll. Returns `None` if the service is not watched or the coordinator is stopping.
    pub fn current_table(&self, service: &ServiceName) -> Option<NewestRouteTable> {
        let mut inner = self.inner.lock();
        let RouteHubState { tables, fitness_table, .. } = &mut *inner;
        let it = tables.get_mut(service)?;
        it.rebuild_if_stale(service, fitness_table, self.lease_liveness.as_ref());
        Some(it.sender.borrow().clone())
    }

    /// Returns a receiver that is signalled whenever the set of declared services may have changed.
    pub fn watch_declarations(&self) -> watch::Receiver<()> {
        self.declarations_changed.subscribe()
    }

    /// Updates the tables after an applied entry. `state` and the lease clocks must already include
    /// the entry.
    pub fn on_applied(&self, state: &ReplicatedState, applied: &AppliedEntry) {
        if applied.changes.contains(&RowChange::Incarnation) {
            return self.on_state_replaced(state);
        }
        let mut inner = self.inner.lock();
        for change in &applied.changes {
            if let RowChange::Service(name, row) = change {
                inner.apply_declaration(name, row.as_deref());
                self.declarations_changed.send_replace(());
            }
        }
        // Rebuild each table once, after all changes of the entry, so that no subscriber sees half
        // of an entry.
        let mut names: BTreeSet<_> =
            applied.changes.iter().filter_map(affected_service).cloned().collect();
        let RouteHubState { tables, fitness_table, partitions, .. } = &mut *inner;
        if !state.pairs_affected_by(&applied.changes).is_empty() {
            // A name may be watched before its partition is declared, and after it is deleted.
            names.extend(partitions.iter().cloned());
        }
        for name in &names {
            if let Some(it) = tables.get_mut(name) {
                it.apply(state, name, &applied.changes);
                it.rebuild(name, fitness_table, self.lease_liveness.as_ref());
            }
        }
    }

    /// Rebuilds all tables after the whole state was replaced.
    pub fn on_state_replaced(&self, state: &ReplicatedState) {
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

    /// On the leader, updates an instance's fitness as a route target from its agent's report.
    /// `head` is the WAL end position that the primary last reported.
    pub fn evaluate_fitness(
        &self,
        (service, instance): (&ServiceName, &InstanceName),
        fact: Option<&InstanceReportState>,
        head: Option<Lsn>,
        now: ClockReading,
    ) {
        let mut inner = self.inner.lock();
        inner.fitness_table.start_settling();
        let RouteHubState { fitness_table, evaluators, .. } = &mut *inner;
        let evaluators = evaluators.entry(service.clone()).or_default();
        let known = || fitness_table.for_instance(service, instance).cloned();
        let judge = evaluators
            .entry(instance.clone())
            .or_insert_with(|| ReadFitnessTracker::resume(known()));
        if let (true, Some(fitness)) = (judge.update(fact, head, now), judge.fitness().cloned())
            && inner.fitness_table.set((service.clone(), instance.clone(), fitness))
        {
            self.publish_fitness_change(&mut inner, [service]);
        }
    }

    /// Records that this coordinator now receives fitness updates, so that missing ones will soon
    /// indicate an unresponsive instance.
    pub fn start_fitness_settling(&self) {
        self.inner.lock().fitness_table.start_settling();
    }

    /// Applies fitness rows received from the Raft leader.
    pub fn apply_leader_fitness(&self, state: &ReplicatedState, rows: Vec<FitnessRow>) {
        let mut inner = self.inner.lock();
        inner.fitness_table.start_settling();
        inner.evaluators.clear();
        let mut changed = BTreeSet::new();
        for row in rows {
            let service = row.0.clone();
            if !is_declared(state.services().get(&service).map(AsRef::as_ref), &row.1) {
                // This coordinator may simply not have applied the declaration yet.
                inner.undeclared.keep(row);
            } else if inner.fitness_table.set(row) {
                changed.insert(service);
            }
        }
        // Rebuild after all rows are stored, so that no subscriber sees only some of the standbys.
        if !changed.is_empty() {
            self.publish_fitness_change(&mut inner, &changed);
        }
    }

    /// Rebuilds the tables of services whose instances' fitness has changed.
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

    /// Returns up to `most` fitness rows that changed after sequence number `after`, and the number
    /// to continue from.
    pub fn fitness_changes_since(&self, after: u64, most: usize) -> (Vec<FitnessRow>, u64) {
        self.inner.lock().fitness_table.changes_since(after, most)
    }

    /// Subscribes to the sequence number of the newest fitness change.
    pub fn watch_fitness(&self) -> watch::Receiver<u64> {
        self.fitness_sequence.subscribe()
    }

    /// Checks lease liveness periodically until the coordinator stops, because liveness changes
    /// with time alone.
    pub async fn check_lease_liveness_forever(self: Arc<Self>) {
        loop {
            if self.sweep() {
                tokio::time::sleep(SWEEP_INTERVAL).await;
            } else {
                self.subscriber_joined.notified().await;
            }
        }
    }

    /// Checks lease liveness once, and drops tables without subscribers. Returns true if any
    /// service is still watched.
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

    /// Returns the time since a watched service's table last changed.
    pub fn time_since_table_change(&self, service: &ServiceName) -> Option<Duration> {
        Some(self.inner.lock().tables.get(service)?.changed.elapsed())
    }

    /// Counts the watched services by the state of their write route.
    pub fn count_by_write_route_state(&self) -> ServicesByWriteRouteState {
        let mut count = ServicesByWriteRouteState::default();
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

    /// Closes all subscriptions, because the coordinator is stopping.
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
    /// Updates the fitness rows after a service was declared or changed, or removed if `service` is
    /// `None`.
    fn apply_declaration(&mut self, name: &ServiceName, service: Option<&DeclaredService>) {
        for row in
            self.fitness_table.retain_instances(name, |instance| is_declared(service, instance))
        {
            // Keep the row, because this declaration may be older than the leader's report on the
            // instance.
            self.undeclared.keep(row);
        }
        for row in self.undeclared.take_declared(name, |instance| is_declared(service, instance)) {
            self.fitness_table.set(row);
        }
        if let Some(judges) = self.evaluators.get_mut(name) {
            judges.retain(|instance, _| is_declared(service, instance));
        }
    }
}
