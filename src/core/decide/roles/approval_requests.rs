//! Decides when the Raft leader requests approval for a failover, and how it acts on the approvers'
//! decision.
//!
//! An approval is needed when the leader cannot prove that the old primary is fenced or that the
//! candidate has every acknowledged commit, or when the policy requires one. The leader first waits
//! briefly for proofs that may still arrive. Even after an approval, it prefers an outcome without
//! data loss if the old primary or a synchronous standby returns.

use super::fence::{OUT_OF_SCOPE, REINSTATE_AFTER, promotion_proofs};
use super::{ReconcileAction, ReconcilePass};
use crate::command::{RoleCommand, StateCommand};
use crate::id::{InstanceName, Revision};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::role::{DataLoss, FencingProof, Position};
use crate::spec::{ApprovalPolicy, OnLossBoundViolation, ReplicationMode};
use crate::state::role::approval_request::{ApprovalProposal, OverridableRule};
use crate::state::role::grant_checks::FailoverEvidence;
use crate::state::role::row::{Approval, Fence, RoleOperation};
use crate::state::version::REGIONS_LEVEL;
use crate::time::Micros;

/// How long a failover with an approved data loss waits for the WAL position of an instance that
/// has come back, because that instance may have the missing commits.
const RETURNED_INSTANCE_WAIT: Micros = Micros::from_ms(3_000);

impl ReconcilePass<'_> {
    /// Returns true if the cluster's feature level supports approval requests with `Terms`, such as
    /// an expiry and a minimum WAL position.
    pub(super) fn supports_approval_terms(&self) -> bool {
        self.view.state.cluster_row().feature_level >= REGIONS_LEVEL
    }

    /// Requests approval to promote `candidate` when proofs are missing or the policy requires it,
    /// and proposes the promotion once the approval is granted.
    ///
    /// # Errors
    /// Returns an error if there is nothing to propose now. It holds the reason to display, such as
    /// a pending or denied request, or `None` if there is nothing to add to the missing proofs.
    pub(super) fn seek_approval(
        &self,
        fence: &Fence,
        candidate: &InstanceName,
    ) -> Result<ReconcileAction, Option<Reason>> {
        let case = self.evidence(None).ok_or(None)?;
        case.check_candidate_eligible(candidate).map_err(|_| None)?;
        let (loss, candidate_position) =
            (case.max_data_loss(candidate), case.wal_position_of(candidate));
        let far = || self.remaining_remote_candidate(fence).map(|_| OUT_OF_SCOPE.to_owned());
        let (lacks, yes) = (
            promotion_proofs(&case, candidate, loss).err(),
            self.required_approval_reason(&case, candidate),
        );
        let lacks_only_yes = lacks.is_none() && yes.is_some();
        let mut why = lacks.or_else(far).or(yes).ok_or(None)?;
        let asks = match case.policy.loss_bound.on_violation {
            OnLossBoundViolation::Ask => true,
            // Without a known primary, or after a pause, the expiry of a lease proves nothing, so
            // only an approval can unblock the failover. See the post-restore fencing wait (G2) and
            // the maintenance pause rule (E5).
            OnLossBoundViolation::Accept => {
                self.role.holder.is_none()
                    || case.has_renewed_in_pause() && case.fencing_proof(candidate).is_err()
                    || case.forced_approval_reason(fence, candidate).is_some()
            }
            OnLossBoundViolation::Refuse => false,
        };
        if !asks && !lacks_only_yes {
            return Err(self.role.holder.is_none().then(|| reason!(former_primary_refused, why)));
        }
        if let (Some(outstanding), Some(holder)) = (case.outstanding, &self.role.holder)
            && outstanding.loss != DataLoss::ZERO
            && holder != candidate
        {
            let loss = outstanding.loss;
            why = reason!(also_uncovered_loss, why, holder, loss);
        }
        let mut broken = None;
        if let Some(asked) =
            self.approval_request(fence).filter(|request| request.candidate == *candidate)
        {
            let id = asked.id;
            match &asked.answer {
                Some(answer) if !answer.granted => {
                    return Err(Some(reason!(approval_denied, id, by = answer.by, why)));
                }
                _ if self.void_request_reason(asked, candidate).is_some() => {}
                None => return Err(Some(reason!(approval_pending, id, why))),
                Some(answer) if self.approval_permits_grant(asked, loss) => {
                    let text = format!(
                        "{} approved the failover ({why}); promoting {candidate}",
                        answer.by
                    );
                    let grant = || self.propose_grant(fence, candidate, loss, Some(id), text);
                    return Ok(self.lossless_alternative(fence, candidate).unwrap_or_else(grant));
                }
                Some(_) if self.awaits_fencing_proof(&case, asked) => {
                    return Err(Some(reason!(approval_awaits_proof, id, why)));
                }
                Some(_) => {
                    broken = asked.promotion_mismatch_reason(candidate, candidate_position, loss);
                    why = reason!(also_approval_allowed_less, why, id);
                }
            }
        }
        // Wait briefly first. Otherwise approvers could be paged for a proof that arrives a moment
        // later.
        let since = self.memory.fence_since.map_or(Micros(0), |(_, at)| self.view.now.since(at));
        if since < self.approval_request_delay() && !lacks_only_yes {
            return Err(Some(why));
        }
        if let Some(wait) = self.replay_wait_reason(fence, candidate, candidate_position) {
            return Err(Some(wait));
        }
        Ok(self.propose_approval_request(
            fence.operation,
            &case,
            (candidate, candidate_position),
            &why,
            broken,
        ))
    }

    /// Returns why promoting `candidate` needs an approval even if all safety proofs are present,
    /// or `None` if it does not.
    pub(super) fn required_approval_reason(
        &self,
        case: &FailoverEvidence<'_>,
        candidate: &InstanceName,
    ) -> Option<Reason> {
        case.lacks_required_approval(candidate).then(|| {
            match case.drill.and_then(|drill| drill.down.as_ref()) {
                Some(area) => reason!(drill_asks, area),
                None if case
                    .is_outside_former_scope(self.spec.policy.max_failover_scope, candidate) =>
                {
                    OUT_OF_SCOPE
                }
                None => reason!(policy_asks, when = self.spec.policy.failover_approval()),
            }
        })
    }

    /// Returns a reason to delay the approval request while a synchronous standby is still
    /// replaying WAL.
    ///
    /// Under the complete replay rule (D15), a standby reports its final LSN only after replay.
    /// While its replay advances and the candidate has all the WAL that it has reported so far, a
    /// request would show a data loss that does not exist.
    fn replay_wait_reason(
        &self,
        fence: &Fence,
        candidate: &InstanceName,
        candidate_position: Option<Position>,
    ) -> Option<Reason> {
        if self.spec.policy.mode != ReplicationMode::Quorum
            || self.check_proofs_obtainable().is_err()
        {
            return None;
        }
        let replays = |instance: &InstanceName| {
            let seen = &self.view.facts.latest_report(self.name, instance)?.observation;
            self.view.facts.estimated_replay_ms(self.name, instance)?;
            let is_awaited = self.role.is_sync_member(instance)
                && self.is_reachable(instance)
                && fence.receipts.get(instance).is_some_and(|receipt| receipt.position.is_none())
                && candidate_position?.is_at_or_beyond(&seen.position?);
            // Round the figure, because the leader logs every status line that changes.
            let mib = (seen.replay_lag_bytes >> 20).max(1).next_multiple_of(16);
            is_awaited.then(|| reason!(awaits_replay, instance, mib, candidate))
        };
        self.role.instances.keys().find_map(replays)
    }

    /// Returns why an approval request must be replaced regardless of its data loss: it is for
    /// another candidate, it is stale, or the candidate's data has changed. Returns `None` if it is
    /// still valid.
    pub(super) fn void_request_reason(
        &self,
        asked: &Approval,
        candidate: &InstanceName,
    ) -> Option<Reason> {
        if asked.candidate != *candidate {
            return asked.promotion_mismatch_reason(candidate, None, asked.loss);
        }
        let stale = asked.stale_reason(&self.spec.policy.approvals, self.view.wall);
        stale.or_else(|| self.changed_data_reason(asked))
    }

    /// Builds the proposal that opens an approval request. `broken` describes the limit of the
    /// previous request that was exceeded, if that is why a new request is needed.
    pub(super) fn propose_approval_request(
        &self,
        operation: Revision,
        case: &FailoverEvidence<'_>,
        (candidate, candidate_position): (&InstanceName, Option<Position>),
        why: &Reason,
        broken: Option<Reason>,
    ) -> ReconcileAction {
        let why = &self.with_data_warning(why, candidate, candidate_position);
        let (service, without_out) = (self.name.clone(), case.fencing_proof(candidate).is_err());
        let likely = candidate_position
            .and_then(|candidate_position| case.likely_loss_ms_at(&candidate_position))
            .filter(|_| without_out);
        let likely = likely.map_or(Reason::NONE, |ms| reason!(likely_loss, ms));
        let proven = promotion_proofs(case, candidate, case.max_data_loss(candidate)).ok();
        let hard_rpo_ms = candidate_position.and_then(|candidate_position| {
            case.hard_rpo_loss_bound_ms(candidate, &candidate_position)
        });
        let text = match (proven.filter(|_| case.lacks_required_approval(candidate)), hard_rpo_ms) {
            (Some((out, complete)), _) => {
                reason!(ask_proven, candidate, why, proof = reason!(proofs_at_hand, out, complete))
            }
            (None, Some(rpo_ms)) => {
                let proof = reason!(proof_by_hard_rpo, candidate, rpo_ms);
                reason!(ask_bounded_promotion, candidate, why, proof)
            }
            // After a restore of the coordinators, no later proof can limit this data loss, so only
            // the approval is missing. See the post-restore data loss rule (G3).
            (None, None) => {
                match case.fencing_proof(candidate).ok().filter(|_| self.role.holder.is_none()) {
                    Some(out) => {
                        let proof = reason!(former_primary_fenced, out);
                        reason!(ask_fenced_promotion, candidate, why, proof)
                    }
                    None => reason!(ask_promotion, candidate, why, likely),
                }
            }
        };
        let status_line = format!("requesting approval: {text}");
        let (loss, candidate) = (case.max_data_loss(candidate), candidate.clone());
        if let Some(fence) = self.role.fence.as_ref().filter(|_| !self.supports_approval_terms()) {
            let (fence, question) = (fence.fence, text);
            return ReconcileAction::Do(
                StateCommand::Role(
                    service,
                    RoleCommand::OpenApproval { fence, candidate, loss, without_out, question },
                ),
                status_line,
            );
        }
        let is_far =
            self.spec.instance(&candidate).is_some_and(|one| !self.is_in_failover_scope(one))
                || case.is_outside_former_scope(self.spec.policy.max_failover_scope, &candidate);
        let overrides = [
            (OverridableRule::LossBound, case.completeness_proof(&candidate, loss).is_err()),
            (OverridableRule::Scope, is_far),
            (OverridableRule::Policy, case.lacks_required_approval(&candidate) && !is_far),
            (OverridableRule::UnprovenFence, without_out && self.approval_waives_fencing_proof()),
        ];
        let overrides = overrides.into_iter().filter(|(_, is)| *is).map(|(rule, _)| rule).collect();
        let replaces = self.newest_operation().and_then(|row| row.approval.as_ref()).map(|asked| {
            let why = self.void_request_reason(asked, &candidate).or(broken);
            (asked.id, why.unwrap_or_else(|| reason!(end_unproven_again)))
        });
        let question = Box::new(ApprovalProposal {
            candidate,
            holds: candidate_position,
            overrides,
            text,
            replaces,
        });
        ReconcileAction::Do(
            StateCommand::Role(service, RoleCommand::RequestApproval { operation, question }),
            status_line,
        )
    }

    /// Returns the service's newest failover or switchover, which may have ended.
    pub(super) fn newest_operation(&self) -> Option<&RoleOperation> {
        self.view
            .state
            .operations()
            .get(&(self.name.clone(), self.role.operation?))
            .map(|row| &**row)
    }

    /// Returns true if an ordinary approval also waives the proof that the old primary has stopped.
    ///
    /// It does so only if no such proof can be expected and fencing began before the request
    /// (docs/adr/0023), or at a feature level without approval terms. Setting any key in
    /// `[policy.approvals]` turns the implicit waiver off, and `explicit_fence_waiver` exists only
    /// for that purpose.
    fn approval_waives_fencing_proof(&self) -> bool {
        let policy = &self.spec.policy;
        let is_unbidden = self
            .newest_operation()
            .is_some_and(|row| row.is_automatic() && row.kind.requested_candidate().is_some());
        let is_strict = is_unbidden
            || self.role.holder.is_none()
            || self
                .role
                .fence
                .as_ref()
                .is_some_and(|fence| self.remaining_remote_candidate(fence).is_some())
            || policy.placement.hold_limit_ms > 0
            || policy.uses_witness_failsafe()
                && self.evidence(None).is_some_and(|case| self.will_expiry_prove_fencing(&case))
            || policy.approvals != ApprovalPolicy::default()
            || self.fence_hook_timeout_ms.is_some();
        !is_strict || !self.supports_approval_terms()
    }

    /// Returns true if a granted approval must still wait for proof that the old primary is fenced.
    /// The approval's loss limits are checked once that proof arrives.
    fn awaits_fencing_proof(&self, case: &FailoverEvidence<'_>, asked: &Approval) -> bool {
        let needs_proof = !asked.without_out && !self.approval_waives_fencing_proof();
        case.fencing_proof(&asked.candidate).is_err()
            && (needs_proof || self.will_expiry_prove_fencing(case))
    }

    /// Returns an action that avoids an approved data loss, or `None` if the promotion should
    /// proceed.
    ///
    /// Under the returning primary precedence rule (H4), an old primary that has come back gets its
    /// role again. The leader also waits briefly for a returning synchronous standby, which may
    /// have the missing commits.
    pub(super) fn lossless_alternative(
        &self,
        fence: &Fence,
        candidate: &InstanceName,
    ) -> Option<ReconcileAction> {
        let holder = self
            .role
            .holder
            .as_ref()
            .filter(|holder| *holder != candidate && !is_rule_disabled(Mutant::HolderFirst))?;
        // This does not apply to a drill, which stopped the primary on purpose and loses no data.
        self.evidence(None).filter(|case| case.drill.is_none())?;
        if let Some(back) = self
            .reinstate_old_primary(fence, REINSTATE_AFTER, false)
            .filter(|_| self.has_writable_disk(holder))
        {
            return Some(back);
        }
        let is_back = |name: &&InstanceName| {
            (*name == holder || self.role.is_sync_member(name))
                && self.is_reachable(name)
                && self.role.quarantine_admission(name).is_none()
                && fence.receipts.get(*name).is_none_or(|receipt| receipt.position.is_none())
        };
        let back = self
            .role
            .instances
            .keys()
            .find(is_back)
            .filter(|_| self.role_unchanged_for() < RETURNED_INSTANCE_WAIT)?;
        Some(ReconcileAction::Wait(format!(
            "{back} is back, and may have the missing commits; waiting for its WAL position"
        )))
    }

    /// Returns true if the state machine would accept a promotion that is based on this approval.
    fn approval_permits_grant(&self, approval: &Approval, loss: DataLoss) -> bool {
        let name = &approval.candidate;
        self.evidence(Some(approval.id)).is_some_and(|case| {
            let out = case.fencing_proof(name);
            out.is_ok()
                && case.completeness_proof(name, loss).is_ok()
                && (out != Ok(FencingProof::Approved) || case.is_loss_approved(name, loss))
        })
    }

    /// Returns how long to wait after fencing begins before requesting approval. This leaves time
    /// for proofs that arrive on their own, such as a lease expiry or a fence acknowledgement.
    fn approval_request_delay(&self) -> Micros {
        let lapse = match self.spec.policy.mode {
            ReplicationMode::Lease if self.role.holder.is_some() => {
                Micros::from_ms(self.spec.policy.ttl_ms.saturating_mul(2))
            }
            ReplicationMode::Lease | ReplicationMode::Quorum => Micros(0),
        };
        lapse.saturating_add(Micros::from_ms(2_000))
    }
}
