//! How long it took to end everything, each time, from the order to the proof (protocol.md C6): the
//! slowest is kept over restarts. A budget is worth nothing that no end keeps.
//!
//! Two clocks: what the agent waited, which is what a role change waits for, and what the fencer itself
//! needed, from its order or deadline on. Deadlines rest on the second one alone.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

const STATS_FILE: &str = "slowest-fences-ms";
/// A budget is at least so many times the slowest.
const BUDGET_SAFETY_FACTOR: u32 = 2;

#[derive(Clone, Copy, Debug, Default)]
struct SlowestFence {
    /// By whatever clock.
    overall: Duration,
    /// By the fencer's own.
    by_fencer: Duration,
}

/// What is known of them.
#[derive(Clone, Debug)]
pub struct FenceTimings {
    dir: PathBuf,
    budget: Duration,
    slowest: Arc<Mutex<SlowestFence>>,
    /// Held by the thread that writes. Each thread writes the newest values, so no older ones come
    /// last.
    writing: Arc<Mutex<()>>,
}

/// By whose clock an end was measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MeasuredBy {
    /// The agent's: from its order to the proof in its hand.
    Agent,
    /// The fencer's: from the order or the deadline until no process was left.
    Fencer,
}

impl std::fmt::Display for MeasuredBy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Agent => "agent",
            Self::Fencer => "fencer",
        })
    }
}

impl FenceTimings {
    /// With what was kept below `dir`. A file that is not there or says nothing is no fence.
    pub fn open(dir: &Path, budget: Duration) -> Self {
        let text = std::fs::read_to_string(dir.join(STATS_FILE)).unwrap_or_else(|error| {
            if error.kind() != std::io::ErrorKind::NotFound {
                tracing::warn!(
                    %error,
                    "cannot read the saved statistic of the slowest fencing (killing the server); \
                     the agent starts without that statistic"
                );
            }
            String::new()
        });
        let mut kept = text.split_whitespace().map(|ms| ms.parse().map(Duration::from_millis));
        let mut next = || kept.next().and_then(Result::ok).unwrap_or_default();
        let slowest = SlowestFence { overall: next(), by_fencer: next() };
        Self {
            dir: dir.to_owned(),
            budget,
            slowest: Arc::new(Mutex::new(slowest)),
            writing: Arc::default(),
        }
    }

    /// One more; `what` ended it.
    pub fn record(&self, took: Duration, by: MeasuredBy, what: &str) {
        let budget = self.budget;
        if took > budget {
            tracing::warn!(
                what,
                ?took,
                ?budget,
                %by,
                "fencing (killing the server) took longer than fence_budget_ms, the time allowed \
                 for it; check this host's load and disk, or raise the setting"
            );
        } else if took * BUDGET_SAFETY_FACTOR > budget {
            let fix = "raise fence_budget_ms";
            tracing::warn!(
                what,
                ?took,
                ?budget,
                %by,
                fix,
                "fencing (killing the server) took more than half of fence_budget_ms, the time \
                 allowed for it; check this host's load and disk"
            );
        } else {
            tracing::info!(
                what,
                ?took,
                %by,
                "fencing (killing the server) finished within fence_budget_ms"
            );
        }
        let mut slowest = self.slowest.lock();
        let before = *slowest;
        slowest.overall = slowest.overall.max(took);
        if by == MeasuredBy::Fencer {
            slowest.by_fencer = slowest.by_fencer.max(took);
        }
        if (before.overall, before.by_fencer) == (slowest.overall, slowest.by_fencer) {
            return;
        }
        drop(slowest);
        let fences = self.clone();
        // In a thread of its own: the thread that has the proof must not wait for this.
        let write = move || {
            let _turn = fences.writing.lock();
            let now = *fences.slowest.lock();
            let text = format!("{} {}\n", now.overall.as_millis(), now.by_fencer.as_millis());
            // Whole or not at all: a start at this moment must not read that there was none.
            if let Err(error) =
                regent_fencer::replace_file(&fences.dir, STATS_FILE, text.as_bytes())
            {
                tracing::warn!(
                    %error,
                    "cannot save the statistic of the slowest fencing (killing the server); the \
                     value will be lost when the agent restarts"
                );
            }
        };
        drop(std::thread::Builder::new().name("fences".to_owned()).spawn(write));
    }

    /// The slowest of all, in milliseconds; 0: none was measured.
    pub fn slowest_ms(&self) -> u64 {
        u64::try_from(self.slowest.lock().overall.as_millis()).unwrap_or(u64::MAX)
    }

    /// What is set aside for one, in milliseconds.
    pub fn budget_ms(&self) -> u64 {
        u64::try_from(self.budget.as_millis()).unwrap_or(u64::MAX)
    }

    /// C6: deadlines rest on a time that the fencer did not keep; a lapse proves no end then.
    pub fn has_exceeded_budget(&self) -> bool {
        self.slowest.lock().by_fencer > self.budget
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_slowest_is_kept_over_restarts_and_judged_by_the_budget_of_today() {
        let name = format!("regent-fences-{}-{}", std::process::id(), rand::random::<u64>());
        let dir = std::env::temp_dir().join(name);
        std::fs::create_dir_all(&dir).unwrap();
        let budget = Duration::from_millis(250);
        let fences = FenceTimings::open(&dir, budget);
        assert_eq!((fences.slowest_ms(), fences.has_exceeded_budget()), (0, false));
        let ms = Duration::from_millis;
        fences.record(ms(20), MeasuredBy::Fencer, "a test");
        fences.record(ms(400), MeasuredBy::Agent, "a test");
        assert_eq!(
            (fences.slowest_ms(), fences.has_exceeded_budget()),
            (400, false),
            "no deadline's time"
        );
        fences.record(ms(300), MeasuredBy::Fencer, "a test");
        fences.record(ms(30), MeasuredBy::Fencer, "a test");
        assert_eq!((fences.slowest_ms(), fences.has_exceeded_budget()), (400, true));
        let kept = || std::fs::read_to_string(dir.join(STATS_FILE)).unwrap_or_default();
        while kept() != "400 300\n" {
            std::thread::sleep(Duration::from_millis(1));
        }
        assert!(FenceTimings::open(&dir, budget).has_exceeded_budget());
        let raised = FenceTimings::open(&dir, 3 * budget);
        assert_eq!((raised.slowest_ms(), raised.has_exceeded_budget()), (400, false));
        // A thread that still writes the same values must not find the directory half removed.
        while Arc::strong_count(&fences.writing) > 1 {
            std::thread::sleep(Duration::from_millis(1));
        }
        std::fs::remove_dir_all(&dir).unwrap();
    }

    /// Safety rests on it: one that is forgotten makes a budget that is too short look long enough.
    #[test]
    fn a_start_while_a_slower_one_is_written_down_reads_the_old_one_or_the_new_one() {
        let name = format!("regent-fences-{}-{}", std::process::id(), rand::random::<u64>());
        let dir = std::env::temp_dir().join(name);
        std::fs::create_dir_all(&dir).unwrap();
        let (budget, last) = (Duration::from_millis(250), 200);
        let fences = FenceTimings::open(&dir, budget);
        let mut known = 0;
        for took in 1..=last {
            fences.record(Duration::from_millis(took), MeasuredBy::Fencer, "a test");
            while Arc::strong_count(&fences.writing) > 1 {
                let now = FenceTimings::open(&dir, budget).slowest_ms();
                assert!(now >= known, "{now} ms after {known} ms");
                known = now;
            }
        }
        assert_eq!(FenceTimings::open(&dir, budget).slowest_ms(), last);
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
