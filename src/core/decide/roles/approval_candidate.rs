//! Which candidate an approval request proposes, and when another candidate replaces it (protocol.md H10,
//! N15).
//!
//! A new request starts without votes, so the request must not alternate between candidates. It therefore
//! moves only to a candidate with strictly more data, to the one that an operator names, or away from one
//! that has been unavailable for a while.

use super::ReconcilePass;
use super::candidates::PromotionCandidate;
use super::cross_region::CANDIDATE_UNREACHABLE_TIMEOUT;
use crate::id::{Epoch, InstanceName};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::role::lineage::DataExtent;
use crate::role::{Lsn, Position};
use crate::spec::{EngineKind, InstanceSpec};
use crate::state::role::grant_checks::FailoverEvidence;
use crate::state::role::row::{Approval, Fence};
use crate::time::Micros;

/// How much data an instance probably has, the least first. It only orders candidates: no proof and no loss
/// bound depends on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DataRank {
    Empty,
    /// The position is unknown, and this leader has not seen an earlier one.
    Unseen,
    /// A position that is too old for the loss bound, or the last one seen before it became unknown.
    Reached {
        epoch: Epoch,
        end: Lsn,
        is_known: bool,
    },
    /// The position is unknown, but this instance was the last to accept writes.
    LastPrimary,
    /// A position that no guess outranks. Every position of PostgreSQL is one.
    Current {
        epoch: Epoch,
        end: Lsn,
    },
}

impl DataRank {
    pub(super) fn is_unseen(self) -> bool {
        self == Self::Unseen
    }

    /// Whether there is evidence that this is more data than `other`.
    pub(super) fn exceeds(self, other: Self) -> bool {
        // A new leader has not seen the earlier position for which its predecessor chose `other`.
        let is_incomparable =
            other.is_unseen() && matches!(self, Self::Reached { is_known: true, .. });
        self > other && !is_incomparable
    }
}

impl ReconcilePass<'_> {
    /// The rank of an instance that reports `position`.
    pub(super) fn data_rank(&self, name: &InstanceName, position: Position) -> DataRank {
        let Position { epoch, end, .. } = position;
        let is_ranked =
            self.engine() == EngineKind::Driver && !leaves_out(Mutant::UnknownByLastSeen);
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

    /// Notes since when the candidate of the open request cannot be promoted, for example during a restart.
    pub(super) fn track_candidate_absence(&mut self, fence: &Fence) {
        let is_away = self.approval_request(fence).is_some_and(|asked| {
            fence.receipts.get(&asked.candidate).is_none_or(|it| it.position.is_none())
                || !self.has_writable_disk(&asked.candidate)
        });
        let since = self.memory.candidate_unavailable_since.unwrap_or(self.view.now);
        self.memory.candidate_unavailable_since = is_away.then_some(since);
    }

    /// The index of the candidate to request approval for. `since` is how long this leader has known the
    /// fence. `None`: there is no candidate, or it is too early to choose one.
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
        let is_asked = |at: &usize| asked.is_some_and(|it| it.candidate == *name(*at));
        let is_usable = |at: &usize| is_asked(at) || !self.would_reject_clients(name(*at));
        let all = 0..candidates.len();
        let named = all.clone().filter(|at| self.is_operator_choice(fence, candidates[*at].spec));
        let named: Vec<_> = named.filter(is_usable).collect();
        let away = self.memory.candidate_unavailable_since.map(|at| self.view.now.since(at));
        if named.is_empty() && away.is_some_and(|it| it < CANDIDATE_UNREACHABLE_TIMEOUT) {
            return None;
        }
        let eligible = if named.is_empty() { all.collect() } else { named };
        let present = eligible.iter().copied().find(is_asked).or(eligible.first().copied())?;
        if leaves_out(Mutant::BetterCandidateReplaces) {
            return Some(present);
        }
        let rank = |at: usize| self.data_rank(name(at), candidates[at].position);
        let better: Vec<_> = eligible
            .into_iter()
            .filter(|at| is_usable(at) && rank(*at).exceeds(rank(present)))
            .filter(|at| !asked.is_some_and(|it| self.denial_blocks_replacement(it, name(*at))))
            .collect();
        let reachable = better.iter().copied().filter(|at| self.has_fresh_report(name(*at)));
        // Of equal ranks `max_by_key` returns the last, and the preferred candidate comes first.
        match reachable.rev().max_by_key(|at| rank(*at)) {
            Some(best) => Some(best),
            // A new leader may not have heard the better one yet.
            None if !better.is_empty() && since < CANDIDATE_UNREACHABLE_TIMEOUT => None,
            None => Some(present),
        }
    }

    /// Whether an operator has asked for this instance, or for its region.
    fn is_operator_choice(&self, fence: &Fence, one: &InstanceSpec) -> bool {
        let extras = self.view.state.extras().get(self.name);
        !self.is_automatic(fence)
            && match extras.and_then(|it| it.target_region_of(fence.operation)) {
                Some(region) => one.locality.region == region,
                None => fence.kind.requested_candidate() == Some(&one.name),
            }
    }

    pub(super) fn is_automatic(&self, fence: &Fence) -> bool {
        let row = self.view.state.operations().get(&(self.name.clone(), fence.operation));
        row.is_some_and(|row| row.is_automatic())
    }

    /// H3: a denial keeps the policy from leaving the region when the hold ends. A new request would lift
    /// that.
    fn denial_blocks_replacement(&self, asked: &Approval, other: &InstanceName) -> bool {
        asked.is_denied()
            && self
                .role
                .holder
                .as_ref()
                .is_some_and(|holder| !self.spec.is_same_region(holder, other))
            && self.evidence(None).is_some_and(|case| case.failsafe_end().is_some())
    }

    /// Why a request no longer describes its candidate. A restart can change the data behind a driver.
    pub(super) fn changed_data_reason(&self, asked: &Approval) -> Option<Reason> {
        let case = self.evidence(None).filter(|_| self.engine() == EngineKind::Driver)?;
        let (shown, held) = (asked.terms.as_ref()?.least?, case.wal_position_of(&asked.candidate)?);
        let has_changed = match (DataExtent::from_position(shown), DataExtent::from_position(held))
        {
            // A request from before the fence shows a position that could still advance.
            (DataExtent::Known(_), DataExtent::Known(_)) => !held.covers(&shown),
            _ => held != shown,
        };
        (has_changed && !leaves_out(Mutant::ChangedDataReplaces))
            .then(|| reason!(candidate_data_changed, candidate = asked.candidate))
    }

    /// Adds to the reason for a request that its candidate is empty or outdated, or why it was chosen
    /// without a position.
    pub(super) fn with_data_warning(
        &self,
        why: &Reason,
        candidate: &InstanceName,
        holds: Option<Position>,
    ) -> Reason {
        let doubt = match holds.map(|it| self.data_rank(candidate, it)) {
            // Under a fence, the missing proof says so already.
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
                        .is_some_and(|it| last_writer(&it) == Some(candidate)) =>
            {
                reason!(restarted_from_file, candidate)
            }
            Some(DataRank::Reached { epoch, .. }) => {
                let last = self.evidence(None).and_then(|case| case.last_renewal());
                let Some(last) = last.filter(|it| it.epoch > epoch && !it.marks.is_empty()) else {
                    return why.clone();
                };
                reason!(candidate_predates, candidate, writer = last.instance)
            }
            _ => return why.clone(),
        };
        reason!(several, reasons = vec![doubt, why.clone()])
    }
}

/// The last primary that let clients in, if the log still knows it.
fn last_writer<'a>(case: &FailoverEvidence<'a>) -> Option<&'a InstanceName> {
    if !case.has_never_admitted_clients {
        return case.role.holder.as_ref();
    }
    let earlier =
        case.outstanding.into_iter().flat_map(|unreplicated| unreplicated.before.iter().rev());
    case.last_renewal()
        .into_iter()
        .chain(earlier)
        .find(|it| !it.marks.is_empty())
        .map(|it| &it.instance)
}
