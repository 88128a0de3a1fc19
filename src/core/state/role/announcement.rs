//! The phase of a switchover or failover in which it has been announced in the Raft log, but
//! fencing of the primary has not begun.
//!
//! Once fencing begins, the primary's lease renewals are refused, and its fencer kills PostgreSQL
//! when the lease expires. A clean shutdown must first write all dirty buffers, which can take
//! minutes. A switchover is therefore announced first: the primary runs a checkpoint while it still
//! serves clients, and the Raft leader starts fencing when the checkpoint is reported. Safety does
//! not depend on that report. If it is wrong or early, the switchover is only slower.
//!
//! The announcement is replicated, so it survives a change of Raft leader. Aborting it costs
//! nothing, because no instance has been told to change its role. A failover that starts in the
//! meantime ends it.
//!
//! A failover to another region is announced in the same way and then waits for approval, under the
//! cross-region approval rule (H3).
//!
//! If the policy requests it, the routes to the primary are also closed before fencing, and routers
//! get time to disconnect (`RoleChangePhase::Drain`). With a connection pooler that queues queries
//! meanwhile, clients see only a delay. This is not the default, because no new client is let in
//! during that time.

use super::row::{RoleOperation, ServiceRole};
use super::{
    enter_phase, fence, load_role, load_with_primary, operation_with_phase, require_coordinator,
    rule_violation, save_role,
};
use crate::command::{RoleCommand, StateCommand};
use crate::id::{Epoch, InstanceName, Revision, ServiceName};
use crate::limits::MAX_TEXT_BYTES;
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleChangeRule};
use crate::role::{FenceKind, RoleChangePhase};
use crate::state::describe::check_reason_length;
use crate::state::journal::Transaction;
use crate::state::version::REGIONS_LEVEL;
use crate::state::{OperationKey, ReplicatedState};

/// Returns the id and record of the service's announced switchover, if fencing has not begun yet.
pub fn announced_switchover<'s>(
    state: &'s ReplicatedState,
    name: &ServiceName,
    role: &ServiceRole,
) -> Option<(Revision, &'s RoleOperation)> {
    let id = role.operation?;
    let row = state.operations().get(&(name.clone(), id))?;
    is_announced_switchover(row, role).then_some((id, row))
}

/// Returns true if `row`, the service's newest operation, is a switchover whose fencing has not
/// begun.
pub fn is_announced_switchover(row: &RoleOperation, role: &ServiceRole) -> bool {
    role.fence.is_none() && row.phase.is_before_fence() && row.kind.is_switchover()
}

/// Returns the id of the announced switchover or failover, if fencing has not begun yet.
pub fn announced_operation_id(
    state: &ReplicatedState,
    name: &ServiceName,
    role: &ServiceRole,
) -> Option<Revision> {
    announced_switchover(state, name, role)
        .or_else(|| announced_failover(state, name, role))
        .map(|(id, _)| id)
}

/// Builds the command for a failover that an operator requested.
///
/// Normally the command starts fencing at once. A failover to another region is only announced,
/// because the cross-region approval rule (H3) puts the approval before the fence.
pub fn failover_command(
    state: &ReplicatedState,
    service: ServiceName,
    (verdict, to): (String, Option<InstanceName>),
    seen: Epoch,
    reason: Reason,
) -> StateCommand {
    let is_cross_region = |to: &InstanceName| {
        let holder = state.roles().get(&service)?.holder.as_ref()?;
        Some(!state.services().get(&service)?.spec.is_same_region(holder, to))
    };
    let asks_first =
        state.feature_level() >= REGIONS_LEVEL && !state.is_down_to_last_copy(&service);
    match to {
        Some(to) if asks_first && is_cross_region(&to) == Some(true) => {
            StateCommand::Role(service, RoleCommand::PlanFailover { to, verdict, seen, reason })
        }
        to => StateCommand::Role(
            service,
            RoleCommand::OpenFence { kind: FenceKind::Failover { verdict, to }, seen, reason },
        ),
    }
}

/// Returns the id and record of the service's announced failover, if fencing has not begun yet.
/// Such a failover may be waiting for approval.
pub fn announced_failover<'s>(
    state: &'s ReplicatedState,
    name: &ServiceName,
    role: &ServiceRole,
) -> Option<(Revision, &'s RoleOperation)> {
    let id = role.operation?;
    let row = state.operations().get(&(name.clone(), id))?;
    row.is_announced_failover().then_some((id, row))
}

/// Returns true if `row`, the service's newest operation, is a switchover that has closed the
/// routes to the primary and has not begun fencing.
pub fn is_switchover_drained(row: &RoleOperation, role: &ServiceRole) -> bool {
    is_announced_switchover(row, role) && row.phase == RoleChangePhase::Drain
}

/// Returns the key and a copy of the announced switchover or failover, if fencing has not begun
/// yet.
fn announced_operation(
    tx: &Transaction<'_>,
    name: &ServiceName,
    role: &ServiceRole,
) -> Option<(OperationKey, RoleOperation)> {
    let key = (name.clone(), role.operation?);
    let row = tx.tables().operations().get(&key)?;
    (role.fence.is_none() && row.phase.is_before_fence()).then(|| (key, RoleOperation::clone(row)))
}

/// Announces a switchover or failover without fencing the primary. A switchover is rejected while
/// another operation is announced.
pub(in crate::state) fn announce(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    kind: FenceKind,
    seen: Epoch,
    reason: Reason,
) -> Result<Reply, Rejection> {
    check_reason_length("reason", &reason, MAX_TEXT_BYTES)?;
    let (service, mut role, holder) = load_with_primary(tx, name, seen)?;
    let outcome = match (kind.is_switchover(), announced_operation(tx, name, &role)) {
        (true, Some(((_, since), row))) => return Err(in_progress_rejection(since, &row)),
        (true, None) => {
            reason!(switchover_announced, holder)
        }
        // A failover supersedes any operation that has only been announced.
        (false, _) => {
            fence::require_not_paused(tx, &role)?;
            reason!(failover_announced, holder)
        }
    };
    fence::check_kind(&service.spec, &role, &kind)?;
    let key = (name.clone(), tx.revision);
    let end_of_last = fence::finish_previous_operation(tx, name, &role);
    let mut row = fence::new_operation(tx, kind, Some(holder.clone()), reason.clone());
    enter_phase(tx, &mut row, RoleChangePhase::Prepare);
    role.operation = Some(tx.revision);
    save_role(tx, name, role);
    if let Some((key, row)) = end_of_last {
        tx.set_operation(&key, Some(row));
    }
    tx.set_operation(&key, Some(row));
    fence::prune_operations(tx, name);
    tx.audit("role.planned", name.as_str(), &reason, &outcome);
    Ok(Reply::Done { revision: tx.revision })
}

/// Announces a switchover or failover like `announce`, but records `by`, who requested it earlier,
/// as the requester.
pub(in crate::state) fn announce_on_behalf_of(
    tx: &mut Transaction<'_>,
    by: &str,
    name: &ServiceName,
    kind: FenceKind,
    seen: Epoch,
    reason: Reason,
) -> Result<Reply, Rejection> {
    let reply = announce(tx, name, kind, seen, reason)?;
    let key = (name.clone(), tx.revision);
    let row = tx.tables().operations().get(&key);
    let row = row.map(|stored| RoleOperation { by: by.to_owned(), ..RoleOperation::clone(stored) });
    tx.set_operation(&key, row);
    Ok(reply)
}

/// Closes the routes to the primary ahead of a switchover, while the primary keeps serving its open
/// sessions. The Raft leader then waits for routers to disconnect, but no safety proof depends on
/// them.
pub(super) fn close_routes(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    operation: Revision,
) -> Result<Reply, Rejection> {
    let (_, mut role) = load_role(tx, name)?;
    require_coordinator(tx)?;
    let found = announced_operation(tx, name, &role)
        .filter(|((_, id), row)| *id == operation && row.kind.is_switchover());
    let Some((key, mut row)) = found else {
        let why = reason!(switchover_not_announced, operation);
        return Err(rule_violation(RoleChangeRule::FenceNotOpen, why));
    };
    if row.phase == RoleChangePhase::Drain {
        return Ok(Reply::Unchanged { revision: role.changed });
    }
    if !role.routes_open {
        let why = reason!(primary_not_routed);
        return Err(rule_violation(RoleChangeRule::WrongPhase, why));
    }
    role.routes_open = false;
    enter_phase(tx, &mut row, RoleChangePhase::Drain);
    save_role(tx, name, role);
    tx.set_operation(&key, Some(row));
    let outcome = reason!(routes_closed, operation);
    tx.audit("role.drained", name.as_str(), "", &outcome);
    Ok(Reply::Done { revision: tx.revision })
}

fn in_progress_rejection(since: Revision, row: &RoleOperation) -> Rejection {
    rule_violation(
        RoleChangeRule::FenceOpen,
        reason!(under_way_since, kind = row.kind.name(), since),
    )
}

/// Returns the announced operation that a new fence of this `kind` continues, or `None` if the
/// fence starts its own operation.
///
/// # Errors
/// Rejects a switchover that differs from the announced operation, and a fence whose operation was
/// announced for another primary.
pub(super) fn operation_to_continue(
    tx: &Transaction<'_>,
    name: &ServiceName,
    role: &ServiceRole,
    kind: &FenceKind,
) -> Result<Option<(OperationKey, RoleOperation)>, Rejection> {
    let found = announced_operation(tx, name, role)
        .filter(|(_, row)| kind.is_switchover() || row.kind == *kind);
    match found {
        Some(((_, since), row)) if row.kind != *kind || row.from != role.holder => {
            Err(in_progress_rejection(since, &row))
        }
        found => Ok(found),
    }
}

/// Returns true if `operation` is the id of the switchover or failover that is announced and not
/// yet fencing.
pub(super) fn is_announced(
    tx: &Transaction<'_>,
    name: &ServiceName,
    role: &ServiceRole,
    operation: Revision,
) -> bool {
    announced_operation(tx, name, role).is_some_and(|((_, id), _)| id == operation)
}

/// Aborts an announced operation before fencing begins. No instance has been told to change its
/// role, so only the routes to the primary may need to be reopened.
pub(super) fn abort_announced(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    mut role: ServiceRole,
    reason: &Reason,
) -> Result<Reply, Rejection> {
    let Some(operation) = role.operation else {
        return Err(rule_violation(RoleChangeRule::FenceNotOpen, reason!(no_role_change)));
    };
    let key = (name.clone(), operation);
    let was = tx.tables().operations().get(&key).map(|row| row.phase);
    let mut row = operation_with_phase(tx, &key, RoleChangePhase::GivenUp)?;
    if let Some(terms) = row.approval.as_mut().and_then(|asked| asked.terms.as_mut()) {
        reason.clone_into(&mut terms.withdrawn);
    }
    if was == Some(RoleChangePhase::Drain) {
        role.routes_open = role.promoted.is_some();
    }
    save_role(tx, name, role);
    tx.set_operation(&key, Some(row));
    let outcome = reason!(aborted_before_fence, operation);
    tx.audit("role.closed", name.as_str(), reason, &outcome);
    Ok(Reply::Done { revision: tx.revision })
}
