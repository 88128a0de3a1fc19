//! Records the test writes of a drill's probe client, and computes downtime, error rate and data
//! loss from them. Times are in milliseconds since the probe started.

use std::collections::BTreeSet;

use regent_core::drill::{DrillMeasurements, LostRows};

/// Length of the sliding window over which the write error rate is computed.
const ERROR_WINDOW_MS: u64 = 60_000;

/// One test write. Its interval runs from the end of the previous write to its own end.
#[derive(Clone, Copy, Debug)]
struct ProbeWrite {
    number: u64,
    from_ms: u64,
    until_ms: u64,
    is_acked: bool,
}

/// The test writes that count toward a drill's measurements.
#[derive(Debug, Default)]
pub struct ProbeWriteLog {
    writes: Vec<ProbeWrite>,
    since_ms: u64,
    last_error: String,
}

impl ProbeWriteLog {
    /// Records the outcome of a finished write.
    pub fn record_write(&mut self, number: u64, now_ms: u64, outcome: Result<(), String>) {
        let from_ms = self.writes.last().map_or(self.since_ms, |last| last.until_ms);
        self.writes.push(ProbeWrite {
            number,
            from_ms,
            until_ms: now_ms,
            is_acked: outcome.is_ok(),
        });
        self.last_error = outcome.err().unwrap_or_default();
    }

    /// Discards the writes that ended by `ms`, because the drill had not started yet.
    pub fn discard_writes_until(&mut self, ms: u64) {
        self.writes.retain(|write| write.until_ms > ms);
        self.since_ms = ms;
    }

    fn acked(&self) -> impl Iterator<Item = &ProbeWrite> {
        self.writes.iter().filter(|write| write.is_acked)
    }

    /// Computes the measurements as of `now_ms`. An ongoing outage counts toward the longest gap
    /// between writes.
    pub fn measurements(&self, now_ms: u64) -> DrillMeasurements {
        let ends = || self.acked().map(|write| write.until_ms);
        let gaps = [self.since_ms].into_iter().chain(ends()).zip(ends().chain([now_ms]));
        let (failed, lately) = (
            self.writes.iter().filter(|write| !write.is_acked),
            now_ms.saturating_sub(ERROR_WINDOW_MS),
        );
        let failed_ms: u64 = failed
            .clone()
            .map(|write| write.until_ms.saturating_sub(write.from_ms.max(lately)))
            .sum();
        DrillMeasurements {
            acked_count: ends().count() as u64,
            failed_count: failed.count() as u64,
            gap_ms: gaps.map(|(from, until)| until.saturating_sub(from)).max().unwrap_or(0),
            errors_percent: (failed_ms * 100).div_ceil(ERROR_WINDOW_MS),
            error: self.last_error.clone(),
            lost: None,
        }
    }

    /// Counts the acknowledged rows that are missing from `present_rows`, and the longest time span
    /// that they cover.
    pub fn lost_writes(&self, present_rows: &BTreeSet<u64>) -> LostRows {
        let (mut lost, mut since) = (LostRows::default(), None);
        for write in self.acked() {
            if present_rows.contains(&write.number) {
                since = None;
                continue;
            }
            lost.row_count += 1;
            lost.span_ms =
                lost.span_ms.max(write.until_ms - *since.get_or_insert(write.from_ms)).max(1);
        }
        lost
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gap_spans_failed_writes_and_only_acknowledged_rows_can_be_lost() {
        let mut ledger = ProbeWriteLog::default();
        let ends = [
            (9_000, true),
            (9_020, true),
            (9_040, true),
            (9_060, true),
            (15_060, false),
            (15_100, true),
        ];
        for (number, (ms, is_acked)) in (0..).zip(ends) {
            ledger.record_write(
                number,
                ms,
                if is_acked { Ok(()) } else { Err("refused".to_owned()) },
            );
        }
        ledger.discard_writes_until(9_010);
        let seen = ledger.measurements(15_110);
        assert_eq!(
            (seen.acked_count, seen.failed_count, seen.gap_ms, seen.errors_percent),
            (4, 1, 6_040, 10)
        );
        let later = ledger.measurements(85_100);
        assert_eq!((later.gap_ms, later.errors_percent), (70_000, 0));
        assert_eq!(ledger.lost_writes(&[1, 2, 3, 5].into()), LostRows::default());
        assert_eq!(ledger.lost_writes(&[1, 5].into()), LostRows { row_count: 2, span_ms: 40 });
    }
}
