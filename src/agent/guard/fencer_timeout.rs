//! Tracks the requests that are waiting for the fencer. They determine how long the agent waits for
//! an unresponsive fencer ([`regent_core::agent::fencer_timeout`]).

use std::sync::Arc;

use parking_lot::Mutex;
use regent_core::agent::fencer_timeout::should_wait_for_fencer;
use regent_core::time::{ClockReading, Micros};
use regent_fencer::client::ReplyTimeoutExtension;

#[derive(Default)]
struct FencerDuties {
    deadline: Option<ClockReading>,
    /// Deadlines that have been queued, but that the fencer has not confirmed yet.
    queued_deadlines: Vec<ClockReading>,
    kill_count: usize,
}

impl FencerDuties {
    /// True if a kill is pending, or a queued deadline is not covered by the confirmed one. This is
    /// recomputed at each check, because an earlier queued request can clear the confirmed
    /// deadline.
    fn is_urgent(&self) -> bool {
        let is_uncovered =
            |until: &ClockReading| self.deadline.is_none_or(|held| until.is_before(held));
        self.kill_count > 0 || self.queued_deadlines.iter().any(is_uncovered)
    }
}

/// Shared record of the fencer's confirmed deadline and pending requests. The thread that waits for
/// the fencer reads it.
#[derive(Clone, Default)]
pub(crate) struct FencerRequestTracker(Arc<Mutex<FencerDuties>>);

/// Marks a kill or a deadline as pending until this value is dropped.
pub(crate) struct PendingFencerRequest {
    tracker: FencerRequestTracker,
    /// The requested deadline. `None` if the request is a kill.
    deadline: Option<ClockReading>,
}

impl Drop for PendingFencerRequest {
    fn drop(&mut self) {
        let mut duties = self.tracker.0.lock();
        match duties.queued_deadlines.iter().position(|until| Some(*until) == self.deadline) {
            Some(at) => _ = duties.queued_deadlines.swap_remove(at),
            None => duties.kill_count -= 1,
        }
    }
}

impl FencerRequestTracker {
    /// Records the deadline that the fencer has confirmed.
    pub(crate) fn set_confirmed_deadline(&self, deadline: Option<ClockReading>) {
        self.0.lock().deadline = deadline;
    }

    pub(crate) fn track_kill(&self) -> PendingFencerRequest {
        self.0.lock().kill_count += 1;
        PendingFencerRequest { tracker: self.clone(), deadline: None }
    }

    pub(crate) fn track_deadline(&self, until: ClockReading) -> PendingFencerRequest {
        self.0.lock().queued_deadlines.push(until);
        PendingFencerRequest { tracker: self.clone(), deadline: Some(until) }
    }

    pub(crate) fn wait_policy(&self) -> ReplyTimeoutExtension {
        let duties = Arc::clone(&self.0);
        ReplyTimeoutExtension::new(move |silent| {
            let silent = Micros(u64::try_from(silent.as_micros()).unwrap_or(u64::MAX));
            let (duties, now) = (duties.lock(), regent_fencer::clock::now());
            should_wait_for_fencer(silent, duties.deadline, duties.is_urgent(), now)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_posted_deadline_is_urgent_unless_the_fencer_holds_one_that_is_no_later() {
        let silence = FencerRequestTracker::default();
        let is_urgent = || silence.0.lock().is_urgent();
        silence.set_confirmed_deadline(Some(ClockReading::at_us(10)));
        let later = silence.track_deadline(ClockReading::at_us(20));
        assert!(!is_urgent());
        // A disarming was ahead of it in the queue.
        silence.set_confirmed_deadline(None);
        assert!(is_urgent());
        silence.set_confirmed_deadline(Some(ClockReading::at_us(30)));
        assert!(is_urgent());
        drop(later);
        assert!(!is_urgent());
        let kill = silence.track_kill();
        assert!(is_urgent());
        drop(kill);
        assert!(!is_urgent());
    }
}
