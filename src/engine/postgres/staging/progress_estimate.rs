//! Formats the progress of a long copy or replay, with an estimate of the remaining time. Stalled
//! work gets no estimate.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

pub(super) const STALLED_AFTER: Duration = Duration::from_secs(10);

pub(super) struct ProgressEstimator {
    begun: Instant,
    /// Bytes done, total bytes, and the time at which the bytes done last changed.
    last: Mutex<(u64, u64, Instant)>,
}

impl ProgressEstimator {
    pub fn begin() -> Self {
        let begun = Instant::now();
        Self { begun, last: Mutex::new((0, 0, begun)) }
    }

    /// Records the progress and returns its description.
    pub fn update(&self, bytes: u64, total: u64) -> String {
        let (before, _, since) = *self.last.lock();
        *self.last.lock() = (bytes, total, if bytes == before { since } else { Instant::now() });
        self.describe(Instant::now())
    }

    pub fn describe(&self, now: Instant) -> String {
        let (bytes, total, since) = *self.last.lock();
        let left =
            (now - self.begun).as_secs().saturating_mul(total.saturating_sub(bytes)) / bytes.max(1);
        let left = match left {
            _ if now - since >= STALLED_AFTER => {
                format!(", no progress for {} s", (now - since).as_secs())
            }
            _ if bytes >> 20 == 0 => String::new(),
            0..90 => format!(", {left} s left"),
            _ => format!(", {} min left", left / 60),
        };
        format!("{} of {} MiB{left}", bytes.min(total) >> 20, total >> 20)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_that_stands_still_has_no_time_left() {
        let estimator = ProgressEstimator::begin();
        assert!(estimator.update(1 << 20, 2 << 20).ends_with(" s left"));
        let text = estimator.describe(Instant::now() + STALLED_AFTER);
        assert!(text.starts_with("1 of 2 MiB, no progress for "), "{text}");
    }
}
