//! The answers of people to a question (protocol.md H1). The order of the log decides every race.
//!
//! The yes that completes an approval also opens the fence, if there is none yet. So a renewal of the old
//! primary comes either before that entry and withdraws the question, or after it and is refused (H3).

use super::question::Say;
use super::row::{Approval, Operation};
use super::{enter, fence, load, not_found, save};
use crate::id::{Revision, ServiceName};
use crate::limits::{MAX_PHASES, MAX_TEXT_BYTES};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};
use crate::role::Phase;
use crate::state::annex;
use crate::state::approvals::ballot::{add, too_late};
use crate::state::describe::check_reason;
use crate::state::journal::Draft;
use crate::state::version::DRILLS_LEVEL;

pub(in crate::state) fn cast(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    id: Revision,
    say: Say,
    reason: Reason,
) -> Result<Reply, Rejection> {
    check_reason("reason", &reason, MAX_TEXT_BYTES)?;
    let (service, role) = load(draft, name)?;
    let rules = &service.spec.policy.approvals;
    let (operation, mut row, mut asked) = find(draft, name, id)?;
    if let Some(why) = asked.why_stale(rules, draft.at) {
        return Err(too_late(reason!(approval_void, id, why)));
    }
    let outcome = add(draft, &mut asked, (rules, (&row.by, row.kind.name())), say, &reason)?;
    let opens = asked.is_granted() && role.fence.is_none();
    if opens {
        fence::check_kind(&service.spec, &role, &row.kind)?;
    }
    let phase = if asked.answer.is_some() { Phase::Fence } else { Phase::Approval };
    if role.fence.is_some() && row.phase != phase && row.history.len() < MAX_PHASES {
        enter(draft, &mut row, phase);
    }
    let is_spent = opens && asked.is_held_back() && !leaves_out(Mutant::FreezeYesSpent);
    if is_spent && asked.is_by_policy() {
        let region = service.spec.instance(&asked.candidate).map(|it| it.locality.region.clone());
        annex::change(draft, name, |row| row.allowed = region.map(|it| (operation, it)));
    }
    row.approval = Some(asked).filter(|_| !is_spent);
    let (kind, epoch) = (row.kind.clone(), role.epoch);
    draft.set_operation(&(name.clone(), operation), Some(row));
    save(draft, name, role);
    draft.note(
        "approval.answered",
        name.as_str(),
        &reason,
        reason!(about, subject = id, why = outcome),
    );
    if opens {
        fence::open(draft, name, kind, epoch, reason)?;
    }
    Ok(Reply::Done { revision: draft.revision })
}

/// The open question with this number, or what became of it.
fn find(
    draft: &Draft<'_>,
    name: &ServiceName,
    id: Revision,
) -> Result<(Revision, Operation, Approval), Rejection> {
    for (operation, row) in draft.rows().operations_of(name).rev() {
        if draft.level() >= DRILLS_LEVEL
            && operation == id
            && row.approval.as_ref().is_none_or(|asked| asked.id != id)
        {
            return Err(too_late(reason!(no_open_approval, id, phase = row.phase)));
        }
        let Some(asked) = &row.approval else { continue };
        let terms = asked.terms.as_deref();
        if let Some((_, why)) = terms.and_then(|it| it.replaces.as_ref()).filter(|it| it.0 == id) {
            return Err(too_late(reason!(approval_replaced, id, why, successor = asked.id)));
        }
        if asked.id != id {
            continue;
        }
        if matches!(row.phase, Phase::Prepare | Phase::Fence | Phase::Approval) {
            return Ok((operation, Operation::clone(row), asked.clone()));
        }
        let why = match (&row.to, terms.filter(|it| !it.withdrawn.is_empty())) {
            (Some(to), _) => reason!(role_was_granted, instance = to),
            (None, Some(terms)) => terms.withdrawn.clone(),
            (None, None) => reason!(operation_was_aborted, operation),
        };
        return Err(too_late(reason!(approval_not_asked, id, why)));
    }
    Err(not_found("approval", format!("{name}/{id}")))
}
