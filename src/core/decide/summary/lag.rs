//! Converts a standby's LSN into a lag in time, by remembering when the primary's WAL ended at each
//! LSN.
//!
//! A standby cannot measure its own lag: if it receives nothing, it has nothing left to replay and
//! appears to be up to date.

use super::value::StandbyReceiveLag;
use crate::id::Epoch;
use crate::role::Lsn;
use crate::time::ClockReading;

/// Number of samples above which the history is thinned. After thinning, a year of history fits.
const MAX_SAMPLES: usize = 400;
/// Thinning the samples overstates a lag by at most one part in this number.
const THINNING_PRECISION: u64 = 8;

/// Samples of one primary's end-of-WAL position over time.
#[derive(Clone, Debug, Default)]
pub(super) struct WalHistory {
    epoch: Epoch,
    /// Rising positions, each with the last time at which the primary reported it.
    samples: Vec<(Lsn, ClockReading)>,
}

impl WalHistory {
    /// Discards the samples if `epoch` has changed, because a new primary has its own WAL history.
    pub fn reset_if_new_epoch(&mut self, epoch: Epoch) {
        if std::mem::replace(&mut self.epoch, epoch) != epoch {
            self.samples.clear();
        }
    }

    /// Records that the primary's WAL ended at `end` at time `at`. `slowest` is the oldest LSN
    /// whose lag may still be queried, so earlier samples are dropped.
    pub fn record_wal_end(&mut self, end: Lsn, at: ClockReading, slowest: Lsn) {
        self.samples.truncate(self.samples.partition_point(|(known, _)| *known < end));
        self.samples.push((end, at));
        self.samples.drain(..self.count_samples_up_to(slowest).saturating_sub(1));
        if self.samples.len() > MAX_SAMPLES {
            let mut kept = vec![self.samples[0]];
            for pair in self.samples[1..].windows(2) {
                let (before, after) = (kept[kept.len() - 1].1, pair[1].1);
                if after.since(before).0 > at.since(after).0 / THINNING_PRECISION {
                    kept.push(pair[0]);
                }
            }
            kept.push((end, at));
            self.samples = kept;
        }
    }

    /// Returns the lag of a standby that has received WAL up to `received`, or `None` if the
    /// primary has not reported a position.
    pub fn lag_of(&self, received: Lsn) -> Option<StandbyReceiveLag> {
        let ((end, at), count) = (self.samples.last()?, self.count_samples_up_to(received));
        Some(StandbyReceiveLag {
            bytes: end.0.saturating_sub(received.0),
            ms: at.since(self.samples[count.saturating_sub(1)].1).as_ms(),
            is_lower_bound: count == 0,
        })
    }

    fn count_samples_up_to(&self, position: Lsn) -> usize {
        self.samples.partition_point(|(known, _)| *known <= position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The primary writes one byte a second.
    fn after(seconds: u64, slowest: impl Fn(u64) -> u64) -> WalHistory {
        let mut history = WalHistory::default();
        for second in 1..=seconds {
            history.record_wal_end(
                Lsn(second),
                ClockReading::at_us(second * 1_000_000),
                Lsn(slowest(second)),
            );
        }
        history
    }

    #[test]
    fn a_lag_of_up_to_a_day_is_never_too_small_and_at_most_an_eighth_too_large() {
        let history = after(86_400, |_| 0);
        assert!(history.samples.len() <= MAX_SAMPLES);
        for behind in [0, 1, 7, 100, 3_600, 50_000, 86_399] {
            let lag = history.lag_of(Lsn(86_400 - behind)).expect("a lag");
            assert!((behind * 1_000..=behind * 1_125).contains(&lag.ms), "{behind}: {lag:?}");
            assert_eq!((lag.bytes, lag.is_lower_bound), (behind, false));
        }
    }

    #[test]
    fn a_position_before_the_first_sample_has_a_lower_bound() {
        let history = after(100, |second| second.saturating_sub(2));
        let lag = StandbyReceiveLag { bytes: 90, ms: 2_000, is_lower_bound: true };
        assert_eq!((history.samples.len(), history.lag_of(Lsn(10))), (3, Some(lag)));
    }
}
