//! Applies approvers' votes to a failover's approval request, under the distinct approvers rule
//! (H1). The order of entries in the Raft log decides every race.
//!
//! If fencing has not begun, the vote that completes an approval also starts it, in the same log
//! entry. A lease renewal from the old primary therefore either comes first and withdraws the
//! request, or comes later and is refused. This is the cross-region approval rule (H3).

use super::approval_request::VoteChoice;
use super::row::{Approval, RoleOperation};
use super::{enter_phase, fence, load_role, not_found, save_role};
use crate::id::{Revision, ServiceName};
use crate::limits::{MAX_OPERATION_PHASES, MAX_TEXT_BYTES};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};
use crate::role::RoleChangePhase;
use crate::state::approvals::ballot::{add_vote, too_late_rejection};
use crate::state::describe::check_reason_length;
use crate::state::extras;
use crate::state::journal::Transaction;
use crate::state::version::DRILLS_LEVEL;

/// Records one approver's vote, and starts fencing if the vote completes an approval that was
/// requested before the fence.
pub(in crate::state) fn cast_vote(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    id: Revision,
    choice: VoteChoice,
    reason: Reason,
) -> Result<Reply, Rejection> {
    check_reason_length("reason", &reason, MAX_TEXT_BYTES)?;
    let (service, role) = load_role(tx, name)?;
    let rules = &service.spec.policy.approvals;
    let (operation, mut row, mut asked) = find_open_request(tx, name, id)?;
    if let Some(why) = asked.stale_reason(rules, tx.proposed_at) {
        return Err(too_late_rejection(reason!(approval_void, id, why)));
    }
    let outcome = add_vote(tx, &mut asked, (rules, (&row.by, row.kind.name())), choice, &reason)?;
    let opens = asked.is_granted() && role.fence.is_none();
    if opens {
        fence::check_kind(&service.spec, &role, &row.kind)?;
    }
    let phase =
        if asked.answer.is_some() { RoleChangePhase::Fence } else { RoleChangePhase::Approval };
    if role.fence.is_some() && row.phase != phase && row.history.len() < MAX_OPERATION_PHASES {
        enter_phase(tx, &mut row, phase);
    }
    let is_spent =
        opens && asked.only_starts_failover() && !is_rule_disabled(Mutant::FreezeYesSpent);
    if is_spent && asked.is_required_by_policy() {
        let region = service
            .spec
            .instance(&asked.candidate)
            .map(|instance| instance.locality.region.clone());
        extras::update(tx, name, |row| row.allowed = region.map(|region| (operation, region)));
    }
    row.approval = (!is_spent).then_some(asked);
    let (kind, epoch) = (row.kind.clone(), role.epoch);
    tx.set_operation(&(name.clone(), operation), Some(row));
    save_role(tx, name, role);
    tx.audit(
        "approval.answered",
        name.as_str(),
        &reason,
        reason!(about, subject = id, why = outcome),
    );
    if opens {
        fence::open(tx, name, kind, epoch, reason)?;
    }
    Ok(Reply::Done { revision: tx.revision })
}

/// Returns the open approval request with this id, together with its operation and the operation's
/// id.
///
/// # Errors
/// If the request is no longer open, the rejection explains whether it was replaced, withdrawn or
/// overtaken by the operation's outcome.
fn find_open_request(
    tx: &Transaction<'_>,
    name: &ServiceName,
    id: Revision,
) -> Result<(Revision, RoleOperation, Approval), Rejection> {
    for (operation, row) in tx.tables().role_operations_of(name).rev() {
        if tx.feature_level() >= DRILLS_LEVEL
            && operation == id
            && row.approval.as_ref().is_none_or(|asked| asked.id != id)
        {
            return Err(too_late_rejection(reason!(no_open_approval, id, phase = row.phase)));
        }
        let Some(asked) = &row.approval else { continue };
        let terms = asked.terms.as_deref();
        if let Some((_, why)) =
            terms.and_then(|terms| terms.replaces.as_ref()).filter(|replaced| replaced.0 == id)
        {
            return Err(too_late_rejection(reason!(
                approval_replaced,
                id,
                why,
                successor = asked.id
            )));
        }
        if asked.id != id {
            continue;
        }
        if matches!(
            row.phase,
            RoleChangePhase::Prepare | RoleChangePhase::Fence | RoleChangePhase::Approval
        ) {
            return Ok((operation, RoleOperation::clone(row), asked.clone()));
        }
        let why = match (&row.to, terms.filter(|terms| !terms.withdrawn.is_empty())) {
            (Some(to), _) => reason!(role_was_granted, instance = to),
            (None, Some(terms)) => terms.withdrawn.clone(),
            (None, None) => reason!(operation_was_aborted, operation),
        };
        return Err(too_late_rejection(reason!(approval_not_asked, id, why)));
    }
    Err(not_found("approval", format!("{name}/{id}")))
}
