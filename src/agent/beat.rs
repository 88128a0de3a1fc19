//! The common beat of the agent's senses. Waking a process costs more than most looks do, so all of them
//! look at the same instants.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use regent_core::agent::calm;
use regent_core::time::Micros;
use tokio::time::Instant;

/// The beat; clones share it.
#[derive(Clone, Debug)]
pub struct Beat {
    origin: Instant,
    every: Duration,
    calm: Duration,
    is_calm: Arc<AtomicBool>,
}

impl Beat {
    /// A beat of `every`, which slows down while the agent is calm.
    pub fn new(every: Duration) -> Self {
        let micros = Micros(u64::try_from(every.as_micros()).unwrap_or(u64::MAX));
        let calm = Duration::from_micros(calm::interval(micros).0);
        Self { origin: Instant::now(), every, calm, is_calm: Arc::default() }
    }

    /// The loop says whether anything happens.
    pub fn set_calm(&self, is_calm: bool) {
        self.is_calm.store(is_calm, Ordering::Relaxed);
    }

    /// What the loop said last.
    pub fn is_calm(&self) -> bool {
        self.is_calm.load(Ordering::Relaxed)
    }

    /// The time between two beats while something happens.
    pub fn every(&self) -> Duration {
        self.every
    }

    /// The time between two beats now.
    pub fn period(&self) -> Duration {
        if self.is_calm() { self.calm } else { self.every }
    }

    /// The next beat.
    pub fn next(&self) -> Instant {
        self.within(self.period())
    }

    /// The last beat within `most` from now. If the beat is slower than that, the end of `most`.
    pub fn within(&self, most: Duration) -> Instant {
        let (end, period) = (Instant::now() + most, self.period());
        if period > most {
            return end;
        }
        let beyond = (end - self.origin).as_nanos() % period.as_nanos().max(1);
        end - Duration::from_nanos(u64::try_from(beyond).unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: fn(u64) -> Duration = Duration::from_millis;

    #[test]
    fn senses_of_different_intervals_meet_on_the_beat_and_none_waits_longer_than_it_may() {
        let beat = Beat::new(MS(200));
        for (is_calm, period) in [(false, 200), (true, 290)] {
            beat.set_calm(is_calm);
            for most in [MS(period), MS(300), MS(1_000)] {
                let before = Instant::now();
                let at = beat.within(most);
                assert_eq!((at - beat.origin).as_nanos() % MS(period).as_nanos(), 0);
                assert!(at > before + most - MS(period) && at <= Instant::now() + most);
            }
        }
        let before = Instant::now();
        assert!(beat.within(MS(50)) >= before + MS(50));
    }
}
