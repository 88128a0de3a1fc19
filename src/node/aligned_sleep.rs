//! Aligns the wake-ups of a coordinator's periodic tasks.
//!
//! Waking an idle process costs more than most of these tasks do. Each sleep therefore ends on a
//! multiple of its period on the wall clock, so tasks whose periods divide each other share a
//! wake-up. Coordinators with synchronised clocks also share their quorum rounds. A wrong wall
//! clock never makes a sleep longer than its period.

use std::time::{Duration, SystemTime};

use crate::context::NodeContext;

/// Above this number of services, tasks that scan all services run half as often.
const MANY_SERVICES: usize = 200;

/// Sleeps until the next multiple of `period`.
pub(crate) async fn sleep_aligned(period: Duration) {
    tokio::time::sleep(until_next_tick(period)).await;
}

/// The time until the next multiple of `period`.
pub(crate) fn until_next_tick(period: Duration) -> Duration {
    remainder_of_period(period, SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default())
}

fn remainder_of_period(period: Duration, now: Duration) -> Duration {
    let passed = now.as_nanos().checked_rem(period.as_nanos()).unwrap_or(0);
    period - Duration::from_nanos(passed as u64)
}

impl NodeContext {
    /// Sleeps between two scans of all services, which lock the state. With many services, the
    /// period is doubled.
    pub(crate) async fn pause_between_scans(&self, period: Duration) {
        let has_many = self.state.read().roles().len() > MANY_SERVICES;
        sleep_aligned(if has_many { 2 * period } else { period }).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_ends_on_the_next_multiple_of_its_period() {
        let ms = Duration::from_millis;
        for (period, now, rest) in [(250, 7_900, 100), (1_000, 7_900, 100), (250, 8_000, 250)] {
            assert_eq!(remainder_of_period(ms(period), ms(now)), ms(rest));
        }
        assert_eq!(remainder_of_period(ms(0), ms(7)), ms(0));
    }
}
