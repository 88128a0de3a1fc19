//! Metrics for failover drills, change freezes and maintenance windows.

use std::collections::BTreeMap;

use regent_core::calendar::TimeSpan;
use regent_core::state::ReplicatedState;
use regent_core::time::WallMs;

use super::gauge;
use crate::http::Metrics;
use crate::http::metrics::{KindLabel, ServiceLabel};

/// Updates the drill and window metrics. Only services that have passed a drill get a drill age
/// series.
pub(super) fn fill(metrics: &Metrics, state: &ReplicatedState, now: WallMs) {
    metrics.drill_age.clear();
    let mut due = 0;
    for (name, row) in state.services() {
        let summary = state.availability_summary(&row.spec, TimeSpan::starting_at(now, 0));
        due += usize::from(summary.is_drill_due);
        if let Some(ms) = summary.drill_age_ms {
            metrics
                .drill_age
                .get_or_create(&ServiceLabel { service: name.to_string() })
                .set(gauge(ms / 1_000));
        }
    }
    let started = state.drills().values().filter(|row| !row.taken.is_empty());
    let newest: BTreeMap<_, _> = started.map(|row| (&row.plan.service, row)).collect();
    // A later role change shows that an operator has intervened.
    let is_untouched =
        |name, since| state.roles().get(name).is_some_and(|role| role.epoch.revision < since);
    let stranded = newest
        .iter()
        .filter(|(name, row)| row.stranded.is_some() && is_untouched(**name, row.since.revision))
        .count();
    let running = newest.values().filter(|row| row.is_active()).count();
    for (kind, count) in [("running", running), ("due", due), ("stranded", stranded)] {
        metrics.drills.get_or_create(&KindLabel { kind }).set(gauge(count as u64));
    }
    for kind in ["freeze", "maintenance"] {
        let rows = state.windows().values().filter(|row| row.spec.kind.name() == kind);
        let open = rows
            .filter(|row| row.current_or_next_open_period(now).is_some_and(|it| it.from <= now));
        metrics.windows.get_or_create(&KindLabel { kind }).set(gauge(open.count() as u64));
    }
}
