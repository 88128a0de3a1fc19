//! The promotion of a standby when the log has no holder, but the data once had a primary (protocol.md G1
//! to G3). This happens after a restore of the coordinators, or after a service is deleted and declared
//! again.
//!
//! That former primary may still accept writes, because a hold (K) outlasts any wait. So unless it reports,
//! the first grant gives way to an ordinary failover, whose fence has no holder:
//!
//! ```text
//! open the fence ──> the standbys detach ──> the leader waits ──> OUT and COMPLETE, or an approval
//! ```
//! The detach ends a hold that depends on standbys, and the wait outlasts its last certificate.

use std::collections::{BTreeMap, BTreeSet};

use super::grant_checks::FailoverEvidence;
use super::row::{Fence, FormerPrimary, RoleOperation, ServiceRole};
use super::{
    enter_phase, fence, fencing_evidence, first_grant, later_primary, load_role,
    require_coordinator, require_no_fence, require_open_fence, rule_violation, save_role,
};
use crate::id::{Epoch, InstanceName, Revision, ServiceName};
use crate::limits::{AGENT_GRACE_MS, MAX_TEXT_BYTES, MIN_INCARNATION_WAIT_MS};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleRule};
use crate::role::{
    DesiredRole, FenceKind, FencerGuarantee, FencingProof, RoleChangePhase, SyncSet,
};
use crate::spec::{EngineKind, FailoverApproval, FailoverScope, ReplicationMode, TooFewSync};
use crate::state::describe::check_reason_length;
use crate::state::journal::Transaction;
use crate::state::tables::Tables;
use crate::state::version::EVIDENCE_LEVEL;

/// The verdict of such a failover, as operations and metrics show it.
const UNREPORTED_VERDICT: &str = "PrimaryUnreported";

/// What the next incarnation of the cluster must remember about the primary of a service.
pub(super) fn former_primary_record(
    rows: &Tables,
    name: &ServiceName,
    held_ms: u64,
) -> Option<FormerPrimary> {
    let (spec, role) = (&rows.services().get(name)?.spec, rows.roles().get(name)?);
    let case = FailoverEvidence::from_tables(rows, name, spec, role, None);
    if case.level < EVIDENCE_LEVEL || spec.engine == EngineKind::Exec {
        return None;
    }
    // A second restore can follow before any instance has become primary.
    let Some(holder) = &role.holder else { return case.former_primary().cloned() };
    let never_sync = rows.maintenance().get(name).map(|row| row.settings.never_sync());
    let peers = spec.sync_candidates(holder).map(|one| &one.name);
    let peers = peers.filter(|name| never_sync.as_ref().is_none_or(|all| !all.contains(name)));
    let members = role.uncovered_sets.iter().flat_map(|set| &set.members);
    let synchronous: BTreeSet<_> = peers.chain(members).cloned().collect();
    let is_protected = spec.policy.mode == ReplicationMode::Quorum
        && spec.policy.on_too_few_sync == TooFewSync::Block
        && !synchronous.is_empty()
        && !role.uncovered_sets.iter().any(SyncSet::is_degraded);
    let needs = match is_protected {
        true => Some(synchronous.clone()),
        false => case.standbys_needed_to_fence(holder, &synchronous),
    };
    let last_ttl_ms = case.last_renewal().map(|last| last.ttl_ms);
    let standbys = role.instances.iter().filter(|(name, _)| *name != holder);
    Some(FormerPrimary {
        instance: holder.clone(),
        disk: role.instances.get(holder)?.disk,
        epoch: role.epoch,
        depends_on: needs.filter(|_| {
            case.outstanding.is_none_or(|outstanding| outstanding.unproven.is_empty())
                && !case.may_commit_without_standbys()
        }),
        synchronous: is_protected.then_some(synchronous).filter(|_| case.outstanding.is_none()),
        wait_ms: last_ttl_ms.into_iter().fold(held_ms, u64::max),
        standby_disks: standbys.map(|(name, row)| (name.clone(), row.disk)).collect(),
        promotable: later_primary::promotable_instances(spec),
        locality: spec.instance(holder)?.locality.clone(),
    })
}

impl<'a> FailoverEvidence<'a> {
    pub(super) fn former_primary(&self) -> Option<&'a FormerPrimary> {
        self.fencing_evidence?.former.as_deref()
    }

    /// For a primary whose commits may wait for no standby: the standbys whose detach stops it within a ttl.
    /// `None` means that it may run indefinitely.
    fn standbys_needed_to_fence(
        &self,
        holder: &InstanceName,
        synchronous: &BTreeSet<InstanceName>,
    ) -> Option<BTreeSet<InstanceName>> {
        let last = self.last_renewal().filter(|last| last.epoch == self.role.epoch)?;
        let is_paused = self.role.paused.is_some() || last.report.pause.is_some();
        if last.report.armed != FencerGuarantee::Armed || is_paused {
            return None;
        }
        if !self.spec.policy.uses_witness_failsafe() && self.failsafe_promise().is_none() {
            let is_quorum = self.spec.policy.mode == ReplicationMode::Quorum;
            return Some(synchronous.iter().filter(|_| is_quorum).cloned().collect());
        }
        // The agent chooses its witnesses among the promotable standbys, and changes them at any time.
        let promotable: BTreeSet<_> = self.spec.successors(holder).cloned().collect();
        let is_alone = promotable.is_empty()
            || self.failsafe_promise().is_some_and(|hold| hold.witnesses.is_empty());
        let witnesses = promotable.into_iter().chain(self.failsafe_witnesses().cloned());
        (!is_alone || leaves_out(Mutant::LoneHoldAsks)).then(|| witnesses.collect())
    }

    /// The highest epoch in the data of any instance.
    pub(super) fn highest_data_epoch(&self) -> Option<Epoch> {
        self.role.instances.keys().filter_map(|name| self.data_epoch_of(name)).max()
    }

    /// The highest epoch in the data of this instance, or `None` if it has no data.
    pub(super) fn data_epoch_of(&self, name: &InstanceName) -> Option<Epoch> {
        let data = self.role.instances.get(name)?.data?;
        // A stopped server is assumed to carry the epoch of its directive. No WAL has the epoch of a fence
        // without a holder, so that assumption would hide the real primary.
        let unused = self.fencing_evidence.and_then(|row| row.unused_epochs.as_ref());
        let in_wal = data
            .position
            .map(|it| it.epoch)
            .filter(|epoch| unused.is_none_or(|all| !all.contains(epoch)));
        Some(in_wal.into_iter().fold(data.epoch, Epoch::max))
    }

    /// Whether the first grant compares WAL positions by their timelines instead of their epochs. After a
    /// fence without a holder it must, because a stopped server then reports that fence's epoch, whatever WAL
    /// it has.
    pub fn compares_timelines(&self) -> bool {
        self.fencing_evidence.is_some_and(|row| row.unused_epochs.is_some())
    }

    /// The primary of the restored log, unless the data show that another one has followed it.
    pub fn last_known_primary(&self) -> Option<&'a FormerPrimary> {
        self.former_primary().filter(|former| self.highest_data_epoch() <= Some(former.epoch))
    }

    /// An instance whose data are those of the latest known primary. A copy of its volume on another disk
    /// does not count, because the original may still be running.
    pub fn returned_primary(&self) -> Option<&'a InstanceName> {
        let latest =
            self.highest_data_epoch().max(self.former_primary().map(|former| former.epoch));
        self.role.instances.iter().find_map(|(name, row)| {
            let is_copy = self
                .last_known_primary()
                .is_some_and(|known| (&known.instance, known.disk) != (name, row.disk));
            let is_latest = row.data?.out_of_recovery && self.data_epoch_of(name) == latest;
            (is_latest && (!is_copy || leaves_out(Mutant::CopyIsNoFormerPrimary))).then_some(name)
        })
    }

    /// G1: whether these data have had a primary that is not among the instances that report.
    pub fn is_former_primary_missing(&self) -> bool {
        let reports = |former: &FormerPrimary| {
            let row = self.role.instances.get(&former.instance);
            row.is_some_and(|row| row.disk == former.disk && row.data.is_some())
        };
        self.spec.engine == EngineKind::Postgres
            && self.highest_data_epoch() > Some(Epoch::NONE)
            && self.returned_primary().is_none()
            && !self.last_known_primary().is_some_and(reports)
            && !leaves_out(Mutant::FormerPrimaryFenced)
    }

    /// G1 and G4: whether the first grant must give way to a failover.
    pub fn needs_former_fence(&self) -> bool {
        self.is_former_primary_missing() || !self.possible_later_primaries().is_empty()
    }

    /// The instance that a fence without a holder replaces, if the log can name exactly one.
    fn unreported_primary(&self) -> Option<&'a InstanceName> {
        let known = self.last_known_primary().map(|former| &former.instance);
        match self.possible_later_primaries()[..] {
            [] => known,
            [only] if !self.is_former_primary_missing() => Some(only),
            _ => None,
        }
    }

    /// Under a fence without a holder: whether `candidate` is beyond `scope`, seen from the former primary.
    pub(crate) fn is_outside_former_scope(
        &self,
        scope: FailoverScope,
        candidate: &InstanceName,
    ) -> bool {
        let former = self.last_known_primary().filter(|_| self.role.holder.is_none());
        former
            .zip(self.spec.instance(candidate))
            .is_some_and(|(former, to)| !scope.includes(&former.locality, &to.locality))
    }

    /// H9 for a fence without a holder: whether the policy lets no automatic failover promote `candidate`.
    pub(super) fn needs_approval_to_replace_former(&self, candidate: &InstanceName) -> bool {
        let policy = &self.spec.policy;
        self.is_outside_former_scope(policy.max_failover_scope, candidate)
            || match policy.failover_approval() {
                FailoverApproval::Never => false,
                FailoverApproval::LeavesRegion => {
                    self.is_outside_former_scope(FailoverScope::Region, candidate)
                }
                FailoverApproval::LeavesZone => {
                    self.is_outside_former_scope(FailoverScope::Zone, candidate)
                }
                FailoverApproval::Always => true,
            }
    }

    /// How long the leader must wait after the last standby has detached. In quorum mode the former primary
    /// may have a grace period that the restored log does not know of (E6).
    pub fn former_wait_ms(&self) -> u64 {
        let known = self.former_primary().map(|former| former.wait_ms);
        let has_grace = self.spec.policy.mode == ReplicationMode::Quorum
            && !leaves_out(Mutant::RestoreAwaitsGrace);
        let grace_ms = if has_grace { AGENT_GRACE_MS } else { 0 };
        known.unwrap_or(MIN_INCARNATION_WAIT_MS).max(self.spec.policy.ttl_ms).max(grace_ms)
    }

    /// The standbys that had detached under the open fence before the leader's wait began.
    pub fn standbys_detached_before_wait(&self) -> Option<&'a BTreeSet<InstanceName>> {
        let (fence, standbys) = self.fencing_evidence?.outwaited.as_ref()?;
        (*fence == self.role.fence.as_ref()?.fence).then_some(standbys)
    }

    /// G2: a fence without a holder grants nothing before its wait, not even by an approval. Nor does it
    /// replace a primary that has returned.
    pub(super) fn check_former_primary_wait(&self) -> Result<(), Reason> {
        match (&self.role.holder, self.returned_primary().filter(|_| !self.needs_former_fence())) {
            (Some(_), _) => Ok(()),
            (None, Some(instance)) => Err(reason!(former_primary_returned, instance)),
            (None, None) => self
                .standbys_detached_before_wait()
                .map(drop)
                .ok_or(reason!(former_primary_not_awaited)),
        }
    }

    /// Whether the instance of this name reports from the disk that it had under the former primary.
    fn is_original_standby(&self, former: &FormerPrimary, name: &InstanceName) -> bool {
        let disks = self.role.instances.get(name).zip(former.standby_disks.get(name));
        disks.is_some_and(|(row, original)| row.disk == *original)
    }

    /// OUT for a fence without a holder. Nothing proves the end of a primary that the log does not know (G4).
    pub(super) fn former_fencing_proof(&self) -> Result<FencingProof, Reason> {
        let instances = self.possible_later_primaries();
        if instances.is_empty() {
            return self.last_known_fencing_proof();
        }
        let earlier =
            self.last_known_fencing_proof().err().filter(|_| self.is_former_primary_missing());
        let reasons = earlier.into_iter().chain([reason!(later_primary_may_run, instances)]);
        Err(reason!(several, reasons = Vec::from_iter(reasons)))
    }

    /// G2.
    fn last_known_fencing_proof(&self) -> Result<FencingProof, Reason> {
        let former = self.last_known_primary().ok_or(reason!(former_primary_unknown))?;
        let instance = &former.instance;
        let needed = former.depends_on.as_ref().ok_or(reason!(former_primary_alone, instance))?;
        let detached =
            self.standbys_detached_before_wait().ok_or(reason!(former_primary_not_awaited))?;
        let has_detached =
            |name: &InstanceName| detached.contains(name) && self.is_original_standby(former, name);
        let standbys: Vec<_> = needed.iter().filter(|name| !has_detached(name)).collect();
        if !standbys.is_empty() && !leaves_out(Mutant::EachStandbyDetached) {
            return Err(reason!(former_primary_has_standbys, instance, standbys));
        }
        Ok(if former.synchronous.is_some() {
            FencingProof::QuorumRevoked
        } else {
            FencingProof::Lapsed
        })
    }

    /// G3: the set whose receipts prove COMPLETE. Any one of its members may have acknowledged the last
    /// commit.
    fn former_sync_set(&self, revision: Revision) -> Option<SyncSet> {
        let former =
            self.last_known_primary().filter(|_| self.possible_later_primaries().is_empty())?;
        let members = former.synchronous.clone()?;
        let are_original = members.iter().all(|name| self.is_original_standby(former, name));
        are_original.then_some(SyncSet { epoch: former.epoch, revision, members, k: 1 })
    }
}

/// Opens the fence, and orders every instance to detach.
pub(super) fn open(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    reason: Reason,
) -> Result<Reply, Rejection> {
    require_coordinator(tx)?;
    check_reason_length("reason", &reason, MAX_TEXT_BYTES)?;
    let (service, mut role) = load_role(tx, name)?;
    require_no_fence(&role)?;
    fence::require_not_paused(tx, &role)?;
    let case = FailoverEvidence::from_tables(tx.tables(), name, &service.spec, &role, None);
    if role.holder.is_some() || !case.needs_former_fence() {
        return Err(rule_violation(RoleRule::WrongPhase, reason!(former_primary_reports)));
    }
    first_grant::check_comparable(tx, &service.spec, &role)
        .map_err(|why| rule_violation(RoleRule::NotAdopted, why))?;
    let (fence, epoch) = (tx.revision, tx.epoch());
    if case.highest_data_epoch() >= Some(epoch) {
        return Err(rule_violation(RoleRule::NotAdopted, reason!(of_later_incarnation)));
    }
    let kind = FenceKind::Failover { verdict: UNREPORTED_VERDICT.to_owned(), to: None };
    let from = case.unreported_primary().cloned();
    let mut row: RoleOperation = fence::new_operation(tx, kind.clone(), from, reason.clone());
    enter_phase(tx, &mut row, RoleChangePhase::Fence);
    let (set, latest) = (case.former_sync_set(fence), case.later_primary_record());
    role.uncovered_sets = Vec::from_iter(set);
    detach_all(&mut role, epoch, kind);
    save_role(tx, name, role);
    fencing_evidence::update_row(tx, name, |row| {
        row.unused_epochs.get_or_insert_default().insert(epoch);
        row.former = latest.map(Box::new).or(row.former.take());
    });
    tx.set_operation(&(name.clone(), fence), Some(row));
    fence::prune_operations(tx, name);
    tx.audit("role.fenced", name.as_str(), &reason, reason!(standbys_detach, fence));
    Ok(Reply::Done { revision: fence })
}

fn detach_all(role: &mut ServiceRole, epoch: Epoch, kind: FenceKind) {
    let fence = epoch.revision;
    // An agent refuses a directive below the highest that it has obeyed (B2), and a restored log may be
    // behind that. So the orders get an epoch of this incarnation, although no instance will lead it.
    (role.epoch, role.timeline) = (epoch, role.newest_timeline().saturating_add(1));
    role.operation = Some(fence);
    role.fence = Some(Fence {
        fence,
        operation: fence,
        kind,
        uncut: false,
        taken_over: None,
        receipts: BTreeMap::new(),
        admits: None,
    });
    for instance in Vec::from_iter(role.instances.keys().cloned()) {
        role.set_desired_role(&instance, DesiredRole::Detach { fence }, fence);
    }
}

/// The leader has waited for `waited_ms` since it saw the receipts of these standbys.
pub(super) fn record_wait(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    fence: Revision,
    (standbys, waited_ms): (BTreeSet<InstanceName>, u64),
) -> Result<Reply, Rejection> {
    require_coordinator(tx)?;
    let (service, role) = load_role(tx, name)?;
    let receipts = &require_open_fence(&role, fence)?.receipts;
    let limit_ms = FailoverEvidence::from_tables(tx.tables(), name, &service.spec, &role, None)
        .former_wait_ms();
    let is_over = waited_ms >= limit_ms && tx.tables().cluster().grants_held_ms == 0;
    let are_detached = standbys.iter().all(|standby| receipts.contains_key(standby));
    if role.holder.is_some() || !is_over || !are_detached {
        return Err(rule_violation(RoleRule::NotOut, reason!(leader_has_not_waited, limit_ms)));
    }
    let outcome = reason!(former_primary_outwaited, standbys = Vec::from_iter(&standbys), limit_ms);
    fencing_evidence::update_row(tx, name, |row| row.outwaited = Some((fence, standbys)));
    save_role(tx, name, role);
    tx.audit("role.hold_lapsed", name.as_str(), reason!(fence, fence), outcome);
    Ok(Reply::Done { revision: tx.revision })
}
