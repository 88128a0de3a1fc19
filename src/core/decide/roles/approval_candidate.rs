//! Chooses which candidate a failover's approval request proposes, and when another candidate
//! replaces it. See the superseded approval request rule (H10) and the unknown replication position
//! rule (N15).
//!
//! A new request starts without votes, so the request must not alternate between candidates. It
//! changes only to a candidate with strictly more data, to one that an operator specifies, or away
//! from one that has been unavailable for a while.

use super::ReconcilePass;
use super::candidates::{DataRank, PromotionCandidate};
use super::cross_region::CANDIDATE_UNREACHABLE_TIMEOUT;
use crate::id::InstanceName;
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::role::Position;
use crate::role::lineage::DataExtent;
use crate::spec::{EngineKind, InstanceSpec};
use crate::state::role::grant_checks::FailoverEvidence;
use crate::state::role::row::{Approval, Fence};
use crate::time::Micros;

impl ReconcilePass<'_> {
    /// Estimates how much data an instance has, given the replication `position` that it reports.
    pub(super) fn data_rank(&self, name: &InstanceName, position: Position) -> DataRank {
        let Position { epoch, end, .. } = position;
        let is_ranked =
            self.engine() == EngineKind::Driver && !is_rule_disabled(Mutant::UnknownByLastSeen);
        let Some(case) = is_ranked.then(|| self.evidence(None)).flatten() else {
            return DataRank::Current { epoch, end };
        };
        let is_recent = |ms| ms <= case.policy.loss_bound.max_ms;
        match DataExtent::from_position(position) {
            DataExtent::Empty => DataRank::Empty,
            DataExtent::Known(_) if case.likely_loss_ms_at(&position).is_some_and(is_recent) => {
                DataRank::Current { epoch, end }
            }
            DataExtent::Known(_) => DataRank::Reached { epoch, end, is_known: true },
            DataExtent::Unknown if last_writer(&case) == Some(name) => DataRank::LastPrimary,
            DataExtent::Unknown => match self.view.facts.last_known_position(self.name, name) {
                Some(at) => DataRank::Reached { epoch: at.epoch, end: at.end, is_known: false },
                None => DataRank::Unseen,
            },
        }
    }

    /// Records since when the candidate of the open approval request has been unavailable for
    /// promotion, for example because it is restarting.
    pub(super) fn track_candidate_absence(&mut self, fence: &Fence) {
        let is_away = self.approval_request(fence).is_some_and(|asked| {
            fence.receipts.get(&asked.candidate).is_none_or(|receipt| receipt.position.is_none())
                || !self.has_writable_disk(&asked.candidate)
        });
        let since = self.memory.candidate_unavailable_since.unwrap_or(self.view.now);
        self.memory.candidate_unavailable_since = is_away.then_some(since);
    }

    /// Returns the index in `candidates` of the instance to request approval for, or `None` if
    /// there is no candidate or it is too early to choose. `since` is how long this Raft leader has
    /// known of the fence.
    ///
    /// With PostgreSQL, the first candidate has already tried to fetch the WAL that it lacks.
    pub(super) fn candidate_for_approval(
        &self,
        fence: &Fence,
        candidates: &[PromotionCandidate<'_>],
        since: Micros,
    ) -> Option<usize> {
        let asked = self.approval_request(fence);
        let name = |at: usize| &candidates[at].spec.name;
        let is_asked = |at: &usize| asked.is_some_and(|request| request.candidate == *name(*at));
        let is_usable = |at: &usize| is_asked(at) || !self.would_reject_clients(name(*at));
        let all = 0..candidates.len();
        let named = all.clone().filter(|at| self.is_operator_choice(fence, candidates[*at].spec));
        let named: Vec<_> = named.filter(is_usable).collect();
        let away = self.memory.candidate_unavailable_since.map(|at| self.view.now.since(at));
        if named.is_empty() && away.is_some_and(|absence| absence < CANDIDATE_UNREACHABLE_TIMEOUT) {
            return None;
        }
        let eligible = if named.is_empty() { all.collect() } else { named };
        let present = eligible.iter().copied().find(is_asked).or(eligible.first().copied())?;
        if is_rule_disabled(Mutant::BetterCandidateReplaces) {
            return Some(present);
        }
        let rank = |at: usize| self.data_rank(name(at), candidates[at].position);
        let better: Vec<_> = eligible
            .into_iter()
            .filter(|at| is_usable(at) && rank(*at).exceeds(rank(present)))
            .filter(|at| {
                !asked.is_some_and(|request| self.denial_blocks_replacement(request, name(*at)))
            })
            .collect();
        let reachable = better.iter().copied().filter(|at| self.has_fresh_report(name(*at)));
        // The candidates are in order of preference, and `max_by_key` returns the last of equal
        // elements, so iterate in reverse.
        match reachable.rev().max_by_key(|at| rank(*at)) {
            Some(best) => Some(best),
            // Wait, because a newly elected Raft leader may not have received the better
            // candidate's report yet.
            None if !better.is_empty() && since < CANDIDATE_UNREACHABLE_TIMEOUT => None,
            None => Some(present),
        }
    }

    /// Returns true if an operator requested this instance, or its region, as the target of the
    /// operation.
    fn is_operator_choice(&self, fence: &Fence, one: &InstanceSpec) -> bool {
        let extras = self.view.state.extras().get(self.name);
        !self.is_automatic(fence)
            && match extras.and_then(|extras| extras.target_region_of(fence.operation)) {
                Some(region) => one.locality.region == region,
                None => fence.kind.requested_candidate() == Some(&one.name),
            }
    }

    /// Returns true if Regent started the fence's operation automatically, and not at an operator's
    /// request.
    pub(super) fn is_automatic(&self, fence: &Fence) -> bool {
        let row = self.view.state.operations().get(&(self.name.clone(), fence.operation));
        row.is_some_and(|row| row.is_automatic())
    }

    /// Returns true if a denied request must not be replaced by a request for `other`, an instance
    /// in another region.
    ///
    /// Under the cross-region approval rule (H3), a denial also stops the policy from failing over
    /// to another region when the primary's failsafe mode ends. A new request would cancel that
    /// denial.
    fn denial_blocks_replacement(&self, asked: &Approval, other: &InstanceName) -> bool {
        asked.is_denied()
            && self
                .role
                .holder
                .as_ref()
                .is_some_and(|holder| !self.spec.is_same_region(holder, other))
            && self.evidence(None).is_some_and(|case| case.failsafe_end().is_some())
    }

    /// Returns a reason to replace the approval request if its candidate no longer has the data
    /// that the approvers were shown. This can happen when a driver-managed server restarts.
    pub(super) fn changed_data_reason(&self, asked: &Approval) -> Option<Reason> {
        let case = self.evidence(None).filter(|_| self.engine() == EngineKind::Driver)?;
        let (shown, held) = (asked.terms.as_ref()?.least?, case.wal_position_of(&asked.candidate)?);
        let has_changed = match (DataExtent::from_position(shown), DataExtent::from_position(held))
        {
            // A request made before fencing shows a position that could still advance, so only a
            // lower position counts as a change.
            (DataExtent::Known(_), DataExtent::Known(_)) => !held.is_at_or_beyond(&shown),
            _ => held != shown,
        };
        (has_changed && !is_rule_disabled(Mutant::ChangedDataReplaces))
            .then(|| reason!(candidate_data_changed, candidate = asked.candidate))
    }

    /// Adds a warning to the reason for an approval request if the candidate is empty, has outdated
    /// data, or was chosen without a known replication position.
    pub(super) fn with_data_warning(
        &self,
        why: &Reason,
        candidate: &InstanceName,
        holds: Option<Position>,
    ) -> Reason {
        let doubt = match holds.map(|position| self.data_rank(candidate, position)) {
            // Once fencing has begun, the explanation of the missing proof already says that the
            // candidate is empty.
            Some(DataRank::Empty) if self.role.fence.is_none() => {
                reason!(empty_would_wipe, candidate)
            }
            Some(DataRank::LastPrimary) => reason!(position_unknown_was_primary, candidate),
            Some(DataRank::Reached { end, is_known: false, .. }) => {
                reason!(position_unknown_was_seen, candidate, end)
            }
            Some(DataRank::Unseen) => reason!(position_unknown_never_seen, candidate),
            Some(DataRank::Reached { .. } | DataRank::Current { .. })
                if self.engine() == EngineKind::Driver
                    && self
                        .evidence(None)
                        .is_some_and(|case| last_writer(&case) == Some(candidate)) =>
            {
                reason!(restarted_from_file, candidate)
            }
            Some(DataRank::Reached { epoch, .. }) => {
                let last = self.evidence(None).and_then(|case| case.last_renewal());
                let Some(last) =
                    last.filter(|renewal| renewal.epoch > epoch && !renewal.marks.is_empty())
                else {
                    return why.clone();
                };
                reason!(candidate_predates, candidate, writer = last.instance)
            }
            _ => return why.clone(),
        };
        reason!(several, reasons = vec![doubt, why.clone()])
    }
}

/// Returns the last primary that accepted client connections, or `None` if the Raft log no longer
/// records it.
fn last_writer<'a>(case: &FailoverEvidence<'a>) -> Option<&'a InstanceName> {
    if !case.has_never_admitted_clients {
        return case.role.holder.as_ref();
    }
    let earlier =
        case.outstanding.into_iter().flat_map(|unreplicated| unreplicated.before.iter().rev());
    case.last_renewal()
        .into_iter()
        .chain(earlier)
        .find(|renewal| !renewal.marks.is_empty())
        .map(|renewal| &renewal.instance)
}
