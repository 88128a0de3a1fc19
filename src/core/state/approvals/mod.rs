//! Lists approval requests and dispatches votes, for role changes, takeovers, cutovers and policy
//! changes that weaken a guarantee.
//!
//! Each request is stored in the row that waits for it, so that a single log entry counts the last
//! vote and acts on the result. All kinds share the type [`Approval`], the vote counting in
//! `ballot`, one command and one list.

pub(super) mod ballot;

use std::borrow::Cow;

use super::describe::check_reason_length;
use super::journal::Transaction;
use super::legacy::approver_names;
use super::pair::PairChange;
use super::pair::row::SiteTakeoverStage;
use super::role::row::Approval;
use super::version::APPROVALS_LEVEL;
use super::{ReplicatedState, change_approval, cutover, pair, role};
use crate::command::ApprovalCommand;
use crate::id::{Revision, ServiceName};
use crate::limits::MAX_TEXT_BYTES;
use crate::reply::{Rejection, Reply};
use crate::role::RoleChangePhase;

/// The operation or change that waits for an approval.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApprovalSubject {
    /// The failover or switchover with this id.
    RoleChange(Revision),
    /// The takeover from the lost site of an active-active pair. The takeover has the same id as
    /// the request.
    Takeover,
    /// The cutover with this id.
    Cutover(Revision),
    /// A policy change that weakens a guarantee of the service.
    Policy,
    /// The takeover from an external primary, which Regent does not manage. The takeover has the
    /// same id as the request.
    Source,
}

/// An approval request, together with the service and the operation that it belongs to.
#[derive(Clone, Debug)]
pub struct ApprovalRequest<'a> {
    /// Name of the service or active-active pair.
    pub service: &'a ServiceName,
    /// The operation or change that waits for this request.
    pub subject: ApprovalSubject,
    /// The kind of the waiting operation, such as `takeover`, or `policy` for a policy change.
    pub kind: &'static str,
    /// The primary or site that loses its role if the request is approved; `None` if the request
    /// specifies none.
    pub from: Option<&'a str>,
    /// The request's text, terms and votes.
    pub approval: Cow<'a, Approval>,
    /// True if the request is still waiting for votes.
    pub is_open: bool,
}

impl ReplicatedState {
    /// Returns the approval requests of all kinds that are still stored, including those already
    /// decided.
    pub fn approval_requests(&self) -> impl Iterator<Item = ApprovalRequest<'_>> {
        self.role_change_requests()
            .chain(self.site_takeover_requests())
            .chain(self.cutover_requests())
            .chain(self.policy_requests())
            .chain(self.external_takeover_requests())
    }

    fn external_takeover_requests(&self) -> impl Iterator<Item = ApprovalRequest<'_>> {
        self.extras().iter().filter_map(|(service, row)| {
            let asked = &row.outside.as_ref()?.request.as_ref()?.approval;
            let rules = &self.services().get(service)?.spec.policy.approvals;
            Some(ApprovalRequest {
                service,
                subject: ApprovalSubject::Source,
                kind: "source-takeover",
                from: None,
                approval: Cow::Borrowed(asked),
                is_open: asked.answer.is_none()
                    && asked.stale_reason(rules, self.at).is_none()
                    && self.external_primary(service).is_some(),
            })
        })
    }

    fn role_change_requests(&self) -> impl Iterator<Item = ApprovalRequest<'_>> {
        self.operations().iter().filter_map(|((service, id), row)| {
            let asked = row.approval.as_ref()?;
            let waits = matches!(
                row.phase,
                RoleChangePhase::Prepare | RoleChangePhase::Fence | RoleChangePhase::Approval
            );
            Some(ApprovalRequest {
                service,
                subject: ApprovalSubject::RoleChange(*id),
                kind: row.kind.name(),
                from: row.from.as_ref().map(|name| name.as_str()),
                approval: Cow::Borrowed(asked),
                is_open: waits && asked.answer.is_none(),
            })
        })
    }

    fn site_takeover_requests(&self) -> impl Iterator<Item = ApprovalRequest<'_>> {
        self.pairs().iter().filter_map(|(service, pair)| {
            let row = pair.takeover.as_ref()?;
            Some(ApprovalRequest {
                service,
                subject: ApprovalSubject::Takeover,
                kind: "takeover",
                from: Some(pair.spec.sites[row.lost].as_str()),
                approval: Cow::Borrowed(&row.asked),
                is_open: row.stage == SiteTakeoverStage::Asked && row.asked.answer.is_none(),
            })
        })
    }

    fn cutover_requests(&self) -> impl Iterator<Item = ApprovalRequest<'_>> {
        self.cutovers().iter().filter_map(|(service, row)| {
            let approval = if self.feature_level() >= APPROVALS_LEVEL {
                Cow::Borrowed(row.approval.as_deref()?)
            } else {
                let rules = &self.services().get(service)?.spec.policy.approvals;
                let mut asked = approver_names::cutover_request(row, rules, self.at)?;
                asked.terms.get_or_insert_default().expires_at = None;
                Cow::Owned(asked)
            };
            Some(ApprovalRequest {
                service,
                subject: ApprovalSubject::Cutover(row.id),
                kind: row.goal.name(),
                from: None,
                is_open: row.is_in_progress() && approval.answer.is_none(),
                approval,
            })
        })
    }

    fn policy_requests(&self) -> impl Iterator<Item = ApprovalRequest<'_>> {
        self.allowances().iter().filter_map(|(service, row)| {
            let asked = row.approval.as_deref()?;
            let rules = &self.services().get(service)?.spec.policy.approvals;
            Some(ApprovalRequest {
                service,
                subject: ApprovalSubject::Policy,
                kind: "policy",
                from: None,
                approval: Cow::Borrowed(asked),
                is_open: asked.answer.is_none() && asked.stale_reason(rules, self.at).is_none(),
            })
        })
    }
}

pub(super) fn run(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    command: ApprovalCommand,
) -> Result<Reply, Rejection> {
    let (id, say, reason) = match command {
        ApprovalCommand::Vote { approval, say, reason } => (approval, say, reason),
        ApprovalCommand::AskAgain { approval } => {
            return cutover::approval::renew_stale_request(tx, name, approval);
        }
    };
    check_reason_length("reason", &reason, MAX_TEXT_BYTES)?;
    let rows = tx.tables();
    let is_it = |asked: &Approval| {
        asked.id == id
            || asked.terms.as_ref().and_then(|it| it.replaces.as_ref()).is_some_and(|it| it.0 == id)
    };
    if rows.pairs().contains_key(name) {
        pair::run(tx, name, PairChange::Vote { question: id, say, reason })
    } else if rows.cutovers().get(name).and_then(|row| row.approval.as_deref()).is_some_and(is_it) {
        cutover::approval::vote(tx, name, id, say, &reason)
    } else if rows.allowances().get(name).and_then(|row| row.approval.as_deref()).is_some_and(is_it)
    {
        change_approval::vote(tx, name, id, say, &reason)
    } else if role::external_primary::has_approval_request(rows, name, id) {
        role::external_primary::vote_on_takeover(tx, name, say, &reason)
    } else {
        role::vote::cast_vote(tx, name, id, say, reason)
    }
}

impl ApprovalRequest<'_> {
    /// Returns the instance that an approval would make primary, or `None` if the request has no
    /// candidate.
    pub fn candidate(&self) -> Option<&str> {
        let has_loss = self.approval.terms.as_ref().is_some_and(|it| it.least.is_some());
        let names_one = self.subject != ApprovalSubject::Policy
            && (self.subject != ApprovalSubject::Source || has_loss);
        names_one.then_some(self.approval.candidate.as_str())
    }

    /// Returns the id under which alerts refer to this request. A role change uses its operation
    /// id, which stays the same if it repeats the request with different figures.
    pub fn id(&self) -> Revision {
        match self.subject {
            ApprovalSubject::RoleChange(id) => id,
            _ => self.approval.id,
        }
    }
}
