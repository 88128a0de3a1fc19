//! Changes the set of synchronous standbys while the primary stays the same.
//!
//! A new set is committed to the Raft log before it is sent to the primary, so a failover always
//! knows every set that could have acknowledged a commit. The new set is added to `ack_sets` and
//! `uncovered_sets`. Older sets are removed only when the primary has completed a commit under the
//! new set, which proves that the new set has all earlier commits. This is the sync set coverage
//! rule (D6).

use std::collections::BTreeSet;

use super::grant_checks::FailoverEvidence;
use super::outstanding;
use super::row::ServiceRole;
use super::{
    load_role, require_epoch, require_no_fence, require_primary_or_coordinator, rule_violation,
    save_role,
};
use crate::id::{Epoch, InstanceName, Revision, ServiceName};
use crate::limits::MAX_UNCOVERED_SYNC_SETS;
use crate::reason;
use crate::reply::{Rejection, Reply, RoleChangeRule};
use crate::role::{DesiredRole, SyncSet};
use crate::spec::{OnTooFewSyncStandbys, Policy, ReplicationMode, ServiceSpec};
use crate::state::journal::Transaction;

/// Makes `k` of `members` the new set of synchronous standbys, provided that the current set still
/// has the revision `seen`.
pub(super) fn change_sync_set(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    seen: Revision,
    members: BTreeSet<InstanceName>,
    k: u32,
) -> Result<Reply, Rejection> {
    let (service, mut role) = load_role(tx, name)?;
    require_no_fence(&role)?;
    let (Some(holder), Some(present)) = (role.holder.clone(), role.set.clone()) else {
        let why = reason!(no_primary_with_set, service = name);
        return Err(rule_violation(RoleChangeRule::NotAdopted, why));
    };
    require_set_revision(name, &present, seen)?;
    let case = FailoverEvidence::from_tables(tx.tables(), name, &service.spec, &role, None);
    validate_sync_set(&service.spec, &case.policy, &role, &holder, &members, k)?;
    if present.members == members && present.k == k {
        return Ok(Reply::Unchanged { revision: present.revision });
    }
    if !case.is_grant_confirmed() {
        let why = reason!(grant_not_taken_up, holder);
        return Err(rule_violation(RoleChangeRule::WrongPhase, why));
    }
    if role.uncovered_sets.len() >= MAX_UNCOVERED_SYNC_SETS {
        let what = reason!(limit_uncovered_sets, service = name);
        return Err(Rejection::Quota { what, limit: MAX_UNCOVERED_SYNC_SETS as u64 });
    }
    let set = SyncSet { epoch: role.epoch, revision: tx.revision, members, k };
    let outcome = reason!(set_changed, set, was = present);
    role.ack_sets.push(set.clone());
    role.uncovered_sets.push(set.clone());
    role.set = Some(set.clone());
    role.set_desired_role(&holder, DesiredRole::Lead { set }, tx.revision);
    save_role(tx, name, role);
    tx.audit("role.set", name.as_str(), "", &outcome);
    Ok(Reply::Done { revision: tx.revision })
}

fn require_set_revision(
    name: &ServiceName,
    present: &SyncSet,
    seen: Revision,
) -> Result<(), Rejection> {
    if present.revision == seen {
        return Ok(());
    }
    let what = "sync set of".to_owned();
    let name = name.to_string();
    Err(Rejection::Conflict { what, name, expected: seen, found: present.revision })
}

/// Checks that the policy allows `k` of `members` as the primary's set of synchronous standbys.
fn validate_sync_set(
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
    if policy.mode != ReplicationMode::Quorum {
        let problem = reason!(lease_mode_has_no_set);
        return invalid("members", problem, reason!(fix_quorum_mode));
    }
    let (_, min_acks) = spec.required_acks(policy, holder, members);
    if members.is_empty() && k == 0 {
        if policy.on_too_few_sync == OnTooFewSyncStandbys::Degrade || min_acks == 0 {
            return Ok(());
        }
        let problem = reason!(policy_blocks);
        return invalid("members", problem, reason!(fix_degrade));
    }
    for member in members {
        let is_sync_candidate = spec.sync_candidates(holder).any(|peer| peer.name == *member);
        let is_usable = role.instances.get(member).is_some_and(|row| row.quarantined.is_none());
        if !is_sync_candidate || !is_usable {
            let problem = reason!(cannot_acknowledge, member, holder);
            return invalid("members", problem, reason!(fix_sound_standbys));
        }
    }
    if k < min_acks || k as usize > members.len() {
        let problem = reason!(k_of_members, k, member_count = members.len());
        return invalid("k", problem, reason!(fix_k));
    }
    Ok(())
}

/// Records that the current set of synchronous standbys has every earlier commit, and drops the
/// older sets. The evidence is a transaction on the primary that began after this set took effect
/// and was acknowledged by it.
pub(super) fn mark_covered(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    epoch: Epoch,
    set: Revision,
) -> Result<Reply, Rejection> {
    let (_, mut role) = load_role(tx, name)?;
    require_primary_or_coordinator(tx, name, &role)?;
    require_epoch(&role, epoch)?;
    require_no_fence(&role)?;
    let Some(present) = role.set.clone() else {
        let why = reason!(no_sync_set, service = name);
        return Err(rule_violation(RoleChangeRule::WrongPhase, why));
    };
    require_set_revision(name, &present, set)?;
    if role.only_current_sync_set_matters() && !tx.tables().outstanding().contains_key(name) {
        return Ok(Reply::Unchanged { revision: role.changed });
    }
    let ended_count = role.uncovered_sets.iter().filter(|old| **old != present).count();
    let outcome = reason!(set_covered, set = present, ended_count);
    role.ack_sets = vec![present.clone()];
    role.uncovered_sets = vec![present];
    // A commit completed under this epoch's set, so the primary has confirmed its grant.
    role.confirmed = true;
    save_role(tx, name, role);
    outstanding::clear_risks(tx, name);
    tx.audit("role.covered", name.as_str(), "", &outcome);
    Ok(Reply::Done { revision: tx.revision })
}
