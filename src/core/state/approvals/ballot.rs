//! Records and counts the votes on an approval request of any kind. It enforces the distinct
//! approvers rule (H1): each person has one vote, and with `two_person` the requester cannot
//! approve.

use crate::authz::Principal;
use crate::id::Revision;
use crate::limits::MAX_APPROVERS;
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, RoleChangeRule};
use crate::spec::ApprovalPolicy;
use crate::state::journal::Transaction;
use crate::state::role::approval_request::{
    ApprovalTerms, ApprovalVote, OverridableRule, VoteChoice, require_approver,
};
use crate::state::role::row::{Approval, ApprovalDecision};
use crate::time::WallMs;

/// Adds the caller's vote to an approval request, and returns the outcome for the audit chain.
/// `requester` is the principal that started the operation, paired with the kind of that operation.
pub(in crate::state) fn add_vote(
    tx: &Transaction<'_>,
    approval: &mut Approval,
    (rules, requester): (&ApprovalPolicy, (&str, &str)),
    say: VoteChoice,
    reason: &Reason,
) -> Result<Reason, Rejection> {
    require_approver(rules, tx.principal)?;
    let is_yes = matches!(say, VoteChoice::Yes | VoteChoice::YesUnproven);
    if is_yes && rules.two_person && !is_rule_disabled(Mutant::TwoPerson) {
        check_not_requester(requester, tx.principal)?;
    }
    check_still_votable(approval, say)?;
    let say = if is_yes && approval.only_starts_failover() { VoteChoice::Yes } else { say };
    let mut terms = approval.terms.take().unwrap_or_else(|| {
        let overrides =
            approval.without_out.then_some(OverridableRule::UnprovenFence).into_iter().collect();
        Box::new(ApprovalTerms { overrides, ..ApprovalTerms::new(rules, tx.proposed_at) })
    });
    store_vote(&mut terms, tx.principal, say, reason)?;
    let was_granted = approval.is_granted();
    let outcome = tally_votes(approval, &terms, (tx.principal, say, reason));
    if approval.is_granted() && !was_granted {
        terms.restart_expiry(tx.proposed_at);
    }
    approval.terms = Some(terms);
    Ok(outcome)
}

pub(in crate::state) fn too_late_rejection(why: Reason) -> Rejection {
    Rejection::RoleRule { rule: RoleChangeRule::WrongPhase, why }
}

fn check_not_requester((requester, kind): (&str, &str), by: &Principal) -> Result<(), Rejection> {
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

/// Rejects a vote on a request that is already decided. A denial is final, but a granted approval
/// can still be withdrawn, or extended to waive the fencing proof.
fn check_still_votable(approval: &Approval, say: VoteChoice) -> Result<(), Rejection> {
    let Some(ApprovalDecision { by, granted, .. }) = &approval.answer else { return Ok(()) };
    if *granted
        && (say == VoteChoice::Withdraw || say == VoteChoice::YesUnproven && !approval.without_out)
    {
        return Ok(());
    }
    let said = if *granted { "granted" } else { "denied" };
    Err(too_late_rejection(reason!(answered_already, by, said)))
}

/// Stores the vote of `by`, replacing any earlier vote by the same person.
fn store_vote(
    terms: &mut ApprovalTerms,
    by: &Principal,
    say: VoteChoice,
    reason: &Reason,
) -> Result<(), Rejection> {
    let before = terms.votes.len();
    terms.votes.retain(|vote| vote.by.name != by.name);
    match say {
        VoteChoice::Withdraw if terms.votes.len() == before => {
            Err(too_late_rejection(reason!(no_yes_to_withdraw, name = by.name)))
        }
        VoteChoice::Withdraw | VoteChoice::No => Ok(()),
        _ if terms.votes.len() >= MAX_APPROVERS => {
            Err(Rejection::Quota { what: reason!(limit_approvers), limit: MAX_APPROVERS as u64 })
        }
        VoteChoice::Yes | VoteChoice::YesUnproven => {
            let unproven_fence = say == VoteChoice::YesUnproven;
            terms.votes.push(ApprovalVote {
                by: by.clone(),
                reason: reason.to_owned(),
                unproven_fence,
            });
            Ok(())
        }
    }
}

/// Decides the request from its votes, and returns the outcome for the audit chain.
fn tally_votes(
    approval: &mut Approval,
    terms: &ApprovalTerms,
    (by, say, reason): (&Principal, VoteChoice, &Reason),
) -> Reason {
    if say == VoteChoice::No {
        approval.answer = Some(ApprovalDecision {
            granted: false,
            by: by.to_string(),
            reason: reason.to_owned(),
        });
        return reason!(denied);
    }
    let need = if is_rule_disabled(Mutant::VotesCounted) { 1 } else { terms.rules.needed as usize };
    let mut overrides = terms.overrides.clone();
    let is_named = overrides.contains(&OverridableRule::UnprovenFence);
    if !is_named && terms.votes.iter().filter(|vote| vote.unproven_fence).count() >= need {
        overrides.push(OverridableRule::UnprovenFence);
    }
    approval.without_out = overrides.contains(&OverridableRule::UnprovenFence);
    let approvers: Vec<_> = terms.votes.iter().map(|vote| vote.by.to_string()).collect();
    let last = terms.votes.last().filter(|_| approvers.len() >= need);
    approval.answer = last.map(|last| ApprovalDecision {
        granted: true,
        by: approvers.join(", "),
        reason: last.reason.clone(),
    });
    let overrides: Vec<_> = overrides.iter().map(ToString::to_string).collect();
    match (say, approval.is_granted()) {
        (VoteChoice::Withdraw, _) => reason!(vote_withdrawn, have = approvers.len(), need),
        (_, true) => reason!(approval_granted, overrides = overrides),
        (_, false) => reason!(vote_counted, have = approvers.len(), need),
    }
}

/// Rejects a vote for request `id` if a newer request has replaced it, or if the request is
/// withdrawn or stale.
pub(in crate::state) fn check_request_current(
    approval: &Approval,
    id: Revision,
    rules: &ApprovalPolicy,
    now: WallMs,
) -> Result<(), Rejection> {
    let terms = approval.terms.as_deref();
    if approval.id != id {
        let why = terms.and_then(|it| it.replaces.clone()).map(|(_, why)| why).unwrap_or_default();
        return Err(too_late_rejection(reason!(
            approval_replaced,
            id,
            why,
            successor = approval.id
        )));
    }
    let withdrawn = terms.map(|it| it.withdrawn.clone()).filter(|why| !why.is_empty());
    withdrawn
        .or_else(|| approval.stale_reason(rules, now))
        .map_or(Ok(()), |why| Err(too_late_rejection(reason!(approval_void, id, why))))
}
