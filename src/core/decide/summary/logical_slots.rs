//! Reports the logical replication slots that a failover would leave behind, and those that a
//! recent failover or switchover did leave behind.

use super::evidence::HealthEvidence;
use super::failovers::FAILOVER_NOTICE_MS;
use super::value::{HealthProblem, InstanceState, ServiceSummary};
use crate::decide::catalog::{Code, ProblemSeverity};
use crate::decide::logical_slots::check_slots;
use crate::decide::roles::is_in_scope;
use crate::id::InstanceName;
use crate::reason;
use crate::role::logical_slots::{SlotCheck, SlotReadiness};
use crate::role::{CompletenessProof, RoleChangePhase};

impl HealthEvidence<'_> {
    /// Checks the primary's logical slots for a failover to `standby`. Returns `None` for the
    /// primary itself.
    pub fn slots_on(&self, standby: &InstanceName) -> Option<SlotCheck> {
        let role = self.role.filter(|role| role.holder.as_ref().is_some_and(|it| it != standby))?;
        let set = role.set.as_ref().filter(|set| !set.is_degraded());
        let is_sync = set.is_some_and(|set| set.members.contains(standby));
        let proof = is_sync.then_some(CompletenessProof::Recruits);
        check_slots(self.view, &self.spec.name, standby, proof)
    }

    pub fn logical_slot_problems(&self, summary: &ServiceSummary) -> Vec<HealthProblem> {
        let mut found = self.slots_left_behind();
        // A standby that does not stream is already reported as a problem of its own.
        let candidates = summary.instances.iter().filter(|it| {
            it.state == InstanceState::Streaming
                && self.spec.instance(&it.name).is_some_and(|one| {
                    self.spec.can_be_primary(one)
                        && is_in_scope(self.spec, self.primary_spec(), one)
                })
        });
        let checks = candidates.filter_map(|it| it.logical_slots.clone());
        let Some(check) = checks.reduce(SlotCheck::worst) else { return found };
        let faulty =
            check.describe(|it| it.lacks_expected_copy() || it == SlotReadiness::Invalidated);
        let unprotected = check
            .describe(|it| matches!(it, SlotReadiness::NotCopied | SlotReadiness::SwitchoverOnly));
        for (code, why) in
            [(Code::LogicalSlotNotReady, faulty), (Code::LogicalSlotUnprotected, unprotected)]
        {
            found.extend(why.map(|why| {
                let what = reason!(health_slots_at_risk, why);
                HealthProblem::new(code, what, reason!(next_see_logical_slots))
            }));
        }
        found
    }

    /// Returns a problem for each recent role change at which a slot was not known to be ready.
    fn slots_left_behind(&self) -> Vec<HealthProblem> {
        let operations = self.view.state.role_operations_of(&self.spec.name);
        let problems = operations.filter_map(|(id, row)| {
            let check = row.logical_slots.as_ref()?;
            let (.., at) = row.history.iter().find(|it| it.0 == RoleChangePhase::Promote)?;
            let is_recent = self.view.wall.0.saturating_sub(at.0) <= FAILOVER_NOTICE_MS;
            let why = check.warning().filter(|_| is_recent)?;
            let what =
                reason!(health_slots_left, kind = row.kind.name(), id, to = row.to.as_ref()?, why);
            let mut problem =
                HealthProblem::new(Code::LogicalSlotLost, what, reason!(next_check_consumers));
            // An active-active pair needs `wal_level = logical` for Regent's own slots, so that setting
            // is no sign of a consumer.
            if check.slots.is_empty() && self.view.state.pair_of(&self.spec.name).is_some() {
                problem.severity = ProblemSeverity::Ok;
            }
            Some(HealthProblem { since: Some(*at), operation: Some(id), ..problem })
        });
        problems.collect()
    }
}
