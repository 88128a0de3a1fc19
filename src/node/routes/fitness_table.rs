//! Stores the leader's latest assessment of each instance as a route target (its *fitness*).
//! Changes are numbered, so that other coordinators can fetch them incrementally.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use regent_core::id::{InstanceName, ServiceName};
use regent_core::route::fitness::ReadFitness;
use regent_core::route::table::ReadFitnessByInstance;
use tokio::time::Instant;

/// Time after which a coordinator that leads, or is connected to the leader, knows the fitness of
/// every reporting instance. It spans several agent report intervals.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// Maximum number of rows kept for instances that are not yet declared here.
const MAX_UNDECLARED_ROWS: usize = 1_024;

/// The fitness of one instance as a route target.
pub type FitnessRow = (ServiceName, InstanceName, ReadFitness);

/// The fitness of all instances as route targets, by service.
#[derive(Debug)]
pub struct FitnessTable {
    rows: HashMap<ServiceName, ReadFitnessByInstance>,
    /// Row keys by the sequence number of their last change. `sequence_by_key` is the reverse
    /// index.
    order: BTreeMap<u64, (ServiceName, InstanceName)>,
    sequence_by_key: HashMap<(ServiceName, InstanceName), u64>,
    last_sequence: u64,
    pub(super) settle_time: Duration,
    /// Time at which this coordinator began to receive fitness updates.
    since: Option<Instant>,
    /// True once [`Self::take_just_settled`] has reported the end of the settling time.
    settled: bool,
}

/// Fitness rows for instances that are not declared in this coordinator's applied state. The newest
/// are kept, because this coordinator may be lagging and the leader sends each change only once.
#[derive(Debug, Default)]
pub struct UndeclaredFitnessRows(VecDeque<FitnessRow>);

impl UndeclaredFitnessRows {
    /// Stores a row for an undeclared instance, and evicts the oldest row if the buffer is full.
    pub fn keep(&mut self, row: FitnessRow) {
        self.0.retain(|kept| (&kept.0, &kept.1) != (&row.0, &row.1));
        if self.0.len() == MAX_UNDECLARED_ROWS {
            self.0.pop_front();
        }
        self.0.push_back(row);
    }

    #[cfg(test)]
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns the service of each buffered row.
    pub fn services(&self) -> Vec<ServiceName> {
        self.0.iter().map(|row| row.0.clone()).collect()
    }

    /// Removes and returns the rows of `service` whose instances are now declared.
    pub fn take_declared(
        &mut self,
        service: &ServiceName,
        now: impl Fn(&InstanceName) -> bool,
    ) -> Vec<FitnessRow> {
        let is_now = |row: &FitnessRow| row.0 == *service && now(&row.1);
        if !self.0.iter().any(is_now) {
            return Vec::new();
        }
        let (taken, kept) = std::mem::take(&mut self.0).into_iter().partition(is_now);
        self.0 = kept;
        Vec::from(taken)
    }
}

impl Default for FitnessTable {
    fn default() -> Self {
        let (rows, order, sequence_by_key) = Default::default();
        Self {
            rows,
            order,
            sequence_by_key,
            last_sequence: 0,
            settle_time: SETTLE_TIME,
            since: None,
            settled: false,
        }
    }
}

impl FitnessTable {
    /// Starts the settling time, unless it has already started. Called when this coordinator leads
    /// or connects to the leader.
    pub fn start_settling(&mut self) {
        self.since.get_or_insert_with(Instant::now);
    }

    /// True once updates have been received for long enough that an instance without a row must be
    /// unresponsive. Until then, read routes may be unknown.
    pub fn is_settled(&self) -> bool {
        self.settled || self.since.is_some_and(|since| since.elapsed() >= self.settle_time)
    }

    /// Returns true once, on the first call after the settling time has passed.
    pub fn take_just_settled(&mut self) -> bool {
        self.is_settled() && !std::mem::replace(&mut self.settled, true)
    }

    /// Returns the fitness of each instance of a service.
    pub fn for_service(&self, service: &ServiceName) -> Option<&ReadFitnessByInstance> {
        self.rows.get(service)
    }

    /// Returns the fitness of one instance.
    pub fn for_instance(
        &self,
        service: &ServiceName,
        instance: &InstanceName,
    ) -> Option<&ReadFitness> {
        self.rows.get(service)?.get(instance)
    }

    /// Returns the sequence number of the newest change.
    pub fn last_sequence(&self) -> u64 {
        self.last_sequence
    }

    /// Stores a row. Returns true if it differs from the stored one.
    pub fn set(&mut self, (service, instance, fitness): FitnessRow) -> bool {
        let rows = self.rows.entry(service.clone()).or_default();
        if rows.get(&instance) == Some(&fitness) {
            return false;
        }
        rows.insert(instance.clone(), fitness);
        self.last_sequence += 1;
        let key = (service, instance);
        if let Some(place) = self.sequence_by_key.insert(key.clone(), self.last_sequence) {
            self.order.remove(&place);
        }
        self.order.insert(self.last_sequence, key);
        true
    }

    /// Keeps the service's rows for which `should_keep` is true, and returns the removed rows.
    pub fn retain_instances(
        &mut self,
        service: &ServiceName,
        should_keep: impl Fn(&InstanceName) -> bool,
    ) -> Vec<FitnessRow> {
        let Some(rows) = self.rows.get_mut(service) else { return Vec::new() };
        let gone: Vec<InstanceName> =
            rows.keys().filter(|name| !should_keep(name)).cloned().collect();
        let mut taken = Vec::new();
        for instance in gone {
            let fitness = rows.remove(&instance);
            if let Some(place) = self.sequence_by_key.remove(&(service.clone(), instance.clone())) {
                self.order.remove(&place);
            }
            taken.extend(fitness.map(|fitness| (service.clone(), instance, fitness)));
        }
        if rows.is_empty() {
            self.rows.remove(service);
        }
        taken
    }

    /// Returns up to `most` rows that changed after sequence number `after`, and the number to
    /// continue from.
    pub fn changes_since(&self, after: u64, most: usize) -> (Vec<FitnessRow>, u64) {
        let mut at = after;
        let changed = self.order.range(after + 1..).take(most).filter_map(|(number, key)| {
            at = *number;
            let fitness = self.for_instance(&key.0, &key.1)?.clone();
            Some((key.0.clone(), key.1.clone(), fitness))
        });
        (changed.collect(), at)
    }

    /// Returns the services that have rows.
    pub fn services(&self) -> Vec<ServiceName> {
        self.rows.keys().cloned().collect()
    }
}
