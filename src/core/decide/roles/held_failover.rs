//! During a freeze, or where the policy says so, the leader requests approval where it would fail over
//! (protocol.md H6, H9).

use std::cmp::Reverse;

use super::cross_region::CANDIDATE_UNREACHABLE_TIMEOUT;
use super::fence::REINSTATE_AFTER;
use super::verdict::{PrimaryDiagnosis, PrimaryVerdict};
use super::{ReconcileAction, ReconcilePass};
use crate::command::{RoleCommand, StateCommand};
use crate::id::{InstanceName, Revision};
use crate::reason;
use crate::reason::Reason;
use crate::role::FenceKind;
use crate::spec::InstanceSpec;
use crate::state::role::announcement;
use crate::state::role::row::{Approval, Fence};
use crate::state::windows::ActiveFreeze;
use crate::time::Micros;

/// The verdict of a fence that is to give the role to the old primary again.
const SAME_PRIMARY_VERDICT: &str = "GrantAgain";
/// A primary that has not stopped by then cannot get it, and the fence goes on as any failover.
const SAME_PRIMARY_STOP_TIMEOUT: Micros = Micros::from_ms(30_000);
/// A denial ends when the primary has been well for this long. A crash loop is shorter.
const STABLE_RECOVERY_TIME: Micros = Micros::from_ms(3_000);

impl<'l> ReconcilePass<'l> {
    pub(super) fn active_freeze(&self) -> Option<ActiveFreeze<'l>> {
        self.view.state.active_freeze(self.name, self.view.wall)
    }

    /// The question that takes the place of a fence. A role change that has begun goes on without one.
    pub(super) fn hold_back_failover(&self, finding: &PrimaryDiagnosis) -> Option<ReconcileAction> {
        if announcement::announced_failover(self.view.state, self.name, self.role)
            .is_some_and(|(_, row)| !row.is_automatic())
        {
            return None;
        }
        let (asks, freeze) = (self.policy_requires_approval(), self.active_freeze());
        if self.role.promoted.is_none() || !asks && freeze.is_none() {
            return None;
        }
        let best = self.possible_successors().max_by_key(|one| {
            (self.replayed_position(&one.name), one.priority, Reverse(&one.name))
        });
        let Some(to) = best.filter(|_| !self.needs_only_new_lease()).map(|one| one.name.clone())
        else {
            return Some(self.restart_in_new_epoch(finding));
        };
        let (verdict, reason) = (finding.verdict.as_str().to_owned(), finding.reason.clone());
        let text = format!(
            "{verdict}: {reason}; would have failed over to {to}, but {}",
            self.held_failover_reason()
        );
        let seen = self.role.epoch;
        let command = match freeze.filter(|_| !asks) {
            Some(freeze) => RoleCommand::HoldBack { freeze: freeze.0, to, verdict, seen, reason },
            None => {
                let (holds, proofs) = (self.replayed_position(&to), self.expected_proofs());
                RoleCommand::AskFirst { to, holds, proofs, verdict, seen, reason, excess: None }
            }
        };
        Some(ReconcileAction::Do(StateCommand::Role(self.name.clone(), command), text))
    }

    /// The instances that a failover could choose now.
    pub(super) fn possible_successors(&self) -> impl Iterator<Item = &'l InstanceSpec> {
        let others =
            self.spec.instances.iter().filter(|it| Some(&it.name) != self.role.holder.as_ref());
        others.filter(|one| self.could_take_over(one))
    }

    /// Whether there are such instances, and the policy wants a yes for each of them.
    pub(super) fn policy_requires_approval(&self) -> bool {
        let asks = |one: &InstanceSpec| {
            self.role
                .holder
                .as_ref()
                .is_some_and(|it| self.spec.policy_requires_approval(it, &one.name))
        };
        self.possible_successors().map(asks).min() == Some(true)
    }

    /// Whether the primary's recovery ends the request. A denial ends only after the recovery has lasted.
    pub(super) fn has_primary_recovered(&mut self, asked: &Approval, is_well: bool) -> bool {
        let now = self.view.now;
        self.memory.healthy_since = is_well.then(|| self.memory.healthy_since.unwrap_or(now));
        self.memory
            .healthy_since
            .take_if(|since| !asked.is_denied() || now.since(*since) >= STABLE_RECOVERY_TIME)
            .is_some()
    }

    fn held_failover_reason(&self) -> String {
        match self.active_freeze().filter(|_| !self.policy_requires_approval()) {
            Some(freeze) => format!("{freeze} is in force"),
            None => reason!(policy_asks, when = self.spec.policy.failover_approval()).to_string(),
        }
    }

    /// The proofs that the failover will rest on, as far as the leader sees them coming.
    pub(super) fn expected_proofs(&self) -> Reason {
        let (Some(holder), Some(case)) = (&self.role.holder, self.evidence(None)) else {
            return Reason::NONE;
        };
        let heard = |name: &&InstanceName| self.is_reachable(name);
        let witnesses = Vec::from_iter(case.failsafe_witnesses().filter(heard));
        let members = self.role.set.iter().flat_map(|set| &set.members);
        match self.check_proofs_obtainable() {
            Err(why) => reason!(proof_missing, why),
            Ok(()) if !self.role.can_expiry_prove_fencing(self.spec.policy.mode) => {
                reason!(proof_by_receipts, holder, standbys = Vec::from_iter(members.filter(heard)))
            }
            Ok(()) if self.is_reachable(holder) => reason!(proof_by_agent, holder),
            Ok(()) if !case.can_fence_by_lease_expiry() => {
                reason!(proof_missing, why = reason!(lapse_proves_nothing, holder))
            }
            Ok(()) if witnesses.is_empty() => reason!(proof_by_lapse, holder),
            Ok(()) => reason!(proof_by_witnesses, holder, witnesses),
        }
    }

    /// Whether the primary is there, and lacks only its lease: a lapse is final (E2).
    fn needs_only_new_lease(&self) -> bool {
        self.engine() != crate::spec::EngineKind::Driver
            && self.is_lease_expiry_final()
            && self.role.paused.is_none()
            && self.can_repromote_old_primary(Micros(0))
    }

    /// This changes no primary, so it needs no approval.
    fn restart_in_new_epoch(&self, finding: &PrimaryDiagnosis) -> ReconcileAction {
        let (kind, reason) = (
            FenceKind::Failover { verdict: SAME_PRIMARY_VERDICT.to_owned(), to: None },
            finding.reason.clone(),
        );
        let held = match self.active_freeze() {
            Some(_) => "a change freeze is in force",
            None => "a failover would need approval",
        };
        let text = format!(
            "{}: {reason}; {held}, so restarting the same primary in a new epoch",
            finding.verdict
        );
        ReconcileAction::Do(
            StateCommand::Role(
                self.name.clone(),
                RoleCommand::OpenFence { kind, seen: self.role.epoch, reason },
            ),
            text,
        )
    }

    /// The next step under such a fence. `None`: it is another fence, or its time is over.
    pub(super) fn same_primary_action(
        &self,
        fence: &Fence,
        since: Micros,
    ) -> Option<ReconcileAction> {
        let is_such = matches!(&fence.kind, FenceKind::Failover { verdict, .. } if verdict == SAME_PRIMARY_VERDICT);
        let waits = || {
            ReconcileAction::Wait(
                "waiting for the primary to stop before it restarts as primary (in a new \
                 epoch)"
                    .to_owned(),
            )
        };
        (is_such && since < SAME_PRIMARY_STOP_TIMEOUT).then(|| {
            self.reinstate_old_primary(fence, REINSTATE_AFTER, false).unwrap_or_else(waits)
        })
    }

    /// The question ends with its reason. A denial outlasts the freeze, and ends when the primary is back.
    pub(super) fn await_held_failover(
        &mut self,
        id: Revision,
        asked: &Approval,
        finding: &PrimaryDiagnosis,
    ) -> ReconcileAction {
        let (what, name) = (format!("{}: {}", finding.verdict, finding.reason), self.name);
        let away = self.memory.candidate_unavailable_since.take().unwrap_or(self.view.now);
        let is_gone = finding.verdict.calls_for_failover();
        if self.needs_only_new_lease() {
            return self.restart_in_new_epoch(finding);
        }
        // A new leader calls an isolated primary healthy, until that has lasted.
        let is_well =
            finding.verdict == PrimaryVerdict::Healthy && self.memory.isolated_since.is_none();
        let is_back = self.has_primary_recovered(asked, is_well);
        let is_held = match (asked.is_required_by_policy(), &self.role.holder) {
            (true, Some(holder)) => {
                self.spec.policy_requires_approval(holder, &asked.candidate)
                    && (self.policy_requires_approval()
                        || self.possible_successors().next().is_none())
            }
            _ => self.active_freeze().is_some(),
        };
        let why = match (&asked.answer, is_held) {
            _ if is_back => reason!(primary_is_back),
            (Some(denied), _) => {
                let flag = if asked.is_about_freeze() { " --override-freeze" } else { "" };
                let way = format!("`regent failover {name}{flag}` fails over anyway");
                return ReconcileAction::Wait(format!(
                    "{what}; {} has denied the failover; {way}",
                    denied.by
                ));
            }
            (None, false) if asked.is_required_by_policy() => reason!(policy_asks_no_more),
            (None, false) => reason!(freeze_over),
            _ if self.role.paused.is_some() => reason!(service_paused),
            _ if self.view.now.since(away) >= CANDIDATE_UNREACHABLE_TIMEOUT => {
                reason!(failover_not_due)
            }
            (None, true) => match self.void_request_reason(asked, &asked.candidate) {
                Some(why) => why,
                None => {
                    self.memory.candidate_unavailable_since =
                        (!is_gone || !self.is_reachable(&asked.candidate)).then_some(away);
                    return ReconcileAction::Wait(format!(
                        "{what}; {}; waiting for approval: `regent approvals show {name}`",
                        self.held_failover_reason()
                    ));
                }
            },
        };
        self.propose_abort(id, why)
    }
}
