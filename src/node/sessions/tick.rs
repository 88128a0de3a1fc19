//! Decides when a batch of lease renewals is sent. The most urgent renewal sets the time for the
//! whole batch.
//!
//! | renewal | its batch is sent |
//! |---|---|
//! | confirms a new grant, so the new primary is waiting (grant confirmation rule, C8) | immediately |
//! | comes from an idle agent | at the next [aligned instant](until_common) |
//! | any other | after half a commit tick |

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use regent_core::agent::idle_polling::RENEWAL_BATCH_DELAY;
use regent_core::command::RenewalWithReport;
use regent_core::time::WallMs;
use tokio::sync::Notify;
use tokio::time::timeout;

/// How soon a renewal must be sent to the Raft leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RenewalUrgency {
    MayWait,
    Usual,
    AtOnce,
}

/// Signals when the next batch of a renewal queue is due. No timer runs while the queue is empty.
#[derive(Debug, Default)]
pub(super) struct BatchTimer {
    /// The highest grant revision that any renewal in this queue has referred to.
    highest_grant: AtomicU64,
    arrived: Notify,
    usual: Notify,
    at_once: Notify,
}

impl BatchTimer {
    /// Returns `AtOnce` if one of `renewals` refers to a new grant, and otherwise the urgency that
    /// the client requested.
    pub fn urgency(
        &self,
        renewals: &[RenewalWithReport],
        requested: RenewalUrgency,
    ) -> RenewalUrgency {
        let newest = renewals.iter().map(|full| full.renewal.known_grant.0).max().unwrap_or(0);
        let is_new = self.highest_grant.fetch_max(newest, Ordering::Relaxed) < newest;
        if is_new { RenewalUrgency::AtOnce } else { requested }
    }

    /// Signals that renewals of this urgency were added to the queue.
    pub fn notify_queued(&self, urgency: RenewalUrgency) {
        if urgency >= RenewalUrgency::AtOnce {
            self.at_once.notify_one();
        }
        if urgency >= RenewalUrgency::Usual {
            self.usual.notify_one();
        }
        self.arrived.notify_one();
    }

    /// Waits until the queue must be sent. `longest` returns the maximum wait, and is called when
    /// the first renewal arrives.
    pub async fn wait_until_due(&self, window: Duration, longest: impl FnOnce() -> Duration) {
        self.arrived.notified().await;
        let usual = async {
            self.usual.notified().await;
            let _ = timeout(window, self.at_once.notified()).await;
        };
        let _ = timeout(longest(), usual).await;
        // Clear the remaining signals. They belong to this batch, and must not trigger the next
        // batch early.
        for signal in [&self.arrived, &self.usual, &self.at_once] {
            signal.notified().now_or_never();
        }
    }
}

/// Returns the time until the next wall-clock instant at which all coordinators send their
/// non-urgent renewals. Their batches then arrive within the merger's `window` and become one log
/// entry.
///
/// A wrong wall clock only causes extra entries: this wait plus `window` never exceeds
/// [`RENEWAL_BATCH_DELAY`], or one commit tick if that is longer.
pub(super) fn until_aligned_send(now: WallMs, window: Duration) -> Duration {
    let period = Duration::from_micros(RENEWAL_BATCH_DELAY.0).saturating_sub(window).max(window);
    let period_ms = u64::try_from(period.as_millis()).unwrap_or(u64::MAX).max(1);
    Duration::from_millis(period_ms - now.0 % period_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);
    const MS: fn(u64) -> Duration = Duration::from_millis;

    #[test]
    fn all_nodes_send_at_the_same_instant_and_leave_the_merger_its_window() {
        for now in 900..990 {
            assert_eq!(MS(now) + until_aligned_send(WallMs(now), MS(10)), MS(990));
        }
    }

    #[tokio::test]
    async fn a_usual_renewal_ends_the_wait_of_its_own_batch_and_of_no_later_one() {
        let tick = BatchTimer::default();
        for _ in 0..2 {
            tick.notify_queued(RenewalUrgency::MayWait);
            let mut due = std::pin::pin!(tick.wait_until_due(MS(1), || HOUR));
            assert!(timeout(MS(30), &mut due).await.is_err());
            tick.notify_queued(RenewalUrgency::Usual);
            tick.notify_queued(RenewalUrgency::Usual);
            assert!(timeout(MS(60_000), due).await.is_ok());
        }
        tick.notify_queued(RenewalUrgency::MayWait);
        assert!(timeout(MS(60_000), tick.wait_until_due(HOUR, || MS(1))).await.is_ok());
    }
}
