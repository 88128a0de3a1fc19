//! The part of the replicated state machine that decides which instance of a service is the
//! primary.
//!
//! A failover or switchover has three steps. First, a log entry opens a *fence*: from then on the
//! old primary cannot renew its lease, and is told to stop. Second, instances send *fence
//! acknowledgements*, which are durable statements that they have stopped or have detached from the
//! old primary. Third, a *grant* makes a candidate the primary under a new epoch. The grant is
//! rejected unless the Raft log proves that the old primary is fenced, that the candidate has every
//! acknowledged commit, and that the candidate is eligible. The loss bound or an approval can
//! excuse missing commits, and an approval can replace the fencing proof.
//!
//! Handlers read only replicated state, so every coordinator reaches the same result. A handler
//! does all its checks before its first write, so that a rejected command changes nothing. The
//! rules are in section D of `docs/internals/protocol.md`. They are model-checked in
//! `tests/model/role_change/log.rs`, and differences from that model are noted where they occur.
//!
//! # Map
//!
//! - Stored state: `row` defines the rows, `holder` keeps the primary's last lease renewal, and
//!   `invariants` checks the rows. `operation_status` interprets the record of a role change.
//! - Proofs: `grant_checks` has the three conditions of a grant. `collect_evidence` gathers their
//!   input, and `missing_proof` explains a refusal. `loss` computes the possible data loss.
//!   `fencing_evidence` proves fencing by a timeout or a fence hook, and `witnesses` by the
//!   promises in a lease renewal.
//! - Startup: `agent_start` validates the start of an agent, and `first_grant` validates the first
//!   primary.
//! - Role changes: `announcement` prepares a role change, `fence` opens, advances and aborts a
//!   fence, `receipt` records fence acknowledgements, and `grant` starts the next epoch.
//!   `operation` records the promotion, the later phases and pauses.
//! - Replication: `sync_set` changes the set of synchronous standbys. `outstanding` tracks what
//!   stays at risk until a new primary has replicated its data to the new set.
//! - Approvals: `approval_request` creates approval requests, and `vote` records the answers.
//! - Recovery: `replace_host` handles a lost host. `last_copy` promotes quarantined data, and
//!   `untrusted_data` keeps that data out of the proofs. `former_primary` fails over from a primary
//!   that a restored Raft log has lost track of.
//! - External primaries: `external_primary` follows and takes over a primary that Regent does not
//!   manage, and `external_source` defines its row.
//! - `lifecycle` updates roles when a session ends, a service changes, or a new cluster incarnation
//!   begins.

pub mod aftermath;
mod agent_start;
pub mod announcement;
pub mod approval_request;
mod collect_evidence;
pub(super) mod cutover;
mod deferred_failover;
pub(super) mod engines;
pub(super) mod external_primary;
pub mod external_source;
pub(super) mod fence;
pub mod fencing_evidence;
mod first_grant;
mod former_primary;
mod grant;
pub mod grant_checks;
pub mod holder;
mod incomparable;
pub(super) mod invariants;
mod last_copy;
mod later_primary;
pub(super) mod lifecycle;
mod loss;
mod missing_proof;
mod operation;
mod operation_status;
pub mod outstanding;
mod paused;
mod receipt;
mod redirect;
pub(crate) mod relays;
mod replace_host;
pub mod row;
mod sync_set;
mod unprotected;
mod untrusted_data;
pub(super) mod vote;
mod witnesses;

use std::sync::Arc;

use self::approval_request::VoteChoice;
use self::row::{Fence, RoleOperation, ServiceRole};
use super::journal::Transaction;
use super::service::{self, DeclaredService};
use crate::authz::{AccessRole, Principal};
use crate::command::RoleCommand;
use crate::id::{Epoch, InstanceName, Revision, ServiceName};
use crate::limits::{MAX_NAME_BYTES, MAX_OPERATION_PHASES};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleChangeRule};
use crate::role::{FenceAckKind, FenceKind, RoleChangePhase};
use crate::spec::TopologyKind;
use crate::state::describe::{check_text_length, not_found};
use crate::state::legacy::sentences::reason_at_level;
use crate::state::version::REGIONS_LEVEL;
use crate::state::{OperationKey, extras};

/// Applies a `RoleCommand` to the service `name` by dispatching it to its handler.
pub(super) fn run(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    command: RoleCommand,
) -> Result<Reply, Rejection> {
    match command {
        RoleCommand::AcceptStart { instance, start, level } => {
            agent_start::accept_start(tx, name, &instance, &start, level)
        }
        RoleCommand::PlanToRegion { kind, region, seen, reason } => {
            check_text_length("region", &region, MAX_NAME_BYTES)?;
            let reply = announcement::announce(tx, name, kind, seen, reason)?;
            extras::set_target_region(tx, name, region);
            Ok(reply)
        }
        RoleCommand::TakeOver { step } => external_primary::apply_takeover_step(tx, name, *step),
        RoleCommand::GrantFirst { candidate } => incomparable::grant_first(tx, name, candidate),
        RoleCommand::FenceFormer { reason } => former_primary::open(tx, name, reason),
        RoleCommand::OutwaitFormer { fence, standbys, waited_ms } => {
            former_primary::record_wait(tx, name, fence, (standbys, waited_ms))
        }
        RoleCommand::PlanSwitchover { to, seen, reason } => {
            announcement::announce(tx, name, FenceKind::Switchover { to }, seen, reason)
        }
        RoleCommand::CloseRoutes { operation } => announcement::close_routes(tx, name, operation),
        RoleCommand::OpenFence { kind, seen, reason } if last_copy::applies_to(tx, name, &kind) => {
            last_copy::open(tx, name, kind, seen, reason)
        }
        RoleCommand::OpenFence { kind, seen, reason } if redirect::is_redirect(tx, name, &kind) => {
            redirect::redirect_failover(tx, name, kind, seen, &reason)
        }
        RoleCommand::OpenFence { kind, seen, reason } => fence::open(tx, name, kind, seen, reason),
        RoleCommand::CutStandbys { fence } => fence::detach_after_shutdown(tx, name, fence),
        RoleCommand::TakeOverFence { fence, verdict, reason } => {
            fence::convert_to_failover(tx, name, fence, verdict, &reason)
        }
        RoleCommand::RecordReceipt { receipt, stopped } => {
            let role = tx.tables().roles().get(name);
            let is_doubted =
                role.is_some_and(|role| role.quarantine_admission(&receipt.instance).is_some());
            let is_end = receipt.proof >= FenceAckKind::Stopped && !is_doubted;
            let reply = receipt::record(tx, name, *receipt)?;
            if let Some(stopped) = stopped.filter(|_| is_end) {
                holder::record_stop_time(tx, name, stopped);
            }
            Ok(reply)
        }
        RoleCommand::OrderFetch { fence, to, from } => fence::fetch(tx, name, fence, &to, from),
        RoleCommand::GrantRole { fence, candidate, loss, approval, slots } => {
            grant::grant(tx, name, fence, grant::GrantProposal { candidate, loss, approval, slots })
        }
        RoleCommand::CloseFence { fence, reason } => fence::close(tx, name, fence, &reason),
        RoleCommand::ChangeSet { seen, members, k } => {
            sync_set::change_sync_set(tx, name, seen, members, k)
        }
        RoleCommand::ConfirmCovered { epoch, set } => sync_set::mark_covered(tx, name, epoch, set),
        RoleCommand::ChooseRelays { epoch, relays, reason } => {
            relays::set_relays(tx, name, epoch, relays, &reason)
        }
        RoleCommand::SkipTimeline { timeline } => grant::skip_timeline(tx, name, timeline),
        RoleCommand::RecordProtection { epoch, are_protected } => {
            unprotected::record_commit_protection(tx, name, epoch, are_protected)
        }
        RoleCommand::RecordHistory { epoch, history } => {
            engines::record_history(tx, name, epoch, history)
        }
        RoleCommand::RecordPromotion { epoch, timeline, switch } => {
            operation::record_promotion(tx, name, epoch, timeline, switch)
        }
        RoleCommand::AdvanceOperation { operation, phase } => {
            operation::advance(tx, name, operation, phase)
        }
        RoleCommand::AnswerApproval { approval, granted, reason }
            if tx.feature_level() >= REGIONS_LEVEL =>
        {
            vote::cast_vote(
                tx,
                name,
                approval,
                if granted { VoteChoice::Yes } else { VoteChoice::No },
                reason,
            )
        }
        RoleCommand::OpenApproval {
            fence,
            candidate,
            loss,
            without_out: waives_fencing_proof,
            question,
        } => {
            let ask = operation::SimpleApprovalRequest {
                candidate,
                loss,
                waives_fencing_proof,
                question,
            };
            operation::request_approval(tx, name, fence, ask)
        }
        RoleCommand::AnswerApproval { approval, granted, reason } => {
            operation::record_answer(tx, name, approval, granted, reason)
        }
        RoleCommand::SetPause { paused, reason } => operation::set_paused(tx, name, paused, reason),
        RoleCommand::ReplaceInstance { instance, reason } => {
            replace_host::declare_host_lost(tx, name, &instance, &reason)
        }
        RoleCommand::PlanFailover { to, verdict, seen, reason } => announcement::announce(
            tx,
            name,
            FenceKind::Failover { verdict, to: Some(to) },
            seen,
            reason,
        ),
        RoleCommand::RequestApproval { operation, question } => {
            approval_request::open_request(tx, name, operation, *question)
        }
        RoleCommand::CastVote { approval, say, reason } => {
            vote::cast_vote(tx, name, approval, say, reason)
        }
        RoleCommand::LapseHold { fence, last, limit_ms } => {
            fencing_evidence::record_failsafe_expiry(tx, name, fence, last, limit_ms)
        }
        RoleCommand::BeginHook { fence, timeout_ms } => {
            fencing_evidence::begin_hook(tx, name, fence, timeout_ms)
        }
        RoleCommand::EndHook { call, is_off, detail } => {
            fencing_evidence::end_hook(tx, name, call, is_off, detail)
        }
        RoleCommand::AskFirst { to, holds, proofs, verdict, seen, reason, excess } => {
            let (plan, cause) = ((to, holds, proofs), (verdict, reason));
            match excess {
                Some(why) => {
                    deferred_failover::request_loss_approval(tx, name, plan, why, cause, seen)
                }
                None => deferred_failover::request_policy_approval(tx, name, plan, cause, seen),
            }
        }
        RoleCommand::HoldBack { freeze, to, verdict, seen, reason } => {
            deferred_failover::request_freeze_override(
                tx,
                name,
                (freeze, to),
                (verdict, reason),
                seen,
            )
        }
    }
}

/// Returns the service, or rejects the command if the service is unknown, quarantined or
/// active-active. Only an active-passive service has a single primary.
pub(in crate::state) fn active_passive_service(
    tx: &Transaction<'_>,
    name: &ServiceName,
) -> Result<Arc<DeclaredService>, Rejection> {
    let service = service::get_unquarantined(tx, name)?;
    if service.spec.topology == TopologyKind::ActivePassive {
        return Ok(service);
    }
    Err(Rejection::Invalid {
        field: "service".to_owned(),
        problem: reason!(is_active_active, service = name),
        fix: reason!(fix_needs_active_passive),
    })
}

/// Returns the service and a copy of its role row. The caller changes the copy, and saves it after
/// all checks have passed.
fn load_role(
    tx: &Transaction<'_>,
    name: &ServiceName,
) -> Result<(Arc<DeclaredService>, ServiceRole), Rejection> {
    let service = active_passive_service(tx, name)?;
    let Some(role) = tx.tables().roles().get(name) else {
        return Err(not_found("role of service", name.to_string()));
    };
    Ok((service, ServiceRole::clone(role)))
}

/// Returns the service, a copy of its role row and the name of its primary. Rejects the command if
/// the service has no primary, if the current epoch differs from `seen`, or if a fence is open.
pub(in crate::state) fn load_with_primary(
    tx: &Transaction<'_>,
    name: &ServiceName,
    seen: Epoch,
) -> Result<(Arc<DeclaredService>, ServiceRole, InstanceName), Rejection> {
    let (service, role) = load_role(tx, name)?;
    let Some(holder) = role.holder.clone() else {
        let why = match tx.tables().external_primary(name) {
            Some(_) => reason!(needs_takeover, service = name),
            None => reason!(needs_first_grant, service = name),
        };
        return Err(rule_violation(RoleChangeRule::NotAdopted, why));
    };
    require_epoch(&role, seen)?;
    require_no_fence(&role)?;
    Ok((service, role, holder))
}

/// Writes the role row, and marks it as changed at the revision of the current log entry.
fn save_role(tx: &mut Transaction<'_>, name: &ServiceName, mut role: ServiceRole) {
    role.changed = tx.revision;
    tx.set_role(name, Some(role));
}

/// Returns the service's open fence. Rejects the command unless that fence has the id `fence`, so
/// that a late command cannot affect a newer failover or switchover.
fn require_open_fence(role: &ServiceRole, fence: Revision) -> Result<&Fence, Rejection> {
    match &role.fence {
        Some(open) if open.fence == fence => Ok(open),
        Some(open) => Err(rule_violation(
            RoleChangeRule::FenceNotOpen,
            reason!(other_fence_open, open = open.fence, fence),
        )),
        None => Err(rule_violation(RoleChangeRule::FenceNotOpen, reason!(no_role_change))),
    }
}

fn require_no_fence(role: &ServiceRole) -> Result<(), Rejection> {
    match &role.fence {
        None => Ok(()),
        Some(fence) => {
            let (kind, since) = (fence.kind.name(), fence.fence);
            Err(rule_violation(RoleChangeRule::FenceOpen, reason!(under_way_since, kind, since)))
        }
    }
}

fn require_epoch(role: &ServiceRole, got: Epoch) -> Result<(), Rejection> {
    if role.epoch == got {
        return Ok(());
    }
    Err(Rejection::EpochStale { have: role.epoch, got })
}

/// Rejects the command unless the caller `by` is the agent of `instance`.
fn require_agent_of(
    by: &Principal,
    service: &ServiceName,
    instance: &InstanceName,
) -> Result<(), Rejection> {
    let own = by.service_and_instance().is_some_and(|(s, i)| s == *service && i == *instance);
    if own {
        return Ok(());
    }
    Err(Rejection::Invalid {
        field: "instance".to_owned(),
        problem: reason!(not_agent_of_instance, by, service, instance),
        fix: reason!(fix_agent_certificate),
    })
}

/// Rejects the command unless a coordinator proposed it on its own behalf, and not for an operator
/// or an agent.
pub(in crate::state) fn require_coordinator(tx: &Transaction<'_>) -> Result<(), Rejection> {
    if tx.principal.role == AccessRole::Node {
        return Ok(());
    }
    Err(rule_violation(RoleChangeRule::WrongPhase, reason!(not_the_cluster, by = tx.principal)))
}

/// Rejects the command unless the service has a primary, and the caller is that primary's agent or
/// a coordinator.
fn require_primary_or_coordinator(
    tx: &Transaction<'_>,
    service: &ServiceName,
    role: &ServiceRole,
) -> Result<(), Rejection> {
    match &role.holder {
        Some(holder) if tx.principal.role != AccessRole::Node => {
            require_agent_of(tx.principal, service, holder)
        }
        Some(_) => Ok(()),
        None => {
            let why = reason_at_level(tx.feature_level(), reason!(never_granted));
            Err(rule_violation(RoleChangeRule::NotAdopted, why))
        }
    }
}

/// Returns a copy of an operation's row, moved to `phase`. Once the history has `MAX_OPERATION_PHASES`
/// entries, the repeatable phases `Fence` and `Approval` are rejected, so that the row cannot grow
/// without limit.
fn operation_with_phase(
    tx: &Transaction<'_>,
    key: &OperationKey,
    phase: RoleChangePhase,
) -> Result<RoleOperation, Rejection> {
    let Some(row) = tx.tables().operations().get(key) else {
        return Err(not_found("operation", format!("{}/{}", key.0, key.1)));
    };
    let mut row = RoleOperation::clone(row);
    if row.history.len() >= MAX_OPERATION_PHASES
        && matches!(phase, RoleChangePhase::Fence | RoleChangePhase::Approval)
    {
        let what = reason!(limit_phases);
        return Err(Rejection::Quota { what, limit: MAX_OPERATION_PHASES as u64 });
    }
    enter_phase(tx, &mut row, phase);
    Ok(row)
}

fn enter_phase(tx: &Transaction<'_>, row: &mut RoleOperation, phase: RoleChangePhase) {
    row.phase = phase;
    row.history.push((phase, tx.revision, tx.proposed_at));
}

fn rule_violation(rule: RoleChangeRule, why: Reason) -> Rejection {
    Rejection::RoleRule { rule, why }
}

fn instance_path(service: &ServiceName, instance: &InstanceName) -> String {
    format!("{service}/{instance}")
}
