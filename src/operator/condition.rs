//! Kubernetes status conditions for the `Coordinator` and `Postgres` resources.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::object::{array_at, string_at};

/// The condition of a stopped `Postgres` that says whether its last WAL is in the archive.
pub const WAL_ARCHIVED: &str = "WalArchived";
/// The reason of the condition `Healthy` while the only problems are those of every first start.
pub const STARTING: &str = "Starting";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Condition {
    #[serde(rename = "type")]
    pub kind: String,
    /// True, False or Unknown.
    pub status: String,
    pub reason: String,
    pub message: String,
    pub last_transition_time: String,
    pub observed_generation: i64,
}

impl Condition {
    /// Creates a condition. If `holds` is `None`, its status is `Unknown`.
    pub fn new(
        kind: &str,
        holds: impl Into<Option<bool>>,
        reason: &str,
        message: impl Into<String>,
    ) -> Self {
        let status = holds.into().map_or("Unknown", |holds| if holds { "True" } else { "False" });
        Self {
            kind: kind.to_owned(),
            status: status.to_owned(),
            reason: reason.to_owned(),
            message: message.into(),
            last_transition_time: String::new(),
            observed_generation: 0,
        }
    }

    pub fn is_warning(&self) -> bool {
        match self.kind.as_str() {
            "Stalled" | "ApprovalNeeded" | "Unapplied" => self.status == "True",
            "Reconciling" | "Paused" => false,
            _ => self.status != "True" && !is_expected_unready_reason(&self.reason),
        }
    }
}

/// Returns true if `reason` describes a state in which `Ready` or `Healthy` is expected to be false.
pub fn is_expected_unready_reason(reason: &str) -> bool {
    ["NoPrimaryYet", "Following", "Stopped", STARTING].contains(&reason)
}

/// Returns the current time in the format that Kubernetes stores.
pub fn now_timestamp() -> String {
    format!("{:.0}", jiff::Timestamp::now())
}

/// Fills in the transition time and observed generation of each condition. Returns all conditions,
/// and separately those whose change deserves an event.
pub fn with_transition_times(
    of: &Value,
    conditions: &[Condition],
    now: &str,
) -> (Vec<Condition>, Vec<Condition>) {
    let (mut all, mut changed) = (conditions.to_vec(), Vec::new());
    for new in &mut all {
        let old = array_at(of, "/status/conditions").iter().find(|old| old["type"] == new.kind);
        // Leaving a planned unready state counts as a transition, so that an outage is timed from
        // that moment.
        let same = old.filter(|old| {
            old["status"] == new.status
                && is_expected_unready_reason(string_at(old, "/reason"))
                    == is_expected_unready_reason(&new.reason)
        });
        new.last_transition_time =
            same.map_or(now, |old| string_at(old, "/lastTransitionTime")).to_owned();
        new.observed_generation = of["metadata"]["generation"].as_i64().unwrap_or_default();
        let is_news = match (old, same) {
            (None, _) => new.status == "True" || new.kind == WAL_ARCHIVED,
            (Some(_), None) => true,
            (_, Some(same)) => new.is_warning() && same["reason"] != new.reason,
        };
        if is_news {
            changed.push(new.clone());
        }
    }
    (all, changed)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_new_status_moves_the_time_and_makes_an_event() {
        let ready = |holds, message| [Condition::new("Ready", holds, "Writes", message)];
        let (first, _) = with_transition_times(&json!({}), &ready(Some(true), "a"), "noon");
        let object = json!({ "metadata": { "generation": 2 }, "status": { "conditions": first } });
        let (same, events) = with_transition_times(&object, &ready(Some(true), "b"), "night");
        assert_eq!(
            (&*same[0].last_transition_time, same[0].observed_generation, events.len()),
            ("noon", 2, 0)
        );
        let (unknown, events) = with_transition_times(&object, &ready(None, "b"), "night");
        assert_eq!((&*unknown[0].last_transition_time, &*unknown[0].status), ("night", "Unknown"));
        assert!(events[0].is_warning());
    }
}
