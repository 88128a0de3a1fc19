//! Schedules which services the Raft leader reconciles next.
//!
//! A service is due when its replicated state has changed, when one of its agents has reported
//! something new, or when its polling interval has passed. The leader therefore does not scan all
//! services, and reconciling one service costs the same in a fleet of any size.

use std::collections::{BTreeMap, BTreeSet};

use super::mass_failover::ActiveFailovers;
use super::verdict::PrimaryHealthVerdict;
use super::{LeaderView, RoleDecider, ServiceMemory, idle};
use crate::effect::{AppliedEntry, RowChange};
use crate::id::ServiceName;
use crate::time::{ClockReading, Micros};

/// Maximum number of changed services that are tracked by name, before all services count as
/// changed. This bounds memory on a Raft follower, which never consumes the set.
const MAX_CHANGED_SERVICES: usize = 4_096;

/// Number of services that may be waiting, with no sign that they need a failover, before the Raft
/// leader starts to reconcile them less often.
const WAITING_SERVICES_THRESHOLD: u64 = 40;
/// Each waiting service beyond `WAITING_SERVICES_THRESHOLD` adds this much to the polling interval
/// of the waiting services. Many services wait at once after the loss of a coordinator, for
/// example.
const DELAY_PER_WAITING_SERVICE: Micros = Micros(1_000);

/// The services whose replicated state has changed since they were last reconciled.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ChangedServices {
    /// Any service may have changed.
    #[default]
    All,
    /// Only the listed services have changed.
    Only(BTreeSet<ServiceName>),
}

impl ChangedServices {
    /// Adds the services that an applied Raft log entry has changed. A change to the cluster or its
    /// incarnation marks all services as changed.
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

    /// Returns the changed services, and resets the set to empty.
    #[must_use]
    pub fn take(&mut self) -> Self {
        std::mem::replace(self, Self::Only(BTreeSet::new()))
    }
}

/// Schedule of the services to reconcile, with running totals over their last results.
#[derive(Clone, Debug, Default)]
pub(super) struct ReconcileQueue {
    /// The services that the Raft leader manages, ordered by when their next reconcile pass is due,
    /// in microseconds since boot.
    schedule: BTreeSet<(u64, ServiceName)>,
    /// Value of the counter of new agent reports when the due services were last collected.
    last_report_counter: u64,
    /// Number of services whose primary has each health verdict.
    verdict_counts: BTreeMap<PrimaryHealthVerdict, u64>,
    /// Number of services that are not idle but show no sign of needing a failover (see
    /// `ServiceMemory::is_only_waiting`).
    waiting_count: u64,
    active_failovers: ActiveFailovers,
}

impl ReconcileQueue {
    pub(super) fn active_failovers(&self) -> &ActiveFailovers {
        &self.active_failovers
    }

    /// Returns true if so many services are waiting that slow coordinators are the likely cause.
    /// See the coordinator overload protection rule (Q8).
    pub(super) fn is_overloaded(&self) -> bool {
        self.waiting_count > WAITING_SERVICES_THRESHOLD
    }
}

impl RoleDecider {
    /// Returns the time until the next scheduled reconcile pass. A state change or a new agent
    /// report can make one due earlier.
    pub fn time_to_next_pass(&self, now: ClockReading) -> Micros {
        let first = self.queue.schedule.first().map_or(0, |(due_us, _)| *due_us);
        Micros(first.saturating_sub(now.boottime_us))
    }

    /// Returns the health verdict of each primary, as of its service's last reconcile pass.
    pub fn primary_verdicts(&self) -> impl Iterator<Item = PrimaryHealthVerdict> + '_ {
        self.services.values().filter_map(|memory| memory.last_verdict)
    }

    /// Returns the number of primaries with each health verdict, omitting verdicts that no primary
    /// has.
    pub fn primary_verdict_counts(&self) -> impl Iterator<Item = (PrimaryHealthVerdict, u64)> + '_ {
        self.queue
            .verdict_counts
            .iter()
            .map(|(verdict, count)| (*verdict, *count))
            .filter(|entry| entry.1 > 0)
    }

    /// Returns the services to reconcile now: those that have changed, those with new agent
    /// reports, and those whose scheduled time has come. The most important tier comes first, so
    /// that the other tiers already see its failovers when they decide whether to wait.
    pub(super) fn due_services(
        &mut self,
        view: &LeaderView<'_>,
        touched: ChangedServices,
    ) -> Vec<ServiceName> {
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
        let mut due = Vec::from_iter(due);
        due.sort_by_cached_key(|name| {
            view.state.services().get(name).map(|service| service.spec.policy.placement.tier)
        });
        due
    }

    /// Removes a service from the schedule and the totals, and returns the Raft leader's in-memory
    /// state for it. An unknown service gets the default state.
    pub(super) fn dequeue(&mut self, name: &ServiceName) -> Box<ServiceMemory> {
        let Some((name, mut memory)) = self.services.remove_entry(name) else {
            return Box::default();
        };
        self.queue.schedule.remove(&(memory.due_us, name));
        self.queue.waiting_count -= u64::from(memory.is_only_waiting);
        if let Some(tier) = memory.active_failover_tier.take() {
            self.queue.active_failovers.remove(tier);
        }
        if let Some(count) =
            memory.last_verdict.and_then(|found| self.queue.verdict_counts.get_mut(&found))
        {
            *count -= 1;
        }
        memory
    }

    /// Stores a service's in-memory state again and schedules its next reconcile pass, counting
    /// from `reconciled_at`. If that is `None`, no pass is scheduled, and the service waits for a
    /// state change or a new report.
    pub(super) fn requeue(
        &mut self,
        name: ServiceName,
        mut memory: Box<ServiceMemory>,
        reconciled_at: Option<ClockReading>,
    ) {
        self.queue.waiting_count += u64::from(memory.is_only_waiting);
        if let Some(tier) = memory.active_failover_tier {
            self.queue.active_failovers.add(tier);
        }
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
