//! Runs the seeds of a randomised test in parallel.

use std::sync::atomic::{AtomicU64, Ordering};

/// Calls `each` once for each of `count` consecutive seeds, starting at `from`, on `jobs` threads (at least
/// one). The seeds finish in any order, so the caller's totals must not depend on the order.
pub fn for_each_seed(from: u64, count: u64, jobs: usize, each: impl Fn(u64) + Sync) {
    let next = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                loop {
                    let offset = next.fetch_add(1, Ordering::Relaxed);
                    if offset >= count {
                        return;
                    }
                    each(from + offset);
                }
            });
        }
    });
}
