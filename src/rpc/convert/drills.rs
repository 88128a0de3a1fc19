//! Drills, forecasts and recovery figures, for the wire.

use regent_core::decide::forecast::{Event, Forecast, StopVerdict};
use regent_core::drill::{
    Extent, Fault, Guards, Lost, MAX_CUT_SECONDS, Measured, Plan, Step, Targets,
    USUAL_ANSWER_SECONDS,
};
use regent_core::id::{Revision, ServiceName};
use regent_core::limits::MAX_SELECTED;
use regent_core::spec::ServiceSpec;
use regent_core::state::drills::{Drill, Stage, Taken};
use regent_core::state::moves::Area;
use regent_core::state::recovery::{Outage, Summary, TierTargets};
use regent_core::time::WallMs;

use super::Invalid;
use super::common::{instance_name, service_name};
use super::operation::approval_out;
use super::reason::sentences;
use super::when::{destination_in, destination_out, span_out, weekly_in, weekly_out};
use crate::pb::v1;

/// What a step can do.
pub const ACTIONS: [&str; 9] = [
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

fn named(name: Option<impl ToString>) -> String {
    name.map(|it| it.to_string()).unwrap_or_default()
}

pub(super) fn fault_out((id, fault): (Revision, Fault)) -> v1::DrillFault {
    let cut_seconds = if let Fault::Cut { seconds } = fault { seconds } else { 0 };
    let detach_seconds = if let Fault::CutReplication { seconds } = fault { seconds } else { 0 };
    v1::DrillFault { id: id.0, kill: fault == Fault::Kill, cut_seconds, detach_seconds }
}

/// A fault of a later release is not caused, and so never confirmed.
pub(super) fn fault_in(told: v1::DrillFault) -> Option<(Revision, Fault)> {
    let fault = match (told.kill, told.cut_seconds, told.detach_seconds) {
        (true, 0, 0) => Fault::Kill,
        (false, seconds @ 1..=MAX_CUT_SECONDS, 0) => Fault::Cut { seconds },
        (false, 0, seconds @ 1..=MAX_CUT_SECONDS) => Fault::CutReplication { seconds },
        _ => return None,
    };
    Some((Revision(told.id), fault))
}

/// One step.
///
/// # Errors
/// [`Invalid`].
pub fn step_in(step: &v1::DrillStep) -> Result<Step, Invalid> {
    let instance = || {
        (!step.instance.is_empty()).then(|| instance_name("instance", &step.instance)).transpose()
    };
    let lose = |extent| Step::Lose {
        extent,
        answer_seconds: if step.answer_seconds == 0 {
            USUAL_ANSWER_SECONDS
        } else {
            step.answer_seconds
        },
        unprotected: step.unprotected,
    };
    Ok(match (step.action.as_str(), step.seconds) {
        ("stay" | "cut" | "cut_replication", 0) => {
            return Err(Invalid::new(
                "seconds",
                "it is missing or 0",
                "specify how long the step lasts",
            ));
        }
        ("switchover", _) => Step::Switchover {
            to: destination_in(&step.instance, &step.to_region)?,
            unprotected: step.unprotected,
        },
        ("stay", seconds) => Step::Stay { seconds },
        ("home", _) => Step::Home,
        ("restore", _) => Step::Restore { recipe: step.recipe.clone() },
        ("kill", _) => Step::Strike { fault: Fault::Kill, instance: instance()? },
        ("cut", seconds) => Step::Strike { fault: Fault::Cut { seconds }, instance: instance()? },
        ("cut_replication", seconds) => {
            Step::Strike { fault: Fault::CutReplication { seconds }, instance: instance()? }
        }
        ("lose_zone", _) => lose(Extent::Zone),
        ("lose_region", _) => lose(Extent::Region),
        (other, _) => {
            return Err(Invalid::new(
                "do",
                format!("there is no step {other:?}"),
                format!("use one of {}", ACTIONS.join(", ")),
            ));
        }
    })
}

fn step_out(step: &Step) -> v1::DrillStep {
    let of = |action: &str, seconds| v1::DrillStep {
        action: action.to_owned(),
        seconds,
        ..Default::default()
    };
    match step {
        Step::Switchover { to, unprotected } => {
            let (instance, to_region) = destination_out(to);
            v1::DrillStep { instance, to_region, unprotected: *unprotected, ..of("switchover", 0) }
        }
        Step::Stay { seconds } => of("stay", *seconds),
        Step::Home => of("home", 0),
        Step::Restore { recipe } => v1::DrillStep { recipe: recipe.clone(), ..of("restore", 0) },
        Step::Strike { fault: Fault::Kill, instance } => {
            v1::DrillStep { instance: named(instance.as_ref()), ..of("kill", 0) }
        }
        Step::Strike { fault: Fault::Cut { seconds }, instance } => {
            v1::DrillStep { instance: named(instance.as_ref()), ..of("cut", *seconds) }
        }
        Step::Strike { fault: Fault::CutReplication { seconds }, instance } => {
            v1::DrillStep { instance: named(instance.as_ref()), ..of("cut_replication", *seconds) }
        }
        &Step::Lose { extent, answer_seconds, unprotected } => {
            let action = if extent == Extent::Zone { "lose_zone" } else { "lose_region" };
            v1::DrillStep { answer_seconds, unprotected, ..of(action, 0) }
        }
    }
}

fn targets_in(targets: Option<v1::RecoveryTargets>) -> Targets {
    let v1::RecoveryTargets { rto_ms, rpo_ms } = targets.unwrap_or_default();
    Targets { rto_ms, rpo_ms }
}

fn targets_out(Targets { rto_ms, rpo_ms }: Targets) -> Option<v1::RecoveryTargets> {
    Some(v1::RecoveryTargets { rto_ms, rpo_ms })
}

fn guards_out(guards: Guards) -> Option<v1::DrillGuards> {
    let [lag_ms, probe_errors_percent, probe_gap_ms] = guards.named().map(|(_, value)| Some(value));
    Some(v1::DrillGuards { lag_ms, probe_errors_percent, probe_gap_ms })
}

/// Guards, with the usual limits for those that are not set.
pub fn guards_in(guards: Option<v1::DrillGuards>) -> Guards {
    let given = guards.unwrap_or_default();
    Guards {
        lag_ms: given.lag_ms.unwrap_or(Guards::USUAL.lag_ms),
        probe_errors_percent: given
            .probe_errors_percent
            .unwrap_or(Guards::USUAL.probe_errors_percent),
        probe_gap_ms: given.probe_gap_ms.unwrap_or(Guards::USUAL.probe_gap_ms),
    }
}

/// A plan, checked as far as that needs no cluster.
///
/// # Errors
/// [`Invalid`].
pub fn plan_in(plan: &v1::DrillPlan, now: WallMs) -> Result<Plan, Invalid> {
    let steps = plan
        .steps
        .iter()
        .enumerate()
        .map(|(at, step)| step_in(step).map_err(|it| it.within(&format!("steps[{at}]"))));
    let plan = Plan {
        name: plan.name.clone(),
        service: service_name("service", &plan.service)?,
        window: plan
            .window
            .as_ref()
            .map(|it| weekly_in(it, now))
            .transpose()
            .map_err(|it| it.within("window"))?,
        targets: targets_in(plan.targets),
        guards: guards_in(plan.guards),
        steps: steps.collect::<Result<_, _>>()?,
    };
    plan.check(now).map_err(|(field, problem, fix)| Invalid {
        field,
        problem: problem.to_string(),
        fix: fix.to_string(),
    })?;
    Ok(plan)
}

/// A plan, for the wire. It names each default.
pub fn plan_out(plan: &Plan) -> v1::DrillPlan {
    v1::DrillPlan {
        name: plan.name.clone(),
        service: plan.service.to_string(),
        window: plan.window.as_ref().and_then(weekly_out),
        targets: targets_out(plan.targets),
        guards: guards_out(plan.guards),
        steps: plan.steps.iter().map(step_out).collect(),
    }
}

/// The figures of a probe.
pub fn measured_in(figures: v1::ProbeFigures) -> Measured {
    let v1::ProbeFigures { acked, failed, gap_ms, errors_percent, error, lost_rows, lost_ms } =
        figures;
    let lost = lost_rows.map(|row_count| Lost { row_count, span_ms: lost_ms });
    Measured { acked_count: acked, failed_count: failed, gap_ms, errors_percent, error, lost }
}

/// The same, for the wire.
pub fn measured_out(measured: Measured) -> v1::ProbeFigures {
    let Measured { acked_count: acked, failed_count: failed, gap_ms, errors_percent, error, lost } =
        measured;
    let (lost_rows, lost_ms) = (lost.map(|it| it.row_count), lost.map_or(0, |it| it.span_ms));
    v1::ProbeFigures { acked, failed, gap_ms, errors_percent, error, lost_rows, lost_ms }
}

/// A drill.
pub fn drill_out(id: Revision, row: &Drill) -> v1::Drill {
    let taken = |it: &Taken| v1::drill::Taken {
        step: it.step.to_string(),
        instance: it.instance.to_string(),
        forecast: it.forecast.to_string(),
        revision: it.begun.revision.0,
        time: Some(v1::TimeSpan {
            from_ms: it.begun.at.0,
            until_ms: it.ended.as_ref().map_or(0, |(end, _)| end.at.0),
        }),
        primary_after: named(it.ended.as_ref().and_then(|(_, primary)| primary.as_ref())),
    };
    let end = (row.stage == Stage::Over).then_some(row.since);
    v1::Drill {
        id: id.0,
        plan: Some(plan_out(&row.plan)),
        by: row.by.clone(),
        time: Some(v1::TimeSpan { from_ms: row.at.0, until_ms: end.map_or(0, |end| end.at.0) }),
        probe: row.probe.0,
        stage: row.stage.as_str().to_owned(),
        outcome: named(row.outcome.as_ref().map(|(outcome, _)| outcome.as_str())),
        reason: named(row.outcome.as_ref().map(|(_, why)| why)),
        home: named(row.home.as_ref().map(|(home, _)| home)),
        stranded: named(row.stranded.as_ref()),
        taken: row.taken.iter().map(taken).collect(),
        measured: Some(measured_out(row.measured.clone())),
        worst: guards_out(row.worst),
        started_revision: row.home.as_ref().map_or(0, |(_, at)| at.0),
        ended_revision: end.map_or(0, |end| end.revision.0),
        approval_ms: row.approval_ms,
        waiting_for: String::new(),
        hash: named(end.map(|_| row.hash())),
    }
}

/// What a simulation supposes, each with its name for people.
///
/// # Errors
/// [`Invalid`].
pub fn events_in(request: &v1::SimulateRequest) -> Result<Vec<(Event, String)>, Invalid> {
    let mut events = Vec::new();
    for name in &request.kill {
        events.push((Event::Kill(instance_name("kill", name)?), name.clone()));
    }
    for name in &request.crash {
        events.push((Event::Crash(instance_name("crash", name)?), name.clone()));
    }
    for (name, ms) in &request.lag_ms {
        events.push((Event::Lag(instance_name("lag", name)?, *ms), name.clone()));
    }
    for place in &request.down {
        let area = Area { region: place.region.clone(), zone: place.zone.clone() };
        events.push((Event::Down(area.clone()), area.to_string()));
    }
    if !(1..=MAX_SELECTED).contains(&events.len()) {
        return Err(Invalid::new(
            "faults",
            format!("there are {}", events.len()),
            format!("specify 1 to {MAX_SELECTED}"),
        ));
    }
    Ok(events)
}

/// A forecast.
pub fn forecast_out(service: &ServiceName, forecast: Forecast) -> v1::Forecast {
    v1::Forecast {
        service: service.to_string(),
        outcome: forecast.fate.as_str().to_owned(),
        summary: forecast.to_string(),
        candidates: forecast.primaries().map(ToString::to_string).collect(),
        loss: Some(v1::Loss { ms: forecast.loss.ms, bytes: forecast.loss.bytes }),
        takes_writes: forecast.takes_writes(),
        pause_ms: forecast.pause_ms,
        blocker: forecast.blocker.as_ref().map(ToString::to_string).unwrap_or_default(),
        doubt: forecast.doubt.as_ref().map(ToString::to_string).unwrap_or_default(),
        question: forecast.question.as_ref().map(approval_out),
        plan: forecast
            .plan
            .into_iter()
            .map(|(after_ms, text)| v1::forecast::Line { after_ms, text })
            .collect(),
    }
}

/// The stop check for one service on a host, or for the coordinators.
pub fn stop_verdict_out(verdict: &StopVerdict) -> v1::check_shutdown_response::Verdict {
    v1::check_shutdown_response::Verdict {
        service: verdict.service.as_ref().map(ToString::to_string).unwrap_or_default(),
        instances: verdict.instances.iter().map(ToString::to_string).collect(),
        stop: verdict.answer.word().to_owned(),
        why: super::reason::reason_out(&verdict.why),
        has_primary: verdict.has_primary,
    }
}

/// The targets of a tier.
pub fn tier_in(targets: v1::TierTargets) -> (u32, TierTargets) {
    let v1::TierTargets { tier, recovery, availability_ppm, max_drill_age_ms } = targets;
    (tier, TierTargets { recovery: targets_in(recovery), availability_ppm, max_drill_age_ms })
}

/// A service against its targets.
pub fn recovery_out(spec: &ServiceSpec, summary: &Summary<'_>) -> v1::Recovery {
    let TierTargets { recovery, availability_ppm, max_drill_age_ms } = summary.targets;
    let outage = |it: &&Outage| v1::recovery::Outage {
        time: Some(span_out(it.span)),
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
        missed: sentences(
            &recovery.missed_by(it.span.length_ms().saturating_sub(it.planned_ms), it.lost_ms),
        ),
    };
    let tier = spec.policy.placement.tier;
    v1::Recovery {
        service: spec.name.to_string(),
        targets: Some(v1::TierTargets {
            tier,
            recovery: targets_out(recovery),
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
