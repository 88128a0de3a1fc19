//! The way back for data in quarantine, when no other copy is left (protocol.md B3b).
//!
//! ```text
//! quarantined ── a start under an operator's fence ──> in doubt ── a new set is covered ──> sound
//!      └───────────── the failover is aborted ────────────┘
//! ```
//! An instance in doubt may run on an old image, and its original may run elsewhere. So its receipt never
//! enters the fence, where OUT and COMPLETE would read it. It only names the end of the WAL, for the
//! approval that each grant to this instance needs.

use std::collections::BTreeMap;

use super::row::{InstanceRow, RoleOperation, ServiceRole, UntrustedAdmission};
use super::{enter_phase, fence, load_role, require_epoch, rule_violation, save_role};
use crate::authz::AccessRole;
use crate::id::{Epoch, InstanceName, ServiceName, SessionId};
use crate::limits::{MAX_PHASES, MAX_TEXT_BYTES};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleRule};
use crate::role::{DesiredRole, Directive, FenceKind, RoleChangePhase};
use crate::spec::{OnViolation, ServiceSpec};
use crate::state::ReplicatedState;
use crate::state::describe::check_reason_length;
use crate::state::journal::Transaction;
use crate::state::session::SessionRow;
use crate::state::version::LAST_COPY_LEVEL;

impl ReplicatedState {
    /// Whether `regent failover` would ask for the promotion of data that is in quarantine.
    pub fn is_down_to_last_copy(&self, name: &ServiceName) -> bool {
        let rows = self.services().get(name).zip(self.roles().get(name));
        self.feature_level() >= LAST_COPY_LEVEL
            && rows.is_some_and(|(it, role)| has_only_suspect_data(&it.spec, role, self.sessions()))
    }
}

/// Whether an instance is in quarantine or in doubt, and no other one that could be primary is connected.
fn has_only_suspect_data(
    spec: &ServiceSpec,
    role: &ServiceRole,
    sessions: &BTreeMap<SessionId, SessionRow>,
) -> bool {
    let is_suspect = |name, row: &InstanceRow| {
        row.quarantined.is_some() || role.untrusted_admission(name).is_some()
    };
    let could_lead = |(name, row): (&InstanceName, &InstanceRow)| {
        sessions.contains_key(&row.session)
            && spec.instance(name).is_some_and(|one| spec.can_be_primary(one))
            // The row of an instance that has cloned itself since its start names no data.
            && (row.data.is_some() || role.is_sync_member(name))
    };
    let (suspects, sound): (Vec<_>, Vec<_>) =
        role.instances.iter().partition(|(name, row)| is_suspect(name, row));
    role.holder.is_some() && !suspects.is_empty() && !sound.into_iter().any(could_lead)
}

/// Whether this request is an operator's failover of a service that has only such data.
pub(super) fn applies_to(tx: &Transaction<'_>, name: &ServiceName, kind: &FenceKind) -> bool {
    let rows = tx.tables();
    let found = rows.services().get(name).zip(rows.roles().get(name));
    tx.feature_level() >= LAST_COPY_LEVEL
        && (tx.principal.role != AccessRole::Node || leaves_out(Mutant::LastCopyByOperator))
        && !kind.is_planned()
        && found.is_some_and(|(it, role)| has_only_suspect_data(&it.spec, role, rows.sessions()))
}

/// Opens a fence that admits, or makes the open one admit. An earlier request for approval ends.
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
    if service.spec.policy.loss_bound.on_violation == OnViolation::Refuse {
        return Err(rule_violation(RoleRule::LossBound, reason!(last_copy_refused)));
    }
    if let Some(to) = kind.requested_candidate() {
        super::grant_checks::check_declared_promotable(&service.spec, to)
            .map_err(|why| rule_violation(RoleRule::NotFree, why))?;
    }
    let FenceKind::Failover { verdict, .. } = &kind else {
        return Err(rule_violation(RoleRule::WrongPhase, reason!(no_role_change)));
    };
    let (verdict, why) = (verdict.clone(), reason.clone());
    match &role.fence {
        None => fence::open(tx, name, FenceKind::Failover { verdict, to: None }, seen, why)?,
        Some(open) if open.kind.is_planned() => {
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
        // H1: this operator is the requester from now on.
        let (by, reason) = (tx.principal.to_string(), reason.clone());
        clear_approval_request(tx, RoleOperation { kind, by, reason, ..RoleOperation::clone(row) })
    });
    tx.set_operation(&key, row);
    save_role(tx, name, role);
    tx.audit("role.last_copy", name.as_str(), &reason, reason!(last_copy_asked));
    Ok(Reply::Done { revision: tx.revision })
}

pub(super) fn clear_approval_request(
    tx: &Transaction<'_>,
    mut row: RoleOperation,
) -> RoleOperation {
    row.approval = None;
    if row.phase == RoleChangePhase::Approval && row.history.len() < MAX_PHASES {
        enter_phase(tx, &mut row, RoleChangePhase::Fence);
    }
    row
}

/// Puts an admitted start under the open fence. An approval for its former disk is void.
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
    row.doubt = Some(Box::new(UntrustedAdmission {
        since: revision,
        why: why.clone(),
        presented,
        receipt: None,
    }));
    let key = (name.clone(), open.operation);
    let is_about_it = |row: &RoleOperation| row.approval.iter().any(|it| it.candidate == *instance);
    if let Some(row) = tx.tables().operations().get(&key).filter(|row| is_about_it(row))
        && !leaves_out(Mutant::ApprovalBindsDisk)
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
