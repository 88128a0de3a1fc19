//! Below feature level 18, a cutover or a weakening policy change stored only the names of its
//! approvers. This module builds full approval requests from those names, for API readers and for
//! the conversion of the state.

use crate::authz::{AccessRole, Principal};
use crate::cutover::CutoverPhase;
use crate::id::{Revision, ServiceName};
use crate::reason::Reason;
use crate::spec::{ApprovalPolicy, Policy};
use crate::state::change_approval::{self, ChangeApproval};
use crate::state::cutover::row::CutoverRow;
use crate::state::role::approval_request::ApprovalVote;
use crate::state::role::row::{Approval, ApprovalDecision};
use crate::time::WallMs;

fn with_approver_votes<'a>(
    mut asked: Approval,
    names: impl Iterator<Item = &'a String>,
) -> Approval {
    let terms = asked.terms.get_or_insert_default();
    let vote = |name: &String| ApprovalVote {
        by: Principal::new(AccessRole::Approver, name),
        reason: Reason::NONE,
        unproven_fence: false,
    };
    terms.votes = names.map(vote).collect();
    asked
}

/// Builds the approval request of a cutover that is waiting for approvers. The request has the
/// cutover's id, and its `expire_ms` counts from `now`.
pub(in crate::state) fn cutover_request(
    row: &CutoverRow,
    rules: &ApprovalPolicy,
    now: WallMs,
) -> Option<Approval> {
    let (_, asked_at) =
        row.history.last().filter(|_| row.is_in_progress() && row.stage == CutoverPhase::Ask)?;
    let mut asked =
        with_approver_votes(row.new_approval_request(row.id, rules, now), row.approvers.iter());
    asked.terms.get_or_insert_default().asked_at = *asked_at;
    Some(asked)
}

/// Builds the approval request for a weakening policy change. The request expires together with the
/// oldest vote that is still valid; returns `None` if no vote is.
pub(in crate::state) fn policy_request(
    name: &ServiceName,
    row: &ChangeApproval,
    in_force: &Policy,
    (id, now): (Revision, WallMs),
) -> Option<Approval> {
    let recent = || {
        row.legacy_approvers.iter().filter(|(_, at)| change_approval::is_within_validity(**at, now))
    };
    let oldest = recent().map(|(_, at)| *at).min()?;
    let asked = change_approval::new_request(name, (in_force, &row.policy), &[], id, oldest);
    let mut asked = with_approver_votes(asked, recent().map(|(name, _)| name));
    if recent().count() >= in_force.approvals.needed as usize {
        let by = recent().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", ");
        asked.answer = Some(ApprovalDecision { granted: true, by, reason: Reason::NONE });
    }
    Some(asked)
}
