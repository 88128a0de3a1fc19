//! Handles the approval of a cutover that loses data or would share a WAL archive. The request is
//! created in the stage `ask`.
//!
//! The approval must still be valid when writes stop; see the restore approval rule (R5). If it
//! expires during the stage `ready`, a new request replaces it and the cutover waits in that stage.

use super::CutoverUpdate;
use crate::cutover::CutoverPhase;
use crate::id::{Revision, ServiceName};
use crate::limits::{MAX_APPROVERS, MAX_TEXT_BYTES};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};
use crate::state::approvals::ballot;
use crate::state::describe::{check_reason_length, invalid, not_found};
use crate::state::journal::Transaction;
use crate::state::role::approval_request::{VoteChoice, require_approver};
use crate::state::role::{self, require_coordinator};
use crate::state::version::APPROVALS_LEVEL;

pub(in crate::state) fn vote(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    id: Revision,
    say: VoteChoice,
    reason: &Reason,
) -> Result<Reply, Rejection> {
    role::active_passive_service(tx, name)?;
    let run = CutoverUpdate::load_latest(tx, name)
        .ok_or_else(|| not_found("approval", format!("{name}/{id}")))?;
    run.vote(Some(id), say, reason)
}

pub(in crate::state) fn renew_stale_request(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    id: Revision,
) -> Result<Reply, Rejection> {
    require_coordinator(tx)?;
    role::active_passive_service(tx, name)?;
    let is_it = |run: &CutoverUpdate<'_, '_>| {
        run.row.blocking_approval_request().is_some_and(|asked| asked.id == id)
    };
    let Some(mut run) = CutoverUpdate::load_latest(tx, name).filter(is_it) else {
        return Ok(Reply::Unchanged { revision: id });
    };
    Ok(if run.replace_stale_request() { run.save() } else { Reply::Unchanged { revision: id } })
}

impl CutoverUpdate<'_, '_> {
    /// Returns true if the cutover must wait for approvers. Creates the approval request if one is
    /// due, and replaces a stale one.
    pub(super) fn waits_for_approvers(&mut self) -> bool {
        let rules = &self.service.spec.policy.approvals;
        if self.tx.feature_level() < APPROVALS_LEVEL {
            return self.row.stage == CutoverPhase::Ask
                && self.row.approvers.len() < rules.needed as usize;
        }
        if self.row.stage == CutoverPhase::Ask && self.row.approval.is_none() {
            self.row.approval = Some(Box::new(self.row.new_approval_request(
                self.tx.revision,
                rules,
                self.tx.proposed_at,
            )));
        }
        self.replace_stale_request();
        self.row.blocking_approval_request().is_some_and(|asked| !asked.is_granted())
    }

    fn replace_stale_request(&mut self) -> bool {
        let (rules, now) = (&self.service.spec.policy.approvals, self.tx.proposed_at);
        let void = self
            .row
            .blocking_approval_request()
            .and_then(|old| Some((old.id, old.stale_reason(rules, now)?)));
        let Some((id, why)) = void else { return false };
        let mut asked = self.row.new_approval_request(self.tx.revision, rules, now);
        let outcome = reason!(about, subject = asked.id, why = asked.question);
        self.tx.audit(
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

    fn no_approval_needed_error(&self) -> Rejection {
        invalid(
            "id",
            reason!(cutover_needs_no_approver, cutover = self.row.id),
            reason!(fix_see_cutover),
        )
    }

    fn vote(
        mut self,
        id: Option<Revision>,
        say: VoteChoice,
        reason: &Reason,
    ) -> Result<Reply, Rejection> {
        let rules = &self.service.spec.policy.approvals;
        let mut asked = self
            .row
            .blocking_approval_request()
            .ok_or_else(|| self.no_approval_needed_error())?
            .clone();
        ballot::check_request_current(&asked, id.unwrap_or(asked.id), rules, self.tx.proposed_at)?;
        // A cutover does not fence a primary, so there is no fencing proof for the vote to waive.
        let say = if say == VoteChoice::YesUnproven { VoteChoice::Yes } else { say };
        let outcome = ballot::add_vote(
            self.tx,
            &mut asked,
            (rules, (&self.row.by, self.row.goal.name())),
            say,
            reason,
        )?;
        let votes = asked.terms.iter().flat_map(|terms| &terms.votes);
        self.row.approvers = votes.map(|vote| vote.by.name.clone()).collect();
        if say == VoteChoice::Yes {
            self.record_audit("cutover.approved", reason);
        } else {
            let outcome = reason!(about, subject = asked.id, why = outcome);
            self.tx.audit("approval.answered", self.name.as_str(), reason, outcome);
        }
        self.row.approval = Some(Box::new(asked));
        match say {
            VoteChoice::No => {
                self.abort(vec![reason!(denied_by, by = self.tx.principal, why = reason)])
            }
            _ => self.advance_stages(),
        }
        Ok(self.save())
    }

    /// Applies an approval that refers to the cutover's id instead of a request id. The vote counts
    /// for the newest request.
    pub(super) fn approve(mut self, reason: &Reason) -> Result<Reply, Rejection> {
        check_reason_length("reason", reason, MAX_TEXT_BYTES)?;
        if self.tx.feature_level() >= APPROVALS_LEVEL {
            return self.vote(None, VoteChoice::Yes, reason);
        }
        let (rules, by) = (&self.service.spec.policy.approvals, self.tx.principal);
        if !self.row.is_in_progress() || self.row.stage != CutoverPhase::Ask {
            return Err(self.no_approval_needed_error());
        }
        require_approver(rules, by)?;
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
        self.record_audit("cutover.approved", reason);
        self.advance_stages();
        Ok(self.save())
    }
}
