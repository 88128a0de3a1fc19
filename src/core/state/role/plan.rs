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

use super::row::{Operation, ServiceRole};
use super::{by_cluster, enter, fence, load, load_held, operation_in, rule, save};
use crate::command::{Command, RoleCommand};
use crate::id::{Epoch, InstanceName, Revision, ServiceName};
use crate::limits::MAX_TEXT_BYTES;
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleRule};
use crate::role::{FenceKind, Phase};
use crate::state::describe::check_reason;
use crate::state::journal::Draft;
use crate::state::version::REGIONS_LEVEL;
use crate::state::{OperationKey, State};

/// The switchover of this service that is announced and has no fence yet.
pub fn of<'s>(
    state: &'s State,
    name: &ServiceName,
    role: &ServiceRole,
) -> Option<(Revision, &'s Operation)> {
    let id = role.operation?;
    let row = state.operations().get(&(name.clone(), id))?;
    is_prepared(row, role).then_some((id, row))
}

/// Whether `row`, the newest operation of `role`, is a switchover that has no fence yet.
pub fn is_prepared(row: &Operation, role: &ServiceRole) -> bool {
    role.fence.is_none() && row.phase.is_before_fence() && row.kind.is_planned()
}

/// The number of the operation that has no fence yet, of either kind.
pub fn unfenced(state: &State, name: &ServiceName, role: &ServiceRole) -> Option<Revision> {
    of(state, name, role).or_else(|| failover_of(state, name, role)).map(|(id, _)| id)
}

/// The command for a failover that a person asks for. One to another region is only announced (H3).
pub fn failover(
    state: &State,
    service: ServiceName,
    (verdict, to): (String, Option<InstanceName>),
    seen: Epoch,
    reason: Reason,
) -> Command {
    let is_abroad = |to: &InstanceName| {
        let holder = state.roles().get(&service)?.holder.as_ref()?;
        Some(!state.services().get(&service)?.spec.is_near(holder, to))
    };
    let asks_first = state.level() >= REGIONS_LEVEL && !state.is_down_to_last_copy(&service);
    match to {
        Some(to) if asks_first && is_abroad(&to) == Some(true) => {
            Command::Role(service, RoleCommand::PlanFailover { to, verdict, seen, reason })
        }
        to => Command::Role(
            service,
            RoleCommand::OpenFence { kind: FenceKind::Failover { verdict, to }, seen, reason },
        ),
    }
}

/// The failover of this service that is announced and has no fence yet (H3).
pub fn failover_of<'s>(
    state: &'s State,
    name: &ServiceName,
    role: &ServiceRole,
) -> Option<(Revision, &'s Operation)> {
    let id = role.operation?;
    let row = state.operations().get(&(name.clone(), id))?;
    row.is_announced_failover().then_some((id, row))
}

/// Whether the routes of `role` are closed until its fence, `row` being its newest operation.
pub fn is_drained(row: &Operation, role: &ServiceRole) -> bool {
    is_prepared(row, role) && row.phase == Phase::Drain
}

/// The operation that has no fence yet, of either kind.
fn prepared(
    draft: &Draft<'_>,
    name: &ServiceName,
    role: &ServiceRole,
) -> Option<(OperationKey, Operation)> {
    let key = (name.clone(), role.operation?);
    let row = draft.rows().operations().get(&key)?;
    (role.fence.is_none() && row.phase.is_before_fence()).then(|| (key, Operation::clone(row)))
}

pub(in crate::state) fn open(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    kind: FenceKind,
    seen: Epoch,
    reason: Reason,
) -> Result<Reply, Rejection> {
    check_reason("reason", &reason, MAX_TEXT_BYTES)?;
    let (service, mut role, holder) = load_held(draft, name, seen)?;
    let outcome = match (kind.is_planned(), prepared(draft, name, &role)) {
        (true, Some(((_, since), row))) => return Err(under_way(since, &row)),
        (true, None) => {
            reason!(switchover_announced, holder)
        }
        // A failover ends whatever else was only announced.
        (false, _) => {
            fence::not_paused(draft, &role)?;
            reason!(failover_announced, holder)
        }
    };
    fence::check_kind(&service.spec, &role, &kind)?;
    let key = (name.clone(), draft.revision);
    let end_of_last = fence::end_of_last(draft, name, &role);
    let mut row = fence::new_operation(draft, kind, Some(holder.clone()), reason.clone());
    enter(draft, &mut row, Phase::Prepare);
    role.operation = Some(draft.revision);
    save(draft, name, role);
    if let Some((key, row)) = end_of_last {
        draft.set_operation(&key, Some(row));
    }
    draft.set_operation(&key, Some(row));
    fence::forget_oldest(draft, name);
    draft.note("role.planned", name.as_str(), &reason, &outcome);
    Ok(Reply::Done { revision: draft.revision })
}

/// The same in the name of `by`, who has asked for it earlier.
pub(in crate::state) fn open_for(
    draft: &mut Draft<'_>,
    by: &str,
    name: &ServiceName,
    kind: FenceKind,
    seen: Epoch,
    reason: Reason,
) -> Result<Reply, Rejection> {
    let reply = open(draft, name, kind, seen, reason)?;
    let key = (name.clone(), draft.revision);
    let row = draft.rows().operations().get(&key);
    let row = row.map(|it| Operation { by: by.to_owned(), ..Operation::clone(it) });
    draft.set_operation(&key, row);
    Ok(reply)
}

/// Takes the primary out of the routes, while it serves its open sessions. The leader then waits
/// for routers, but what they do proves nothing.
pub(super) fn drain(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    operation: Revision,
) -> Result<Reply, Rejection> {
    let (_, mut role) = load(draft, name)?;
    by_cluster(draft)?;
    let found = prepared(draft, name, &role)
        .filter(|((_, id), row)| *id == operation && row.kind.is_planned());
    let Some((key, mut row)) = found else {
        let why = reason!(switchover_not_announced, operation);
        return Err(rule(RoleRule::FenceNotOpen, why));
    };
    if row.phase == Phase::Drain {
        return Ok(Reply::Unchanged { revision: role.changed });
    }
    if !role.routes_open {
        let why = reason!(primary_not_routed);
        return Err(rule(RoleRule::WrongPhase, why));
    }
    role.routes_open = false;
    enter(draft, &mut row, Phase::Drain);
    save(draft, name, role);
    draft.set_operation(&key, Some(row));
    let outcome = reason!(routes_closed, operation);
    draft.note("role.drained", name.as_str(), "", &outcome);
    Ok(Reply::Done { revision: draft.revision })
}

fn under_way(since: Revision, row: &Operation) -> Rejection {
    rule(RoleRule::FenceOpen, reason!(under_way_since, kind = row.kind.name(), since))
}

/// The announced operation that this fence is for. Any other failover begins an operation of its own.
pub(super) fn to_go_on(
    draft: &Draft<'_>,
    name: &ServiceName,
    role: &ServiceRole,
    kind: &FenceKind,
) -> Result<Option<(OperationKey, Operation)>, Rejection> {
    let found =
        prepared(draft, name, role).filter(|(_, row)| kind.is_planned() || row.kind == *kind);
    match found {
        Some(((_, since), row)) if row.kind != *kind || row.from != role.holder => {
            Err(under_way(since, &row))
        }
        found => Ok(found),
    }
}

/// Whether the operation that is announced has this number.
pub(super) fn is_this(
    draft: &Draft<'_>,
    name: &ServiceName,
    role: &ServiceRole,
    operation: Revision,
) -> bool {
    prepared(draft, name, role).is_some_and(|((_, id), _)| id == operation)
}

/// No instance was told anything that has to be taken back; routers are sent to the primary again.
pub(super) fn give_up(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    mut role: ServiceRole,
    reason: &Reason,
) -> Result<Reply, Rejection> {
    let Some(operation) = role.operation else {
        return Err(rule(RoleRule::FenceNotOpen, reason!(no_role_change)));
    };
    let key = (name.clone(), operation);
    let was = draft.rows().operations().get(&key).map(|row| row.phase);
    let mut row = operation_in(draft, &key, Phase::GivenUp)?;
    if let Some(terms) = row.approval.as_mut().and_then(|asked| asked.terms.as_mut()) {
        reason.clone_into(&mut terms.withdrawn);
    }
    if was == Some(Phase::Drain) {
        role.routes_open = role.promoted.is_some();
    }
    save(draft, name, role);
    draft.set_operation(&key, Some(row));
    let outcome = reason!(aborted_before_fence, operation);
    draft.note("role.closed", name.as_str(), reason, &outcome);
    Ok(Reply::Done { revision: draft.revision })
}
