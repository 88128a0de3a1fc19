//! Pauses between attempts, each twice as long as the one before.

use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBuilder};

/// Exponential backoff without an end. The caller has the deadline, and adds the jitter that it needs.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
    /// Pauses that were taken since the last reset.
    taken: u32,
}

/// After this many doublings, a millisecond is longer than any limit.
const DOUBLINGS: u32 = 40;

impl Backoff {
    /// Pauses from `first` up to `longest`.
    pub const fn new(first: Duration, longest: Duration) -> Self {
        Self { first, longest, taken: 0 }
    }

    /// The pause after `doublings` earlier ones, for a caller that counts its failures itself.
    pub fn after(&self, doublings: u32) -> Duration {
        let pauses = ExponentialBuilder::new().with_min_delay(self.first);
        let mut pauses = pauses.with_max_delay(self.longest).without_max_times().build();
        pauses.nth(doublings.min(DOUBLINGS) as usize).unwrap_or(self.longest)
    }

    /// The next pause.
    pub fn pause(&mut self) -> Duration {
        let pause = self.after(self.taken);
        self.taken = self.taken.saturating_add(1);
        pause
    }

    /// Begins again with the first pause.
    pub fn reset(&mut self) {
        self.taken = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_limit_and_begin_again_after_a_reset() {
        let ms = |pause: Duration| (pause.as_micros() + 500) / 1_000;
        let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(500));
        assert_eq!([(); 6].map(|()| ms(backoff.pause())), [50, 100, 200, 400, 500, 500]);
        assert_eq!(ms(backoff.after(u32::MAX)), 500);
        backoff.reset();
        assert_eq!(ms(backoff.pause()), 50);
    }
}
