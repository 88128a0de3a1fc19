//! Metrics for the open approval requests and recent failovers of each service.

use regent_core::id::ServiceName;
use regent_core::role::RoleChangePhase;
use regent_core::state::ReplicatedState;
use regent_core::time::WallMs;

use super::gauge;
use crate::http::Metrics;
use crate::http::metrics::ServiceLabel;

/// A failover counts as recent for one hour. There is no total counter, because the state keeps
/// only a service's last operations, and a counter in memory would restart with each leader.
const RECENT_FAILOVER_WINDOW_MS: u64 = 3_600_000;

/// Updates the approval and failover metrics. `state` is `None` on a coordinator that does not
/// lead, which exports no series.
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

/// Counts the recent unplanned role changes that promoted another instance, excluding drills.
fn recent_failovers(state: &ReplicatedState, service: &ServiceName, now: WallMs) -> usize {
    let since = WallMs(now.0.saturating_sub(RECENT_FAILOVER_WINDOW_MS));
    state
        .role_operations_of(service)
        .filter(|(_, row)| !row.kind.is_switchover() && row.from.is_some() && row.from != row.to)
        .filter(|(_, row)| {
            row.history.iter().any(|(it, _, at)| *it == RoleChangePhase::Promote && *at > since)
        })
        .filter(|(id, row)| !state.is_caused_by_drill(service, *id, row))
        .count()
}
