//! Statistics of the Raft log since it was opened, for metrics and status.
//!
//! The counters use relaxed atomics, so two of them may differ by one write batch. No decision may
//! depend on them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Upper bounds of the flush time histogram's buckets, in microseconds. They double from 50 µs (a
/// fast disk) to 13 s (far beyond every timeout).
pub const FLUSH_BUCKET_BOUNDS_US: [u64; 19] = {
    let mut bounds = [0; 19];
    let mut at = 0;
    while at < bounds.len() {
        bounds[at] = 50 << at;
        at += 1;
    }
    bounds
};

/// Number of histogram buckets: one per bound, and one for slower flushes.
const BUCKET_COUNT: usize = FLUSH_BUCKET_BOUNDS_US.len() + 1;

/// A point-in-time copy of the Raft log's statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogStats {
    /// Number of write requests that were made durable.
    pub appends: u64,
    /// Bytes written and flushed, including headers and padding.
    pub bytes: u64,
    /// Histogram of flush times. The bucket limits are in [`FLUSH_BUCKET_BOUNDS_US`], and the last bucket
    /// counts all slower flushes.
    pub flushes: [u64; BUCKET_COUNT],
    /// Time spent in flushes, in microseconds.
    pub flush_us: u64,
}

impl LogStats {
    /// Returns the total number of flushes, which is one per write batch.
    pub fn flush_count(&self) -> u64 {
        self.flushes.iter().sum()
    }
}

/// The counters behind [`LogStats`].
#[derive(Debug, Default)]
pub(super) struct LogCounters {
    appends: AtomicU64,
    bytes: AtomicU64,
    flushes: [AtomicU64; BUCKET_COUNT],
    flush_us: AtomicU64,
}

impl LogCounters {
    /// Records a flush that took `time`.
    pub fn record_flush(&self, time: Duration) {
        let us = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let class = FLUSH_BUCKET_BOUNDS_US.partition_point(|bound| *bound < us);
        self.flushes[class].fetch_add(1, Ordering::Relaxed);
        self.flush_us.fetch_add(us, Ordering::Relaxed);
    }

    /// Records that `count` more requests are durable. `bytes` is the total written since the log
    /// was opened.
    pub fn record_durable_requests(&self, count: usize, bytes: u64) {
        self.appends.fetch_add(count as u64, Ordering::Relaxed);
        self.bytes.store(bytes, Ordering::Relaxed);
    }

    /// Returns the current values of the counters.
    pub fn read(&self) -> LogStats {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        LogStats {
            appends: read(&self.appends),
            bytes: read(&self.bytes),
            flushes: std::array::from_fn(|class| read(&self.flushes[class])),
            flush_us: read(&self.flush_us),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flush_is_counted_in_the_first_class_whose_bound_it_does_not_exceed() {
        for (us, class) in [(0, 0), (50, 0), (51, 1), (100, 1), (13_107_200, 18), (13_107_201, 19)]
        {
            let counters = LogCounters::default();
            counters.record_flush(Duration::from_micros(us));
            let got = counters.read();
            assert_eq!((got.flushes[class], got.flush_count()), (1, 1), "{us} us");
            assert_eq!(got.flush_us, us);
        }
    }
}
