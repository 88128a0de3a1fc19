//! What the renewals of a session say of the role it holds (C4), and which of it is known to be in the
//! log: the last word of a holder is what others go by when it falls silent.

use std::collections::VecDeque;

use super::hold::FailsafeLimit;
use crate::id::RenewalNumber;
use crate::role::{HolderInstant, HolderReport};
use crate::time::ClockReading;

/// Reports of renewals without an answer that are remembered; a holder clock remembers as many.
const MAX_UNANSWERED: usize = 64;

/// The reports of one session.
#[derive(Debug, Default)]
pub struct RenewalReports {
    next_report: Option<HolderReport>,
    unanswered: VecDeque<(RenewalNumber, HolderReport)>,
    committed: Option<HolderReport>,
}

impl RenewalReports {
    /// Renewals say this from now on; `sent` is filled in with each.
    pub fn set_next_report(&mut self, report: Option<HolderReport>) {
        self.next_report = report;
    }

    /// Renewal `number` is about to leave: what it is to say.
    pub fn record_sent(
        &mut self,
        number: RenewalNumber,
        now: ClockReading,
    ) -> Option<HolderReport> {
        let report =
            HolderReport { sent: HolderInstant(now.boottime_us), ..self.next_report.clone()? };
        if self.unanswered.len() == MAX_UNANSWERED {
            self.unanswered.pop_front();
        }
        self.unanswered.push_back((number, report.clone()));
        Some(report)
    }

    /// Renewal `number` is in the log, and so none before it can come there any more.
    pub fn record_committed(&mut self, number: RenewalNumber) {
        let known = self.unanswered.partition_point(|(of, _)| *of <= number);
        for (of, report) in self.unanswered.drain(..known) {
            if of == number {
                self.committed = Some(report);
            }
        }
    }

    /// The shortest hold limit among the renewals that can still be the last one in the log. `None`: that is
    /// not known, because none was answered, or unanswered ones were forgotten.
    pub fn shortest_promised_limit(&self) -> Option<FailsafeLimit> {
        let committed =
            self.committed.as_ref().filter(|_| self.unanswered.len() < MAX_UNANSWERED)?;
        let open = self.unanswered.iter().map(|(_, report)| report).chain(&self.next_report);
        open.chain([committed]).map(|report| FailsafeLimit::from_ms(report.hold_limit_ms)).min()
    }

    /// What the newest renewal said that is known to be in the log.
    pub fn last_committed(&self) -> Option<HolderReport> {
        self.committed.clone()
    }

    /// That report, without a copy.
    pub(super) fn last_committed_ref(&self) -> Option<&HolderReport> {
        self.committed.as_ref()
    }

    /// Whether each renewal that can still be the last one in the log has the promises of the next one.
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

    fn report(pause: Option<u64>) -> HolderReport {
        HolderReport {
            armed: FencerGuarantee::Armed,
            boot: MachineBoot(1),
            sent: HolderInstant(0),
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
            Some(HolderInstant(7))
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
