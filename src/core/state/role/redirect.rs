//! An operator's `regent failover` while a failover has an approval request (protocol.md H10).
//!
//! Once the old primary has stopped, its failover cannot be aborted. Without this command an operator could
//! neither choose another candidate nor get a new request after a denial. It only withdraws the request: the
//! fence and its receipts stay, and the grant needs the same proofs or a new approval.

use super::grant_checks::check_promotable;
use super::row::RoleOperation;
use super::{fence, last_copy, load_role, require_epoch, rule_violation, save_role};
use crate::authz::AccessRole;
use crate::id::{Epoch, InstanceName, ServiceName};
use crate::limits::MAX_TEXT_BYTES;
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleRule};
use crate::role::FenceKind;
use crate::spec::EngineKind;
use crate::state::describe::check_reason_length;
use crate::state::journal::Transaction;
use crate::state::tables::Tables;
use crate::state::version::EVIDENCE_LEVEL;
use crate::state::{ReplicatedState, extras};

impl ReplicatedState {
    /// Whether an operator's failover, to `to` or to the best candidate, would replace the approval request
    /// of the open failover.
    pub fn may_redirect(&self, name: &ServiceName, to: Option<&InstanceName>) -> bool {
        redirectable_failover(&self.tables, name, to).is_some()
    }
}

/// The open failover, if its request was denied or proposes another instance than `to`.
fn redirectable_failover<'a>(
    rows: &'a Tables,
    name: &ServiceName,
    to: Option<&InstanceName>,
) -> Option<&'a RoleOperation> {
    let open = rows.roles().get(name)?.fence.as_ref()?;
    let row = rows.operations().get(&(name.clone(), open.operation))?;
    let asked = row.approval.as_ref()?;
    // A denial is all that keeps such a failover from continuing without an approval.
    let is_binding = asked.is_denied() && asked.terms.as_ref().is_some_and(|it| it.goes_on_alone);
    let is_replaced = rows.cluster().feature_level >= EVIDENCE_LEVEL
        && !open.kind.is_planned()
        && !is_binding
        && (asked.is_denied() || to.is_some_and(|to| *to != asked.candidate));
    is_replaced.then_some(&**row)
}

pub(super) fn is_redirect(tx: &Transaction<'_>, name: &ServiceName, kind: &FenceKind) -> bool {
    tx.principal.role != AccessRole::Node
        && !kind.is_planned()
        && redirectable_failover(tx.tables(), name, kind.requested_candidate()).is_some()
}

pub(super) fn redirect_failover(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    kind: FenceKind,
    seen: Epoch,
    reason: &Reason,
) -> Result<Reply, Rejection> {
    check_reason_length("reason", reason, MAX_TEXT_BYTES)?;
    let (service, mut role) = load_role(tx, name)?;
    require_epoch(&role, seen)?;
    match (&kind, service.spec.engine) {
        // N4: behind a driver, the former primary is a candidate like any other.
        (FenceKind::Failover { verdict, to: Some(to) }, EngineKind::Driver) => {
            check_promotable(&service.spec, &role, to)
                .map_err(|why| rule_violation(RoleRule::NotFree, why))?;
            let unnamed = FenceKind::Failover { verdict: verdict.clone(), to: None };
            fence::check_kind(&service.spec, &role, &unnamed)?;
        }
        _ => fence::check_kind(&service.spec, &role, &kind)?,
    }
    let (Some(open), Some(row)) =
        (&mut role.fence, redirectable_failover(tx.tables(), name, kind.requested_candidate()))
    else {
        return Err(rule_violation(RoleRule::FenceNotOpen, reason!(no_role_change)));
    };
    let (operation, by) = (open.operation, tx.principal.to_string());
    let outcome = match kind.requested_candidate() {
        Some(to) => reason!(failover_redirected, operation, to),
        None => reason!(failover_requested_again, operation),
    };
    open.kind = kind.clone();
    // H1: this operator is the requester from now on.
    let row = RoleOperation { kind, by, reason: reason.clone(), ..row.clone() };
    let row = last_copy::clear_approval_request(tx, row);
    tx.set_operation(&(name.clone(), operation), Some(row));
    extras::update(tx, name, |row| _ = row.region.take_if(|(of, _)| *of == operation));
    save_role(tx, name, role);
    tx.audit("role.redirected", name.as_str(), reason, outcome);
    Ok(Reply::Done { revision: tx.revision })
}
