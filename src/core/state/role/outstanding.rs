//! What a grant leaves open until the new primary has passed on what it holds (protocol.md D, H).
//!
//! An approval, or the loss bound, lets one candidate be primary without all that was acknowledged.
//! That candidate can end before it covers anything, and the next one must not profit from it. So from
//! [`LOSS_LEVEL`] on a grant forgets nothing: the sets of before stay in C, and this row keeps what the
//! log knows beside them. Both end when the new set is covered; in lease mode, where nothing is covered,
//! when the promotion is verified.
//!
//! ```text
//! a holds w1 w2   b holds w1   c holds nothing       a dies
//! b is granted by an approval (w2 is lost) ── b dies before it acts ── c: w1 and w2 are lost
//!                                          └─ b covers its set ─────── c: holds what b holds
//! ```

use std::collections::{BTreeMap, BTreeSet};

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::grant_checks::FailoverEvidence;
use super::holder::LastRenewal;
use super::row::{OldPrimaryDisk, ServiceRole};
use crate::id::{InstanceName, ServiceName};
use crate::mutant::{Mutant, leaves_out};
use crate::role::{CompletenessProof, DataLoss, FencingProof, SyncSet};
use crate::state::journal::Transaction;
use crate::state::tables::Tables;
use crate::state::version::{EVIDENCE_LEVEL, LOSS_TRACKING_LEVEL};

/// What the grants since the last covered set have left open.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct OutstandingRisks {
    /// What the present holder may lack of what was acknowledged before its grant.
    #[n(0)]
    pub loss: DataLoss,
    /// Former primaries whose end nothing has proved: an approval stood in for the proof.
    #[n(1)]
    pub unproven: BTreeSet<InstanceName>,
    /// The last renewal of each primary that acted since then, but for the last one that did, whose
    /// renewal stands in its own row. Of two or more it cannot be told what a candidate lacks.
    #[n(2)]
    pub before: Vec<LastRenewal>,
    /// The last primary that acted, if nothing was open when it was replaced: what was acknowledged is on
    /// its own disk, until another one acts.
    #[n(3)]
    pub whole: Option<CompleteCopy>,
    /// Where each instance in `unproven` ran, because a receipt from a new host proves nothing about it.
    /// `None` below [`EVIDENCE_LEVEL`], and if there is no such instance.
    #[n(4)]
    #[serde(skip)]
    pub unproven_disks: Option<BTreeMap<InstanceName, OldPrimaryDisk>>,
}

/// An instance that holds everything.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct CompleteCopy {
    /// Which.
    #[n(0)]
    pub instance: InstanceName,
    /// Its data then: a clone or a rewind makes another generation.
    #[n(1)]
    pub generation: u64,
}

/// As many as have to be told from one.
const MAX_EARLIER_RENEWALS: usize = 2;

/// Whether the cluster has the level for it.
pub(super) fn is_tracking_enabled(rows: &Tables) -> bool {
    rows.cluster().feature_level >= LOSS_TRACKING_LEVEL && !leaves_out(Mutant::LossKept)
}

/// What a grant to `candidate` by these proofs leaves open, and the sets that stay in C; `None` below the
/// level of that.
pub(super) fn risks_after_grant(
    rows: &Tables,
    case: &FailoverEvidence<'_>,
    candidate: &InstanceName,
    (out, complete): (FencingProof, CompletenessProof),
) -> Option<(OutstandingRisks, Vec<SyncSet>)> {
    is_tracking_enabled(rows).then(|| {
        let loss = match complete {
            CompletenessProof::Recruits | CompletenessProof::First => DataLoss::ZERO,
            _ => case.max_loss(candidate),
        };
        let mut unproven: BTreeSet<_> = case.unfenced_former_primaries().cloned().collect();
        let mut disks = case
            .outstanding
            .and_then(|outstanding| outstanding.unproven_disks.clone())
            .unwrap_or_default();
        let is_waived =
            out == FencingProof::Approved && case.fencing_proof_without_approval().is_err();
        if let Some(holder) = case.role.holder.as_ref().filter(|_| is_waived) {
            unproven.insert(holder.clone());
            disks.insert(holder.clone(), OldPrimaryDisk::of(case.role.instances.get(holder)));
        }
        unproven.remove(candidate);
        disks.retain(|name, _| unproven.contains(name) && case.level >= EVIDENCE_LEVEL);
        let unproven_disks = Some(disks).filter(|disks| !disks.is_empty());
        let before =
            case.outstanding.map_or_else(Vec::new, |outstanding| outstanding.before.clone());
        // Sets that ask for the same receipts are one, so that a service whose primaries end one after the
        // other does not collect them without end.
        let mut known = BTreeSet::new();
        let mut sets: Vec<_> = case.outstanding_sync_sets().into_iter().cloned().collect();
        sets.retain(|set| known.insert((set.members.clone(), set.k)));
        (
            OutstandingRisks {
                loss,
                unproven,
                before,
                whole: case.complete_copy_after_failover(),
                unproven_disks,
            },
            sets,
        )
    })
}

/// The holder acts for the first time: its renewals take the place of those of the last that did.
pub(super) fn record_primary_active(
    tx: &mut Transaction<'_>,
    service: &ServiceName,
    last: &LastRenewal,
) {
    let Some(old) = tx
        .tables()
        .outstanding()
        .get(service)
        .filter(|old| old.before.len() < MAX_EARLIER_RENEWALS)
    else {
        return;
    };
    let mut row = OutstandingRisks::clone(old);
    row.before.push(last.clone());
    row.whole = None;
    tx.set_outstanding(service, Some(row));
}

/// What the holder has is what the service has: nothing of before counts any more.
pub(super) fn clear_risks(tx: &mut Transaction<'_>, service: &ServiceName) {
    if tx.tables().outstanding().contains_key(service) {
        tx.set_outstanding(service, None);
    }
    clear_untrusted_marks(tx, service);
}

/// No set of before counts any more, so no instance can lack what it acknowledged under one.
pub(super) fn clear_untrusted_marks(tx: &mut Transaction<'_>, name: &ServiceName) {
    let has_doubts = |role: &ServiceRole| role.instances.values().any(|row| row.doubt.is_some());
    if let Some(role) = tx.tables().roles().get(name).filter(|role| has_doubts(role)) {
        let mut role = ServiceRole::clone(role);
        role.instances.values_mut().for_each(|row| row.doubt = None);
        super::save_role(tx, name, role);
    }
}

impl<'a> FailoverEvidence<'a> {
    /// C, without the sets of a holder that never acted: nothing was acknowledged under them. Of a first
    /// grant they are all that is known.
    pub fn outstanding_sync_sets(&self) -> Vec<&'a SyncSet> {
        let role = self.role;
        let acted = self.outstanding.is_none() || self.is_grant_confirmed();
        let former: Vec<_> =
            role.uncovered_sets.iter().filter(|set| acted || set.epoch < role.epoch).collect();
        if former.is_empty() { role.uncovered_sets.iter().collect() } else { former }
    }

    /// The primary before the present one, if that never acted and nothing was open then.
    pub fn complete_copy(&self) -> Option<&'a CompleteCopy> {
        self.outstanding?.whole.as_ref().filter(|_| !self.is_grant_confirmed())
    }

    /// The instance that holds everything once the present holder is replaced.
    fn complete_copy_after_failover(&self) -> Option<CompleteCopy> {
        if !self.is_grant_confirmed() {
            return self.complete_copy().cloned();
        }
        let instance = self.role.holder.clone().filter(|_| self.outstanding.is_none())?;
        let generation = self.role.instances.get(&instance)?.data?.generation;
        Some(CompleteCopy { instance, generation })
    }

    /// Former primaries that may still run: an approval stood in for their end, and they have given no
    /// receipt of this fence from their own disk since. What they acknowledge needs a set, and those of
    /// before may be revoked.
    pub(super) fn unfenced_former_primaries(
        &self,
    ) -> impl Iterator<Item = &'a InstanceName> + use<'a> {
        let receipts = self.role.fence.as_ref().map(|fence| &fence.receipts);
        let role: &'a ServiceRole = self.role;
        let revoked = receipts.is_some_and(|receipts| {
            let mut former =
                role.uncovered_sets.iter().filter(|set| set.epoch < role.epoch).peekable();
            let sound = || receipts.keys().filter(|name| !role.has_untrusted_data(name));
            former.peek().is_some() && former.all(|set| set.has_fencing_quorum(sound()))
        });
        let names = self
            .outstanding
            .filter(|_| !revoked)
            .into_iter()
            .flat_map(|outstanding| &outstanding.unproven);
        let disks = self.outstanding.and_then(|outstanding| outstanding.unproven_disks.as_ref());
        names.filter(move |name| {
            let disk = disks.and_then(|disks| disks.get(*name));
            let is_original = disk
                .zip(role.instances.get(*name))
                .is_none_or(|(disk, row)| *disk == OldPrimaryDisk::Known(row.disk));
            !(is_original && receipts.is_some_and(|receipts| receipts.contains_key(*name)))
        })
    }
}
