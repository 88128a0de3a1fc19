//! Opens, advances and aborts the fence with which every failover and switchover removes the old
//! primary.
//!
//! While a fence is open, the old primary cannot renew its lease or change its set of synchronous
//! standbys. In a failover, the primary is told to stop and the standbys are told to detach at
//! once. In a switchover, the primary first shuts down cleanly, and the standbys detach only
//! afterwards, so that they receive all of its WAL.
//!
//! A service has at most one open fence. The fence ends when a new primary is granted its role, or
//! when `CloseFence` aborts it. The rules are in section D of `docs/internals/protocol.md`.

use super::grant_checks::{FailoverEvidence, check_promotable};
use super::row::{Fence, RoleOperation, ServiceRole};
use super::{
    announcement, enter_phase, instance_path, load_role, load_with_primary, operation_with_phase,
    require_open_fence, rule_violation, save_role,
};
use crate::authz::AccessRole;
use crate::id::{Epoch, InstanceName, Revision, ServiceName};
use crate::limits::{MAX_NAME_BYTES, MAX_OPERATIONS_PER_SERVICE, MAX_TEXT_BYTES};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleChangeRule};
use crate::role::{DataLoss, DesiredRole, FenceAckKind, FenceKind, Position, RoleChangePhase};
use crate::spec::ServiceSpec;
use crate::state::describe::{check_reason_length, check_text_length};
use crate::state::journal::Transaction;
use crate::state::version::REGIONS_LEVEL;

/// Starts to fence the primary of epoch `seen` for a failover or switchover, and closes the write
/// route. The revision of this log entry becomes the id of the fence.
pub(in crate::state) fn open(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    kind: FenceKind,
    seen: Epoch,
    reason: Reason,
) -> Result<Reply, Rejection> {
    check_reason_length("reason", &reason, MAX_TEXT_BYTES)?;
    let (service, mut role, holder) = load_with_primary(tx, name, seen)?;
    let planned = kind.is_switchover();
    // If the role change was announced earlier, it keeps that operation id, whether an operator or
    // a coordinator proposes the fence.
    let announced = announcement::operation_to_continue(tx, name, &role, &kind)?;
    if announced.is_none() {
        require_not_paused(tx, &role)?;
    }
    check_kind(&service.spec, &role, &kind)?;
    // Under the route freshness rule (S8), a switchover that waits for routers may fence only after
    // the write route is closed. This is checked here because a verified promotion can reopen the
    // route while this command is in flight.
    let awaits_routers = service.spec.policy.await_routers.percent > 0;
    if planned && awaits_routers && role.routes_open && !is_rule_disabled(Mutant::RoutesFirst) {
        let why = reason!(routers_leave_first);
        return Err(rule_violation(RoleChangeRule::WrongPhase, why));
    }
    let fence = tx.revision;
    let superseded = match announced {
        Some(_) => None,
        None => finish_previous_operation(tx, name, &role),
    };
    let outcome = reason!(fenced, fence, kind = kind.name(), holder);
    let (key, mut row) = announced.unwrap_or_else(|| {
        let row = new_operation(tx, kind.clone(), Some(holder.clone()), reason.clone());
        ((name.clone(), fence), row)
    });
    enter_phase(tx, &mut row, RoleChangePhase::Fence);
    let operation = key.1;
    let receipts = std::collections::BTreeMap::new();
    role.fence = Some(Fence {
        fence,
        operation,
        kind,
        uncut: planned,
        taken_over: None,
        receipts,
        admits: None,
    });
    role.operation = Some(operation);
    role.routes_open = false;
    if planned {
        role.set_desired_role(&holder, DesiredRole::Resign { fence }, fence);
    } else {
        fence_all(&mut role, &holder, fence);
    }
    save_role(tx, name, role);
    if let Some((key, row)) = superseded {
        tx.set_operation(&key, Some(row));
    }
    tx.set_operation(&key, Some(row));
    prune_operations(tx, name);
    tx.audit("role.fenced", name.as_str(), &reason, &outcome);
    Ok(Reply::Done { revision: fence })
}

/// Builds the operation row for a new failover or switchover. Its phase history is empty, so the
/// caller must enter the first phase.
pub(super) fn new_operation(
    tx: &Transaction<'_>,
    kind: FenceKind,
    from: Option<InstanceName>,
    reason: Reason,
) -> RoleOperation {
    RoleOperation {
        kind,
        by: tx.principal.to_string(),
        reason,
        from,
        to: None,
        epoch: None,
        out: None,
        complete: None,
        loss: DataLoss::default(),
        phase: RoleChangePhase::Fence,
        history: Vec::new(),
        approval: None,
        logical_slots: None,
    }
}

/// Rejects an automatic role change while the service is paused for maintenance. Operators can
/// still request one. See the maintenance pause rule (E5).
pub(super) fn require_not_paused(
    tx: &Transaction<'_>,
    role: &ServiceRole,
) -> Result<(), Rejection> {
    match &role.paused {
        Some(pause) if tx.principal.role == AccessRole::Node => {
            let why = reason!(paused_by, by = pause.by, revision = pause.since, why = pause.reason);
            Err(rule_violation(RoleChangeRule::Paused, why))
        }
        _ => Ok(()),
    }
}

/// Validates a requested failover or switchover. If the request specifies a target, that instance
/// must be eligible and must not be the primary already.
pub(super) fn check_kind(
    spec: &ServiceSpec,
    role: &ServiceRole,
    kind: &FenceKind,
) -> Result<(), Rejection> {
    match kind {
        FenceKind::Failover { verdict, .. } => {
            check_text_length("verdict", verdict, MAX_NAME_BYTES)?
        }
        FenceKind::Switchover { .. } => {}
    }
    let Some(to) = kind.requested_candidate() else { return Ok(()) };
    if role.holder.as_ref() == Some(to) {
        return Err(rule_violation(
            RoleChangeRule::NotFree,
            reason!(primary_already, instance = to),
        ));
    }
    check_promotable(spec, role, to).map_err(|why| rule_violation(RoleChangeRule::NotFree, why))
}

/// Returns the service's previous operation moved to a final phase, because a new role change
/// supersedes it. Returns `None` if there is no unfinished operation.
pub(super) fn finish_previous_operation(
    tx: &Transaction<'_>,
    name: &ServiceName,
    role: &ServiceRole,
) -> Option<(crate::state::OperationKey, RoleOperation)> {
    let key = (name.clone(), role.operation?);
    let mut row = RoleOperation::clone(tx.tables().operations().get(&key)?);
    if row.phase.is_finished() {
        return None;
    }
    // An operation that never opened its fence has changed nothing, so it counts as aborted.
    let end =
        if row.phase.is_before_fence() { RoleChangePhase::GivenUp } else { RoleChangePhase::Done };
    enter_phase(tx, &mut row, end);
    Some((key, row))
}

pub(super) fn prune_operations(tx: &mut Transaction<'_>, name: &ServiceName) {
    let ids: Vec<_> = tx.tables().role_operations_of(name).map(|(id, _)| id).collect();
    let excess = ids.len().saturating_sub(MAX_OPERATIONS_PER_SERVICE);
    for id in ids.into_iter().take(excess) {
        tx.set_operation(&(name.clone(), id), None);
    }
}

/// Tells the primary to stop and all other instances to detach from it. Standbys detach in lease
/// mode too, because their fence acknowledgements report the final WAL positions by which the
/// candidate is chosen.
fn fence_all(role: &mut ServiceRole, holder: &InstanceName, fence: Revision) {
    let revision = fence;
    role.set_desired_role(holder, DesiredRole::Stop { fence }, revision);
    detach_standbys(role, holder, fence, revision);
}

fn detach_standbys(
    role: &mut ServiceRole,
    holder: &InstanceName,
    fence: Revision,
    revision: Revision,
) {
    for standby in role.other_instances(holder) {
        role.set_desired_role(&standby, DesiredRole::Detach { fence }, revision);
    }
}

/// Returns what the old primary has stated in its acknowledgement of the open fence, such as that
/// it stopped. Returns `None` if it has sent no acknowledgement.
fn primary_stop_proof(role: &ServiceRole) -> Option<FenceAckKind> {
    let receipts = &role.fence.as_ref()?.receipts;
    receipts.get(role.holder.as_ref()?).map(|receipt| receipt.proof)
}

/// Tells the standbys of a switchover to detach. The command is rejected until the old primary has
/// reported a clean shutdown, because the standbys could otherwise miss its last WAL.
pub(super) fn detach_after_shutdown(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    fence: Revision,
) -> Result<Reply, Rejection> {
    let (_, mut role) = load_role(tx, name)?;
    let open = require_open_fence(&role, fence)?;
    if !open.kind.is_switchover() {
        let why = reason!(standbys_detached_already);
        return Err(rule_violation(RoleChangeRule::WrongPhase, why));
    }
    if !open.uncut {
        return Ok(Reply::Unchanged { revision: role.changed });
    }
    let has_shut_down = primary_stop_proof(&role) == Some(FenceAckKind::Resigned)
        || is_rule_disabled(Mutant::CutAfterResign);
    let Some(holder) = role.holder.clone().filter(|_| has_shut_down) else {
        let why = reason!(not_resigned);
        return Err(rule_violation(RoleChangeRule::NotOut, why));
    };
    begin_detach(&mut role, &holder, tx.revision);
    save_role(tx, name, role);
    let outcome = reason!(standbys_detach, fence);
    tx.audit("role.cut", name.as_str(), reason!(holder_resigned, holder), &outcome);
    Ok(Reply::Done { revision: tx.revision })
}

/// Tells the standbys of a switchover to detach, without further checks. The caller must know that
/// the old primary has written all the WAL that they could need.
pub(super) fn begin_detach(role: &mut ServiceRole, holder: &InstanceName, revision: Revision) {
    let Some(open) = &mut role.fence else { return };
    open.uncut = false;
    let fence = open.fence;
    detach_standbys(role, holder, fence, revision);
}

/// Turns the open switchover into a failover with a new fence id. The old primary's report of a
/// clean shutdown stays valid. All other fence acknowledgements are discarded, and must be sent
/// again for the new fence.
pub(super) fn convert_to_failover(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    planned: Revision,
    verdict: String,
    reason: &Reason,
) -> Result<Reply, Rejection> {
    check_text_length("verdict", &verdict, MAX_NAME_BYTES)?;
    check_reason_length("reason", reason, MAX_TEXT_BYTES)?;
    let (_, mut role) = load_role(tx, name)?;
    let open = require_open_fence(&role, planned)?;
    if !open.kind.is_switchover() {
        let why = reason!(failover_already);
        return Err(rule_violation(RoleChangeRule::WrongPhase, why));
    }
    require_not_paused(tx, &role)?;
    let key = (name.clone(), open.operation);
    // An approval request for the switchover does not apply to the failover.
    let mut row = operation_with_phase(tx, &key, RoleChangePhase::Fence)?;
    row.approval = None;
    // The operator who turns the switchover into a failover becomes its requester. With
    // `two_person`, the distinct approvers rule (H1) then keeps that operator from approving it.
    if tx.feature_level() >= REGIONS_LEVEL && tx.principal.role != AccessRole::Node {
        row.by = tx.principal.to_string();
    }
    let fence = tx.revision;
    let outcome = reason!(failover_takes_over, verdict, fence);
    let Some(holder) = role.holder.clone() else {
        return Err(rule_violation(RoleChangeRule::FenceNotOpen, reason!(no_primary)));
    };
    if let Some(open) = &mut role.fence {
        open.receipts.retain(|_, receipt| receipt.proof == FenceAckKind::Resigned);
        open.taken_over = Some(planned);
        open.fence = fence;
        open.uncut = false;
        // If an operator asked for the failover, the switchover's target stays the requested
        // candidate. An automatic failover drops the target, so that it does not wait for one
        // particular instance.
        let is_operator = tx.principal.role != AccessRole::Node;
        let to = if is_operator { open.kind.requested_candidate().cloned() } else { None };
        open.kind = FenceKind::Failover { verdict, to };
    }
    fence_all(&mut role, &holder, fence);
    save_role(tx, name, role);
    tx.set_operation(&key, Some(row));
    tx.audit("role.taken_over", name.as_str(), reason, &outcome);
    Ok(Reply::Done { revision: fence })
}

/// Tells the standby `to` to fetch the WAL that it lacks from the standby `from`. Both must have
/// detached and reported their final WAL positions. The fetch is part of the open fence, so `to`
/// stays bound by its promise not to reconnect to the old primary.
pub(super) fn fetch(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    fence: Revision,
    to: &InstanceName,
    from: InstanceName,
) -> Result<Reply, Rejection> {
    let (_, mut role) = load_role(tx, name)?;
    let open = require_open_fence(&role, fence)?;
    let final_position_of = |who: &InstanceName| -> Result<Position, Rejection> {
        let receipt =
            open.receipts.get(who).filter(|receipt| receipt.proof == FenceAckKind::Recruited);
        receipt.and_then(|receipt| receipt.position).ok_or_else(|| {
            rule_violation(RoleChangeRule::NotFree, reason!(no_recruit, instance = who, fence))
        })
    };
    let own = final_position_of(to)?;
    let source = final_position_of(&from)?;
    if own.is_at_or_beyond(&source) {
        let why = reason!(not_ahead, from, to);
        return Err(rule_violation(RoleChangeRule::NotFree, why));
    }
    let revision = tx.revision;
    let outcome = reason!(fetch_ordered, from, position = source);
    role.set_desired_role(to, DesiredRole::Fetch { fence, from, upto: source }, revision);
    if tx.tables().roles().get(name).is_some_and(|was| **was == role) {
        return Ok(Reply::Unchanged { revision: role.changed });
    }
    save_role(tx, name, role);
    tx.audit("role.fetch", &instance_path(name, to), "", &outcome);
    Ok(Reply::Done { revision })
}

/// Aborts a failover or switchover that has not chosen a new primary yet, and lets the old primary
/// continue.
///
/// The abort is rejected once the old primary has reported that it stopped, or if its lease has
/// expired in lease mode or while it may commit without a standby. This includes an expiry with a
/// weak fencer or during a pause, although such an expiry is not a fencing proof. The old primary
/// can then return only through a new grant of the primary role.
pub(super) fn close(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    fence: Revision,
    reason: &Reason,
) -> Result<Reply, Rejection> {
    check_reason_length("reason", reason, MAX_TEXT_BYTES)?;
    let (service, mut role) = load_role(tx, name)?;
    if role.fence.is_none() && announcement::is_announced(tx, name, &role, fence) {
        return announcement::abort_announced(tx, name, role, reason);
    }
    let open = require_open_fence(&role, fence)?;
    // In an active-active pair, a primary that approvers have given up for lost must not resume. If
    // the service has no current primary, the abort resumes nothing, so the check is skipped.
    if role.holder.is_some() {
        crate::state::pair::check_fence_closable(tx.tables(), name)?;
    }
    if let Some(proof) = primary_stop_proof(&role) {
        let why = reason!(primary_has_ended, proof);
        return Err(rule_violation(RoleChangeRule::TooLate, why));
    }
    // A primary that is quarantined, or that the abort quarantines again, does not resume its role.
    // Its expired lease is therefore no reason to reject the abort.
    let stays_quarantined = |holder: &InstanceName| {
        let is_quarantined =
            role.instances.get(holder).is_some_and(|row| row.quarantined.is_some());
        role.is_provisionally_admitted(holder) || (role.admits_quarantined() && is_quarantined)
    };
    let has_lapsed =
        role.can_expiry_prove_fencing(service.spec.policy.mode) && role.lapsed.is_some();
    if has_lapsed && !role.holder.as_ref().is_some_and(stays_quarantined) {
        let why = reason!(primary_has_lapsed);
        return Err(rule_violation(RoleChangeRule::TooLate, why));
    }
    if let Some(holder) = &role.holder {
        let case = FailoverEvidence::from_tables(tx.tables(), name, &service.spec, &role, None);
        case.check_no_running_hook(holder)
            .map_err(|why| rule_violation(RoleChangeRule::TooLate, why))?;
    }
    let key = (name.clone(), open.operation);
    let row = operation_with_phase(tx, &key, RoleChangePhase::GivenUp)?;
    role.fence = None;
    if !is_rule_disabled(Mutant::AbortQuarantines) {
        role.quarantine_again(tx.revision);
    }
    assign_roles(&mut role, tx.revision);
    if role.holder.is_none() {
        await_first_grant(&mut role, tx.revision);
    }
    save_role(tx, name, role);
    tx.set_operation(&key, Some(row));
    tx.audit("role.closed", name.as_str(), reason, reason!(fence_aborted, fence));
    Ok(Reply::Done { revision: tx.revision })
}

/// Tells all instances to wait for a first primary to be chosen. This follows the abort of a fence
/// that had no current primary, as opened under the missing former primary rule (G1).
fn await_first_grant(role: &mut ServiceRole, revision: Revision) {
    role.uncovered_sets.clear();
    for instance in Vec::from_iter(role.instances.keys().cloned()) {
        role.set_desired_role(&instance, DesiredRole::Wait, revision);
    }
}

/// Tells the primary to serve writes, and all other instances to replicate from it. Does nothing if
/// the service has no primary.
pub(super) fn assign_roles(role: &mut ServiceRole, revision: Revision) {
    let Some(holder) = role.holder.clone() else { return };
    let set = role.desired_sync_set(revision);
    role.set_desired_role(&holder, DesiredRole::Lead { set }, revision);
    for standby in role.other_instances(&holder) {
        role.set_desired_role(&standby, DesiredRole::Follow { upstream: holder.clone() }, revision);
    }
}
