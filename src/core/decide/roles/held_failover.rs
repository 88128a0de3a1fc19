//! Requests approval instead of failing over automatically, during a change freeze or when the
//! policy requires approval.
//!
//! The request is made before the old primary is fenced, and is withdrawn if the primary recovers.
//! Approving it only lets the failover start: it never replaces a safety proof. See the freeze
//! window approval rule (H6) and the automatic failover approval rule (H9).
//!
//! Restarting the same primary in a new epoch needs no approval. The Raft leader does that if the
//! primary has only lost its lease, or if no standby could take over.

use std::cmp::Reverse;

use super::cross_region::CANDIDATE_UNREACHABLE_TIMEOUT;
use super::fence::REINSTATE_AFTER;
use super::verdict::{PrimaryDiagnosis, PrimaryHealthVerdict};
use super::{ReconcileAction, ReconcilePass};
use crate::command::{RoleCommand, StateCommand};
use crate::id::{InstanceName, Revision};
use crate::reason;
use crate::reason::Reason;
use crate::role::{DataLoss, FenceKind};
use crate::spec::InstanceSpec;
use crate::state::role::announcement;
use crate::state::role::row::{Approval, Fence};
use crate::state::windows::ActiveFreeze;
use crate::time::Micros;

/// The verdict recorded on a fence whose only purpose is to restart the same primary in a new
/// epoch.
const SAME_PRIMARY_VERDICT: &str = "GrantAgain";
/// How long a primary has to stop so that it can be restarted in a new epoch. After this time, its
/// fence continues as an ordinary failover.
const SAME_PRIMARY_STOP_TIMEOUT: Micros = Micros::from_ms(30_000);
/// A denied failover request is closed once the primary has been healthy for this long. A primary
/// in a crash loop fails again sooner, so the denial stays in force.
const STABLE_RECOVERY_TIME: Micros = Micros::from_ms(3_000);

impl<'l> ReconcilePass<'l> {
    /// Returns the change freeze that applies to this service now, if any.
    pub(super) fn active_freeze(&self) -> Option<ActiveFreeze<'l>> {
        self.view.state.active_freeze(self.name, self.view.wall)
    }

    /// Returns the action that replaces an automatic failover during a change freeze, or when the
    /// policy requires approval: an approval request, or a restart of the same primary.
    ///
    /// Returns `None` if the failover may start. That includes one that an operator requested, and
    /// one that continues an unfinished promotion.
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

    /// Returns the standbys that an automatic failover could promote now.
    pub(super) fn possible_successors(&self) -> impl Iterator<Item = &'l InstanceSpec> {
        let others = self
            .spec
            .instances
            .iter()
            .filter(|instance| Some(&instance.name) != self.role.holder.as_ref());
        others.filter(|one| self.could_take_over(one))
    }

    /// Returns true if at least one standby could be promoted, and the policy requires approval for
    /// a failover to each such standby.
    pub(super) fn policy_requires_approval(&self) -> bool {
        let asks = |one: &InstanceSpec| {
            self.role
                .holder
                .as_ref()
                .is_some_and(|holder| self.spec.policy_requires_approval(holder, &one.name))
        };
        self.possible_successors().map(asks).min() == Some(true)
    }

    /// Returns true if the primary has recovered, so that the approval request should be closed. A
    /// denied request is closed only after the primary has stayed healthy for
    /// `STABLE_RECOVERY_TIME`.
    pub(super) fn has_primary_recovered(&mut self, asked: &Approval, is_well: bool) -> bool {
        let now = self.view.now;
        self.memory.healthy_since = is_well.then(|| self.memory.healthy_since.unwrap_or(now));
        self.memory
            .healthy_since
            .take_if(|since| !asked.is_denied() || now.since(*since) >= STABLE_RECOVERY_TIME)
            .is_some()
    }

    /// Returns true if the request shows a bound on the data loss, although the primary has since
    /// reported commits that skip its standbys.
    fn understates_unprotected_loss(&self, asked: &Approval) -> bool {
        asked.loss != DataLoss::default()
            && self.evidence(None).is_some_and(|case| case.may_lose_unprotected_commits())
    }

    /// Explains whether a change freeze or the policy is holding back the failover.
    fn held_failover_reason(&self) -> String {
        match self.active_freeze().filter(|_| !self.policy_requires_approval()) {
            Some(freeze) => format!("{freeze} is in force"),
            None => reason!(policy_asks, when = self.spec.policy.failover_approval()).to_string(),
        }
    }

    /// Describes, for an approval request, how the failover is expected to prove that the old
    /// primary is fenced, or why no proof is expected.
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
                let standbys = Vec::from_iter(members.filter(heard));
                // Below feature level 20, only the leader's memory knows about such commits.
                let is_reported =
                    self.view.facts.were_commits_synchronous(self.name, holder) == Some(false);
                match case.has_unprotected_commits() || is_reported {
                    true => reason!(proof_by_receipts_unprotected, holder, standbys),
                    false => reason!(proof_by_receipts, holder, standbys),
                }
            }
            Ok(()) if self.is_reachable(holder) => reason!(proof_by_agent, holder),
            Ok(()) if !case.can_fence_by_lease_expiry() => {
                reason!(proof_missing, why = reason!(lapse_proves_nothing, holder))
            }
            Ok(()) if witnesses.is_empty() => reason!(proof_by_lapse, holder),
            Ok(()) => reason!(proof_by_witnesses, holder, witnesses),
        }
    }

    /// Returns true if the primary is reachable and has only lost its lease, so that restarting it
    /// in a new epoch would fix the service. Under the agent takeover rule (E2), an expired lease
    /// cannot be resumed.
    fn needs_only_new_lease(&self) -> bool {
        self.engine() != crate::spec::EngineKind::Driver
            && self.is_lease_expiry_final()
            && self.role.paused.is_none()
            && self.can_repromote_old_primary(Micros(0))
    }

    /// Proposes to fence the primary and restart it in a new epoch. The same instance stays
    /// primary, so this needs no approval.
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

    /// Returns the next action under a fence that was opened only to restart the same primary.
    /// Returns `None` for any other fence, or once `SAME_PRIMARY_STOP_TIMEOUT` has passed.
    pub(super) fn same_primary_action(
        &self,
        fence: &Fence,
        since: Micros,
    ) -> Option<ReconcileAction> {
        let keeps_same_primary = matches!(
            &fence.kind,
            FenceKind::Failover { verdict, .. } if verdict == SAME_PRIMARY_VERDICT
        );
        let waits = || {
            ReconcileAction::Wait(
                "waiting for the primary to stop before it restarts as primary (in a new \
                 epoch)"
                    .to_owned(),
            )
        };
        (keeps_same_primary && since < SAME_PRIMARY_STOP_TIMEOUT).then(|| {
            self.reinstate_old_primary(fence, REINSTATE_AFTER, false).unwrap_or_else(waits)
        })
    }

    /// Returns the next action while a failover is held back by an approval request. Closes the
    /// request when its cause is gone, for example when the freeze ends or the primary recovers.
    ///
    /// A denied request stays in force after the freeze, until the primary has recovered.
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
        // An isolated primary is reported as healthy until the isolation has lasted a while, and a
        // new Raft leader restarts that timer. Do not mistake this for a recovery.
        let is_well = finding.verdict == PrimaryHealthVerdict::Healthy
            && self.memory.isolated_since.is_none();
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
                let flag = if asked.overrides_freeze_window() { " --override-freeze" } else { "" };
                let way = format!("`regent failover {name}{flag}` fails over anyway");
                return ReconcileAction::Wait(format!(
                    "{what}; {} has denied the failover; {way}",
                    denied.by
                ));
            }
            (None, false) if asked.is_required_by_policy() => reason!(policy_asks_no_more),
            (None, false) => reason!(freeze_over),
            _ if self.role.paused.is_some() => reason!(service_paused),
            _ if self.understates_unprotected_loss(asked) => reason!(loss_became_unknown),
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
