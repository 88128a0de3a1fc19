//! The findings about a service as a whole: the problems of its health summary, and its policy.

use super::Finding;
use super::finding::Shortfall;
use crate::decide::roles::View;
use crate::decide::summary::{self, ServiceSummary};
use crate::spec::{Approvals, LossBound, ServiceSpec};
use crate::state::role::judge::Case;
use crate::state::version::EVIDENCE_LEVEL;

pub(super) fn health(
    view: &View<'_>,
    spec: &ServiceSpec,
    summary: &ServiceSummary,
) -> Vec<Finding> {
    let problems = summary.problems.iter().filter(|it| it.severity != summary::Severity::Ok);
    let mut found = Vec::from_iter(problems.cloned().map(Finding::Listed));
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
    // The key cannot be declared below its feature level.
    if view.state.level() >= EVIDENCE_LEVEL && spec.policy.approvals == Approvals::default() {
        found.push(Finding::FenceWaiverImplicit);
    }
    let unplaced = spec.instances.iter().filter(|it| it.locality.zone.is_empty());
    let unplaced: Vec<_> = unplaced.map(|it| it.name.clone()).collect();
    if !unplaced.is_empty() {
        found.push(Finding::ZonesUnchecked(unplaced));
    }
    found
}
