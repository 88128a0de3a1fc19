//! Exponential backoff, in which each delay is twice as long as the previous one.

use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBuilder};

/// Exponential backoff with no limit on the number of attempts. The caller enforces the deadline
/// and adds any jitter.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    initial_delay: Duration,
    max_delay: Duration,
    /// Number of delays returned since the last reset.
    attempts: u32,
}

/// Cap on the exponent. After this many doublings, even one millisecond exceeds any maximum delay.
const MAX_DOUBLINGS: u32 = 40;

impl Backoff {
    /// Creates a backoff whose delays grow from `initial_delay` to `max_delay`.
    pub const fn new(initial_delay: Duration, max_delay: Duration) -> Self {
        Self { initial_delay, max_delay, attempts: 0 }
    }

    /// Returns the delay that follows `doublings` earlier delays, for a caller that counts its own
    /// failures.
    pub fn delay_after(&self, doublings: u32) -> Duration {
        let pauses = ExponentialBuilder::new().with_min_delay(self.initial_delay);
        let mut pauses = pauses.with_max_delay(self.max_delay).without_max_times().build();
        pauses.nth(doublings.min(MAX_DOUBLINGS) as usize).unwrap_or(self.max_delay)
    }

    /// Returns the next delay, and doubles the following one.
    pub fn next_delay(&mut self) -> Duration {
        let pause = self.delay_after(self.attempts);
        self.attempts = self.attempts.saturating_add(1);
        pause
    }

    /// Returns to the initial delay.
    pub fn reset(&mut self) {
        self.attempts = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_limit_and_begin_again_after_a_reset() {
        let ms = |pause: Duration| (pause.as_micros() + 500) / 1_000;
        let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(500));
        assert_eq!([(); 6].map(|()| ms(backoff.next_delay())), [50, 100, 200, 400, 500, 500]);
        assert_eq!(ms(backoff.delay_after(u32::MAX)), 500);
        backoff.reset();
        assert_eq!(ms(backoff.next_delay()), 50);
    }
}
