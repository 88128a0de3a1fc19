//! Keeps a stalled driver-managed primary running while its failover waits for approval. This is
//! the stalled primary rule (H11).
//!
//! Fencing would kill a server that may still recover, for example when a long command ends, and
//! writes would then have to wait for an operator. The Raft leader therefore requests approval
//! before it fences the primary, and withdraws the request if the stall ends.

use std::cmp::Reverse;

use super::cross_region::CANDIDATE_UNREACHABLE_TIMEOUT;
use super::verdict::{PrimaryDiagnosis, PrimaryHealthVerdict};
use super::{NO_FAILOVER, ReconcileAction, ReconcilePass};
use crate::command::{RoleCommand, StateCommand};
use crate::id::{InstanceName, Revision};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::role::Position;
use crate::role::observe::{LoginProbeResult, ServerRunState};
use crate::spec::{EngineKind, OnLossBoundViolation};
use crate::state::role::announcement;
use crate::state::role::row::Approval;
use crate::state::version::STRICT_EVIDENCE_LEVEL;

/// A reason why fencing the primary would not be followed by an automatic promotion.
enum PromotionObstacle<'a> {
    /// Promoting even this candidate, which has the most data, would lose more than the policy
    /// allows.
    Loss(&'a InstanceName, Reason),
    /// No promotable standby reports a replication position, so the primary's memory may have the
    /// only copy of the data.
    NoCopy,
}

impl<'l> ReconcilePass<'l> {
    /// Returns an approval request or a wait if the stalled primary must not be fenced yet. Returns
    /// `None` if the failover may begin.
    pub(super) fn protect_running_primary(
        &self,
        finding: &PrimaryDiagnosis,
    ) -> Option<ReconcileAction> {
        let announced = announcement::announced_failover(self.view.state, self.name, self.role);
        let may_be_busy = self.is_silent_under_lease(finding) && self.was_driver_primary_running();
        if announced.is_some_and(|(_, row)| !row.is_automatic())
            || !self.is_stalled_but_running(finding) && !may_be_busy
        {
            return None;
        }
        let what = format!("{}: {}", finding.verdict, finding.reason);
        let wait = |why: Reason| {
            let why = reason!(running_primary_kept, why, service = self.name);
            ReconcileAction::Wait(format!("{what}; {NO_FAILOVER}{why}"))
        };
        let (to, why) = match self.promotion_obstacle(finding)? {
            _ if may_be_busy => {
                return Some(ReconcileAction::Wait(format!(
                    "{what}; the server may only be busy, and a failover would not be automatic, \
                     so waiting for the primary's agent to report until its lease expires"
                )));
            }
            PromotionObstacle::Loss(to, why) => (to, why),
            PromotionObstacle::NoCopy if self.possible_successors().next().is_none() => {
                return Some(wait(self.explain_no_candidate_in_scope()));
            }
            PromotionObstacle::NoCopy => return Some(wait(reason!(no_other_copy))),
        };
        if self.evidence(None)?.policy.loss_bound.on_violation == OnLossBoundViolation::Refuse {
            return Some(wait(why));
        }
        let text = format!("{what}; the primary is still running, and {why}; requesting approval");
        let command = RoleCommand::AskFirst {
            to: to.clone(),
            holds: self.replayed_position(to),
            proofs: self.expected_proofs(),
            verdict: finding.verdict.as_str().to_owned(),
            seen: self.role.epoch,
            reason: finding.reason.clone(),
            excess: Some(why),
        };
        Some(ReconcileAction::Do(StateCommand::Role(self.name.clone(), command), text))
    }

    /// Returns the next action while the request to stop a stalled primary is pending or denied. If
    /// the primary dies meanwhile, the request is withdrawn, and the next reconcile pass starts an
    /// ordinary failover.
    pub(super) fn await_approval_to_stop(
        &mut self,
        id: Revision,
        asked: &Approval,
        finding: &PrimaryDiagnosis,
    ) -> ReconcileAction {
        let (what, name) = (format!("{}: {}", finding.verdict, finding.reason), self.name);
        let away = self.memory.candidate_unavailable_since.take().unwrap_or(self.view.now);
        // The verdict stays healthy for the first seconds of each stall, so also check that the
        // agent's probe has not failed.
        let report = self
            .role
            .holder
            .as_ref()
            .and_then(|holder| self.view.facts.latest_report(self.name, holder));
        let answers = report.is_some_and(|report| {
            !matches!(report.observation.probe, LoginProbeResult::Failed { .. })
        });
        if self.has_primary_recovered(
            asked,
            finding.verdict == PrimaryHealthVerdict::Healthy && answers,
        ) {
            return self.propose_abort(id, reason!(primary_is_back));
        }
        let is_due = finding.verdict.calls_for_failover() && !self.is_silent_under_lease(finding);
        if is_due && !self.is_stalled_but_running(finding) {
            return self.propose_abort(id, reason!(primary_runs_no_more));
        }
        if let Some(denied) = &asked.answer {
            return ReconcileAction::Wait(format!(
                "{what}; {} has denied the failover; `regent failover {name}` stops the primary anyway",
                denied.by
            ));
        }
        let why = match self.promotion_obstacle(finding) {
            _ if self.role.paused.is_some() => Some(reason!(service_paused)),
            // Withdraw the request, because approving it now would kill the only copy of the data.
            Some(PromotionObstacle::NoCopy) => Some(reason!(no_other_copy)),
            _ if self.view.now.since(away) >= CANDIDATE_UNREACHABLE_TIMEOUT => {
                Some(reason!(failover_not_due))
            }
            None if is_due && self.is_reachable(&asked.candidate) => {
                Some(reason!(policy_asks_no_more))
            }
            Some(PromotionObstacle::Loss(best, _))
                if is_due && self.is_reachable(&asked.candidate) =>
            {
                self.outdated_request_reason(asked, best)
            }
            _ => {
                self.memory.candidate_unavailable_since = Some(away);
                None
            }
        };
        match why {
            Some(why) => self.propose_abort(id, why),
            None => ReconcileAction::Wait(format!(
                "{what}; the primary is still running, and a failover needs approval because it \
                 may lose data: `regent approvals show {name}`"
            )),
        }
    }

    /// Returns the reason why the approval request must be replaced, or `None` if it is still
    /// valid. It may have expired, its candidate may have lost data, or `best` may have data that
    /// the candidate cannot fetch. See the superseded approval request rule (H10).
    fn outdated_request_reason(&self, asked: &Approval, best: &InstanceName) -> Option<Reason> {
        let (candidate, holds) = (&asked.candidate, self.last_reported_position(&asked.candidate));
        // Compare the candidates only if the requested one has stopped advancing. Standbys that
        // still receive data overtake each other, and the request would keep alternating between
        // them.
        let is_at_rest = asked.terms.as_ref().is_some_and(|terms| terms.least == holds);
        let is_behind = is_at_rest
            && holds
                .zip(self.last_reported_position(best))
                .is_some_and(|(own, other)| !own.is_at_or_beyond(&other));
        let candidate = if is_behind { best } else { candidate };
        self.void_request_reason(asked, candidate)
            .or_else(|| asked.promotion_mismatch_reason(candidate, holds, asked.loss))
    }

    /// Returns true if the primary is unresponsive but its lease has not expired.
    ///
    /// A busy server whose agent is restarting looks like a dead host. It may come back before its
    /// lease expires, and no failover could finish before then anyway.
    fn is_silent_under_lease(&self, finding: &PrimaryDiagnosis) -> bool {
        finding.verdict.is_host_silent() && self.role.lease.is_some()
    }

    /// Returns true if a driver-managed primary is stalled, but is still running and could continue
    /// under its lease.
    fn is_stalled_but_running(&self, finding: &PrimaryDiagnosis) -> bool {
        finding.verdict == PrimaryHealthVerdict::PrimaryStalled && self.was_driver_primary_running()
    }

    /// Returns true if the primary is driver-managed, was running at its last report, and has kept
    /// its lease.
    ///
    /// Only a driver-managed server needs this protection, because the single-use grant rule (N2)
    /// forbids restarting it as primary. A fenced PostgreSQL primary restarts from its own disk,
    /// which loses nothing and needs no approval.
    fn was_driver_primary_running(&self) -> bool {
        let (Some(holder), view) = (&self.role.holder, self.view) else { return false };
        // A restarted agent reports its server as starting until the server answers, which a busy
        // server does not. So `Starting` counts as running.
        let run =
            view.facts.latest_report(self.name, holder).map(|fact| fact.observation.run_state);
        self.engine() == EngineKind::Driver
            && matches!(run, Some(ServerRunState::Primary | ServerRunState::Starting))
            && self.role.promoted.is_some()
            && !self.is_lease_expiry_final()
            && view.state.feature_level() >= STRICT_EVIDENCE_LEVEL
            && !is_rule_disabled(Mutant::RunningPrimaryAsks)
    }

    /// Returns what would prevent an automatic promotion if the primary were fenced now, or `None`
    /// if nothing is expected to.
    fn promotion_obstacle(&self, finding: &PrimaryDiagnosis) -> Option<PromotionObstacle<'l>> {
        let case = self.evidence(None)?;
        let heirs = self.possible_successors().filter(|one| self.has_writable_disk(&one.name));
        let placed = heirs.filter_map(|one| Some((one, self.last_reported_position(&one.name)?)));
        let best =
            placed.max_by_key(|(one, at)| (at.epoch, at.end, one.priority, Reverse(&one.name)));
        let Some((best, own)) = best else {
            let accepts = case.policy.loss_bound.on_violation == OnLossBoundViolation::Accept;
            return (!accepts).then_some(PromotionObstacle::NoCopy);
        };
        let excess =
            case.excess_loss_before_fence(&best.name, own, finding.verdict.is_host_silent());
        excess.map(|why| PromotionObstacle::Loss(&best.name, why))
    }

    /// Returns the replication position in the instance's last report, however old that report is.
    fn last_reported_position(&self, name: &InstanceName) -> Option<Position> {
        self.view.facts.latest_report(self.name, name)?.observation.position
    }
}
