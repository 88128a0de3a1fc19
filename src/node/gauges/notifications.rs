//! Metrics for the backlog of each notification receiver.

use regent_core::state::ReplicatedState;
use regent_core::time::WallMs;

use super::gauge;
use crate::http::Metrics;
use crate::http::metrics::ReceiverLabel;

/// Updates the backlog metrics. `state` is `None` on a coordinator that does not lead, which
/// exports no series.
pub(super) fn fill(metrics: &Metrics, state: Option<&ReplicatedState>, now: WallMs) {
    metrics.notifications_pending.clear();
    metrics.notifications_oldest.clear();
    metrics.notifications_dropped.clear();
    let Some(state) = state else { return };
    for (receiver, backlog) in state.notification_outbox().backlogs() {
        let label = ReceiverLabel { receiver: receiver.to_owned() };
        let age_ms = backlog.oldest_at.map_or(0, |at| now.0.saturating_sub(at.0));
        metrics.notifications_pending.get_or_create(&label).set(gauge(backlog.pending));
        metrics.notifications_oldest.get_or_create(&label).set(gauge(age_ms / 1_000));
        metrics.notifications_dropped.get_or_create(&label).set(gauge(backlog.dropped));
    }
}
