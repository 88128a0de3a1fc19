//! The roles table: protocol.md D as `apply` judges it, from the log alone.
//!
//! A handler checks everything before it writes anything, and writes the role row once, at its end.
//! `tests/model/role_change/log.rs` is the checked model of these rules; what differs is said where it
//! does.
//!
//! # Map
//!
//! - [`row`] the rows; [`judge`] OUT, COMPLETE and FREE, `loss` the bound; `invariants` what must be
//!   true of the rows.
//! - `start` an agent comes up (B); `first` the first grant (G); [`plan`] a switchover before its
//!   fence; `fence` opening, cutting, taking over, fetching, closing; `receipt` what instances prove;
//!   `grant` the next epoch; `set` sync sets and `Covered`; `operation` promotion, phases, approvals,
//!   pause; `replace` a host that is lost; `last_copy` the way back from quarantine.
//! - [`question`] what people are asked, `vote` their answers; [`out`] the proofs by time and by a hook;
//!   `witnesses` those by the promises of a renewal.
//! - `former` the failover from a primary that a restored log has lost track of.
//! - `outside` a service that follows an outside primary, and its takeover; [`source`] its row.
//! - [`owed`] what a grant leaves open until its holder has covered its set.
//! - [`holder`] what the holder's last renewal said, and the policies it has not taken up.
//! - `life` what the rest of the state does to roles: sessions end, services change, a new life of
//!   the cluster begins.

pub mod aftermath;
pub(super) mod cutover;
pub(super) mod engines;
pub(super) mod fence;
mod first;
mod former;
mod frozen;
mod grant;
pub mod holder;
mod incomparable;
pub(super) mod invariants;
pub mod judge;
mod last_copy;
mod later;
pub(super) mod life;
mod loss;
mod operation;
pub mod out;
pub(super) mod outside;
pub mod owed;
mod paused;
pub mod plan;
pub mod question;
mod receipt;
mod redirect;
pub(crate) mod relays;
mod replace;
pub mod row;
mod set;
pub mod source;
mod start;
mod unprotected;
pub(super) mod vote;
mod witnesses;

use std::sync::Arc;

use self::question::Say;
use self::row::{Fence, Operation, ServiceRole};
use super::journal::Draft;
use super::service::{self, Service};
use crate::authz::{Principal, Role};
use crate::command::RoleCommand;
use crate::id::{Epoch, InstanceName, Revision, ServiceName};
use crate::limits::{MAX_NAME_BYTES, MAX_PHASES};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleRule};
use crate::role::{FenceKind, Phase, Proof};
use crate::spec::TopologyKind;
use crate::state::describe::{check_text, not_found};
use crate::state::legacy::sentences::at_level;
use crate::state::version::REGIONS_LEVEL;
use crate::state::{OperationKey, annex};

/// Runs a command of a role.
pub(super) fn run(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    command: RoleCommand,
) -> Result<Reply, Rejection> {
    match command {
        RoleCommand::AcceptStart { instance, start, level } => {
            start::accept(draft, name, &instance, &start, level)
        }
        RoleCommand::PlanToRegion { kind, region, seen, reason } => {
            check_text("region", &region, MAX_NAME_BYTES)?;
            let reply = plan::open(draft, name, kind, seen, reason)?;
            annex::aim_at(draft, name, region);
            Ok(reply)
        }
        RoleCommand::TakeOver { step } => outside::run(draft, name, *step),
        RoleCommand::GrantFirst { candidate } => incomparable::grant_first(draft, name, candidate),
        RoleCommand::FenceFormer { reason } => former::open(draft, name, reason),
        RoleCommand::OutwaitFormer { fence, standbys, waited_ms } => {
            former::outwait(draft, name, fence, (standbys, waited_ms))
        }
        RoleCommand::PlanSwitchover { to, seen, reason } => {
            plan::open(draft, name, FenceKind::Switchover { to }, seen, reason)
        }
        RoleCommand::CloseRoutes { operation } => plan::drain(draft, name, operation),
        RoleCommand::OpenFence { kind, seen, reason }
            if last_copy::is_asked_for(draft, name, &kind) =>
        {
            last_copy::open(draft, name, kind, seen, reason)
        }
        RoleCommand::OpenFence { kind, seen, reason }
            if redirect::is_asked_for(draft, name, &kind) =>
        {
            redirect::run(draft, name, kind, seen, &reason)
        }
        RoleCommand::OpenFence { kind, seen, reason } => {
            fence::open(draft, name, kind, seen, reason)
        }
        RoleCommand::CutStandbys { fence } => fence::cut(draft, name, fence),
        RoleCommand::TakeOverFence { fence, verdict, reason } => {
            fence::take_over(draft, name, fence, verdict, &reason)
        }
        RoleCommand::RecordReceipt { receipt, stopped } => {
            let role = draft.rows().roles().get(name);
            let is_doubted = role.is_some_and(|role| role.doubt_of(&receipt.instance).is_some());
            let is_end = receipt.proof >= Proof::Stopped && !is_doubted;
            let reply = receipt::record(draft, name, *receipt)?;
            if let Some(stopped) = stopped.filter(|_| is_end) {
                holder::stopped(draft, name, stopped);
            }
            Ok(reply)
        }
        RoleCommand::OrderFetch { fence, to, from } => fence::fetch(draft, name, fence, &to, from),
        RoleCommand::GrantRole { fence, candidate, loss, approval } => {
            grant::grant(draft, name, fence, grant::Bid { candidate, loss, approval })
        }
        RoleCommand::CloseFence { fence, reason } => fence::close(draft, name, fence, &reason),
        RoleCommand::ChangeSet { seen, members, k } => set::change(draft, name, seen, members, k),
        RoleCommand::ConfirmCovered { epoch, set } => set::covered(draft, name, epoch, set),
        RoleCommand::ChooseRelays { epoch, relays, reason } => {
            relays::choose(draft, name, epoch, relays, &reason)
        }
        RoleCommand::SkipTimeline { timeline } => grant::skip_timeline(draft, name, timeline),
        RoleCommand::RecordProtection { epoch, are_protected } => {
            unprotected::record(draft, name, epoch, are_protected)
        }
        RoleCommand::RecordHistory { epoch, history } => {
            engines::record_history(draft, name, epoch, history)
        }
        RoleCommand::RecordPromotion { epoch, timeline, switch } => {
            operation::promoted(draft, name, epoch, timeline, switch)
        }
        RoleCommand::AdvanceOperation { operation, phase } => {
            operation::advance(draft, name, operation, phase)
        }
        RoleCommand::AnswerApproval { approval, granted, reason }
            if draft.level() >= REGIONS_LEVEL =>
        {
            vote::cast(draft, name, approval, if granted { Say::Yes } else { Say::No }, reason)
        }
        RoleCommand::OpenApproval { fence, candidate, loss, without_out, question } => {
            let ask = operation::PlainQuestion { candidate, loss, without_out, question };
            operation::ask(draft, name, fence, ask)
        }
        RoleCommand::AnswerApproval { approval, granted, reason } => {
            operation::answer(draft, name, approval, granted, reason)
        }
        RoleCommand::SetPause { paused, reason } => operation::pause(draft, name, paused, reason),
        RoleCommand::ReplaceInstance { instance, reason } => {
            replace::replace(draft, name, &instance, &reason)
        }
        RoleCommand::PlanFailover { to, verdict, seen, reason } => {
            plan::open(draft, name, FenceKind::Failover { verdict, to: Some(to) }, seen, reason)
        }
        RoleCommand::AskPeople { operation, question } => {
            question::ask(draft, name, operation, *question)
        }
        RoleCommand::CastVote { approval, say, reason } => {
            vote::cast(draft, name, approval, say, reason)
        }
        RoleCommand::LapseHold { fence, last, limit_ms } => {
            out::lapse(draft, name, fence, last, limit_ms)
        }
        RoleCommand::BeginHook { fence, timeout_ms } => {
            out::begin_hook(draft, name, fence, timeout_ms)
        }
        RoleCommand::EndHook { call, is_off, detail } => {
            out::end_hook(draft, name, call, is_off, detail)
        }
        RoleCommand::AskFirst { to, holds, proofs, verdict, seen, reason, excess } => {
            let (plan, cause) = ((to, holds, proofs), (verdict, reason));
            match excess {
                Some(why) => frozen::ask_about_loss(draft, name, plan, why, cause, seen),
                None => frozen::ask_first(draft, name, plan, cause, seen),
            }
        }
        RoleCommand::HoldBack { freeze, to, verdict, seen, reason } => {
            frozen::hold_back(draft, name, (freeze, to), (verdict, reason), seen)
        }
    }
}

/// The service, if it can have a role and is not quarantined.
pub(in crate::state) fn active(
    draft: &Draft<'_>,
    name: &ServiceName,
) -> Result<Arc<Service>, Rejection> {
    let service = service::open(draft, name)?;
    if service.spec.topology == TopologyKind::ActivePassive {
        return Ok(service);
    }
    Err(Rejection::Invalid {
        field: "service".to_owned(),
        problem: reason!(is_active_active, service = name),
        fix: reason!(fix_needs_active_passive),
    })
}

/// The service and a copy of its role, to be written when all checks are done.
fn load(draft: &Draft<'_>, name: &ServiceName) -> Result<(Arc<Service>, ServiceRole), Rejection> {
    let service = active(draft, name)?;
    let Some(role) = draft.rows().roles().get(name) else {
        return Err(not_found("role of service", name.to_string()));
    };
    Ok((service, ServiceRole::clone(role)))
}

/// A role with a primary that may be replaced: the epoch is as the caller saw it, and no fence is
/// open.
pub(in crate::state) fn load_held(
    draft: &Draft<'_>,
    name: &ServiceName,
    seen: Epoch,
) -> Result<(Arc<Service>, ServiceRole, InstanceName), Rejection> {
    let (service, role) = load(draft, name)?;
    let Some(holder) = role.holder.clone() else {
        let why = match draft.rows().following(name) {
            Some(_) => reason!(needs_takeover, service = name),
            None => reason!(needs_first_grant, service = name),
        };
        return Err(rule(RoleRule::NotAdopted, why));
    };
    same_epoch(&role, seen)?;
    no_fence(&role)?;
    Ok((service, role, holder))
}

fn save(draft: &mut Draft<'_>, name: &ServiceName, mut role: ServiceRole) {
    role.changed = draft.revision;
    draft.set_role(name, Some(role));
}

/// The open role change, if it is this one.
fn this_fence(role: &ServiceRole, fence: Revision) -> Result<&Fence, Rejection> {
    match &role.fence {
        Some(open) if open.fence == fence => Ok(open),
        Some(open) => {
            Err(rule(RoleRule::FenceNotOpen, reason!(other_fence_open, open = open.fence, fence)))
        }
        None => Err(rule(RoleRule::FenceNotOpen, reason!(no_role_change))),
    }
}

fn no_fence(role: &ServiceRole) -> Result<(), Rejection> {
    match &role.fence {
        None => Ok(()),
        Some(fence) => {
            let (kind, since) = (fence.kind.name(), fence.fence);
            Err(rule(RoleRule::FenceOpen, reason!(under_way_since, kind, since)))
        }
    }
}

fn same_epoch(role: &ServiceRole, got: Epoch) -> Result<(), Rejection> {
    if role.epoch == got {
        return Ok(());
    }
    Err(Rejection::EpochStale { have: role.epoch, got })
}

/// Refuses a principal that speaks for an instance and is not its agent.
fn speaks_for(
    by: &Principal,
    service: &ServiceName,
    instance: &InstanceName,
) -> Result<(), Rejection> {
    let own = by.instance().is_some_and(|(s, i)| s == *service && i == *instance);
    if own {
        return Ok(());
    }
    Err(Rejection::Invalid {
        field: "instance".to_owned(),
        problem: reason!(not_agent_of_instance, by, service, instance),
        fix: reason!(fix_agent_certificate),
    })
}

/// Refuses all but the cluster itself.
pub(in crate::state) fn by_cluster(draft: &Draft<'_>) -> Result<(), Rejection> {
    if draft.by.role == Role::Node {
        return Ok(());
    }
    Err(rule(RoleRule::WrongPhase, reason!(not_the_cluster, by = draft.by)))
}

/// Refuses all but the holder's agent and the cluster itself.
fn holder_or_cluster(
    draft: &Draft<'_>,
    service: &ServiceName,
    role: &ServiceRole,
) -> Result<(), Rejection> {
    match &role.holder {
        Some(holder) if draft.by.role != Role::Node => speaks_for(draft.by, service, holder),
        Some(_) => Ok(()),
        None => {
            let why = at_level(draft.level(), reason!(never_granted));
            Err(rule(RoleRule::NotAdopted, why))
        }
    }
}

/// The row of an operation that exists, with a phase more in its history.
fn operation_in(
    draft: &Draft<'_>,
    key: &OperationKey,
    phase: Phase,
) -> Result<Operation, Rejection> {
    let Some(row) = draft.rows().operations().get(key) else {
        return Err(not_found("operation", format!("{}/{}", key.0, key.1)));
    };
    let mut row = Operation::clone(row);
    if row.history.len() >= MAX_PHASES && matches!(phase, Phase::Fence | Phase::Approval) {
        let what = reason!(limit_phases);
        return Err(Rejection::Quota { what, limit: MAX_PHASES as u64 });
    }
    enter(draft, &mut row, phase);
    Ok(row)
}

fn enter(draft: &Draft<'_>, row: &mut Operation, phase: Phase) {
    row.phase = phase;
    row.history.push((phase, draft.revision, draft.at));
}

fn rule(rule: RoleRule, why: Reason) -> Rejection {
    Rejection::RoleRule { rule, why }
}

fn at(service: &ServiceName, instance: &InstanceName) -> String {
    format!("{service}/{instance}")
}
