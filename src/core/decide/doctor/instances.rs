//! The findings about the margins of each host: its fencer and its disk.

use super::Finding;
use super::finding::Flaw;
use crate::decide::roles::View;
use crate::decide::summary::{InstanceState, ServiceSummary};
use crate::role::Armed;
use crate::role::condition::ConditionKind;
use crate::role::observe::{Guarded, Observation, Run};

/// Twice PostgreSQL's default `max_wal_size`. A new primary keeps WAL until the old one has rejoined.
pub(super) const LEAST_FREE_BYTES: u64 = 2 << 30;

pub(super) fn examine(view: &View<'_>, summary: &ServiceSummary) -> Vec<Finding> {
    let (role, mut found) = (view.state.roles().get(&summary.service), Vec::new());
    for one in &summary.instances {
        let row = role.and_then(|role| role.instances.get(&one.name));
        let is_weak = row.is_some_and(|row| row.fencer == Armed::Weak);
        let fact = view.facts.of(&summary.service, &one.name);
        let flaws = match fact.filter(|_| one.state != InstanceState::Silent) {
            Some(fact) => flaws(&fact.observation, is_weak),
            None => vec![Flaw::Silent],
        };
        found.extend(flaws.into_iter().map(|flaw| Finding::Instance(one.name.clone(), flaw)));
    }
    found
}

fn flaws(seen: &Observation, is_weak: bool) -> Vec<Flaw> {
    [fencer(seen.guard, is_weak), disk(seen)].into_iter().flatten().collect()
}

fn fencer(guard: Guarded, is_weak: bool) -> Option<Flaw> {
    let (took_ms, budget_ms) = (guard.slowest_fence_ms, guard.fence_budget_ms);
    // A fence above its budget makes a fencer weak too, and that has another fix.
    if is_weak && took_ms <= budget_ms {
        Some(Flaw::FencerWeak)
    } else if took_ms.saturating_mul(2) > budget_ms {
        Some(Flaw::FencerSlow { took_ms, budget_ms })
    } else {
        (guard.kernel_deadline == Some(false) && guard.watchdog_ms == 0).then_some(Flaw::NoDeadline)
    }
}

fn disk(seen: &Observation) -> Option<Flaw> {
    // That is a problem of the leader's list.
    if seen.condition(ConditionKind::DiskFull).is_some() {
        return None;
    }
    // Agents measure only while the server runs. Older ones know the data's disk alone, and 0 is unknown.
    let data = (seen.disk_free_bytes > 0).then_some(seen.disk_free_bytes);
    let least = seen.gauges.least_free_bytes.into_iter().chain(data).min();
    match least.filter(|_| matches!(seen.run, Run::Primary | Run::Standby)) {
        None => Some(Flaw::DiskUnchecked),
        Some(free_bytes) => (free_bytes < LEAST_FREE_BYTES).then_some(Flaw::DiskLow { free_bytes }),
    }
}
