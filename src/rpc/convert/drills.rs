//! Converts disaster recovery drills, failure forecasts and recovery statistics to and from
//! protobuf.

use regent_core::decide::forecast::{Forecast, ForecastEvent, HostStopVerdict};
use regent_core::drill::{
    DEFAULT_APPROVAL_SECONDS, DrillAbortMetrics, DrillFault, DrillMeasurements, DrillPlan,
    DrillStep, LostRows, MAX_NETWORK_PARTITION_SECONDS, RecoveryTargets, SimulatedOutageScope,
};
use regent_core::id::{Revision, ServiceName};
use regent_core::limits::MAX_SELECTOR_NAMES;
use regent_core::spec::ServiceSpec;
use regent_core::state::drills::{DrillRow, DrillStage, StartedStep};
use regent_core::state::moves::ZoneOrRegion;
use regent_core::state::recovery::{AvailabilitySummary, Outage, TierRecoveryTargets};
use regent_core::time::WallMs;

use super::InvalidField;
use super::common::{parse_instance_name, parse_service_name};
use super::logical_slots::slot_check_to_proto;
use super::operation::approval_to_proto;
use super::reason::render_reasons;
use super::schedule::{
    destination_from_proto, destination_to_proto, span_to_proto, weekly_schedule_from_proto,
    weekly_to_proto,
};
use crate::pb::v1;

/// The valid actions of a drill step.
pub const DRILL_STEP_ACTIONS: [&str; 9] = [
    "switchover",
    "stay",
    "home",
    "kill",
    "cut",
    "restore",
    "cut_replication",
    "lose_zone",
    "lose_region",
];

fn name_or_empty(name: Option<impl ToString>) -> String {
    name.map(|it| it.to_string()).unwrap_or_default()
}

pub(super) fn fault_to_proto((id, fault): (Revision, DrillFault)) -> v1::DrillFault {
    let cut_seconds = if let DrillFault::Cut { seconds } = fault { seconds } else { 0 };
    let detach_seconds =
        if let DrillFault::CutReplication { seconds } = fault { seconds } else { 0 };
    v1::DrillFault { id: id.0, kill: fault == DrillFault::Kill, cut_seconds, detach_seconds }
}

/// Returns `None` for a fault that only a later release knows, so the agent neither injects nor
/// confirms it.
pub(super) fn fault_from_proto(message: v1::DrillFault) -> Option<(Revision, DrillFault)> {
    let fault = match (message.kill, message.cut_seconds, message.detach_seconds) {
        (true, 0, 0) => DrillFault::Kill,
        (false, seconds @ 1..=MAX_NETWORK_PARTITION_SECONDS, 0) => DrillFault::Cut { seconds },
        (false, 0, seconds @ 1..=MAX_NETWORK_PARTITION_SECONDS) => {
            DrillFault::CutReplication { seconds }
        }
        _ => return None,
    };
    Some((Revision(message.id), fault))
}

/// Parses one step of a drill plan.
///
/// # Errors
/// [`InvalidField`].
pub fn step_from_proto(step: &v1::DrillStep) -> Result<DrillStep, InvalidField> {
    let instance = || {
        (!step.instance.is_empty())
            .then(|| parse_instance_name("instance", &step.instance))
            .transpose()
    };
    let lose = |extent| DrillStep::Lose {
        extent,
        answer_seconds: if step.answer_seconds == 0 {
            DEFAULT_APPROVAL_SECONDS
        } else {
            step.answer_seconds
        },
        unprotected: step.unprotected,
    };
    Ok(match (step.action.as_str(), step.seconds) {
        ("stay" | "cut" | "cut_replication", 0) => {
            return Err(InvalidField::new(
                "seconds",
                "it is missing or 0",
                "specify how long the step lasts",
            ));
        }
        ("switchover", _) => DrillStep::Switchover {
            to: destination_from_proto(&step.instance, &step.to_region)?,
            unprotected: step.unprotected,
        },
        ("stay", seconds) => DrillStep::Stay { seconds },
        ("home", _) => DrillStep::Home,
        ("restore", _) => DrillStep::Restore { recipe: step.recipe.clone() },
        ("kill", _) => DrillStep::Strike { fault: DrillFault::Kill, instance: instance()? },
        ("cut", seconds) => {
            DrillStep::Strike { fault: DrillFault::Cut { seconds }, instance: instance()? }
        }
        ("cut_replication", seconds) => DrillStep::Strike {
            fault: DrillFault::CutReplication { seconds },
            instance: instance()?,
        },
        ("lose_zone", _) => lose(SimulatedOutageScope::Zone),
        ("lose_region", _) => lose(SimulatedOutageScope::Region),
        (other, _) => {
            return Err(InvalidField::new(
                "do",
                format!("there is no step {other:?}"),
                format!("use one of {}", DRILL_STEP_ACTIONS.join(", ")),
            ));
        }
    })
}

fn step_to_proto(step: &DrillStep) -> v1::DrillStep {
    let of = |action: &str, seconds| v1::DrillStep {
        action: action.to_owned(),
        seconds,
        ..Default::default()
    };
    match step {
        DrillStep::Switchover { to, unprotected } => {
            let (instance, to_region) = destination_to_proto(to);
            v1::DrillStep { instance, to_region, unprotected: *unprotected, ..of("switchover", 0) }
        }
        DrillStep::Stay { seconds } => of("stay", *seconds),
        DrillStep::Home => of("home", 0),
        DrillStep::Restore { recipe } => {
            v1::DrillStep { recipe: recipe.clone(), ..of("restore", 0) }
        }
        DrillStep::Strike { fault: DrillFault::Kill, instance } => {
            v1::DrillStep { instance: name_or_empty(instance.as_ref()), ..of("kill", 0) }
        }
        DrillStep::Strike { fault: DrillFault::Cut { seconds }, instance } => {
            v1::DrillStep { instance: name_or_empty(instance.as_ref()), ..of("cut", *seconds) }
        }
        DrillStep::Strike { fault: DrillFault::CutReplication { seconds }, instance } => {
            v1::DrillStep {
                instance: name_or_empty(instance.as_ref()),
                ..of("cut_replication", *seconds)
            }
        }
        &DrillStep::Lose { extent, answer_seconds, unprotected } => {
            let action =
                if extent == SimulatedOutageScope::Zone { "lose_zone" } else { "lose_region" };
            v1::DrillStep { answer_seconds, unprotected, ..of(action, 0) }
        }
    }
}

fn targets_from_proto(targets: Option<v1::RecoveryTargets>) -> RecoveryTargets {
    let v1::RecoveryTargets { rto_ms, rpo_ms } = targets.unwrap_or_default();
    RecoveryTargets { rto_ms, rpo_ms }
}

fn targets_to_proto(
    RecoveryTargets { rto_ms, rpo_ms }: RecoveryTargets,
) -> Option<v1::RecoveryTargets> {
    Some(v1::RecoveryTargets { rto_ms, rpo_ms })
}

fn guards_to_proto(guards: DrillAbortMetrics) -> Option<v1::DrillGuards> {
    let [lag_ms, probe_errors_percent, probe_gap_ms] =
        guards.named_values().map(|(_, value)| Some(value));
    Some(v1::DrillGuards { lag_ms, probe_errors_percent, probe_gap_ms })
}

/// Parses a drill's safety limits, and uses the default for each one that is not set.
pub fn safety_limits_from_proto(guards: Option<v1::DrillGuards>) -> DrillAbortMetrics {
    let given = guards.unwrap_or_default();
    DrillAbortMetrics {
        lag_ms: given.lag_ms.unwrap_or(DrillAbortMetrics::DEFAULT.lag_ms),
        probe_errors_percent: given
            .probe_errors_percent
            .unwrap_or(DrillAbortMetrics::DEFAULT.probe_errors_percent),
        probe_gap_ms: given.probe_gap_ms.unwrap_or(DrillAbortMetrics::DEFAULT.probe_gap_ms),
    }
}

/// Parses a drill plan, and runs the checks that need no cluster state.
///
/// # Errors
/// [`InvalidField`].
pub fn plan_from_proto(plan: &v1::DrillPlan, now: WallMs) -> Result<DrillPlan, InvalidField> {
    let steps =
        plan.steps.iter().enumerate().map(|(at, step)| {
            step_from_proto(step).map_err(|it| it.within(&format!("steps[{at}]")))
        });
    let plan = DrillPlan {
        name: plan.name.clone(),
        service: parse_service_name("service", &plan.service)?,
        window: plan
            .window
            .as_ref()
            .map(|it| weekly_schedule_from_proto(it, now))
            .transpose()
            .map_err(|it| it.within("window"))?,
        targets: targets_from_proto(plan.targets),
        guards: safety_limits_from_proto(plan.guards),
        steps: steps.collect::<Result<_, _>>()?,
    };
    plan.check(now).map_err(|(field, problem, fix)| InvalidField {
        field,
        problem: problem.to_string(),
        fix: fix.to_string(),
    })?;
    Ok(plan)
}

/// Converts a drill plan, with every default written out.
pub fn plan_to_proto(plan: &DrillPlan) -> v1::DrillPlan {
    v1::DrillPlan {
        name: plan.name.clone(),
        service: plan.service.to_string(),
        window: plan.window.as_ref().and_then(weekly_to_proto),
        targets: targets_to_proto(plan.targets),
        guards: guards_to_proto(plan.guards),
        steps: plan.steps.iter().map(step_to_proto).collect(),
    }
}

pub fn probe_figures_from_proto(figures: v1::ProbeFigures) -> DrillMeasurements {
    let v1::ProbeFigures { acked, failed, gap_ms, errors_percent, error, lost_rows, lost_ms } =
        figures;
    let lost = lost_rows.map(|row_count| LostRows { row_count, span_ms: lost_ms });
    DrillMeasurements {
        acked_count: acked,
        failed_count: failed,
        gap_ms,
        errors_percent,
        error,
        lost,
    }
}

pub fn probe_stats_to_proto(measured: DrillMeasurements) -> v1::ProbeFigures {
    let DrillMeasurements {
        acked_count: acked,
        failed_count: failed,
        gap_ms,
        errors_percent,
        error,
        lost,
    } = measured;
    let (lost_rows, lost_ms) = (lost.map(|it| it.row_count), lost.map_or(0, |it| it.span_ms));
    v1::ProbeFigures { acked, failed, gap_ms, errors_percent, error, lost_rows, lost_ms }
}

pub fn drill_to_proto(id: Revision, row: &DrillRow) -> v1::Drill {
    let taken = |it: &StartedStep| v1::drill::Taken {
        step: it.step.to_string(),
        instance: it.instance.to_string(),
        forecast: it.forecast.to_string(),
        revision: it.begun.revision.0,
        time: Some(v1::TimeSpan {
            from_ms: it.begun.at.0,
            until_ms: it.ended.as_ref().map_or(0, |(end, _)| end.at.0),
        }),
        primary_after: name_or_empty(it.ended.as_ref().and_then(|(_, primary)| primary.as_ref())),
    };
    let end = (row.stage == DrillStage::Over).then_some(row.since);
    v1::Drill {
        id: id.0,
        plan: Some(plan_to_proto(&row.plan)),
        by: row.by.clone(),
        time: Some(v1::TimeSpan { from_ms: row.at.0, until_ms: end.map_or(0, |end| end.at.0) }),
        probe: row.probe.0,
        stage: row.stage.as_str().to_owned(),
        outcome: name_or_empty(row.outcome.as_ref().map(|(outcome, _)| outcome.as_str())),
        reason: name_or_empty(row.outcome.as_ref().map(|(_, why)| why)),
        home: name_or_empty(row.home.as_ref().map(|(home, _)| home)),
        stranded: name_or_empty(row.stranded.as_ref()),
        taken: row.taken.iter().map(taken).collect(),
        measured: Some(probe_stats_to_proto(row.measured.clone())),
        worst: guards_to_proto(row.worst),
        started_revision: row.home.as_ref().map_or(0, |(_, at)| at.0),
        ended_revision: end.map_or(0, |end| end.revision.0),
        approval_ms: row.approval_ms,
        waiting_for: String::new(),
        hash: name_or_empty(end.map(|_| row.hash())),
    }
}

/// Parses the failures that a simulation assumes, each with its display name.
///
/// # Errors
/// [`InvalidField`].
pub fn simulated_failures_from_proto(
    request: &v1::SimulateRequest,
) -> Result<Vec<(ForecastEvent, String)>, InvalidField> {
    let mut events = Vec::new();
    for name in &request.kill {
        events.push((ForecastEvent::Kill(parse_instance_name("kill", name)?), name.clone()));
    }
    for name in &request.crash {
        events.push((ForecastEvent::Crash(parse_instance_name("crash", name)?), name.clone()));
    }
    for (name, ms) in &request.lag_ms {
        events.push((ForecastEvent::Lag(parse_instance_name("lag", name)?, *ms), name.clone()));
    }
    for place in &request.down {
        let area = ZoneOrRegion { region: place.region.clone(), zone: place.zone.clone() };
        events.push((ForecastEvent::Down(area.clone()), area.to_string()));
    }
    if !(1..=MAX_SELECTOR_NAMES).contains(&events.len()) {
        return Err(InvalidField::new(
            "faults",
            format!("there are {}", events.len()),
            format!("specify 1 to {MAX_SELECTOR_NAMES}"),
        ));
    }
    Ok(events)
}

pub fn forecast_to_proto(service: &ServiceName, forecast: Forecast) -> v1::Forecast {
    v1::Forecast {
        service: service.to_string(),
        outcome: forecast.role_outcome.as_str().to_owned(),
        summary: forecast.to_string(),
        candidates: forecast.possible_primaries().map(ToString::to_string).collect(),
        loss: Some(v1::Loss { ms: forecast.loss.ms, bytes: forecast.loss.bytes }),
        takes_writes: forecast.accepts_writes_unattended(),
        pause_ms: forecast.pause_ms,
        blocker: forecast.blocker.as_ref().map(ToString::to_string).unwrap_or_default(),
        doubt: forecast.doubt.as_ref().map(ToString::to_string).unwrap_or_default(),
        logical_slots: forecast.logical_slots.as_ref().map(slot_check_to_proto),
        question: forecast.approval_request.as_ref().map(approval_to_proto),
        plan: forecast
            .plan
            .into_iter()
            .map(|(after_ms, text)| v1::forecast::Line { after_ms, text })
            .collect(),
    }
}

/// Converts the verdict on whether a host's instances of one service, or its coordinators, can be
/// stopped safely.
pub fn stop_verdict_to_proto(verdict: &HostStopVerdict) -> v1::check_shutdown_response::Verdict {
    v1::check_shutdown_response::Verdict {
        service: verdict.service.as_ref().map(ToString::to_string).unwrap_or_default(),
        instances: verdict.instances.iter().map(ToString::to_string).collect(),
        stop: verdict.answer.as_str().to_owned(),
        why: super::reason::reason_to_proto(&verdict.why),
        has_primary: verdict.has_primary,
    }
}

/// Returns a tier's number and its recovery targets.
pub fn recovery_tier_from_proto(targets: v1::TierTargets) -> (u32, TierRecoveryTargets) {
    let v1::TierTargets { tier, recovery, availability_ppm, max_drill_age_ms } = targets;
    (
        tier,
        TierRecoveryTargets {
            recovery: targets_from_proto(recovery),
            availability_ppm,
            max_drill_age_ms,
        },
    )
}

/// Builds the report that compares a service's outages with its recovery targets.
pub fn recovery_report_to_proto(
    spec: &ServiceSpec,
    summary: &AvailabilitySummary<'_>,
) -> v1::Recovery {
    let TierRecoveryTargets { recovery, availability_ppm, max_drill_age_ms } = summary.targets;
    let outage =
        |it: &&Outage| v1::recovery::Outage {
            time: Some(span_to_proto(it.span)),
            detect_ms: it.detected_at.0.saturating_sub(it.span.from.0),
            cause: it.cause.clone(),
            operation: it.operation.map_or(0, |id| id.0),
            lost_ms: it.lost_ms,
            planned_ms: it.planned_ms,
            approval_ms: it.approval_ms.unwrap_or(0),
            discarded_count: (summary.losses.iter())
                .filter(|loss| loss.operation.is_some() && loss.operation == it.operation)
                .map(|loss| loss.discarded.count)
                .max(),
            missed: render_reasons(&recovery.missed_target_reasons(
                it.span.length_ms().saturating_sub(it.planned_ms),
                it.lost_ms,
            )),
        };
    let tier = spec.policy.placement.tier;
    v1::Recovery {
        service: spec.name.to_string(),
        targets: Some(v1::TierTargets {
            tier,
            recovery: targets_to_proto(recovery),
            availability_ppm,
            max_drill_age_ms,
        }),
        outages: summary.outages.iter().map(outage).collect(),
        partial: summary.is_partial,
        down_ms: summary.down_ms,
        observed_ms: Some(summary.observed_ms),
        availability_ppm: summary.availability_ppm,
        budget_ms: summary.budget_ms,
        drill_age_ms: summary.drill_age_ms,
        drill_due: summary.is_drill_due,
    }
}
