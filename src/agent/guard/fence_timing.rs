//! Measures how long it takes to kill the server, and keeps the slowest time across restarts. The
//! lease timing budget (C6) is valid only if fencing really finishes within `fence_budget_ms`.
//!
//! Two times are recorded: how long the agent waited for the proof, which is what a role change
//! waits for, and how long the fencer itself needed after the request or deadline. Lease deadlines
//! depend only on the second.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

const STATS_FILE: &str = "slowest-fences-ms";
/// The budget should be at least this many times the measured duration. Otherwise a warning is
/// logged.
const BUDGET_SAFETY_FACTOR: u32 = 2;

#[derive(Clone, Copy, Debug, Default)]
struct SlowestFence {
    /// The slowest time measured by either the agent or the fencer.
    overall: Duration,
    /// The slowest time measured by the fencer itself.
    by_fencer: Duration,
}

/// The slowest measured times for killing the server, and the budget that they must fit.
#[derive(Clone, Debug)]
pub struct FenceTimings {
    dir: PathBuf,
    budget: Duration,
    slowest: Arc<Mutex<SlowestFence>>,
    /// Serializes writes of the file. Each writer saves the newest values, so older values never
    /// overwrite newer ones.
    writing: Arc<Mutex<()>>,
}

/// Which process measured how long it took to kill the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FenceTimingSource {
    /// The agent, from its request until it received the proof.
    Agent,
    /// The fencer, from the request or deadline until no process was left.
    Fencer,
}

impl std::fmt::Display for FenceTimingSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Agent => "agent",
            Self::Fencer => "fencer",
        })
    }
}

impl FenceTimings {
    /// Loads the saved times from `dir`. A missing or unreadable file means that nothing was
    /// measured yet.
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

    /// Records and logs one measurement. `what` describes what triggered the kill.
    pub fn record(&self, took: Duration, by: FenceTimingSource, what: &str) {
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
        if by == FenceTimingSource::Fencer {
            slowest.by_fencer = slowest.by_fencer.max(took);
        }
        if (before.overall, before.by_fencer) == (slowest.overall, slowest.by_fencer) {
            return;
        }
        drop(slowest);
        let fences = self.clone();
        // Write in a separate thread, so that the thread that delivers the fencing proof is not
        // delayed.
        let write = move || {
            let _turn = fences.writing.lock();
            let now = *fences.slowest.lock();
            let text = format!("{} {}\n", now.overall.as_millis(), now.by_fencer.as_millis());
            // Replace the file atomically, so that an agent that starts now does not read an empty
            // file.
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

    /// Returns the slowest measured time in milliseconds, or 0 if there is no measurement.
    pub fn slowest_ms(&self) -> u64 {
        u64::try_from(self.slowest.lock().overall.as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns the time reserved for killing the server, in milliseconds.
    pub fn budget_ms(&self) -> u64 {
        u64::try_from(self.budget.as_millis()).unwrap_or(u64::MAX)
    }

    /// True if the fencer has ever needed longer than the budget. The lease timing budget (C6) then
    /// does not hold, so lease expiry does not prove that the server has stopped.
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
        fences.record(ms(20), FenceTimingSource::Fencer, "a test");
        fences.record(ms(400), FenceTimingSource::Agent, "a test");
        assert_eq!(
            (fences.slowest_ms(), fences.has_exceeded_budget()),
            (400, false),
            "no deadline's time"
        );
        fences.record(ms(300), FenceTimingSource::Fencer, "a test");
        fences.record(ms(30), FenceTimingSource::Fencer, "a test");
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
            fences.record(Duration::from_millis(took), FenceTimingSource::Fencer, "a test");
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
