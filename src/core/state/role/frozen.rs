//! A failover that a freeze holds back: it is announced, and people are asked (docs/adr/0024).
//!
//! A yes to this question must never widen the loss bound or skip a proof. It opens the fence, and leaves the
//! operation. The failover then goes on as an automatic one, and asks again if a proof is missing.

use super::judge::Case;
use super::question::{Override, Terms};
use super::row::{Approval, Operation};
use super::{by_cluster, load, plan};
use crate::id::{Epoch, InstanceName, Revision, ServiceName};
use crate::limits::MAX_TEXT_BYTES;
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};
use crate::role::{FenceKind, Loss};
use crate::spec::OnViolation;
use crate::state::describe::{clipped, not_found};
use crate::state::journal::Draft;
use crate::state::windows::Freeze;

impl Approval {
    /// Whether it only asks to let a failover pass a freeze.
    pub fn is_about_freeze(&self) -> bool {
        self.terms.as_ref().is_some_and(|terms| terms.overrides.contains(&Override::Freeze))
    }
}

pub(in crate::state) fn hold_back(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    (freeze, candidate): (Revision, InstanceName),
    (verdict, reason): (String, Reason),
    seen: Epoch,
) -> Result<Reply, Rejection> {
    by_cluster(draft)?;
    let (service, role) = load(draft, name)?;
    let rows = draft.rows();
    // A proposal that comes twice must not strike the answers to the first one.
    let newest = role.operation.and_then(|id| rows.operations().get(&(name.clone(), id)));
    if newest.is_some_and(|row| {
        row.is_announced_failover() && row.approval.as_ref().is_some_and(Approval::is_about_freeze)
    }) {
        return Ok(Reply::Unchanged { revision: role.changed });
    }
    let freeze =
        Freeze(freeze, rows.windows().get(&freeze).ok_or_else(|| not_found("freeze", freeze))?)
            .reason();
    let case = Case::in_rows(rows, name, &service.spec, &role, None);
    // What the policy lets this failover lose without a further question.
    let loss = match &case.policy.loss_bound {
        _ if !case.bound_counts() => Loss::NOTHING,
        bound => Loss {
            ms: (bound.on_violation != OnViolation::Accept).then_some(bound.max_ms),
            bytes: None,
        },
    };
    let why = reason!(about, subject = verdict, why = reason);
    let reply = plan::open(draft, name, FenceKind::Failover { verdict, to: None }, seen, reason)?;
    let (id, key) = (draft.revision, (name.clone(), draft.revision));
    let outcome = reason!(held_back_by_freeze, candidate, freeze, id);
    let question = clipped(reason!(ask_despite_freeze, candidate, freeze), MAX_TEXT_BYTES);
    let terms = Terms {
        overrides: vec![Override::Freeze],
        ..Terms::new(&service.spec.policy.approvals, draft.at)
    };
    let approval = Some(Approval {
        id,
        candidate,
        loss,
        without_out: false,
        question,
        answer: None,
        terms: Some(Box::new(terms)),
    });
    let row = draft
        .rows()
        .operations()
        .get(&key)
        .map(|row| Operation { approval, ..Operation::clone(row) });
    draft.set_operation(&key, row);
    draft.note("failover.held_back", name.as_str(), &why, &outcome);
    Ok(reply)
}
