//! The services that the leader looks at next: those whose rows have changed, those with news of an agent,
//! and those whose rest is over. A look at one service costs the same in a fleet of any size.

use std::collections::{BTreeMap, BTreeSet};

use super::verdict::PrimaryVerdict;
use super::{LeaderView, RoleDecider, ServiceMemory, idle};
use crate::effect::{AppliedEntry, RowChange};
use crate::id::ServiceName;
use crate::time::{ClockReading, Micros};

/// A node that does not lead takes no note, so this bounds what it collects.
const MAX_CHANGED_SERVICES: usize = 4_096;

/// So many services may wait without a doubt before the leader looks at them less often.
const WAITING_SERVICES_THRESHOLD: u64 = 40;
/// With more, as after the loss of a node, each one adds this to the time between their looks.
const DELAY_PER_WAITING_SERVICE: Micros = Micros(1_000);

/// The services whose rows have changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ChangedServices {
    /// Any may have.
    #[default]
    All,
    /// Only these.
    Only(BTreeSet<ServiceName>),
}

impl ChangedServices {
    /// An entry was applied.
    pub fn record_changes(&mut self, applied: &AppliedEntry) {
        for change in &applied.changes {
            let Self::Only(names) = self else { return };
            match change.service() {
                Some(name) if names.len() < MAX_CHANGED_SERVICES => _ = names.insert(name.clone()),
                None if !matches!(change, RowChange::Cluster | RowChange::Incarnation) => {}
                _ => *self = Self::All,
            }
        }
    }

    /// Returns the services, and begins again with none.
    #[must_use]
    pub fn take(&mut self) -> Self {
        std::mem::replace(self, Self::Only(BTreeSet::new()))
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct ReconcileQueue {
    /// Each service that is led, by the boot time of its next look.
    schedule: BTreeSet<(u64, ServiceName)>,
    /// The count of news at the last look.
    last_report_counter: u64,
    verdict_counts: BTreeMap<PrimaryVerdict, u64>,
    /// How many services have [`Memory::only_waits`].
    waiting_count: u64,
}

impl ReconcileQueue {
    /// Whether so many services wait that the nodes are the likely cause (Q8).
    pub(super) fn is_overloaded(&self) -> bool {
        self.waiting_count > WAITING_SERVICES_THRESHOLD
    }
}

impl RoleDecider {
    /// The time until the next look is due, unless rows or facts change.
    pub fn time_to_next_pass(&self, now: ClockReading) -> Micros {
        let first = self.queue.schedule.first().map_or(0, |(due_us, _)| *due_us);
        Micros(first.saturating_sub(now.boottime_us))
    }

    /// What the last look found of each primary.
    pub fn verdicts(&self) -> impl Iterator<Item = PrimaryVerdict> + '_ {
        self.services.values().filter_map(|memory| memory.last_verdict)
    }

    /// How many primaries have each verdict.
    pub fn verdict_counts(&self) -> impl Iterator<Item = (PrimaryVerdict, u64)> + '_ {
        self.queue
            .verdict_counts
            .iter()
            .map(|(verdict, count)| (*verdict, *count))
            .filter(|it| it.1 > 0)
    }

    pub(super) fn due_services(
        &mut self,
        view: &LeaderView<'_>,
        touched: ChangedServices,
    ) -> BTreeSet<ServiceName> {
        let mut due = match touched {
            ChangedServices::All => {
                view.state.roles().keys().chain(self.services.keys()).cloned().collect()
            }
            ChangedServices::Only(names) => names,
        };
        let news =
            std::mem::replace(&mut self.queue.last_report_counter, view.facts.change_count());
        due.extend(view.facts.services_changed_since(news).cloned());
        let over =
            self.queue.schedule.iter().take_while(|(due_us, _)| *due_us <= view.now.boottime_us);
        due.extend(over.map(|(_, name)| name.clone()));
        due
    }

    pub(super) fn dequeue(&mut self, name: &ServiceName) -> Box<ServiceMemory> {
        let Some((name, memory)) = self.services.remove_entry(name) else { return Box::default() };
        self.queue.schedule.remove(&(memory.due_us, name));
        self.queue.waiting_count -= u64::from(memory.is_only_waiting);
        if let Some(count) =
            memory.last_verdict.and_then(|found| self.queue.verdict_counts.get_mut(&found))
        {
            *count -= 1;
        }
        memory
    }

    /// Without the time of a look, the service waits for a change of its rows.
    pub(super) fn requeue(
        &mut self,
        name: ServiceName,
        mut memory: Box<ServiceMemory>,
        reconciled_at: Option<ClockReading>,
    ) {
        self.queue.waiting_count += u64::from(memory.is_only_waiting);
        if let Some(now) = reconciled_at {
            let crowd = self.queue.waiting_count.saturating_sub(WAITING_SERVICES_THRESHOLD)
                * u64::from(memory.is_only_waiting);
            let wait = Micros(crowd * DELAY_PER_WAITING_SERVICE.0)
                .min(idle::MAX_IDLE_PERIOD_WITH_IDLE_AGENTS);
            memory.due_us =
                now.boottime_us + memory.idle_period.map_or(wait, |rest| rest.remaining(now)).0;
            self.queue.schedule.insert((memory.due_us, name.clone()));
        }
        if let Some(found) = memory.last_verdict {
            *self.queue.verdict_counts.entry(found).or_default() += 1;
        }
        self.services.insert(name, memory);
    }
}
