//! Recovers a service when only quarantined instances are left to promote, under the last copy
//! recovery rule (B3b).
//!
//! An instance is quarantined when its disk may have been rolled back, so its data may be old and
//! its fence acknowledgement proves nothing. The Raft leader never promotes such an instance
//! automatically. It tells the operator how to start a failover that accepts quarantined data,
//! picks the instance with the most WAL, and requests approval for an unknown loss.

use std::cmp::Reverse;

use super::candidates::PromotionCandidate;
use super::{ReconcileAction, ReconcilePass};
use crate::command::{RoleCommand, StateCommand};
use crate::id::{InstanceName, Revision};
use crate::reason;
use crate::reason::Reason;
use crate::role::Position;
use crate::spec::OnLossBoundViolation;
use crate::state::role::approval_request::{ApprovalProposal, OverridableRule};
use crate::state::role::grant_checks::FailoverEvidence;
use crate::state::role::row::Fence;
use crate::time::Micros;

/// How long to wait, after the service's role state last changed, for all instances to report where
/// their WAL ends. A quarantined agent retries its start at least every 6 s, so this allows for one
/// retry.
const POSITION_REPORT_TIMEOUT: Micros = Micros::from_ms(10_000);

impl<'l> ReconcilePass<'l> {
    /// Appends recovery instructions for the operator to a wait message, if only quarantined data
    /// is left and the wait would otherwise never end.
    pub(super) fn with_last_copy_hint(&self, action: ReconcileAction) -> ReconcileAction {
        let ReconcileAction::Wait(text) = &action else { return action };
        let rows = || self.role.instances.iter();
        if rows().all(|(_, row)| row.quarantined.is_none())
            || self.role.admits_quarantined()
            || !self.view.state.is_down_to_last_copy(self.name)
        {
            return action;
        }
        let way = reason!(next_last_copy, service = self.name, options = "");
        let holder = rows().find(|(name, _)| Some(*name) == self.role.holder.as_ref());
        ReconcileAction::Wait(
            match holder.and_then(|(name, row)| Some((name, row.quarantined.as_ref()?))) {
                Some((instance, why)) => {
                    format!("{}; {way}", reason!(health_instance_quarantined, instance, why))
                }
                None => format!("{text}; {way}"),
            },
        )
    }

    /// Returns the next action of a failover that has no trusted candidate and must use quarantined
    /// data. Returns `None` if the failover involves no such data, or if the policy refuses any
    /// loss above its bound.
    pub(super) fn last_copy_action(&self, fence: &Fence, since: Micros) -> Option<ReconcileAction> {
        let is_any =
            self.role.instances.keys().any(|name| self.role.quarantine_admission(name).is_some());
        let refuses = self.spec.policy.loss_bound.on_violation == OnLossBoundViolation::Refuse;
        if !(is_any || self.role.admits_quarantined()) || refuses {
            return None;
        }
        let case = self.evidence(None)?;
        let all = self.spec.instances.iter().map(|one| &one.name);
        let awaited: Vec<_> = all.filter(|name| case.wal_position_of(name).is_none()).collect();
        let is_early = !awaited.is_empty()
            && self.approval_request(fence).is_none()
            && self.role_unchanged_for() < POSITION_REPORT_TIMEOUT;
        let Some(candidate) = self.best_untrusted_candidate(fence, &case).filter(|_| !is_early)
        else {
            return Some(ReconcileAction::Wait(reason!(last_copy_awaits, awaited).to_string()));
        };
        let asked = self.approval_request(fence);
        let void = asked.and_then(|asked| {
            let broken = || {
                asked.promotion_mismatch_reason(
                    candidate,
                    case.wal_position_of(candidate),
                    case.max_data_loss(candidate),
                )
            };
            Some((asked.id, self.void_request_reason(asked, candidate).or_else(broken)?))
        });
        let Some(asked) = asked.filter(|_| void.is_none()) else {
            return Some(self.request_last_copy_approval(fence, &case, candidate, void));
        };
        let (id, why) = (asked.id, reason!(last_copy_may_be_old, candidate));
        let waits = match &asked.answer {
            None => reason!(approval_pending, id, why),
            Some(answer) if !answer.granted => reason!(approval_denied, id, by = answer.by, why),
            Some(answer) => match self.evidence(Some(id))?.fencing_proof(candidate) {
                Ok(_) => {
                    let text = format!(
                        "{} approved the promotion, though {why}; promoting the instance",
                        answer.by
                    );
                    let grant = || {
                        self.propose_grant(
                            fence,
                            candidate,
                            case.max_data_loss(candidate),
                            Some(id),
                            text,
                        )
                    };
                    return Some(self.lossless_alternative(fence, candidate).unwrap_or_else(grant));
                }
                Err(why) => {
                    let best = self.spec.instance(candidate).zip(case.wal_position_of(candidate));
                    let best = best.map(|(spec, position)| PromotionCandidate { spec, position });
                    if let Some(step) = self.obtain_fencing_proof(fence, best.as_ref(), since) {
                        return Some(step);
                    }
                    reason!(approval_awaits_proof, id, why)
                }
            },
        };
        Some(ReconcileAction::Wait(waits.to_string()))
    }

    /// Chooses among the quarantined instances that this failover accepts: the one that the
    /// operator specified, or else the one with the most WAL.
    ///
    /// Positions are compared by timeline instead of epoch, because an agent that has lost its
    /// state may not know the epoch of its WAL. Under the unique timeline rule (D9), each new
    /// primary has a higher timeline.
    fn best_untrusted_candidate(
        &self,
        fence: &Fence,
        case: &FailoverEvidence<'_>,
    ) -> Option<&'l InstanceName> {
        let could = self.spec.instances.iter().filter(|one| {
            self.role.untrusted_fence_ack(&one.name).is_some()
                && case.check_candidate_eligible(&one.name).is_ok()
                && fence.kind.requested_candidate().is_none_or(|requested| *requested == one.name)
        });
        let best = could.max_by_key(|one| {
            let end = case
                .wal_position_of(&one.name)
                .map(|Position { timeline, end, .. }| (timeline, end));
            (end, Some(&one.name) == self.role.holder.as_ref(), one.priority, Reverse(&one.name))
        });
        best.map(|one| &one.name)
    }

    /// Requests approval to promote `candidate` although its data may be old. The request overrides
    /// only the loss bound: a plain approval does not replace the proof that the old primary is
    /// fenced.
    fn request_last_copy_approval(
        &self,
        fence: &Fence,
        case: &FailoverEvidence<'_>,
        candidate: &InstanceName,
        replaces: Option<(Revision, Reason)>,
    ) -> ReconcileAction {
        let why = reason!(last_copy_may_be_old, candidate);
        let text =
            match case.fencing_proof(candidate).is_ok() || self.will_expiry_prove_fencing(case) {
                true => reason!(ask_last_copy, candidate, why),
                false => {
                    let holder = self.role.holder.as_ref().unwrap_or(candidate);
                    let reasons = vec![why, reason!(last_copy_may_run, holder)];
                    reason!(ask_last_copy_unproven, candidate, why = reason!(several, reasons))
                }
            };
        let said = format!("requesting approval: {text}");
        let (holds, overrides) =
            (case.wal_position_of(candidate), vec![OverridableRule::LossBound]);
        let candidate = candidate.clone();
        let question = Box::new(ApprovalProposal { candidate, holds, overrides, text, replaces });
        let command = RoleCommand::RequestApproval { operation: fence.operation, question };
        ReconcileAction::Do(StateCommand::Role(self.name.clone(), command), said)
    }
}
