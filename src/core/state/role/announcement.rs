//! A switchover before its fence: announced by people, prepared by the primary.
//!
//! A fence ends the renewals of the primary. From there on its lease runs out, and its fencer ends
//! what has not stopped by then. A shutdown has to write out all that is dirty first, which can
//! take minutes.
//!
//! So the primary writes before the fence. From this entry on it knows that it is to checkpoint,
//! and it serves meanwhile. When it reports the checkpoint, the leader opens the fence. No safety
//! rests on that report: if it is false, or believed too early, the switchover is only slow.
//!
//! What is announced is a row of the log, so the next leader finds it. It can be given up at no
//! cost, because no order was given. A failover that comes before its fence ends it.
//!
//! A failover to another region is announced in the same way, and waits for people (H3).
//!
//! Where the policy says so, the routes are closed before the fence too, and routers get the time
//! to leave ([`Phase::Drain`]). A pool that holds its clients' queries meanwhile turns a planned
//! change into a delay. No new client is let in during that time, so this is not the default.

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
use crate::reply::{Rejection, Reply, RoleRule};
use crate::role::{FenceKind, RoleChangePhase};
use crate::state::describe::check_reason_length;
use crate::state::journal::Transaction;
use crate::state::version::REGIONS_LEVEL;
use crate::state::{OperationKey, ReplicatedState};

/// The switchover of this service that is announced and has no fence yet.
pub fn announced_switchover<'s>(
    state: &'s ReplicatedState,
    name: &ServiceName,
    role: &ServiceRole,
) -> Option<(Revision, &'s RoleOperation)> {
    let id = role.operation?;
    let row = state.operations().get(&(name.clone(), id))?;
    is_announced_switchover(row, role).then_some((id, row))
}

/// Whether `row`, the newest operation of `role`, is a switchover that has no fence yet.
pub fn is_announced_switchover(row: &RoleOperation, role: &ServiceRole) -> bool {
    role.fence.is_none() && row.phase.is_before_fence() && row.kind.is_planned()
}

/// The number of the operation that has no fence yet, of either kind.
pub fn announced_operation_id(
    state: &ReplicatedState,
    name: &ServiceName,
    role: &ServiceRole,
) -> Option<Revision> {
    announced_switchover(state, name, role)
        .or_else(|| announced_failover(state, name, role))
        .map(|(id, _)| id)
}

/// The command for a failover that a person asks for. One to another region is only announced (H3).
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

/// The failover of this service that is announced and has no fence yet (H3).
pub fn announced_failover<'s>(
    state: &'s ReplicatedState,
    name: &ServiceName,
    role: &ServiceRole,
) -> Option<(Revision, &'s RoleOperation)> {
    let id = role.operation?;
    let row = state.operations().get(&(name.clone(), id))?;
    row.is_announced_failover().then_some((id, row))
}

/// Whether the routes of `role` are closed until its fence, `row` being its newest operation.
pub fn is_drained(row: &RoleOperation, role: &ServiceRole) -> bool {
    is_announced_switchover(row, role) && row.phase == RoleChangePhase::Drain
}

/// The operation that has no fence yet, of either kind.
fn announced_operation(
    tx: &Transaction<'_>,
    name: &ServiceName,
    role: &ServiceRole,
) -> Option<(OperationKey, RoleOperation)> {
    let key = (name.clone(), role.operation?);
    let row = tx.tables().operations().get(&key)?;
    (role.fence.is_none() && row.phase.is_before_fence()).then(|| (key, RoleOperation::clone(row)))
}

pub(in crate::state) fn announce(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    kind: FenceKind,
    seen: Epoch,
    reason: Reason,
) -> Result<Reply, Rejection> {
    check_reason_length("reason", &reason, MAX_TEXT_BYTES)?;
    let (service, mut role, holder) = load_with_primary(tx, name, seen)?;
    let outcome = match (kind.is_planned(), announced_operation(tx, name, &role)) {
        (true, Some(((_, since), row))) => return Err(in_progress_rejection(since, &row)),
        (true, None) => {
            reason!(switchover_announced, holder)
        }
        // A failover ends whatever else was only announced.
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

/// The same in the name of `by`, who has asked for it earlier.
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
    let row = row.map(|it| RoleOperation { by: by.to_owned(), ..RoleOperation::clone(it) });
    tx.set_operation(&key, row);
    Ok(reply)
}

/// Takes the primary out of the routes, while it serves its open sessions. The leader then waits
/// for routers, but what they do proves nothing.
pub(super) fn close_routes(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    operation: Revision,
) -> Result<Reply, Rejection> {
    let (_, mut role) = load_role(tx, name)?;
    require_coordinator(tx)?;
    let found = announced_operation(tx, name, &role)
        .filter(|((_, id), row)| *id == operation && row.kind.is_planned());
    let Some((key, mut row)) = found else {
        let why = reason!(switchover_not_announced, operation);
        return Err(rule_violation(RoleRule::FenceNotOpen, why));
    };
    if row.phase == RoleChangePhase::Drain {
        return Ok(Reply::Unchanged { revision: role.changed });
    }
    if !role.routes_open {
        let why = reason!(primary_not_routed);
        return Err(rule_violation(RoleRule::WrongPhase, why));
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
    rule_violation(RoleRule::FenceOpen, reason!(under_way_since, kind = row.kind.name(), since))
}

/// The announced operation that this fence is for. Any other failover begins an operation of its own.
pub(super) fn operation_to_continue(
    tx: &Transaction<'_>,
    name: &ServiceName,
    role: &ServiceRole,
    kind: &FenceKind,
) -> Result<Option<(OperationKey, RoleOperation)>, Rejection> {
    let found = announced_operation(tx, name, role)
        .filter(|(_, row)| kind.is_planned() || row.kind == *kind);
    match found {
        Some(((_, since), row)) if row.kind != *kind || row.from != role.holder => {
            Err(in_progress_rejection(since, &row))
        }
        found => Ok(found),
    }
}

/// Whether the operation that is announced has this number.
pub(super) fn is_announced(
    tx: &Transaction<'_>,
    name: &ServiceName,
    role: &ServiceRole,
    operation: Revision,
) -> bool {
    announced_operation(tx, name, role).is_some_and(|((_, id), _)| id == operation)
}

/// No instance was told anything that has to be taken back; routers are sent to the primary again.
pub(super) fn abort_announced(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    mut role: ServiceRole,
    reason: &Reason,
) -> Result<Reply, Rejection> {
    let Some(operation) = role.operation else {
        return Err(rule_violation(RoleRule::FenceNotOpen, reason!(no_role_change)));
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
