//! What must be true of a role and its operations (protocol.md D), whatever the handlers do.

use std::collections::BTreeSet;

use super::row::{Fence, InstanceRow, ServiceRole};
use crate::authz::{Principal, Role};
use crate::id::{Epoch, InstanceName, ServiceName};
use crate::limits::MAX_OPERATIONS_PER_SERVICE;
use crate::reason;
use crate::role::{Order, Phase, SyncSet};
use crate::spec::{ServiceSpec, TopologyKind};
use crate::state::invariants::{Broken, must};
use crate::state::tables::Tables;

/// What an entry may make of a role: S3 and S6.
pub(in crate::state) fn change(
    tables: &Tables,
    name: &ServiceName,
    old: Option<&ServiceRole>,
    now: Epoch,
) -> Result<(), Broken> {
    let at = || format!("role of {name}");
    let (Some(old), Some(new)) = (old, tables.roles().get(name)) else { return Ok(()) };
    must(new.epoch >= old.epoch, reason!(broken_role_epoch_fell), at)?;
    let granted = new.epoch != old.epoch;
    must(!granted || new.epoch == now, reason!(broken_foreign_role_epoch), at)?;
    let moved = new.holder.is_some() && new.holder != old.holder;
    must(!moved || granted, reason!(broken_primary_without_epoch), at)?;
    must(new.timeline >= old.timeline, reason!(broken_timeline_freed), at)?;
    if granted {
        match &old.fence {
            Some(fence) => proven(tables, name, fence, new)?,
            None => must(old.holder.is_none(), reason!(broken_grant_without_fence), at)?,
        }
        let unused = new.timeline > old.newest_timeline();
        must(unused, reason!(broken_timeline_reused), at)?;
    }
    let same_life = new.epoch.incarnation == old.epoch.incarnation;
    for (instance, was) in &old.instances {
        let Some(row) = new.instances.get(instance) else { continue };
        let at = || format!("instance {name}/{instance}");
        let kept = row.disk == was.disk;
        must(!kept || row.boot >= was.boot, reason!(broken_start_counter_fell), at)?;
        must(!kept || row.pledged >= was.pledged, reason!(broken_pledge_forgotten), at)?;
        let number = (row.directive.number(), was.directive.number());
        must(!same_life || number.0 >= number.1, reason!(broken_directive_fell), at)?;
    }
    Ok(())
}

/// S6: a grant leaves its proofs in its operation.
fn proven(
    tables: &Tables,
    name: &ServiceName,
    fence: &Fence,
    new: &ServiceRole,
) -> Result<(), Broken> {
    let at = || format!("operation {name}/{}", fence.operation);
    let row = tables.operations().get(&(name.clone(), fence.operation));
    let proven = row.is_some_and(|row| {
        row.phase == Phase::Promote
            && row.epoch == Some(new.epoch)
            && row.to == new.holder
            && row.out.is_some()
            && row.complete.is_some()
    });
    must(proven, reason!(broken_grant_without_proofs), at)
}

/// What must be true of a role as it stands.
pub(in crate::state) fn role(tables: &Tables, name: &ServiceName) -> Result<(), Broken> {
    let at = || format!("role of {name}");
    let count = tables.operations_of(name).count();
    let held = tables.roles().get(name).is_some_and(|role| role.holder.is_some());
    must(held || !tables.owed().contains_key(name), reason!(broken_owed_without_holder), at)?;
    let Some(role) = tables.roles().get(name) else {
        return must(count == 0, reason!(broken_operation_outlives_role), at);
    };
    must(count <= MAX_OPERATIONS_PER_SERVICE, reason!(broken_operation_count), at)?;
    let Some(service) = tables.services().get(name) else {
        return must(false, reason!(broken_role_outlives_service), at);
    };
    let spec = &service.spec;
    let active = spec.topology == TopologyKind::ActivePassive;
    must(active, reason!(broken_role_of_many_writers), at)?;
    let declared = |instance: &InstanceName| spec.instances.iter().any(|one| one.name == *instance);
    must(role.instances.keys().all(declared), reason!(broken_undeclared_instance), at)?;
    for (instance, row) in &role.instances {
        directive(name, role, instance, row)?;
    }
    let open = !role.routes_open || role.fence.is_none() && role.promoted.is_some();
    must(open, reason!(broken_route_without_primary), at)?;
    sets(name, spec, role)?;
    lease(tables, name, role)?;
    match &role.fence {
        Some(fence) => fenced(tables, name, role, fence),
        None => Ok(()),
    }
}

fn directive(
    name: &ServiceName,
    role: &ServiceRole,
    instance: &InstanceName,
    row: &InstanceRow,
) -> Result<(), Broken> {
    let at = || format!("instance {name}/{instance}");
    let order = &row.directive.order;
    let quarantined = row.quarantined.is_some();
    must(quarantined == (*order == Order::Quarantined), reason!(broken_quarantine_directive), at)?;
    must(row.directive.epoch <= role.epoch, reason!(broken_future_directive), at)?;
    let leads = role.holder.as_ref() == Some(instance) && role.fence.is_none() && !quarantined;
    let told = matches!(order, Order::Lead { .. });
    must(leads == told, reason!(broken_lead_directive), at)?;
    let is_loose = role.fence.is_none() && role.is_on_trial(instance);
    must(!is_loose, reason!(broken_doubt_without_grant), at)?;
    let fence = role.fence.as_ref().map(|fence| fence.fence);
    let asked = order.fence();
    must(asked.is_none() || asked == fence, reason!(broken_directive_of_closed_fence), at)
}

fn sets(name: &ServiceName, spec: &ServiceSpec, role: &ServiceRole) -> Result<(), Broken> {
    let at = || format!("role of {name}");
    let contained = role.ack_sets.iter().all(|set| role.uncovered_sets.contains(set));
    must(contained, reason!(broken_uncovered_sets), at)?;
    let has_set = role.set.as_ref().is_none_or(|set| role.ack_sets.contains(set));
    must(has_set, reason!(broken_present_set), at)?;
    must(role.set.is_some() || role.ack_sets.is_empty(), reason!(broken_ack_sets), at)?;
    must(
        role.ack_sets.iter().all(|set| set.epoch == role.epoch),
        reason!(broken_ack_set_epoch),
        at,
    )?;
    must(
        role.uncovered_sets.iter().all(|set| set.epoch <= role.epoch),
        reason!(broken_future_set),
        at,
    )?;
    let members: BTreeSet<_> = role.uncovered_sets.iter().flat_map(|set| &set.members).collect();
    let declared = |member: &&InstanceName| spec.instances.iter().any(|one| one.name == **member);
    must(members.iter().all(declared), reason!(broken_undeclared_member), at)?;
    let fits = |set: &SyncSet| {
        set.k as usize <= set.members.len() && (set.k > 0 || set.members.is_empty())
    };
    must(role.uncovered_sets.iter().all(fits), reason!(broken_set_size), at)?;
    let own = role
        .holder
        .as_ref()
        .is_some_and(|holder| role.ack_sets.iter().any(|set| set.members.contains(holder)));
    must(!own, reason!(broken_primary_in_own_set), at)
}

fn lease(tables: &Tables, name: &ServiceName, role: &ServiceRole) -> Result<(), Broken> {
    let at = || format!("role of {name}");
    let Some(holder) = &role.holder else {
        // G1: the fence of a former primary has no holder.
        let unused = tables.outs().get(name).and_then(|row| row.unused_epochs.as_ref());
        let is_unused = unused.is_some_and(|all| all.contains(&role.epoch));
        let has_rows = match role.fence {
            Some(_) => !is_unused,
            None => !role.uncovered_sets.is_empty(),
        };
        let empty = role.lease.is_none() && !has_rows;
        return must(empty, reason!(broken_rows_without_holder), at);
    };
    must(role.instances.contains_key(holder), reason!(broken_primary_never_started), at)?;
    let Some(lease) = &role.lease else { return Ok(()) };
    must(role.lapsed.is_none(), reason!(broken_lapsed_lease), at)?;
    let own = Principal::new(Role::Agent, format!("{name}/{holder}"));
    let session = tables.sessions().get(&lease.session);
    let known = session.is_some_and(|row| row.grant >= lease.lease_revision && row.owner == own);
    must(known, reason!(broken_lease_session), at)?;
    let indexed = tables.lease_of(lease.session) == Some(name);
    must(indexed, reason!(broken_lease_of_two_roles), at)
}

fn fenced(
    tables: &Tables,
    name: &ServiceName,
    role: &ServiceRole,
    fence: &Fence,
) -> Result<(), Broken> {
    let at = || format!("fence {} of {name}", fence.fence);
    let row = tables.operations().get(&(name.clone(), fence.operation));
    let open = row.is_some_and(|row| matches!(row.phase, Phase::Fence | Phase::Approval));
    must(open, reason!(broken_fence_without_operation), at)?;
    must(role.operation == Some(fence.operation), reason!(broken_fence_of_other_operation), at)?;
    let counts = fence.receipts.iter().all(|(instance, receipt)| {
        let row = role.instances.get(instance);
        row.is_some_and(|row| row.quarantined.is_none())
            && role.doubt_of(instance).is_none()
            && receipt.instance == *instance
            && (receipt.fence == fence.fence || Some(receipt.fence) == fence.taken_over)
    });
    must(counts, reason!(broken_receipt), at)
}
