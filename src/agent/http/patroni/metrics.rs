//! The `patroni_*` metrics, for existing dashboards and alert rules. Metrics that the agent cannot
//! provide are omitted.

use std::fmt::Write as _;

use regent_core::role::condition::ConditionKind;

use super::instance::{has_condition, is_cluster_unlocked, replication_state, state};
use crate::status::{PublishedStatus, StatusPage};

pub fn render(page: &StatusPage, now: &PublishedStatus) -> String {
    let runs = state(now) == "running";
    let [is_primary, is_standby] = ["primary", "standby"].map(|it| runs && now.run == it);
    let flags = [
        ("postgres_running", runs),
        ("primary", is_primary),
        ("master", is_primary),
        ("replica", is_standby),
        ("standby_leader", false),
        ("sync_standby", false),
        ("quorum_standby", now.is_sync),
        ("xlog_paused", has_condition(now, ConditionKind::ReplayPaused)),
        ("postgres_streaming", replication_state(now) == Some("streaming")),
        ("postgres_in_archive_recovery", replication_state(now) == Some("in archive recovery")),
        ("cluster_unlocked", is_cluster_unlocked(page, now)),
        ("failsafe_mode_is_active", now.held),
        ("pending_restart", has_condition(now, ConditionKind::RestartPending)),
        ("is_paused", page.roster.is_paused()),
    ];
    let only = |applies: bool, value: u64| if applies { value } else { 0 };
    let numbers = [
        (
            "version",
            "gauge",
            super::PATRONI_VERSION.iter().fold(0, |all, it| all * 100 + u64::from(*it)),
        ),
        ("postgres_timeline", "gauge", only(runs, now.timeline.into())),
        ("dcs_last_seen", "gauge", page.renewed_at_s),
        ("xlog_location", "counter", only(is_primary, now.end)),
        ("xlog_received_location", "counter", only(is_standby, now.end)),
        ("xlog_replayed_location", "counter", only(is_standby, page.replayed_lsn)),
    ];
    let (scope, me, mut text) = (&page.roster.service, &page.roster.me, String::new());
    let flags = flags.into_iter().map(|(name, is_set)| (name, "gauge", u64::from(is_set)));
    for (name, kind, value) in flags.chain(numbers) {
        // Write the text directly, because the metrics library would append `_total` to counter
        // names.
        let _ =
            writeln!(text, "# HELP patroni_{name} As in Patroni.\n# TYPE patroni_{name} {kind}");
        let _ = writeln!(text, "patroni_{name}{{scope=\"{scope}\",name=\"{me}\"}} {value}");
    }
    text
}
