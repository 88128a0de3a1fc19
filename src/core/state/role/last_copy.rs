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

use super::row::{Doubt, InstanceRow, Operation, ServiceRole};
use super::{enter, fence, load, rule, same_epoch, save};
use crate::authz::Role;
use crate::id::{Epoch, InstanceName, ServiceName, SessionId};
use crate::limits::{MAX_PHASES, MAX_TEXT_BYTES};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleRule};
use crate::role::{Directive, FenceKind, Order, Phase};
use crate::spec::{OnViolation, ServiceSpec};
use crate::state::State;
use crate::state::describe::check_reason;
use crate::state::journal::Draft;
use crate::state::session::Session;
use crate::state::version::LAST_COPY_LEVEL;

impl State {
    /// Whether `regent failover` would ask for the promotion of data that is in quarantine.
    pub fn is_down_to_last_copy(&self, name: &ServiceName) -> bool {
        let rows = self.services().get(name).zip(self.roles().get(name));
        self.level() >= LAST_COPY_LEVEL
            && rows.is_some_and(|(it, role)| is_left(&it.spec, role, self.sessions()))
    }
}

/// Whether an instance is in quarantine or in doubt, and no other one that could be primary is connected.
fn is_left(
    spec: &ServiceSpec,
    role: &ServiceRole,
    sessions: &BTreeMap<SessionId, Session>,
) -> bool {
    let is_suspect =
        |name, row: &InstanceRow| row.quarantined.is_some() || role.doubt_of(name).is_some();
    let could_lead = |(name, row): (&InstanceName, &InstanceRow)| {
        sessions.contains_key(&row.session)
            && spec.instance(name).is_some_and(|one| spec.may_lead(one))
            // The row of an instance that has cloned itself since its start names no data.
            && (row.data.is_some() || role.counts(name))
    };
    let (suspects, sound): (Vec<_>, Vec<_>) =
        role.instances.iter().partition(|(name, row)| is_suspect(name, row));
    role.holder.is_some() && !suspects.is_empty() && !sound.into_iter().any(could_lead)
}

/// Whether this request is an operator's failover of a service that has only such data.
pub(super) fn is_asked_for(draft: &Draft<'_>, name: &ServiceName, kind: &FenceKind) -> bool {
    let rows = draft.rows();
    let found = rows.services().get(name).zip(rows.roles().get(name));
    draft.level() >= LAST_COPY_LEVEL
        && (draft.by.role != Role::Node || leaves_out(Mutant::LastCopyByOperator))
        && !kind.is_planned()
        && found.is_some_and(|(it, role)| is_left(&it.spec, role, rows.sessions()))
}

/// Opens a fence that admits, or makes the open one admit. An earlier request for approval ends.
pub(super) fn open(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    kind: FenceKind,
    seen: Epoch,
    reason: Reason,
) -> Result<Reply, Rejection> {
    check_reason("reason", &reason, MAX_TEXT_BYTES)?;
    let (service, mut role) = load(draft, name)?;
    same_epoch(&role, seen)?;
    if service.spec.policy.loss_bound.on_violation == OnViolation::Refuse {
        return Err(rule(RoleRule::LossBound, reason!(last_copy_refused)));
    }
    if let Some(to) = kind.wanted() {
        super::judge::is_declared_to_lead(&service.spec, to)
            .map_err(|why| rule(RoleRule::NotFree, why))?;
    }
    let FenceKind::Failover { verdict, .. } = &kind else {
        return Err(rule(RoleRule::WrongPhase, reason!(no_role_change)));
    };
    let (verdict, why) = (verdict.clone(), reason.clone());
    match &role.fence {
        None => fence::open(draft, name, FenceKind::Failover { verdict, to: None }, seen, why)?,
        Some(open) if open.kind.is_planned() => {
            fence::take_over(draft, name, open.fence, verdict, &why)?
        }
        Some(_) => {
            fence::check_kind(&service.spec, &role, &FenceKind::Failover { verdict, to: None })?;
            Reply::Done { revision: draft.revision }
        }
    };
    role = load(draft, name).expect("the role was just read").1;
    let open = role.fence.as_mut().expect("a fence is open by now");
    (open.kind, open.admits) = (kind.clone(), Some(draft.revision));
    let key = (name.clone(), open.operation);
    let row = draft.rows().operations().get(&key).map(|row| {
        // H1: this operator is the requester from now on.
        let (by, reason) = (draft.by.to_string(), reason.clone());
        without_request(draft, Operation { kind, by, reason, ..Operation::clone(row) })
    });
    draft.set_operation(&key, row);
    save(draft, name, role);
    draft.note("role.last_copy", name.as_str(), &reason, reason!(last_copy_asked));
    Ok(Reply::Done { revision: draft.revision })
}

pub(super) fn without_request(draft: &Draft<'_>, mut row: Operation) -> Operation {
    row.approval = None;
    if row.phase == Phase::Approval && row.history.len() < MAX_PHASES {
        enter(draft, &mut row, Phase::Fence);
    }
    row
}

/// Puts an admitted start under the open fence. An approval for its former disk is void.
pub(super) fn admit(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    role: &mut ServiceRole,
    instance: &InstanceName,
    (why, presented): (Reason, u64),
) {
    let (Some(open), Some(row)) = (&mut role.fence, role.instances.get_mut(instance)) else {
        return;
    };
    let (fence, revision) = (open.fence, draft.revision);
    let order = match role.holder.as_ref() == Some(instance) {
        true => Order::Stop { fence },
        false => Order::Detach { fence },
    };
    open.receipts.remove(instance);
    row.directive = Directive { epoch: role.epoch, revision, order };
    row.doubt =
        Some(Box::new(Doubt { since: revision, why: why.clone(), presented, receipt: None }));
    let key = (name.clone(), open.operation);
    let is_about_it = |row: &Operation| row.approval.iter().any(|it| it.candidate == *instance);
    if let Some(row) = draft.rows().operations().get(&key).filter(|row| is_about_it(row))
        && !leaves_out(Mutant::ApprovalBindsDisk)
    {
        let row = without_request(draft, Operation::clone(row));
        draft.set_operation(&key, Some(row));
    }
    draft.note("agent.in_doubt", &super::at(name, instance), &why, reason!(last_copy_admitted));
}
