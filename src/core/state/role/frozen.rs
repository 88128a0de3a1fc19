//! A failover that a freeze or the policy holds back: it is announced, and approvers are asked
//! (protocol.md H6, H9).
//!
//! A yes to this request must never widen the loss bound or skip a proof. It opens the fence, and leaves the
//! operation. The failover then goes on as an automatic one, and asks again if a proof is missing.
//!
//! The request about a primary that still runs (H11) also comes before the fence, but it is about the loss.
//! Its approval therefore stays with the operation, and the grant uses it.

use super::judge::Case;
use super::question::{Override, Terms};
use super::row::{Approval, Operation};
use super::{by_cluster, load, plan, rule};
use crate::calendar::Span;
use crate::id::{Epoch, InstanceName, Revision, ServiceName};
use crate::limits::MAX_TEXT_BYTES;
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleRule};
use crate::role::{FenceKind, Loss, Position};
use crate::spec::OnViolation;
use crate::state::describe::{clipped, not_found};
use crate::state::journal::Draft;
use crate::state::windows::{Freeze, freeze_in};

impl Approval {
    /// Whether a yes lets a failover pass a freeze.
    pub fn is_about_freeze(&self) -> bool {
        self.terms.as_ref().is_some_and(|terms| terms.overrides.contains(&Override::Freeze))
    }

    /// Whether `ask_before_failover` has caused the request, before the fence.
    pub fn is_by_policy(&self) -> bool {
        self.question.code() == Some("ask_before_failover")
    }

    /// Whether a yes only lets the failover begin.
    pub fn is_held_back(&self) -> bool {
        self.is_about_freeze() || self.is_by_policy()
    }

    /// Whether the request is about the loss of a failover from a primary that still runs (H11).
    pub fn is_about_running_primary(&self) -> bool {
        self.question.code() == Some("ask_to_stop_primary")
    }

    /// Whether only the leader withdraws the request. The agent of a stalled or dead server still renews its
    /// lease, so a renewal does not show that the primary has recovered.
    pub fn outlasts_renewals(&self) -> bool {
        self.is_held_back() || self.is_about_running_primary()
    }
}

/// The request that takes the place of a fence.
struct Request {
    candidate: InstanceName,
    kind: FenceKind,
    question: Reason,
    overrides: Vec<Override>,
    holds: Option<Position>,
    /// For the audit chain.
    outcome: Reason,
}

pub(in crate::state) fn hold_back(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    (freeze, candidate): (Revision, InstanceName),
    cause: (String, Reason),
    seen: Epoch,
) -> Result<Reply, Rejection> {
    open(draft, name, cause, seen, |draft, verdict| {
        let row = draft.rows().windows().get(&freeze).ok_or_else(|| not_found("freeze", freeze))?;
        let (freeze, id) = (Freeze(freeze, row).reason(), draft.revision);
        Ok(Request {
            kind: FenceKind::Failover { verdict, to: None },
            question: reason!(ask_despite_freeze, candidate, freeze),
            overrides: vec![Override::Freeze],
            holds: None,
            outcome: reason!(held_back_by_freeze, candidate, freeze, id),
            candidate,
        })
    })
}

pub(super) fn ask_first(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    (candidate, holds, proof): (InstanceName, Option<Position>, Reason),
    cause: (String, Reason),
    seen: Epoch,
) -> Result<Reply, Rejection> {
    open(draft, name, cause, seen, |draft, verdict| {
        let (service, role) = load(draft, name)?;
        let now = Span::of(draft.at, 1);
        let freeze = role.holder.as_ref().and_then(|it| freeze_in(draft.rows(), name, it, now));
        let policy = reason!(policy_asks, when = service.spec.policy.asks_before());
        let why =
            freeze.map_or(policy.clone(), |it| reason!(and_freeze, why = policy, freeze = it));
        // A clipped question would lose its code.
        let [why, proof] = [why, proof].map(|it| clipped(it, MAX_TEXT_BYTES / 3));
        Ok(Request {
            kind: FenceKind::Failover { verdict, to: Some(candidate.clone()) },
            question: reason!(ask_before_failover, candidate, why, proof),
            overrides: [Override::Policy]
                .into_iter()
                .chain(freeze.map(|_| Override::Freeze))
                .collect(),
            holds,
            outcome: reason!(held_back_by_policy, candidate, why, id = draft.revision),
            candidate,
        })
    })
}

/// H11. The primary can acknowledge more writes until it is stopped, so the request shows no bound.
pub(super) fn ask_about_loss(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    (candidate, holds, proof): (InstanceName, Option<Position>, Reason),
    why: Reason,
    cause: (String, Reason),
    seen: Epoch,
) -> Result<Reply, Rejection> {
    open(draft, name, cause, seen, |draft, verdict| {
        let (service, role) = load(draft, name)?;
        let case = Case::in_rows(draft.rows(), name, &service.spec, &role, None);
        if !case.may_ask_about(&candidate) {
            return Err(rule(RoleRule::LossBound, reason!(policy_refuses)));
        }
        let holder = role.holder.as_ref();
        let policy_asks = holder.is_some_and(|it| service.spec.asks_between(it, &candidate));
        let freeze = holder.and_then(|it| freeze_in(draft.rows(), name, it, Span::of(draft.at, 1)));
        let why = freeze.map_or(why.clone(), |it| reason!(and_freeze, why, freeze = it));
        let [why, proof] = [why, proof].map(|it| clipped(it, MAX_TEXT_BYTES / 3));
        Ok(Request {
            kind: FenceKind::Failover { verdict, to: Some(candidate.clone()) },
            question: reason!(ask_to_stop_primary, candidate, why, proof),
            overrides: [Override::LossBound]
                .into_iter()
                .chain(policy_asks.then_some(Override::Policy))
                .collect(),
            holds,
            outcome: reason!(held_back_by_policy, candidate, why, id = draft.revision),
            candidate,
        })
    })
}

fn open(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    (verdict, reason): (String, Reason),
    seen: Epoch,
    request: impl FnOnce(&Draft<'_>, String) -> Result<Request, Rejection>,
) -> Result<Reply, Rejection> {
    by_cluster(draft)?;
    let (service, role) = load(draft, name)?;
    let rows = draft.rows();
    // A proposal that comes twice must not strike the answers to the first one.
    let newest = role.operation.and_then(|id| rows.operations().get(&(name.clone(), id)));
    if newest.is_some_and(|row| {
        row.is_announced_failover()
            && row.approval.as_ref().is_some_and(Approval::outlasts_renewals)
    }) {
        return Ok(Reply::Unchanged { revision: role.changed });
    }
    let why = reason!(about, subject = verdict, why = reason);
    let Request { candidate, kind, question, overrides, holds, outcome } = request(draft, verdict)?;
    let case = Case::in_rows(rows, name, &service.spec, &role, None);
    // What this failover may lose without a further request.
    let is_about_loss = overrides.contains(&Override::LossBound);
    let loss = match &case.policy.loss_bound {
        _ if is_about_loss => Loss::default(),
        _ if !case.bound_counts() => Loss::NOTHING,
        bound => Loss {
            ms: (bound.on_violation != OnViolation::Accept).then_some(bound.max_ms),
            bytes: None,
        },
    };
    let (least, estimated) = if is_about_loss { (holds, None) } else { (None, holds) };
    let likely_ms =
        estimated.filter(|_| loss != Loss::NOTHING).and_then(|it| case.likely_ms_of(&it));
    let reply = plan::open(draft, name, kind, seen, reason)?;
    let (id, key) = (draft.revision, (name.clone(), draft.revision));
    let terms = Terms {
        overrides,
        least,
        likely_ms,
        ..Terms::new(&service.spec.policy.approvals, draft.at)
    };
    let approval = Some(Approval {
        id,
        candidate,
        loss,
        without_out: false,
        question: clipped(question, MAX_TEXT_BYTES),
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
