//! Applies reports from the two sites of an active-active pair. A report is accepted only from a
//! site's current primary, and a task's acknowledgement only for the pair's current epoch.

use super::row::{PairRow, SiteTakeoverStage};
use super::{hand_over, takeover, wrong_phase};
use crate::id::Epoch;
use crate::limits::{MAX_PAIR_PARTITIONS, MAX_TEXT_BYTES};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, RoleChangeRule};
use crate::site::{
    LostTransactionExport, PairSide, SiteRecordedState, SiteReplicationState, SiteReport,
    SiteReportItem, SiteTask,
};
use crate::state::describe::{check_text_length, invalid};
use crate::state::journal::Transaction;

/// Returns the site whose current primary sent this report, and rejects any other sender.
fn reporting_site(
    tx: &Transaction<'_>,
    pair: &PairRow,
    role: Epoch,
) -> Result<PairSide, Rejection> {
    let found = tx.principal.service_and_instance().and_then(|(site, instance)| {
        let row = tx.tables().roles().get(&site)?;
        let leads = row.epoch == role && row.holder.as_ref() == Some(&instance);
        pair.spec.side_of(&site).filter(|_| leads)
    });
    found.ok_or_else(|| Rejection::RoleRule {
        rule: RoleChangeRule::ReceiptVoid,
        why: reason!(not_primary_of_site, by = tx.principal, epoch = role),
    })
}

fn text_of(fact: &SiteReportItem) -> &str {
    match fact {
        SiteReportItem::Refused(text)
        | SiteReportItem::Problem(text)
        | SiteReportItem::Broken { why: text, .. }
        | SiteReportItem::Stream(SiteReplicationState::Stalled { why: text, .. })
        | SiteReportItem::Exported(LostTransactionExport { file: text, .. }) => text,
        _ => "",
    }
}

/// Applies a site's report. A late or duplicate acknowledgement is ignored without an error.
pub(super) fn apply_report(
    tx: &mut Transaction<'_>,
    pair: &mut PairRow,
    report: SiteReport,
) -> Result<(), Rejection> {
    let SiteReport { role, order, fact } = report;
    let me = reporting_site(tx, pair, role)?;
    check_text_length("report", text_of(&fact), MAX_TEXT_BYTES)?;
    let task = if order == pair.epoch { pair.pending_site_task(me) } else { SiteTask::Rest };
    match (fact, task) {
        (SiteReportItem::Inventoried(inventory), SiteTask::Inventory) => {
            record_inventory(tx, pair, me, inventory)?
        }
        (SiteReportItem::Confirmed, SiteTask::Confirm) => {
            let own = pair.grants.values_mut().filter(|grant| grant.owner == me);
            own.for_each(|grant| grant.is_confirmed = true);
        }
        (fact @ (SiteReportItem::Ready | SiteReportItem::Refused(_)), SiteTask::Check { .. })
        | (fact @ (SiteReportItem::Shut | SiteReportItem::Refused(_)), SiteTask::Shut { .. })
        | (fact @ (SiteReportItem::Holds | SiteReportItem::Refused(_)), SiteTask::Hold) => {
            hand_over::advance(tx, pair, &fact);
        }
        (SiteReportItem::Closed, SiteTask::Close) => {
            takeover::mark_proven_fenced(tx, pair, reason!(gates_shut))
        }
        (SiteReportItem::DetachPromised { heard, heartbeat }, SiteTask::PromiseDetach) => {
            takeover::transfer_partitions(tx, pair, heard, heartbeat);
        }
        (SiteReportItem::Exported(export), SiteTask::Export { .. }) => {
            record_site_return(tx, pair, Some(export), &Reason::NONE)
        }
        (SiteReportItem::Stream(stream), _) => record_stream_state(tx, pair, me, (role, stream)),
        (SiteReportItem::Broken { why, both }, _)
            if !pair.awaits_stored_owner_reports() && pair.lost_site().is_none() =>
        {
            let sides = if both { &PairSide::BOTH[..] } else { &[me] };
            if pair.sites[me].refill.is_none() {
                sides.iter().for_each(|side| request_reload(tx, pair, *side, &why));
            }
        }
        (SiteReportItem::Refilled { id, row_count }, _) if pair.sites[me].refill == Some(id) => {
            let has_all = !pair.owns_any_partition(me);
            let site = &mut pair.sites[me];
            (site.refill, site.stream, site.is_whole) = (None, None, site.is_whole || has_all);
            let outcome = reason!(site_refilled, row_count);
            tx.audit("site.refilled", pair.spec.sites[me].as_str(), "", &outcome);
        }
        (SiteReportItem::Problem(problem), _) if problem != pair.sites[me].problem => {
            let outcome =
                if problem.is_empty() { reason!(problem_over) } else { reason!(needs_operator) };
            tx.audit("site.problem", pair.spec.sites[me].as_str(), &problem, outcome);
            pair.sites[me].problem = problem;
        }
        _ => {}
    }
    Ok(())
}

fn record_stream_state(
    tx: &mut Transaction<'_>,
    pair: &mut PairRow,
    me: PairSide,
    now: (Epoch, SiteReplicationState),
) {
    let was_stalled =
        matches!(pair.sites[me].stream, Some((_, SiteReplicationState::Stalled { .. })));
    let (name, other) = (pair.spec.sites[me].as_str(), &pair.spec.sites[me.other()]);
    match (&now.1, was_stalled) {
        (SiteReplicationState::Stalled { why, .. }, false) => {
            tx.audit("site.stalled", name, why, reason!(changes_stalled, other));
        }
        (SiteReplicationState::Flows { .. }, true) => {
            tx.audit("site.flows", name, "", reason!(changes_flow, other));
        }
        _ => {}
    }
    pair.sites[me].stream = Some(now);
}

/// Records the partition owners that a site has stored. Once both sites have reported, the record
/// with the highest epoch determines each owner; see the partition ownership recovery rule (P4).
fn record_inventory(
    tx: &mut Transaction<'_>,
    pair: &mut PairRow,
    me: PairSide,
    inventory: SiteRecordedState,
) -> Result<(), Rejection> {
    let is_declared = |value| pair.spec.partitions.iter().any(|one| one.value == value);
    if inventory.grants.len() > MAX_PAIR_PARTITIONS
        || !inventory.grants.iter().all(|it| is_declared(it.value))
    {
        let problem = reason!(undeclared_partition, site = pair.spec.sites[me]);
        return Err(invalid("partitions", problem, reason!(fix_apply_newest)));
    }
    pair.sites[me].is_whole = inventory.is_whole;
    if let Some(heard) = inventory.detached_at {
        takeover::recover_takeover(tx, pair, me.other(), heard);
        return Ok(());
    }
    pair.sites[me].inventory = Some(inventory);
    if pair.sites.iter().any(|site| site.inventory.is_none()) || pair.lost_site().is_some() {
        return Ok(());
    }
    let inventories =
        PairSide::BOTH.map(|side| pair.sites[side].inventory.take().unwrap_or_default());
    let mut owners = Vec::new();
    for one in pair.spec.partitions.clone() {
        let said = |side: PairSide| {
            let it = inventories[side].grants.iter().find(|it| it.value == one.value)?;
            Some((it.epoch, if it.is_own { side } else { side.other() }))
        };
        let newest = PairSide::BOTH.into_iter().filter_map(said).max();
        let owner = newest.map_or_else(|| pair.first_owner(&one.home), |(_, owner)| owner);
        pair.assign(&one.name, owner, tx.epoch_for_new_grant());
        owners.push(pair.spec.sites[owner].clone());
    }
    let count = |side: PairSide| owners.iter().filter(|it| **it == pair.spec.sites[side]).count();
    let outcome = PairSide::BOTH.map(|side| {
        reason!(site_owns, site = pair.spec.sites[side], partition_count = count(side))
    });
    tx.audit(
        "pair.surveyed",
        pair.spec.name.as_str(),
        reason!(sites_surveyed),
        reason!(list, items = outcome[..]),
    );
    for side in PairSide::BOTH.into_iter().filter(|side| !inventories[*side].is_whole) {
        request_reload(tx, pair, side, reason!(no_copy_yet));
    }
    Ok(())
}

/// Makes a site reload the other site's partitions, and aborts any open handover. If an owner
/// changed during the reload, a partition would be omitted; see the atomic reload rule (P11).
fn request_reload(
    tx: &mut Transaction<'_>,
    pair: &mut PairRow,
    side: PairSide,
    why: impl Into<Reason>,
) {
    hand_over::abort(tx, pair, reason!(refill_needed));
    pair.sites[side].refill = Some(tx.epoch_for_new_grant());
    let outcome = reason!(site_refills, source = pair.spec.sites[side.other()]);
    tx.audit("site.refill", pair.spec.sites[side].as_str(), why, &outcome);
}

/// Records that the lost site has returned, and starts a reload at both sites. The lost site loads
/// everything. The surviving site loads no rows, but starts a new replication stream after the lost
/// transactions.
fn record_site_return(
    tx: &mut Transaction<'_>,
    pair: &mut PairRow,
    export: Option<LostTransactionExport>,
    reason: &Reason,
) {
    let Some(takeover) = &mut pair.takeover else { return };
    let outcome = match &export {
        Some(LostTransactionExport { transaction_count, row_count, file }) => {
            reason!(lost_rows_exported, transaction_count, row_count, file)
        }
        None => reason!(lost_rows_discarded),
    };
    pair.exported = export.clone().map(|it| (takeover.lost, takeover.asked.id, it));
    takeover.stage = SiteTakeoverStage::Returned(export);
    tx.audit("site.returned", pair.spec.sites[takeover.lost].as_str(), reason, &outcome);
    pair.epoch = tx.epoch_for_new_grant();
    PairSide::BOTH
        .into_iter()
        .for_each(|side| request_reload(tx, pair, side, reason!(site_returned)));
}

pub(super) fn request_manual_reload(
    tx: &mut Transaction<'_>,
    pair: &mut PairRow,
    side: PairSide,
    reason: &Reason,
) -> Result<(), Rejection> {
    match (pair.lost_site(), pair.pending_site_task(side)) {
        (Some(_), SiteTask::Export { .. }) => record_site_return(tx, pair, None, reason),
        (Some(_), _) => return Err(wrong_phase(reason!(takeover_under_way))),
        _ if pair.awaits_stored_owner_reports() => {
            return Err(wrong_phase(reason!(sites_unsurveyed)));
        }
        _ => request_reload(tx, pair, side, reason),
    }
    Ok(())
}
