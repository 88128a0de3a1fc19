//! The approval of a cutover that loses data (protocol.md H).
//!
//! The request opens with the stage `ask`. A yes must still count when the writes stop, so a request that
//! expires during the stage `ready` is asked again, and the cutover waits there.

use super::Run;
use crate::cutover::Stage;
use crate::id::{Revision, ServiceName};
use crate::limits::{MAX_APPROVERS, MAX_TEXT_BYTES};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};
use crate::state::approvals::ballot;
use crate::state::describe::{check_reason, invalid, not_found};
use crate::state::journal::Draft;
use crate::state::role::question::{Say, admitted};
use crate::state::role::{self, by_cluster};
use crate::state::version::APPROVALS_LEVEL;

pub(in crate::state) fn vote(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    id: Revision,
    say: Say,
    reason: &Reason,
) -> Result<Reply, Rejection> {
    role::active(draft, name)?;
    let run =
        Run::newest(draft, name).ok_or_else(|| not_found("approval", format!("{name}/{id}")))?;
    run.vote(Some(id), say, reason)
}

pub(in crate::state) fn ask_again(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    id: Revision,
) -> Result<Reply, Rejection> {
    by_cluster(draft)?;
    role::active(draft, name)?;
    let is_it = |run: &Run<'_, '_>| run.row.binding_approval().is_some_and(|asked| asked.id == id);
    let Some(mut run) = Run::newest(draft, name).filter(is_it) else {
        return Ok(Reply::Unchanged { revision: id });
    };
    Ok(if run.replace_void_request() { run.save() } else { Reply::Unchanged { revision: id } })
}

impl Run<'_, '_> {
    /// Opens the request when it is due.
    pub(super) fn waits_for_approvers(&mut self) -> bool {
        let rules = &self.service.spec.policy.approvals;
        if self.draft.level() < APPROVALS_LEVEL {
            return self.row.stage == Stage::Ask
                && self.row.approvers.len() < rules.needed as usize;
        }
        if self.row.stage == Stage::Ask && self.row.approval.is_none() {
            self.row.approval =
                Some(Box::new(self.row.request(self.draft.revision, rules, self.draft.at)));
        }
        self.replace_void_request();
        self.row.binding_approval().is_some_and(|asked| !asked.is_granted())
    }

    fn replace_void_request(&mut self) -> bool {
        let (rules, now) = (&self.service.spec.policy.approvals, self.draft.at);
        let void =
            self.row.binding_approval().and_then(|old| Some((old.id, old.why_stale(rules, now)?)));
        let Some((id, why)) = void else { return false };
        let mut asked = self.row.request(self.draft.revision, rules, now);
        let outcome = reason!(about, subject = asked.id, why = asked.question);
        self.draft.note(
            "approval.opened",
            self.name.as_str(),
            reason!(replaces_void, id, why),
            outcome,
        );
        asked.terms.get_or_insert_default().replaces = Some((id, why));
        self.row.approval = Some(Box::new(asked));
        self.row.approvers.clear();
        true
    }

    fn needs_no_approver(&self) -> Rejection {
        invalid(
            "id",
            reason!(cutover_needs_no_approver, cutover = self.row.id),
            reason!(fix_see_cutover),
        )
    }

    fn vote(mut self, id: Option<Revision>, say: Say, reason: &Reason) -> Result<Reply, Rejection> {
        let rules = &self.service.spec.policy.approvals;
        let mut asked =
            self.row.binding_approval().ok_or_else(|| self.needs_no_approver())?.clone();
        ballot::may_vote(&asked, id.unwrap_or(asked.id), rules, self.draft.at)?;
        // A cutover has no fence whose proof a yes could waive.
        let say = if say == Say::YesUnproven { Say::Yes } else { say };
        let outcome = ballot::add(
            self.draft,
            &mut asked,
            (rules, (&self.row.by, self.row.goal.name())),
            say,
            reason,
        )?;
        let votes = asked.terms.iter().flat_map(|terms| &terms.votes);
        self.row.approvers = votes.map(|vote| vote.by.name.clone()).collect();
        if say == Say::Yes {
            self.note("cutover.approved", reason);
        } else {
            let outcome = reason!(about, subject = asked.id, why = outcome);
            self.draft.note("approval.answered", self.name.as_str(), reason, outcome);
        }
        self.row.approval = Some(Box::new(asked));
        match say {
            Say::No => self.give_up(vec![reason!(denied_by, by = self.draft.by, why = reason)]),
            _ => self.go_on(),
        }
        Ok(self.save())
    }

    /// A yes that names the cutover. It counts for the newest request.
    pub(super) fn approve(mut self, reason: &Reason) -> Result<Reply, Rejection> {
        check_reason("reason", reason, MAX_TEXT_BYTES)?;
        if self.draft.level() >= APPROVALS_LEVEL {
            return self.vote(None, Say::Yes, reason);
        }
        let (rules, by) = (&self.service.spec.policy.approvals, self.draft.by);
        if !self.row.is_open() || self.row.stage != Stage::Ask {
            return Err(self.needs_no_approver());
        }
        admitted(rules, by)?;
        if rules.two_person && self.row.by.split_once('/').is_some_and(|(_, it)| it == by.name) {
            let problem = reason!(is_requester, name = by.name);
            return Err(invalid(
                "policy.approvals.two_person",
                problem,
                reason!(fix_other_approver),
            ));
        }
        if self.row.approvers.len() < MAX_APPROVERS {
            self.row.approvers.insert(by.name.clone());
        }
        self.note("cutover.approved", reason);
        self.go_on();
        Ok(self.save())
    }
}
