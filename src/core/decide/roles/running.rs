//! A stalled primary that still runs is not fenced for a failover that needs approval (protocol.md H11).
//!
//! The fence would kill a server that may still recover, for example at the end of a long command, and
//! writes would then wait for an operator. So the approval request comes first, and ends with the stall.

use std::cmp::Reverse;

use super::abroad::CANDIDATE_AWAY;
use super::verdict::{Finding, Verdict};
use super::{Action, Look, NO_FAILOVER};
use crate::command::{Command, RoleCommand};
use crate::id::{InstanceName, Revision};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::role::Position;
use crate::role::observe::{Probe, Run};
use crate::spec::{Engine, OnViolation};
use crate::state::role::plan;
use crate::state::role::row::Approval;
use crate::state::version::EVIDENCE_LEVEL;

/// Why a fence would not be followed by an automatic promotion.
enum Obstacle<'a> {
    /// The loss of this candidate, which has the most data, is not allowed.
    Loss(&'a InstanceName, Reason),
    /// No standby reports a position, so the primary may have the only copy of data in memory.
    NoCopy,
}

impl<'l> Look<'l> {
    /// The approval request or the wait that replaces the fence. `None`: the failover may begin.
    pub(super) fn spare_running(&self, finding: &Finding) -> Option<Action> {
        let announced = plan::failover_of(self.view.state, self.name, self.role);
        let may_be_busy = self.is_silent_under_lease(finding) && self.last_ran();
        if announced.is_some_and(|(_, row)| !row.is_automatic())
            || !self.still_runs(finding) && !may_be_busy
        {
            return None;
        }
        let what = format!("{}: {}", finding.verdict, finding.why);
        let wait = |why: Reason| {
            let why = reason!(running_primary_kept, why, service = self.name);
            Action::Wait(format!("{what}; {NO_FAILOVER}{why}"))
        };
        let (to, why) = match self.obstacle(finding)? {
            _ if may_be_busy => {
                return Some(Action::Wait(format!(
                    "{what}; the server may only be busy, and a failover would not be automatic, \
                     so waiting for the primary's agent to report until its lease expires"
                )));
            }
            Obstacle::Loss(to, why) => (to, why),
            Obstacle::NoCopy if self.heirs().next().is_none() => {
                return Some(wait(self.beyond_scope()));
            }
            Obstacle::NoCopy => return Some(wait(reason!(no_other_copy))),
        };
        if self.case(None)?.policy.loss_bound.on_violation == OnViolation::Refuse {
            return Some(wait(why));
        }
        let text = format!("{what}; the primary is still running, and {why}; requesting approval");
        let command = RoleCommand::AskFirst {
            to: to.clone(),
            holds: self.replayed(to),
            proofs: self.coming_proofs(),
            verdict: finding.verdict.as_str().to_owned(),
            seen: self.role.epoch,
            reason: finding.why.clone(),
            excess: Some(why),
        };
        Some(Action::Do(Command::Role(self.name.clone(), command), text))
    }

    /// The next step while that request is open or denied. The next look starts an ordinary failover if the
    /// request is withdrawn because the primary has died.
    pub(super) fn await_approval_to_stop(
        &mut self,
        id: Revision,
        asked: &Approval,
        finding: &Finding,
    ) -> Action {
        let (what, name) = (format!("{}: {}", finding.verdict, finding.why), self.name);
        let away = self.memory.candidate_away.take().unwrap_or(self.view.now);
        // A primary counts as healthy for the first seconds of each stall.
        let report = self.role.holder.as_ref().and_then(|it| self.view.facts.of(self.name, it));
        let answers =
            report.is_some_and(|it| !matches!(it.observation.probe, Probe::Failed { .. }));
        if self.is_well_again(asked, finding.verdict == Verdict::Healthy && answers) {
            return self.close(id, reason!(primary_is_back));
        }
        let is_due = finding.verdict.calls_for_failover() && !self.is_silent_under_lease(finding);
        if is_due && !self.still_runs(finding) {
            return self.close(id, reason!(primary_runs_no_more));
        }
        if let Some(denied) = &asked.answer {
            return Action::Wait(format!(
                "{what}; {} has denied the failover; `regent failover {name}` stops the primary anyway",
                denied.by
            ));
        }
        let why = match self.obstacle(finding) {
            _ if self.role.paused.is_some() => Some(reason!(service_paused)),
            // An approval would now kill the only copy.
            Some(Obstacle::NoCopy) => Some(reason!(no_other_copy)),
            _ if self.view.now.since(away) >= CANDIDATE_AWAY => Some(reason!(failover_not_due)),
            None if is_due && self.is_reachable(&asked.candidate) => {
                Some(reason!(policy_asks_no_more))
            }
            Some(Obstacle::Loss(best, _)) if is_due && self.is_reachable(&asked.candidate) => {
                self.why_outdated(asked, best)
            }
            _ => {
                self.memory.candidate_away = Some(away);
                None
            }
        };
        match why {
            Some(why) => self.close(id, why),
            None => Action::Wait(format!(
                "{what}; the primary is still running, and a failover needs approval because it \
                 may lose data: `regent approvals show {name}`"
            )),
        }
    }

    /// Why the request must be replaced: it has expired, its candidate has lost data, or `best` has data that
    /// the candidate cannot fetch (H10).
    fn why_outdated(&self, asked: &Approval, best: &InstanceName) -> Option<Reason> {
        let (candidate, holds) = (&asked.candidate, self.received(&asked.candidate));
        // Standbys that still receive data overtake each other, and must not take turns in the request.
        let is_at_rest = asked.terms.as_ref().is_some_and(|it| it.least == holds);
        let is_behind = is_at_rest
            && holds.zip(self.received(best)).is_some_and(|(own, other)| !own.covers(&other));
        let candidate = if is_behind { best } else { candidate };
        self.why_void(asked, candidate).or_else(|| asked.broken_by(candidate, holds, asked.loss))
    }

    /// A busy server whose agent restarts looks like a silent host. It may be back before its lease ends, and
    /// no failover could finish before that.
    fn is_silent_under_lease(&self, finding: &Finding) -> bool {
        finding.verdict.is_silence() && self.role.lease.is_some()
    }

    /// Whether the primary is stalled, but could go on under its lease.
    fn still_runs(&self, finding: &Finding) -> bool {
        finding.verdict == Verdict::PrimaryStalled && self.last_ran()
    }

    /// Whether the primary ran at its last report, and has kept its lease.
    ///
    /// Only a server behind a driver qualifies, because it cannot be restarted (N2). PostgreSQL restarts on
    /// its own disk after the fence, which loses nothing and needs no approval.
    fn last_ran(&self) -> bool {
        let (Some(holder), view) = (&self.role.holder, self.view) else { return false };
        // A new agent reports a server as starting until it has answered, which a busy one does not.
        let run = view.facts.of(self.name, holder).map(|fact| fact.observation.run);
        self.engine() == Engine::Driver
            && matches!(run, Some(Run::Primary | Run::Starting))
            && self.role.promoted.is_some()
            && !self.has_lapsed()
            && view.state.level() >= EVIDENCE_LEVEL
            && !leaves_out(Mutant::RunningPrimaryAsks)
    }

    fn obstacle(&self, finding: &Finding) -> Option<Obstacle<'l>> {
        let case = self.case(None)?;
        let heirs = self.heirs().filter(|one| self.can_write(&one.name));
        let placed = heirs.filter_map(|one| Some((one, self.received(&one.name)?)));
        let best =
            placed.max_by_key(|(one, at)| (at.epoch, at.end, one.priority, Reverse(&one.name)));
        let Some((best, own)) = best else {
            let accepts = case.policy.loss_bound.on_violation == OnViolation::Accept;
            return (!accepts).then_some(Obstacle::NoCopy);
        };
        let excess = case.excess_before_fence(&best.name, own, finding.verdict.is_silence());
        excess.map(|why| Obstacle::Loss(&best.name, why))
    }

    fn received(&self, name: &InstanceName) -> Option<Position> {
        self.view.facts.of(self.name, name)?.observation.position
    }
}
