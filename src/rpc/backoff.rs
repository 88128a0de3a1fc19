//! Pauses between attempts, each twice as long as the one before.

use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBuilder};

/// Exponential backoff without an end. The caller has the deadline, and adds the jitter that it needs.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    initial_delay: Duration,
    max_delay: Duration,
    /// Pauses that were taken since the last reset.
    attempts: u32,
}

/// After this many doublings, a millisecond is longer than any limit.
const MAX_DOUBLINGS: u32 = 40;

impl Backoff {
    /// Pauses from `first` up to `longest`.
    pub const fn new(initial_delay: Duration, max_delay: Duration) -> Self {
        Self { initial_delay, max_delay, attempts: 0 }
    }

    /// The pause after `doublings` earlier ones, for a caller that counts its failures itself.
    pub fn delay_after(&self, doublings: u32) -> Duration {
        let pauses = ExponentialBuilder::new().with_min_delay(self.initial_delay);
        let mut pauses = pauses.with_max_delay(self.max_delay).without_max_times().build();
        pauses.nth(doublings.min(MAX_DOUBLINGS) as usize).unwrap_or(self.max_delay)
    }

    /// The next pause.
    pub fn next_delay(&mut self) -> Duration {
        let pause = self.delay_after(self.attempts);
        self.attempts = self.attempts.saturating_add(1);
        pause
    }

    /// Begins again with the first pause.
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
