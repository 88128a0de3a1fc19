//! Reports problems with fencers, disk space and drills, which affect no client now but could harm
//! the next failover.

use std::collections::BTreeMap;

use super::evidence::HealthEvidence;
use super::value::HealthProblem;
use crate::calendar::{TimeSpan, format_utc};
use crate::decide::catalog::{Code, ProblemSeverity};
use crate::id::{InstanceName, Revision, ServiceName};
use crate::reason;
use crate::reason::Reason;
use crate::role::FencerGuarantee;
use crate::role::condition::ConditionKind;
use crate::role::observe::{InstanceStatusReport, ServerRunState};
use crate::state::ReplicatedState;
use crate::state::drills::{DrillOutcome, DrillRow, DrillStage};
use crate::state::windows::Window;

/// Free disk space below which an instance is reported. It is twice PostgreSQL's default
/// `max_wal_size`, because a new primary retains WAL until the old one has rejoined.
const MIN_FREE_BYTES: u64 = 2 << 30;

/// The newest drill with a result, keyed by service and by whether it is a restore drill (true) or
/// a failover drill (false).
pub(in crate::decide) type LastDrills<'a> = BTreeMap<(&'a ServiceName, bool), LastDrill<'a>>;

#[derive(Clone, Copy)]
pub(in crate::decide) struct LastDrill<'a> {
    id: Revision,
    pub row: &'a DrillRow,
    /// Why the drill failed or did not move the primary back, or `None` if it fully succeeded.
    pub failure: Option<&'a Reason>,
    /// True if the previous drill also failed.
    follows_failure: bool,
}

/// Returns each service's newest finished drills. Drills that were aborted or never started are
/// skipped, because they show nothing about the service.
pub(in crate::decide) fn last_drills(state: &ReplicatedState) -> LastDrills<'_> {
    let mut last = LastDrills::new();
    for (id, row) in state.drills().iter().filter(|(_, it)| it.stage == DrillStage::Over) {
        let failure = match &row.outcome {
            None | Some((DrillOutcome::NotStarted, _)) => continue,
            Some((_, why)) if why.code().is_some_and(|it| it.starts_with("aborted_")) => continue,
            Some((DrillOutcome::Passed, _)) => row.stranded.as_ref(),
            Some((_, why)) => row.stranded.as_ref().or(Some(why)),
        };
        let key = (&row.plan.service, row.plan.is_restore());
        let follows_failure = last.get(&key).is_some_and(|it| it.failure.is_some());
        last.insert(key, LastDrill { id: *id, row, failure, follows_failure });
    }
    last
}

impl LastDrill<'_> {
    fn problem(&self) -> Option<HealthProblem> {
        let (id, plan, why) = (self.id, &self.row.plan.name, self.failure?);
        let (severity, what) = match self.follows_failure {
            true => (ProblemSeverity::Critical, reason!(health_drill_failed_again, id, plan, why)),
            false => (Code::DrillFailed.severity(), reason!(health_drill_failed, id, plan, why)),
        };
        let problem = HealthProblem::new(Code::DrillFailed, what, reason!(next_repeat_drill, id));
        Some(HealthProblem { severity, operation: Some(id), ..problem })
    }
}

/// Returns the free space on the instance's fullest disk, or `None` if unknown. Agents measure it
/// only while the server runs, and older agents measure only the data disk.
pub(in crate::decide) fn free_bytes(seen: &InstanceStatusReport) -> Option<u64> {
    let data = (seen.disk_free_bytes > 0).then_some(seen.disk_free_bytes);
    let least = seen.gauges.min_free_bytes.into_iter().chain(data).min();
    least.filter(|_| matches!(seen.run_state, ServerRunState::Primary | ServerRunState::Standby))
}

/// Returns the problem for an instance whose fencer is not guaranteed to kill the server when the
/// lease expires.
pub fn weak_fencer_problem(instance: &InstanceName) -> HealthProblem {
    HealthProblem::new(
        Code::FencerWeak,
        reason!(health_fencer_weak, instance),
        reason!(next_arm_fencer),
    )
    .for_instance(instance)
}

impl HealthEvidence<'_> {
    pub fn safety_margin_problems(&self, drills: &LastDrills<'_>) -> Vec<HealthProblem> {
        let (service, mut found) = (&self.spec.name, Vec::new());
        for instance in self.spec.instances.iter().map(|it| &it.name) {
            let Some(seen) = self.recent_report(instance) else { continue };
            found.extend(self.fencer_problem(instance, seen));
            let is_low = |free: &u64| {
                *free < MIN_FREE_BYTES && seen.condition(ConditionKind::DiskFull).is_none()
            };
            if let Some(free) = free_bytes(seen).filter(is_low) {
                let what = reason!(
                    health_disk_low,
                    instance,
                    free = free >> 20,
                    least = MIN_FREE_BYTES >> 20
                );
                found.push(
                    HealthProblem::new(Code::DiskLow, what, self.low_disk_space_remedy())
                        .for_instance(instance),
                );
            }
        }
        let last = [false, true].map(|is_restore| drills.get(&(service, is_restore)));
        found.extend(last.into_iter().flatten().filter_map(LastDrill::problem));
        found.extend(self.view.state.windows().values().filter_map(|row| self.missed_drill(row)));
        let tier = self.view.state.tiers().get(&self.spec.policy.placement.tier);
        let now = TimeSpan { from: self.view.wall, until: self.view.wall };
        if let Some(most_ms) = tier.and_then(|it| it.max_drill_age_ms)
            && self.view.state.availability_summary(self.spec, now).is_drill_due
        {
            let what = reason!(health_drill_due, hours = most_ms.div_ceil(3_600_000));
            found.push(HealthProblem::new(Code::DrillDue, what, reason!(next_run_drill)));
        }
        found
    }

    fn missed_drill(&self, window: &Window) -> Option<HealthProblem> {
        let plan = &window.drill_schedule().filter(|it| it.plan.service == self.spec.name)?.plan;
        let opening = window.missed_drill_opening(self.view.wall)?;
        let refused = self.view.state.drills().values().rev().find(|row| {
            (&row.plan.name, &row.plan.service) == (&plan.name, &plan.service)
                && row.at >= opening.from
        });
        let (why, next) = match refused.and_then(|row| row.outcome.as_ref()) {
            Some((_, why)) => (why.clone(), reason!(next_drill_list, service = plan.service)),
            None => (reason!(no_probe_asked), reason!(next_start_probe, service = plan.service)),
        };
        let what =
            reason!(health_drill_missed, plan = plan.name, at = format_utc(opening.from), why);
        Some(HealthProblem {
            since: Some(opening.until),
            ..HealthProblem::new(Code::DrillMissed, what, next)
        })
    }

    fn fencer_problem(
        &self,
        instance: &InstanceName,
        seen: &InstanceStatusReport,
    ) -> Option<HealthProblem> {
        let is_weak = self.role?.instances.get(instance)?.fencer == FencerGuarantee::Weak;
        let (took_ms, budget_ms) = (seen.fencer.slowest_fence_ms, seen.fencer.fence_budget_ms);
        // A fencer also loses its guarantee if fencing took longer than its time budget, but that
        // case needs a different fix.
        let (code, what, next) = if is_weak && took_ms <= budget_ms {
            return Some(weak_fencer_problem(instance));
        } else if took_ms.saturating_mul(2) > budget_ms {
            let next = reason!(next_raise_budget, ms = took_ms.saturating_mul(2));
            (Code::FencerSlow, reason!(health_fencer_slow, instance, took_ms, budget_ms), next)
        } else if seen.fencer.has_kernel_deadline == Some(false) && seen.fencer.watchdog_ms == 0 {
            (
                Code::FencerNoDeadline,
                reason!(health_no_deadline, instance),
                reason!(next_replace_fencer, service = self.spec.name),
            )
        } else if seen.versions.fencer != seen.versions.agent {
            let next = reason!(next_replace_fencer, service = self.spec.name);
            (Code::FencerOld, reason!(health_fencer_old, instance), next)
        } else {
            return None;
        };
        Some(HealthProblem::new(code, what, next).for_instance(instance))
    }
}
