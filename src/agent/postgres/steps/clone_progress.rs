//! Formats the progress of a running clone for operators, with the transfer rate and the remaining
//! time. A clone that receives no data is shown as stalled, without an estimate.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use regent_engine::CloneByteProgress;

/// After this long without data, the clone is shown as stalled.
const STALLED_AFTER: Duration = Duration::from_secs(10);
/// The period over which the transfer rate is averaged. It is short because a resumed clone passes
/// over its first files much faster.
const RATE_WINDOW: Duration = Duration::from_secs(30);

/// The recent progress of a clone from one source.
pub struct CloneProgressTracker {
    pub from: String,
    copied: CloneByteProgress,
    changed: Instant,
    recent: VecDeque<(Instant, u64)>,
}

impl CloneProgressTracker {
    pub fn new(from: &str, now: Instant) -> Self {
        Self {
            from: from.to_owned(),
            copied: CloneByteProgress::default(),
            changed: now,
            recent: VecDeque::new(),
        }
    }

    pub fn record(&mut self, copied: CloneByteProgress, now: Instant) {
        if std::mem::replace(&mut self.copied, copied).bytes != copied.bytes {
            self.changed = now;
        }
        self.recent.retain(|(at, bytes)| now - *at <= RATE_WINDOW && *bytes <= copied.bytes);
        self.recent.push_back((now, copied.bytes));
    }

    fn bytes_per_second(&self) -> Option<u64> {
        let ((begun, first), (ended, last)) = (self.recent.front()?, self.recent.back()?);
        let ms = u64::try_from((*ended - *begun).as_millis()).ok()?;
        ((last - first) * 1_000).checked_div(ms).filter(|rate| *rate > 0)
    }

    pub fn describe_progress(&self, now: Instant) -> String {
        let (CloneByteProgress { bytes, total }, from, idle) =
            (self.copied, &self.from, now - self.changed);
        let outlook = match self.bytes_per_second() {
            _ if idle >= STALLED_AFTER => format!(", no data for {} s", idle.as_secs()),
            None => String::new(),
            Some(rate) => {
                let left = match total.saturating_sub(bytes) / rate {
                    _ if total == 0 => String::new(),
                    left @ ..90 => format!(", {left} s left"),
                    left => format!(", {} min left", left / 60),
                };
                format!(", {:.1} MiB/s{left}", rate as f64 / f64::from(1 << 20))
            }
        };
        let mib = bytes >> 20;
        match bytes.saturating_mul(100).checked_div(total) {
            Some(percent) => format!(
                "clone of {from}: {mib} of {} MiB ({} %){outlook}",
                total >> 20,
                percent.min(99)
            ),
            None => format!("clone of {from}: {mib} MiB so far{outlook}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_estimate_follows_the_recent_rate_and_a_stall_has_none() {
        let begun = Instant::now();
        let (at, mut progress) =
            (|second| begun + Duration::from_secs(second), CloneProgressTracker::new("pg1", begun));
        for (second, mib) in [(0, 0), (80, 3_360), (100, 3_400)] {
            progress.record(CloneByteProgress { bytes: mib << 20, total: 4_000 << 20 }, at(second));
        }
        assert_eq!(
            progress.describe_progress(at(101)),
            "clone of pg1: 3400 of 4000 MiB (85 %), 2.0 MiB/s, 5 min left"
        );
        assert_eq!(
            progress.describe_progress(at(160)),
            "clone of pg1: 3400 of 4000 MiB (85 %), no data for 60 s"
        );
    }
}
