//! The next steps for the nodes of a Coordinator. Each step is safe to repeat.
//!
//! The first node begins the cluster alone, and each other node joins it. So creation, scaling and
//! replacement take one path. A lost member is removed before its successor is added, because both have
//! the same address. Silence never replaces a node.

use super::facts::{Claim, Facts, Slot};
use super::resource::MIN_NODES;
use regent_rpc::convert::words::NodeRole;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    CreateClaim,
    /// Let the node begin a cluster.
    Found,
    /// Ask the leader for an id. Only that leader remembers the addition, so this repeats until the node
    /// joins.
    Add,
    MarkJoined,
    Promote,
    Remove,
    Restart,
    /// Keep the claim, but never use it again.
    Retire(Flaw),
    /// Delete the claim of a node that has left a smaller cluster.
    DeleteClaim,
    /// Delete the pod of a node that must never run again.
    Stop,
    DeleteService,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flaw {
    Copy,
    Wiped,
    Quarantined,
    NoMember,
    Deleted,
}

/// At most one of the steps changes the voters or restarts a node.
pub fn plan(facts: &Facts) -> Vec<(&Slot, Step)> {
    let all = facts.slots.iter().filter_map(|slot| Some((slot, step(facts, slot)?)));
    let (exclusive, mut steps): (Vec<_>, Vec<_>) =
        all.partition(|(_, step)| matches!(step, Step::Promote | Step::Remove | Step::Restart));
    steps.extend(
        exclusive.into_iter().min_by_key(|(slot, step)| (*step == Step::Restart, slot.is_leader())),
    );
    steps
}

/// An outdated node keeps its template until its turn. A bad image must not reach a second node that
/// restarts.
pub fn takes_template(facts: &Facts, slot: &Slot) -> bool {
    !slot.has_stateful_set
        || slot
            .pod
            .as_ref()
            .map_or(facts.count(|it| it.failure().is_some()) == 0, |it| !it.is_outdated)
}

fn step(facts: &Facts, slot: &Slot) -> Option<Step> {
    if slot.usable_claim().is_none() && (slot.has_stateful_set || slot.pod.is_some()) {
        return Some(Step::Stop);
    }
    let own =
        if facts.cluster_id.is_some() { membership(facts, slot) } else { founding(facts, slot) };
    match own {
        None | Some(Step::Add) if may_restart(facts, slot) => Some(Step::Restart),
        own => own,
    }
}

fn founding(facts: &Facts, slot: &Slot) -> Option<Step> {
    if facts.earlier_data.is_some() || slot.name != facts.slots.first()?.name {
        return None;
    }
    match &slot.claim {
        None => Some(Step::CreateClaim),
        Some(claim) if claim.is_copy => Some(Step::Retire(Flaw::Copy)),
        Some(claim) if claim.is_deleted => Some(Step::Retire(Flaw::Deleted)),
        Some(claim) => (claim.id.is_none() && slot.place().is_some()).then_some(Step::Found),
    }
}

fn membership(facts: &Facts, slot: &Slot) -> Option<Step> {
    let Some(claim) = &slot.claim else {
        return match slot.member {
            Some(_) => Some(Step::Remove),
            None if slot.is_wanted => Some(Step::CreateClaim),
            None => (!slot.address.is_empty()).then_some(Step::DeleteService),
        };
    };
    if !slot.is_wanted && slot.member.is_none() && !claim.is_copy && !claim.is_deleted {
        return Some(Step::DeleteClaim);
    }
    if let Some(flaw) = flaw(slot, claim) {
        return Some(Step::Retire(flaw));
    }
    let Some(member) = &slot.member else { return slot.place().map(|_| Step::Add) };
    if !claim.has_joined {
        Some(Step::MarkJoined)
    } else if is_leaving(slot) {
        let is_full = facts.count(|it| it.is_wanted && !it.is_voter()) == 0;
        (!slot.serves() || (is_full && can_spare(facts, slot))).then_some(Step::Remove)
    } else {
        (!member.voter && slot.has_caught_up()).then_some(Step::Promote)
    }
}

pub fn is_leaving(slot: &Slot) -> bool {
    let (Some(member), Some(claim)) = (&slot.member, &slot.claim) else { return false };
    !slot.is_wanted || claim.is_deleted || member.address != slot.address
}

fn flaw(slot: &Slot, claim: &Claim) -> Option<Flaw> {
    match &slot.member {
        _ if claim.is_copy => Some(Flaw::Copy),
        None if claim.is_deleted => Some(Flaw::Deleted),
        None => claim.has_joined.then_some(Flaw::NoMember),
        Some(member) if claim.id != Some(member.id) => Some(Flaw::NoMember),
        Some(_) if slot.role() == NodeRole::Quarantined => Some(Flaw::Quarantined),
        Some(member) => (member.voter && slot.is_wiped()).then_some(Flaw::Wiped),
    }
}

/// Nodes that have not joined do not count: their pods may wait for a restart with another affinity.
fn can_spare(facts: &Facts, slot: &Slot) -> bool {
    let mut others = facts.slots.iter().filter(|it| it.name != slot.name && it.is_voter());
    others.clone().count() >= MIN_NODES - 1
        && others.all(|it| {
            it.is_settled() && it.claim.as_ref().is_some_and(|claim| flaw(it, claim).is_none())
        })
}

fn may_restart(facts: &Facts, slot: &Slot) -> bool {
    let Some(pod) = slot.pod.as_ref().filter(|it| it.is_outdated && !it.is_deleted) else {
        return false;
    };
    if slot.is_leader() && slot.serves() && facts.count(|it| it.is_voter() && it.is_outdated()) > 1
    {
        return false;
    }
    let is_new = slot.claim.as_ref().is_some_and(|it| !it.has_joined);
    let is_down = slot.answer.is_none() && (is_new || pod.failure.is_some());
    // A deleted claim would vanish with its pod.
    slot.claim.as_ref().is_some_and(|it| !it.is_deleted) && (is_down || can_spare(facts, slot))
}
