//! Renders the results of disaster recovery drills as JSON, tables and report pages.

use regent_core::drill::DrillStep;
use regent_rpc::convert::drills::{safety_limits_from_proto, step_from_proto};
use regent_rpc::convert::string_enums::{DrillAction, DrillOutcome};
use regent_rpc::pb::v1;
use serde_json::{Map, Value, json};

use super::table::TextTable;
use super::text;
use crate::page::{
    KeyFigure, ReportBlock, ReportOrigin, ReportPage, ReportSection, StatusColor, TimelineEvent,
    format_date_time, format_duration, pluralize,
};

/// Returns the description of each step of a drill plan, as JSON output has it.
pub fn steps_json(plan: &v1::DrillPlan) -> Vec<String> {
    describe_steps(plan).iter().map(|text| step_json(text).to_owned()).collect()
}

/// Converts a step's description for JSON output. Scripts recognize the return to the original
/// primary by the word `home`, which is also its name in a plan.
fn step_json(text: &str) -> &str {
    if text == DrillStep::Home.to_string() { "home" } else { text }
}

/// Returns a description of each step of a drill plan.
fn describe_steps(plan: &v1::DrillPlan) -> Vec<String> {
    plan.steps
        .iter()
        .map(|step| step_from_proto(step).map_or_else(|_| step.action.clone(), |it| it.to_string()))
        .collect()
}

/// Returns the measured RTO and RPO in milliseconds. Each is `None` if it was not measured.
fn measured_rto_rpo(drill: &v1::Drill) -> (Option<u64>, Option<u64>) {
    let has_begun = drill.started_revision > 0 || !drill.taken.is_empty();
    let rto = drill
        .worst
        .and_then(|worst| worst.probe_gap_ms)
        .filter(|_| drill.outcome() != Some(DrillOutcome::NotStarted) && has_begun);
    (rto, drill.measured.as_ref().and_then(|it| it.lost_rows.map(|_| it.lost_ms)))
}

fn guard_results(drill: &v1::Drill) -> impl Iterator<Item = (&'static str, u64, u64)> {
    let limits =
        safety_limits_from_proto(drill.plan.as_ref().and_then(|plan| plan.guards)).named_values();
    limits
        .into_iter()
        .zip(safety_limits_from_proto(drill.worst).named_values())
        .map(|((name, limit), (_, worst))| (name, limit, worst))
}

fn format_optional_ms(value: Option<u64>) -> String {
    value.map_or("-".to_owned(), |ms| format!("{ms} ms"))
}

/// Returns the drill's plan, steps and measurements as JSON.
pub fn as_json(drill: &v1::Drill) -> Value {
    let (plan, measured) =
        (drill.plan.clone().unwrap_or_default(), drill.measured.clone().unwrap_or_default());
    let (targets, time, (rto_ms, rpo_ms)) =
        (plan.targets.unwrap_or_default(), drill.time.unwrap_or_default(), measured_rto_rpo(drill));
    let some = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let set = |number: u64| (number > 0).then_some(number);
    let taken = |it: &v1::drill::Taken| {
        let time = it.time.unwrap_or_default();
        json!({
            "step": step_json(&it.step),
            "instance": it.instance,
            "forecast": it.forecast,
            "revision": it.revision,
            "began_at_ms": time.from_ms,
            "ended_at_ms": set(time.until_ms),
            "primary_after": some(&it.primary_after),
        })
    };
    let guards: Map<_, _> = guard_results(drill)
        .map(|(name, limit, worst)| (name.to_owned(), json!({ "limit": limit, "worst": worst })))
        .collect();
    json!({
        "version": 1,
        "id": drill.id,
        "name": plan.name,
        "service": plan.service,
        "by": drill.by,
        "stage": drill.stage,
        "outcome": some(&drill.outcome),
        "reason": drill.reason,
        "waiting_for": some(&drill.waiting_for),
        "asked_at_ms": time.from_ms,
        "ended_at_ms": set(time.until_ms),
        "home": some(&drill.home),
        "stranded": some(&drill.stranded),
        "plan": { "window": plan.window.as_ref().map(text::weekly_window), "steps": steps_json(&plan) },
        "targets": { "rto_ms": targets.rto_ms, "rpo_ms": targets.rpo_ms },
        "measured": {
            "rto_ms": rto_ms,
            "rpo_ms": rpo_ms,
            "acked_rows": measured.acked,
            "failed_writes": measured.failed,
            "lost_rows": measured.lost_rows,
            "approval_ms": drill.approval_ms,
        },
        "guards": guards,
        "steps": drill.taken.iter().map(taken).collect::<Vec<_>>(),
        "audit": {
            "asked": drill.id,
            "started": set(drill.started_revision),
            "ended": set(drill.ended_revision),
            "hash": some(&drill.hash),
        },
    })
}

/// Builds a table with one row per drill.
pub fn table(drills: &[v1::Drill]) -> TextTable {
    let mut table =
        TextTable::new(["drill", "name", "service", "requested", "state", "rto", "rpo", "reason"]);
    for drill in drills {
        let (plan, (rto, rpo)) = (drill.plan.clone().unwrap_or_default(), measured_rto_rpo(drill));
        let asked = text::timestamp_to_second(drill.time.unwrap_or_default().from_ms);
        table.row([
            drill.id.to_string(),
            plan.name,
            plan.service,
            asked,
            state(drill).to_owned(),
            format_optional_ms(rto),
            format_optional_ms(rpo),
            drill.reason.clone(),
        ]);
    }
    table.fit_to_screen()
}

fn state(drill: &v1::Drill) -> &str {
    if drill.ended_revision > 0 { &drill.outcome } else { &drill.stage }
}

fn outcome(drill: &v1::Drill) -> Option<DrillOutcome> {
    drill.outcome().filter(|_| drill.ended_revision > 0)
}

/// Renders the drill report as Markdown, without the cluster's name and version.
pub fn markdown_report(drill: &v1::Drill) -> String {
    report(drill, ReportOrigin::default()).markdown()
}

/// Builds the human-readable report of a drill.
pub fn report(drill: &v1::Drill, origin: ReportOrigin) -> ReportPage {
    report_with_history(drill, &[], origin)
}

/// Builds the report of a drill, including a comparison with the earlier runs of the same drill in
/// `all`.
pub fn report_with_history(
    drill: &v1::Drill,
    all: &[v1::Drill],
    origin: ReportOrigin,
) -> ReportPage {
    let plan = drill.plan.clone().unwrap_or_default();
    let is_restore = plan.steps.iter().any(|step| step.action() == DrillAction::Restore);
    let mut page = ReportPage {
        title: format!("Drill {}, {}", drill.id, plan.name),
        status: state(drill).to_owned(),
        tone: match outcome(drill) {
            Some(DrillOutcome::Passed) => StatusColor::Good,
            Some(
                DrillOutcome::MissedTarget | DrillOutcome::Aborted | DrillOutcome::Interrupted,
            ) => StatusColor::Bad,
            _ => StatusColor::Warn,
        },
        origin,
        began_at_ms: drill.time.unwrap_or_default().from_ms,
        summary: summary(drill, &plan, is_restore),
        data: as_json(drill),
        ..ReportPage::default()
    };
    if !drill.taken.is_empty() {
        page.figures = key_figures(drill, plan.targets.unwrap_or_default(), is_restore);
        let events = drill.taken.iter().map(step_event).collect();
        page.sections.push(ReportSection::new("Steps", [ReportBlock::Timeline(events)]));
        page.sections.extend((!is_restore).then(|| probe_section(drill)));
    }
    let earlier = earlier_runs(drill, all);
    page.data["earlier"] = earlier.iter().map(|it| run_json(it)).collect();
    if !earlier.is_empty() {
        page.summary.extend(rto_trend(drill, &earlier));
        page.sections.push(comparison_section(drill, &earlier));
    }
    page.sections.push(details_section(drill, &plan));
    page
}

/// Returns up to ten earlier runs of the same drill that started and finished, newest first.
fn earlier_runs<'d>(drill: &v1::Drill, all: &'d [v1::Drill]) -> Vec<&'d v1::Drill> {
    const MAX_RUNS: usize = 10;
    let name =
        |it: &v1::Drill| it.plan.as_ref().map(|plan| (plan.name.clone(), plan.service.clone()));
    let has_run = |it: &v1::Drill| outcome(it).is_some_and(|it| it != DrillOutcome::NotStarted);
    let same =
        all.iter().rev().filter(|it| it.id < drill.id && name(it) == name(drill) && has_run(it));
    same.take(MAX_RUNS).collect()
}

fn run_json(drill: &v1::Drill) -> Value {
    let (rto_ms, rpo_ms) = measured_rto_rpo(drill);
    json!({
        "id": drill.id,
        "asked_at_ms": drill.time.unwrap_or_default().from_ms,
        "outcome": drill.outcome,
        "rto_ms": rto_ms,
        "rpo_ms": rpo_ms,
        "approval_ms": drill.approval_ms,
    })
}

fn ran_all_steps(drill: &v1::Drill) -> bool {
    matches!(outcome(drill), Some(DrillOutcome::Passed | DrillOutcome::MissedTarget))
}

/// Describes how the RTO changed since the last complete run. Only runs that finished all their
/// steps are comparable.
fn rto_trend(drill: &v1::Drill, earlier: &[&v1::Drill]) -> Option<String> {
    let last = earlier.iter().find(|it| ran_all_steps(it) && ran_all_steps(drill))?;
    let ((now, _), (before, _)) = (measured_rto_rpo(drill), measured_rto_rpo(last));
    let how = if now? > before? { "longer" } else { "shorter" };
    Some(format!(
        "The RTO was {} {how} than in drill {}.",
        format_duration(now?.abs_diff(before?)),
        last.id
    ))
}

fn comparison_section(drill: &v1::Drill, earlier: &[&v1::Drill]) -> ReportSection {
    let rows = [drill].into_iter().chain(earlier.iter().copied()).map(|it| {
        let (rto, rpo) = measured_rto_rpo(it);
        let [rto, rpo, approvers] =
            [rto, rpo, it.approval_ms].map(|ms| ms.map_or("-".to_owned(), format_duration));
        let asked = format_date_time(it.time.unwrap_or_default().from_ms);
        [it.id.to_string(), asked, state(it).to_owned(), rto, rpo, approvers]
    });
    ReportSection::new(
        "Earlier runs",
        [ReportBlock::table(
            ["Drill", "Requested", "Outcome", "RTO", "RPO", "Approval wait"],
            rows,
        )],
    )
}

fn summary(drill: &v1::Drill, plan: &v1::DrillPlan, is_restore: bool) -> Vec<String> {
    let outcome = match outcome(drill) {
        Some(DrillOutcome::Passed) => "passed",
        Some(DrillOutcome::MissedTarget) => "ran all its steps, and missed a target",
        Some(DrillOutcome::Aborted) => "was aborted",
        Some(DrillOutcome::Interrupted) => "was interrupted",
        Some(DrillOutcome::NotStarted) => "did not start, and changed nothing",
        _ => "is still running",
    };
    let colon = if drill.reason.is_empty() { "" } else { ": " };
    let mut all = vec![format!("The drill of {} {outcome}{colon}{}.", plan.service, drill.reason)];
    if !drill.waiting_for.is_empty() {
        all.push(format!("It is waiting: {}.", drill.waiting_for));
    }
    if let Some(ms) = measured_rto_rpo(drill).0.filter(|_| !is_restore) {
        all.push(format!("The longest time without a write was {}.", format_duration(ms)));
        all.extend(
            drill
                .approval_ms
                .map(|ms| format!("The wait for approval took {}.", format_duration(ms))),
        );
        all.push(match drill.measured.as_ref().and_then(|it| it.lost_rows) {
            None => "Lost rows have not been counted.".to_owned(),
            Some(0) => "No acknowledged row was lost.".to_owned(),
            Some(rows) => format!("The service lost {}.", pluralize(rows, "acknowledged row")),
        });
    }
    if !drill.stranded.is_empty() {
        all.push(format!(
            "The primary has not moved back to {}, where the drill started: {}.",
            drill.home, drill.stranded
        ));
    }
    all
}

fn key_figures(
    drill: &v1::Drill,
    targets: v1::RecoveryTargets,
    is_restore: bool,
) -> Vec<KeyFigure> {
    let (seen, (rto, rpo)) = (drill.measured.clone().unwrap_or_default(), measured_rto_rpo(drill));
    let is_whole = ran_all_steps(drill);
    let figure = |label, meaning, value: Option<u64>, target: Option<u64>| {
        // An incomplete drill can miss a target, but cannot count as meeting it.
        let is_met = value.zip(target).map(|(ms, most)| ms <= most).filter(|met| is_whole || !met);
        let value = value.map_or("not measured".to_owned(), format_duration);
        KeyFigure::new(&format!("{label}: {meaning}"), value, "").with_target(label, target, is_met)
    };
    if is_restore {
        return vec![
            figure("RTO", "time of the restore and its checks", rto, targets.rto_ms),
            figure("RPO", "age of the newest commit", rpo, targets.rpo_ms),
            KeyFigure::new("Checks that passed", seen.acked.to_string(), ""),
        ];
    }
    let lost = seen.lost_rows.map_or("not counted".to_owned(), |rows| rows.to_string());
    vec![
        figure("RTO", "longest time without a write", rto, targets.rto_ms),
        figure("RPO", "longest span of lost writes", rpo, targets.rpo_ms),
        KeyFigure::new("Lost rows", lost, format!("of {} acknowledged", seen.acked)),
    ]
}

fn step_event(taken: &v1::drill::Taken) -> TimelineEvent {
    let time = taken.time.unwrap_or_default();
    let parts = [
        ("Expected", &taken.forecast),
        ("Primary afterwards", &taken.primary_after),
        ("Revision", &taken.revision.to_string()),
    ];
    let parts = parts.iter().filter(|(_, it)| !it.is_empty());
    TimelineEvent {
        at_ms: time.from_ms,
        took_ms: time.until_ms.checked_sub(time.from_ms),
        name: taken.step.clone(),
        text: parts.map(|(name, it)| format!("{name}: {it}.")).collect::<Vec<_>>().join(" "),
        tone: StatusColor::Plain,
    }
}

fn probe_section(drill: &v1::Drill) -> ReportSection {
    let seen = drill.measured.clone().unwrap_or_default();
    let attempts = format!(
        "The probe is a client that writes one row after another: {} acknowledged, {} failed. It \
         retries quickly during an outage, so the error limit below (probe_errors_percent) counts \
         the time in which writes failed, not the attempts.",
        pluralize(seen.acked, "write"),
        pluralize(seen.failed, "attempt"),
    );
    let rows = guard_results(drill).map(|(name, limit, worst)| {
        let (meaning, unit): (_, fn(u64) -> String) = match name {
            "probe_errors_percent" => {
                ("share of a minute in which writes failed", |it| format!("{it} %"))
            }
            "lag_ms" => ("replay lag of a standby", format_duration),
            _ => ("time between two acknowledged writes", format_duration),
        };
        [name.to_owned(), meaning.to_owned(), unit(limit), unit(worst)]
    });
    let guards = ReportBlock::table(["Guard", "Meaning", "Aborts above", "Worst"], rows);
    let waits = drill
        .approval_ms
        .map(|_| " The time spent waiting for approval does not count toward the probe's limits.");
    ReportSection::new(
        "Probe and guards",
        [ReportBlock::Text(attempts + waits.unwrap_or_default()), guards],
    )
}

fn details_section(drill: &v1::Drill, plan: &v1::DrillPlan) -> ReportSection {
    let time = drill.time.unwrap_or_default();
    let over = |text: String| if drill.ended_revision > 0 { text } else { String::new() };
    let facts = ReportBlock::name_value_list([
        ("Reason", drill.reason.clone()),
        ("Service", plan.service.clone()),
        ("Plan", describe_steps(plan).join("; ")),
        ("Window", plan.window.as_ref().map(text::weekly_window).unwrap_or_default()),
        ("Requested", format!("{} by {}", format_date_time(time.from_ms), drill.by)),
        ("Ended", over(format_date_time(time.until_ms))),
        ("Original primary", drill.home.clone()),
        ("Audit log", over(format!("revisions {} to {}", drill.id, drill.ended_revision))),
        ("Hash", drill.hash.clone()),
    ]);
    ReportSection::new("Drill record", [facts])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_is_no_html_and_no_link() {
        let drill = v1::Drill { reason: r"<img src=x> \[a](b)".to_owned(), ..v1::Drill::default() };
        assert!(
            markdown_report(&drill).contains(r"- Reason: \<img src=x> \\\[a](b)"),
            "{}",
            markdown_report(&drill)
        );
    }

    #[test]
    fn json_calls_the_return_step_home_as_earlier_releases_did() {
        let steps = vec![v1::DrillStep { action: "home".into(), ..Default::default() }];
        let taken = v1::drill::Taken { step: DrillStep::Home.to_string(), ..Default::default() };
        let plan = Some(v1::DrillPlan { steps, ..Default::default() });
        let shown = as_json(&v1::Drill { plan, taken: vec![taken], ..Default::default() });
        assert_eq!([&shown["plan"]["steps"][0], &shown["steps"][0]["step"]], ["home", "home"]);
    }

    #[test]
    fn a_step_has_its_time_and_only_a_whole_drill_meets_a_target() {
        let targets = Some(v1::RecoveryTargets { rto_ms: Some(1_000), rpo_ms: None });
        let time = Some(v1::TimeSpan { from_ms: 5_000, until_ms: 6_500 });
        let mut drill = v1::Drill {
            plan: Some(v1::DrillPlan { targets, ..Default::default() }),
            taken: vec![v1::drill::Taken { step: "switchover".into(), time, ..Default::default() }],
            worst: Some(v1::DrillGuards { probe_gap_ms: Some(400), ..Default::default() }),
            outcome: "passed".into(),
            ended_revision: 9,
            ..Default::default()
        };
        assert!(
            markdown_report(&drill).contains("| 00:00:05.000 | switchover | 1.5 s |"),
            "{}",
            markdown_report(&drill)
        );
        assert!(markdown_report(&drill).contains("RTO target 1 s: met"));
        drill.outcome = "aborted".into();
        assert!(!markdown_report(&drill).contains(": met"));
    }
}
