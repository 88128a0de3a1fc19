//! The answers of people to a question (protocol.md H1). The order of the log decides every race.
//!
//! The yes that completes an approval also opens the fence, if there is none yet. So a renewal of the old
//! primary comes either before that entry and withdraws the question, or after it and is refused (H3).

use super::question::{Override, Say, Terms, Vote, admitted};
use super::row::{Answer, Approval, Operation};
use super::{enter, fence, load, not_found, rule, save};
use crate::authz::Principal;
use crate::id::{Revision, ServiceName};
use crate::limits::{MAX_APPROVERS, MAX_PHASES, MAX_TEXT_BYTES};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleRule};
use crate::role::Phase;
use crate::spec::Approvals;
use crate::state::describe::check_reason;
use crate::state::journal::Draft;
use crate::state::version::DRILLS_LEVEL;

pub(super) fn cast(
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
    let is_spent = opens && asked.is_about_freeze() && !leaves_out(Mutant::FreezeYesSpent);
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

/// Adds the word of the caller to a question. `requester` is the principal that caused it, with what it asked
/// for. Returns the outcome for the audit chain.
pub(in crate::state) fn add(
    draft: &Draft<'_>,
    asked: &mut Approval,
    (rules, requester): (&Approvals, (&str, &str)),
    say: Say,
    reason: &Reason,
) -> Result<Reason, Rejection> {
    admitted(rules, draft.by)?;
    let is_yes = matches!(say, Say::Yes | Say::YesUnproven);
    if is_yes && rules.two_person && !leaves_out(Mutant::TwoPerson) {
        not_requester(requester, draft.by)?;
    }
    in_turn(asked, say)?;
    let say = if is_yes && asked.is_about_freeze() { Say::Yes } else { say };
    let mut terms = asked.terms.take().unwrap_or_else(|| {
        let overrides = asked.without_out.then_some(Override::UnprovenFence).into_iter().collect();
        Box::new(Terms { overrides, ..Terms::new(rules, draft.at) })
    });
    note(&mut terms, draft.by, say, reason)?;
    let was_granted = asked.is_granted();
    let outcome = count(asked, &terms, (draft.by, say, reason));
    if asked.is_granted() && !was_granted {
        terms.counts_from(draft.at);
    }
    asked.terms = Some(terms);
    Ok(outcome)
}

fn too_late(why: Reason) -> Rejection {
    rule(RoleRule::WrongPhase, why)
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

fn not_requester((requester, kind): (&str, &str), by: &Principal) -> Result<(), Rejection> {
    let person = requester.split_once('/').filter(|(role, _)| *role != "node");
    if person.is_none_or(|(_, person)| person != by.name) {
        return Ok(());
    }
    Err(Rejection::Invalid {
        field: "policy.approvals.two_person".to_owned(),
        problem: reason!(requester_cannot_approve, name = by.name, kind),
        fix: reason!(fix_other_approver),
    })
}

/// A denial is final. A granted approval can still be withdrawn, or widened to an unproven fence.
fn in_turn(asked: &Approval, say: Say) -> Result<(), Rejection> {
    let Some(Answer { by, granted, .. }) = &asked.answer else { return Ok(()) };
    if *granted && (say == Say::Withdraw || say == Say::YesUnproven && !asked.without_out) {
        return Ok(());
    }
    let said = if *granted { "granted" } else { "denied" };
    Err(too_late(reason!(answered_already, by, said)))
}

/// Keeps the newest word of each person.
fn note(terms: &mut Terms, by: &Principal, say: Say, reason: &Reason) -> Result<(), Rejection> {
    let before = terms.votes.len();
    terms.votes.retain(|vote| vote.by.name != by.name);
    match say {
        Say::Withdraw if terms.votes.len() == before => {
            Err(too_late(reason!(no_yes_to_withdraw, name = by.name)))
        }
        Say::Withdraw | Say::No => Ok(()),
        _ if terms.votes.len() >= MAX_APPROVERS => {
            Err(Rejection::Quota { what: reason!(limit_approvers), limit: MAX_APPROVERS as u64 })
        }
        Say::Yes | Say::YesUnproven => {
            let unproven_fence = say == Say::YesUnproven;
            terms.votes.push(Vote { by: by.clone(), reason: reason.to_owned(), unproven_fence });
            Ok(())
        }
    }
}

/// Sets the answer by the votes. Returns the outcome for the audit chain.
fn count(
    asked: &mut Approval,
    terms: &Terms,
    (by, say, reason): (&Principal, Say, &Reason),
) -> Reason {
    if say == Say::No {
        asked.answer =
            Some(Answer { granted: false, by: by.to_string(), reason: reason.to_owned() });
        return reason!(denied);
    }
    let need = if leaves_out(Mutant::VotesCounted) { 1 } else { terms.rules.needed as usize };
    let mut overrides = terms.overrides.clone();
    let is_named = overrides.contains(&Override::UnprovenFence);
    if !is_named && terms.votes.iter().filter(|vote| vote.unproven_fence).count() >= need {
        overrides.push(Override::UnprovenFence);
    }
    asked.without_out = overrides.contains(&Override::UnprovenFence);
    let people: Vec<_> = terms.votes.iter().map(|vote| vote.by.to_string()).collect();
    let last = terms.votes.last().filter(|_| people.len() >= need);
    asked.answer = last.map(|last| Answer {
        granted: true,
        by: people.join(", "),
        reason: last.reason.clone(),
    });
    let overrides: Vec<_> = overrides.iter().map(ToString::to_string).collect();
    match (say, asked.is_granted()) {
        (Say::Withdraw, _) => reason!(vote_withdrawn, have = people.len(), need),
        (_, true) => reason!(approval_granted, overrides = overrides),
        (_, false) => reason!(vote_counted, have = people.len(), need),
    }
}
