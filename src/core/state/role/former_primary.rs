//! Promotes a standby when the Raft log has no current primary, but the data shows that there once
//! was one. This happens after the coordinators are restored from a backup, after a service is
//! deleted and declared again, or if the standbys of a cluster are adopted without their primary.
//!
//! The former primary may still accept writes. Waiting is not enough, because in failsafe mode a
//! primary continues without the coordinators for as long as its standbys acknowledge its commits.
//! So unless the former primary reports, Regent runs an ordinary failover instead of simply
//! choosing a first primary:
//!
//! ```text
//! open the fence ──> the standbys detach ──> the Raft leader waits ──> proofs or an approval
//! ```
//!
//! Once the standbys have detached, a former primary that depends on them gets no new quorum
//! confirmation, and the wait outlasts the last one that it got. This implements the missing former
//! primary rule (G1), the post-restore fencing wait (G2) and the post-restore data loss rule (G3).

use std::collections::{BTreeMap, BTreeSet};

use super::grant_checks::FailoverEvidence;
use super::row::{Fence, FormerPrimary, RoleOperation, ServiceRole};
use super::{
    enter_phase, fence, fencing_evidence, first_grant, later_primary, load_role,
    require_coordinator, require_no_fence, require_open_fence, rule_violation, save_role,
};
use crate::id::{Epoch, InstanceName, Revision, ServiceName};
use crate::limits::{AGENT_SHUTDOWN_GRACE_MS, MAX_TEXT_BYTES, MIN_INCARNATION_WAIT_MS};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleChangeRule};
use crate::role::{
    DesiredRole, FenceKind, FencerGuarantee, FencingProof, RoleChangePhase, SyncSet,
};
use crate::spec::{
    EngineKind, FailoverApproval, FailoverScope, OnTooFewSyncStandbys, ReplicationMode,
};
use crate::state::describe::check_reason_length;
use crate::state::extras;
use crate::state::journal::Transaction;
use crate::state::tables::Tables;
use crate::state::version::STRICT_EVIDENCE_LEVEL;

/// The cause shown in operations and metrics for a failover from a former primary that does not
/// report.
const UNREPORTED_VERDICT: &str = "PrimaryUnreported";

/// Builds the record of a service's primary that is carried into the next cluster incarnation, so
/// that the primary can be fenced after a restore of the coordinators. `held_ms` is the minimum
/// wait for its lease to expire. Returns `None` if there is no primary to record, for a program
/// without data, and below `STRICT_EVIDENCE_LEVEL`.
pub(super) fn former_primary_record(
    rows: &Tables,
    name: &ServiceName,
    held_ms: u64,
) -> Option<FormerPrimary> {
    let (spec, role) = (&rows.services().get(name)?.spec, rows.roles().get(name)?);
    let case = FailoverEvidence::from_tables(rows, name, spec, role, None);
    if case.level < STRICT_EVIDENCE_LEVEL || spec.engine == EngineKind::Exec {
        return None;
    }
    // The coordinators can be restored a second time before any instance has become primary. The
    // record from the first restore is then kept.
    let Some(holder) = &role.holder else { return case.former_primary().cloned() };
    let never_sync = rows.maintenance().get(name).map(|row| row.settings.never_sync_instances());
    let peers = spec.sync_candidates(holder).map(|one| &one.name);
    let peers = peers.filter(|name| never_sync.as_ref().is_none_or(|all| !all.contains(name)));
    let members = role.uncovered_sets.iter().flat_map(|set| &set.members);
    let synchronous: BTreeSet<_> = peers.chain(members).cloned().collect();
    let is_protected = spec.policy.mode == ReplicationMode::Quorum
        && spec.policy.on_too_few_sync == OnTooFewSyncStandbys::Block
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
    /// Returns the record of the primary from before the coordinators were restored, if there is
    /// one.
    pub(super) fn former_primary(&self) -> Option<&'a FormerPrimary> {
        self.fencing_evidence?.former.as_deref()
    }

    /// Returns the standbys that must all detach before the primary is certain to stop within one
    /// lease TTL. This is used for a primary that may commit without waiting for any standby. An
    /// empty set means that lease expiry alone stops it, and `None` means that it may run
    /// indefinitely.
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
        if !self.spec.policy.uses_witness_failsafe() && self.promised_failsafe_terms().is_none() {
            let is_quorum = self.spec.policy.mode == ReplicationMode::Quorum;
            return Some(synchronous.iter().filter(|_| is_quorum).cloned().collect());
        }
        // In failsafe mode, the primary continues while its witness standbys confirm its commits.
        // Its agent can choose any promotable standby as a witness at any time, so all of them must
        // detach.
        let promotable: BTreeSet<_> = self.spec.promotion_candidates(holder).cloned().collect();
        let is_alone = promotable.is_empty()
            || self.promised_failsafe_terms().is_some_and(|hold| hold.witnesses.is_empty());
        let witnesses = promotable.into_iter().chain(self.failsafe_witnesses().cloned());
        (!is_alone || is_rule_disabled(Mutant::LoneHoldAsks)).then(|| witnesses.collect())
    }

    /// Returns the highest epoch found in the data of any instance, or `None` if no instance has
    /// data.
    pub(super) fn highest_data_epoch(&self) -> Option<Epoch> {
        self.role.instances.keys().filter_map(|name| self.data_epoch_of(name)).max()
    }

    /// Returns the highest epoch found in the data of the instance `name`, or `None` if the
    /// instance has no data.
    pub(super) fn data_epoch_of(&self, name: &InstanceName) -> Option<Epoch> {
        let data = self.role.instances.get(name)?.data?;
        // A stopped server reports its WAL position under the epoch of the last role that it was
        // sent. Ignore epochs that were created only to fence a former primary: no WAL was written
        // in them, and they would make a standby look newer than the real primary.
        let unused = self.fencing_evidence.and_then(|row| row.unused_epochs.as_ref());
        let in_wal = data
            .position
            .map(|position| position.epoch)
            .filter(|epoch| unused.is_none_or(|all| !all.contains(epoch)));
        Some(in_wal.into_iter().fold(data.epoch, Epoch::max))
    }

    /// Returns true if the first primary must be chosen by comparing timelines instead of epochs.
    /// This is the case after a fence for a missing former primary, because every stopped server
    /// then reports the epoch of that fence, whatever WAL it has.
    pub fn must_choose_by_timeline(&self) -> bool {
        self.fencing_evidence.is_some_and(|row| row.unused_epochs.is_some())
    }

    /// Returns the primary recorded in the restored Raft log. Returns `None` if there is no record,
    /// or if a higher epoch in some instance's data shows that another primary has replaced it.
    pub fn last_known_primary(&self) -> Option<&'a FormerPrimary> {
        self.former_primary().filter(|former| self.highest_data_epoch() <= Some(former.epoch))
    }

    /// Returns the instance whose data directory is that of the most recent known primary, if that
    /// instance has reported. A copy of the volume on another disk does not count, because the
    /// original may still be running.
    pub fn reporting_former_primary(&self) -> Option<&'a InstanceName> {
        let latest =
            self.highest_data_epoch().max(self.former_primary().map(|former| former.epoch));
        self.role.instances.iter().find_map(|(name, row)| {
            let is_copy = self
                .last_known_primary()
                .is_some_and(|known| (&known.instance, known.disk) != (name, row.disk));
            let is_latest = row.data?.out_of_recovery && self.data_epoch_of(name) == latest;
            (is_latest && (!is_copy || is_rule_disabled(Mutant::CopyIsNoFormerPrimary)))
                .then_some(name)
        })
    }

    /// Returns true if the PostgreSQL data shows that the service once had a primary, and that
    /// primary is not among the reporting instances. See the missing former primary rule (G1).
    pub fn is_former_primary_missing(&self) -> bool {
        let reports = |former: &FormerPrimary| {
            let row = self.role.instances.get(&former.instance);
            row.is_some_and(|row| row.disk == former.disk && row.data.is_some())
        };
        // Even without an epoch, a standby's data is the copy of some primary, such as one that has
        // not been adopted yet, or one that took over while this standby was down. Only an external
        // primary is not expected to report.
        let has_had_primary = self
            .highest_data_epoch()
            .is_some_and(|epoch| epoch > Epoch::NONE || !self.follows_external_primary);
        self.spec.engine == EngineKind::Postgres
            && has_had_primary
            && self.reporting_former_primary().is_none()
            && !self.last_known_primary().is_some_and(reports)
            && !is_rule_disabled(Mutant::FormerPrimaryFenced)
    }

    /// Returns true if a standby can become the first primary only through a failover, because an
    /// instance that does not report may still be a primary. See the missing former primary rule
    /// (G1) and the possible later primary rule (G4).
    pub fn must_fence_former_primary(&self) -> bool {
        self.is_former_primary_missing() || !self.possible_later_primaries().is_empty()
    }

    /// Returns the missing primary that the failover replaces, or `None` if the Raft log cannot
    /// identify exactly one such instance.
    fn unreported_primary(&self) -> Option<&'a InstanceName> {
        let known = self.last_known_primary().map(|former| &former.instance);
        match self.possible_later_primaries()[..] {
            [] => known,
            [only] if !self.is_former_primary_missing() => Some(only),
            _ => None,
        }
    }

    /// Returns true if the service has no current primary, and `candidate` lies outside `scope`
    /// (such as the zone or region) of the last known primary.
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

    /// Returns true if the policy requires an approval before `candidate` automatically replaces a
    /// missing former primary. This applies the automatic failover approval rule (H9) and
    /// `max_failover_scope`.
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

    /// Returns how many milliseconds the Raft leader must wait for a missing former primary to
    /// stop, counted from when the last standby detached. In quorum mode the wait is at least the
    /// shutdown grace period (E6), because the restored Raft log cannot know whether that primary
    /// is using one.
    pub fn former_primary_stop_wait_ms(&self) -> u64 {
        let known = self.former_primary().map(|former| former.wait_ms);
        let has_grace = self.spec.policy.mode == ReplicationMode::Quorum
            && !is_rule_disabled(Mutant::RestoreAwaitsGrace);
        let grace_ms = if has_grace { AGENT_SHUTDOWN_GRACE_MS } else { 0 };
        known.unwrap_or(MIN_INCARNATION_WAIT_MS).max(self.spec.policy.ttl_ms).max(grace_ms)
    }

    /// Returns the standbys that had detached before the Raft leader began its wait for the missing
    /// former primary. Returns `None` until that wait has finished under the open fence.
    pub fn standbys_detached_before_wait(&self) -> Option<&'a BTreeSet<InstanceName>> {
        let (fence, standbys) = self.fencing_evidence?.outwaited.as_ref()?;
        (*fence == self.role.fence.as_ref()?.fence).then_some(standbys)
    }

    /// Rejects a promotion in place of a missing former primary until the post-restore fencing wait
    /// (G2) has finished. Not even an approval shortens the wait, because that primary may accept
    /// writes until then. The promotion is also rejected if the former primary has returned.
    pub(super) fn check_former_primary_wait(&self) -> Result<(), Reason> {
        match (
            &self.role.holder,
            self.reporting_former_primary().filter(|_| !self.must_fence_former_primary()),
        ) {
            (Some(_), _) => Ok(()),
            (None, Some(instance)) => Err(reason!(former_primary_returned, instance)),
            (None, None) => self
                .standbys_detached_before_wait()
                .map(drop)
                .ok_or(reason!(former_primary_not_awaited)),
        }
    }

    /// Returns true if the instance `name` still uses the disk that it had as a standby of
    /// `former`.
    fn is_original_standby(&self, former: &FormerPrimary, name: &InstanceName) -> bool {
        let disks = self.role.instances.get(name).zip(former.standby_disks.get(name));
        disks.is_some_and(|(row, original)| row.disk == *original)
    }

    /// Returns the proof that a missing former primary is fenced, or the reason why there is none.
    /// There is never a proof if another instance may have become primary after the restored backup
    /// was taken. See the possible later primary rule (G4).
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

    /// Returns the proof that the primary recorded in the restored Raft log is fenced. Under the
    /// post-restore fencing wait rule (G2), every standby that it may depend on must have detached
    /// before the wait began. Each must also be on its original disk, because a replaced standby's
    /// original host could still be acknowledging commits.
    fn last_known_fencing_proof(&self) -> Result<FencingProof, Reason> {
        let former = self.last_known_primary().ok_or(reason!(former_primary_unknown))?;
        let instance = &former.instance;
        let needed = former.depends_on.as_ref().ok_or(reason!(former_primary_alone, instance))?;
        let detached =
            self.standbys_detached_before_wait().ok_or(reason!(former_primary_not_awaited))?;
        let has_detached =
            |name: &InstanceName| detached.contains(name) && self.is_original_standby(former, name);
        let standbys: Vec<_> = needed.iter().filter(|name| !has_detached(name)).collect();
        if !standbys.is_empty() && !is_rule_disabled(Mutant::EachStandbyDetached) {
            return Err(reason!(former_primary_has_standbys, instance, standbys));
        }
        Ok(if former.synchronous.is_some() {
            FencingProof::QuorumRevoked
        } else {
            FencingProof::Lapsed
        })
    }

    /// Returns the former primary's synchronous standbys as a set with `k = 1`, because any single
    /// member may have acknowledged the last commit. All members must then report their WAL
    /// positions to prove that no commit is lost. Returns `None` if no such proof is possible,
    /// which leaves the loss unknown under the post-restore data loss rule (G3).
    fn former_sync_set(&self, revision: Revision) -> Option<SyncSet> {
        let former =
            self.last_known_primary().filter(|_| self.possible_later_primaries().is_empty())?;
        let members = former.synchronous.clone()?;
        let are_original = members.iter().all(|name| self.is_original_standby(former, name));
        are_original.then_some(SyncSet { epoch: former.epoch, revision, members, k: 1 })
    }
}

/// Starts a failover from a missing former primary: opens a fence, and tells every instance to
/// detach.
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
    if role.holder.is_some() || !case.must_fence_former_primary() {
        return Err(rule_violation(RoleChangeRule::WrongPhase, reason!(former_primary_reports)));
    }
    first_grant::check_comparable(tx, &service.spec, &role)
        .map_err(|why| rule_violation(RoleChangeRule::NotAdopted, why))?;
    let (fence, epoch) = (tx.revision, tx.epoch_for_new_grant());
    if case.highest_data_epoch() >= Some(epoch) {
        return Err(rule_violation(RoleChangeRule::NotAdopted, reason!(of_later_incarnation)));
    }
    let kind = FenceKind::Failover { verdict: UNREPORTED_VERDICT.to_owned(), to: None };
    let from = case.unreported_primary().cloned();
    let mut row: RoleOperation = fence::new_operation(tx, kind.clone(), from, reason.clone());
    enter_phase(tx, &mut row, RoleChangePhase::Fence);
    let (set, latest) = (case.former_sync_set(fence), case.later_primary_record());
    role.uncovered_sets = Vec::from_iter(set);
    detach_all(&mut role, epoch, kind);
    extras::end_external_replication(tx, name);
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
    // Under the directive ordering rule (B2), an agent refuses commands that are older than the
    // newest one it has obeyed, and a restored Raft log may be behind that point. So the detach
    // commands get a new epoch of this cluster incarnation, although no instance will be primary in
    // that epoch.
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

/// Records that the Raft leader has waited `waited_ms` for a missing former primary to stop,
/// counted from when it saw that `standbys` had detached. Rejects a wait that is too short.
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
        .former_primary_stop_wait_ms();
    let is_over = waited_ms >= limit_ms && tx.tables().cluster_row().grants_held_ms == 0;
    let are_detached = standbys.iter().all(|standby| receipts.contains_key(standby));
    if role.holder.is_some() || !is_over || !are_detached {
        return Err(rule_violation(
            RoleChangeRule::NotOut,
            reason!(leader_has_not_waited, limit_ms),
        ));
    }
    let outcome = reason!(former_primary_outwaited, standbys = Vec::from_iter(&standbys), limit_ms);
    fencing_evidence::update_row(tx, name, |row| row.outwaited = Some((fence, standbys)));
    save_role(tx, name, role);
    tx.audit("role.hold_lapsed", name.as_str(), reason!(fence, fence), outcome);
    Ok(Reply::Done { revision: tx.revision })
}
