//! Defers an automatic failover until it is approved. The failover is announced with an approval
//! request, and the primary is not fenced in the meantime.
//!
//! A freeze window or the policy `ask_before_failover` can cause such a request. Its approval only
//! opens the fence, and is then removed from the operation. The failover continues as an automatic
//! one, and requests another approval if a proof is missing. Otherwise an approver who meant to
//! allow a harmless failover could unknowingly allow data loss. See the freeze window approval rule
//! (H6) and the automatic failover approval rule (H9).
//!
//! The stalled primary rule (H11) also requests approval before the fence, but that request is
//! about data loss. Its approval therefore stays with the operation, and counts when the new
//! primary is chosen.

use super::approval_request::{ApprovalTerms, OverridableRule};
use super::grant_checks::FailoverEvidence;
use super::row::{Approval, RoleOperation};
use super::{announcement, load_role, require_coordinator, rule_violation};
use crate::calendar::TimeSpan;
use crate::id::{Epoch, InstanceName, Revision, ServiceName};
use crate::limits::MAX_TEXT_BYTES;
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleChangeRule};
use crate::role::{DataLoss, FenceKind, Position};
use crate::spec::OnLossBoundViolation;
use crate::state::describe::{not_found, truncate_reason};
use crate::state::journal::Transaction;
use crate::state::windows::{ActiveFreeze, find_freeze};

impl Approval {
    /// Returns true if approving this request lets a failover proceed during a freeze window.
    pub fn overrides_freeze_window(&self) -> bool {
        self.terms.as_ref().is_some_and(|terms| terms.overrides.contains(&OverridableRule::Freeze))
    }

    /// Returns true if the policy `ask_before_failover` caused this request, before the primary was
    /// fenced.
    pub fn is_required_by_policy(&self) -> bool {
        self.question.code() == Some("ask_before_failover")
    }

    /// Returns true if approving this request only lets the failover begin. Such an approval does
    /// not allow data loss, and does not replace a proof.
    pub fn only_starts_failover(&self) -> bool {
        self.overrides_freeze_window() || self.is_required_by_policy()
    }

    /// Returns true if this request asks to accept data loss by failing over from a primary that is
    /// stalled but still running. See the stalled primary rule (H11).
    pub fn is_about_running_primary(&self) -> bool {
        self.question.code() == Some("ask_to_stop_primary")
    }

    /// Returns true if a lease renewal by the primary does not withdraw this request, so that only
    /// the Raft leader can withdraw it. The agent of a stalled or dead server still renews its
    /// lease, so a renewal does not show that the primary has recovered.
    pub fn survives_lease_renewal(&self) -> bool {
        self.only_starts_failover() || self.is_about_running_primary()
    }
}

/// The contents of an approval request that is created instead of fencing the primary.
struct PreFenceRequest {
    candidate: InstanceName,
    kind: FenceKind,
    question: Reason,
    overrides: Vec<OverridableRule>,
    /// The end of the candidate's WAL, if it is known.
    candidate_position: Option<Position>,
    /// The text recorded in the audit chain.
    outcome: Reason,
}

/// Announces a failover that a freeze window blocks, and requests approval to run it anyway.
pub(in crate::state) fn request_freeze_override(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    (freeze, candidate): (Revision, InstanceName),
    cause: (String, Reason),
    seen: Epoch,
) -> Result<Reply, Rejection> {
    announce_with_request(tx, name, cause, seen, |tx, verdict| {
        let row = tx.tables().windows().get(&freeze).ok_or_else(|| not_found("freeze", freeze))?;
        let (freeze, id) = (ActiveFreeze(freeze, row).reason(), tx.revision);
        Ok(PreFenceRequest {
            kind: FenceKind::Failover { verdict, to: None },
            question: reason!(ask_despite_freeze, candidate, freeze),
            overrides: vec![OverridableRule::Freeze],
            candidate_position: None,
            outcome: reason!(held_back_by_freeze, candidate, freeze, id),
            candidate,
        })
    })
}

/// Announces a failover, and requests the approval that the policy `ask_before_failover` requires.
/// The same request also covers a freeze window, if one is active.
pub(super) fn request_policy_approval(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    (candidate, candidate_position, proof): (InstanceName, Option<Position>, Reason),
    cause: (String, Reason),
    seen: Epoch,
) -> Result<Reply, Rejection> {
    announce_with_request(tx, name, cause, seen, |tx, verdict| {
        let (service, role) = load_role(tx, name)?;
        let now = TimeSpan::starting_at(tx.proposed_at, 1);
        let freeze =
            role.holder.as_ref().and_then(|holder| find_freeze(tx.tables(), name, holder, now));
        let policy = reason!(policy_asks, when = service.spec.policy.failover_approval());
        let why = freeze
            .map_or(policy.clone(), |window| reason!(and_freeze, why = policy, freeze = window));
        // Shorten the parts so that the whole message fits. Truncating the whole message would drop
        // its reason code, which identifies the kind of request.
        let [why, proof] = [why, proof].map(|text| truncate_reason(text, MAX_TEXT_BYTES / 3));
        Ok(PreFenceRequest {
            kind: FenceKind::Failover { verdict, to: Some(candidate.clone()) },
            question: reason!(ask_before_failover, candidate, why, proof),
            overrides: [OverridableRule::Policy]
                .into_iter()
                .chain(freeze.map(|_| OverridableRule::Freeze))
                .collect(),
            candidate_position,
            outcome: reason!(held_back_by_policy, candidate, why, id = tx.revision),
            candidate,
        })
    })
}

/// Requests approval for a failover that may lose data, from a primary that is stalled but still
/// running. The request shows no bound on the loss, because the primary can acknowledge more writes
/// until it is stopped. See the stalled primary rule (H11).
pub(super) fn request_loss_approval(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    (candidate, candidate_position, proof): (InstanceName, Option<Position>, Reason),
    why: Reason,
    cause: (String, Reason),
    seen: Epoch,
) -> Result<Reply, Rejection> {
    announce_with_request(tx, name, cause, seen, |tx, verdict| {
        let (service, role) = load_role(tx, name)?;
        let case = FailoverEvidence::from_tables(tx.tables(), name, &service.spec, &role, None);
        if !case.can_approve_loss(&candidate) {
            return Err(rule_violation(RoleChangeRule::LossBound, reason!(policy_refuses)));
        }
        let holder = role.holder.as_ref();
        let policy_asks =
            holder.is_some_and(|holder| service.spec.policy_requires_approval(holder, &candidate));
        let freeze = holder.and_then(|holder| {
            find_freeze(tx.tables(), name, holder, TimeSpan::starting_at(tx.proposed_at, 1))
        });
        let why = freeze.map_or(why.clone(), |window| reason!(and_freeze, why, freeze = window));
        let [why, proof] = [why, proof].map(|text| truncate_reason(text, MAX_TEXT_BYTES / 3));
        Ok(PreFenceRequest {
            kind: FenceKind::Failover { verdict, to: Some(candidate.clone()) },
            question: reason!(ask_to_stop_primary, candidate, why, proof),
            overrides: [OverridableRule::LossBound]
                .into_iter()
                .chain(policy_asks.then_some(OverridableRule::Policy))
                .collect(),
            candidate_position,
            outcome: reason!(held_back_by_policy, candidate, why, id = tx.revision),
            candidate,
        })
    })
}

/// Announces a failover without opening its fence, and attaches the approval request that `request`
/// builds.
fn announce_with_request(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    (verdict, reason): (String, Reason),
    seen: Epoch,
    request: impl FnOnce(&Transaction<'_>, String) -> Result<PreFenceRequest, Rejection>,
) -> Result<Reply, Rejection> {
    require_coordinator(tx)?;
    let (service, role) = load_role(tx, name)?;
    let rows = tx.tables();
    // A duplicate proposal must not replace the existing request, because that would discard the
    // votes already cast.
    let newest = role.operation.and_then(|id| rows.operations().get(&(name.clone(), id)));
    if newest.is_some_and(|row| {
        row.is_announced_failover()
            && row.approval.as_ref().is_some_and(Approval::survives_lease_renewal)
    }) {
        return Ok(Reply::Unchanged { revision: role.changed });
    }
    let why = reason!(about, subject = verdict, why = reason);
    let PreFenceRequest { candidate, kind, question, overrides, candidate_position, outcome } =
        request(tx, verdict)?;
    let case = FailoverEvidence::from_tables(rows, name, &service.spec, &role, None);
    // Compute how much data this failover may lose without a further approval request.
    // `DataLoss::default()` means that there is no limit.
    let is_about_loss = overrides.contains(&OverridableRule::LossBound);
    let loss = match &case.policy.loss_bound {
        _ if is_about_loss || case.may_lose_unprotected_commits() => DataLoss::default(),
        _ if !case.loss_bound_applies() => DataLoss::ZERO,
        bound => DataLoss {
            ms: (bound.on_violation != OnLossBoundViolation::Accept).then_some(bound.max_ms),
            bytes: None,
        },
    };
    let (least, estimated) =
        if is_about_loss { (candidate_position, None) } else { (None, candidate_position) };
    let likely_ms = estimated
        .filter(|_| loss != DataLoss::ZERO)
        .and_then(|position| case.likely_loss_ms_at(&position));
    let reply = announcement::announce(tx, name, kind, seen, reason)?;
    let (id, key) = (tx.revision, (name.clone(), tx.revision));
    let terms = ApprovalTerms {
        overrides,
        least,
        likely_ms,
        ..ApprovalTerms::new(&service.spec.policy.approvals, tx.proposed_at)
    };
    let approval = Some(Approval {
        id,
        candidate,
        loss,
        without_out: false,
        question: truncate_reason(question, MAX_TEXT_BYTES),
        answer: None,
        terms: Some(Box::new(terms)),
    });
    let row = tx
        .tables()
        .operations()
        .get(&key)
        .map(|row| RoleOperation { approval, ..RoleOperation::clone(row) });
    tx.set_operation(&key, row);
    tx.audit("failover.held_back", name.as_str(), &why, &outcome);
    Ok(reply)
}
