//! The `regent doctor` checks for a service as a whole: the problems in its health summary, and
//! risks in its policy.

use super::DoctorFinding;
use super::finding::PolicyShortfall;
use crate::decide::roles::LeaderView;
use crate::decide::summary::{self, ServiceSummary};
use crate::spec::{ApprovalPolicy, LossBound, ServiceSpec};
use crate::state::role::grant_checks::FailoverEvidence;
use crate::state::version::STRICT_EVIDENCE_LEVEL;

pub(super) fn examine_health(
    view: &LeaderView<'_>,
    spec: &ServiceSpec,
    summary: &ServiceSummary,
) -> Vec<DoctorFinding> {
    let problems = summary.problems.iter().filter(|it| it.severity != summary::ProblemSeverity::Ok);
    let mut found = Vec::from_iter(problems.cloned().map(DoctorFinding::Listed));
    let freeze = view.state.active_freeze(&spec.name, view.wall);
    found.extend(freeze.map(|it| DoctorFinding::Frozen(it.0, it.to_string())));
    found
}

pub(super) fn examine_policy(view: &LeaderView<'_>, spec: &ServiceSpec) -> Vec<DoctorFinding> {
    let warnings = spec.warnings().into_iter().map(|it| match it.problem.code() {
        Some("loss_bound_too_low") => DoctorFinding::PolicyCannotHold(PolicyShortfall::LossBound {
            max_ms: spec.policy.loss_bound.max_ms,
            usual_ms: LossBound::default_max_ms(spec.policy.ttl_ms),
        }),
        _ => DoctorFinding::PolicyRisky(it),
    });
    let mut found: Vec<_> = warnings.collect();
    if spec.policy.placement.hold_limit_ms > 0
        && FailoverEvidence::of(view.state, &spec.name, None)
            .is_some_and(|it| it.earlier_fencer_limit_ms().is_none())
    {
        found.push(DoctorFinding::PolicyCannotHold(PolicyShortfall::HoldLimit));
    }
    // `approvals.explicit_fence_waiver` cannot be declared below this feature level.
    if view.state.feature_level() >= STRICT_EVIDENCE_LEVEL
        && spec.policy.approvals == ApprovalPolicy::default()
    {
        found.push(DoctorFinding::FenceWaiverImplicit);
    }
    let unplaced = spec.instances.iter().filter(|it| it.locality.zone.is_empty());
    let unplaced: Vec<_> = unplaced.map(|it| it.name.clone()).collect();
    if !unplaced.is_empty() {
        found.push(DoctorFinding::ZonesUnchecked(unplaced));
    }
    found
}
