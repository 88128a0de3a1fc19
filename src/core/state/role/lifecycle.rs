//! Updates a service's role row when other state changes: a session ends, the service is redeclared
//! or deleted, or a new cluster incarnation begins. It also rejects declarations and deletions that
//! would be unsafe for the current primary.
//!
//! The end of a session is recorded even while the service is quarantined, because a lease must
//! never refer to a session that no longer exists.

use std::collections::BTreeSet;

use super::fencing_evidence::FencingEvidenceRow;
use super::row::{RoleOperation, ServiceRole};
use super::{enter_phase, fencing_evidence, former_primary, holder, outstanding, paused};
use crate::id::{InstanceName, ServiceName, SessionId};
use crate::reason;
use crate::reason::Reason;
use crate::reply::Rejection;
use crate::role::{FencerGuarantee, RoleChangePhase};
use crate::spec::{ServiceSpec, TopologyKind};
use crate::state::journal::Transaction;
use crate::state::legacy::sentences::reason_at_level;
use crate::state::session::SessionEndCause;
use crate::state::tables::Tables;

/// Ends a primary's lease if the session `id`, which is ending, carries that lease.
///
/// Only an expiry can show that the primary has stopped, because only then has the TTL passed after
/// which the fencer kills the server. If the client closed the session or never used it, the lease
/// end is recorded as `Armed::Weak`, which proves nothing.
pub(in crate::state) fn session_ended(
    tx: &mut Transaction<'_>,
    id: SessionId,
    how: SessionEndCause,
) {
    let rows = tx.tables();
    let Some(name) = rows.service_leased_by(id).cloned() else { return };
    let Some(role) = rows.roles().get(&name) else { return };
    let known = rows.sessions().get(&id).map(|session| session.known_grant);
    let mut role = ServiceRole::clone(role);
    let Some(lease) = role.lease.take() else { return };
    role.confirmed |= known.is_some_and(|known| known >= lease.lease_revision);
    let armed = how == SessionEndCause::Expired && renewal_reported_armed(tx, &name, &role);
    let fencer = if armed { lease.fencer } else { FencerGuarantee::Weak };
    role.lapsed = Some(fencer);
    role.changed = tx.revision;
    let none = reason_at_level(tx.feature_level(), reason!(none));
    let holder = role.holder.as_ref().map_or(none, |holder| holder.as_str().into());
    let outcome = reason!(lease_ended, holder, epoch = role.epoch, fencer = fencer.as_str());
    paused::record_lease_end(tx, &name, &role, &lease);
    tx.set_role(&name, Some(role));
    tx.audit(
        "role.lapsed",
        name.as_str(),
        reason!(session_ended, session = id, how = format!("{:?}", how)),
        &outcome,
    );
}

/// Returns true if the last committed renewal of this epoch reported that the fencer is guaranteed
/// to kill the server when the lease expires. See the logged lease expiry rule (C4). Also returns
/// true at feature levels that store no renewal reports, where the caller relies on the report from
/// the agent's start.
fn renewal_reported_armed(tx: &Transaction<'_>, name: &ServiceName, role: &ServiceRole) -> bool {
    let row = tx.tables().holders().get(name);
    let last = row.and_then(|row| row.renewal.as_ref());
    let own = last.filter(|last| last.epoch == role.epoch);
    !holder::stores_renewals(tx)
        || own.is_some_and(|last| last.report.armed == FencerGuarantee::Armed)
}

/// Resets all role rows for a new cluster incarnation, such as after a restore of the coordinators,
/// when the Raft log no longer knows what runs where.
///
/// Epochs and timelines are kept because they must never decrease, and pauses are kept too. Start
/// counters and recorded promises are dropped, because the instances have moved on since the
/// backup. The next primary is then chosen by comparing the data of all instances. `held_ms` is the
/// time for which the new incarnation grants nothing, so that old leases can expire.
pub(in crate::state) fn reset_for_new_incarnation(tx: &mut Transaction<'_>, held_ms: u64) {
    let rows = tx.tables();
    let remembered = |name: &ServiceName| {
        let former = former_primary::former_primary_record(rows, name, held_ms).map(Box::new);
        let unused_epochs = rows.outs().get(name).and_then(|row| row.unused_epochs.clone());
        let unprotected_since = rows.outs().get(name).and_then(|row| row.unprotected_since);
        let row = FencingEvidenceRow {
            former,
            unused_epochs,
            unprotected_since,
            ..FencingEvidenceRow::default()
        };
        (row != FencingEvidenceRow::default()).then(|| (name.clone(), row))
    };
    let remembered: Vec<_> = rows.roles().keys().filter_map(remembered).collect();
    let open: Vec<_> = rows
        .operations()
        .iter()
        .filter(|(_, row)| !row.phase.is_finished())
        .map(|(key, row)| (key.clone(), RoleOperation::clone(row)))
        .collect();
    let roles: Vec<_> =
        rows.roles().iter().map(|(name, row)| (name.clone(), ServiceRole::clone(row))).collect();
    for (key, mut row) in open {
        let end =
            if row.epoch.is_some() { RoleChangePhase::Done } else { RoleChangePhase::GivenUp };
        enter_phase(tx, &mut row, end);
        tx.set_operation(&key, Some(row));
    }
    crate::state::moves::clear_after_restore(tx);
    crate::state::windows::cancel_switchovers_after_restore(tx);
    crate::state::drills::reset_after_restore(tx);
    crate::state::cutover::reset_after_restore(tx);
    let services_with_renewals: Vec<_> = tx.tables().holders().keys().cloned().collect();
    for name in services_with_renewals {
        tx.set_holder(&name, None);
    }
    for name in roles.iter().map(|(name, _)| name) {
        outstanding::clear_risks(tx, name);
        fencing_evidence::delete_row(tx, name);
    }
    for (name, row) in remembered {
        tx.set_out(&name, Some(row));
    }
    for (name, was) in roles {
        let row = ServiceRole {
            epoch: was.epoch,
            timeline: was.newest_timeline(),
            paused: was.paused,
            operation: was.operation,
            failovers: was.failovers,
            ..ServiceRole::new(tx.revision)
        };
        tx.set_role(&name, Some(row));
    }
}

fn in_use(what: &str, name: &str, by: Reason) -> Rejection {
    Rejection::InUse { what: what.to_owned(), name: name.to_owned(), by }
}

/// Rejects a new service declaration that conflicts with the current role row. For example, it must
/// not change the mode while there is a primary, or remove the primary or a synchronous standby.
pub(in crate::state) fn check_spec_change(
    rows: &Tables,
    spec: &ServiceSpec,
) -> Result<(), Rejection> {
    let Some(role) = rows.roles().get(&spec.name) else { return Ok(()) };
    let name = spec.name.as_str();
    if let Some(holder) = &role.holder {
        let was = rows.services().get(&spec.name).map(|row| row.spec.policy.mode);
        if was.is_some_and(|mode| mode != spec.policy.mode) {
            let by = reason!(primary_under_mode, holder);
            return Err(in_use("mode of service", name, by));
        }
        if spec.topology != TopologyKind::ActivePassive {
            return Err(in_use("service", name, reason!(has_primary, holder)));
        }
        // The primary's region must remain allowed for primaries. Otherwise, if the primary
        // crashed, no instance that has all of its commits could be promoted.
        let region = spec.instance(holder).map(|one| &one.locality.region);
        if let Some(region) =
            region.filter(|region| spec.policy.placement.region_rank(region).is_none())
        {
            let by = reason!(primary_in_region, holder);
            return Err(in_use("region", region, by));
        }
    }
    let declared: BTreeSet<_> = spec.instances.iter().map(|instance| &instance.name).collect();
    let missing = required_instances(role).into_iter().find(|name| !declared.contains(*name));
    missing.map_or(Ok(()), |instance| {
        let by = if role.holder.as_ref() == Some(instance) {
            reason!(is_primary)
        } else if role.is_sync_member(instance) {
            reason!(in_uncovered_set)
        } else {
            reason!(role_change_under_way)
        };
        Err(in_use("instance", instance.as_str(), by.to_owned()))
    })
}

/// Returns the instances that must not be removed from the declaration: the primary, the standbys
/// that may have acknowledged commits that a failover must find, and all instances while a fence is
/// open.
fn required_instances(role: &ServiceRole) -> BTreeSet<&InstanceName> {
    let members = role.ack_sets.iter().chain(&role.uncovered_sets).flat_map(|set| &set.members);
    let fenced = role.instances.keys().filter(|_| role.fence.is_some());
    role.holder.iter().chain(members).chain(fenced).collect()
}

/// Updates the role row for a new service declaration by removing the instances that are no longer
/// declared. Deletes the whole row if the service is no longer active-passive.
pub(in crate::state) fn apply_spec_change(tx: &mut Transaction<'_>, spec: &ServiceSpec) {
    if spec.topology != TopologyKind::ActivePassive {
        delete_role(tx, &spec.name);
        return;
    }
    if spec.policy.placement.hard_rpo_ms().is_none() {
        crate::state::extras::end_rpo_suspension(tx, &spec.name);
    }
    let Some(role) = tx.tables().roles().get(&spec.name) else { return };
    let mut role = ServiceRole::clone(role);
    let count = role.instances.len();
    role.instances.retain(|name, _| spec.instances.iter().any(|declared| declared.name == *name));
    if role.instances.len() != count {
        role.changed = tx.revision;
        tx.set_role(&spec.name, Some(role));
    }
}

/// Rejects the deletion of a service while a failover or switchover is in progress, or while its
/// primary has a lease.
pub(in crate::state) fn check_deletion(
    tx: &Transaction<'_>,
    name: &ServiceName,
) -> Result<(), Rejection> {
    let Some(role) = tx.tables().roles().get(name) else { return Ok(()) };
    if let Some(fence) = &role.fence {
        let by = reason!(kind_under_way, kind = fence.kind.name());
        return Err(in_use("service", name.as_str(), by));
    }
    match (&role.lease, &role.holder) {
        (Some(_), Some(holder)) => {
            let by = reason!(lease_held, holder);
            Err(in_use("service", name.as_str(), by))
        }
        _ => Ok(()),
    }
}

/// Deletes a service's role row, together with its operations, stored renewals and fencing
/// evidence.
pub(in crate::state) fn delete_role(tx: &mut Transaction<'_>, name: &ServiceName) {
    if !tx.tables().roles().contains_key(name) {
        return;
    }
    let ids: Vec<_> = tx.tables().role_operations_of(name).map(|(id, _)| id).collect();
    for id in ids {
        tx.set_operation(&(name.clone(), id), None);
    }
    if tx.tables().holders().contains_key(name) {
        tx.set_holder(name, None);
    }
    outstanding::clear_risks(tx, name);
    fencing_evidence::delete_row(tx, name);
    tx.set_role(name, None);
}
