//! The rules for the deadline at which the fencer kills the database server. The code does no I/O:
//! callers pass in clock readings and act on the results. It implements the monotonic deadline rule
//! (F2), on which early holder expiry (C1) and the maintenance pause (E5) rely.
//!
//! Within an epoch the deadline only moves later, so that a delayed or duplicated message can
//! neither shorten the lease nor revive it. A higher epoch sets its own deadline, which may be
//! earlier, because the deadline of an old epoch says nothing about the new lease.
//!
//! Once the deadline expires, the lease is marked as fired, and only a new start of the server
//! clears that mark. From then on, a lease is accepted only if its epoch and renewal number,
//! compared in that order, are higher than those of the expired lease.

use regent_core::id::{Epoch, RenewalNumber, Revision};
use regent_core::time::ClockReading;

use crate::receipt::{StopRecord, TerminationReason};
use crate::wire::{FencerDeadline, FencerLeaseStatus, FencerRefusal, InitialLeaseDeadline};

/// The fencer's record of the lease: its epoch, renewal number and deadline, and whether that
/// deadline has expired.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FencerLease {
    view: FencerLeaseStatus,
    /// Epoch and renewal number of the most recent lease that expired. A lease at or below this
    /// pair is never accepted again. `None` if no lease is known to have expired.
    last_expired: Option<(Epoch, RenewalNumber)>,
}

impl FencerLease {
    /// Restores the lease state from the last stop record when the fencer itself starts.
    ///
    /// A lease that had expired stays expired, so that restarting the fencer cannot revive it. The
    /// lease also counts as expired if the previous fencer was killed with its whole namespace, for
    /// example because it stopped responding to the agent.
    pub fn from_stop_record(record: Option<&StopRecord>) -> Self {
        let Some(record) = record else { return Self::default() };
        let fired = matches!(
            record.reason,
            TerminationReason::Deadline | TerminationReason::NamespaceKilled
        );
        let mut lease = Self::default();
        lease.view.epoch = record.epoch;
        lease.view.number = record.number;
        lease.view.fired = fired;
        lease.last_expired = fired.then_some((record.epoch, record.number));
        lease
    }

    /// Returns the lease state that the fencer reports to the agent.
    pub fn status(&self) -> FencerLeaseStatus {
        self.view
    }

    fn check_not_stale(&self, arm: &FencerDeadline) -> Result<(), FencerRefusal> {
        let requested = (arm.epoch, arm.number);
        let known = (self.view.epoch, self.view.number);
        let has_expired = self.last_expired.is_some_and(|expired| requested <= expired);
        if requested < known || has_expired {
            return Err(FencerRefusal::Stale { epoch: self.view.epoch, number: self.view.number });
        }
        Ok(())
    }

    fn apply_deadline(&mut self, arm: &FencerDeadline) {
        let until = match self.view.until {
            // A deadline has one value for each of two clocks. Accept both values or neither,
            // because a mix of two deadlines would be a deadline that no agent ever computed.
            Some(current) if self.view.epoch == arm.epoch => {
                let is_no_earlier = arm.until.boottime_us >= current.boottime_us
                    && arm.until.raw_us >= current.raw_us;
                if is_no_earlier { arm.until } else { current }
            }
            _ => arm.until,
        };
        self.view.epoch = arm.epoch;
        self.view.number = arm.number;
        self.view.until = Some(until);
    }

    /// Sets or extends the deadline. Within the same epoch, an earlier deadline is not an error,
    /// but the current deadline stays in force. A deadline that is already in the past is accepted
    /// like any other and is due immediately.
    ///
    /// # Errors
    /// `FencerRefusal::Fired` if the deadline has expired and no server has been started since.
    /// `FencerRefusal::Stale` if the epoch and renewal number are older than the current ones, or
    /// not newer than those of an expired lease.
    pub fn arm(&mut self, arm: &FencerDeadline) -> Result<(), FencerRefusal> {
        self.check_not_fired()?;
        self.check_not_stale(arm)?;
        self.apply_deadline(arm);
        Ok(())
    }

    /// Removes the deadline for a maintenance pause, until the next call to `arm`. `pause` is the
    /// revision at which the pause was committed.
    ///
    /// # Errors
    /// `FencerRefusal::Fired` if the deadline has expired and no server has been started since.
    /// `FencerRefusal::PauseStale` if a newer pause has already been applied.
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

    /// Returns the lease state that results from starting a server with the deadline in `bound`.
    /// `self` is not modified, so the caller can discard the result if the start fails. The caller
    /// must already have checked that the start request acknowledges the last stop record.
    ///
    /// # Errors
    /// `FencerRefusal::Stale` if the lease in `bound` is older than the current lease, or not newer
    /// than an expired lease. `FencerRefusal::DeadlinePast` if the deadline has already passed.
    pub fn after_server_start(
        &self,
        bound: &InitialLeaseDeadline,
        now: ClockReading,
    ) -> Result<Self, FencerRefusal> {
        let mut next = *self;
        next.view.fired = false;
        match bound {
            InitialLeaseDeadline::Unbound => next.view.until = None,
            InitialLeaseDeadline::Until(arm) => {
                self.check_not_stale(arm)?;
                next.apply_deadline(arm);
                if next.is_deadline_reached(now) {
                    return Err(FencerRefusal::DeadlinePast);
                }
            }
        }
        Ok(next)
    }

    /// True if a deadline is set and either of the two clocks (CLOCK_BOOTTIME or
    /// CLOCK_MONOTONIC_RAW) has reached it.
    pub fn is_deadline_reached(&self, now: ClockReading) -> bool {
        self.view
            .until
            .is_some_and(|until| now.boottime_us >= until.boottime_us || now.raw_us >= until.raw_us)
    }

    /// Returns the microseconds until the first of the two clocks reaches the deadline, or `None`
    /// if no deadline is set.
    pub fn remaining_us(&self, now: ClockReading) -> Option<u64> {
        let until = self.view.until?;
        let boottime_left_us = until.boottime_us.saturating_sub(now.boottime_us);
        let raw_left_us = until.raw_us.saturating_sub(now.raw_us);
        Some(boottime_left_us.min(raw_left_us))
    }

    /// Records that the deadline has expired. Renewals and pauses are refused from now on, until a
    /// server is started again.
    pub fn mark_expired(&mut self) {
        self.view.until = None;
        self.view.fired = true;
        self.last_expired = Some((self.view.epoch, self.view.number));
    }

    /// Clears the deadline after all managed processes have exited, because nothing is left to
    /// kill.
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
        assert_eq!(lease.status().until, Some(ClockReading::at_us(100)));
        assert_eq!(lease.status().number, RenewalNumber(2));
        lease.arm(&arm(5, 2, 110)).unwrap();
        assert_eq!(lease.status().until, Some(ClockReading::at_us(110)));
        assert!(matches!(lease.arm(&arm(5, 1, 900)), Err(FencerRefusal::Stale { .. })));
        assert!(matches!(lease.arm(&arm(4, 9, 900)), Err(FencerRefusal::Stale { .. })));
        assert_eq!(lease.status().until, Some(ClockReading::at_us(110)));
    }

    #[test]
    fn a_pair_that_rises_on_one_clock_only_is_not_taken() {
        let mut lease = armed(5, 1, 100);
        let until = ClockReading { boottime_us: 200, raw_us: 50 };
        lease.arm(&FencerDeadline { until, ..arm(5, 2, 0) }).unwrap();
        assert_eq!(lease.status().until, Some(ClockReading::at_us(100)));
    }

    #[test]
    fn a_higher_epoch_brings_its_own_deadline() {
        let mut lease = armed(5, 7, 100);
        lease.arm(&arm(6, 1, 60)).unwrap();
        assert_eq!(lease.status().until, Some(ClockReading::at_us(60)));
    }

    #[test]
    fn it_is_due_on_whichever_clock_comes_first() {
        let lease = armed(5, 1, 100);
        assert!(!lease.is_deadline_reached(ClockReading::at_us(99)));
        assert!(lease.is_deadline_reached(ClockReading { boottime_us: 100, raw_us: 1 }));
        assert!(lease.is_deadline_reached(ClockReading { boottime_us: 1, raw_us: 100 }));
        assert_eq!(lease.remaining_us(ClockReading { boottime_us: 40, raw_us: 70 }), Some(30));
    }

    #[test]
    fn what_fired_is_never_revived() {
        let mut lease = armed(5, 3, 100);
        lease.mark_expired();
        assert!(matches!(lease.arm(&arm(6, 1, 900)), Err(FencerRefusal::Fired { .. })));
        assert!(matches!(lease.disarm(Revision(1)), Err(FencerRefusal::Fired { .. })));
        let now = ClockReading::at_us(150);
        let same = InitialLeaseDeadline::Until(arm(5, 3, 900));
        assert!(matches!(lease.after_server_start(&same, now), Err(FencerRefusal::Stale { .. })));
        let past = InitialLeaseDeadline::Until(arm(5, 4, 120));
        assert_eq!(lease.after_server_start(&past, now), Err(FencerRefusal::DeadlinePast));
        let next =
            lease.after_server_start(&InitialLeaseDeadline::Until(arm(5, 4, 900)), now).unwrap();
        assert!(!next.status().fired);
        assert_eq!(next.status().until, Some(ClockReading::at_us(900)));
    }

    #[test]
    fn an_unbound_start_does_not_revive_what_fired_either() {
        let mut lease = armed(5, 3, 100);
        lease.mark_expired();
        let mut standby = lease
            .after_server_start(&InitialLeaseDeadline::Unbound, ClockReading::at_us(150))
            .unwrap();
        assert!(matches!(standby.arm(&arm(5, 3, 900)), Err(FencerRefusal::Stale { .. })));
        standby.arm(&arm(6, 0, 900)).unwrap();
    }

    #[test]
    fn a_pause_takes_the_deadline_away_and_the_next_arm_brings_one() {
        let mut lease = armed(5, 3, 100);
        lease.disarm(Revision(9)).unwrap();
        assert!(!lease.is_deadline_reached(ClockReading::at_us(u64::MAX)));
        assert!(matches!(lease.disarm(Revision(8)), Err(FencerRefusal::PauseStale { .. })));
        lease.arm(&arm(5, 4, 90)).unwrap();
        assert_eq!(lease.status().until, Some(ClockReading::at_us(90)));
    }
}
