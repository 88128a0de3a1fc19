//! The findings about a service as a whole: the problems of its health summary, and its policy.

use super::finding::Shortfall;
use super::{Finding, instances};
use crate::decide::roles::View;
use crate::decide::summary::{self, ServiceSummary, Writes};
use crate::spec::{LossBound, ServiceSpec};
use crate::state::role::judge::Case;

pub(super) fn health(
    view: &View<'_>,
    spec: &ServiceSpec,
    summary: &ServiceSummary,
) -> Vec<Finding> {
    let mut found = Vec::new();
    let facts = spec.instances.iter().filter_map(|it| view.facts.of(&spec.name, &it.name));
    let conditions = facts.flat_map(|it| &it.observation.conditions);
    let told = Vec::from_iter(conditions.filter(|it| instances::OWN_FINDING.contains(&it.kind)));
    for (at, problem) in summary.problems.iter().enumerate() {
        let text = problem.what.to_string();
        let finding = match (problem.what.code(), summary.writes) {
            (_, Writes::Down) if at == 0 => Finding::WritesDown,
            (_, Writes::Unknown) if at == 0 => Finding::WritesUnknown,
            (Some("health_paused"), _) => continue,
            (Some("health_unprotected" | "health_tampered"), _) => Finding::Unprotected,
            (Some("health_region_behind"), _) => Finding::RpoExceeded,
            _ if problem.severity == summary::Severity::Ok => continue,
            _ if told.iter().any(|it| text.contains(&it.detail)) => continue,
            _ => Finding::Degraded,
        };
        found.push(finding(problem.clone()));
    }
    if let Some(pause) = view.state.roles().get(&spec.name).and_then(|it| it.paused.as_ref()) {
        found.push(Finding::Paused { by: pause.by.clone(), why: pause.reason.to_string() });
    }
    let freeze = view.state.freeze_of(&spec.name, view.wall);
    found.extend(freeze.map(|it| Finding::Frozen(it.0, it.to_string())));
    found
}

pub(super) fn policy(view: &View<'_>, spec: &ServiceSpec) -> Vec<Finding> {
    let warnings = spec.warnings().into_iter().map(|it| match it.problem.code() {
        Some("loss_bound_too_low") => Finding::PolicyCannotHold(Shortfall::LossBound {
            max_ms: spec.policy.loss_bound.max_ms,
            usual_ms: LossBound::usual_ms(spec.policy.ttl_ms),
        }),
        _ => Finding::PolicyRisky(it),
    });
    let mut found: Vec<_> = warnings.collect();
    if spec.policy.placement.hold_limit_ms > 0
        && Case::of(view.state, &spec.name, None).is_some_and(|it| it.earlier_limit_ms().is_none())
    {
        found.push(Finding::PolicyCannotHold(Shortfall::HoldLimit));
    }
    let unplaced = spec.instances.iter().filter(|it| it.locality.zone.is_empty());
    let unplaced: Vec<_> = unplaced.map(|it| it.name.clone()).collect();
    if !unplaced.is_empty() {
        found.push(Finding::ZonesUnchecked(unplaced));
    }
    found
}
