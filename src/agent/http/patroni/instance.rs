//! Patroni's `/patroni` endpoint, which describes this instance.

use regent_core::role::condition::ConditionKind;
use serde_json::{Value, json};

use crate::status::{PublishedStatus, StatusPage};

pub fn has_condition(now: &PublishedStatus, kind: ConditionKind) -> bool {
    now.conditions.contains_key(kind.as_str())
}

/// Returns Patroni's `state` for the server. Whether a standby streams is shown separately, in
/// `replication_state`.
pub fn state(now: &PublishedStatus) -> &'static str {
    match now.run {
        "primary" | "standby" if now.answers => "running",
        "primary" | "standby" => "unknown",
        "starting" => "starting",
        "stopping" => "stopping",
        "rebuilding" => "creating replica",
        _ => "stopped",
    }
}

pub fn replication_state(now: &PublishedStatus) -> Option<&'static str> {
    match now.run {
        "standby" if now.streams => Some("streaming"),
        "standby" if has_condition(now, ConditionKind::ReadsArchive) => Some("in archive recovery"),
        _ => None,
    }
}

/// True if this agent knows of no primary that holds its lease. This is Patroni's
/// `cluster_unlocked`.
pub fn is_cluster_unlocked(page: &StatusPage, now: &PublishedStatus) -> bool {
    let leader = page.roster.members.iter().find(|one| one.is_primary);
    let is_fenced =
        page.roster.instruction.as_ref().is_some_and(|instruction| instruction.fence.is_some());
    !now.is_current || is_fenced || leader.is_none()
}

pub fn instance_json(page: &StatusPage, now: &PublishedStatus) -> Value {
    let (roster, is_primary) = (&page.roster, now.run == "primary");
    let mut shown = json!({
        "state": state(now),
        "role": if is_primary { "primary" } else { "replica" },
        "tags": roster.tags_json(),
        "dcs_last_seen": page.renewed_at_s,
        "patroni": {
            "version": super::PATRONI_VERSION.map(|it| it.to_string()).join("."),
            "regent": regent_rpc::release::version(),
            "scope": roster.service,
            "name": roster.me,
        },
    });
    if state(now) == "running" {
        shown["timeline"] = now.timeline.into();
        shown["xlog"] = match is_primary {
            true => json!({ "location": now.end }),
            false => json!({
                "received_location": now.end,
                "replayed_location": page.replayed_lsn,
                "paused": has_condition(now, ConditionKind::ReplayPaused),
            }),
        };
    }
    if let Some(state) = replication_state(now) {
        shown["replication_state"] = state.into();
    }
    let flags = [
        ("quorum_standby", now.is_sync),
        ("pending_restart", has_condition(now, ConditionKind::RestartPending)),
        ("pause", roster.is_paused()),
        ("cluster_unlocked", is_cluster_unlocked(page, now)),
        ("failsafe_mode_is_active", now.held),
    ];
    // Omit false flags, because some tools only check whether the key exists.
    for (name, _) in flags.into_iter().filter(|(_, is_set)| *is_set) {
        shown[name] = true.into();
    }
    shown
}
