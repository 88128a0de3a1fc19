//! Drives a failover to another region, in which the approval request comes before the fence. This
//! is the cross-region approval rule (H3).
//!
//! An unreachable region may only be cut off by a network partition, and may still be serving its
//! own clients. An open fence would stop that healthy primary as soon as the partition healed. The
//! Raft leader therefore fences nothing until approvers agree, or until the primary must have
//! stopped and the policy allows the data loss.

use std::cmp::Reverse;

use super::verdict::{self, PrimaryDiagnosis, PrimaryHealthVerdict};
use super::{ReconcileAction, ReconcilePass};
use crate::command::{RoleCommand, StateCommand};
use crate::id::{InstanceName, Revision};
use crate::reason;
use crate::reason::Reason;
use crate::role::{Lsn, Position};
use crate::spec::{EngineKind, InstanceSpec, OnLossBoundViolation};
use crate::state::role::announcement;
use crate::state::role::row::{Approval, Fence, RoleOperation};
use crate::time::Micros;

/// How long the primary must go without renewing its lease before approval is requested: three
/// missed renewals. An earlier request would probably be withdrawn by the next renewal.
const MISSED_RENEWALS_TIMEOUT: Micros = Micros::from_ms(1_500);
/// How long the candidate of an approval request may be unreachable before another one is chosen.
/// The leader waits because a new request discards the votes already cast.
pub(super) const CANDIDATE_UNREACHABLE_TIMEOUT: Micros = Micros::from_ms(5_000);

impl<'l> ReconcilePass<'l> {
    /// Proposes to announce a failover to another region, if the primary has stopped renewing its
    /// lease and the remaining candidates need an approval.
    pub(super) fn announce_cross_region_failover(
        &self,
        finding: &PrimaryDiagnosis,
    ) -> Option<ReconcileAction> {
        let is_announced =
            announcement::announced_failover(self.view.state, self.name, self.role).is_some();
        if is_announced || !self.needs_cross_region_approval() || self.is_renewing() {
            return None;
        }
        let to = self.best_remote_candidate(|_| true)?.name.clone();
        let text = format!(
            "{}: {}; announcing a failover to the remote standby {to}",
            finding.verdict, finding.reason
        );
        let (verdict, reason) = (finding.verdict.as_str().to_owned(), finding.reason.clone());
        let (service, seen) = (self.name.clone(), self.role.epoch);
        Some(ReconcileAction::Do(
            StateCommand::Role(service, RoleCommand::PlanFailover { to, verdict, seen, reason }),
            text,
        ))
    }

    /// Returns the next step of a failover that is announced but has not begun fencing. Returns
    /// `None` if there is no such failover, or if an ordinary failover should replace it.
    pub(super) fn advance_announced_failover(
        &mut self,
        finding: &PrimaryDiagnosis,
    ) -> Option<ReconcileAction> {
        let Some((id, row)) =
            announcement::announced_failover(self.view.state, self.name, self.role)
        else {
            self.memory.candidate_unavailable_since = None;
            return None;
        };
        if let Some(asked) = row.approval.as_ref().filter(|request| request.only_starts_failover())
        {
            return Some(self.await_held_failover(id, asked, finding));
        }
        if let Some(asked) =
            row.approval.as_ref().filter(|request| request.is_about_running_primary())
        {
            return Some(self.await_approval_to_stop(id, asked, finding));
        }
        let is_gone = finding.verdict.calls_for_failover();
        // Keep a denied request until the primary renews its lease. The diagnosis can change for a
        // single pass, and that must not erase the denial.
        let is_needless = row.is_automatic()
            && !is_gone
            && finding.verdict != PrimaryHealthVerdict::NotEnoughObservers
            && !row.approval.as_ref().is_some_and(Approval::is_denied);
        if !row.is_automatic() && row.approval.is_none() {
            let is_heard =
                self.role.holder.as_ref().is_some_and(|holder| self.is_reachable(holder))
                    || self.is_renewing() && self.role_unchanged_for() > MISSED_RENEWALS_TIMEOUT;
            if is_heard
                || self.check_proofs_obtainable().is_ok()
                || !self.can_request_early_approval()
            {
                return Some(self.propose_announced_fence(
                    row,
                    format!(
                        "the failover that {} requested needs no approval yet; fencing the \
                         primary",
                        row.by
                    ),
                ));
            }
            if self.is_renewing() {
                return Some(ReconcileAction::Wait(
                    "the primary has just renewed its lease; waiting for its next renewal, to see \
                     whether it is still running"
                        .to_owned(),
                ));
            }
        } else if !self.can_request_early_approval() || is_needless {
            return Some(
                self.propose_abort(id, reason!(approval_needless, verdict = finding.verdict)),
            );
        } else if is_gone && self.check_failover_feasible(Micros(0)).is_ok()
            || row.is_automatic() && is_gone && !self.needs_cross_region_approval()
        {
            return None;
        }
        Some(self.seek_cross_region_approval(id, row, finding))
    }

    /// Returns true if the primary's whole region may be down: some instances there still appear
    /// reachable, but none of them has reported losing the primary.
    ///
    /// Standbys that failed together with the primary appear reachable for a moment longer. The
    /// leader must not start fencing in the belief that one of them can take over.
    pub(super) fn may_primary_region_be_down(&self, finding: &PrimaryDiagnosis) -> bool {
        let Some(holder) = self.role.holder.as_ref().filter(|_| finding.verdict.is_host_silent())
        else {
            return false;
        };
        let misses = verdict::collect_peer_votes(
            self.spec,
            self.name,
            holder,
            self.view.facts,
            self.view.now,
        )
        .missed_by;
        let near = self
            .spec
            .instances
            .iter()
            .map(|one| &one.name)
            .filter(|name| self.spec.is_same_region(holder, name) && self.is_reachable(name));
        near.map(|name| misses.contains(&name.as_str())).max() == Some(false)
    }

    /// Returns the detached standby in another region to request approval for, if all candidates
    /// within the failover scope were lost after fencing began.
    pub(super) fn remaining_remote_candidate(&self, fence: &Fence) -> Option<&'l InstanceName> {
        if fence.kind.is_switchover()
            || !self.ranked_candidates(fence.kind.requested_candidate()).is_empty()
            || !self.needs_cross_region_approval()
        {
            return None;
        }
        let is_recruit = |one: &InstanceSpec| {
            fence.receipts.get(&one.name).is_some_and(|receipt| receipt.position.is_some())
        };
        let asked =
            self.approval_request(fence).and_then(|asked| self.spec.instance(&asked.candidate));
        asked
            .filter(|one| is_recruit(one) && self.is_reachable(&one.name))
            .or_else(|| self.best_remote_candidate(is_recruit))
            .map(|one| &one.name)
    }

    /// Returns the next step of an announced cross-region failover: request approval, wait for it,
    /// abort, or start fencing because the policy allows the loss.
    fn seek_cross_region_approval(
        &mut self,
        id: Revision,
        row: &RoleOperation,
        finding: &PrimaryDiagnosis,
    ) -> ReconcileAction {
        let what = format!("{}: {}", finding.verdict, finding.reason);
        let asked = row.approval.as_ref();
        if let Some(denied) = asked.and_then(|asked| asked.answer.as_ref()) {
            let again = format!("`regent status {}` shows how to request it again", self.name);
            return ReconcileAction::Wait(format!(
                "{what}; {} has denied the failover; {again}",
                denied.by
            ));
        }
        let (Some(next), Some(case)) = (self.cross_region_candidate(id, row), self.evidence(None))
        else {
            let why = format!("{what}; no standby that could be promoted is reachable");
            // Abort the failover if it has no approval request and its candidate stays unreachable.
            // A renewal might not withdraw it, so it could otherwise fence a primary that returns
            // much later.
            let away =
                self.memory.candidate_unavailable_since.map(|since| self.view.now.since(since));
            let is_over = asked.is_none() && away >= Some(CANDIDATE_UNREACHABLE_TIMEOUT);
            return if is_over {
                self.propose_abort(id, reason!(candidate_silent))
            } else {
                ReconcileAction::Wait(why)
            };
        };
        let holds = self.replayed_position(&next);
        let loss = case.loss_for_approvers(&next, holds);
        let is_allowed = case.policy_allows_cross_region(&next, loss)
            && self.role.paused.is_none()
            && (!row.is_automatic() || self.active_freeze().is_none())
            && !case.lacks_required_approval(&next)
            && self.exceeded_flap_limit().is_none();
        if is_allowed && self.elapsed_failsafe_limit_ms(&case).is_some() {
            return self.propose_announced_fence(
                row,
                format!(
                    "the primary has not renewed its lease within hold_limit_ms, so it has \
                     stopped, and the policy allows a loss of {loss}; failing over"
                ),
            );
        }
        if let Some(asked) = asked.filter(|asked| self.void_request_reason(asked, &next).is_none())
        {
            let (id, name) = (asked.id, self.name);
            return ReconcileAction::Wait(format!(
                "{what}; waiting for approval request {id}: `regent approvals show {name}`"
            ));
        }
        let holder = self.role.holder.as_ref().map_or("", InstanceName::as_str);
        let why = match self.check_proofs_obtainable() {
            Ok(()) => super::fence::OUT_OF_SCOPE.to_owned(),
            Err(_) => reason!(primary_may_serve, holder),
        };
        self.propose_approval_request(id, &case, (&next, holds), &why, None)
    }

    fn propose_announced_fence(&self, row: &RoleOperation, text: String) -> ReconcileAction {
        let (kind, reason) = (row.kind.clone(), row.reason.clone());
        ReconcileAction::Do(
            StateCommand::Role(
                self.name.clone(),
                RoleCommand::OpenFence { kind, seen: self.role.epoch, reason },
            ),
            text,
        )
    }

    /// Proposes to abort the operation or fence with the given id.
    pub(super) fn propose_abort(&self, fence: Revision, reason: Reason) -> ReconcileAction {
        ReconcileAction::Do(
            StateCommand::Role(
                self.name.clone(),
                RoleCommand::CloseFence { fence, reason: reason.clone() },
            ),
            reason.to_string(),
        )
    }

    fn can_request_early_approval(&self) -> bool {
        let policy = self.view.state.policy_in_force(self.name);
        self.supports_approval_terms()
            && policy
                .is_some_and(|policy| policy.loss_bound.on_violation == OnLossBoundViolation::Ask)
    }

    fn is_renewing(&self) -> bool {
        self.time_since_renewal().is_some_and(|time| time < MISSED_RENEWALS_TIMEOUT)
    }

    /// Returns true if a failover would need a cross-region approval. That is so if the policy
    /// allows approval requests, the primary is unreachable, and no candidate is either in the
    /// primary's region or promotable on proofs alone.
    fn needs_cross_region_approval(&self) -> bool {
        let Some(holder) = self.role.holder.as_ref().filter(|holder| !self.is_reachable(holder))
        else {
            return false;
        };
        let provable = self.check_proofs_obtainable().is_ok();
        let follows = |one: &InstanceSpec| {
            self.could_take_over(one) && (provable || self.spec.is_same_region(holder, &one.name))
        };
        self.can_request_early_approval() && !self.spec.instances.iter().any(follows)
    }

    /// Returns the candidate for the cross-region approval request, or `None` while none is
    /// available.
    ///
    /// The candidate changes only if it stays unreachable, or if the superseded approval request
    /// rule (H10) finds one with more data. If an operator chose a region, the candidate stays
    /// within that region.
    fn cross_region_candidate(
        &mut self,
        id: Revision,
        row: &RoleOperation,
    ) -> Option<InstanceName> {
        let was = row
            .approval
            .as_ref()
            .map(|asked| &asked.candidate)
            .or(row.kind.requested_candidate())?;
        // The coordinator that accepted a request for a region did not know the WAL positions, so
        // its choice of instance was provisional.
        let region =
            self.view.state.extras().get(self.name).and_then(|extras| extras.target_region_of(id));
        if let Some(region) = region.filter(|_| row.approval.is_none())
            && let Some(best) = self.best_remote_candidate(|one| one.locality.region == *region)
        {
            self.memory.candidate_unavailable_since = None;
            return Some(best.name.clone());
        }
        if self.best_remote_candidate(|one| one.name == *was).is_some() {
            self.memory.candidate_unavailable_since = None;
            return Some(self.better_remote_candidate(was, row, region).unwrap_or(was).clone());
        }
        let since = *self.memory.candidate_unavailable_since.get_or_insert(self.view.now);
        if self.view.now.since(since) < CANDIDATE_UNREACHABLE_TIMEOUT {
            return None;
        }
        let best = self.best_remote_candidate(|one| {
            row.is_automatic() || self.spec.is_same_region(was, &one.name)
        });
        best.map(|one| one.name.clone())
    }

    /// Returns a candidate with more data than `was`, under the superseded approval request rule
    /// (H10).
    ///
    /// This applies only to driver-managed databases, where `was` cannot fetch the missing data.
    /// Standbys that are still streaming keep overtaking each other, so they are compared only
    /// after fencing has begun.
    fn better_remote_candidate(
        &self,
        was: &InstanceName,
        row: &RoleOperation,
        region: Option<&str>,
    ) -> Option<&'l InstanceName> {
        let rank = |name: &InstanceName| {
            let seen = &self.view.facts.latest_report(self.name, name)?.observation;
            let streams = seen.receiver.as_ref().is_some_and(|receiver| receiver.is_streaming);
            seen.position.filter(|_| !streams).map(|at| self.data_rank(name, at))
        };
        let own = rank(was).filter(|_| self.engine() == EngineKind::Driver)?;
        let best = self.best_remote_candidate(|one| {
            (row.is_automatic() || region == Some(&one.locality.region))
                && rank(&one.name).is_some_and(|other| other.exceeds(own))
        });
        best.map(|one| &one.name)
    }

    /// Returns the best reachable, promotable standby that passes the filter. It prefers areas that
    /// are not evacuated, then the policy's order of regions, then the most replayed WAL.
    fn best_remote_candidate(
        &self,
        is_eligible: impl Fn(&InstanceSpec) -> bool,
    ) -> Option<&'l InstanceSpec> {
        let could = |one: &&InstanceSpec| {
            Some(&one.name) != self.role.holder.as_ref()
                && is_eligible(one)
                && self.spec.can_be_primary(one)
                && self.is_reachable(&one.name)
                && self.has_writable_disk(&one.name)
        };
        // Prefer the standbys that witness the hard RPO. Before fencing, only they have a known
        // maximum data loss, under the recovery point bound (H8).
        let witnesses =
            self.evidence(None).and_then(|case| case.promised_hard_rpo()).map(|(_, names)| names);
        let is_witness = |name: &InstanceName| witnesses.is_some_and(|names| names.contains(name));
        self.spec.instances.iter().filter(could).max_by_key(|one| {
            let rank = self.spec.policy.placement.region_rank(&one.locality.region);
            let mut held = self.replayed_position(&one.name);
            if is_witness(&one.name) {
                let others = self.spec.instances.iter().filter(could).map(|other| &other.name);
                let others = others.filter(|name| !is_witness(name));
                held = held.max(self.max_replay_covered_by(&one.name, others));
            }
            (
                !self.view.state.is_in_evacuated_area(&one.locality),
                Reverse(rank),
                held.map(|at| (self.data_rank(&one.name, at), at.timeline)),
                is_witness(&one.name),
                one.priority,
                Reverse(&one.name),
            )
        })
    }

    /// Returns the highest replay position among `others` whose WAL `witness` has also received.
    /// This keeps a witness that only replays slowly from ranking behind them. A standby that
    /// streams from the witness always counts, even if the witness's own report is older.
    fn max_replay_covered_by<'n>(
        &self,
        witness: &InstanceName,
        others: impl Iterator<Item = &'n InstanceName>,
    ) -> Option<Position> {
        let report =
            |name| self.view.facts.latest_report(self.name, name).map(|fact| &fact.observation);
        let received = report(witness)?.position?;
        let covered = others.filter_map(|name| {
            let (replayed, receiver) =
                (self.replayed_position(name)?, report(name)?.receiver.as_ref());
            let is_relayed =
                receiver.is_some_and(|receiver| receiver.upstream.as_ref() == Some(witness));
            (is_relayed || received.is_at_or_beyond(&replayed)).then_some(replayed)
        });
        covered.max()
    }

    /// Returns the WAL position up to which a standby has replayed. The received position is not
    /// used because it can end inside a record, so the standby's fence acknowledgement could later
    /// report less.
    pub(super) fn replayed_position(&self, name: &InstanceName) -> Option<Position> {
        let seen = &self.view.facts.latest_report(self.name, name)?.observation;
        seen.position
            .map(|at| Position { end: Lsn(at.end.0.saturating_sub(seen.replay_lag_bytes)), ..at })
    }
}
