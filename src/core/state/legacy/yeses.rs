//! Below feature level 18, a cutover and a weaker policy kept only the names of their approvers. These
//! functions make approval requests of them, for readers and for the conversion.

use crate::authz::{Principal, Role};
use crate::cutover::Stage;
use crate::id::{Revision, ServiceName};
use crate::reason::Reason;
use crate::spec::{Approvals, Policy};
use crate::state::allowance::{self, Allowance};
use crate::state::cutover::row::Cutover;
use crate::state::role::question::Vote;
use crate::state::role::row::{Answer, Approval};
use crate::time::WallMs;

fn with_yeses<'a>(mut asked: Approval, names: impl Iterator<Item = &'a String>) -> Approval {
    let terms = asked.terms.get_or_insert_default();
    let vote = |name: &String| Vote {
        by: Principal::new(Role::Approver, name),
        reason: Reason::NONE,
        unproven_fence: false,
    };
    terms.votes = names.map(vote).collect();
    asked
}

/// The request has the id of the cutover. Its `expire_ms` counts from `now`.
pub(in crate::state) fn of_cutover(
    row: &Cutover,
    rules: &Approvals,
    now: WallMs,
) -> Option<Approval> {
    let (_, asked_at) = row.history.last().filter(|_| row.is_open() && row.stage == Stage::Ask)?;
    let mut asked = with_yeses(row.request(row.id, rules, now), row.approvers.iter());
    asked.terms.get_or_insert_default().asked_at = *asked_at;
    Some(asked)
}

/// The request ends with the oldest yes that still counts.
pub(in crate::state) fn of_allowance(
    name: &ServiceName,
    row: &Allowance,
    in_force: &Policy,
    (id, now): (Revision, WallMs),
) -> Option<Approval> {
    let recent = || row.people.iter().filter(|(_, at)| allowance::is_recent(**at, now));
    let oldest = recent().map(|(_, at)| *at).min()?;
    let asked = allowance::request(name, (in_force, &row.policy), &[], id, oldest);
    let mut asked = with_yeses(asked, recent().map(|(name, _)| name));
    if recent().count() >= in_force.approvals.needed as usize {
        let by = recent().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", ");
        asked.answer = Some(Answer { granted: true, by, reason: Reason::NONE });
    }
    Some(asked)
}
