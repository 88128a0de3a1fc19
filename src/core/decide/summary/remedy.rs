//! Chooses the operator's next step during an outage, including what to do if a missing host never
//! returns.
//!
//! A step may suggest a command only in a state in which that command makes progress. The tests in
//! `roles/tests/remedies.rs` run each suggestion.

use std::cmp::Reverse;

use super::evidence::HealthEvidence;
use crate::decide::health::ServiceHealth;
use crate::decide::roles::{flap_control_reason, is_in_scope};
use crate::id::InstanceName;
use crate::reason;
use crate::reason::Reason;
use crate::spec::{InstanceSpec, OnLossBoundViolation, OnTooFewSyncStandbys};
use crate::state::role::grant_checks::{FailoverEvidence, check_promotable};
use crate::state::role::row::ServiceRole;

/// An ordinary failover has promoted a standby within this time.
const USUAL_FAILOVER_MS: u64 = 15_000;

impl HealthEvidence<'_> {
    /// Returns the operator's next step if only quarantined data is left.
    pub fn quarantined_last_copy_remedy(&self) -> Option<Reason> {
        let service = &self.spec.name;
        let is_due = self.view.state.is_down_to_last_copy(service)
            && !self.role.is_some_and(ServiceRole::admits_quarantined);
        is_due.then(|| reason!(next_last_copy, service, options = self.freeze_option()))
    }

    /// Returns the operator's next step if a failover or switchover depends on an approval request.
    pub fn approval_request_remedy(&self) -> Option<Reason> {
        let row = self.pending_role_change().filter(|row| row.to.is_none())?;
        let (asked, service) = (row.approval.as_ref()?, &self.spec.name);
        let (id, to) = (asked.id, &asked.candidate);
        let old = row.from.as_ref().map_or("the former primary", InstanceName::as_str);
        // An instance that has been declared again may be the missing primary, and then no
        // promotion is needed.
        let role = self.role?;
        let declared = self.spec.instances.iter().map(|one| &one.name);
        let instances = Vec::from_iter(declared.filter(|name| !role.instances.contains_key(*name)));
        match &asked.answer {
            None if role.holder.is_none() && !instances.is_empty() => {
                Some(reason!(next_await_agents, instances))
            }
            None if asked.without_out => Some(reason!(next_approve_unfenced, service, id, old, to)),
            None => Some(reason!(next_approve, service, id, to)),
            Some(answer) if !answer.granted => Some(self.step_after_denial(old, to)),
            // Suggest no waiver: the approval either includes one already, or only lets the
            // failover begin and cannot waive a proof.
            Some(_) if asked.without_out || asked.survives_lease_renewal() => None,
            Some(_) => {
                let lacks_proof = FailoverEvidence::of(self.view.state, service, None)?
                    .fencing_proof(to)
                    .is_err();
                lacks_proof.then(|| reason!(next_waive_proof, service, id, old))
            }
        }
    }

    fn step_after_denial(&self, old: &str, candidate: &InstanceName) -> Reason {
        let (service, state) = (&self.spec.name, self.view.state);
        let options = match self.role.and_then(|role| role.fence.as_ref()) {
            None => self.failover_command_options(Some(candidate)),
            Some(_) if state.may_redirect_open_failover(service, None) => {
                Some(self.freeze_option().to_owned())
            }
            // The denial is binding, or some coordinators are too old to replace the request.
            Some(_) => None,
        };
        match options {
            Some(options) => reason!(next_fail_over_again, service, old, options),
            None => reason!(next_start_old_primary, old),
        }
    }

    /// Returns the operator's next step for a primary that is dead, hangs, or does not start
    /// accepting clients.
    pub fn failed_primary_remedy(&self, primary: &InstanceName) -> Reason {
        let service = &self.spec.name;
        if let Some(row) = self.pending_role_change() {
            let began = self.failover_start_time().filter(|_| row.to.is_none());
            let is_stuck = began.is_some_and(|at| at < self.wall_time_ago(USUAL_FAILOVER_MS));
            return match self.long_replay_problem() {
                Some(replay) => replay.next,
                None if is_stuck && self.policy_refuses_loss() => {
                    reason!(next_return_or_restore, primary)
                }
                None => reason!(next_wait_or_explain, service, kind = row.kind.name()),
            };
        }
        if self.service.quarantine.is_some() {
            return reason!(next_services_show, service);
        }
        if self.role.is_some_and(|role| role.paused.is_some()) {
            return reason!(next_resume, service);
        }
        let Some(options) = self.failover_command_options(None) else {
            return reason!(next_start_candidate, primary);
        };
        if self.policy_refuses_loss() && self.lacks_sync_standbys() {
            return reason!(next_return_or_restore, primary);
        }
        match flap_control_reason(self.view, service) {
            Some(_) => reason!(next_fail_over_flapping, service, primary, options),
            None => reason!(next_fail_over, service, primary, options),
        }
    }

    /// Returns the operator's next step for a primary whose commits wait for the synchronous
    /// standby `standby`.
    pub fn missing_standby_remedy(&self, standby: &InstanceName) -> Reason {
        let service = &self.spec.name;
        let target = ServiceHealth::of(self.view, service).ok().and_then(|health| {
            let others = self.spec.instances.iter().filter(|one| one.name != *health.primary);
            let is_ready = |name| {
                health.check_switchover_possible(name).is_ok()
                    && health.is_streaming(name)
                    && !health.is_catching_up(name)
            };
            self.preferred_candidate(others.filter(|one| is_ready(&one.name)))
        });
        if let Some(to) = target {
            let options = self.freeze_option();
            return reason!(next_start_standby_or_switch, service, standby, to, options);
        }
        if self.spec.policy.on_too_few_sync == OnTooFewSyncStandbys::Degrade {
            return reason!(next_start_standby);
        }
        let degrade = reason!(next_degrade, service);
        match self.recent_report(standby) {
            // The state machine refuses to replace an instance whose agent is connected.
            Some(_) => reason!(next_fix_standby, service, standby, degrade),
            None => reason!(next_replace_standby, service, standby, degrade),
        }
    }

    /// Returns the operator's next step when a hard RPO blocks commits. After the primary changes,
    /// a remote standby connects only once it has replayed its WAL, which looks like a broken link.
    pub fn blocked_by_rpo_remedy(&self, primary: &InstanceName) -> Reason {
        let otherwise = reason!(next_lift_rpo, service = self.spec.name);
        let backlogs = self.spec.remote_promotion_candidates(primary).filter_map(|name| {
            let seen = self.recent_report(name).filter(|it| !it.is_following(primary))?;
            Some((seen.replay_lag_bytes >> 20, name)).filter(|(mib, _)| *mib > 0)
        });
        match backlogs.min() {
            Some((mib, instance)) => reason!(next_await_remote_replay, instance, mib, otherwise),
            None => otherwise,
        }
    }

    /// Returns the command-line options with which `regent failover` can promote a standby now, or
    /// `None` if no eligible standby is reporting.
    pub fn failover_command_options(&self, requested: Option<&InstanceName>) -> Option<String> {
        let (role, primary) = (self.role?, self.primary_spec()?);
        let can_lead = |one: &&InstanceSpec| {
            one.name != primary.name
                && self.recent_report(&one.name).is_some()
                && check_promotable(self.spec, role, &one.name).is_ok()
        };
        let candidates = || self.spec.instances.iter().filter(can_lead);
        let is_default = |one: &InstanceSpec| {
            self.spec.is_same_region(&primary.name, &one.name)
                && is_in_scope(self.spec, Some(primary), one)
        };
        if candidates().any(is_default) {
            return Some(self.freeze_option().to_owned());
        }
        // With --to, a failover to another region requests approval before it fences the primary.
        let to = requested.filter(|name| candidates().any(|one| one.name == **name));
        let to = to.or_else(|| self.preferred_candidate(candidates()))?;
        Some(format!(" --to {to}{}", self.freeze_option()))
    }

    fn preferred_candidate<'s>(
        &self,
        instances: impl Iterator<Item = &'s InstanceSpec>,
    ) -> Option<&'s InstanceName> {
        let rank =
            |one: &InstanceSpec| self.spec.policy.placement.region_rank(&one.locality.region);
        instances.min_by_key(|one| (rank(one), Reverse(one.priority))).map(|one| &one.name)
    }

    fn freeze_option(&self) -> &'static str {
        match self.view.state.active_freeze(&self.spec.name, self.view.wall) {
            Some(_) => " --override-freeze",
            None => "",
        }
    }

    /// True if the policy in force refuses a failover that exceeds the loss bound. Changing it to
    /// "ask" during the outage would not help, because the stricter policy stays in force until the
    /// primary confirms the change.
    fn policy_refuses_loss(&self) -> bool {
        let policy = self.view.state.policy_in_force(&self.spec.name);
        policy.is_some_and(|it| it.loss_bound.on_violation == OnLossBoundViolation::Refuse)
    }

    /// True if too few synchronous standbys are reporting to prove that a failover loses nothing.
    fn lacks_sync_standbys(&self) -> bool {
        let names = self.spec.instances.iter().map(|one| &one.name);
        let reporting = names.filter(|name| self.recent_report(name).is_some());
        let set = self.role.and_then(|role| role.set.as_ref());
        set.is_some_and(|set| !set.is_degraded() && !set.has_fencing_quorum(reporting))
    }
}
