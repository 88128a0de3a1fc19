//! Open approval requests and recent failovers of each service.

use regent_core::id::ServiceName;
use regent_core::role::RoleChangePhase;
use regent_core::state::ReplicatedState;
use regent_core::time::WallMs;

use super::gauge;
use crate::http::Metrics;
use crate::http::metrics::ServiceLabel;

/// A failover is recent for an hour. The state keeps only a service's last operations, so it has no
/// total for a counter, and a counter of the process would begin again with each leader.
const RECENT_FAILOVER_WINDOW_MS: u64 = 3_600_000;

/// `state` is `None` on a node that does not lead.
pub(super) fn fill(metrics: &Metrics, state: Option<&ReplicatedState>, now: WallMs) {
    metrics.service_approvals.clear();
    metrics.service_failovers.clear();
    let Some(state) = state else { return };
    for name in state.roles().keys().filter(|name| state.services().contains_key(*name)) {
        let label = ServiceLabel { service: name.to_string() };
        metrics.service_approvals.get_or_create(&label).set(0);
        let failovers = recent_failovers(state, name, now);
        metrics.service_failovers.get_or_create(&label).set(gauge(failovers as u64));
    }
    for request in state.approval_requests().filter(|it| it.is_open) {
        let label = ServiceLabel { service: request.service.to_string() };
        metrics.service_approvals.get_or_create(&label).inc();
    }
}

/// The unplanned role changes that have given the role to another instance, except those of drills.
fn recent_failovers(state: &ReplicatedState, service: &ServiceName, now: WallMs) -> usize {
    let since = WallMs(now.0.saturating_sub(RECENT_FAILOVER_WINDOW_MS));
    state
        .operations_of(service)
        .filter(|(_, row)| !row.kind.is_planned() && row.from.is_some() && row.from != row.to)
        .filter(|(_, row)| {
            row.history.iter().any(|(it, _, at)| *it == RoleChangePhase::Promote && *at > since)
        })
        .filter(|(id, row)| !state.is_caused_by_drill(service, *id, row))
        .count()
}
