//! Sync sets under one holder (protocol.md D): a change is committed before it is sent, and A and C
//! gain the new set; only what the holder saw covered ends the old ones.

use std::collections::BTreeSet;

use super::judge::Case;
use super::owed;
use super::row::ServiceRole;
use super::{holder_or_cluster, load, no_fence, rule, same_epoch, save};
use crate::id::{Epoch, InstanceName, Revision, ServiceName};
use crate::limits::MAX_UNCOVERED_SETS;
use crate::reason;
use crate::reply::{Rejection, Reply, RoleRule};
use crate::role::{Order, SyncSet};
use crate::spec::{Mode, Policy, ServiceSpec, TooFewSync};
use crate::state::journal::Draft;

pub(super) fn change(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    seen: Revision,
    members: BTreeSet<InstanceName>,
    k: u32,
) -> Result<Reply, Rejection> {
    let (service, mut role) = load(draft, name)?;
    no_fence(&role)?;
    let (Some(holder), Some(present)) = (role.holder.clone(), role.set.clone()) else {
        let why = reason!(no_primary_with_set, service = name);
        return Err(rule(RoleRule::NotAdopted, why));
    };
    same_set(name, &present, seen)?;
    let case = Case::in_rows(draft.rows(), name, &service.spec, &role, None);
    check(&service.spec, &case.policy, &role, &holder, &members, k)?;
    if present.members == members && present.k == k {
        return Ok(Reply::Unchanged { revision: present.revision });
    }
    if !case.is_confirmed() {
        let why = reason!(grant_not_taken_up, holder);
        return Err(rule(RoleRule::WrongPhase, why));
    }
    if role.uncovered_sets.len() >= MAX_UNCOVERED_SETS {
        let what = reason!(limit_uncovered_sets, service = name);
        return Err(Rejection::Quota { what, limit: MAX_UNCOVERED_SETS as u64 });
    }
    let set = SyncSet { epoch: role.epoch, revision: draft.revision, members, k };
    let outcome = reason!(set_changed, set, was = present);
    role.ack_sets.push(set.clone());
    role.uncovered_sets.push(set.clone());
    role.set = Some(set.clone());
    role.order(&holder, Order::Lead { set }, draft.revision);
    save(draft, name, role);
    draft.note("role.set", name.as_str(), "", &outcome);
    Ok(Reply::Done { revision: draft.revision })
}

fn same_set(name: &ServiceName, present: &SyncSet, seen: Revision) -> Result<(), Rejection> {
    if present.revision == seen {
        return Ok(());
    }
    let (what, name) = ("sync set of".to_owned(), name.to_string());
    Err(Rejection::Conflict { what, name, expected: seen, found: present.revision })
}

fn check(
    spec: &ServiceSpec,
    policy: &Policy,
    role: &ServiceRole,
    holder: &InstanceName,
    members: &BTreeSet<InstanceName>,
    k: u32,
) -> Result<(), Rejection> {
    let invalid = |field: &str, problem, fix| {
        let field = field.to_owned();
        Err(Rejection::Invalid { field, problem, fix })
    };
    if policy.mode != Mode::Quorum {
        let problem = reason!(lease_mode_has_no_set);
        return invalid("members", problem, reason!(fix_quorum_mode));
    }
    let (_, least) = spec.acknowledgements(policy, holder, members);
    if members.is_empty() && k == 0 {
        if policy.on_too_few_sync == TooFewSync::Degrade || least == 0 {
            return Ok(());
        }
        let problem = reason!(policy_blocks);
        return invalid("members", problem, reason!(fix_degrade));
    }
    for member in members {
        let declared = spec.peers(holder).any(|peer| peer.name == *member);
        let row = role.instances.get(member);
        if !declared || row.is_none_or(|row| row.quarantined.is_some()) {
            let problem = reason!(cannot_acknowledge, member, holder);
            return invalid("members", problem, reason!(fix_sound_standbys));
        }
    }
    if k < least || k as usize > members.len() {
        let problem = reason!(k_of_members, k, member_count = members.len());
        return invalid("k", problem, reason!(fix_k));
    }
    Ok(())
}

/// The holder saw a transaction, begun after the names of this set were in force, return under it.
pub(super) fn covered(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    epoch: Epoch,
    set: Revision,
) -> Result<Reply, Rejection> {
    let (_, mut role) = load(draft, name)?;
    holder_or_cluster(draft, name, &role)?;
    same_epoch(&role, epoch)?;
    no_fence(&role)?;
    let Some(present) = role.set.clone() else {
        let why = reason!(no_sync_set, service = name);
        return Err(rule(RoleRule::WrongPhase, why));
    };
    same_set(name, &present, set)?;
    if role.is_covered() && !draft.rows().owed().contains_key(name) {
        return Ok(Reply::Unchanged { revision: role.changed });
    }
    let ended = role.uncovered_sets.iter().filter(|old| **old != present).count();
    let outcome = reason!(set_covered, set = present, ended_count = ended);
    role.ack_sets = vec![present.clone()];
    role.uncovered_sets = vec![present];
    // It returned under this epoch's names, so the holder acts.
    role.confirmed = true;
    save(draft, name, role);
    owed::settle(draft, name);
    draft.note("role.covered", name.as_str(), "", &outcome);
    Ok(Reply::Done { revision: draft.revision })
}
