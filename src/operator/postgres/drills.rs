//! Defines the `spec.drills` field of a `Postgres` resource, and converts each entry into a drill
//! schedule for the coordinators.

use regent_rpc::pb::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::object::{short_json_digest, without_nulls};

/// Prefix of the reason of every schedule that the operator added. The operator leaves other
/// schedules alone.
const REASON_PREFIX: &str = "spec.drills ";

/// The keys are those of the file that `regent drill template` prints.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Drill {
    #[schemars(length(min = 1, max = 63))]
    pub name: String,
    /// At least so many days pass between two runs. By default the drill runs in each window.
    #[serde(default)]
    #[schemars(range(min = 0, max = 366))]
    every_days: i32,
    window: Window,
    #[schemars(length(min = 1))]
    steps: Vec<Step>,
    targets: Option<Targets>,
    guards: Option<Guards>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
struct Window {
    /// Such as sat.
    days: Vec<String>,
    /// Such as "03:00".
    from: String,
    to: String,
    /// Such as Europe/Berlin.
    zone: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
struct Step {
    #[serde(rename = "do")]
    #[schemars(extend("enum" = ["switchover", "stay", "home", "kill", "cut", "cut_replication",
        "lose_zone", "lose_region"]))]
    action: String,
    to: Option<String>,
    to_region: Option<String>,
    instance: Option<String>,
    #[schemars(range(min = 1))]
    seconds: Option<i32>,
    #[schemars(range(min = 1))]
    answer_seconds: Option<i32>,
    unprotected: Option<bool>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
struct Targets {
    #[schemars(range(min = 0))]
    rto_ms: Option<i64>,
    #[schemars(range(min = 0))]
    rpo_ms: Option<i64>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
struct Guards {
    #[schemars(range(min = 0))]
    lag_ms: Option<i64>,
    #[schemars(range(min = 0))]
    probe_errors_percent: Option<i64>,
    #[schemars(range(min = 0))]
    probe_gap_ms: Option<i64>,
}

impl Drill {
    /// Converts the drill into a schedule. Its reason contains a digest of the drill for detecting
    /// changes, because the coordinators fill in defaults that prevent a direct comparison.
    fn schedule(&self, service: &str) -> v1::WindowSpec {
        let (Self { name, every_days, window, steps, targets, guards }, number) =
            (self.clone(), |it: Option<i64>| it.map(i64::unsigned_abs));
        let step = |it: Step| v1::DrillStep {
            action: it.action,
            instance: it.to.or(it.instance).unwrap_or_default(),
            to_region: it.to_region.unwrap_or_default(),
            seconds: it.seconds.map_or(0, i32::unsigned_abs),
            answer_seconds: it.answer_seconds.map_or(0, i32::unsigned_abs),
            unprotected: it.unprotected.unwrap_or(false),
            ..Default::default()
        };
        let Window { days, from, to, zone } = window;
        let plan = v1::DrillPlan {
            name,
            service: service.to_owned(),
            window: Some(v1::Weekly { days, from, to, time_zone: zone.unwrap_or_default() }),
            targets: targets.map(|it| v1::RecoveryTargets {
                rto_ms: number(it.rto_ms),
                rpo_ms: number(it.rpo_ms),
            }),
            guards: guards.map(|it| v1::DrillGuards {
                lag_ms: number(it.lag_ms),
                probe_errors_percent: number(it.probe_errors_percent),
                probe_gap_ms: number(it.probe_gap_ms),
            }),
            steps: steps.into_iter().map(step).collect(),
        };
        v1::WindowSpec {
            kind: "drill".to_owned(),
            drill: Some(plan),
            every_days: every_days.unsigned_abs(),
            reason: format!("{REASON_PREFIX}{}", short_json_digest(&without_nulls(json!(self)))),
            ..Default::default()
        }
    }
}

/// Returns the schedules to add and the ids of those to remove. A new schedule replaces the one
/// with the same name, and inherits the time of its last run.
pub fn schedule_changes(
    service: &str,
    desired: &[Drill],
    all: &[v1::Window],
) -> (Vec<v1::WindowSpec>, Vec<u64>) {
    let own = all.iter().filter(|it| it.end.is_empty()).filter_map(|it| {
        let spec = it.spec.as_ref().filter(|spec| spec.reason.starts_with(REASON_PREFIX))?;
        Some((
            it.id,
            &spec.drill.as_ref().filter(|plan| plan.service == service)?.name,
            &spec.reason,
        ))
    });
    let new = desired.iter().map(|it| it.schedule(service));
    let new = new.filter(|it| own.clone().all(|(.., reason)| *reason != it.reason)).collect();
    let old = own.filter(|(_, name, _)| desired.iter().all(|it| it.name != **name));
    (new, old.map(|(id, ..)| id).collect())
}

#[cfg(test)]
mod tests {
    use regent_core::time::WallMs;
    use regent_rpc::convert::windows::window_from_proto;

    use super::*;

    fn drill(name: &str, seconds: i32) -> Drill {
        let window =
            json!({ "days": ["sat"], "from": "03:00", "to": "05:00", "zone": "Europe/Berlin" });
        let steps = json!([{ "do": "lose_zone" }, { "do": "stay", "seconds": seconds }]);
        serde_json::from_value(json!({ "name": name, "window": window, "steps": steps }))
            .expect("valid")
    }

    #[test]
    fn the_nodes_accept_a_schedule() {
        let spec =
            window_from_proto(drill("zone", 5).schedule("db"), WallMs(1_800_000_000_000), |_| None);
        assert_eq!(spec.expect("valid").kind.name(), "drill");
    }

    #[test]
    fn only_changed_drills_are_added_and_only_own_schedules_of_the_service_are_removed() {
        let window = |id, spec| v1::Window { id, spec: Some(spec), ..Default::default() };
        let by_hand =
            v1::WindowSpec { reason: "monthly".to_owned(), ..drill("hand", 1).schedule("db") };
        let all = [
            window(1, drill("same", 1).schedule("db")),
            window(2, drill("changed", 1).schedule("db")),
            window(3, drill("gone", 1).schedule("db")),
            window(4, drill("new", 1).schedule("other")),
            window(5, by_hand),
        ];
        let desired = [drill("same", 1), drill("changed", 2), drill("new", 1)];
        let added = desired[1..].iter().map(|it| it.schedule("db")).collect();
        assert_eq!(schedule_changes("db", &desired, &all), (added, vec![3]));
    }
}
