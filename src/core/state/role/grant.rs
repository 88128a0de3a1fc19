//! Applies a grant, the log entry that ends a failover or switchover by making a candidate the
//! primary under a new epoch.
//!
//! Under the proven promotion rule (S6), a grant is rejected unless the Raft log shows that the old
//! primary is fenced, that the candidate has every acknowledged commit, and that the candidate is
//! eligible. The loss bound or an approval can excuse missing commits, and an approval can replace
//! the fencing proof. An accepted grant reserves a new timeline, chooses the new synchronous
//! standbys, and tells every instance its new role.

use std::collections::BTreeSet;

use super::grant_checks::{CompletenessFailure, FailoverEvidence};
use super::outstanding::{self, OutstandingFailoverRisks};
use super::row::{OldPrimaryDisk, RoleLease, RoleOperation, ServiceRole};
use super::{
    aftermath, agent_start, fence, fencing_evidence, holder, load_role, operation_with_phase,
    require_coordinator, require_open_fence, rule_violation, save_role,
};
use crate::authz::{AccessRole, Principal};
use crate::id::{InstanceName, Revision, ServiceName};
use crate::limits::{MAX_FAILOVERS_KEPT, MAX_SKIPPED_TIMELINES};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleChangeRule};
use crate::role::logical_slots::SlotCheck;
use crate::role::{
    CompletenessProof, DataLoss, FenceKind, FencingProof, LeaseHolderInstant, RoleChangePhase,
    SyncSet,
};
use crate::spec::{FailoverScope, ReplicationMode, ServiceSpec};
use crate::state::audit::ROLE_GRANTED;
use crate::state::extras;
use crate::state::journal::Transaction;
use crate::state::service::{DeclaredService, ServiceLifecycle};
use crate::state::session;
use crate::state::version::{SERVICE_EXTRAS_LEVEL, STRICT_EVIDENCE_LEVEL};

/// A proposal to make `candidate` the primary, with the data loss that this may cause and the id of
/// the approval that allows it, if any.
pub(super) struct GrantProposal {
    pub candidate: InstanceName,
    pub loss: DataLoss,
    pub approval: Option<Revision>,
    /// The readiness of the old primary's logical slots on the candidate.
    pub slots: Option<SlotCheck>,
}

/// Makes the proposed candidate the primary and ends the open fence, or rejects the proposal if a
/// required proof is missing.
pub(super) fn grant(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    fence: Revision,
    proposal: GrantProposal,
) -> Result<Reply, Rejection> {
    let (service, mut role) = load_role(tx, name)?;
    let open = require_open_fence(&role, fence)?;
    let operation = open.operation;
    let key = (name.clone(), operation);
    let is_failover = matches!(open.kind, FenceKind::Failover { .. });
    let mut row = operation_with_phase(tx, &key, RoleChangePhase::Promote)?;
    let GrantProofs { fencing, completeness, fenced_by, outstanding } =
        check_proposal(tx, &service.spec, &role, &row, &proposal)?;
    let GrantProposal { candidate, loss, approval, slots } = proposal;
    let case = FailoverEvidence::from_tables(tx.tables(), name, &service.spec, &role, None);
    let is_cross_region = case.is_outside_former_scope(FailoverScope::Region, &candidate)
        || role.holder.as_ref().is_some_and(|from| !service.spec.is_same_region(from, &candidate));
    let former_disk = role.holder.is_none().then(|| former_primary_disk(&case, &row));
    let extras_row = tx.tables().extras().get(name).cloned().unwrap_or_default();
    // A grant whose loss is within the policy's bound cites no approval, even if it has one.
    let is_approved = tx.feature_level() >= STRICT_EVIDENCE_LEVEL
        && row.approval.as_ref().is_some_and(|it| it.is_granted() && it.candidate == candidate);
    let is_operator_decision = approval.is_some()
        || is_approved
        || is_rule_disabled(Mutant::LiftIsChosen)
        || (is_failover && !row.is_automatic())
        || extras_row.approved_region_of(operation).is_some()
        || extras_row.staged.as_ref().is_some_and(|drill| drill.operation == operation);
    if is_cross_region
        && is_operator_decision
        && service.spec.policy.placement.hard_rpo_ms().is_some()
    {
        extras::suspend_hard_rpo(tx, name);
    }
    let site_loss = site_takeover_loss(tx, name, &role);
    let epoch = tx.epoch_for_new_grant();
    row.to = Some(candidate.clone());
    row.epoch = Some(epoch);
    row.out = Some(fencing);
    row.complete = Some(completeness);
    row.loss = loss;
    let slot_warning = slots.as_ref().and_then(SlotCheck::warning);
    row.logical_slots = slots;
    if is_failover && row.is_automatic() {
        role.failovers.push(tx.proposed_at);
        let excess = role.failovers.len().saturating_sub(MAX_FAILOVERS_KEPT);
        role.failovers.drain(..excess);
    }
    let outcome = reason!(granted, candidate, epoch, out = fencing, complete = completeness);
    let mut fenced_standbys = usable_standbys(&service.spec, &role, &candidate);
    fenced_standbys
        .retain(|standby| !extras_row.is_stopped_by_drill(&service.spec, &role, standby));
    match outstanding {
        Some((risks, sets)) => {
            role.uncovered_sets = sets;
            tx.set_outstanding(name, Some(risks));
        }
        None => drop_excused_sets(&mut role, completeness),
    }
    install_sync_set(tx, &service.spec, &mut role, &candidate, fenced_standbys);
    holder::record_fenced_time(tx, name, role.epoch, fenced_by);
    if role.holder.is_none() {
        mark_established(tx, &service);
    }
    install_primary(tx, name, role, candidate);
    let miss = check_requested_target(tx, &service.spec, operation, &mut row);
    aftermath::record_problems(tx, name, (operation, &row), former_disk);
    // The pair reports the loss of a takeover itself, so it is no problem of this service.
    row.loss = site_loss.unwrap_or(row.loss);
    tx.set_operation(&key, Some(row));
    tx.audit(ROLE_GRANTED, name.as_str(), reason!(fence, fence), &outcome);
    if let Some(miss) = miss {
        tx.audit("operation.missed", &format!("{name}/{operation}"), "", &miss);
    }
    if let Some(warning) = slot_warning {
        tx.audit("operation.slots", &format!("{name}/{operation}"), "", &warning);
    }
    Ok(Reply::Granted { epoch, revision: tx.revision })
}

/// Returns the loss that was approved for the takeover of the site `name`, if the primary that is
/// being replaced is the one that was given up. The site's standbys may have all of its commits,
/// but those that had not reached the other site are discarded.
fn site_takeover_loss(
    tx: &Transaction<'_>,
    name: &ServiceName,
    role: &ServiceRole,
) -> Option<DataLoss> {
    let (pair, side) = tx.tables().pair_of(name)?;
    let takeover = pair.takeover.as_ref().filter(|it| it.role == role.epoch)?;
    (pair.lost_site() == Some(side) && tx.feature_level() >= STRICT_EVIDENCE_LEVEL)
        .then_some(takeover.asked.loss)
}

/// Returns the disk of the former primary that `operation` replaces. This is needed when the Raft
/// log records no primary although one existed, as after a restore of the coordinators.
fn former_primary_disk(case: &FailoverEvidence<'_>, operation: &RoleOperation) -> OldPrimaryDisk {
    if let Some(former) = case.former_primary()
        && let Some(from) = &operation.from
        && let Some(disk) = former.disk_of(from)
    {
        return OldPrimaryDisk::Known(disk);
    }
    OldPrimaryDisk::Unknown
}

/// Marks the service as established, because it now has its first primary in this cluster
/// incarnation. The service also stops following any external primary.
pub(super) fn mark_established(tx: &mut Transaction<'_>, service: &DeclaredService) {
    let name = &service.spec.name;
    extras::end_external_replication(tx, name);
    let life = ServiceLifecycle::Established;
    let changed = tx.revision;
    tx.set_service(name, Some(DeclaredService { life, changed, ..service.clone() }));
}

/// Returns the audit message for an operation that promoted another instance than the requested
/// one, or `None` if it met its target. If the request specified a region, any instance in that
/// region meets the target, and is stored in `row` as the target.
fn check_requested_target(
    tx: &Transaction<'_>,
    spec: &ServiceSpec,
    id: Revision,
    row: &mut RoleOperation,
) -> Option<Reason> {
    let extras = tx.tables().extras().get(&spec.name);
    let region = extras.and_then(|extras| extras.target_region_of(id));
    let granted = spec.instance(row.to.as_ref()?)?;
    if region == Some(&granted.locality.region) {
        let (FenceKind::Failover { to, .. } | FenceKind::Switchover { to }) = &mut row.kind;
        *to = Some(granted.name.clone());
    }
    let miss = row
        .missed_goal_at_level(tx.feature_level())
        .filter(|_| tx.feature_level() >= SERVICE_EXTRAS_LEVEL)?;
    Some(region.map_or(miss.clone(), |region| reason!(not_in_region, region, miss)))
}

/// The proofs on which an accepted grant of the primary role is based.
struct GrantProofs {
    /// The proof that the old primary is fenced.
    fencing: FencingProof,
    /// The proof that the candidate has every acknowledged commit, or is allowed to lack some.
    completeness: CompletenessProof,
    /// The time, on the old primary's clock, by which it had stopped acknowledging commits. `None`
    /// if unknown.
    fenced_by: Option<LeaseHolderInstant>,
    /// The risks that remain after the grant, and the earlier sets of synchronous standbys that a
    /// further failover must still consult. Both are kept until the new primary has replicated its
    /// data to its own synchronous standbys. `None` below feature level `LOSS_TRACKING_LEVEL`.
    outstanding: Option<(OutstandingFailoverRisks, Vec<SyncSet>)>,
}

/// Checks every condition for making the proposed candidate the primary, and returns the proofs.
fn check_proposal(
    tx: &Transaction<'_>,
    spec: &ServiceSpec,
    role: &ServiceRole,
    row: &RoleOperation,
    proposal: &GrantProposal,
) -> Result<GrantProofs, Rejection> {
    let approval = row.approval.as_ref().filter(|request| {
        request.stale_reason(&spec.policy.approvals, tx.proposed_at).is_none()
            && Some(request.id) == proposal.approval
            && request.candidate == proposal.candidate
    });
    let case = FailoverEvidence::from_tables(tx.tables(), &spec.name, spec, role, approval);
    case.check_candidate_eligible(&proposal.candidate)
        .map_err(|why| rule_violation(RoleChangeRule::NotFree, why))?;
    let fencing = case
        .fencing_proof(&proposal.candidate)
        .map_err(|why| rule_violation(RoleChangeRule::NotOut, why))?;
    // Under the bounded data loss rule (S7), the proposal must state at least the loss computed
    // from the Raft log. Otherwise a proposer with outdated information could get a promotion past
    // the loss bound.
    case.check_stated_loss(&proposal.candidate, proposal.loss)
        .map_err(|why| rule_violation(RoleChangeRule::LossBound, why))?;
    let completeness = case
        .completeness_proof(&proposal.candidate, proposal.loss)
        .map_err(|CompletenessFailure { rule, why }| rule_violation(rule, why))?;
    if fencing == FencingProof::Approved
        && !case.is_loss_approved(&proposal.candidate, proposal.loss)
    {
        let why = reason!(loss_above_approval);
        return Err(rule_violation(RoleChangeRule::LossBound, why));
    }
    if !case.is_lossless_if_drill(&proposal.candidate) {
        return Err(rule_violation(RoleChangeRule::LossBound, reason!(drill_loses_nothing)));
    }
    if case.lacks_required_approval(&proposal.candidate) {
        return Err(rule_violation(
            RoleChangeRule::NotFree,
            reason!(policy_asks, when = spec.policy.failover_approval()),
        ));
    }
    let outstanding = outstanding::risks_after_grant(
        tx.tables(),
        &case,
        &proposal.candidate,
        (fencing, completeness),
    );
    Ok(GrantProofs { fencing, completeness, fenced_by: case.fenced_time(fencing), outstanding })
}

/// Returns the instances that can become synchronous standbys of the new primary: those that are
/// declared, have acknowledged the open fence, and are not quarantined. The candidate itself is
/// excluded.
fn usable_standbys(
    spec: &ServiceSpec,
    role: &ServiceRole,
    candidate: &InstanceName,
) -> BTreeSet<InstanceName> {
    let untrusted = role.instances.keys().filter(|name| role.untrusted_fence_ack(name).is_some());
    let receipts = role.fence.iter().flat_map(|fence| fence.receipts.keys()).chain(untrusted);
    let usable = |name: &&InstanceName| {
        let row = role.instances.get(*name);
        *name != candidate
            && row.is_some_and(|row| row.quarantined.is_none())
            && spec.instances.iter().any(|declared| declared.name == **name)
    };
    receipts.filter(usable).cloned().collect()
}

/// Chooses a new primary's synchronous standbys, and the number `k` of them that must acknowledge
/// each commit.
///
/// The members are the standbys in `available` that the policy allows to be synchronous. If those
/// are too few for `k_min`, all allowed standbys become members, and commits wait until enough of
/// them are back. Raising `k` above the number of members would also block commits, but no fence
/// acknowledgements could ever satisfy such a set (docs/adr/0011).
///
/// Instances that are configured never to be synchronous are left out, unless too few others are
/// declared.
pub(super) fn choose_sync_standbys(
    tx: &Transaction<'_>,
    spec: &ServiceSpec,
    holder: &InstanceName,
    available: BTreeSet<InstanceName>,
) -> (BTreeSet<InstanceName>, u32) {
    let maintenance = tx.tables().maintenance().get(&spec.name);
    let mut never_sync =
        maintenance.map(|row| row.settings.never_sync_instances()).unwrap_or_default();
    let mut peers: BTreeSet<_> =
        spec.sync_candidates(holder).map(|peer| peer.name.clone()).collect();
    if is_rule_disabled(Mutant::SetFollowsCandidate) {
        peers.extend(available.iter().cloned());
    }
    let allowed_peers = peers.iter().filter(|name| !never_sync.contains(name)).cloned().collect();
    if !spec.has_enough_sync_standbys(&spec.policy, holder, &allowed_peers) {
        never_sync.clear();
    }
    let usable = |name: &&InstanceName| !never_sync.contains(name);
    let available: BTreeSet<_> = available.intersection(&peers).filter(usable).cloned().collect();
    let members = match spec.has_enough_sync_standbys(&spec.policy, holder, &available) {
        true => available,
        false => peers.iter().filter(usable).cloned().collect(),
    };
    let (k, _) = spec.required_acks(&spec.policy, holder, &members);
    (members, k)
}

/// Drops the earlier sets of synchronous standbys whose missing commits an approval or the loss
/// bound has excused. This is used only below feature level `LOSS_TRACKING_LEVEL`. From that level
/// on, the sets are kept until the new primary has replicated its data.
fn drop_excused_sets(role: &mut ServiceRole, complete: CompletenessProof) {
    match complete {
        CompletenessProof::Approved => role.uncovered_sets.clear(),
        CompletenessProof::WithinBound => role.uncovered_sets.retain(|set| !set.is_degraded()),
        _ => {}
    }
}

/// Installs the new primary's set of synchronous standbys, in quorum mode. The new set replaces
/// `ack_sets`, but is only added to `uncovered_sets`. Under the sync set retention rule (D5) the
/// earlier sets stay there, because the new primary could fail before any other standby has the
/// last commit.
fn install_sync_set(
    tx: &Transaction<'_>,
    spec: &ServiceSpec,
    role: &mut ServiceRole,
    candidate: &InstanceName,
    available: BTreeSet<InstanceName>,
) {
    if is_rule_disabled(Mutant::UncoveredKept) {
        role.uncovered_sets.clear();
    }
    role.ack_sets.clear();
    role.set = None;
    if spec.policy.mode == ReplicationMode::Quorum {
        let (members, k) = choose_sync_standbys(tx, spec, candidate, available);
        let set = SyncSet { epoch: tx.epoch_for_new_grant(), revision: tx.revision, members, k };
        role.ack_sets.push(set.clone());
        role.uncovered_sets.push(set.clone());
        role.set = Some(set);
    }
}

impl ServiceRole {
    /// Returns true if `timeline` is above the last reserved timeline, within
    /// `MAX_SKIPPED_TIMELINES` of the primary's own, and can be reserved now. Nothing can be
    /// reserved between choosing a new primary and its promotion, because the candidate promotes to
    /// whichever number `self.timeline` has.
    pub fn can_skip_timeline(&self, timeline: u32) -> bool {
        let highest =
            self.promoted.map(|promotion| promotion.timeline.saturating_add(MAX_SKIPPED_TIMELINES));
        timeline > self.timeline && highest.is_some_and(|highest| timeline <= highest)
    }
}

/// Reserves a timeline number that was found in the service's WAL archive, so that no future
/// primary uses it. See the unique timeline rule (D9).
///
/// A restored copy can start a timeline in that archive. A primary with the same timeline number
/// could not archive its WAL, and a restore would replay the copy's WAL instead of the primary's.
pub(super) fn skip_timeline(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    timeline: u32,
) -> Result<Reply, Rejection> {
    require_coordinator(tx)?;
    let (_, mut role) = load_role(tx, name)?;
    if timeline <= role.timeline {
        return Ok(Reply::Unchanged { revision: role.changed });
    }
    if !role.can_skip_timeline(timeline) {
        return Err(rule_violation(
            RoleChangeRule::WrongPhase,
            reason!(timeline_cannot_be_skipped, timeline),
        ));
    }
    role.timeline = timeline;
    save_role(tx, name, role);
    tx.audit("role.timeline", name.as_str(), "", reason!(timeline_in_archive, timeline));
    Ok(Reply::Done { revision: tx.revision })
}

/// Makes `candidate` the primary under the epoch of the current log entry, and reserves a new
/// timeline for it.
///
/// The session of the candidate's agent becomes the lease. If that session is not open, the agent's
/// next start provides one. Under the grant confirmation rule (C8), the candidate acts as primary
/// only after a lease renewal that refers to this grant has been acknowledged.
pub(super) fn install_primary(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    mut role: ServiceRole,
    candidate: InstanceName,
) {
    let revision = tx.revision;
    super::engines::record_grant_position(tx, name, &role, &candidate);
    fencing_evidence::clear_former_primary(tx, name);
    let former = role.lease.take().map(|lease| lease.session);
    role.epoch = tx.epoch_for_new_grant();
    role.timeline = role.newest_timeline().saturating_add(1);
    role.lease = new_lease(tx, name, &role, &candidate);
    role.holder = Some(candidate);
    role.lapsed = None;
    role.confirmed = false;
    role.promoted = None;
    role.routes_open = false;
    role.fence = None;
    fence::assign_roles(&mut role, revision);
    let session = role.lease.as_ref().map(|lease| lease.session);
    save_role(tx, name, role);
    if let Some(session) = session {
        agent_start::notify_session_of_grant(tx, session, revision);
    }
    // End the old primary's session. It is no longer a lease, so its renewals would succeed again,
    // and the old primary could mistake such a reply for an extension of its lease.
    if let Some(former) = former.filter(|former| Some(*former) != session) {
        session::end_sessions(tx, &BTreeSet::from([former]), session::SessionEndCause::Replaced);
    }
}

/// Builds the new primary's lease from the session of its agent. Returns `None` if that session has
/// ended or belongs to another identity.
fn new_lease(
    tx: &Transaction<'_>,
    name: &ServiceName,
    role: &ServiceRole,
    candidate: &InstanceName,
) -> Option<RoleLease> {
    let row = role.instances.get(candidate)?;
    let session = tx.tables().sessions().get(&row.session)?;
    let agent = Principal::new(AccessRole::Agent, format!("{name}/{candidate}"));
    let lease = RoleLease {
        session: row.session,
        lease_revision: tx.revision,
        fencer: row.fencer,
        run: row.run,
    };
    (session.owner == agent).then_some(lease)
}
