//! The rules of the deadline (protocol.md C1, E5; F2), pure: readings come in, decisions go out.
//!
//! Inside an epoch a deadline only rises, so that a delayed or repeated message can never shorten
//! or revive it. A higher epoch brings a deadline of its own, which may be lower: the deadline of
//! an older epoch says nothing about the newer one.
//!
//! A deadline that fired closes a latch, and only a start opens it again. From then on a lease is
//! taken only if its epoch and number are above those that fired.

use regent_core::id::{Epoch, RenewalNumber, Revision};
use regent_core::time::ClockReading;

use crate::receipt::{StopRecord, TerminationReason};
use crate::wire::{FencerDeadline, FencerLeaseStatus, FencerRefusal, StartDeadline};

/// Epoch, number, deadline and latch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FencerLease {
    view: FencerLeaseStatus,
    /// Epoch and number that fired last: below or at them nothing is ever armed again.
    last_expired: Option<(Epoch, RenewalNumber)>,
}

impl FencerLease {
    /// The lease after a restart of the fencer itself: what the last receipt says stays known. A
    /// lease that fired stays fired. The same is true if the agent killed the namespace because the
    /// fencer did not answer.
    pub fn from_stop_record(receipt: Option<&StopRecord>) -> Self {
        let Some(receipt) = receipt else { return Self::default() };
        let fired = matches!(
            receipt.reason,
            TerminationReason::Deadline | TerminationReason::NamespaceKilled
        );
        let mut lease = Self::default();
        lease.view.epoch = receipt.epoch;
        lease.view.number = receipt.number;
        lease.view.fired = fired;
        lease.last_expired = fired.then_some((receipt.epoch, receipt.number));
        lease
    }

    /// What an agent is told.
    pub fn view(&self) -> FencerLeaseStatus {
        self.view
    }

    fn check_not_stale(&self, arm: &FencerDeadline) -> Result<(), FencerRefusal> {
        let requested = (arm.epoch, arm.number);
        let known = (self.view.epoch, self.view.number);
        let expired = self.last_expired.is_some_and(|expired| requested <= expired);
        if requested < known || expired {
            return Err(FencerRefusal::Stale { epoch: known.0, number: known.1 });
        }
        Ok(())
    }

    fn apply_deadline(&mut self, arm: &FencerDeadline) {
        let until = match self.view.until {
            // The two clocks of a deadline are taken together or not at all. A mix of two deadlines
            // would name an instant that no agent ever computed.
            Some(have) if self.view.epoch == arm.epoch => {
                let rises = arm.until.boottime_us >= have.boottime_us;
                if rises && arm.until.raw_us >= have.raw_us { arm.until } else { have }
            }
            _ => arm.until,
        };
        self.view.epoch = arm.epoch;
        self.view.number = arm.number;
        self.view.until = Some(until);
    }

    /// A later deadline. A lower one of the same epoch is no error and changes nothing; one that is
    /// already past is taken, and is then due.
    ///
    /// # Errors
    /// [`Refusal::Fired`] under the latch, [`Refusal::Stale`] for an older lease.
    pub fn arm(&mut self, arm: &FencerDeadline) -> Result<(), FencerRefusal> {
        self.check_not_fired()?;
        self.check_not_stale(arm)?;
        self.apply_deadline(arm);
        Ok(())
    }

    /// No deadline until the next arm.
    ///
    /// # Errors
    /// [`Refusal::Fired`] under the latch, [`Refusal::PauseStale`] for an older pause.
    pub fn disarm(&mut self, pause: Revision) -> Result<(), FencerRefusal> {
        self.check_not_fired()?;
        if pause < self.view.pause {
            return Err(FencerRefusal::PauseStale { have: self.view.pause });
        }
        self.view.pause = pause;
        self.view.until = None;
        Ok(())
    }

    fn check_not_fired(&self) -> Result<(), FencerRefusal> {
        if self.view.fired {
            let (epoch, number) = (self.view.epoch, self.view.number);
            return Err(FencerRefusal::Fired { epoch, number });
        }
        Ok(())
    }

    /// What a start with `bound` makes of this lease. The caller has checked that the start names
    /// the last receipt. Nothing has changed until the caller keeps the result.
    ///
    /// # Errors
    /// [`Refusal::Stale`] for an older lease, or one not above what fired;
    /// [`Refusal::DeadlinePast`] if it would fire at once.
    pub fn after_start(
        &self,
        bound: &StartDeadline,
        now: ClockReading,
    ) -> Result<Self, FencerRefusal> {
        let mut next = *self;
        next.view.fired = false;
        match bound {
            StartDeadline::Unbound => next.view.until = None,
            StartDeadline::Until(arm) => {
                self.check_not_stale(arm)?;
                next.apply_deadline(arm);
                if next.is_due(now) {
                    return Err(FencerRefusal::DeadlinePast);
                }
            }
        }
        Ok(next)
    }

    /// Whether the deadline is reached, on whichever clock.
    pub fn is_due(&self, now: ClockReading) -> bool {
        self.view.until.is_some_and(|u| now.boottime_us >= u.boottime_us || now.raw_us >= u.raw_us)
    }

    /// Microseconds until it is due; `None` without a deadline.
    pub fn remaining_us(&self, now: ClockReading) -> Option<u64> {
        let until = self.view.until?;
        let boot = until.boottime_us.saturating_sub(now.boottime_us);
        Some(boot.min(until.raw_us.saturating_sub(now.raw_us)))
    }

    /// It was reached: the latch closes.
    pub fn mark_expired(&mut self) {
        self.view.until = None;
        self.view.fired = true;
        self.last_expired = Some((self.view.epoch, self.view.number));
    }

    /// Nothing runs any more: there is nothing left to bound.
    pub fn clear_deadline(&mut self) {
        self.view.until = None;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn epoch(revision: u64) -> Epoch {
        Epoch { incarnation: 1, revision: Revision(revision) }
    }

    fn arm(e: u64, number: u64, us: u64) -> FencerDeadline {
        FencerDeadline {
            epoch: epoch(e),
            number: RenewalNumber(number),
            until: ClockReading::at_us(us),
        }
    }

    fn armed(e: u64, number: u64, us: u64) -> FencerLease {
        let mut lease = FencerLease::default();
        lease.arm(&arm(e, number, us)).unwrap();
        lease
    }

    #[test]
    fn a_deadline_only_rises_inside_an_epoch() {
        let mut lease = armed(5, 1, 100);
        lease.arm(&arm(5, 2, 90)).unwrap();
        assert_eq!(lease.view().until, Some(ClockReading::at_us(100)));
        assert_eq!(lease.view().number, RenewalNumber(2));
        lease.arm(&arm(5, 2, 110)).unwrap();
        assert_eq!(lease.view().until, Some(ClockReading::at_us(110)));
        assert!(matches!(lease.arm(&arm(5, 1, 900)), Err(FencerRefusal::Stale { .. })));
        assert!(matches!(lease.arm(&arm(4, 9, 900)), Err(FencerRefusal::Stale { .. })));
        assert_eq!(lease.view().until, Some(ClockReading::at_us(110)));
    }

    #[test]
    fn a_pair_that_rises_on_one_clock_only_is_not_taken() {
        let mut lease = armed(5, 1, 100);
        let until = ClockReading { boottime_us: 200, raw_us: 50 };
        lease.arm(&FencerDeadline { until, ..arm(5, 2, 0) }).unwrap();
        assert_eq!(lease.view().until, Some(ClockReading::at_us(100)));
    }

    #[test]
    fn a_higher_epoch_brings_its_own_deadline() {
        let mut lease = armed(5, 7, 100);
        lease.arm(&arm(6, 1, 60)).unwrap();
        assert_eq!(lease.view().until, Some(ClockReading::at_us(60)));
    }

    #[test]
    fn it_is_due_on_whichever_clock_comes_first() {
        let lease = armed(5, 1, 100);
        assert!(!lease.is_due(ClockReading::at_us(99)));
        assert!(lease.is_due(ClockReading { boottime_us: 100, raw_us: 1 }));
        assert!(lease.is_due(ClockReading { boottime_us: 1, raw_us: 100 }));
        assert_eq!(lease.remaining_us(ClockReading { boottime_us: 40, raw_us: 70 }), Some(30));
    }

    #[test]
    fn what_fired_is_never_revived() {
        let mut lease = armed(5, 3, 100);
        lease.mark_expired();
        assert!(matches!(lease.arm(&arm(6, 1, 900)), Err(FencerRefusal::Fired { .. })));
        assert!(matches!(lease.disarm(Revision(1)), Err(FencerRefusal::Fired { .. })));
        let now = ClockReading::at_us(150);
        let same = StartDeadline::Until(arm(5, 3, 900));
        assert!(matches!(lease.after_start(&same, now), Err(FencerRefusal::Stale { .. })));
        let past = StartDeadline::Until(arm(5, 4, 120));
        assert_eq!(lease.after_start(&past, now), Err(FencerRefusal::DeadlinePast));
        let next = lease.after_start(&StartDeadline::Until(arm(5, 4, 900)), now).unwrap();
        assert!(!next.view().fired);
        assert_eq!(next.view().until, Some(ClockReading::at_us(900)));
    }

    #[test]
    fn an_unbound_start_does_not_revive_what_fired_either() {
        let mut lease = armed(5, 3, 100);
        lease.mark_expired();
        let mut standby =
            lease.after_start(&StartDeadline::Unbound, ClockReading::at_us(150)).unwrap();
        assert!(matches!(standby.arm(&arm(5, 3, 900)), Err(FencerRefusal::Stale { .. })));
        standby.arm(&arm(6, 0, 900)).unwrap();
    }

    #[test]
    fn a_pause_takes_the_deadline_away_and_the_next_arm_brings_one() {
        let mut lease = armed(5, 3, 100);
        lease.disarm(Revision(9)).unwrap();
        assert!(!lease.is_due(ClockReading::at_us(u64::MAX)));
        assert!(matches!(lease.disarm(Revision(8)), Err(FencerRefusal::PauseStale { .. })));
        lease.arm(&arm(5, 4, 90)).unwrap();
        assert_eq!(lease.view().until, Some(ClockReading::at_us(90)));
    }
}
