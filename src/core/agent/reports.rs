//! Tracks the reports that a primary attaches to its lease renewals, and which of them are known to
//! be committed to the Raft log.
//!
//! When a primary becomes unreachable, the coordinators base their decisions on the report in its
//! last committed renewal. See the logged lease expiry rule (C4). A renewal without an answer may
//! or may not have been committed, so the agent must keep the promises of every renewal that could
//! still turn out to be the last.

use std::collections::VecDeque;

use super::hold::FailsafeLimit;
use crate::id::RenewalNumber;
use crate::role::{LeaseHolderInstant, PrimaryRenewalReport};
use crate::time::ClockReading;

/// Maximum number of unanswered renewals whose reports are remembered. `HolderClock` remembers the
/// same number of renewals.
const MAX_UNANSWERED: usize = 64;

/// The reports attached to one session's lease renewals: the next one, those in flight, and the
/// last committed one.
#[derive(Debug, Default)]
pub struct RenewalReports {
    next_report: Option<PrimaryRenewalReport>,
    unanswered: VecDeque<(RenewalNumber, PrimaryRenewalReport)>,
    committed: Option<PrimaryRenewalReport>,
}

impl RenewalReports {
    /// Sets the report that future lease renewals will carry. Its `sent` field is filled in as each
    /// renewal is sent.
    pub fn set_next_report(&mut self, report: Option<PrimaryRenewalReport>) {
        self.next_report = report;
    }

    /// Records that renewal `number` is about to be sent, and returns the report to attach to it,
    /// if there is one.
    pub fn record_sent(
        &mut self,
        number: RenewalNumber,
        now: ClockReading,
    ) -> Option<PrimaryRenewalReport> {
        let report = PrimaryRenewalReport {
            sent: LeaseHolderInstant(now.boottime_us),
            ..self.next_report.clone()?
        };
        if self.unanswered.len() == MAX_UNANSWERED {
            self.unanswered.pop_front();
        }
        self.unanswered.push_back((number, report.clone()));
        Some(report)
    }

    /// Records that renewal `number` is committed to the Raft log. Earlier renewals can no longer
    /// be committed, so their reports are dropped.
    pub fn record_committed(&mut self, number: RenewalNumber) {
        let known = self.unanswered.partition_point(|(of, _)| *of <= number);
        for (of, report) in self.unanswered.drain(..known) {
            if of == number {
                self.committed = Some(report);
            }
        }
    }

    /// Returns the shortest failsafe time limit promised by any renewal that could still be the
    /// last one in the Raft log. Returns `None` if that is unknown, because no renewal has been
    /// acknowledged, or because unanswered renewals may have been forgotten.
    pub fn shortest_failsafe_limit(&self) -> Option<FailsafeLimit> {
        let committed =
            self.committed.as_ref().filter(|_| self.unanswered.len() < MAX_UNANSWERED)?;
        let open = self.unanswered.iter().map(|(_, report)| report).chain(&self.next_report);
        open.chain([committed]).map(|report| FailsafeLimit::from_ms(report.hold_limit_ms)).min()
    }

    /// Returns a copy of the report in the newest renewal that is known to be committed to the Raft
    /// log.
    pub fn last_committed(&self) -> Option<PrimaryRenewalReport> {
        self.committed.clone()
    }

    /// Borrows the report in the newest renewal that is known to be committed to the Raft log.
    pub(super) fn last_committed_ref(&self) -> Option<&PrimaryRenewalReport> {
        self.committed.as_ref()
    }

    /// Returns true if every renewal that could still be the last one in the Raft log makes the
    /// same promises as the next renewal. The agent is then no longer bound by any older promise.
    pub fn are_promises_settled(&self) -> bool {
        let (Some(committed), Some(next)) = (&self.committed, &self.next_report) else {
            return false;
        };
        let mut open = self.unanswered.iter().map(|(_, report)| report).chain([committed]);
        self.unanswered.len() < MAX_UNANSWERED
            && open.all(|report| report.promises == next.promises)
    }
}

#[cfg(test)]
mod tests {
    use crate::id::Revision;
    use crate::role::{FencerGuarantee, MachineBoot};

    use super::*;

    fn report(pause: Option<u64>) -> PrimaryRenewalReport {
        PrimaryRenewalReport {
            armed: FencerGuarantee::Armed,
            boot: MachineBoot(1),
            sent: LeaseHolderInstant(0),
            watermark: None,
            pause: pause.map(Revision),
            policy: Revision(1),
            set: None,
            hold_limit_ms: 0,
            promises: None,
        }
    }

    #[test]
    fn what_is_committed_is_what_exactly_the_answered_renewal_said() {
        let mut reports = RenewalReports::default();
        let at = |us| ClockReading { boottime_us: us, raw_us: 0 };
        assert_eq!(reports.record_sent(RenewalNumber(1), at(5)), None);
        reports.set_next_report(Some(report(None)));
        assert_eq!(
            reports.record_sent(RenewalNumber(2), at(7)).map(|it| it.sent),
            Some(LeaseHolderInstant(7))
        );
        reports.set_next_report(Some(report(Some(9))));
        reports.record_sent(RenewalNumber(3), at(8));
        reports.record_committed(RenewalNumber(1));
        assert_eq!(reports.last_committed(), None);
        reports.record_committed(RenewalNumber(2));
        assert_eq!(reports.last_committed().and_then(|it| it.pause), None);
        reports.record_committed(RenewalNumber(3));
        assert_eq!(reports.last_committed().and_then(|it| it.pause), Some(Revision(9)));
        // An answer that was delayed on its way changes nothing.
        reports.record_committed(RenewalNumber(2));
        assert_eq!(reports.last_committed().and_then(|it| it.pause), Some(Revision(9)));
    }
}
