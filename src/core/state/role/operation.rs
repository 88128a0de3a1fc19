//! Handles the steps of a failover or switchover after the new primary is chosen: recording its
//! verified promotion, and advancing the operation to its final phase.
//!
//! It also handles pausing and resuming a service, and the simple form of approval requests, which
//! one answer decides. Requests with several approvers and further limits are handled in
//! `approval_request` and `vote`.

use super::grant_checks::FailoverEvidence;
use super::row::{Approval, ApprovalDecision, Promotion, RoleOperation, ServicePause, ServiceRole};
use super::{
    active_passive_service, announcement, load_role, not_found, operation_with_phase, outstanding,
    require_epoch, require_no_fence, require_open_fence, require_primary_or_coordinator,
    rule_violation, save_role,
};
use crate::authz::AccessRole;
use crate::id::{Epoch, InstanceName, Revision, ServiceName};
use crate::limits::MAX_TEXT_BYTES;
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleChangeRule};
use crate::role::{DataLoss, Lsn, RoleChangePhase};
use crate::spec::{OnLossBoundViolation, ReplicationMode};
use crate::state::describe::check_reason_length;
use crate::state::journal::Transaction;
use crate::state::legacy::sentences::reason_at_level;

/// Records that the new primary's test commit succeeded, and opens the write route. The primary
/// reports this again after an aborted fence, which reopens the route.
pub(super) fn record_promotion(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    epoch: Epoch,
    timeline: u32,
    switch: Lsn,
) -> Result<Reply, Rejection> {
    let (service, mut role) = load_role(tx, name)?;
    require_primary_or_coordinator(tx, name, &role)?;
    require_epoch(&role, epoch)?;
    require_no_fence(&role)?;
    if role.can_expiry_prove_fencing(service.spec.policy.mode) && role.lapsed.is_some() {
        let why = reason!(lease_lapsed);
        return Err(rule_violation(RoleChangeRule::TooLate, why));
    }
    let same = role.promoted.is_some_and(|was| was.timeline == timeline && was.switch == switch);
    let is_drained = role.operation.is_some_and(|id| {
        let row = tx.tables().operations().get(&(name.clone(), id));
        row.is_some_and(|row| announcement::is_switchover_drained(row, &role))
    });
    if same && (role.routes_open || is_drained) {
        return Ok(Reply::Unchanged { revision: role.changed });
    }
    let key = role.operation.map(|id| (name.clone(), id));
    let repair = match key {
        Some(key) if awaits_promotion(tx, &key, epoch) => {
            let row = operation_with_phase(tx, &key, RoleChangePhase::Repair)?;
            Some((key, row))
        }
        _ => None,
    };
    if !same {
        role.promoted = Some(Promotion { timeline, switch, revision: tx.revision });
        role.timeline = role.timeline.max(timeline);
    }
    // If the write route was closed to prepare a switchover, keep it closed, even if the primary
    // has restarted since.
    role.routes_open = !is_drained;
    role.confirmed = true;
    let none = reason_at_level(tx.feature_level(), reason!(none));
    let holder = role.holder.as_ref().map_or(none, |holder| holder.as_str().into());
    save_role(tx, name, role);
    if service.spec.policy.mode == ReplicationMode::Lease {
        outstanding::clear_risks(tx, name);
    }
    if let Some((key, row)) = repair {
        tx.set_operation(&key, Some(row));
    }
    let outcome = reason!(promoted, holder, epoch, timeline, switch);
    tx.audit("role.promoted", name.as_str(), "", &outcome);
    Ok(Reply::Done { revision: tx.revision })
}

/// Returns true if the operation chose the primary of `epoch`, and is waiting for that primary's
/// promotion to be verified.
fn awaits_promotion(tx: &Transaction<'_>, key: &crate::state::OperationKey, epoch: Epoch) -> bool {
    let row = tx.tables().operations().get(key);
    row.is_some_and(|row| row.phase == RoleChangePhase::Promote && row.epoch == Some(epoch))
}

/// Moves an operation from `Promote` to `Repair`, or from `Repair` to `Done`. Only a coordinator
/// may do this. Every other phase is entered by the command that performs its work.
pub(super) fn advance(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    operation: Revision,
    phase: RoleChangePhase,
) -> Result<Reply, Rejection> {
    load_role(tx, name)?;
    if tx.principal.role != AccessRole::Node {
        return Err(Rejection::Invalid {
            field: "phase".to_owned(),
            problem: reason!(not_the_cluster, by = tx.principal),
            fix: reason!(fix_cluster_advances_operations),
        });
    }
    let key = (name.clone(), operation);
    let Some(was) = tx.tables().operations().get(&key).map(|row| row.phase) else {
        return Err(not_found("operation", format!("{name}/{operation}")));
    };
    if was == phase {
        return Ok(Reply::Unchanged { revision: tx.revision });
    }
    if !matches!(
        (was, phase),
        (RoleChangePhase::Promote, RoleChangePhase::Repair)
            | (RoleChangePhase::Repair, RoleChangePhase::Done)
    ) {
        return Err(rule_violation(
            RoleChangeRule::WrongPhase,
            reason!(phase_does_not_follow, phase, was),
        ));
    }
    let row = operation_with_phase(tx, &key, phase)?;
    tx.set_operation(&key, Some(row));
    let resource = format!("{name}/{operation}");
    tx.audit("operation.advanced", &resource, "", reason!(advanced, from = was, to = phase));
    Ok(Reply::Done { revision: tx.revision })
}

/// The contents of a simple approval request, which has no expiry and is decided by a single
/// answer.
pub(super) struct SimpleApprovalRequest {
    pub candidate: InstanceName,
    pub loss: DataLoss,
    /// True if the approval also replaces the proof that the old primary is fenced.
    pub waives_fencing_proof: bool,
    pub question: Reason,
}

/// Attaches an approval request to the operation of the open fence. An identical unanswered request
/// is left unchanged.
pub(super) fn request_approval(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    fence: Revision,
    ask: SimpleApprovalRequest,
) -> Result<Reply, Rejection> {
    check_reason_length("question", &ask.question, MAX_TEXT_BYTES)?;
    let (service, role) = load_role(tx, name)?;
    let open = require_open_fence(&role, fence)?;
    let (key, SimpleApprovalRequest { candidate, loss, waives_fencing_proof, question }) =
        ((name.clone(), open.operation), ask);
    if !service.spec.instances.iter().any(|declared| declared.name == candidate) {
        return Err(not_found("instance", super::instance_path(name, &candidate)));
    }
    // The request must not show approvers a smaller data loss than the one computed from the Raft
    // log.
    let case = FailoverEvidence::from_tables(tx.tables(), name, &service.spec, &role, None);
    case.check_stated_loss(&candidate, loss)
        .map_err(|why| rule_violation(RoleChangeRule::LossBound, why))?;
    if case.policy.loss_bound.on_violation == OnLossBoundViolation::Refuse {
        let why = reason!(policy_refuses);
        return Err(rule_violation(RoleChangeRule::LossBound, why));
    }
    let mut row = operation_with_phase(tx, &key, RoleChangePhase::Approval)?;
    let asked = row.approval.as_ref().filter(|asked| asked.answer.is_none());
    if let Some(asked) = asked
        && asked.candidate == candidate
        && (asked.loss, asked.without_out) == (loss, waives_fencing_proof)
    {
        return Ok(Reply::Unchanged { revision: asked.id });
    }
    let id = tx.revision;
    let outcome = reason!(asked_without_terms, id, candidate, question);
    row.approval = Some(Approval {
        id,
        candidate,
        loss,
        without_out: waives_fencing_proof,
        question,
        answer: None,
        terms: None,
    });
    tx.set_operation(&key, Some(row));
    tx.audit("approval.opened", name.as_str(), reason!(fence, fence), &outcome);
    Ok(Reply::Done { revision: id })
}

/// Records the answer to a simple approval request. A denial leaves the fence open, so that the
/// collected proofs stay valid and another request can follow.
pub(super) fn record_answer(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    approval: Revision,
    granted: bool,
    reason: Reason,
) -> Result<Reply, Rejection> {
    check_reason_length("reason", &reason, MAX_TEXT_BYTES)?;
    let (_, role) = load_role(tx, name)?;
    let missing = || not_found("approval", format!("{name}/{approval}"));
    let key = (name.clone(), role.fence.as_ref().ok_or_else(missing)?.operation);
    let rows = tx.tables().operations();
    let asked = rows.get(&key).and_then(|row| row.approval.as_ref());
    let asked = asked.filter(|asked| asked.id == approval).ok_or_else(missing)?;
    if let Some(ApprovalDecision { by, granted, .. }) = &asked.answer {
        let said = if *granted { "granted" } else { "denied" };
        return Err(rule_violation(
            RoleChangeRule::WrongPhase,
            reason!(answered_already, by, said),
        ));
    }
    let mut row: RoleOperation = operation_with_phase(tx, &key, RoleChangePhase::Fence)?;
    let by = tx.principal.to_string();
    if let Some(asked) = &mut row.approval {
        asked.answer = Some(ApprovalDecision { granted, by, reason: reason.clone() });
    }
    tx.set_operation(&key, Some(row));
    let said = if granted { "granted" } else { "denied" };
    tx.audit(
        "approval.answered",
        name.as_str(),
        &reason,
        reason!(about, subject = approval, why = said),
    );
    Ok(Reply::Done { revision: tx.revision })
}

/// Pauses or resumes a service. While it is paused, the coordinators start no automatic failover or
/// switchover.
pub(super) fn set_paused(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    paused: bool,
    reason: Reason,
) -> Result<Reply, Rejection> {
    check_reason_length("reason", &reason, MAX_TEXT_BYTES)?;
    active_passive_service(tx, name)?;
    let role = tx.tables().roles().get(name);
    let mut role = role.map_or_else(|| ServiceRole::new(tx.revision), |row| (**row).clone());
    if role.paused.is_some() == paused {
        return Ok(Reply::Unchanged { revision: role.changed });
    }
    let (since, by) = (tx.revision, tx.principal.to_string());
    role.paused = paused.then(|| ServicePause { since, by, reason: reason.clone() });
    save_role(tx, name, role);
    let (what, outcome) = if paused {
        ("service.paused", reason!(paused))
    } else {
        ("service.resumed", reason!(resumed))
    };
    tx.audit(what, name.as_str(), &reason, outcome);
    Ok(Reply::Done { revision: tx.revision })
}
