//! What people are asked, and when a question stops counting (protocol.md H2, H3).
//!
//! A question never changes after it was asked, so its number binds the plan: the candidate, the rules that
//! a yes overrides, and the ceilings. Another plan is another question, and begins without answers.

use std::fmt;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::grant_checks::{FailoverEvidence, check_promotable};
use super::row::{Approval, RoleOperation, ServiceRole};
use super::{
    announcement, load_role, not_found, operation_with_phase, require_coordinator, rule_violation,
    save_role,
};
use crate::authz::Principal;
use crate::calendar::TimeSpan;
use crate::id::{InstanceName, Revision, ServiceName};
use crate::limits::MAX_TEXT_BYTES;
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleRule};
use crate::role::{DataLoss, FenceKind, Position, RoleChangePhase};
use crate::spec::ApprovalPolicy;
use crate::state::describe::truncate_reason;
use crate::state::journal::Transaction;
use crate::state::version::DISASTER_RECOVERY_LEVEL;
use crate::state::windows::find_freeze;
use crate::time::WallMs;

/// What the leader asks. `apply` computes the loss itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ApprovalProposal {
    /// The instance that would be primary.
    #[n(0)]
    pub candidate: InstanceName,
    /// How far its WAL reaches; `None`: that is not known.
    #[n(1)]
    pub holds: Option<Position>,
    /// The rules that a yes overrides.
    #[n(2)]
    pub overrides: Vec<OverridableRule>,
    /// The question in one sentence.
    #[n(3)]
    pub text: Reason,
    /// The question that this one replaces, and why that is void.
    #[n(4)]
    pub replaces: Option<(Revision, Reason)>,
}

/// A rule that people can override. `primary_regions` and `data_regions` are not among them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum OverridableRule {
    /// The candidate may lack more than the policy allows.
    #[n(0)]
    LossBound,
    /// The candidate is further away than an automatic failover may go.
    #[n(1)]
    Scope,
    /// The old primary may still run.
    #[n(2)]
    UnprovenFence,
    /// A freeze holds automatic failovers back.
    #[n(3)]
    Freeze,
    /// The policy asks before such a failover.
    #[n(4)]
    #[serde(skip)]
    Policy,
}

impl fmt::Display for OverridableRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::LossBound => "loss_bound",
            Self::Scope => "max_failover_scope",
            Self::UnprovenFence => "unproven-fence",
            Self::Freeze => "freeze",
            Self::Policy => "ask_before_failover",
        })
    }
}

/// What one person says.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum VoteChoice {
    /// Yes to the question as it was asked.
    #[n(0)]
    Yes,
    /// Yes, and no proof of the old primary's end is waited for.
    #[n(1)]
    YesUnproven,
    /// No. One no decides.
    #[n(2)]
    No,
    /// The person takes an own yes back.
    #[n(3)]
    Withdraw,
}

/// One person's yes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ApprovalVote {
    /// The certificate.
    #[n(0)]
    pub by: Principal,
    /// Why.
    #[n(1)]
    pub reason: Reason,
    /// It also allows an unproven fence.
    #[n(2)]
    pub unproven_fence: bool,
}

/// What a question binds beside its candidate and its loss.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ApprovalTerms {
    /// The candidate must hold at least this.
    #[n(0)]
    pub least: Option<Position>,
    /// The loss in milliseconds if the old primary ended when it was heard last. No rule rests on it.
    #[n(1)]
    pub likely_ms: Option<u64>,
    /// The old primary ends by itself so many milliseconds after its last renewal; `None`: it may not.
    #[n(2)]
    pub ends_after_ms: Option<u64>,
    /// The policy allows this loss: without an answer, the failover goes on when the hold has ended.
    #[n(3)]
    pub goes_on_alone: bool,
    /// The rules that each yes overrides.
    #[n(4)]
    pub overrides: Vec<OverridableRule>,
    /// The policy's rules for answers, as they were when it was asked.
    #[n(5)]
    pub rules: ApprovalPolicy,
    /// When it was asked.
    #[n(6)]
    pub asked_at: WallMs,
    /// When it expires, on the wall clocks of the nodes; `None`: never.
    #[n(7)]
    pub expires_at: Option<WallMs>,
    /// Each yes that counts.
    #[n(8)]
    pub votes: Vec<ApprovalVote>,
    /// The question that this one replaces, and why that is void.
    #[n(9)]
    pub replaces: Option<(Revision, Reason)>,
    /// Why it ended before its fence; empty: it did not.
    #[n(10)]
    pub withdrawn: Reason,
}

impl ApprovalTerms {
    pub(in crate::state) fn new(rules: &ApprovalPolicy, now: WallMs) -> Self {
        let mut terms = Self { rules: rules.clone(), asked_at: now, ..Self::default() };
        terms.restart_expiry(now);
        terms
    }

    pub(in crate::state) fn restart_expiry(&mut self, now: WallMs) {
        let ms = self.rules.expire_ms;
        self.expires_at = (ms > 0).then(|| WallMs(now.0.saturating_add(ms)));
    }
}

impl Approval {
    /// Whether enough people said yes.
    pub fn is_granted(&self) -> bool {
        self.answer.as_ref().is_some_and(|answer| answer.granted)
    }

    /// Whether a person said no.
    pub fn is_denied(&self) -> bool {
        self.answer.as_ref().is_some_and(|answer| !answer.granted)
    }

    /// Why no yes to it counts any more, whatever the candidate holds.
    pub fn stale_reason(&self, rules: &ApprovalPolicy, now: WallMs) -> Option<Reason> {
        let terms = self.terms.as_ref()?;
        if terms.expires_at.is_some_and(|at| at <= now) && !leaves_out(Mutant::ApprovalExpires) {
            return Some(reason!(approval_expired));
        }
        (terms.rules != *rules).then_some(reason!(approval_rules_changed))
    }

    /// The ceiling that this plan breaks. A value that was unknown to people may be anything.
    pub fn violated_limit(
        &self,
        candidate: &InstanceName,
        candidate_position: Option<Position>,
        loss: DataLoss,
    ) -> Option<Reason> {
        if self.candidate != *candidate {
            return Some(reason!(candidate_changed, candidate, was = self.candidate));
        }
        let least = self.terms.as_ref().and_then(|terms| terms.least);
        if let Some(least) =
            least.filter(|least| !candidate_position.is_some_and(|at| at.covers(least)))
            && !leaves_out(Mutant::CeilingsBind)
        {
            return Some(reason!(candidate_holds_less, candidate, shown = least.end));
        }
        let above = |value: Option<u64>, most: Option<u64>, unit| match (value, most?) {
            (Some(value), most) if value <= most => None,
            (Some(value), most) => Some(reason!(loss_above_ceiling, value, unit, most)),
            (None, most) => Some(reason!(loss_unknown_now, most, unit)),
        };
        above(loss.ms, self.loss.ms, "ms").or_else(|| above(loss.bytes, self.loss.bytes, "bytes"))
    }
}

/// Refuses a person whom the policy does not name.
pub(in crate::state) fn require_approver(
    rules: &ApprovalPolicy,
    by: &Principal,
) -> Result<(), Rejection> {
    if rules.admits(&by.name) {
        return Ok(());
    }
    Err(Rejection::Invalid {
        field: "policy.approvals.approvers".to_owned(),
        problem: reason!(not_an_approver, name = by.name),
        fix: reason!(fix_ask_approvers, approvers = rules.approvers),
    })
}

pub(super) fn open_request(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    operation: Revision,
    question: ApprovalProposal,
) -> Result<Reply, Rejection> {
    require_coordinator(tx)?;
    let (service, role) = load_role(tx, name)?;
    let key = (name.clone(), operation);
    let Some(was) = tx.tables().operations().get(&key) else {
        return Err(not_found("operation", format!("{name}/{operation}")));
    };
    let mut row = match was.phase {
        RoleChangePhase::Fence => operation_with_phase(tx, &key, RoleChangePhase::Approval)?,
        _ if was.phase == RoleChangePhase::Approval || was.is_announced_failover() => {
            RoleOperation::clone(was)
        }
        phase => {
            return Err(rule_violation(RoleRule::WrongPhase, reason!(in_phase, phase)));
        }
    };
    let ApprovalProposal { candidate, holds: candidate_position, overrides, text, replaces } =
        question;
    // A proposal that comes twice must not strike the answers to the first one.
    if let Some(open) =
        row.approval.as_ref().filter(|it| Some(it.id) != replaces.as_ref().map(|it| it.0))
    {
        return Ok(Reply::Unchanged { revision: open.id });
    }
    check_promotable(&service.spec, &role, &candidate)
        .map_err(|why| rule_violation(RoleRule::NotFree, why))?;
    let case = FailoverEvidence::from_tables(tx.tables(), name, &service.spec, &role, None);
    // Such a request waives no proof, so a policy that allows no loss has it too.
    let is_plain = tx.feature_level() >= DISASTER_RECOVERY_LEVEL
        && !overrides.is_empty()
        && overrides
            .iter()
            .all(|rule| matches!(rule, OverridableRule::Scope | OverridableRule::Policy));
    if !case.can_approve_loss(&candidate) && !is_plain {
        return Err(rule_violation(RoleRule::LossBound, reason!(policy_refuses)));
    }
    let loss = case.loss_for_approvers(&candidate, candidate_position);
    let without_out = overrides.contains(&OverridableRule::UnprovenFence);
    let why = replaces.as_ref().map_or(Reason::NONE, |(id, why)| reason!(replaces_void, id, why));
    let freeze = role.holder.as_ref().and_then(|it| {
        find_freeze(tx.tables(), name, it, TimeSpan::starting_at(tx.proposed_at, 1))
    });
    let is_frozen = freeze.is_some() && row.is_automatic() && role.fence.is_none();
    let is_sound = role.untrusted_admission(&candidate).is_none();
    let terms = ApprovalTerms {
        least: candidate_position,
        likely_ms: candidate_position
            .filter(|_| is_sound)
            .and_then(|candidate_position| case.likely_loss_ms_at(&candidate_position)),
        ends_after_ms: case.stops_after_ms(),
        goes_on_alone: case.policy_allows_cross_region(&candidate, loss)
            && !is_frozen
            && !case.lacks_required_approval(&candidate),
        overrides,
        replaces,
        ..ApprovalTerms::new(&service.spec.policy.approvals, tx.proposed_at)
    };
    let (id, question) = (tx.revision, truncate_reason(text, MAX_TEXT_BYTES));
    let outcome = reason!(asked, id, question, loss);
    let terms = Some(Box::new(terms));
    if let (None, FenceKind::Failover { to, .. }) = (&role.fence, &mut row.kind) {
        *to = Some(candidate.clone());
    }
    row.approval =
        Some(Approval { id, candidate, loss, without_out, question, answer: None, terms });
    tx.set_operation(&key, Some(row));
    save_role(tx, name, role);
    tx.audit("approval.opened", name.as_str(), &why, &outcome);
    Ok(Reply::Done { revision: id })
}

/// H3: a primary that renews its lease is there, so a question before the fence has lost its reason.
pub(super) fn withdraw_for_renewal(tx: &mut Transaction<'_>, name: &ServiceName) {
    let rows = tx.tables();
    let Some(role) = rows.roles().get(name) else { return };
    let row = role.operation.and_then(|id| rows.operations().get(&(name.clone(), id)));
    // The agent of a dead server renews too, so the leader itself ends the request of a held-back failover.
    let is_asked = |row: &RoleOperation| {
        row.approval.as_ref().map_or(row.is_automatic(), |it| !it.outlasts_renewals())
    };
    if row.is_some_and(|row| row.is_announced_failover() && is_asked(row))
        && !leaves_out(Mutant::RenewalWithdraws)
    {
        let role = ServiceRole::clone(role);
        announcement::abort_announced(tx, name, role, &reason!(primary_renewed))
            .expect("the operation was just read");
    }
}
