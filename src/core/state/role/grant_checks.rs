//! Evaluates the three conditions for making a candidate the primary in a failover or switchover.
//!
//! - Fencing proof (D2): the old primary can no longer acknowledge commits. Otherwise there could
//!   be two primaries.
//! - Candidate completeness (D3): the candidate has every acknowledged commit, or the loss bound or
//!   an approval allows what it lacks.
//! - Candidate eligibility (D4): the candidate may be primary, and has itself acknowledged the
//!   fence.
//!
//! The decision records call these OUT, COMPLETE and FREE. Each check returns a proof or
//! explains what is missing. The state machine uses the checks to validate a grant, and the Raft
//! leader and `explain` use them to find out what a failover is waiting for.
//!
//! The checks change nothing and read only replicated state, never a leader's in-memory
//! observations, so that every coordinator reaches the same result.

use std::collections::BTreeMap;

use super::fencing_evidence::FencingEvidenceRow;
use super::holder::{LastLeaseRenewal, LeaseHolderRow};
use super::outstanding::{CompleteDataCopy, OutstandingFailoverRisks};
use super::row::{Approval, Fence, ServiceRole};
use crate::id::{InstanceName, SessionId};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::reply::RoleChangeRule;
use crate::role::{
    CompletenessProof, DataLoss, FenceAckKind, FencerGuarantee, FencingProof, Position, Receipt,
    SyncSet,
};
use crate::spec::{
    EngineKind, FailoverScope, LossBound, OnLossBoundViolation, Policy, ServiceSpec,
};
use crate::state::extras::SimulatedOutage;
use crate::state::legacy::sentences::reason_at_level;
use crate::state::session::SessionRow;

/// A read-only view of all replicated state that is needed to decide whether a failover or
/// switchover of one service may promote a candidate.
#[derive(Clone, Debug)]
pub struct FailoverEvidence<'a> {
    /// The service's declaration.
    pub spec: &'a ServiceSpec,
    /// The policy that safety decisions use. Under the safer policy rule (C7), it combines the
    /// declared policy with the replaced policies that the primary may still be following.
    pub policy: Policy,
    /// The service's role row, with its current primary, its instances and the open fence.
    pub role: &'a ServiceRole,
    /// All open sessions of the cluster.
    pub sessions: &'a BTreeMap<SessionId, SessionRow>,
    /// The primary's last lease renewal and the policies that it has not confirmed. `None` below
    /// feature level `RENEWAL_REPORTS_LEVEL`, where only the report from the agent's start is
    /// available.
    pub holder_row: Option<&'a LeaseHolderRow>,
    /// Risks left by earlier promotions whose data has not yet been replicated to the new
    /// synchronous standbys. `None` if there are none, or below feature level
    /// `LOSS_TRACKING_LEVEL`.
    pub outstanding: Option<&'a OutstandingFailoverRisks>,
    /// Evidence about the old primary other than fence acknowledgements, such as an expired
    /// failsafe time limit or the result of a fence hook.
    pub fencing_evidence: Option<&'a FencingEvidenceRow>,
    /// The approval request that the proposed promotion relies on. It may still be pending or
    /// denied, and counts only once it is approved.
    pub approval: Option<&'a Approval>,
    /// The candidate in the newest operation's approval request, whether or not the request has
    /// been answered.
    pub approval_candidate: Option<&'a InstanceName>,
    /// True if approvers have denied a failover from the current primary, and no lease renewal has
    /// withdrawn that request since.
    pub is_denied: bool,
    /// True if the newest operation is a failover that the coordinators started automatically.
    pub is_automatic_failover: bool,
    /// The region to which approvers allowed this failover before its fence opened. See the
    /// automatic failover approval rule (H9).
    pub allowed_region: Option<&'a str>,
    /// Set if the open switchover is a drill that simulates the loss of a zone or region. See the
    /// lossless drill rule (V4).
    pub drill: Option<&'a SimulatedOutage>,
    /// True if the primary is driver-managed and has not yet recorded its new replication history.
    /// Under the new replication history rule (N6), it cannot have admitted any client yet.
    pub has_never_admitted_clients: bool,
    /// True if the Raft log has the service following an external primary, and no takeover.
    pub follows_external_primary: bool,
    /// The cluster's feature level.
    pub level: u32,
}

/// Explains why a candidate fails the completeness check: it is not known to have every
/// acknowledged commit, or its possible data loss exceeds the bound.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompletenessFailure {
    /// The violated rule, which is either `NotComplete` or `LossBound`.
    pub rule: RoleChangeRule,
    /// The explanation shown to operators.
    pub why: Reason,
}

impl<'a> FailoverEvidence<'a> {
    /// Returns the last stored lease renewal. It belongs to an earlier primary if the current one
    /// has not confirmed its grant yet.
    pub(crate) fn last_renewal(&self) -> Option<&'a LastLeaseRenewal> {
        self.holder_row.and_then(|row| row.renewal.as_ref())
    }

    /// Returns the last stored lease renewal, if the current primary sent it.
    pub(super) fn renewal_in_epoch(&self) -> Option<&'a LastLeaseRenewal> {
        self.last_renewal().filter(|last| last.epoch == self.role.epoch)
    }

    /// Returns true if the primary has confirmed its grant in a lease renewal, and so may have
    /// accepted writes. See the grant confirmation rule (C8). The result cannot become true while a
    /// fence is open, because renewals are then rejected.
    pub fn is_grant_confirmed(&self) -> bool {
        let is_confirmed_by_session = self.role.lease.as_ref().is_some_and(|lease| {
            let session = self.sessions.get(&lease.session);
            session.is_some_and(|session| session.known_grant >= lease.lease_revision)
        });
        self.role.confirmed || is_confirmed_by_session
    }

    /// Returns the proof that the old primary can no longer acknowledge commits, as the fencing
    /// proof rule (D2) requires. An approval can replace the proof.
    ///
    /// Earlier primaries whose fencing was only waived by an approval must be proven fenced too.
    /// The exception is when `candidate` is the current primary, because that approval was given
    /// for this same instance.
    ///
    /// # Errors
    /// Returns an explanation of the missing evidence.
    pub fn fencing_proof(&self, candidate: &InstanceName) -> Result<FencingProof, Reason> {
        let is_current_primary = self.role.holder.as_ref() == Some(candidate);
        let proof = self.fencing_proof_without_approval();
        let unfenced_former =
            self.unfenced_former_primaries().next().filter(|_| !is_current_primary);
        let why = match (proof, unfenced_former) {
            (Ok(proof), None) => return Ok(proof),
            (Err(why), None) => why,
            (Ok(_), Some(name)) => reason!(stop_unproven, instance = name),
            (Err(why), Some(name)) => reason!(also_stop_unproven, why, instance = name),
        };
        if self.granted_approval().is_some_and(|approval| approval.without_out) {
            return Ok(FencingProof::Approved);
        }
        Err(why)
    }

    /// Returns the evidence that the old primary can no longer acknowledge commits, ignoring
    /// approvals. The error explains what is missing.
    pub(crate) fn fencing_proof_without_approval(&self) -> Result<FencingProof, Reason> {
        let Some(fence) = &self.role.fence else { return Err(reason!(no_role_change)) };
        let Some(holder) = &self.role.holder else { return self.former_fencing_proof() };
        match fence.receipts.get(holder) {
            Some(receipt) if receipt.proof == FenceAckKind::Resigned => {
                return Ok(FencingProof::Resigned);
            }
            Some(receipt)
                if receipt.proof == FenceAckKind::Stopped
                    && (receipt.is_proven || is_rule_disabled(Mutant::WeakProvesNothing)) =>
            {
                return Ok(FencingProof::Stopped);
            }
            _ => {}
        }
        if !self.is_grant_confirmed() {
            return Ok(FencingProof::NeverActed);
        }
        if self.has_lost_every_commit_quorum(fence) && !self.may_commit_without_standbys() {
            return Ok(FencingProof::QuorumRevoked);
        }
        if self.is_fenced_by_lease_expiry() {
            return Ok(FencingProof::Lapsed);
        }
        self.remote_fencing_proof().ok_or_else(|| self.explain_missing_fencing_proof(fence, holder))
    }

    /// Returns true if, in every set of synchronous standbys that the primary may be using, so many
    /// members have acknowledged the fence that the rest cannot complete a commit.
    fn has_lost_every_commit_quorum(&self, fence: &Fence) -> bool {
        let is_blocked = |set: &SyncSet| {
            let has_fenced_member = fence.receipts.keys().any(|name| set.members.contains(name));
            set.has_fencing_quorum(fence.receipts.keys())
                || (is_rule_disabled(Mutant::OutCounts) && has_fenced_member)
        };
        !self.role.ack_sets.is_empty() && self.role.ack_sets.iter().all(is_blocked)
    }

    /// Returns true if the expiry of the primary's lease proves that the primary has stopped, which
    /// is case (b) of the fencing proof rule (D2).
    ///
    /// The fencer must have been guaranteed to kill the server at the expiry. An expiry counts only
    /// in lease mode, or while commits may complete without any standby. It never counts if the
    /// service is paused or the last renewal was sent during a pause, because under the maintenance
    /// pause rule (E5) the fencer may have no deadline. A primary in failsafe mode can outlive its
    /// lease, so the witness fencing rule (K8) must then be met too.
    pub(super) fn is_fenced_by_lease_expiry(&self) -> bool {
        let renewed_outside_pause =
            self.renewal_in_epoch().is_some_and(|last| last.report.pause.is_none())
                || is_rule_disabled(Mutant::LapseUnpaused);
        let expired_with_armed_fencer = self.role.lapsed == Some(FencerGuarantee::Armed)
            || (is_rule_disabled(Mutant::WeakProvesNothing) && self.role.lapsed.is_some());
        let stores_renewals = self.holder_row.is_some();
        self.role.can_expiry_prove_fencing(self.policy.mode)
            && self.role.paused.is_none()
            && expired_with_armed_fencer
            && (!stores_renewals || renewed_outside_pause)
            && (self.promised_failsafe_terms().is_none() || self.has_failsafe_ended())
    }

    /// Returns the proof that `candidate` has every commit that may have been acknowledged, or that
    /// the loss bound or an approval allows losing `loss`. This is the candidate completeness rule
    /// (D3).
    ///
    /// The usual proof is `HoldsResign` in a switchover, and `Recruits` in a quorum-mode failover,
    /// for which `completeness_gap` does the counting. The cases before those handle services
    /// without data and untrusted data, and the cases after them allow a loss.
    ///
    /// # Errors
    /// Returns the violated rule and an explanation of what is missing.
    pub fn completeness_proof(
        &self,
        candidate: &InstanceName,
        loss: DataLoss,
    ) -> Result<CompletenessProof, CompletenessFailure> {
        let missing = |why: Reason| CompletenessFailure { rule: RoleChangeRule::NotComplete, why };
        let Some(fence) = &self.role.fence else {
            return Err(missing(reason!(no_role_change)));
        };
        if self.engine() == EngineKind::Exec {
            return Ok(CompletenessProof::NoData);
        }
        let reason_for_approval = match self.role.untrusted_fence_ack(candidate) {
            Some(_) => Some(reason!(last_copy_may_be_old, candidate)),
            None => self.forced_approval_reason(fence, candidate),
        };
        if let Some(why) = reason_for_approval {
            let is_approved = self.is_loss_approved(candidate, loss);
            return if is_approved { Ok(CompletenessProof::Approved) } else { Err(missing(why)) };
        }
        let Some(own) = fence.receipts.get(candidate) else {
            return Err(missing(reason!(no_receipt, candidate)));
        };
        if self.has_final_wal(fence, own) {
            return Ok(CompletenessProof::HoldsResign);
        }
        // A former primary normally has all of its own commits. A driver-managed server may have
        // restarted empty, so under the restarted primary ranking rule (N4) it is compared by
        // position like any other candidate.
        let is_durable =
            self.engine() != EngineKind::Driver || is_rule_disabled(Mutant::HolderCompetes);
        if is_durable
            && (self.is_stopped_primary_with_data(candidate, own)
                || self.has_complete_copy(candidate, own))
        {
            return Ok(CompletenessProof::LastHolder);
        }
        let sets = self.outstanding_sync_sets();
        let first_gap = sets.iter().find_map(|set| {
            completeness_gap(set, (self.role, fence), candidate, own.position, self.level)
        });
        let mutant_ignores_gaps =
            is_rule_disabled(Mutant::CompleteOverSets) && own.position.is_some();
        if !sets.is_empty() && (first_gap.is_none() || mutant_ignores_gaps) {
            return Ok(CompletenessProof::Recruits);
        }
        if self.is_within_bound(fence, candidate, own, loss)
            || self.is_allowed_cross_region(fence, candidate, loss)
        {
            return Ok(CompletenessProof::WithinBound);
        }
        if self.is_loss_approved(candidate, loss) {
            return Ok(CompletenessProof::Approved);
        }
        match first_gap.filter(|_| !self.loss_bound_applies()) {
            Some(why) => Err(missing(why)),
            None if self.role.holder.is_none() => Err(CompletenessFailure {
                rule: RoleChangeRule::LossBound,
                why: reason!(former_primary_loss_unknown),
            }),
            None => Err(CompletenessFailure {
                rule: RoleChangeRule::LossBound,
                why: self.explain_excess_loss(loss),
            }),
        }
    }

    /// Returns true if `candidate` is the old primary itself, has reported in `receipt` that it
    /// stopped, and still has its data directory.
    fn is_stopped_primary_with_data(&self, candidate: &InstanceName, receipt: &Receipt) -> bool {
        self.role.holder.as_ref() == Some(candidate)
            && matches!(receipt.proof, FenceAckKind::Stopped | FenceAckKind::Resigned)
            && self.has_data(candidate)
    }

    /// Returns true if `candidate` is an earlier primary whose disk has every acknowledged commit.
    /// Its `receipt` must report a WAL position and the same generation of the data directory,
    /// because a clone or a rewind may have removed commits.
    fn has_complete_copy(&self, candidate: &InstanceName, receipt: &Receipt) -> bool {
        let is_same_data = |copy: &CompleteDataCopy| {
            copy.instance == *candidate && copy.generation == receipt.generation
        };
        self.former_primary_with_all_commits().is_some_and(is_same_data)
            && receipt.position.is_some()
    }

    /// Returns true if the instance's agent has reported a data directory that contains a database.
    fn has_data(&self, instance: &InstanceName) -> bool {
        self.role.instances.get(instance).is_some_and(|row| row.data.is_some())
    }

    /// Returns true if the old primary has shut down cleanly, and the WAL position in the
    /// candidate's fence acknowledgement `own` reaches the old primary's final position.
    pub(super) fn has_final_wal(&self, fence: &Fence, own: &Receipt) -> bool {
        let primary_receipt =
            self.role.holder.as_ref().and_then(|holder| fence.receipts.get(holder));
        let clean_shutdown =
            primary_receipt.filter(|receipt| receipt.proof == FenceAckKind::Resigned);
        // Only a final position in the current epoch counts. A primary that never wrote ends with
        // its predecessor's WAL, of which it may have been allowed to lack a part.
        let is_usable = |end: &Position| self.outstanding.is_none() || end.epoch == self.role.epoch;
        let primary_end = clean_shutdown.and_then(|receipt| receipt.position).filter(is_usable);
        match (own.position, primary_end) {
            (Some(candidate), Some(primary)) => {
                candidate.epoch == primary.epoch && candidate.end >= primary.end
            }
            _ => false,
        }
    }

    /// Returns true if the policy's loss bound applies, because the current or an earlier primary
    /// may have acknowledged commits that no standby has.
    pub(super) fn loss_bound_applies(&self) -> bool {
        let has_unprotected_history =
            self.outstanding.is_some() && self.role.uncovered_sets.iter().any(SyncSet::is_degraded);
        self.role.can_expiry_prove_fencing(self.policy.mode) || has_unprotected_history
    }

    /// Returns true if the policy's loss bound allows promoting `candidate` with `loss`. The bound
    /// excuses only commits that did not wait for a standby. The candidate must still provably have
    /// every commit that was acknowledged synchronously.
    fn is_within_bound(
        &self,
        fence: &Fence,
        candidate: &InstanceName,
        own: &Receipt,
        loss: DataLoss,
    ) -> bool {
        let bound = &self.policy.loss_bound;
        let is_at_most = |value: Option<u64>, limit| value.is_some_and(|value| value <= limit);
        // The loss in bytes is only an estimate, and may be unknown. That does not block the
        // promotion if the policy sets no byte limit.
        let has_no_byte_limit =
            self.holder_row.is_some() && bound.max_bytes == LossBound::UNLIMITED_BYTES;
        let meets_limits = is_at_most(loss.ms, bound.max_ms)
            && (has_no_byte_limit || is_at_most(loss.bytes, bound.max_bytes));
        let is_loss_allowed = is_rule_disabled(Mutant::LossBound)
            || bound.on_violation == OnLossBoundViolation::Accept
            || meets_limits;
        let mut synchronous_sets =
            self.outstanding_sync_sets().into_iter().filter(|set| !set.is_degraded());
        let has_commits_of = |set: &SyncSet| {
            completeness_gap(set, (self.role, fence), candidate, own.position, self.level).is_none()
        };
        self.loss_bound_applies() && is_loss_allowed && synchronous_sets.all(has_commits_of)
    }

    /// Returns true if the policy allows an automatic failover to `candidate` in another region,
    /// after a fence hook or the failsafe time limit has fenced the old primary.
    ///
    /// The policy excuses only unreachable WAL, so the candidate must have all the WAL reported in
    /// any fence acknowledgement. The policy also cannot bypass an approval request for another
    /// candidate.
    fn is_allowed_cross_region(
        &self,
        fence: &Fence,
        candidate: &InstanceName,
        loss: DataLoss,
    ) -> bool {
        let has_all_reported_wal = |own: Position| {
            let mut reported = fence.receipts.values().filter_map(|receipt| receipt.position);
            reported.all(|other| own.is_at_or_beyond(&other))
        };
        self.remote_fencing_proof().is_some()
            && self.policy_allows_cross_region(candidate, loss)
            && self.approval_candidate.is_none_or(|subject| subject == candidate)
            && self.wal_position_of(candidate).is_some_and(has_all_reported_wal)
    }

    /// Returns true if the policy allows a failover to `candidate` in another region with this
    /// `loss`, without an approval. The old primary must have a failsafe time limit, and approvers
    /// must not have denied the failover.
    pub(crate) fn policy_allows_cross_region(
        &self,
        candidate: &InstanceName,
        loss: DataLoss,
    ) -> bool {
        let LossBound { max_ms, max_bytes, .. } = self.policy.loss_bound;
        let is_in_other_region =
            |holder: &InstanceName| !self.spec.is_same_region(holder, candidate);
        let meets_time_limit = loss.ms.is_some_and(|ms| ms <= max_ms);
        let meets_byte_limit = max_bytes == LossBound::UNLIMITED_BYTES
            || loss.bytes.is_some_and(|bytes| bytes <= max_bytes);
        self.policy.max_failover_scope == FailoverScope::Any
            && (!self.is_denied || is_rule_disabled(Mutant::DenialStays))
            && self.failsafe_end().is_some()
            && self.role.holder.as_ref().is_some_and(is_in_other_region)
            && meets_time_limit
            && meets_byte_limit
    }

    /// Returns true if the policy or a drill requires an approval to promote `candidate`, and that
    /// approval has not been given. See the automatic failover approval rule (H9).
    pub fn lacks_required_approval(&self, candidate: &InstanceName) -> bool {
        let region =
            self.spec.instance(candidate).map(|instance| instance.locality.region.as_str());
        let policy_requires_approval = match &self.role.holder {
            Some(holder) if holder == candidate => return false,
            Some(holder) => self.spec.policy_requires_approval(holder, candidate),
            None => self.role.fence.is_some() && self.needs_approval_to_replace_former(candidate),
        };
        let is_required_by_policy =
            self.is_automatic_failover && policy_requires_approval && self.allowed_region != region;
        let is_required_by_drill =
            self.drill.is_some_and(|drill| drill.asks && drill.down.is_some());
        let is_approved = self
            .approval
            .is_some_and(|request| request.is_granted() && request.candidate == *candidate);
        (is_required_by_policy || is_required_by_drill)
            && !is_approved
            && !is_rule_disabled(Mutant::PolicyAsks)
    }

    /// Returns the approval request that the promotion relies on, if it has been approved and the
    /// policy lets approvals allow data loss.
    fn granted_approval(&self) -> Option<&'a Approval> {
        let request = self.approval.filter(|request| self.can_approve_loss(&request.candidate))?;
        let is_granted = request.answer.as_ref().is_some_and(|answer| answer.granted);
        is_granted.then_some(request)
    }

    /// Returns true if the policy lets approvers allow data loss for `candidate`.
    ///
    /// For a candidate with quarantined data, the declared policy is used instead of the combined
    /// one of the safer policy rule (C7). The primary that would have to confirm a policy change
    /// may be permanently lost.
    pub(super) fn can_approve_loss(&self, candidate: &InstanceName) -> bool {
        let is_untrusted = self.role.quarantine_admission(candidate).is_some();
        let policy = if is_untrusted { &self.spec.policy } else { &self.policy };
        policy.loss_bound.on_violation != OnLossBoundViolation::Refuse
    }

    /// Returns true if an approval allows promoting `candidate` with `loss`. Under the approval
    /// scope rule (H2), the loss must not exceed the figures that the approvers saw. A figure that
    /// was shown as unknown sets no limit.
    pub(crate) fn is_loss_approved(&self, candidate: &InstanceName, loss: DataLoss) -> bool {
        let candidate_end = self.wal_position_of(candidate);
        self.granted_approval().is_some_and(|approval| {
            approval.promotion_mismatch_reason(candidate, candidate_end, loss).is_none()
        })
    }

    /// Returns the end of the instance's WAL according to its acknowledgement of the open fence, or
    /// `None` if it has reported no position.
    pub(crate) fn wal_position_of(&self, instance: &InstanceName) -> Option<Position> {
        let receipt = self.role.fence.as_ref()?.receipts.get(instance);
        receipt.or_else(|| self.role.untrusted_fence_ack(instance))?.position
    }

    /// Checks the candidate eligibility rule (D4): `candidate` must be allowed to be primary, and
    /// must itself have acknowledged the open fence. Otherwise an instance could be promoted while
    /// it still obeys an older command.
    ///
    /// # Errors
    /// Returns the reason why the candidate cannot be promoted now.
    pub fn check_candidate_eligible(&self, candidate: &InstanceName) -> Result<(), Reason> {
        check_promotable(self.spec, self.role, candidate)?;
        self.check_no_running_hook(candidate)?;
        self.check_former_primary_wait()?;
        if is_rule_disabled(Mutant::FreeReceipt) {
            return Ok(());
        }
        let fence = self.role.fence.as_ref().ok_or(reason!(no_role_change))?;
        let untrusted_receipt = || self.role.untrusted_fence_ack(candidate);
        let Some(receipt) = fence.receipts.get(candidate).or_else(untrusted_receipt) else {
            return Err(reason!(no_receipt, candidate));
        };
        let was_holder = self.role.holder.as_ref() == Some(candidate);
        match receipt.proof {
            FenceAckKind::Recruited | FenceAckKind::Stopped if receipt.position.is_some() => Ok(()),
            _ if self.engine() == EngineKind::Driver => {
                Err(reason!(position_before_restart, candidate))
            }
            FenceAckKind::Resigned if was_holder => Ok(()),
            // The old primary needs no reported position, because it has all of its own writes as
            // long as it still has its data directory.
            FenceAckKind::Stopped if was_holder && self.has_data(candidate) => Ok(()),
            proof => Err(reason!(receipt_without_position, candidate, proof)),
        }
    }
}

/// Checks that `candidate` can be a primary at all: the declaration allows it, its agent has
/// reported at least once, and it is not quarantined.
pub fn check_promotable(
    spec: &ServiceSpec,
    role: &ServiceRole,
    candidate: &InstanceName,
) -> Result<(), Reason> {
    check_declared_promotable(spec, candidate)?;
    match role.instances.get(candidate) {
        None => Err(reason!(never_reported, candidate)),
        Some(row) if row.quarantined.is_some() => Err(reason!(candidate_quarantined, candidate)),
        Some(_) => Ok(()),
    }
}

/// Checks that the service declaration allows `candidate` to be primary: it is declared, its
/// priority is not zero, and it is in one of the `primary_regions`.
pub(super) fn check_declared_promotable(
    spec: &ServiceSpec,
    candidate: &InstanceName,
) -> Result<(), Reason> {
    let Some(declared) = spec.instances.iter().find(|instance| instance.name == *candidate) else {
        return Err(reason!(not_declared, name = candidate));
    };
    if !declared.is_promotable() {
        return Err(reason!(priority_zero, candidate));
    }
    if !spec.can_be_primary(declared) && !is_rule_disabled(Mutant::PrimaryRegions) {
        let region = &declared.locality.region;
        let allowed = &spec.policy.placement.primary_regions;
        return Err(reason!(outside_primary_regions, candidate, region, allowed));
    }
    Ok(())
}

/// Returns the reason why the candidate, whose WAL ends at `own`, is not proven to have every
/// commit acknowledged by the synchronous standbys in `set`. Returns `None` if it is proven.
///
/// The proof needs final WAL positions from so many members that at least one of them has each
/// commit, and the candidate must reach all of those positions. A fence acknowledgement without a
/// position, such as that of a server that is down, does not count. It shows that the member
/// acknowledges no more commits, but not which commits it has.
fn completeness_gap(
    set: &SyncSet,
    (role, fence): (&ServiceRole, &Fence),
    candidate: &InstanceName,
    own: Option<Position>,
    level: u32,
) -> Option<Reason> {
    let Some(need) = set.fencing_quorum() else {
        return Some(reason_at_level(level, reason!(commits_were_unprotected)));
    };
    let Some(own) = own else {
        return Some(reason!(wal_end_unknown, instance = candidate));
    };
    let is_trusted = |name: &InstanceName| {
        !role.has_untrusted_data(name) || is_rule_disabled(Mutant::DoubtUntilCovered)
    };
    let mut final_positions = BTreeMap::new();
    for (name, receipt) in &fence.receipts {
        if set.members.contains(name)
            && is_trusted(name)
            && receipt.proof != FenceAckKind::Detached
            && let Some(position) = receipt.position
        {
            final_positions.insert(name, position);
        }
    }
    if !set.has_fencing_quorum(final_positions.keys().copied()) {
        return Some(reason!(too_few_recruits, have = final_positions.len(), need, set));
    }
    let (ahead, _) = final_positions.iter().find(|(_, position)| !own.is_at_or_beyond(position))?;
    Some(reason!(must_fetch_first, ahead, candidate))
}
