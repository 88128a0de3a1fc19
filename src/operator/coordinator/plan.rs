//! Chooses the next steps for the coordinators of a `Coordinator` resource. Each step is safe to
//! repeat.
//!
//! The first coordinator bootstraps the cluster alone and every other one joins it, so creation,
//! scaling and replacement share one code path. A lost member is removed before its successor is
//! added, because both have the same address. A coordinator is never replaced merely because it is
//! unreachable.

use super::facts::{ClusterFacts, CoordinatorSlot, CoordinatorVolumeClaim};
use super::resource::MIN_COORDINATORS;
use regent_rpc::convert::string_enums::NodeRole;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotStep {
    CreateClaim,
    /// Let this coordinator bootstrap a new cluster.
    Found,
    /// Request an id from the Raft leader. Only that leader remembers the addition, so the request
    /// is repeated until the coordinator joins.
    Add,
    MarkJoined,
    Promote,
    Remove,
    Restart,
    /// Keep the claim, but never use it again.
    Retire(RetireReason),
    /// Delete the claim of a coordinator that was removed by scaling down.
    DeleteClaim,
    /// Delete the pod of a coordinator that must never run again.
    Stop,
    DeleteService,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetireReason {
    Copy,
    Wiped,
    Quarantined,
    NoMember,
    Deleted,
}

/// Returns the next step for each slot that needs one. At most one of the steps changes the voters
/// or restarts a coordinator.
pub fn plan_slot_steps(facts: &ClusterFacts) -> Vec<(&CoordinatorSlot, SlotStep)> {
    let all = facts.slots.iter().filter_map(|slot| Some((slot, next_step(facts, slot)?)));
    let (exclusive, mut steps): (Vec<_>, Vec<_>) = all.partition(|(_, step)| {
        matches!(step, SlotStep::Promote | SlotStep::Remove | SlotStep::Restart)
    });
    steps.extend(
        exclusive
            .into_iter()
            .min_by_key(|(slot, step)| (*step == SlotStep::Restart, slot.is_leader())),
    );
    steps
}

/// Returns true if the slot's StatefulSet may get the current pod template. An outdated coordinator
/// keeps its old template until its turn, so that a bad image cannot reach a second coordinator
/// that happens to restart.
pub fn can_update_template(facts: &ClusterFacts, slot: &CoordinatorSlot) -> bool {
    !slot.has_stateful_set
        || slot
            .pod
            .as_ref()
            .map_or(facts.count(|it| it.failure().is_some()) == 0, |it| !it.is_outdated)
}

fn next_step(facts: &ClusterFacts, slot: &CoordinatorSlot) -> Option<SlotStep> {
    if slot.usable_claim().is_none() && (slot.has_stateful_set || slot.pod.is_some()) {
        return Some(SlotStep::Stop);
    }
    let own = if facts.cluster_id.is_some() {
        membership_step(facts, slot)
    } else {
        bootstrap_step(facts, slot)
    };
    match own {
        None | Some(SlotStep::Add) if may_restart(facts, slot) => Some(SlotStep::Restart),
        own => own,
    }
}

fn bootstrap_step(facts: &ClusterFacts, slot: &CoordinatorSlot) -> Option<SlotStep> {
    if facts.earlier_data.is_some() || slot.name != facts.slots.first()?.name {
        return None;
    }
    match &slot.claim {
        None => Some(SlotStep::CreateClaim),
        Some(claim) if claim.is_copy => Some(SlotStep::Retire(RetireReason::Copy)),
        Some(claim) if claim.is_deleted => Some(SlotStep::Retire(RetireReason::Deleted)),
        Some(claim) => (claim.id.is_none() && slot.locality().is_some()).then_some(SlotStep::Found),
    }
}

fn membership_step(facts: &ClusterFacts, slot: &CoordinatorSlot) -> Option<SlotStep> {
    let Some(claim) = &slot.claim else {
        return match slot.member {
            Some(_) => Some(SlotStep::Remove),
            None if slot.is_desired => Some(SlotStep::CreateClaim),
            None => (!slot.address.is_empty()).then_some(SlotStep::DeleteService),
        };
    };
    if !slot.is_desired && slot.member.is_none() && !claim.is_copy && !claim.is_deleted {
        return Some(SlotStep::DeleteClaim);
    }
    if let Some(reason) = retire_reason(slot, claim) {
        return Some(SlotStep::Retire(reason));
    }
    let Some(member) = &slot.member else { return slot.locality().map(|_| SlotStep::Add) };
    if !claim.has_joined {
        Some(SlotStep::MarkJoined)
    } else if is_leaving(slot) {
        let is_full = facts.count(|it| it.is_desired && !it.is_voter()) == 0;
        (!slot.is_healthy_voter() || (is_full && can_spare(facts, slot)))
            .then_some(SlotStep::Remove)
    } else {
        (!member.voter && slot.has_caught_up()).then_some(SlotStep::Promote)
    }
}

pub fn is_leaving(slot: &CoordinatorSlot) -> bool {
    let (Some(member), Some(claim)) = (&slot.member, &slot.claim) else { return false };
    !slot.is_desired || claim.is_deleted || member.address != slot.address
}

fn retire_reason(slot: &CoordinatorSlot, claim: &CoordinatorVolumeClaim) -> Option<RetireReason> {
    match &slot.member {
        _ if claim.is_copy => Some(RetireReason::Copy),
        None if claim.is_deleted => Some(RetireReason::Deleted),
        None => claim.has_joined.then_some(RetireReason::NoMember),
        Some(member) if claim.id != Some(member.id) => Some(RetireReason::NoMember),
        Some(_) if slot.role() == NodeRole::Quarantined => Some(RetireReason::Quarantined),
        Some(member) => (member.voter && slot.has_wiped_volume()).then_some(RetireReason::Wiped),
    }
}

/// Returns true if enough other voters exist and all are healthy, so that this coordinator can be
/// restarted or removed. Coordinators that have not joined are ignored, because their pods may be
/// waiting for a restart with a different affinity.
fn can_spare(facts: &ClusterFacts, slot: &CoordinatorSlot) -> bool {
    let mut others = facts.slots.iter().filter(|it| it.name != slot.name && it.is_voter());
    others.clone().count() >= MIN_COORDINATORS - 1
        && others.all(|it| {
            it.is_reliable_member()
                && it.claim.as_ref().is_some_and(|claim| retire_reason(it, claim).is_none())
        })
}

fn may_restart(facts: &ClusterFacts, slot: &CoordinatorSlot) -> bool {
    let Some(pod) = slot.pod.as_ref().filter(|it| it.is_outdated && !it.is_deleted) else {
        return false;
    };
    if slot.is_leader()
        && slot.is_healthy_voter()
        && facts.count(|it| it.is_voter() && it.is_outdated()) > 1
    {
        return false;
    }
    let is_new = slot.claim.as_ref().is_some_and(|it| !it.has_joined);
    let is_down = slot.reported_status.is_none() && (is_new || pod.failure.is_some());
    // Do not restart a pod whose claim is being deleted, because the claim would disappear with the
    // pod.
    slot.claim.as_ref().is_some_and(|it| !it.is_deleted) && (is_down || can_spare(facts, slot))
}
