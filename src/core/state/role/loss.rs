//! Computes how much acknowledged data the promotion of a candidate could lose, using only the Raft
//! log.
//!
//! The primary's lease renewals carry *watermarks*, which are WAL positions with the time at which
//! they were sampled. The loss in milliseconds runs from the newest watermark that the candidate
//! has to the time by which the old primary was fenced:
//!
//! ```text
//! primary's clock ──watermark 1────watermark 2────last renewal sent──────────fenced──>
//!                        │              │                 └─── ttl·(1−drift) ──┘
//!                  candidate has    candidate lacks
//!                        └────── commits in this interval may be lost ─────────┘
//! ```
//!
//! Both times come from the primary's own clock, so message delays cannot make the result too
//! small. The loss in bytes is usually only an estimate: the WAL that the candidate lacks up to the
//! last watermark, plus what the primary would have written at its measured rate until it was
//! fenced. The rules are in section H of `docs/internals/protocol.md`.

use super::grant_checks::FailoverEvidence;
use crate::id::InstanceName;
use crate::lease::ClockMargins;
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::role::lineage::DataExtent;
use crate::role::{
    CompletenessProof, DataLoss, FenceAckKind, FencingProof, LeaseHolderInstant, Position,
    WalFlushWatermark,
};
use crate::spec::{EngineKind, OnLossBoundViolation};
use crate::state::role::holder::{DENSE_WATERMARKS, LastLeaseRenewal};
use crate::state::version::{DISASTER_RECOVERY_LEVEL, REGIONS_LEVEL};
use crate::time::Micros;
use crate::timing::TtlRequest;

impl FailoverEvidence<'_> {
    /// Returns the most data that promoting `candidate` could lose. A field that is `None` is
    /// unknown. The loss normally stays unknown while the old primary is neither fenced nor bound
    /// by a failsafe time limit, because it can keep acknowledging commits.
    pub fn max_data_loss(&self, candidate: &InstanceName) -> DataLoss {
        if self.engine() == EngineKind::Exec {
            return DataLoss::ZERO;
        }
        if self.role.quarantine_admission(candidate).is_some() {
            return DataLoss::default();
        }
        match self.completeness_proof(candidate, DataLoss::default()) {
            // These results do not prove that nothing is lost (the policy may simply accept any
            // loss), so the bound is computed below.
            Ok(CompletenessProof::WithinBound | CompletenessProof::Approved) | Err(_) => {}
            Ok(CompletenessProof::Recruits) if self.may_lose_unprotected_commits() => {
                return DataLoss::default();
            }
            Ok(
                CompletenessProof::Recruits | CompletenessProof::First | CompletenessProof::NoData,
            ) => {
                return DataLoss::ZERO;
            }
            Ok(CompletenessProof::LastHolder) if self.role.holder.as_ref() != Some(candidate) => {
                return DataLoss::ZERO;
            }
            // The candidate has everything that the current primary has. It lacks only what that
            // primary was allowed to lose at its own promotion.
            Ok(CompletenessProof::LastHolder | CompletenessProof::HoldsResign) => {
                return self.outstanding.map_or(DataLoss::ZERO, |outstanding| outstanding.loss);
            }
        }
        self.tighten_with_witnesses(
            self.watermark_loss_bound(candidate),
            candidate,
            self.wal_position_of(candidate),
        )
    }

    /// Returns false if the open switchover is a drill and promoting `candidate` could lose data,
    /// which the lossless drill rule (V4) forbids.
    pub fn is_lossless_if_drill(&self, candidate: &InstanceName) -> bool {
        self.drill.is_none_or(|drill| drill.down.is_none())
            || self.role.holder.as_ref() == Some(candidate)
            || self.max_data_loss(candidate) == DataLoss::ZERO
            || is_rule_disabled(Mutant::DrillLosesNothing)
    }

    /// Tightens the loss bound `usual` with the bounds that witness standbys provide, in failsafe
    /// mode or under a hard RPO. Those bounds apply only if the candidate has all the WAL of a
    /// witness.
    fn tighten_with_witnesses(
        &self,
        usual: Option<DataLoss>,
        candidate: &InstanceName,
        holds: Option<Position>,
    ) -> DataLoss {
        let usual = usual.unwrap_or_default();
        let Some((last, candidate_end)) = self.last_renewal().zip(holds) else { return usual };
        let hold = self.promised_failsafe_terms().filter(|hold| {
            self.can_fence_by_lease_expiry()
                && self.has_witness_wal(&hold.witnesses, candidate, &candidate_end)
        });
        // Under the witness fencing rule (K8), the primary stops when its lease expires, or one TTL
        // after a write that the candidate has. The later of the two bounds the loss.
        let by_failsafe = hold.map(|_| {
            let end = last.report.sent.plus(ClockMargins::PRODUCTION.shortened_ttl(last.ttl_ms));
            let by_lease = self.loss_from_primary(last, Some(end), &candidate_end);
            DataLoss { ms: by_lease.ms.map(|ms| ms.max(last.ttl_ms)), ..by_lease }
        });
        let by_rpo = self
            .hard_rpo_loss_bound_ms(candidate, &candidate_end)
            .map(|ms| DataLoss { ms: Some(ms), bytes: None });
        by_failsafe.into_iter().chain(by_rpo).fold(usual, |least, own| {
            let next = own.plus(self.loss_from_earlier_primaries(last, &candidate_end));
            DataLoss {
                ms: least.ms.into_iter().chain(next.ms).min(),
                bytes: least.bytes.or(next.bytes),
            }
        })
    }

    /// Checks that the loss stated in a proposal (`named`) is at least the loss computed from the
    /// Raft log. The check always passes at feature levels that store no renewal reports, because
    /// there is nothing to compare with.
    ///
    /// # Errors
    /// Returns a reason that contains the computed loss.
    pub(super) fn check_stated_loss(
        &self,
        candidate: &InstanceName,
        named: DataLoss,
    ) -> Result<(), Reason> {
        if self.holder_row.is_none() {
            return Ok(());
        }
        let computed = self.max_data_loss(candidate);
        let covers = |named: Option<u64>, computed: Option<u64>| match (named, computed) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(named), Some(computed)) => named >= computed,
        };
        if covers(named.ms, computed.ms) && covers(named.bytes, computed.bytes) {
            return Ok(());
        }
        Err(reason!(loss_understated, named, possible = computed))
    }

    /// Estimates the milliseconds of commits that promoting `candidate` would lose, assuming that
    /// the primary stopped before its next lease renewal was due. Returns `None` if there is no
    /// estimate. No proof uses this figure, because a primary that is only partitioned keeps
    /// committing.
    pub fn likely_loss_ms(&self, candidate: &InstanceName) -> Option<u64> {
        self.likely_loss_ms_at(&self.wal_position_of(candidate)?)
    }

    /// Estimates the milliseconds of commits lost by promoting a candidate whose WAL ends at the
    /// given position, assuming that the primary stopped before its next lease renewal was due.
    pub(crate) fn likely_loss_ms_at(&self, candidate_end: &Position) -> Option<u64> {
        let last = self.renewal_in_epoch()?;
        let next = Micros::from_ms(TtlRequest::default_interval_ms(last.ttl_ms));
        let end = last.report.sent.plus(next);
        let likely_ms = self.loss_from_primary(last, Some(end), candidate_end).ms;
        // Drop an estimate above the hard RPO. It must include time in which commits were blocked,
        // which the watermarks do not reveal.
        likely_ms.filter(|ms| self.promised_hard_rpo().is_none_or(|(rpo_ms, _)| *ms <= rpo_ms))
    }

    /// Returns the maximum data loss to show to approvers. Before the fence is open, it assumes
    /// that the candidate's WAL ends at `holds`, and that the primary keeps committing until its
    /// lease or failsafe time limit expires.
    pub(crate) fn loss_for_approvers(
        &self,
        candidate: &InstanceName,
        holds: Option<Position>,
    ) -> DataLoss {
        if self.role.fence.is_some() || self.engine() == EngineKind::Exec {
            return self.max_data_loss(candidate);
        }
        let known = || {
            let renewal_sent_at = self.last_renewal()?.report.sent;
            let stops_after = ClockMargins::PRODUCTION.shortened_ttl(self.primary_stop_bound_ms()?);
            let stops_at = renewal_sent_at.plus(stops_after);
            let end = if is_rule_disabled(Mutant::LossUntilHoldEnds) {
                renewal_sent_at
            } else {
                stops_at
            };
            self.total_loss_until(Some(end), &holds?)
        };
        self.tighten_with_witnesses(known(), candidate, holds)
    }

    /// Returns the reason why a failover to `candidate` would exceed the loss bound even if the
    /// primary stopped before its next lease renewal, or `None` if the bound may allow it. If the
    /// primary's agent `is_silent`, the primary is assumed to run until its lease expires.
    ///
    /// The stalled primary rule (H11) uses this to avoid killing a running primary for a failover
    /// that would then wait for approval.
    pub(crate) fn excess_loss_before_fence(
        &self,
        candidate: &InstanceName,
        candidate_end: Position,
        is_silent: bool,
    ) -> Option<Reason> {
        let bound = &self.policy.loss_bound;
        if DataExtent::from_position(candidate_end) == DataExtent::Empty {
            return Some(reason!(empty_would_wipe, candidate));
        }
        if !self.loss_bound_applies() || bound.on_violation == OnLossBoundViolation::Accept {
            return None;
        }
        let last = self.renewal_in_epoch()?;
        let stops_after = match is_silent {
            true => ClockMargins::PRODUCTION.shortened_ttl(last.ttl_ms),
            false => Micros::from_ms(TtlRequest::default_interval_ms(last.ttl_ms)),
        };
        let usual = self.total_loss_until(Some(last.report.sent.plus(stops_after)), &candidate_end);
        let loss = self.tighten_with_witnesses(usual, candidate, Some(candidate_end));
        let has_too_many_bytes = loss.bytes.is_some_and(|bytes| bytes > bound.max_bytes);
        (loss.ms.is_none_or(|ms| ms > bound.max_ms) || has_too_many_bytes)
            .then(|| self.explain_excess_loss(loss))
    }

    /// Returns the loss bound for `candidate` that follows from the primary's watermarks, or `None`
    /// if they give no bound.
    fn watermark_loss_bound(&self, candidate: &InstanceName) -> Option<DataLoss> {
        // Renewals are rejected while the fence is open, so the time at which failsafe mode will
        // end is known in advance.
        let hold_end = self.failsafe_end();
        if !self.loss_bound_applies() && hold_end.is_none() {
            return None;
        }
        let end = match self.fencing_proof(candidate) {
            Ok(out) => self.fenced_time(out),
            Err(_) => Some(hold_end?),
        };
        self.total_loss_until(end, &self.wal_position_of(candidate)?)
    }

    /// Returns the total loss for a candidate with the given WAL position, if the last active
    /// primary stopped committing by `end`. Returns `None` if no renewal is stored.
    fn total_loss_until(
        &self,
        end: Option<LeaseHolderInstant>,
        candidate_end: &Position,
    ) -> Option<DataLoss> {
        let last = self.last_renewal()?;
        let has_no_writes = self.has_never_admitted_clients
            && self.outstanding.is_some()
            && last.epoch == self.role.epoch;
        let own = if has_no_writes {
            DataLoss::ZERO
        } else {
            self.loss_from_primary(last, end, candidate_end)
        };
        Some(own.plus(self.loss_from_earlier_primaries(last, candidate_end)))
    }

    /// Returns the watermarks from which the primary's write rate is measured. These are the newest
    /// ones, which are never thinned out.
    fn recent_watermarks<'m>(&self, last: &'m LastLeaseRenewal) -> &'m [WalFlushWatermark] {
        let thinned = if self.level < REGIONS_LEVEL {
            0
        } else {
            last.marks.len().saturating_sub(DENSE_WATERMARKS)
        };
        let recent = &last.marks[thinned..];
        // A watermark sampled before the primary's first commit still has the previous epoch. Skip
        // such watermarks, because positions of different epochs cannot be subtracted.
        let epoch = recent
            .last()
            .map(|mark| mark.at.epoch)
            .filter(|_| self.level >= DISASTER_RECOVERY_LEVEL);
        &recent[recent.partition_point(|mark| Some(mark.at.epoch) < epoch)..]
    }

    /// Returns how much of one primary's writes a candidate with the given WAL position may lack.
    /// `last` is that primary's last lease renewal, and `end` is the time by which it was fenced.
    fn loss_from_primary(
        &self,
        last: &LastLeaseRenewal,
        end: Option<LeaseHolderInstant>,
        candidate_end: &Position,
    ) -> DataLoss {
        // A position in a later epoch belongs to another primary's history, so it does not show
        // that the candidate has this primary's watermarks.
        let holds = |mark: &&WalFlushWatermark| {
            candidate_end.epoch <= last.epoch && candidate_end.is_at_or_beyond(&mark.at)
        };
        let newest = last.marks.iter().rev().find(holds);
        let receipts = self.role.fence.as_ref().map(|fence| &fence.receipts);
        let primary_receipt = receipts.and_then(|receipts| receipts.get(&last.instance));
        // A driver-managed server may restart with less data than it had. Under the write extent
        // evidence rule (N5), only the position of a clean shutdown shows how far its writes
        // reached.
        let is_volatile =
            self.engine() == EngineKind::Driver && !is_rule_disabled(Mutant::EndByResignation);
        let weakest_proof =
            if is_volatile { FenceAckKind::Resigned } else { FenceAckKind::Stopped };
        let final_position = primary_receipt
            .filter(|receipt| receipt.proof >= weakest_proof)
            .and_then(|receipt| receipt.position);
        DataLoss {
            ms: newest.zip(end).map(|(mark, end)| ceil_ms(end.since(mark.sampled))),
            bytes: final_position
                .and_then(|final_position| missing_bytes(&final_position, candidate_end))
                .or_else(|| estimate_lost_bytes(self.recent_watermarks(last), end?, candidate_end)),
        }
    }

    /// Returns how much a candidate may lack of the commits of primaries before the one that sent
    /// `last`. Those commits stay at risk until a new primary has replicated its data to its
    /// synchronous standbys.
    fn loss_from_earlier_primaries(
        &self,
        last: &LastLeaseRenewal,
        candidate_end: &Position,
    ) -> DataLoss {
        let Some(outstanding) = self.outstanding else { return DataLoss::ZERO };
        match (last.epoch == self.role.epoch, &outstanding.before[..]) {
            // The candidate has WAL of the current primary's epoch, so it lacks exactly the earlier
            // commits that this primary lacks.
            (true, _) if candidate_end.epoch >= self.role.epoch => outstanding.loss,
            (true, [before]) => self.loss_from_primary(before, before.out_by, candidate_end),
            (false, []) => DataLoss::ZERO,
            _ => DataLoss::default(),
        }
    }

    /// Returns the time, on its own clock, by which the last active primary had stopped
    /// acknowledging commits, or `None` if that is unknown.
    ///
    /// This is the earliest of its reported stop time, the end of its failsafe time limit, and the
    /// end of its lease under the early holder expiry rule (C1).
    pub(super) fn fenced_time(&self, out: FencingProof) -> Option<LeaseHolderInstant> {
        let last = self.last_renewal()?;
        if last.epoch != self.role.epoch {
            // The last renewal is from an earlier primary. Its fencing time counts only if the
            // current primary never confirmed its grant, and so wrote nothing.
            return last.out_by.filter(|_| !self.is_grant_confirmed());
        }
        let lease_duration = ClockMargins::PRODUCTION.shortened_ttl(last.ttl_ms);
        let is_final = self.is_fenced_by_lease_expiry() && self.promised_failsafe_terms().is_none();
        let lapsed = is_final.then(|| last.report.sent.plus(lease_duration));
        let has_reported_stop = matches!(out, FencingProof::Stopped | FencingProof::Resigned);
        let stopped = last.stopped.filter(|_| has_reported_stop).map(|stopped| stopped.at);
        [lapsed, stopped, self.failsafe_end()].into_iter().flatten().min()
    }
}

/// Converts to milliseconds, rounding up so that a loss is never understated.
fn ceil_ms(time: Micros) -> u64 {
    time.0.div_ceil(1_000)
}

/// Returns the number of WAL bytes up to `end` that the candidate lacks, or `None` if the two
/// positions belong to different epochs.
fn missing_bytes(end: &Position, candidate_end: &Position) -> Option<u64> {
    (end.epoch == candidate_end.epoch).then(|| end.end.0.saturating_sub(candidate_end.end.0))
}

/// Estimates the lost WAL bytes: those that the candidate lacks up to the newest watermark, plus
/// those written at the measured rate from then until `end`. Returns `None` if the watermarks give
/// no rate or belong to another epoch.
fn estimate_lost_bytes(
    marks: &[WalFlushWatermark],
    end: LeaseHolderInstant,
    candidate_end: &Position,
) -> Option<u64> {
    let (first, newest) = (marks.first()?, marks.last()?);
    let known = missing_bytes(&newest.at, candidate_end)?;
    let written_bytes = missing_bytes(&newest.at, &first.at)?;
    let elapsed = newest.sampled.since(first.sampled);
    if elapsed == Micros(0) {
        return None;
    }
    let unknown = u128::from(written_bytes) * u128::from(end.since(newest.sampled).0);
    let unknown = unknown.div_ceil(u128::from(elapsed.0));
    Some(known.saturating_add(u64::try_from(unknown).unwrap_or(u64::MAX)))
}
