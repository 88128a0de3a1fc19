//! The state that a session's handles share with the task that renews the session.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use regent_core::agent::RenewalReports;
use regent_core::id::Revision;
use regent_core::lease::HolderClock;
use regent_core::lease::holder::VoidReason;
use tokio::sync::watch;

/// Shared state of a session that is being renewed.
pub(super) struct SharedSessionState {
    clock: Mutex<HolderClock>,
    /// The highest grant that a renewal acknowledgement has reported.
    pub grant: AtomicU64,
    /// Number of the renewal that established the current deadline. Written only while `clock` is
    /// locked.
    pub extending_renewal: AtomicU64,
    /// Reports about the session's role, which are attached to its renewals.
    reports: Mutex<RenewalReports>,
    /// Incremented on each event that a task may wait for: a grant, its confirmation, or the end of
    /// a lease.
    pub event_count: watch::Sender<u64>,
}

impl SharedSessionState {
    pub fn new(clock: HolderClock) -> Self {
        let (grant, extending_renewal) = (AtomicU64::new(0), AtomicU64::new(0));
        let reports = Mutex::default();
        Self {
            clock: Mutex::new(clock),
            reports,
            grant,
            extending_renewal,
            event_count: watch::Sender::new(0),
        }
    }

    pub fn reports(&self) -> MutexGuard<'_, RenewalReports> {
        self.reports.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn clock(&self) -> MutexGuard<'_, HolderClock> {
        self.clock.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the cluster has ended the session, or this client has closed or abandoned it. A
    /// session that is over only because this machine's clock cannot be trusted is not gone: other
    /// sessions still wait for its leases.
    pub fn is_gone(&self) -> bool {
        self.clock().session_end_reason().is_some_and(|reason| match reason {
            VoidReason::SessionGone
            | VoidReason::NonceStale
            | VoidReason::IncarnationChanged
            | VoidReason::Closed => true,
            VoidReason::ClockChanged | VoidReason::ClockDiffers => false,
        })
    }

    pub fn grant(&self) -> Revision {
        Revision(self.grant.load(Ordering::Acquire))
    }

    /// Subscribes to the session's events. If the session has already ended, the subscriber is
    /// woken once, because no further event will come.
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        let mut happened = self.event_count.subscribe();
        if self.clock().session_end_reason().is_some() {
            happened.mark_changed();
        }
        happened
    }

    pub fn notify_subscribers(&self) {
        self.event_count.send_modify(|count| *count += 1);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use regent_core::id::{Nonce, SessionId};
    use regent_core::lease::ClockMargins;
    use regent_core::lease::holder::HolderSession;

    use super::*;

    #[test]
    fn a_task_that_subscribes_after_the_end_of_a_session_hears_of_it() {
        let of = HolderSession {
            session: SessionId(1),
            nonce: Nonce(1),
            incarnation: 1,
            ttl_ms: 3_000,
            renew_interval_ms: 1_000,
            fence_budget_ms: 250,
        };
        let kept = SharedSessionState::new(HolderClock::new(of, ClockMargins::PRODUCTION));
        assert!(!kept.subscribe().has_changed().unwrap());
        kept.clock().invalidate(VoidReason::ClockDiffers);
        kept.notify_subscribers();
        assert!(kept.subscribe().has_changed().unwrap());
    }
}
