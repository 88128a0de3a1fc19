//! The shared tick for the agent's periodic probes. Waking the process costs more than most probes
//! do, so all of them run at the same instants. The tick slows down while the agent is idle.

use std::time::Duration;

use regent_core::agent::idle_polling::{self, PollingMode};
use regent_core::time::Micros;
use regent_rpc::clock::{Clock as _, SystemClock, time_since_report_tick};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};

/// Converts the core's `Micros` to a `Duration`.
pub const fn duration_from_micros(time: Micros) -> Duration {
    Duration::from_micros(time.0)
}

/// The tick that aligns the agent's periodic work. Clones share the same state.
#[derive(Clone, Debug)]
pub struct Ticker {
    origin: Instant,
    busy_interval: Duration,
    idle_interval: Duration,
    /// The current polling mode, and whether test commits may be infrequent.
    poll_mode: watch::Sender<(PollingMode, bool)>,
}

impl Ticker {
    /// Creates a ticker with the interval `every`, which slows down while the agent is idle.
    pub fn new(busy_interval: Duration) -> Self {
        let idle_interval = duration_from_micros(idle_polling::idle_report_interval(
            crate::local::micros(busy_interval),
        ));
        Self {
            origin: Instant::now(),
            busy_interval,
            idle_interval,
            poll_mode: watch::Sender::default(),
        }
    }

    /// Aligns the ticks with those of the other agents of `service`.
    pub fn aligned_with_service(self, service: &str) -> Self {
        let since = time_since_report_tick(service, SystemClock.wall());
        let origin = Instant::now().checked_sub(duration_from_micros(since));
        Self { origin: origin.unwrap_or(self.origin), ..self }
    }

    /// Sets the polling mode that the agent's main loop has chosen.
    pub fn set_poll_mode(&self, poll_mode: PollingMode, commits_seldom: bool) {
        self.poll_mode.send_replace((poll_mode, commits_seldom));
    }

    /// True if the agent polls at a reduced rate because nothing is happening.
    pub fn is_idle(&self) -> bool {
        self.poll_mode.borrow().0 != PollingMode::Busy
    }

    /// Returns the interval between reports during idle polling, or `None` if the agent reports at
    /// every tick.
    pub fn idle_report_interval(&self) -> Option<Duration> {
        self.poll_mode.borrow().0.idle_polling_interval().map(duration_from_micros)
    }

    /// Waits until the agent is not in idle polling.
    pub async fn wait_until_active(&self) {
        let _ = self
            .poll_mode
            .subscribe()
            .wait_for(|(poll_mode, _)| poll_mode.idle_polling_interval().is_none())
            .await;
    }

    /// Waits until test commits must be frequent.
    pub async fn wait_for_frequent_commits(&self) {
        let _ = self.poll_mode.subscribe().wait_for(|(_, seldom)| !seldom).await;
    }

    /// Sleeps until the last tick within `about` from now.
    pub async fn sleep_aligned(&self, about: Duration) {
        sleep_until(self.last_tick_within(about)).await;
    }

    /// Sleeps for about `awake`, and for up to `resting` in total while the agent is in idle
    /// polling.
    pub async fn sleep_longer_if_idle(&self, awake: Duration, resting: Duration) {
        let (least, most) = (self.last_tick_within(awake), self.last_tick_within(resting));
        if timeout_at(most, self.wait_until_active()).await.is_ok() {
            sleep_until(least).await;
        }
    }

    /// Returns the tick interval of a busy agent.
    pub fn busy_interval(&self) -> Duration {
        self.busy_interval
    }

    /// Returns the current tick interval.
    pub fn period(&self) -> Duration {
        if self.is_idle() { self.idle_interval } else { self.busy_interval }
    }

    /// Returns the time of the next tick.
    pub fn next_tick(&self) -> Instant {
        self.last_tick_within(self.period())
    }

    /// Returns the tick at which the next report is due.
    pub fn next_report_tick(&self) -> Instant {
        let every = self.idle_report_interval().unwrap_or(self.period());
        self.last_before(Instant::now() + every, every)
    }

    /// Returns the last tick within `most` from now, or the end of `most` if the tick interval is
    /// longer than that.
    pub fn last_tick_within(&self, most: Duration) -> Instant {
        let (end, period) = (Instant::now() + most, self.period());
        if period > most { end } else { self.last_before(end, period) }
    }

    fn last_before(&self, end: Instant, period: Duration) -> Instant {
        let beyond = (end - self.origin).as_nanos() % period.as_nanos().max(1);
        end - Duration::from_nanos(u64::try_from(beyond).unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: fn(u64) -> Duration = Duration::from_millis;

    #[test]
    fn probes_with_different_intervals_share_a_tick_and_none_waits_too_long() {
        let ticker = Ticker::new(MS(200));
        for (poll_mode, period) in [(PollingMode::Busy, 200), (PollingMode::Idle, 290)] {
            ticker.set_poll_mode(poll_mode, false);
            for most in [MS(period), MS(300), MS(1_000)] {
                let before = Instant::now();
                let at = ticker.last_tick_within(most);
                assert_eq!((at - ticker.origin).as_nanos() % MS(period).as_nanos(), 0);
                assert!(at > before + most - MS(period) && at <= Instant::now() + most);
            }
        }
        let before = Instant::now();
        assert!(ticker.last_tick_within(MS(50)) >= before + MS(50));
    }
}
