//! The reports of sites. Only a site's present primary is believed, and a receipt only for the present order.

use super::row::{Pair, TakeoverStage};
use super::{hand_over, not_now, takeover};
use crate::id::Epoch;
use crate::limits::{MAX_PAIR_PARTITIONS, MAX_TEXT_BYTES};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, RoleRule};
use crate::site::{Export, Fact, Side, SiteReport, Stream, Survey, Task};
use crate::state::describe::{check_text, invalid};
use crate::state::journal::Draft;

/// The site whose primary sends this report.
fn sender(draft: &Draft<'_>, pair: &Pair, role: Epoch) -> Result<Side, Rejection> {
    let found = draft.by.instance().and_then(|(site, instance)| {
        let row = draft.rows().roles().get(&site)?;
        let leads = row.epoch == role && row.holder.as_ref() == Some(&instance);
        pair.spec.side_of(&site).filter(|_| leads)
    });
    found.ok_or_else(|| Rejection::RoleRule {
        rule: RoleRule::ReceiptVoid,
        why: reason!(not_primary_of_site, by = draft.by, epoch = role),
    })
}

fn text_of(fact: &Fact) -> &str {
    match fact {
        Fact::Refused(text)
        | Fact::Problem(text)
        | Fact::Broken { why: text, .. }
        | Fact::Stream(Stream::Stalled { why: text, .. })
        | Fact::Exported(Export { file: text, .. }) => text,
        _ => "",
    }
}

/// A receipt that comes late or twice changes nothing, and is no error.
pub(super) fn take(
    draft: &mut Draft<'_>,
    pair: &mut Pair,
    report: SiteReport,
) -> Result<(), Rejection> {
    let SiteReport { role, order, fact } = report;
    let me = sender(draft, pair, role)?;
    check_text("report", text_of(&fact), MAX_TEXT_BYTES)?;
    let task = if order == pair.epoch { pair.task(me) } else { Task::Rest };
    match (fact, task) {
        (Fact::Surveyed(survey), Task::Survey) => surveyed(draft, pair, me, survey)?,
        (Fact::Confirmed, Task::Confirm) => {
            let own = pair.grants.values_mut().filter(|grant| grant.owner == me);
            own.for_each(|grant| grant.is_confirmed = true);
        }
        (fact @ (Fact::Ready | Fact::Refused(_)), Task::Check { .. })
        | (fact @ (Fact::Shut | Fact::Refused(_)), Task::Shut { .. })
        | (fact @ (Fact::Holds | Fact::Refused(_)), Task::Hold) => {
            hand_over::advance(draft, pair, &fact);
        }
        (Fact::Closed, Task::Close) => takeover::out(draft, pair, reason!(gates_shut)),
        (Fact::Pledged { heard, beat }, Task::Pledge) => {
            takeover::take(draft, pair, heard, beat);
        }
        (Fact::Exported(export), Task::Export { .. }) => {
            returned(draft, pair, Some(export), &Reason::NONE)
        }
        (Fact::Stream(stream), _) => streams(draft, pair, me, (role, stream)),
        (Fact::Broken { why, both }, _) if !pair.is_surveying() && pair.closed().is_none() => {
            let sides = if both { &Side::BOTH[..] } else { &[me] };
            if pair.sites[me].refill.is_none() {
                sides.iter().for_each(|side| refill(draft, pair, *side, &why));
            }
        }
        (Fact::Refilled { id, row_count }, _) if pair.sites[me].refill == Some(id) => {
            let has_all = !pair.owns_any(me);
            let site = &mut pair.sites[me];
            (site.refill, site.stream, site.is_whole) = (None, None, site.is_whole || has_all);
            let outcome = reason!(site_refilled, row_count);
            draft.note("site.refilled", pair.spec.sites[me].as_str(), "", &outcome);
        }
        (Fact::Problem(problem), _) if problem != pair.sites[me].problem => {
            let outcome =
                if problem.is_empty() { reason!(problem_over) } else { reason!(needs_operator) };
            draft.note("site.problem", pair.spec.sites[me].as_str(), &problem, outcome);
            pair.sites[me].problem = problem;
        }
        _ => {}
    }
    Ok(())
}

fn streams(draft: &mut Draft<'_>, pair: &mut Pair, me: Side, now: (Epoch, Stream)) {
    let was_stalled = matches!(pair.sites[me].stream, Some((_, Stream::Stalled { .. })));
    let (name, other) = (pair.spec.sites[me].as_str(), &pair.spec.sites[me.other()]);
    match (&now.1, was_stalled) {
        (Stream::Stalled { why, .. }, false) => {
            draft.note("site.stalled", name, why, reason!(changes_stalled, other));
        }
        (Stream::Flows { .. }, true) => {
            draft.note("site.flows", name, "", reason!(changes_flow, other));
        }
        _ => {}
    }
    pair.sites[me].stream = Some(now);
}

/// P4: the highest epoch that a site has recorded names the owner.
fn surveyed(
    draft: &mut Draft<'_>,
    pair: &mut Pair,
    me: Side,
    survey: Survey,
) -> Result<(), Rejection> {
    let is_declared = |value| pair.spec.partitions.iter().any(|one| one.value == value);
    if survey.grants.len() > MAX_PAIR_PARTITIONS
        || !survey.grants.iter().all(|it| is_declared(it.value))
    {
        let problem = reason!(undeclared_partition, site = pair.spec.sites[me]);
        return Err(invalid("partitions", problem, reason!(fix_apply_newest)));
    }
    pair.sites[me].is_whole = survey.is_whole;
    if let Some(heard) = survey.pledged {
        takeover::resume(draft, pair, me.other(), heard);
        return Ok(());
    }
    pair.sites[me].survey = Some(survey);
    if pair.sites.iter().any(|site| site.survey.is_none()) || pair.closed().is_some() {
        return Ok(());
    }
    let surveys = Side::BOTH.map(|side| pair.sites[side].survey.take().unwrap_or_default());
    let mut owners = Vec::new();
    for one in pair.spec.partitions.clone() {
        let said = |side: Side| {
            let it = surveys[side].grants.iter().find(|it| it.value == one.value)?;
            Some((it.epoch, if it.is_own { side } else { side.other() }))
        };
        let newest = Side::BOTH.into_iter().filter_map(said).max();
        let owner = newest.map_or_else(|| pair.first_owner(&one.home), |(_, owner)| owner);
        pair.assign(&one.name, owner, draft.epoch());
        owners.push(pair.spec.sites[owner].clone());
    }
    let count = |side: Side| owners.iter().filter(|it| **it == pair.spec.sites[side]).count();
    let outcome = Side::BOTH.map(|side| {
        reason!(site_owns, site = pair.spec.sites[side], partition_count = count(side))
    });
    draft.note(
        "pair.surveyed",
        pair.spec.name.as_str(),
        reason!(sites_surveyed),
        reason!(list, items = outcome[..]),
    );
    for side in Side::BOTH.into_iter().filter(|side| !surveys[*side].is_whole) {
        refill(draft, pair, side, reason!(no_copy_yet));
    }
    Ok(())
}

/// Orders a refill. Owners must not change while it runs, or it would leave a partition out (P11).
fn refill(draft: &mut Draft<'_>, pair: &mut Pair, side: Side, why: impl Into<Reason>) {
    hand_over::give_up(draft, pair, reason!(refill_needed));
    pair.sites[side].refill = Some(draft.epoch());
    let outcome = reason!(site_refills, source = pair.spec.sites[side.other()]);
    draft.note("site.refill", pair.spec.sites[side].as_str(), why, &outcome);
}

/// The lost site loads everything. The other one loads nothing, and begins a new stream behind the lost
/// transactions.
fn returned(draft: &mut Draft<'_>, pair: &mut Pair, export: Option<Export>, reason: &Reason) {
    let Some(takeover) = &mut pair.takeover else { return };
    let outcome = match &export {
        Some(Export { transaction_count, row_count, file }) => {
            reason!(lost_rows_exported, transaction_count, row_count, file)
        }
        None => reason!(lost_rows_discarded),
    };
    pair.exported = export.clone().map(|it| (takeover.lost, takeover.asked.id, it));
    takeover.stage = TakeoverStage::Returned(export);
    draft.note("site.returned", pair.spec.sites[takeover.lost].as_str(), reason, &outcome);
    pair.epoch = draft.epoch();
    Side::BOTH.into_iter().for_each(|side| refill(draft, pair, side, reason!(site_returned)));
}

pub(super) fn refill_by_hand(
    draft: &mut Draft<'_>,
    pair: &mut Pair,
    side: Side,
    reason: &Reason,
) -> Result<(), Rejection> {
    match (pair.closed(), pair.task(side)) {
        (Some(_), Task::Export { .. }) => returned(draft, pair, None, reason),
        (Some(_), _) => return Err(not_now(reason!(takeover_under_way))),
        _ if pair.is_surveying() => {
            return Err(not_now(reason!(sites_unsurveyed)));
        }
        _ => refill(draft, pair, side, reason),
    }
    Ok(())
}
