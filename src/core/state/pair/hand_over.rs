//! Hand-overs (protocol.md P9). The entry that brings the second receipt also assigns the partition.

use super::not_now;
use super::row::{HandOver, HandOverStage, Pair};
use crate::id::PartitionName;
use crate::reason;
use crate::reason::Reason;
use crate::reply::Rejection;
use crate::site::{Fact, Side, Stream};
use crate::state::State;
use crate::state::describe::not_found;
use crate::state::journal::Draft;
use crate::state::tables::Tables;

fn route(pair: &Pair, partition: &PartitionName) -> String {
    format!("{}/{partition}", pair.spec.name)
}

pub(super) fn open(
    draft: &mut Draft<'_>,
    pair: &mut Pair,
    partition: &PartitionName,
    to: Side,
    reason: &Reason,
) -> Result<(), Rejection> {
    let resource = route(pair, partition);
    if pair.spec.partition(partition.as_str()).is_none() {
        return Err(not_found("partition", resource));
    }
    if pair.moving().is_none() && pair.writer(partition) == Some(to) {
        return Ok(());
    }
    is_calm(draft.rows(), pair).map_err(not_now)?;
    if let Some(why) = draft.rows().sites_differ(&pair.spec.name) {
        return Err(not_now(why));
    }
    let roles = Side::BOTH.map(|side| draft.rows().role_epoch(&pair.spec.sites[side]));
    let (id, stage) = (draft.revision, HandOverStage::Checks);
    pair.hand_over = Some(HandOver { id, partition: partition.clone(), to, roles, stage });
    pair.epoch = draft.epoch();
    draft.note(
        "partition.asked",
        &resource,
        reason,
        reason!(hand_over_to, site = pair.spec.sites[to]),
    );
    Ok(())
}

/// Each site must have checked the history of the other's present primary. Otherwise one of them could have
/// lost commits of this partition unnoticed (P7).
fn is_calm(rows: &Tables, pair: &Pair) -> Result<(), Reason> {
    if pair.is_surveying() {
        return Err(reason!(sites_unsurveyed));
    }
    if let Some(open) = pair.moving() {
        return Err(reason!(hand_over_under_way, partition = open.partition));
    }
    if let Some(lost) = pair.closed() {
        return Err(reason!(site_not_returned, site = pair.spec.sites[lost]));
    }
    for side in Side::BOTH {
        let (name, other) = (&pair.spec.sites[side], &pair.spec.sites[side.other()]);
        if !rows.is_serving(name) {
            return Err(reason!(site_without_primary, site = name));
        }
        if pair.sites[side].refill.is_some() || !pair.sites[side].is_whole {
            return Err(reason!(site_not_filled, site = name));
        }
        match rows.stream_of(pair, side) {
            Some(Stream::Flows { source }) if *source == rows.role_epoch(other) => {}
            Some(Stream::Stalled { why, .. }) => {
                return Err(reason!(site_stalled, site = name, other, why));
            }
            _ => return Err(reason!(site_not_attached, site = name, other)),
        }
    }
    match pair.grants.iter().find(|(_, grant)| !grant.is_confirmed) {
        Some((name, _)) => Err(reason!(gate_not_open, partition = name)),
        None => Ok(()),
    }
}

/// Why the receipts of the open hand-over do not count any more.
fn why_void(rows: &Tables, pair: &Pair) -> Option<Reason> {
    let open = pair.moving()?;
    let has_changed = |side: &Side| {
        let role = rows.roles().get(&pair.spec.sites[*side]);
        role.is_none_or(|role| role.epoch != open.roles[*side] || role.fence.is_some())
    };
    let side = Side::BOTH.into_iter().find(has_changed)?;
    Some(reason!(site_primary_changes, site = pair.spec.sites[side]))
}

impl State {
    /// Why no hand-over of this pair can open now.
    pub fn why_no_hand_over(&self, pair: &Pair) -> Option<Reason> {
        is_calm(&self.tables, pair).err()
    }

    /// Why the open hand-over of this pair cannot succeed.
    pub fn why_hand_over_is_void(&self, pair: &Pair) -> Option<Reason> {
        why_void(&self.tables, pair)
    }
}

/// Takes the answer to the present task of a hand-over.
pub(super) fn advance(draft: &mut Draft<'_>, pair: &mut Pair, fact: &Fact) {
    if let Some(why) = why_void(draft.rows(), pair) {
        return give_up(draft, pair, &why);
    }
    let Some(mut open) = pair.moving().cloned() else { return };
    match (fact, &mut open.stage) {
        (Fact::Refused(why), _) => return give_up(draft, pair, why),
        (Fact::Ready, stage @ HandOverStage::Checks) => {
            *stage = HandOverStage::Shuts { is_shut: false, is_held: false };
            pair.epoch = draft.epoch();
        }
        (Fact::Shut, HandOverStage::Shuts { is_shut, .. }) => *is_shut = true,
        (Fact::Holds, HandOverStage::Shuts { is_held, .. }) => *is_held = true,
        _ => {}
    }
    if open.stage == (HandOverStage::Shuts { is_shut: true, is_held: true }) {
        let (barrier, epoch) = (pair.epoch, draft.epoch());
        open.stage = HandOverStage::Assigned;
        pair.assign(&open.partition, open.to, epoch);
        pair.grants.entry(open.partition.clone()).and_modify(|grant| grant.barrier = barrier);
        let (from, to) = (&pair.spec.sites[open.to.other()], &pair.spec.sites[open.to]);
        let outcome = reason!(partition_assigned, from, to, epoch);
        let why = reason!(barrier_held, from, to, barrier);
        draft.note("partition.assigned", &route(pair, &open.partition), &why, &outcome);
    }
    pair.hand_over = Some(open);
}

/// Ends the open hand-over, if there is one. The owner stays.
pub(super) fn give_up(draft: &mut Draft<'_>, pair: &mut Pair, why: impl Into<Reason>) {
    let why = &why.into();
    let Some(open) = pair.moving().cloned() else { return };
    let owner = open.to.other();
    if open.stage != HandOverStage::Checks {
        pair.assign(&open.partition, owner, draft.epoch());
    }
    pair.epoch = draft.epoch();
    let outcome = reason!(hand_over_aborted, id = open.id, site = pair.spec.sites[owner]);
    draft.note("partition.stays", &route(pair, &open.partition), why, &outcome);
    pair.hand_over = Some(HandOver { stage: HandOverStage::GivenUp(why.to_owned()), ..open });
}
