//! Approval requests for failovers: what a request contains, how it is opened, and when it stops
//! being valid.
//!
//! The plan in a request never changes, so the request's id identifies the candidate, the rules
//! that an approval overrides, and the maximum data loss. A different plan needs a new request,
//! which starts without votes. This is the approval scope rule (H2). Without it, approvers could
//! accept a loss of 2 s, and Regent could then promote another standby that loses 40 s.
//!
//! Under the cross-region approval rule (H3), a lease renewal from the primary withdraws a request
//! that was opened before fencing.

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
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleChangeRule};
use crate::role::{DataLoss, FenceKind, Position, RoleChangePhase};
use crate::spec::ApprovalPolicy;
use crate::state::describe::truncate_reason;
use crate::state::journal::Transaction;
use crate::state::version::DISASTER_RECOVERY_LEVEL;
use crate::state::windows::find_freeze;
use crate::time::WallMs;

/// The Raft leader's proposal to open an approval request. It omits the data loss, which the state
/// machine computes when it applies the proposal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ApprovalProposal {
    /// The instance that would be promoted.
    #[n(0)]
    pub candidate: InstanceName,
    /// End of the candidate's WAL, or `None` if unknown.
    #[n(1)]
    pub holds: Option<Position>,
    /// The rules that an approval of this request overrides.
    #[n(2)]
    pub overrides: Vec<OverridableRule>,
    /// The one-sentence question shown to approvers.
    #[n(3)]
    pub text: Reason,
    /// The id of the request that this request replaces, and why the old request is no longer
    /// valid.
    #[n(4)]
    pub replaces: Option<(Revision, Reason)>,
}

/// A failover restriction that approvers can override. `primary_regions` and `data_regions` can
/// never be overridden.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum OverridableRule {
    /// The failover may lose more data than the policy allows.
    #[n(0)]
    LossBound,
    /// The candidate is outside `max_failover_scope`, which limits how far an automatic failover
    /// may move the primary.
    #[n(1)]
    Scope,
    /// There is no proof that the old primary has stopped.
    #[n(2)]
    UnprovenFence,
    /// A freeze window blocks automatic failovers.
    #[n(3)]
    Freeze,
    /// The policy's `ask_before_failover` setting requires an approval for this failover.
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

/// One approver's response to an approval request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum VoteChoice {
    /// Approves the request as shown.
    #[n(0)]
    Yes,
    /// Approves the request, and also waives the proof that the old primary has stopped.
    #[n(1)]
    YesUnproven,
    /// Denies the request. A single denial decides it.
    #[n(2)]
    No,
    /// Withdraws the approver's own earlier approval.
    #[n(3)]
    Withdraw,
}

/// One approver's vote in favour of an approval request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ApprovalVote {
    /// The approver, as identified by their TLS certificate.
    #[n(0)]
    pub by: Principal,
    /// The reason that the approver gave.
    #[n(1)]
    pub reason: Reason,
    /// True if the approver also waived the proof that the old primary has stopped.
    #[n(2)]
    pub unproven_fence: bool,
}

/// The conditions of an approval request other than its candidate and maximum data loss, together
/// with the votes cast so far.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ApprovalTerms {
    /// The WAL position that the candidate must have reached for the approval to be valid. `None`
    /// means no minimum.
    #[n(0)]
    pub least: Option<Position>,
    /// Estimated data loss in milliseconds, assuming that the old primary stopped when it was last
    /// heard from. It is only shown to approvers, and no safety rule depends on it.
    #[n(1)]
    pub likely_ms: Option<u64>,
    /// Milliseconds after its last lease renewal by which the old primary stops on its own. `None`
    /// means that it may keep running.
    #[n(2)]
    pub ends_after_ms: Option<u64>,
    /// True if the policy already allows this data loss. If nobody answers, the failover then
    /// proceeds once the old primary's failsafe time limit has passed.
    #[n(3)]
    pub goes_on_alone: bool,
    /// The rules that an approval of this request overrides.
    #[n(4)]
    pub overrides: Vec<OverridableRule>,
    /// The policy's approval settings when the request was opened. If they change, the request
    /// becomes invalid.
    #[n(5)]
    pub rules: ApprovalPolicy,
    /// Wall-clock time at which the request was opened.
    #[n(6)]
    pub asked_at: WallMs,
    /// When the request expires, by the coordinators' wall clocks. `None` means never.
    #[n(7)]
    pub expires_at: Option<WallMs>,
    /// The votes in favour that currently count.
    #[n(8)]
    pub votes: Vec<ApprovalVote>,
    /// The id of the request that this request replaces, and why the old request is no longer
    /// valid.
    #[n(9)]
    pub replaces: Option<(Revision, Reason)>,
    /// Why the request was withdrawn before fencing began. Empty if it was not withdrawn.
    #[n(10)]
    pub withdrawn: Reason,
}

impl ApprovalTerms {
    pub(in crate::state) fn new(rules: &ApprovalPolicy, now: WallMs) -> Self {
        let mut terms = Self { rules: rules.clone(), asked_at: now, ..Self::default() };
        terms.restart_expiry(now);
        terms
    }

    /// Sets the expiry to the policy's `expire_ms` after `now`, or to never if that setting is 0.
    pub(in crate::state) fn restart_expiry(&mut self, now: WallMs) {
        let ms = self.rules.expire_ms;
        self.expires_at = (ms > 0).then(|| WallMs(now.0.saturating_add(ms)));
    }
}

impl Approval {
    /// Returns true if enough approvers have approved the request.
    pub fn is_granted(&self) -> bool {
        self.answer.as_ref().is_some_and(|answer| answer.granted)
    }

    /// Returns true if an approver has denied the request.
    pub fn is_denied(&self) -> bool {
        self.answer.as_ref().is_some_and(|answer| !answer.granted)
    }

    /// Returns why the request is no longer valid regardless of the candidate's data: it has
    /// expired, or the policy's approval settings have changed. Returns `None` if neither applies.
    pub fn stale_reason(&self, rules: &ApprovalPolicy, now: WallMs) -> Option<Reason> {
        let terms = self.terms.as_ref()?;
        if terms.expires_at.is_some_and(|at| at <= now)
            && !is_rule_disabled(Mutant::ApprovalExpires)
        {
            return Some(reason!(approval_expired));
        }
        (terms.rules != *rules).then_some(reason!(approval_rules_changed))
    }

    /// Returns why this approval does not cover the promotion of `candidate` with the given WAL
    /// position and data loss, or `None` if it does. A figure that was shown to approvers as
    /// unknown sets no limit.
    pub fn promotion_mismatch_reason(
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
            least.filter(|least| !candidate_position.is_some_and(|at| at.is_at_or_beyond(least)))
            && !is_rule_disabled(Mutant::CeilingsBind)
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

/// Rejects a principal that the policy does not accept as an approver.
pub(in crate::state) fn require_approver(
    rules: &ApprovalPolicy,
    by: &Principal,
) -> Result<(), Rejection> {
    if rules.allows_vote_from(&by.name) {
        return Ok(());
    }
    Err(Rejection::Invalid {
        field: "policy.approvals.approvers".to_owned(),
        problem: reason!(not_an_approver, name = by.name),
        fix: reason!(fix_ask_approvers, approvers = rules.approvers),
    })
}

/// Opens an approval request for an operation, or replaces the operation's current request.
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
            return Err(rule_violation(RoleChangeRule::WrongPhase, reason!(in_phase, phase)));
        }
    };
    let ApprovalProposal { candidate, holds: candidate_position, overrides, text, replaces } =
        question;
    // Keep the open request unless the proposal explicitly replaces it. Otherwise a duplicate
    // proposal would discard the votes already cast.
    if let Some(open) = row
        .approval
        .as_ref()
        .filter(|request| Some(request.id) != replaces.as_ref().map(|replaced| replaced.0))
    {
        return Ok(Reply::Unchanged { revision: open.id });
    }
    check_promotable(&service.spec, &role, &candidate)
        .map_err(|why| rule_violation(RoleChangeRule::NotFree, why))?;
    let case = FailoverEvidence::from_tables(tx.tables(), name, &service.spec, &role, None);
    // A request that overrides only the failover scope or `ask_before_failover` waives no safety
    // proof. It is therefore allowed even if the policy refuses all data loss.
    let is_plain = tx.feature_level() >= DISASTER_RECOVERY_LEVEL
        && !overrides.is_empty()
        && overrides
            .iter()
            .all(|rule| matches!(rule, OverridableRule::Scope | OverridableRule::Policy));
    if !case.can_approve_loss(&candidate) && !is_plain {
        return Err(rule_violation(RoleChangeRule::LossBound, reason!(policy_refuses)));
    }
    let loss = case.loss_for_approvers(&candidate, candidate_position);
    let without_out = overrides.contains(&OverridableRule::UnprovenFence);
    let why = replaces.as_ref().map_or(Reason::NONE, |(id, why)| reason!(replaces_void, id, why));
    let freeze = role.holder.as_ref().and_then(|holder| {
        find_freeze(tx.tables(), name, holder, TimeSpan::starting_at(tx.proposed_at, 1))
    });
    let is_frozen = freeze.is_some() && row.is_automatic() && role.fence.is_none();
    let is_sound = role.quarantine_admission(&candidate).is_none();
    let terms = ApprovalTerms {
        least: candidate_position,
        likely_ms: candidate_position
            .filter(|_| is_sound)
            .and_then(|candidate_position| case.likely_loss_ms_at(&candidate_position)),
        ends_after_ms: case.primary_stop_bound_ms(),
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

/// Aborts an announced failover and withdraws its approval request, because a lease renewal shows
/// that the primary is alive.
///
/// This is the cross-region approval rule (H3). Otherwise a late approval could fence a healthy
/// primary after a network partition has healed.
pub(super) fn withdraw_for_renewal(tx: &mut Transaction<'_>, name: &ServiceName) {
    let rows = tx.tables();
    let Some(role) = rows.roles().get(name) else { return };
    let row = role.operation.and_then(|id| rows.operations().get(&(name.clone(), id)));
    // An agent keeps renewing while its server is dead or stalled. Requests for such failovers
    // therefore survive renewals, and the Raft leader withdraws them itself.
    let is_asked = |row: &RoleOperation| {
        row.approval
            .as_ref()
            .map_or(row.is_automatic(), |request| !request.survives_lease_renewal())
    };
    if row.is_some_and(|row| row.is_announced_failover() && is_asked(row))
        && !is_rule_disabled(Mutant::RenewalWithdraws)
    {
        let role = ServiceRole::clone(role);
        announcement::abort_announced(tx, name, role, &reason!(primary_renewed))
            .expect("the operation was just read");
    }
}
