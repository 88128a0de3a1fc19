//! The planned handover of a partition between the two sites of an active-active pair. Under the
//! handover barrier rule (P9), the old owner acknowledges that its writes have ended, and the new
//! owner that it has received all of them. The log entry with the second acknowledgement also
//! reassigns the partition.

use super::row::{PairRow, PartitionHandover, PartitionHandoverStage};
use super::wrong_phase;
use crate::id::PartitionName;
use crate::reason;
use crate::reason::Reason;
use crate::reply::Rejection;
use crate::site::{PairSide, SiteReplicationState, SiteReportItem};
use crate::state::ReplicatedState;
use crate::state::describe::not_found;
use crate::state::journal::Transaction;
use crate::state::tables::Tables;

fn route_name(pair: &PairRow, partition: &PartitionName) -> String {
    format!("{}/{partition}", pair.spec.name)
}

pub(super) fn open(
    tx: &mut Transaction<'_>,
    pair: &mut PairRow,
    partition: &PartitionName,
    to: PairSide,
    reason: &Reason,
) -> Result<(), Rejection> {
    let resource = route_name(pair, partition);
    if pair.spec.partition(partition.as_str()).is_none() {
        return Err(not_found("partition", resource));
    }
    if pair.handover_in_progress().is_none() && pair.writable_site(partition) == Some(to) {
        return Ok(());
    }
    check_pair_idle(tx.tables(), pair).map_err(wrong_phase)?;
    if let Some(why) = tx.tables().pair_data_difference(&pair.spec.name) {
        return Err(wrong_phase(why));
    }
    let roles = PairSide::BOTH.map(|side| tx.tables().role_epoch(&pair.spec.sites[side]));
    let (id, stage) = (tx.revision, PartitionHandoverStage::Checks);
    pair.hand_over = Some(PartitionHandover { id, partition: partition.clone(), to, roles, stage });
    pair.epoch = tx.epoch_for_new_grant();
    tx.audit(
        "partition.asked",
        &resource,
        reason,
        reason!(hand_over_to, site = pair.spec.sites[to]),
    );
    Ok(())
}

/// Checks that the pair is idle and healthy enough for a handover. Each site must have verified the
/// history of the other site's current primary. Otherwise a site could have lost commits of this
/// partition unnoticed; see the replication resume position rule (P7).
fn check_pair_idle(rows: &Tables, pair: &PairRow) -> Result<(), Reason> {
    if pair.awaits_stored_owner_reports() {
        return Err(reason!(sites_unsurveyed));
    }
    if let Some(open) = pair.handover_in_progress() {
        return Err(reason!(hand_over_under_way, partition = open.partition));
    }
    if let Some(lost) = pair.lost_site() {
        return Err(reason!(site_not_returned, site = pair.spec.sites[lost]));
    }
    for side in PairSide::BOTH {
        let (name, other) = (&pair.spec.sites[side], &pair.spec.sites[side.other()]);
        if !rows.is_serving(name) {
            return Err(reason!(site_without_primary, site = name));
        }
        if pair.sites[side].refill.is_some() || !pair.sites[side].is_whole {
            return Err(reason!(site_not_filled, site = name));
        }
        match rows.stream_of(pair, side) {
            Some(SiteReplicationState::Flows { source }) if *source == rows.role_epoch(other) => {}
            Some(SiteReplicationState::Stalled { why, .. }) => {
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

/// Returns why the acknowledgements of the open handover are no longer valid: the primary of a site
/// has changed or is being fenced.
fn invalidation_reason(rows: &Tables, pair: &PairRow) -> Option<Reason> {
    let open = pair.handover_in_progress()?;
    let has_changed = |side: &PairSide| {
        let role = rows.roles().get(&pair.spec.sites[*side]);
        role.is_none_or(|role| role.epoch != open.roles[*side] || role.fence.is_some())
    };
    let side = PairSide::BOTH.into_iter().find(has_changed)?;
    Some(reason!(site_primary_changes, site = pair.spec.sites[side]))
}

impl ReplicatedState {
    /// Returns why a handover cannot start in this pair now, or `None` if it can.
    pub fn partition_handover_blocker(&self, pair: &PairRow) -> Option<Reason> {
        check_pair_idle(&self.tables, pair).err()
    }

    /// Returns why the pair's open handover can no longer succeed, or `None` if it still can or
    /// none is open.
    pub fn partition_handover_abort_reason(&self, pair: &PairRow) -> Option<Reason> {
        invalidation_reason(&self.tables, pair)
    }
}

/// Applies a site's reply to its current handover task, and reassigns the partition once both sites
/// have acknowledged.
pub(super) fn advance(tx: &mut Transaction<'_>, pair: &mut PairRow, fact: &SiteReportItem) {
    if let Some(why) = invalidation_reason(tx.tables(), pair) {
        return abort(tx, pair, &why);
    }
    let Some(mut open) = pair.handover_in_progress().cloned() else { return };
    match (fact, &mut open.stage) {
        (SiteReportItem::Refused(why), _) => return abort(tx, pair, why),
        (SiteReportItem::Ready, stage @ PartitionHandoverStage::Checks) => {
            *stage = PartitionHandoverStage::Shuts { is_shut: false, is_held: false };
            pair.epoch = tx.epoch_for_new_grant();
        }
        (SiteReportItem::Shut, PartitionHandoverStage::Shuts { is_shut, .. }) => *is_shut = true,
        (SiteReportItem::Holds, PartitionHandoverStage::Shuts { is_held, .. }) => *is_held = true,
        _ => {}
    }
    if open.stage == (PartitionHandoverStage::Shuts { is_shut: true, is_held: true }) {
        let (barrier, epoch) = (pair.epoch, tx.epoch_for_new_grant());
        open.stage = PartitionHandoverStage::Assigned;
        pair.assign(&open.partition, open.to, epoch);
        pair.grants.entry(open.partition.clone()).and_modify(|grant| grant.barrier = barrier);
        let (from, to) = (&pair.spec.sites[open.to.other()], &pair.spec.sites[open.to]);
        let outcome = reason!(partition_assigned, from, to, epoch);
        let why = reason!(barrier_held, from, to, barrier);
        tx.audit("partition.assigned", &route_name(pair, &open.partition), &why, &outcome);
    }
    pair.hand_over = Some(open);
}

/// Aborts the open handover, if any. The partition keeps its owner.
pub(super) fn abort(tx: &mut Transaction<'_>, pair: &mut PairRow, why: impl Into<Reason>) {
    let why = &why.into();
    let Some(open) = pair.handover_in_progress().cloned() else { return };
    let owner = open.to.other();
    if open.stage != PartitionHandoverStage::Checks {
        pair.assign(&open.partition, owner, tx.epoch_for_new_grant());
    }
    pair.epoch = tx.epoch_for_new_grant();
    let outcome = reason!(hand_over_aborted, id = open.id, site = pair.spec.sites[owner]);
    tx.audit("partition.stays", &route_name(pair, &open.partition), why, &outcome);
    pair.hand_over =
        Some(PartitionHandover { stage: PartitionHandoverStage::GivenUp(why.to_owned()), ..open });
}
