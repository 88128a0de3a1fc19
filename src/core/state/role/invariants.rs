//! Checks the invariants of a service's role row and its operations, independently of the command
//! handlers.
//!
//! The checks catch a handler bug that would, for example, lower an epoch, reuse a timeline, tell
//! two instances to be primary, or promote a candidate without proofs. Some compare the row before
//! and after a log entry, and the others examine only the current row.

use std::collections::BTreeSet;

use super::row::{Fence, InstanceRow, ServiceRole};
use crate::authz::{AccessRole, Principal};
use crate::id::{Epoch, InstanceName, ServiceName};
use crate::limits::MAX_OPERATIONS_PER_SERVICE;
use crate::reason;
use crate::role::{DesiredRole, RoleChangePhase, SyncSet};
use crate::spec::{ServiceSpec, TopologyKind};
use crate::state::invariants::{InvariantViolation, require};
use crate::state::tables::Tables;

/// Checks how one log entry has changed a role row. Epochs, timelines and start counters must never
/// decrease, and a new primary needs a new epoch with recorded proofs. See the monotonic epoch rule
/// (S3) and the proven promotion rule (S6).
pub(in crate::state) fn check_transition(
    tables: &Tables,
    name: &ServiceName,
    old: Option<&ServiceRole>,
    now: Epoch,
) -> Result<(), InvariantViolation> {
    let at = || format!("role of {name}");
    let (Some(old), Some(new)) = (old, tables.roles().get(name)) else { return Ok(()) };
    require(new.epoch >= old.epoch, reason!(broken_role_epoch_fell), at)?;
    let granted = new.epoch != old.epoch;
    require(!granted || new.epoch == now, reason!(broken_foreign_role_epoch), at)?;
    let moved = new.holder.is_some() && new.holder != old.holder;
    require(!moved || granted, reason!(broken_primary_without_epoch), at)?;
    require(new.timeline >= old.timeline, reason!(broken_timeline_freed), at)?;
    if granted {
        match &old.fence {
            Some(fence) => check_grant_proofs(tables, name, fence, new)?,
            None => require(old.holder.is_none(), reason!(broken_grant_without_fence), at)?,
        }
        let unused = new.timeline > old.newest_timeline();
        require(unused, reason!(broken_timeline_reused), at)?;
    }
    let same_life = new.epoch.incarnation == old.epoch.incarnation;
    for (instance, was) in &old.instances {
        let Some(row) = new.instances.get(instance) else { continue };
        let at = || format!("instance {name}/{instance}");
        let kept = row.disk == was.disk;
        require(!kept || row.boot >= was.boot, reason!(broken_start_counter_fell), at)?;
        require(
            !kept || row.promised_directive >= was.promised_directive,
            reason!(broken_pledge_forgotten),
            at,
        )?;
        let number = (row.directive.number(), was.directive.number());
        require(!same_life || number.0 >= number.1, reason!(broken_directive_fell), at)?;
    }
    Ok(())
}

/// Checks that the operation that chose a new primary has recorded both proofs: that the old
/// primary is fenced, and that the candidate has every acknowledged commit. See the proven
/// promotion rule (S6).
fn check_grant_proofs(
    tables: &Tables,
    name: &ServiceName,
    fence: &Fence,
    new: &ServiceRole,
) -> Result<(), InvariantViolation> {
    let at = || format!("operation {name}/{}", fence.operation);
    let row = tables.operations().get(&(name.clone(), fence.operation));
    let proven = row.is_some_and(|row| {
        row.phase == RoleChangePhase::Promote
            && row.epoch == Some(new.epoch)
            && row.to == new.holder
            && row.out.is_some()
            && row.complete.is_some()
    });
    require(proven, reason!(broken_grant_without_proofs), at)
}

/// Checks that a service's current role row is consistent with itself, the service declaration, the
/// sessions and the operations.
pub(in crate::state) fn check_role(
    tables: &Tables,
    name: &ServiceName,
) -> Result<(), InvariantViolation> {
    let at = || format!("role of {name}");
    let count = tables.role_operations_of(name).count();
    let held = tables.roles().get(name).is_some_and(|role| role.holder.is_some());
    require(
        held || !tables.outstanding().contains_key(name),
        reason!(broken_owed_without_holder),
        at,
    )?;
    let Some(role) = tables.roles().get(name) else {
        return require(count == 0, reason!(broken_operation_outlives_role), at);
    };
    require(count <= MAX_OPERATIONS_PER_SERVICE, reason!(broken_operation_count), at)?;
    let Some(service) = tables.services().get(name) else {
        return require(false, reason!(broken_role_outlives_service), at);
    };
    let spec = &service.spec;
    let active = spec.topology == TopologyKind::ActivePassive;
    require(active, reason!(broken_role_of_many_writers), at)?;
    let declared = |instance: &InstanceName| spec.instances.iter().any(|one| one.name == *instance);
    require(role.instances.keys().all(declared), reason!(broken_undeclared_instance), at)?;
    for (instance, row) in &role.instances {
        check_directive(name, role, instance, row)?;
    }
    let open = !role.routes_open || role.fence.is_none() && role.promoted.is_some();
    require(open, reason!(broken_route_without_primary), at)?;
    check_sync_sets(name, spec, role)?;
    check_lease(tables, name, role)?;
    match &role.fence {
        Some(fence) => check_open_fence(tables, name, role, fence),
        None => Ok(()),
    }
}

fn check_directive(
    name: &ServiceName,
    role: &ServiceRole,
    instance: &InstanceName,
    row: &InstanceRow,
) -> Result<(), InvariantViolation> {
    let at = || format!("instance {name}/{instance}");
    let order = &row.directive.order;
    let quarantined = row.quarantined.is_some();
    require(
        quarantined == (*order == DesiredRole::Quarantined),
        reason!(broken_quarantine_directive),
        at,
    )?;
    require(row.directive.epoch <= role.epoch, reason!(broken_future_directive), at)?;
    let leads = role.holder.as_ref() == Some(instance) && role.fence.is_none() && !quarantined;
    let is_directed_to_lead = matches!(order, DesiredRole::Lead { .. });
    require(leads == is_directed_to_lead, reason!(broken_lead_directive), at)?;
    let is_loose = role.fence.is_none() && role.is_provisionally_admitted(instance);
    require(!is_loose, reason!(broken_doubt_without_grant), at)?;
    let fence = role.fence.as_ref().map(|fence| fence.fence);
    let asked = order.fence_to_acknowledge();
    require(asked.is_none() || asked == fence, reason!(broken_directive_of_closed_fence), at)
}

fn check_sync_sets(
    name: &ServiceName,
    spec: &ServiceSpec,
    role: &ServiceRole,
) -> Result<(), InvariantViolation> {
    let at = || format!("role of {name}");
    let contained = role.ack_sets.iter().all(|set| role.uncovered_sets.contains(set));
    require(contained, reason!(broken_uncovered_sets), at)?;
    let has_set = role.set.as_ref().is_none_or(|set| role.ack_sets.contains(set));
    require(has_set, reason!(broken_present_set), at)?;
    require(role.set.is_some() || role.ack_sets.is_empty(), reason!(broken_ack_sets), at)?;
    require(
        role.ack_sets.iter().all(|set| set.epoch == role.epoch),
        reason!(broken_ack_set_epoch),
        at,
    )?;
    require(
        role.uncovered_sets.iter().all(|set| set.epoch <= role.epoch),
        reason!(broken_future_set),
        at,
    )?;
    let members: BTreeSet<_> = role.uncovered_sets.iter().flat_map(|set| &set.members).collect();
    let declared = |member: &&InstanceName| spec.instances.iter().any(|one| one.name == **member);
    require(members.iter().all(declared), reason!(broken_undeclared_member), at)?;
    let fits = |set: &SyncSet| {
        set.k as usize <= set.members.len() && (set.k > 0 || set.members.is_empty())
    };
    require(role.uncovered_sets.iter().all(fits), reason!(broken_set_size), at)?;
    let own = role
        .holder
        .as_ref()
        .is_some_and(|holder| role.ack_sets.iter().any(|set| set.members.contains(holder)));
    require(!own, reason!(broken_primary_in_own_set), at)
}

fn check_lease(
    tables: &Tables,
    name: &ServiceName,
    role: &ServiceRole,
) -> Result<(), InvariantViolation> {
    let at = || format!("role of {name}");
    let Some(holder) = &role.holder else {
        // Without a primary, a fence can be open only under the missing former primary rule (G1).
        // Such a fence always uses an epoch that is recorded as unused.
        let unused = tables.outs().get(name).and_then(|row| row.unused_epochs.as_ref());
        let is_unused = unused.is_some_and(|all| all.contains(&role.epoch));
        let has_rows = match role.fence {
            Some(_) => !is_unused,
            None => !role.uncovered_sets.is_empty(),
        };
        let empty = role.lease.is_none() && !has_rows;
        return require(empty, reason!(broken_rows_without_holder), at);
    };
    require(role.instances.contains_key(holder), reason!(broken_primary_never_started), at)?;
    let Some(lease) = &role.lease else { return Ok(()) };
    require(role.lapsed.is_none(), reason!(broken_lapsed_lease), at)?;
    let own = Principal::new(AccessRole::Agent, format!("{name}/{holder}"));
    let session = tables.sessions().get(&lease.session);
    let known = session.is_some_and(|row| row.grant >= lease.lease_revision && row.owner == own);
    require(known, reason!(broken_lease_session), at)?;
    let indexed = tables.service_leased_by(lease.session) == Some(name);
    require(indexed, reason!(broken_lease_of_two_roles), at)
}

fn check_open_fence(
    tables: &Tables,
    name: &ServiceName,
    role: &ServiceRole,
    fence: &Fence,
) -> Result<(), InvariantViolation> {
    let at = || format!("fence {} of {name}", fence.fence);
    let row = tables.operations().get(&(name.clone(), fence.operation));
    let open = row
        .is_some_and(|row| matches!(row.phase, RoleChangePhase::Fence | RoleChangePhase::Approval));
    require(open, reason!(broken_fence_without_operation), at)?;
    require(role.operation == Some(fence.operation), reason!(broken_fence_of_other_operation), at)?;
    let counts = fence.receipts.iter().all(|(instance, receipt)| {
        let row = role.instances.get(instance);
        row.is_some_and(|row| row.quarantined.is_none())
            && role.quarantine_admission(instance).is_none()
            && receipt.instance == *instance
            && (receipt.fence == fence.fence || Some(receipt.fence) == fence.taken_over)
    });
    require(counts, reason!(broken_receipt), at)
}
