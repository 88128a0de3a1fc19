//! The background tasks that every coordinator starts. `background_tasks` supervises them.

use std::sync::Arc;

use regent_rpc::tls::WATCH_INTERVAL;

use crate::context::NodeContext;

/// Starts the background tasks that run for as long as the coordinator does.
pub(super) fn spawn_background_tasks(context: &Arc<NodeContext>) {
    let duties = &context.background_tasks;
    duties.spawn("leader's work", context.clone().run_leader_ticks_forever());
    duties.spawn("leader's slow work", context.clone().run_leader_peer_tasks_forever());
    duties.spawn("leader's work on roles", context.clone().reconcile_roles_forever());
    duties.spawn("leader's work on areas", context.clone().run_moves_and_placement_forever());
    duties.spawn("leader's work on drills", context.clone().run_scheduled_work_forever());
    duties.spawn("questions", context.clone().announce_approvals_forever());
    context.start_notifying();
    duties.spawn("facts", context.clone().relay_agent_reports_forever());
    duties.spawn("routers awaited", context.clone().report_router_progress_forever());
    duties.spawn("routes", context.routes.clone().check_lease_liveness_forever());
    duties.spawn("fitness", context.clone().receive_fitness_forever());
    duties.spawn("promises", context.clone().track_follower_acks());
    duties.spawn("belief", context.clone().refresh_liveness_forever());
    duties.spawn("refusals", context.clone().flush_refusals_forever());
    // This task ends once the coordinator has been removed from the cluster.
    duties.spawn_finite("removal", context.clone().detect_own_removal());
    duties.spawn("leaders seen", crate::gauges::count_leader_changes(context.clone()));
    duties.spawn("elections held", crate::gauges::count_held_elections(context.clone()));
    duties.spawn("certificates", context.tls.clone().watch_files(WATCH_INTERVAL));
    duties.spawn(
        "history",
        context.audit_history.clone().fill_gaps_forever(Arc::new(context.audit_record_sources())),
    );
    let compared = context.clone();
    duties.spawn("comparison", async move {
        let why = compared.clone().compare_with_peers_forever().await;
        tracing::error!(
            why,
            "STATE MISMATCH: this coordinator's state differs from the majority's; stopping. Add \
             it again under a new coordinator id, with an empty data directory"
        );
        compared.consensus.set_votes_allowed(false);
        compared.metrics.state_hash_mismatch.set(1);
        compared.health.set_dead(&why);
        compared.background_tasks.report_fatal_error(why);
    });
    let watched = context.clone();
    duties.spawn("consensus", async move {
        let why = watched.watch_consensus().await;
        watched.background_tasks.report_fatal_error(why);
    });
    let quarantined = context.clone();
    duties.spawn("quarantine", async move {
        let why = quarantined.enforce_quarantine().await;
        quarantined.background_tasks.report_fatal_error(why);
    });
}
