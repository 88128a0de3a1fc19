//! What a promotion could lose (protocol.md H), from the log alone.
//!
//! ```text
//! holder's clock  ──sampled w──────sampled w'──sent n──────────────── out ──>
//!                       │              │         └── ttl·(1−rho) ────┘
//!                  candidate holds w,  not w'
//!                       └───────────── ms: what was acknowledged in between ──┘
//! ```
//! Both instants are of the holder's own clock, so that no way of a message makes the figure too
//! small. Bytes are what the last watermark says the candidate lacks, and what the measured rate adds
//! until the holder was out: an estimate.

use super::grant_checks::FailoverEvidence;
use crate::id::InstanceName;
use crate::lease::ClockMargins;
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::role::lineage::DataExtent;
use crate::role::{
    CompletenessProof, DataLoss, FenceAckKind, FencingProof, HolderInstant, Position, Watermark,
};
use crate::spec::{EngineKind, OnViolation};
use crate::state::role::holder::{DENSE_WATERMARKS, LastRenewal};
use crate::state::version::{DISASTER_RECOVERY_LEVEL, REGIONS_LEVEL};
use crate::time::Micros;
use crate::timing::TtlRequest;

impl FailoverEvidence<'_> {
    /// What promoting `candidate` could lose at most; nothing is known while the old primary is
    /// neither out nor under a hold limit, because each moment adds to it.
    pub fn max_loss(&self, candidate: &InstanceName) -> DataLoss {
        if self.engine() == EngineKind::Exec {
            return DataLoss::ZERO;
        }
        if self.role.untrusted_admission(candidate).is_some() {
            return DataLoss::default();
        }
        match self.completeness_proof(candidate, DataLoss::default()) {
            // A policy that accepts any loss has none proved away.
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
            // It holds what the holder holds, and lacks what that was allowed to lack.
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

    /// V4: whether this grant loses nothing, if it is a drill's.
    pub fn is_lossless_if_drill(&self, candidate: &InstanceName) -> bool {
        self.drill.is_none_or(|it| it.down.is_none())
            || self.role.holder.as_ref() == Some(candidate)
            || self.max_loss(candidate) == DataLoss::ZERO
            || leaves_out(Mutant::DrillLosesNothing)
    }

    /// The least of the `usual` bound and those that witnesses give.
    fn tighten_with_witnesses(
        &self,
        usual: Option<DataLoss>,
        candidate: &InstanceName,
        holds: Option<Position>,
    ) -> DataLoss {
        let usual = usual.unwrap_or_default();
        let Some((last, candidate_end)) = self.last_renewal().zip(holds) else { return usual };
        let hold = self.failsafe_promise().filter(|hold| {
            self.can_fence_by_lease_expiry()
                && self.has_witness_wal(&hold.witnesses, candidate, &candidate_end)
        });
        // K8: the primary ends with its lease, or a ttl after a write that the candidate has.
        let by_hold = hold.map(|_| {
            let end = last.report.sent.plus(ClockMargins::PRODUCTION.shortened_ttl(last.ttl_ms));
            let by_lease = self.loss_from_primary(last, Some(end), &candidate_end);
            DataLoss { ms: by_lease.ms.map(|ms| ms.max(last.ttl_ms)), ..by_lease }
        });
        let by_rpo = self
            .hard_rpo_ms(candidate, &candidate_end)
            .map(|ms| DataLoss { ms: Some(ms), bytes: None });
        by_hold.into_iter().chain(by_rpo).fold(usual, |least, own| {
            let next = own.plus(self.loss_from_earlier_primaries(last, &candidate_end));
            DataLoss {
                ms: least.ms.into_iter().chain(next.ms).min(),
                bytes: least.bytes.or(next.bytes),
            }
        })
    }

    /// Whether the loss that a grant names is at least what the log says. Below the level at which
    /// renewals say anything, there is nothing to compare it with.
    ///
    /// # Errors
    /// What the log says.
    pub(super) fn check_stated_loss(
        &self,
        candidate: &InstanceName,
        named: DataLoss,
    ) -> Result<(), Reason> {
        if self.holder_row.is_none() {
            return Ok(());
        }
        let must = self.max_loss(candidate);
        let covers = |named: Option<u64>, must: Option<u64>| match (named, must) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(named), Some(must)) => named >= must,
        };
        if covers(named.ms, must.ms) && covers(named.bytes, must.bytes) {
            return Ok(());
        }
        Err(reason!(loss_understated, named, possible = must))
    }

    /// What it could lose, in milliseconds, if the holder ended when it was heard last. No proof rests on
    /// this figure: a holder that is only cut off goes on.
    pub fn likely_loss_ms(&self, candidate: &InstanceName) -> Option<u64> {
        self.likely_loss_ms_at(&self.wal_position_of(candidate)?)
    }

    /// The same for a candidate whose WAL reaches to `held`.
    pub(crate) fn likely_loss_ms_at(&self, candidate_end: &Position) -> Option<u64> {
        let last = self.last_renewal().filter(|last| last.epoch == self.role.epoch)?;
        let next = Micros::from_ms(TtlRequest::default_interval_ms(last.ttl_ms));
        let end = last.report.sent.plus(next);
        let likely_ms = self.loss_from_primary(last, Some(end), candidate_end).ms;
        // The watermarks do not show the time in which commits have waited.
        likely_ms.filter(|ms| self.hard_rpo().is_none_or(|(rpo_ms, _)| *ms <= rpo_ms))
    }

    /// The ceiling that people are shown. Before the fence it is the loss by the time that the holder has
    /// ended by itself, for a candidate whose WAL reaches to `holds`.
    pub(crate) fn loss_for_approvers(
        &self,
        candidate: &InstanceName,
        holds: Option<Position>,
    ) -> DataLoss {
        if self.role.fence.is_some() || self.engine() == EngineKind::Exec {
            return self.max_loss(candidate);
        }
        let known = || {
            let end = self
                .last_renewal()?
                .report
                .sent
                .plus(ClockMargins::PRODUCTION.shortened_ttl(self.stops_after_ms()?));
            let end = if leaves_out(Mutant::LossUntilHoldEnds) {
                self.last_renewal()?.report.sent
            } else {
                end
            };
            self.total_loss_until(Some(end), &holds?)
        };
        self.tighten_with_witnesses(known(), candidate, holds)
    }

    /// H11: why the loss bound would not allow a failover to `candidate`, whose data reaches to `held`, even
    /// if the holder stopped before its next renewal. A holder whose agent `is_silent` may not stop before
    /// its lease ends. `None`: the bound may allow it.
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
        if !self.loss_bound_applies() || bound.on_violation == OnViolation::Accept {
            return None;
        }
        let last = self.last_renewal().filter(|last| last.epoch == self.role.epoch)?;
        let stops_after = match is_silent {
            true => ClockMargins::PRODUCTION.shortened_ttl(last.ttl_ms),
            false => Micros::from_ms(TtlRequest::default_interval_ms(last.ttl_ms)),
        };
        let usual = self.total_loss_until(Some(last.report.sent.plus(stops_after)), &candidate_end);
        let loss = self.tighten_with_witnesses(usual, candidate, Some(candidate_end));
        let has_too_many_bytes = loss.bytes.is_some_and(|it| it > bound.max_bytes);
        (loss.ms.is_none_or(|ms| ms > bound.max_ms) || has_too_many_bytes)
            .then(|| self.explain_excess_loss(loss))
    }

    fn watermark_loss_bound(&self, candidate: &InstanceName) -> Option<DataLoss> {
        // The fence refuses renewals, so the end of a hold is known before it has come.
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

    fn total_loss_until(
        &self,
        end: Option<HolderInstant>,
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

    /// The watermarks by which the rate of writing is measured: those that were not thinned.
    fn recent_watermarks<'m>(&self, last: &'m LastRenewal) -> &'m [Watermark] {
        let thinned = if self.level < REGIONS_LEVEL {
            0
        } else {
            last.marks.len().saturating_sub(DENSE_WATERMARKS)
        };
        let recent = &last.marks[thinned..];
        // A primary that was seen before its first commit has a watermark of the former epoch.
        let epoch = recent
            .last()
            .map(|mark| mark.at.epoch)
            .filter(|_| self.level >= DISASTER_RECOVERY_LEVEL);
        &recent[recent.partition_point(|mark| Some(mark.at.epoch) < epoch)..]
    }

    /// What `held` may lack of the writes of one holder. `last` is its last renewal, and it was out
    /// by `end`.
    fn loss_from_primary(
        &self,
        last: &LastRenewal,
        end: Option<HolderInstant>,
        candidate_end: &Position,
    ) -> DataLoss {
        // WAL of a later epoch than these watermarks comes from the history of another holder.
        let holds =
            |mark: &&Watermark| candidate_end.epoch <= last.epoch && candidate_end.covers(&mark.at);
        let newest = last.marks.iter().rev().find(holds);
        let receipts = self.role.fence.as_ref().map(|fence| &fence.receipts);
        let final_position = receipts.and_then(|receipts| receipts.get(&last.instance));
        // N5: the position after a restart is not where the holder has stopped.
        let is_volatile =
            self.engine() == EngineKind::Driver && !leaves_out(Mutant::EndByResignation);
        let least = if is_volatile { FenceAckKind::Resigned } else { FenceAckKind::Stopped };
        let final_position =
            final_position.filter(|it| it.proof >= least).and_then(|it| it.position);
        DataLoss {
            ms: newest.zip(end).map(|(mark, end)| ceil_ms(end.since(mark.sampled))),
            bytes: final_position
                .and_then(|final_position| missing_bytes(&final_position, candidate_end))
                .or_else(|| estimate_lost_bytes(self.recent_watermarks(last), end?, candidate_end)),
        }
    }

    /// What `held` may lack beside that: what was acknowledged before the holder of `last` acted, and is
    /// not covered.
    fn loss_from_earlier_primaries(
        &self,
        last: &LastRenewal,
        candidate_end: &Position,
    ) -> DataLoss {
        let Some(outstanding) = self.outstanding else { return DataLoss::ZERO };
        match (last.epoch == self.role.epoch, &outstanding.before[..]) {
            // It goes on with the history of the holder, and lacks what that lacks.
            (true, _) if candidate_end.epoch >= self.role.epoch => outstanding.loss,
            (true, [before]) => self.loss_from_primary(before, before.out_by, candidate_end),
            (false, []) => DataLoss::ZERO,
            _ => DataLoss::default(),
        }
    }

    /// By when the holder that acted last was out, on its own clock: by its receipt, or by the end of
    /// what its last renewal could have given it (C1), whichever came first.
    pub(super) fn fenced_time(&self, out: FencingProof) -> Option<HolderInstant> {
        let last = self.last_renewal()?;
        if last.epoch != self.role.epoch {
            // If the present one never acted, what counts is when the one before it was out.
            return last.out_by.filter(|_| !self.is_grant_confirmed());
        }
        let lasts = ClockMargins::PRODUCTION.shortened_ttl(last.ttl_ms);
        let is_final = self.is_fenced_by_lease_expiry() && self.failsafe_promise().is_none();
        let lapsed = is_final.then(|| last.report.sent.plus(lasts));
        let seen = matches!(out, FencingProof::Stopped | FencingProof::Resigned);
        let stopped = last.stopped.filter(|_| seen).map(|stopped| stopped.at);
        [lapsed, stopped, self.failsafe_end()].into_iter().flatten().min()
    }
}

/// Milliseconds, none of them cut off.
fn ceil_ms(time: Micros) -> u64 {
    time.0.div_ceil(1_000)
}

/// WAL up to `end` that is not held; `None` where the two are of different histories.
fn missing_bytes(end: &Position, candidate_end: &Position) -> Option<u64> {
    (end.epoch == candidate_end.epoch).then(|| end.end.0.saturating_sub(candidate_end.end.0))
}

/// What is known to be missing, and what was written at the measured rate until `end`.
fn estimate_lost_bytes(
    marks: &[Watermark],
    end: HolderInstant,
    candidate_end: &Position,
) -> Option<u64> {
    let (first, newest) = (marks.first()?, marks.last()?);
    let known = missing_bytes(&newest.at, candidate_end)?;
    let (wrote, took) =
        (missing_bytes(&newest.at, &first.at)?, newest.sampled.since(first.sampled));
    if took == Micros(0) {
        return None;
    }
    let unknown = u128::from(wrote) * u128::from(end.since(newest.sampled).0);
    let unknown = unknown.div_ceil(u128::from(took.0));
    Some(known.saturating_add(u64::try_from(unknown).unwrap_or(u64::MAX)))
}
