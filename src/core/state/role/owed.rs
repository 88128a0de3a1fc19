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

use super::holder::LastRenewal;
use super::judge::Case;
use super::row::{OldPrimaryDisk, ServiceRole};
use crate::id::{InstanceName, ServiceName};
use crate::mutant::{Mutant, leaves_out};
use crate::role::{CompleteProof, Loss, OutProof, SyncSet};
use crate::state::journal::Draft;
use crate::state::tables::Tables;
use crate::state::version::{EVIDENCE_LEVEL, LOSS_LEVEL};

/// What the grants since the last covered set have left open.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Owed {
    /// What the present holder may lack of what was acknowledged before its grant.
    #[n(0)]
    pub loss: Loss,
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
    pub whole: Option<Whole>,
    /// Where each instance in `unproven` ran, because a receipt from a new host proves nothing about it.
    /// `None` below [`EVIDENCE_LEVEL`], and if there is no such instance.
    #[n(4)]
    #[serde(skip)]
    pub unproven_disks: Option<BTreeMap<InstanceName, OldPrimaryDisk>>,
}

/// An instance that holds everything.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Whole {
    /// Which.
    #[n(0)]
    pub instance: InstanceName,
    /// Its data then: a clone or a rewind makes another generation.
    #[n(1)]
    pub generation: u64,
}

/// As many as have to be told from one.
const MANY: usize = 2;

/// Whether the cluster has the level for it.
pub(super) fn is_kept(rows: &Tables) -> bool {
    rows.cluster().feature_level >= LOSS_LEVEL && !leaves_out(Mutant::LossKept)
}

/// What a grant to `candidate` by these proofs leaves open, and the sets that stay in C; `None` below the
/// level of that.
pub(super) fn by_grant(
    rows: &Tables,
    case: &Case<'_>,
    candidate: &InstanceName,
    (out, complete): (OutProof, CompleteProof),
) -> Option<(Owed, Vec<SyncSet>)> {
    is_kept(rows).then(|| {
        let loss = match complete {
            CompleteProof::Recruits | CompleteProof::First => Loss::NOTHING,
            _ => case.loss(candidate),
        };
        let mut unproven: BTreeSet<_> = case.unproven().cloned().collect();
        let mut disks = case.owed.and_then(|owed| owed.unproven_disks.clone()).unwrap_or_default();
        let is_waived = out == OutProof::Approved && case.proven_out().is_err();
        if let Some(holder) = case.role.holder.as_ref().filter(|_| is_waived) {
            unproven.insert(holder.clone());
            disks.insert(holder.clone(), OldPrimaryDisk::of(case.role.instances.get(holder)));
        }
        unproven.remove(candidate);
        disks.retain(|name, _| unproven.contains(name) && case.level >= EVIDENCE_LEVEL);
        let unproven_disks = Some(disks).filter(|disks| !disks.is_empty());
        let before = case.owed.map_or_else(Vec::new, |owed| owed.before.clone());
        // Sets that ask for the same receipts are one, so that a service whose primaries end one after the
        // other does not collect them without end.
        let mut known = BTreeSet::new();
        let mut sets: Vec<_> = case.open_sets().into_iter().cloned().collect();
        sets.retain(|set| known.insert((set.members.clone(), set.k)));
        (Owed { loss, unproven, before, whole: case.whole_if_replaced(), unproven_disks }, sets)
    })
}

/// The holder acts for the first time: its renewals take the place of those of the last that did.
pub(super) fn acts(draft: &mut Draft<'_>, service: &ServiceName, last: &LastRenewal) {
    let Some(old) = draft.rows().owed().get(service).filter(|old| old.before.len() < MANY) else {
        return;
    };
    let mut row = Owed::clone(old);
    row.before.push(last.clone());
    row.whole = None;
    draft.set_owed(service, Some(row));
}

/// What the holder has is what the service has: nothing of before counts any more.
pub(super) fn settle(draft: &mut Draft<'_>, service: &ServiceName) {
    if draft.rows().owed().contains_key(service) {
        draft.set_owed(service, None);
    }
    end_doubts(draft, service);
}

/// No set of before counts any more, so no instance can lack what it acknowledged under one.
pub(super) fn end_doubts(draft: &mut Draft<'_>, name: &ServiceName) {
    let has_doubts = |role: &ServiceRole| role.instances.values().any(|row| row.doubt.is_some());
    if let Some(role) = draft.rows().roles().get(name).filter(|role| has_doubts(role)) {
        let mut role = ServiceRole::clone(role);
        role.instances.values_mut().for_each(|row| row.doubt = None);
        super::save(draft, name, role);
    }
}

impl<'a> Case<'a> {
    /// C, without the sets of a holder that never acted: nothing was acknowledged under them. Of a first
    /// grant they are all that is known.
    pub fn open_sets(&self) -> Vec<&'a SyncSet> {
        let role = self.role;
        let acted = self.owed.is_none() || self.is_confirmed();
        let former: Vec<_> =
            role.uncovered_sets.iter().filter(|set| acted || set.epoch < role.epoch).collect();
        if former.is_empty() { role.uncovered_sets.iter().collect() } else { former }
    }

    /// The primary before the present one, if that never acted and nothing was open then.
    pub fn whole(&self) -> Option<&'a Whole> {
        self.owed?.whole.as_ref().filter(|_| !self.is_confirmed())
    }

    /// The instance that holds everything once the present holder is replaced.
    fn whole_if_replaced(&self) -> Option<Whole> {
        if !self.is_confirmed() {
            return self.whole().cloned();
        }
        let instance = self.role.holder.clone().filter(|_| self.owed.is_none())?;
        let generation = self.role.instances.get(&instance)?.data?.generation;
        Some(Whole { instance, generation })
    }

    /// Former primaries that may still run: an approval stood in for their end, and they have given no
    /// receipt of this fence from their own disk since. What they acknowledge needs a set, and those of
    /// before may be revoked.
    pub(super) fn unproven(&self) -> impl Iterator<Item = &'a InstanceName> + use<'a> {
        let receipts = self.role.fence.as_ref().map(|fence| &fence.receipts);
        let role: &'a ServiceRole = self.role;
        let revoked = receipts.is_some_and(|receipts| {
            let mut former =
                role.uncovered_sets.iter().filter(|set| set.epoch < role.epoch).peekable();
            let sound = || receipts.keys().filter(|name| !role.is_in_doubt(name));
            former.peek().is_some() && former.all(|set| set.is_met_by(sound()))
        });
        let names = self.owed.filter(|_| !revoked).into_iter().flat_map(|owed| &owed.unproven);
        let disks = self.owed.and_then(|owed| owed.unproven_disks.as_ref());
        names.filter(move |name| {
            let disk = disks.and_then(|disks| disks.get(*name));
            let is_original = disk
                .zip(role.instances.get(*name))
                .is_none_or(|(disk, row)| *disk == OldPrimaryDisk::Known(row.disk));
            !(is_original && receipts.is_some_and(|receipts| receipts.contains_key(*name)))
        })
    }
}
