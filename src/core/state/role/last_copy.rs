//! Lets an operator promote quarantined data when no other copy is available, following the last
//! copy recovery rule (B3b).
//!
//! ```text
//! quarantined ── agent starts during an operator's failover ──> in doubt ── data is replicated ──> trusted
//!      └──────────────── the failover is aborted ──────────────────┘
//! ```
//!
//! An instance that is *in doubt* may be running on an old disk image, while its original still
//! runs elsewhere. Its fence acknowledgement is therefore stored apart from the others, and proves
//! neither that the old primary has stopped nor that a candidate has every commit. It only supplies
//! the WAL position for the approval that every promotion of this instance needs. The doubt ends
//! once the new primary has replicated its data to its synchronous standbys.

use std::collections::BTreeMap;

use super::row::{InstanceRow, QuarantineAdmission, RoleOperation, ServiceRole};
use super::{enter_phase, fence, load_role, require_epoch, rule_violation, save_role};
use crate::authz::AccessRole;
use crate::id::{Epoch, InstanceName, ServiceName, SessionId};
use crate::limits::{MAX_OPERATION_PHASES, MAX_TEXT_BYTES};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleChangeRule};
use crate::role::{DesiredRole, Directive, FenceKind, RoleChangePhase};
use crate::spec::{OnLossBoundViolation, ServiceSpec};
use crate::state::ReplicatedState;
use crate::state::describe::check_reason_length;
use crate::state::journal::Transaction;
use crate::state::session::SessionRow;
use crate::state::version::LAST_COPY_LEVEL;

impl ReplicatedState {
    /// Returns true if only quarantined data is left to promote, so that `regent failover` would
    /// request approval to promote it.
    pub fn is_down_to_last_copy(&self, name: &ServiceName) -> bool {
        let rows = self.services().get(name).zip(self.roles().get(name));
        self.feature_level() >= LAST_COPY_LEVEL
            && rows.is_some_and(|(it, role)| has_only_suspect_data(&it.spec, role, self.sessions()))
    }
}

/// Returns true if some instance has data that is quarantined or not yet trusted again, and no
/// trusted instance that could be primary is connected. Always false for a service that has no
/// primary on record.
fn has_only_suspect_data(
    spec: &ServiceSpec,
    role: &ServiceRole,
    sessions: &BTreeMap<SessionId, SessionRow>,
) -> bool {
    let is_suspect = |name, row: &InstanceRow| {
        row.quarantined.is_some() || role.quarantine_admission(name).is_some()
    };
    let could_lead = |(name, row): (&InstanceName, &InstanceRow)| {
        sessions.contains_key(&row.session)
            && spec.instance(name).is_some_and(|one| spec.can_be_primary(one))
            // An instance that was cloned after its agent started has no data recorded in its row.
            // Being a synchronous standby shows that it has data.
            && (row.data.is_some() || role.is_sync_member(name))
    };
    let (suspects, sound): (Vec<_>, Vec<_>) =
        role.instances.iter().partition(|(name, row)| is_suspect(name, row));
    role.holder.is_some() && !suspects.is_empty() && !sound.into_iter().any(could_lead)
}

/// Returns true if the command is an operator's failover of a service that has only quarantined
/// data left to promote.
pub(super) fn applies_to(tx: &Transaction<'_>, name: &ServiceName, kind: &FenceKind) -> bool {
    let rows = tx.tables();
    let found = rows.services().get(name).zip(rows.roles().get(name));
    tx.feature_level() >= LAST_COPY_LEVEL
        && (tx.principal.role != AccessRole::Node || is_rule_disabled(Mutant::LastCopyByOperator))
        && !kind.is_switchover()
        && found.is_some_and(|(it, role)| has_only_suspect_data(&it.spec, role, rows.sessions()))
}

/// Starts an operator's failover to quarantined data. It opens a fence, or reuses the open one, and
/// lets quarantined instances start under that fence. Any earlier approval request of the operation
/// is discarded.
pub(super) fn open(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    kind: FenceKind,
    seen: Epoch,
    reason: Reason,
) -> Result<Reply, Rejection> {
    check_reason_length("reason", &reason, MAX_TEXT_BYTES)?;
    let (service, mut role) = load_role(tx, name)?;
    require_epoch(&role, seen)?;
    if service.spec.policy.loss_bound.on_violation == OnLossBoundViolation::Refuse {
        return Err(rule_violation(RoleChangeRule::LossBound, reason!(last_copy_refused)));
    }
    if let Some(to) = kind.requested_candidate() {
        super::grant_checks::check_declared_promotable(&service.spec, to)
            .map_err(|why| rule_violation(RoleChangeRule::NotFree, why))?;
    }
    let FenceKind::Failover { verdict, .. } = &kind else {
        return Err(rule_violation(RoleChangeRule::WrongPhase, reason!(no_role_change)));
    };
    let (verdict, why) = (verdict.clone(), reason.clone());
    match &role.fence {
        None => fence::open(tx, name, FenceKind::Failover { verdict, to: None }, seen, why)?,
        Some(open) if open.kind.is_switchover() => {
            fence::convert_to_failover(tx, name, open.fence, verdict, &why)?
        }
        Some(_) => {
            fence::check_kind(&service.spec, &role, &FenceKind::Failover { verdict, to: None })?;
            Reply::Done { revision: tx.revision }
        }
    };
    role = load_role(tx, name).expect("the role was just read").1;
    let open = role.fence.as_mut().expect("a fence is open by now");
    (open.kind, open.admits) = (kind.clone(), Some(tx.revision));
    let key = (name.clone(), open.operation);
    let row = tx.tables().operations().get(&key).map(|row| {
        // This operator becomes the requester of the failover. With `two_person`, the distinct
        // approvers rule (H1) then keeps the same operator from approving it.
        let (by, reason) = (tx.principal.to_string(), reason.clone());
        clear_approval_request(tx, RoleOperation { kind, by, reason, ..RoleOperation::clone(row) })
    });
    tx.set_operation(&key, row);
    save_role(tx, name, role);
    tx.audit("role.last_copy", name.as_str(), &reason, reason!(last_copy_asked));
    Ok(Reply::Done { revision: tx.revision })
}

/// Returns the operation without its approval request, moved from the `Approval` phase back to
/// `Fence` if its history has space.
pub(super) fn clear_approval_request(
    tx: &Transaction<'_>,
    mut row: RoleOperation,
) -> RoleOperation {
    row.approval = None;
    if row.phase == RoleChangePhase::Approval && row.history.len() < MAX_OPERATION_PHASES {
        enter_phase(tx, &mut row, RoleChangePhase::Fence);
    }
    row
}

/// Lets an instance that would be quarantined take part in the open failover, and marks its data as
/// untrusted. An existing approval request for this instance is discarded, because it was about the
/// data on the instance's previous disk.
pub(super) fn admit(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    role: &mut ServiceRole,
    instance: &InstanceName,
    (why, presented): (Reason, u64),
) {
    let (Some(open), Some(row)) = (&mut role.fence, role.instances.get_mut(instance)) else {
        return;
    };
    let (fence, revision) = (open.fence, tx.revision);
    let order = match role.holder.as_ref() == Some(instance) {
        true => DesiredRole::Stop { fence },
        false => DesiredRole::Detach { fence },
    };
    open.receipts.remove(instance);
    row.directive = Directive { epoch: role.epoch, revision, order };
    row.doubt = Some(Box::new(QuarantineAdmission {
        since: revision,
        why: why.clone(),
        presented,
        receipt: None,
    }));
    let key = (name.clone(), open.operation);
    let is_about_it =
        |row: &RoleOperation| row.approval.iter().any(|request| request.candidate == *instance);
    if let Some(row) = tx.tables().operations().get(&key).filter(|row| is_about_it(row))
        && !is_rule_disabled(Mutant::ApprovalBindsDisk)
    {
        let row = clear_approval_request(tx, RoleOperation::clone(row));
        tx.set_operation(&key, Some(row));
    }
    tx.audit(
        "agent.in_doubt",
        &super::instance_path(name, instance),
        &why,
        reason!(last_copy_admitted),
    );
}
