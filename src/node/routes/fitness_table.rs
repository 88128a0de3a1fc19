//! What the leader said last of each instance as a target of routes, in the order of its changes.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use regent_core::id::{InstanceName, ServiceName};
use regent_core::route::fitness::ReadFitness;
use regent_core::route::table::FitnessByInstance;
use tokio::time::Instant;

/// After this long, a node that leads or hears the leader has heard of every instance that reports.
/// The time is some intervals of an agent's reports.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// Rows that are kept for instances that are not declared yet.
const MAX_UNDECLARED_ROWS: usize = 1_024;

/// What is said of one instance.
pub type FitnessRow = (ServiceName, InstanceName, ReadFitness);

/// The rows of all services.
#[derive(Debug)]
pub struct FitnessTable {
    rows: HashMap<ServiceName, FitnessByInstance>,
    /// The rows by the number of their last change; `places` has the numbers by row.
    order: BTreeMap<u64, (ServiceName, InstanceName)>,
    sequence_by_key: HashMap<(ServiceName, InstanceName), u64>,
    last_sequence: u64,
    pub(super) settle_time: Duration,
    /// When this node began to listen.
    since: Option<Instant>,
    /// Whether [`Self::settles`] has told that it has listened for long enough.
    settled: bool,
}

/// What the leader said of instances that are not declared, as far as this node has applied the
/// log. This node may be late, and the leader says nothing twice. Only the newest rows are kept.
#[derive(Debug, Default)]
pub struct UndeclaredFitnessRows(VecDeque<FitnessRow>);

impl UndeclaredFitnessRows {
    /// The leader said this of an instance that is not declared here.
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

    /// Services of which something is kept.
    pub fn services(&self) -> Vec<ServiceName> {
        self.0.iter().map(|row| row.0.clone()).collect()
    }

    /// Takes out the rows of a service whose instances are declared now.
    pub fn take(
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
    /// This node leads, or hears the leader. It listens from the first such moment on.
    pub fn start_settling(&mut self) {
        self.since.get_or_insert_with(Instant::now);
    }

    /// Whether this node has listened for long enough: an instance that it has not heard of by now
    /// is silent. Until then reads may be unknown.
    pub fn is_settled(&self) -> bool {
        self.settled || self.since.is_some_and(|since| since.elapsed() >= self.settle_time)
    }

    /// Whether this node has settled since the last call.
    pub fn take_just_settled(&mut self) -> bool {
        self.is_settled() && !std::mem::replace(&mut self.settled, true)
    }

    /// The rows of one service.
    pub fn for_service(&self, service: &ServiceName) -> Option<&FitnessByInstance> {
        self.rows.get(service)
    }

    /// The row of one instance.
    pub fn for_instance(
        &self,
        service: &ServiceName,
        instance: &InstanceName,
    ) -> Option<&ReadFitness> {
        self.rows.get(service)?.get(instance)
    }

    /// Number of the newest change.
    pub fn last_sequence(&self) -> u64 {
        self.last_sequence
    }

    /// Takes a row. Returns whether it says something new.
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

    /// Keeps only what `wanted` wants of a service, and gives back the rest.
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

    /// Up to `most` rows that changed after change `after`, and the number to go on from.
    pub fn changes_since(&self, after: u64, most: usize) -> (Vec<FitnessRow>, u64) {
        let mut at = after;
        let changed = self.order.range(after + 1..).take(most).filter_map(|(number, key)| {
            at = *number;
            let fitness = self.for_instance(&key.0, &key.1)?.clone();
            Some((key.0.clone(), key.1.clone(), fitness))
        });
        (changed.collect(), at)
    }

    /// Services of which something is known.
    pub fn services(&self) -> Vec<ServiceName> {
        self.rows.keys().cloned().collect()
    }
}
