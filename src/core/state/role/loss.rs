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

use super::judge::Case;
use crate::id::InstanceName;
use crate::lease::Rules;
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::role::lineage::Extent;
use crate::role::{CompleteProof, HolderInstant, Loss, OutProof, Position, Proof, Watermark};
use crate::spec::{Engine, OnViolation};
use crate::state::role::holder::{DENSE_MARKS, LastRenewal};
use crate::state::version::{RECOVERY_LEVEL, REGIONS_LEVEL};
use crate::time::Micros;
use crate::timing::TtlAsk;

impl Case<'_> {
    /// What promoting `candidate` could lose at most; nothing is known while the old primary is
    /// neither out nor under a hold limit, because each moment adds to it.
    pub fn loss(&self, candidate: &InstanceName) -> Loss {
        if self.engine() == Engine::Exec {
            return Loss::NOTHING;
        }
        if self.role.doubt_of(candidate).is_some() {
            return Loss::default();
        }
        match self.complete(candidate, Loss::default()) {
            // A policy that accepts any loss has none proved away.
            Ok(CompleteProof::WithinBound | CompleteProof::Approved) | Err(_) => {}
            Ok(CompleteProof::Recruits) if self.may_lose_unprotected_commits() => {
                return Loss::default();
            }
            Ok(CompleteProof::Recruits | CompleteProof::First | CompleteProof::NoData) => {
                return Loss::NOTHING;
            }
            Ok(CompleteProof::LastHolder) if self.role.holder.as_ref() != Some(candidate) => {
                return Loss::NOTHING;
            }
            // It holds what the holder holds, and lacks what that was allowed to lack.
            Ok(CompleteProof::LastHolder | CompleteProof::HoldsResign) => {
                return self.owed.map_or(Loss::NOTHING, |owed| owed.loss);
            }
        }
        self.or_witnessed(self.bounded(candidate), candidate, self.holds(candidate))
    }

    /// V4: whether this grant loses nothing, if it is a drill's.
    pub fn is_lossless_if_staged(&self, candidate: &InstanceName) -> bool {
        self.staged.is_none_or(|it| it.down.is_none())
            || self.role.holder.as_ref() == Some(candidate)
            || self.loss(candidate) == Loss::NOTHING
            || leaves_out(Mutant::DrillLosesNothing)
    }

    /// The least of the `usual` bound and those that witnesses give.
    fn or_witnessed(
        &self,
        usual: Option<Loss>,
        candidate: &InstanceName,
        holds: Option<Position>,
    ) -> Loss {
        let usual = usual.unwrap_or_default();
        let Some((last, held)) = self.last().zip(holds) else { return usual };
        let hold = self.hold().filter(|hold| {
            self.is_lease_armed() && self.is_witnessed(&hold.witnesses, candidate, &held)
        });
        // K8: the primary ends with its lease, or a ttl after a write that the candidate has.
        let by_hold = hold.map(|_| {
            let end = last.report.sent.plus(Rules::LAW.short(last.ttl_ms));
            let by_lease = self.lacks_of(last, Some(end), &held);
            Loss { ms: by_lease.ms.map(|ms| ms.max(last.ttl_ms)), ..by_lease }
        });
        let by_rpo =
            self.hard_rpo_ms(candidate, &held).map(|ms| Loss { ms: Some(ms), bytes: None });
        by_hold.into_iter().chain(by_rpo).fold(usual, |least, own| {
            let next = own.plus(self.lacks_of_before(last, &held));
            Loss {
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
    pub(super) fn is_not_below(&self, candidate: &InstanceName, named: Loss) -> Result<(), Reason> {
        if self.said.is_none() {
            return Ok(());
        }
        let must = self.loss(candidate);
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
    pub fn likely_ms(&self, candidate: &InstanceName) -> Option<u64> {
        self.likely_ms_of(&self.holds(candidate)?)
    }

    /// The same for a candidate whose WAL reaches to `held`.
    pub(crate) fn likely_ms_of(&self, held: &Position) -> Option<u64> {
        let last = self.last().filter(|last| last.epoch == self.role.epoch)?;
        let next = Micros::from_ms(TtlAsk::default_interval_ms(last.ttl_ms));
        let end = last.report.sent.plus(next);
        let likely_ms = self.lacks_of(last, Some(end), held).ms;
        // The watermarks do not show the time in which commits have waited.
        likely_ms.filter(|ms| self.hard_rpo().is_none_or(|(rpo_ms, _)| *ms <= rpo_ms))
    }

    /// The ceiling that people are shown. Before the fence it is the loss by the time that the holder has
    /// ended by itself, for a candidate whose WAL reaches to `holds`.
    pub(crate) fn loss_to_show(&self, candidate: &InstanceName, holds: Option<Position>) -> Loss {
        if self.role.fence.is_some() || self.engine() == Engine::Exec {
            return self.loss(candidate);
        }
        let known = || {
            let end = self.last()?.report.sent.plus(Rules::LAW.short(self.ends_after_ms()?));
            let end =
                if leaves_out(Mutant::LossUntilHoldEnds) { self.last()?.report.sent } else { end };
            self.lacks_by(Some(end), &holds?)
        };
        self.or_witnessed(known(), candidate, holds)
    }

    /// H11: why the loss bound would not allow a failover to `candidate`, whose data reaches to `held`, even
    /// if the holder stopped before its next renewal. A holder whose agent `is_silent` may not stop before
    /// its lease ends. `None`: the bound may allow it.
    pub(crate) fn excess_before_fence(
        &self,
        candidate: &InstanceName,
        held: Position,
        is_silent: bool,
    ) -> Option<Reason> {
        let bound = &self.policy.loss_bound;
        if Extent::of(held) == Extent::Empty {
            return Some(reason!(empty_would_wipe, candidate));
        }
        if !self.bound_counts() || bound.on_violation == OnViolation::Accept {
            return None;
        }
        let last = self.last().filter(|last| last.epoch == self.role.epoch)?;
        let stops_after = match is_silent {
            true => Rules::LAW.short(last.ttl_ms),
            false => Micros::from_ms(TtlAsk::default_interval_ms(last.ttl_ms)),
        };
        let usual = self.lacks_by(Some(last.report.sent.plus(stops_after)), &held);
        let loss = self.or_witnessed(usual, candidate, Some(held));
        let has_too_many_bytes = loss.bytes.is_some_and(|it| it > bound.max_bytes);
        (loss.ms.is_none_or(|ms| ms > bound.max_ms) || has_too_many_bytes)
            .then(|| self.why_above(loss))
    }

    fn bounded(&self, candidate: &InstanceName) -> Option<Loss> {
        // The fence refuses renewals, so the end of a hold is known before it has come.
        let hold_end = self.hold_end();
        if !self.bound_counts() && hold_end.is_none() {
            return None;
        }
        let end = match self.out(candidate) {
            Ok(out) => self.out_by(out),
            Err(_) => Some(hold_end?),
        };
        self.lacks_by(end, &self.holds(candidate)?)
    }

    fn lacks_by(&self, end: Option<HolderInstant>, held: &Position) -> Option<Loss> {
        let last = self.last()?;
        let has_no_writes =
            self.has_never_opened && self.owed.is_some() && last.epoch == self.role.epoch;
        let own = if has_no_writes { Loss::NOTHING } else { self.lacks_of(last, end, held) };
        Some(own.plus(self.lacks_of_before(last, held)))
    }

    /// The watermarks by which the rate of writing is measured: those that were not thinned.
    fn recent<'m>(&self, last: &'m LastRenewal) -> &'m [Watermark] {
        let thinned = if self.level < REGIONS_LEVEL {
            0
        } else {
            last.marks.len().saturating_sub(DENSE_MARKS)
        };
        let recent = &last.marks[thinned..];
        // A primary that was seen before its first commit has a watermark of the former epoch.
        let epoch =
            recent.last().map(|mark| mark.at.epoch).filter(|_| self.level >= RECOVERY_LEVEL);
        &recent[recent.partition_point(|mark| Some(mark.at.epoch) < epoch)..]
    }

    /// What `held` may lack of the writes of one holder. `last` is its last renewal, and it was out
    /// by `end`.
    fn lacks_of(&self, last: &LastRenewal, end: Option<HolderInstant>, held: &Position) -> Loss {
        // WAL of a later epoch than these watermarks comes from the history of another holder.
        let holds = |mark: &&Watermark| held.epoch <= last.epoch && held.covers(&mark.at);
        let newest = last.marks.iter().rev().find(holds);
        let receipts = self.role.fence.as_ref().map(|fence| &fence.receipts);
        let stood = receipts.and_then(|receipts| receipts.get(&last.instance));
        // N5: the position after a restart is not where the holder has stopped.
        let is_volatile = self.engine() == Engine::Driver && !leaves_out(Mutant::EndByResignation);
        let least = if is_volatile { Proof::Resigned } else { Proof::Stopped };
        let stood = stood.filter(|it| it.proof >= least).and_then(|it| it.position);
        Loss {
            ms: newest.zip(end).map(|(mark, end)| millis(end.since(mark.sampled))),
            bytes: stood
                .and_then(|stood| lacking(&stood, held))
                .or_else(|| estimate(self.recent(last), end?, held)),
        }
    }

    /// What `held` may lack beside that: what was acknowledged before the holder of `last` acted, and is
    /// not covered.
    fn lacks_of_before(&self, last: &LastRenewal, held: &Position) -> Loss {
        let Some(owed) = self.owed else { return Loss::NOTHING };
        match (last.epoch == self.role.epoch, &owed.before[..]) {
            // It goes on with the history of the holder, and lacks what that lacks.
            (true, _) if held.epoch >= self.role.epoch => owed.loss,
            (true, [before]) => self.lacks_of(before, before.out_by, held),
            (false, []) => Loss::NOTHING,
            _ => Loss::default(),
        }
    }

    /// By when the holder that acted last was out, on its own clock: by its receipt, or by the end of
    /// what its last renewal could have given it (C1), whichever came first.
    pub(super) fn out_by(&self, out: OutProof) -> Option<HolderInstant> {
        let last = self.last()?;
        if last.epoch != self.role.epoch {
            // If the present one never acted, what counts is when the one before it was out.
            return last.out_by.filter(|_| !self.is_confirmed());
        }
        let lasts = Rules::LAW.short(last.ttl_ms);
        let is_final = self.has_lapsed_armed() && self.hold().is_none();
        let lapsed = is_final.then(|| last.report.sent.plus(lasts));
        let seen = matches!(out, OutProof::Stopped | OutProof::Resigned);
        let stopped = last.stopped.filter(|_| seen).map(|stopped| stopped.at);
        [lapsed, stopped, self.hold_end()].into_iter().flatten().min()
    }
}

/// Milliseconds, none of them cut off.
fn millis(time: Micros) -> u64 {
    time.0.div_ceil(1_000)
}

/// WAL up to `end` that is not held; `None` where the two are of different histories.
fn lacking(end: &Position, held: &Position) -> Option<u64> {
    (end.epoch == held.epoch).then(|| end.end.0.saturating_sub(held.end.0))
}

/// What is known to be missing, and what was written at the measured rate until `end`.
fn estimate(marks: &[Watermark], end: HolderInstant, held: &Position) -> Option<u64> {
    let (first, newest) = (marks.first()?, marks.last()?);
    let known = lacking(&newest.at, held)?;
    let (wrote, took) = (lacking(&newest.at, &first.at)?, newest.sampled.since(first.sampled));
    if took == Micros(0) {
        return None;
    }
    let unknown = u128::from(wrote) * u128::from(end.since(newest.sampled).0);
    let unknown = unknown.div_ceil(u128::from(took.0));
    Some(known.saturating_add(u64::try_from(unknown).unwrap_or(u64::MAX)))
}
