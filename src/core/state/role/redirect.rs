//! Handles an operator's `regent failover` while an open failover already has an approval request.
//! See the superseded approval request rule (H10).
//!
//! A failover cannot be aborted once the old primary has stopped. Without this command, an operator
//! could neither choose another candidate nor get a new request after a denial. The command only
//! withdraws the request and records the new target. The fence and its acknowledgements stay, and
//! the promotion still needs the same proofs or a new approval.

use super::grant_checks::check_promotable;
use super::row::RoleOperation;
use super::{fence, last_copy, load_role, require_epoch, rule_violation, save_role};
use crate::authz::AccessRole;
use crate::id::{Epoch, InstanceName, ServiceName};
use crate::limits::MAX_TEXT_BYTES;
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleChangeRule};
use crate::role::FenceKind;
use crate::spec::EngineKind;
use crate::state::describe::check_reason_length;
use crate::state::journal::Transaction;
use crate::state::tables::Tables;
use crate::state::version::STRICT_EVIDENCE_LEVEL;
use crate::state::{ReplicatedState, extras};

impl ReplicatedState {
    /// Returns true if an operator's failover to `to` would replace the approval request of the
    /// open failover. `None` for `to` means the best candidate.
    pub fn may_redirect_open_failover(
        &self,
        name: &ServiceName,
        to: Option<&InstanceName>,
    ) -> bool {
        redirectable_failover(&self.tables, name, to).is_some()
    }
}

/// Returns the open failover if an operator may replace its approval request, because the request
/// was denied or proposes an instance other than `to`.
fn redirectable_failover<'a>(
    rows: &'a Tables,
    name: &ServiceName,
    to: Option<&InstanceName>,
) -> Option<&'a RoleOperation> {
    let open = rows.roles().get(name)?.fence.as_ref()?;
    let row = rows.operations().get(&(name.clone(), open.operation))?;
    let asked = row.approval.as_ref()?;
    // If the policy already allows the loss, only the denial keeps this failover from proceeding
    // without an approval, so the denial must stay.
    let is_binding =
        asked.is_denied() && asked.terms.as_ref().is_some_and(|terms| terms.goes_on_alone);
    let is_replaced = rows.cluster_row().feature_level >= STRICT_EVIDENCE_LEVEL
        && !open.kind.is_switchover()
        && !is_binding
        && (asked.is_denied() || to.is_some_and(|to| *to != asked.candidate));
    is_replaced.then_some(&**row)
}

/// Returns true if the command being applied is an operator's failover that replaces the open
/// failover's approval request.
pub(super) fn is_redirect(tx: &Transaction<'_>, name: &ServiceName, kind: &FenceKind) -> bool {
    tx.principal.role != AccessRole::Node
        && !kind.is_switchover()
        && redirectable_failover(tx.tables(), name, kind.requested_candidate()).is_some()
}

/// Withdraws the open failover's approval request, and records the operator's target and reason.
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
        // For a driver-managed database, the former primary is a candidate like any other, under
        // the restarted primary ranking rule (N4).
        (FenceKind::Failover { verdict, to: Some(to) }, EngineKind::Driver) => {
            check_promotable(&service.spec, &role, to)
                .map_err(|why| rule_violation(RoleChangeRule::NotFree, why))?;
            let unnamed = FenceKind::Failover { verdict: verdict.clone(), to: None };
            fence::check_kind(&service.spec, &role, &unnamed)?;
        }
        _ => fence::check_kind(&service.spec, &role, &kind)?,
    }
    let (Some(open), Some(row)) =
        (&mut role.fence, redirectable_failover(tx.tables(), name, kind.requested_candidate()))
    else {
        return Err(rule_violation(RoleChangeRule::FenceNotOpen, reason!(no_role_change)));
    };
    let (operation, by) = (open.operation, tx.principal.to_string());
    let outcome = match kind.requested_candidate() {
        Some(to) => reason!(failover_redirected, operation, to),
        None => reason!(failover_requested_again, operation),
    };
    open.kind = kind.clone();
    // This operator becomes the requester, whose own vote does not count under `two_person`. See
    // the distinct approvers rule (H1).
    let row = RoleOperation { kind, by, reason: reason.clone(), ..row.clone() };
    let row = last_copy::clear_approval_request(tx, row);
    tx.set_operation(&(name.clone(), operation), Some(row));
    extras::update(tx, name, |row| _ = row.region.take_if(|(of, _)| *of == operation));
    save_role(tx, name, role);
    tx.audit("role.redirected", name.as_str(), reason, outcome);
    Ok(Reply::Done { revision: tx.revision })
}
