//! The metrics that are read from the coordinator's state instead of counted as events. Most are
//! filled in before each scrape, and the expensive ones are maintained by background tasks.

mod drills;
mod notifications;
mod operations;
mod pairs;
mod roles;
mod services;

use std::ops::Bound;
use std::sync::{Arc, Weak};
use std::time::Duration;

use regent_core::id::{ElectionName, ServiceName};
use regent_core::state::ReplicatedState;
use tokio::time::MissedTickBehavior;

use crate::aligned_sleep;
use crate::context::NodeContext;
use crate::http::Metrics;
use crate::http::metrics::{CaBundleLabel, KindLabel, set_counter as show_count};
use crate::routes::{RouterCount, ServicesByWriteRouteState};

/// Number of elections that [`count_held_elections`] examines in one batch. A batch locks the state
/// for a fraction of a millisecond, so applying entries is not noticeably delayed.
const BATCH_SIZE: usize = 1_000;
/// Interval between batches. Counting takes twenty seconds at the maximum number of elections, and
/// a tenth of a second with few.
const BATCH_INTERVAL: Duration = Duration::from_millis(100);
/// Pause between two complete counts of the elections.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);

fn gauge(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

/// Registers a callback that fills in the metrics from `context` before each scrape.
pub fn register_scrape_hook(context: &Arc<NodeContext>) {
    let weak = Arc::downgrade(context);
    context.metrics.before_scrape(move |metrics| fill(metrics, &weak));
}

fn fill(metrics: &Metrics, context: &Weak<NodeContext>) {
    let Some(context) = context.upgrade() else { return };
    fill_raft(metrics, &context);
    fill_tls(metrics, &context);
    // An isolated leader does not count as leading, because its stale state would keep alerts
    // firing.
    let leads = context.leadership.is_leader() && !context.has_lost_majority();
    services::fill(metrics, &context, leads);
    metrics.clock_skew.set(context.comparison.max_clock_skew_ppm() as f64);
    let state = context.state.read();
    metrics.sessions.set(gauge(state.sessions().len() as u64));
    metrics.elections.set(gauge(state.elections().len() as u64));
    metrics.services.set(gauge(state.services().len() as u64));
    let quarantined = state.services().values().filter(|s| s.quarantine.is_some()).count();
    metrics.services_quarantined.set(gauge(quarantined as u64));
    roles::fill(metrics, &context, &state);
    drills::fill(metrics, &state, context.clock.wall());
    operations::fill(metrics, leads.then_some(&*state), context.clock.wall());
    notifications::fill(metrics, leads.then_some(&*state), context.clock.wall());
    pairs::fill(metrics, &state);
    fill_routes(metrics, &context, &state);
    metrics.audit_records.set(gauge(state.recent_audit_log().head().number));
}

fn fill_routes(metrics: &Metrics, context: &NodeContext, state: &ReplicatedState) {
    let ServicesByWriteRouteState { open, closed, held } =
        context.routes.count_by_write_route_state();
    for (kind, count) in [("open", open), ("closed", closed), ("held", held)] {
        metrics.routes.get_or_create(&KindLabel { kind }).set(gauge(count));
    }
    let newest = |name: &ServiceName| state.route_epoch(name);
    let counts = context.routers.count(newest);
    for kind in ["watch", "ads"] {
        let RouterCount { all, behind } = counts.get(kind).copied().unwrap_or_default();
        metrics.routers.get_or_create(&KindLabel { kind }).set(gauge(all));
        metrics.routers_behind.get_or_create(&KindLabel { kind }).set(gauge(behind));
    }
}

fn fill_raft(metrics: &Metrics, context: &NodeContext) {
    let status = context.leadership.status();
    metrics.raft_term.set(gauge(status.term));
    metrics.raft_leader.set(status.leader.map_or(0, |id| gauge(id.0)));
    metrics.raft_is_leader.set(i64::from(status.is_leader));
    metrics.raft_last_log.set(gauge(status.last_log.0));
    metrics.raft_applied.set(gauge(status.applied.0));
    metrics.raft_snapshot.set(gauge(status.snapshot.0));
    metrics.raft_apply_lag.set(gauge(status.last_log.0.saturating_sub(status.applied.0)));
    let voters = status.members.iter().filter(|(_, _, voter)| *voter).count();
    metrics.raft_voters.set(gauge(voters as u64));
    metrics.raft_learners.set(gauge((status.members.len() - voters) as u64));
    let slowest = status.matched.iter().filter(|(id, _)| *id != context.node).map(|(_, at)| at.0);
    let lag = slowest.min().map_or(0, |at| status.last_log.0.saturating_sub(at));
    metrics.raft_member_lag.set(gauge(lag));
    metrics.raft_quorum_age.set(context.consensus.quorum_ack_age_ms().unwrap_or(0) as f64 / 1000.0);
    metrics.storage_problem.set(i64::from(!status.operator_message().is_empty()));
    let log = context.consensus.log_stats();
    show_count(&metrics.wal_appends, log.appends);
    show_count(&metrics.wal_bytes, log.bytes);
    metrics.wal_fsync_seconds.set_counts(log);
}

fn fill_tls(metrics: &Metrics, context: &NodeContext) {
    let expiry = context.tls.expires_in();
    metrics.certificate_leaf.set(expiry.leaf.as_secs_f64());
    metrics.certificate_ca.set(expiry.ca.as_secs_f64());
    let bundle = CaBundleLabel { sha256: context.tls.bundle_sha256() };
    if metrics.tls_bundle.get(&bundle).is_none() {
        metrics.tls_bundle.clear();
        metrics.tls_bundle.get_or_create(&bundle).set(1);
    }
    let stats = context.tls.stats();
    metrics.connections.get_or_create(&KindLabel { kind: "grpc" }).set(gauge(stats.open()));
    let failed = metrics.tls_handshakes_failed.get_or_create_owned(&KindLabel { kind: "grpc" });
    show_count(&failed, stats.failed());
    for (kind, value) in [("done", stats.reloads()), ("failed", stats.failed_reloads())] {
        show_count(&metrics.tls_reloads.get_or_create_owned(&KindLabel { kind }), value);
    }
}

/// Counts the leader changes that this coordinator sees, until Raft shuts down.
pub async fn count_leader_changes(context: Arc<NodeContext>) {
    let mut status = context.leadership.watch();
    let mut last = None;
    loop {
        let now = {
            let status = status.borrow_and_update();
            status.leader.map(|leader| (status.term, leader))
        };
        // A period without a leader is not counted as a leader change.
        if now.is_some() && now != last {
            context.metrics.raft_leader_changes.inc();
            last = now;
        }
        if status.changed().await.is_err() {
            return;
        }
    }
}

/// Repeatedly counts the elections that have a live holder. It works in batches, so that the state
/// is never locked for a whole count.
pub async fn count_held_elections(context: Arc<NodeContext>) {
    let mut ticks = tokio::time::interval(BATCH_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut held = 0;
    let mut after: Option<ElectionName> = None;
    loop {
        ticks.tick().await;
        let (more, last) = count_held_batch(&context, after.as_ref());
        held += more;
        after = last;
        if after.is_none() {
            context.metrics.elections_held.set(gauge(held));
            held = 0;
            aligned_sleep::sleep_aligned(COUNT_INTERVAL).await;
        }
    }
}

/// Counts how many of the next [`BATCH_SIZE`] elections after `after` have a live holder. Also
/// returns the name of the last one, or `None` if no more follow.
fn count_held_batch(
    context: &NodeContext,
    after: Option<&ElectionName>,
) -> (u64, Option<ElectionName>) {
    let state = context.state.read();
    let from = after.map_or(Bound::Unbounded, Bound::Excluded);
    let rows =
        state.elections().range::<ElectionName, _>((from, Bound::Unbounded)).take(BATCH_SIZE);
    let mut seen = 0;
    let mut held = 0;
    let mut last = None;
    context.clocks.with_locked_clock(|clock, now| {
        for (name, row) in rows {
            seen += 1;
            last = Some(name);
            let holder = row.holder.as_ref();
            held += u64::from(
                holder.is_some_and(|holder| clock.may_advertise_holder(holder.session, now)),
            );
        }
    });
    (held, last.filter(|_| seen == BATCH_SIZE).cloned())
}
