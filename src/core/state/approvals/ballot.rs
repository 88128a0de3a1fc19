//! Counts the votes on an approval request of any kind (protocol.md H1).

use crate::authz::Principal;
use crate::id::Revision;
use crate::limits::MAX_APPROVERS;
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, RoleRule};
use crate::spec::Approvals;
use crate::state::journal::Draft;
use crate::state::role::question::{Override, Say, Terms, Vote, admitted};
use crate::state::role::row::{Answer, Approval};
use crate::time::WallMs;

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
    let say = if is_yes && asked.is_held_back() { Say::Yes } else { say };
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

pub(in crate::state) fn too_late(why: Reason) -> Rejection {
    Rejection::RoleRule { rule: RoleRule::WrongPhase, why }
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

/// Refuses a vote for `id` on a request that has replaced that one, or that is void.
pub(in crate::state) fn may_vote(
    asked: &Approval,
    id: Revision,
    rules: &Approvals,
    now: WallMs,
) -> Result<(), Rejection> {
    let terms = asked.terms.as_deref();
    if asked.id != id {
        let why = terms.and_then(|it| it.replaces.clone()).map(|(_, why)| why).unwrap_or_default();
        return Err(too_late(reason!(approval_replaced, id, why, successor = asked.id)));
    }
    let withdrawn = terms.map(|it| it.withdrawn.clone()).filter(|why| !why.is_empty());
    withdrawn
        .or_else(|| asked.why_stale(rules, now))
        .map_or(Ok(()), |why| Err(too_late(reason!(approval_void, id, why))))
}
