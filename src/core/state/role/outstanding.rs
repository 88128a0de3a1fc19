//! Tracks the risks that a failover has accepted, until the new primary has replicated its data to
//! its own synchronous standbys.
//!
//! An approval, or the policy's loss bound, lets one specific candidate become primary although it
//! lacks some acknowledged commits. That candidate may fail before it replicates anything, and the
//! next candidate must not inherit the permission. From `LOSS_TRACKING_LEVEL` on, a promotion
//! therefore forgets nothing: the earlier sets of synchronous standbys stay in `uncovered_sets`,
//! and `OutstandingFailoverRisks` records the accepted loss and any unproven fencing. Both are
//! cleared when the data has been replicated to the new set. Lease mode has no such set, so they
//! are cleared when the promotion is verified.
//!
//! In this example, primary a fails, and an approval allows b to be promoted without the write w2:
//!
//! ```text
//! a has w1 and w2    b has w1    c has nothing
//!
//! b fails before it acts as primary: promoting c loses both w1 and w2
//! b first replicates to c:           c has everything that b has
//! ```

use std::collections::{BTreeMap, BTreeSet};

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::grant_checks::FailoverEvidence;
use super::holder::LastLeaseRenewal;
use super::row::{OldPrimaryDisk, ServiceRole};
use crate::id::{InstanceName, ServiceName};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::role::{CompletenessProof, DataLoss, FencingProof, SyncSet};
use crate::state::journal::Transaction;
use crate::state::tables::Tables;
use crate::state::version::{LOSS_TRACKING_LEVEL, STRICT_EVIDENCE_LEVEL};

/// The data loss and unproven fencing that failovers have accepted since a primary last replicated
/// all its data to its synchronous standbys. The next failover must take them into account.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct OutstandingFailoverRisks {
    /// Upper bound on the commits that were acknowledged before the current primary's promotion and
    /// that this primary may lack.
    #[n(0)]
    pub loss: DataLoss,
    /// Former primaries that may still be running, because an approval waived the proof that they
    /// were fenced.
    #[n(1)]
    pub unproven: BTreeSet<InstanceName>,
    /// The last lease renewal of earlier primaries that were active while these risks were
    /// outstanding. It excludes the most recently active primary, whose renewal is in
    /// `LeaseHolderRow`. With two or more entries, a candidate's data loss cannot be computed.
    #[n(2)]
    pub before: Vec<LastLeaseRenewal>,
    /// The most recently active primary, if no risks were outstanding when it was replaced. Its
    /// disk has every acknowledged commit until another instance acts as primary.
    #[n(3)]
    pub whole: Option<CompleteDataCopy>,
    /// The disk on which each instance in `unproven` ran. A fence acknowledgement from a
    /// replacement host does not prove that the original has stopped. `None` if `unproven` is empty
    /// or the feature level is below `STRICT_EVIDENCE_LEVEL`.
    #[n(4)]
    #[serde(skip)]
    pub unproven_disks: Option<BTreeMap<InstanceName, OldPrimaryDisk>>,
}

/// Identifies a former primary's data directory that contains every acknowledged commit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct CompleteDataCopy {
    /// The former primary.
    #[n(0)]
    pub instance: InstanceName,
    /// Generation of the data directory when the primary was replaced. A clone or a rewind starts a
    /// new generation, which may lack commits.
    #[n(1)]
    pub generation: u64,
}

/// Maximum length of `OutstandingFailoverRisks::before`. Two entries already make the data loss
/// unknown, so more would add nothing.
const MAX_EARLIER_RENEWALS: usize = 2;

/// Returns true if the cluster's feature level is high enough to record outstanding risks.
pub(super) fn is_tracking_enabled(rows: &Tables) -> bool {
    rows.cluster_row().feature_level >= LOSS_TRACKING_LEVEL && !is_rule_disabled(Mutant::LossKept)
}

/// Returns the risks that remain after `candidate` is promoted with these proofs, and the sets of
/// synchronous standbys that must stay in `uncovered_sets`. Returns `None` below
/// `LOSS_TRACKING_LEVEL`.
pub(super) fn risks_after_grant(
    rows: &Tables,
    case: &FailoverEvidence<'_>,
    candidate: &InstanceName,
    (out, complete): (FencingProof, CompletenessProof),
) -> Option<(OutstandingFailoverRisks, Vec<SyncSet>)> {
    if !is_tracking_enabled(rows) {
        return None;
    }
    let loss = match complete {
        CompletenessProof::Recruits | CompletenessProof::First => DataLoss::ZERO,
        _ => case.max_data_loss(candidate),
    };
    let mut unproven: BTreeSet<_> = case.unfenced_former_primaries().cloned().collect();
    let mut disks = case
        .outstanding
        .and_then(|outstanding| outstanding.unproven_disks.clone())
        .unwrap_or_default();
    let is_waived = out == FencingProof::Approved && case.fencing_proof_without_approval().is_err();
    if is_waived && let Some(holder) = &case.role.holder {
        unproven.insert(holder.clone());
        disks.insert(holder.clone(), OldPrimaryDisk::of(case.role.instances.get(holder)));
    }
    unproven.remove(candidate);
    disks.retain(|name, _| unproven.contains(name) && case.level >= STRICT_EVIDENCE_LEVEL);
    let unproven_disks = Some(disks).filter(|disks| !disks.is_empty());
    let before = case.outstanding.map_or_else(Vec::new, |outstanding| outstanding.before.clone());
    // Sets with the same members and the same `k` need the same fence acknowledgements, so keep
    // only one of them. Otherwise the list would grow without limit when several primaries fail
    // in a row.
    let mut known = BTreeSet::new();
    let mut sets: Vec<_> = case.outstanding_sync_sets().into_iter().cloned().collect();
    sets.retain(|set| known.insert((set.members.clone(), set.k)));
    let whole = case.complete_copy_after_failover();
    Some((OutstandingFailoverRisks { loss, unproven, before, whole, unproven_disks }, sets))
}

/// Saves `last`, the previous primary's final lease renewal, when a new primary first confirms its
/// grant. The new primary may accept writes from now on, so the previous primary's disk no longer
/// counts as a complete copy.
pub(super) fn record_primary_active(
    tx: &mut Transaction<'_>,
    service: &ServiceName,
    last: &LastLeaseRenewal,
) {
    let Some(old) = tx.tables().outstanding().get(service) else { return };
    if old.before.len() >= MAX_EARLIER_RENEWALS {
        return;
    }
    let mut row = OutstandingFailoverRisks::clone(old);
    row.before.push(last.clone());
    row.whole = None;
    tx.set_outstanding(service, Some(row));
}

/// Clears the service's outstanding risks, because the current primary's data is now authoritative
/// and earlier losses no longer matter.
pub(super) fn clear_risks(tx: &mut Transaction<'_>, service: &ServiceName) {
    if tx.tables().outstanding().contains_key(service) {
        tx.set_outstanding(service, None);
    }
    clear_untrusted_marks(tx, service);
}

/// Trusts all instances that were admitted from quarantine again. Earlier sets of synchronous
/// standbys no longer matter, so it is harmless if an instance lacks a commit that it acknowledged
/// as a member of one.
pub(super) fn clear_untrusted_marks(tx: &mut Transaction<'_>, name: &ServiceName) {
    let has_doubts = |role: &ServiceRole| role.instances.values().any(|row| row.doubt.is_some());
    if let Some(role) = tx.tables().roles().get(name).filter(|role| has_doubts(role)) {
        let mut role = ServiceRole::clone(role);
        role.instances.values_mut().for_each(|row| row.doubt = None);
        super::save_role(tx, name, role);
    }
}

impl<'a> FailoverEvidence<'a> {
    /// Returns the sets of synchronous standbys that may hold acknowledged commits which a
    /// candidate must have.
    ///
    /// The sets of a primary that never confirmed its grant are left out, because nothing was
    /// acknowledged under them. If no earlier sets exist, as after a service's first grant, they
    /// are returned anyway, because nothing else is known.
    pub fn outstanding_sync_sets(&self) -> Vec<&'a SyncSet> {
        let role = self.role;
        let includes_current_epoch = self.outstanding.is_none() || self.is_grant_confirmed();
        let former: Vec<_> = role
            .uncovered_sets
            .iter()
            .filter(|set| includes_current_epoch || set.epoch < role.epoch)
            .collect();
        if former.is_empty() { role.uncovered_sets.iter().collect() } else { former }
    }

    /// Returns the former primary whose disk has every acknowledged commit. Returns `None` if the
    /// current primary has confirmed its grant, or if risks were outstanding when the former
    /// primary was replaced.
    pub fn former_primary_with_all_commits(&self) -> Option<&'a CompleteDataCopy> {
        self.outstanding?.whole.as_ref().filter(|_| !self.is_grant_confirmed())
    }

    /// Returns the instance whose disk will have every acknowledged commit after the current
    /// primary is replaced, if one is known.
    fn complete_copy_after_failover(&self) -> Option<CompleteDataCopy> {
        if !self.is_grant_confirmed() {
            return self.former_primary_with_all_commits().cloned();
        }
        let instance = self.role.holder.clone().filter(|_| self.outstanding.is_none())?;
        let generation = self.role.instances.get(&instance)?.data?.generation;
        Some(CompleteDataCopy { instance, generation })
    }

    /// Returns the former primaries that may still acknowledge commits, because an approval waived
    /// the proof that they were fenced.
    ///
    /// A former primary is left out once it has acknowledged the open fence from its original disk.
    /// All are left out once enough trusted standbys of every earlier set of synchronous standbys
    /// have detached, because no former primary can then complete a commit.
    pub(super) fn unfenced_former_primaries(
        &self,
    ) -> impl Iterator<Item = &'a InstanceName> + use<'a> {
        let receipts = self.role.fence.as_ref().map(|fence| &fence.receipts);
        let role: &'a ServiceRole = self.role;
        let are_earlier_sets_blocked = receipts.is_some_and(|receipts| {
            let mut former =
                role.uncovered_sets.iter().filter(|set| set.epoch < role.epoch).peekable();
            let trusted = || receipts.keys().filter(|name| !role.has_untrusted_data(name));
            former.peek().is_some() && former.all(|set| set.has_fencing_quorum(trusted()))
        });
        let risks = if are_earlier_sets_blocked { None } else { self.outstanding };
        let names = risks.into_iter().flat_map(|risks| &risks.unproven);
        let disks = self.outstanding.and_then(|outstanding| outstanding.unproven_disks.as_ref());
        names.filter(move |name| {
            let disk = disks.and_then(|disks| disks.get(*name));
            let is_original = disk
                .zip(role.instances.get(*name))
                .is_none_or(|(disk, row)| *disk == OldPrimaryDisk::Known(row.disk));
            let has_acknowledged = receipts.is_some_and(|receipts| receipts.contains_key(*name));
            !(is_original && has_acknowledged)
        })
    }
}
