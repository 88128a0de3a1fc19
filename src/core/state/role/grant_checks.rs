//! OUT, COMPLETE and FREE (protocol.md D), judged from the log alone: by the grant that needs them,
//! and by the decider and `explain` that want to know what is missing.
//!
//! It must never look at a hot fact, and it never changes anything. Each judgement is a proof or a
//! sentence that says what is missing.

use std::collections::{BTreeMap, BTreeSet};

use super::fencing_evidence::FencingEvidenceRow;
use super::holder::{HolderRow, LastRenewal};
use super::outstanding::{CompleteCopy, OutstandingRisks};
use super::row::{Approval, Fence, ServiceRole};
use crate::id::{InstanceName, Revision, ServiceName, SessionId};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::reply::RoleRule;
use crate::role::{
    CompletenessProof, DataLoss, FenceAckKind, FencerGuarantee, FencingProof, Position, Receipt,
    SyncSet,
};
use crate::spec::{EngineKind, FailoverScope, LossBound, OnViolation, Policy, ServiceSpec};
use crate::state::ReplicatedState;
use crate::state::extras::SimulatedOutage;
use crate::state::legacy::sentences::reason_at_level;
use crate::state::session::SessionRow;
use crate::state::tables::Tables;
use crate::state::version::{LOSS_BOUND_MESSAGE_LEVEL, RENEWAL_REPORTS_LEVEL};

/// Of a holder that has not renewed since the cluster keeps what renewals say.
static EMPTY_HOLDER_ROW: HolderRow = HolderRow { renewal: None, former: Vec::new() };

/// What is needed to judge one role change.
#[derive(Clone, Debug)]
pub struct FailoverEvidence<'a> {
    /// The service as declared.
    pub spec: &'a ServiceSpec,
    /// The policy that binds: the declared one, made safer by those of before that the holder may
    /// still act by (C7).
    pub policy: Policy,
    /// Its role.
    pub role: &'a ServiceRole,
    /// Open sessions.
    pub sessions: &'a BTreeMap<SessionId, SessionRow>,
    /// What the holder said last; `None` below the level at which renewals say anything, where the
    /// start of its agent has to do.
    pub holder_row: Option<&'a HolderRow>,
    /// What earlier grants have left open; `None`: nothing, or the cluster is below the level of that.
    pub outstanding: Option<&'a OutstandingRisks>,
    /// What time or a hook has proved.
    pub fencing_evidence: Option<&'a FencingEvidenceRow>,
    /// The approval that the grant names, as the operation holds it; it counts only if it was
    /// granted.
    pub approval: Option<&'a Approval>,
    /// The instance that people are asked about, whatever they have said.
    pub approval_candidate: Option<&'a InstanceName>,
    /// People have denied a failover from this holder, and no renewal has withdrawn their question since.
    pub is_denied: bool,
    /// The newest role change is a failover that the cluster has begun.
    pub is_automatic_failover: bool,
    /// The region to which approvers have let it go, before its fence (H9).
    pub allowed_region: Option<&'a str>,
    /// The open switchover stands for the loss of an area (V4).
    pub drill: Option<&'a SimulatedOutage>,
    /// The holder is behind a driver, and the log lacks its history, so it has let no client in (N6).
    pub has_never_admitted_clients: bool,
    /// The feature level of the cluster.
    pub level: u32,
}

/// Why a candidate is not complete: above the bound, or not known to hold what it must.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompletenessFailure {
    /// `NotComplete` or `LossBound`.
    pub rule: RoleRule,
    /// What is missing.
    pub why: Reason,
}

impl<'a> FailoverEvidence<'a> {
    /// The case of a service in a state; `approval` is the one a grant would name. `None` if the
    /// service has no role.
    pub fn of(
        state: &'a ReplicatedState,
        service: &ServiceName,
        approval: Option<Revision>,
    ) -> Option<Self> {
        let spec = &state.services().get(service)?.spec;
        let role = state.roles().get(service)?.as_ref();
        let operation = role.fence.as_ref().map(|fence| (service.clone(), fence.operation));
        let operation = operation.and_then(|key| state.operations().get(&key));
        let asked = operation.and_then(|row| row.approval.as_ref());
        let approval = asked.filter(|asked| Some(asked.id) == approval);
        Some(Self::from_tables(&state.tables, service, spec, role, approval))
    }

    /// The case of a role that is not in the rows yet.
    pub(in crate::state) fn from_tables(
        rows: &'a Tables,
        service: &ServiceName,
        spec: &'a ServiceSpec,
        role: &'a ServiceRole,
        approval: Option<&'a Approval>,
    ) -> Self {
        let kept = rows.cluster().feature_level >= RENEWAL_REPORTS_LEVEL;
        let said = || rows.holders().get(service).map_or(&EMPTY_HOLDER_ROW, |row| &**row);
        let said = kept.then(said);
        let policy =
            said.map_or_else(|| spec.policy.clone(), |said| said.policy_in_force(&spec.policy));
        let outstanding = rows.outstanding().get(service).map(|row| &**row);
        let level = rows.cluster().feature_level;
        let fencing_evidence = rows.outs().get(service).map(|row| &**row);
        let open = rows
            .operations_of(service)
            .rev()
            .map(|(_, row)| row)
            .take_while(|row| row.to.is_none());
        let newest = role.operation.and_then(|id| rows.operations().get(&(service.clone(), id)));
        let approval_candidate =
            newest.and_then(|row| row.approval.as_ref()).map(|it| &it.candidate);
        let is_denied = open
            .filter_map(|row| row.approval.as_ref())
            // Such a question ends without a renewal, so its end says nothing about an earlier denial.
            .filter(|asked| {
                !asked.outlasts_renewals()
                    || asked.terms.as_ref().is_some_and(|it| it.withdrawn.is_empty())
            })
            .take_while(|asked| asked.terms.as_ref().is_none_or(|it| it.withdrawn.is_empty()))
            .any(Approval::is_denied);
        let sessions = rows.sessions();
        let is_automatic_failover =
            newest.is_some_and(|row| row.is_automatic() && !row.kind.is_planned());
        let extras = rows.extras().get(service).zip(role.operation);
        let allowed_region = extras.and_then(|(extras, id)| extras.approved_region_of(id));
        let planned = role.fence.as_ref().filter(|it| it.kind.is_planned()).map(|it| it.operation);
        let drill = extras
            .and_then(|(it, _)| it.staged.as_ref())
            .filter(|it| Some(it.operation) == planned);
        let branch = extras.and_then(|(it, _)| it.lineage.as_ref()?.find_by_epoch(role.epoch));
        Self {
            spec,
            policy,
            role,
            sessions,
            holder_row: said,
            outstanding,
            fencing_evidence,
            approval,
            approval_candidate,
            is_denied,
            is_automatic_failover,
            allowed_region,
            drill,
            has_never_admitted_clients: branch.is_some_and(|it| it.name.is_none()),
            level,
        }
    }

    /// The last renewal of a holder that acted.
    pub(crate) fn last_renewal(&self) -> Option<&'a LastRenewal> {
        self.holder_row.and_then(|said| said.renewal.as_ref())
    }

    /// Whether the holder has ever named its grant, so that it may have acted (C8). Under a fence it
    /// cannot begin to: its renewals are refused.
    pub fn is_grant_confirmed(&self) -> bool {
        let named = self.role.lease.as_ref().is_some_and(|lease| {
            let session = self.sessions.get(&lease.session);
            session.is_some_and(|session| session.known_grant >= lease.lease_revision)
        });
        self.role.confirmed || named
    }

    /// OUT: the old holder cannot acknowledge any more, nor can an earlier one that an approval let
    /// pass. That approval was for the present holder, so the present holder may be granted again
    /// by it.
    ///
    /// # Errors
    /// What is missing.
    pub fn fencing_proof(&self, candidate: &InstanceName) -> Result<FencingProof, Reason> {
        let again = self.role.holder.as_ref() == Some(candidate);
        let why = match (
            self.fencing_proof_without_approval(),
            self.unfenced_former_primaries().next().filter(|_| !again),
        ) {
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

    /// What proves the end of the old holder, without an approval.
    pub(crate) fn fencing_proof_without_approval(&self) -> Result<FencingProof, Reason> {
        let Some(fence) = &self.role.fence else { return Err(reason!(no_role_change)) };
        let Some(holder) = &self.role.holder else { return self.former_fencing_proof() };
        match fence.receipts.get(holder) {
            Some(receipt) if receipt.proof == FenceAckKind::Resigned => {
                return Ok(FencingProof::Resigned);
            }
            Some(receipt)
                if receipt.proof == FenceAckKind::Stopped
                    && (receipt.is_proven || leaves_out(Mutant::WeakProvesNothing)) =>
            {
                return Ok(FencingProof::Stopped);
            }
            _ => {}
        }
        if !self.is_grant_confirmed() {
            return Ok(FencingProof::NeverActed);
        }
        let revoked = |set: &SyncSet| {
            let any = fence.receipts.keys().any(|name| set.members.contains(name));
            set.has_fencing_quorum(fence.receipts.keys()) || leaves_out(Mutant::OutCounts) && any
        };
        let are_revoked = !self.role.ack_sets.is_empty() && self.role.ack_sets.iter().all(revoked);
        if are_revoked && !self.may_commit_without_standbys() {
            return Ok(FencingProof::QuorumRevoked);
        }
        if self.is_fenced_by_lease_expiry() {
            return Ok(FencingProof::Lapsed);
        }
        self.remote_fencing_proof().ok_or_else(|| self.explain_missing_fencing_proof(fence, holder))
    }

    /// OUT (b): whether an armed lease has lapsed. This counts in lease mode, and while commits may
    /// wait for no standby. It never counts while people have paused the service. Nor does it if
    /// the holder's last renewal names a pause, because its fencer may have no deadline then (E5). Under a
    /// hold it counts only beside the proof of K8.
    pub(super) fn is_fenced_by_lease_expiry(&self) -> bool {
        let own = self.last_renewal().filter(|last| last.epoch == self.role.epoch);
        let unpaused = own.is_some_and(|last| last.report.pause.is_none())
            || leaves_out(Mutant::LapseUnpaused);
        self.role.can_expiry_prove_fencing(self.policy.mode)
            && self.role.paused.is_none()
            && (self.role.lapsed == Some(FencerGuarantee::Armed)
                || leaves_out(Mutant::WeakProvesNothing) && self.role.lapsed.is_some())
            && (self.holder_row.is_none() || unpaused)
            && (self.failsafe_promise().is_none() || self.has_failsafe_ended())
    }

    fn explain_missing_fencing_proof(&self, fence: &Fence, holder: &InstanceName) -> Reason {
        let mut why = match fence.receipts.get(holder) {
            Some(_) => vec![reason!(end_not_certain, holder)],
            None => vec![reason!(no_stop_receipt, holder)],
        };
        for set in &self.role.ack_sets {
            match set.fencing_quorum() {
                None => why.push(reason_at_level(self.level, reason!(commits_may_be_unprotected))),
                Some(_) if set.has_fencing_quorum(fence.receipts.keys()) => {}
                Some(need) => {
                    let have = fence.receipts.keys().filter(|name| set.members.contains(*name));
                    why.push(reason!(too_few_receipts, have = have.count(), need, set));
                }
            }
        }
        if self.role.can_expiry_prove_fencing(self.policy.mode) {
            why.push(match (self.role.lapsed, self.role.paused.is_some()) {
                (None, _) => reason!(lease_not_lapsed),
                (_, true) => reason!(lapse_under_pause),
                (Some(FencerGuarantee::Weak), _) => reason!(lapse_of_weak_fencer),
                _ if self.failsafe_promise().is_some() => {
                    match Vec::from_iter(self.failsafe_witnesses()) {
                        none if none.is_empty() => reason!(holds_alone, holder),
                        witnesses => reason!(holds_by_witnesses, holder, witnesses),
                    }
                }
                _ => reason!(lapse_after_paused_renewal),
            });
        }
        why.extend(self.may_commit_without_standbys().then_some(reason!(unprotected_in_pause)));
        why.extend(self.explain_missing_remote_proof());
        reason!(several, reasons = why)
    }

    /// COMPLETE: the candidate holds everything that may have been acknowledged, or what it may lack
    /// is allowed.
    ///
    /// # Errors
    /// What is missing.
    pub fn completeness_proof(
        &self,
        candidate: &InstanceName,
        loss: DataLoss,
    ) -> Result<CompletenessProof, CompletenessFailure> {
        let missing = |why: Reason| CompletenessFailure { rule: RoleRule::NotComplete, why };
        let Some(fence) = &self.role.fence else {
            return Err(missing(reason!(no_role_change)));
        };
        if self.engine() == EngineKind::Exec {
            return Ok(CompletenessProof::NoData);
        }
        let doubt = match self.role.untrusted_receipt(candidate) {
            Some(_) => Some(reason!(last_copy_may_be_old, candidate)),
            None => self.forced_approval_reason(fence, candidate),
        };
        if let Some(why) = doubt {
            let is_approved = self.is_loss_approved(candidate, loss);
            return if is_approved { Ok(CompletenessProof::Approved) } else { Err(missing(why)) };
        }
        let Some(own) = fence.receipts.get(candidate) else {
            return Err(missing(reason!(no_receipt, candidate)));
        };
        if self.has_final_wal(fence, own) {
            return Ok(CompletenessProof::HoldsResign);
        }
        // N4.
        let is_durable = self.engine() != EngineKind::Driver || leaves_out(Mutant::HolderCompetes);
        if is_durable
            && self.role.holder.as_ref() == Some(candidate)
            && matches!(own.proof, FenceAckKind::Stopped | FenceAckKind::Resigned)
            && self.has_data(candidate)
        {
            return Ok(CompletenessProof::LastHolder);
        }
        let is_whole =
            |it: &CompleteCopy| it.instance == *candidate && it.generation == own.generation;
        if is_durable && self.complete_copy().is_some_and(is_whole) && own.position.is_some() {
            return Ok(CompletenessProof::LastHolder);
        }
        let sets = self.outstanding_sync_sets();
        let unmet = sets.iter().find_map(|set| {
            completeness_gap(set, (self.role, fence), candidate, own.position, self.level)
        });
        let any = leaves_out(Mutant::CompleteOverSets) && own.position.is_some();
        if !sets.is_empty() && (unmet.is_none() || any) {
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
        match unmet.filter(|_| !self.loss_bound_applies()) {
            Some(why) => Err(missing(why)),
            None if self.role.holder.is_none() => Err(CompletenessFailure {
                rule: RoleRule::LossBound,
                why: reason!(former_primary_loss_unknown),
            }),
            None => Err(CompletenessFailure {
                rule: RoleRule::LossBound,
                why: self.explain_excess_loss(loss),
            }),
        }
    }

    /// Whether the start that its receipt is of found a database.
    fn has_data(&self, instance: &InstanceName) -> bool {
        self.role.instances.get(instance).is_some_and(|row| row.data.is_some())
    }

    pub(super) fn has_final_wal(&self, fence: &Fence, own: &Receipt) -> bool {
        let resign = self.role.holder.as_ref().and_then(|holder| fence.receipts.get(holder));
        let end = resign.filter(|resign| resign.proof == FenceAckKind::Resigned);
        // A holder that never led ends with the WAL of before, of which it was allowed to lack some.
        let led = |end: &Position| self.outstanding.is_none() || end.epoch == self.role.epoch;
        match (own.position, end.and_then(|resign| resign.position).filter(led)) {
            (Some(own), Some(end)) => own.epoch == end.epoch && own.end >= end.end,
            _ => false,
        }
    }

    /// Whether there may be uncovered commits that waited for no standby: of the holder, or of one
    /// before it.
    pub(super) fn loss_bound_applies(&self) -> bool {
        self.role.can_expiry_prove_fencing(self.policy.mode)
            || self.outstanding.is_some()
                && self.role.uncovered_sets.iter().any(SyncSet::is_degraded)
    }

    /// The bound excuses only what was acknowledged without waiting for a standby. Sets that
    /// promised more must be met all the same.
    fn is_within_bound(
        &self,
        fence: &Fence,
        candidate: &InstanceName,
        own: &Receipt,
        loss: DataLoss,
    ) -> bool {
        let bound = &self.policy.loss_bound;
        let below = |value: Option<u64>, most| value.is_some_and(|value| value <= most);
        // The figure in bytes is only an estimate. Without a bound on it, a missing estimate is no
        // obstacle.
        let any = self.holder_row.is_some() && bound.max_bytes == LossBound::ANY_BYTES;
        let within = leaves_out(Mutant::LossBound)
            || bound.on_violation == OnViolation::Accept
            || below(loss.ms, bound.max_ms) && (any || below(loss.bytes, bound.max_bytes));
        let mut others = self.outstanding_sync_sets().into_iter().filter(|set| !set.is_degraded());
        self.loss_bound_applies()
            && within
            && others.all(|set| {
                completeness_gap(set, (self.role, fence), candidate, own.position, self.level)
                    .is_none()
            })
    }

    /// The policy excuses only WAL that is out of reach, and does not go past a question about another
    /// instance.
    fn is_allowed_cross_region(
        &self,
        fence: &Fence,
        candidate: &InstanceName,
        loss: DataLoss,
    ) -> bool {
        let mut known = fence.receipts.values().filter_map(|receipt| receipt.position);
        self.remote_fencing_proof().is_some()
            && self.policy_allows_cross_region(candidate, loss)
            && self.approval_candidate.is_none_or(|subject| subject == candidate)
            && self
                .wal_position_of(candidate)
                .is_some_and(|own| known.all(|other| own.covers(&other)))
    }

    /// Whether the policy itself allows this loss for a failover to another region, after the end of a hold.
    pub(crate) fn policy_allows_cross_region(
        &self,
        candidate: &InstanceName,
        loss: DataLoss,
    ) -> bool {
        let LossBound { max_ms, max_bytes, .. } = self.policy.loss_bound;
        self.policy.max_failover_scope == FailoverScope::Any
            && (!self.is_denied || leaves_out(Mutant::DenialStays))
            && self.failsafe_end().is_some()
            && self
                .role
                .holder
                .as_ref()
                .is_some_and(|holder| !self.spec.is_same_region(holder, candidate))
            && loss.ms.is_some_and(|ms| ms <= max_ms)
            && (max_bytes == LossBound::ANY_BYTES || loss.bytes.is_some_and(|it| it <= max_bytes))
    }

    /// H9: whether the policy or a drill wants a yes for this candidate, and has none.
    pub fn lacks_required_approval(&self, candidate: &InstanceName) -> bool {
        let region = self.spec.instance(candidate).map(|one| one.locality.region.as_str());
        let asks = match &self.role.holder {
            Some(holder) if holder == candidate => return false,
            Some(holder) => self.spec.policy_requires_approval(holder, candidate),
            None => self.role.fence.is_some() && self.needs_approval_to_replace_former(candidate),
        };
        let by_policy = self.is_automatic_failover && asks && self.allowed_region != region;
        (by_policy || self.drill.is_some_and(|it| it.asks && it.down.is_some()))
            && !self.approval.is_some_and(|it| it.is_granted() && it.candidate == *candidate)
            && !leaves_out(Mutant::PolicyAsks)
    }

    /// The approval that the grant names, if people said yes.
    fn granted_approval(&self) -> Option<&'a Approval> {
        let granted = |asked: &&Approval| asked.answer.as_ref().is_some_and(|said| said.granted);
        self.approval.filter(|asked| self.can_approve_loss(&asked.candidate)).filter(granted)
    }

    /// Whether the policy lets people allow a loss. For an instance in doubt the declared policy counts,
    /// because the holder that would have to confirm it (C7) may be gone for good.
    pub(super) fn can_approve_loss(&self, candidate: &InstanceName) -> bool {
        let is_doubted = self.role.untrusted_admission(candidate).is_some();
        let policy = if is_doubted { &self.spec.policy } else { &self.policy };
        policy.loss_bound.on_violation != OnViolation::Refuse
    }

    /// H: no value may be above what people saw. What was unknown to them may be anything.
    pub(crate) fn is_loss_approved(&self, candidate: &InstanceName, loss: DataLoss) -> bool {
        let holds = self.wal_position_of(candidate);
        self.granted_approval()
            .is_some_and(|approval| approval.violated_limit(candidate, holds, loss).is_none())
    }

    /// How far the WAL of an instance reaches, by its receipt.
    pub(crate) fn wal_position_of(&self, instance: &InstanceName) -> Option<Position> {
        let proof = self.role.fence.as_ref()?.receipts.get(instance);
        proof.or_else(|| self.role.untrusted_receipt(instance))?.position
    }

    pub(super) fn explain_excess_loss(&self, loss: DataLoss) -> Reason {
        let bound = &self.policy.loss_bound;
        let bytes = match bound.max_bytes {
            LossBound::ANY_BYTES if self.level >= LOSS_BOUND_MESSAGE_LEVEL => Reason::NONE,
            most => reason!(and_bytes, most),
        };
        reason!(
            loss_above_bound,
            ms = loss.ms,
            bytes = loss.bytes,
            most_ms = bound.max_ms,
            most_bytes = bytes
        )
    }

    /// FREE: the candidate may be primary now.
    ///
    /// # Errors
    /// What is in the way.
    pub fn check_eligible(&self, candidate: &InstanceName) -> Result<(), Reason> {
        check_promotable(self.spec, self.role, candidate)?;
        self.check_no_running_hook(candidate)?;
        self.check_former_primary_wait()?;
        if leaves_out(Mutant::FreeReceipt) {
            return Ok(());
        }
        let fence = self.role.fence.as_ref().ok_or(reason!(no_role_change))?;
        let doubted = || self.role.untrusted_receipt(candidate);
        let Some(receipt) = fence.receipts.get(candidate).or_else(doubted) else {
            return Err(reason!(no_receipt, candidate));
        };
        let was_holder = self.role.holder.as_ref() == Some(candidate);
        match receipt.proof {
            FenceAckKind::Recruited | FenceAckKind::Stopped if receipt.position.is_some() => Ok(()),
            _ if self.engine() == EngineKind::Driver => {
                Err(reason!(position_before_restart, candidate))
            }
            FenceAckKind::Resigned if was_holder => Ok(()),
            // It holds its own writes wherever they end, as long as its disk is there.
            FenceAckKind::Stopped if was_holder && self.has_data(candidate) => Ok(()),
            proof => Err(reason!(receipt_without_position, candidate, proof)),
        }
    }
}

/// Whether an instance may be primary at all.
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

/// Whether the declaration lets an instance be primary.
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
    if !spec.can_be_primary(declared) && !leaves_out(Mutant::PrimaryRegions) {
        let (region, allowed) = (&declared.locality.region, &spec.policy.placement.primary_regions);
        return Err(reason!(outside_primary_regions, candidate, region, allowed));
    }
    Ok(())
}

/// What keeps recruits from proving that `own` holds what was acknowledged under a set. A receipt
/// without a position, as that of an instance that is down, says that it acknowledges nothing, and
/// not what it holds.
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
    let holds =
        |receipt: &Receipt| receipt.position.filter(|_| receipt.proof != FenceAckKind::Detached);
    let final_positions: BTreeMap<_, _> = fence
        .receipts
        .iter()
        .filter(|(name, _)| set.members.contains(*name))
        .filter(|(name, _)| !role.has_untrusted_data(name) || leaves_out(Mutant::DoubtUntilCovered))
        .filter_map(|(name, receipt)| Some((name, holds(receipt)?)))
        .collect();
    if !set.has_fencing_quorum(final_positions.keys().copied()) {
        return Some(reason!(too_few_recruits, have = final_positions.len(), need, set));
    }
    let ahead: BTreeSet<_> = final_positions
        .iter()
        .filter(|(_, position)| !own.covers(position))
        .map(|(name, _)| name)
        .collect();
    let ahead = ahead.first()?;
    Some(reason!(must_fetch_first, ahead, candidate))
}
