//! An agent's view of the lease on its session. An agent holds a service's role instead of an
//! election, and identifies the role by a *mark*: the revision that bound its session to the epoch.
//!
//! Every method reads the session's `HolderClock` when it is called, so the result is correct even
//! if no background task is running. That clock applies the early holder expiry (C1), stale renewal
//! (C5), grant confirmation (C8) and clock skew (C9) rules.

use std::sync::atomic::Ordering;

use regent_core::agent::FailsafeLimitTracker;
use regent_core::agent::machine::SessionFacts;
use regent_core::id::{Epoch, Nonce, RenewalNumber, Revision, SessionId};
use regent_core::lease::holder::{EpochStatus, RenewalRate, VoidReason};
use regent_core::role::PrimaryRenewalReport;
use regent_core::time::ClockReading;
use tokio::sync::watch;

use super::lease::Session;

/// A handle on the lease of one session. The session stays open while the handle exists.
#[derive(Clone, Debug)]
pub struct SessionLease {
    session: Session,
}

/// The lease deadline that the agent passes to the fencer under the early holder expiry rule (C1),
/// with the renewal that established it. Both clock values are absolute and valid only for the
/// current boot of this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deadline {
    /// The time by which the holder must stop acting. The time needed for fencing is already
    /// subtracted.
    pub until: ClockReading,
    /// The acknowledged renewal from which the deadline was computed.
    pub number: RenewalNumber,
}

impl Session {
    /// Returns a lease handle for a client that holds a service's role instead of an election.
    #[doc(hidden)]
    pub fn hold(&self) -> SessionLease {
        SessionLease { session: self.clone() }
    }
}

impl SessionLease {
    pub fn id(&self) -> SessionId {
        self.session.id()
    }

    /// Returns the nonce with which the session was opened and is renewed.
    pub fn nonce(&self) -> Nonce {
        self.session.shared_state().clock().session().nonce
    }

    /// Returns the cluster incarnation in which the session was opened.
    pub fn incarnation(&self) -> u64 {
        self.session.shared_state().clock().session().incarnation
    }

    /// Includes the grant `mark` in all further renewals, and schedules a renewal soon. Under the
    /// grant confirmation rule (C8), the lease becomes valid only when such a renewal is
    /// acknowledged.
    pub fn granted(&self, mark: Revision) {
        let kept = self.session.shared_state();
        {
            let mut clock = kept.clock();
            let incarnation = clock.session().incarnation;
            clock.record_grant(Epoch { incarnation, revision: mark });
        }
        self.session.renew_soon();
    }

    /// Returns whether the lease under `mark` is currently held, unconfirmed or over.
    pub fn standing(&self, mark: Revision) -> EpochStatus {
        let mut clock = self.session.shared_state().clock();
        let epoch = Epoch { incarnation: clock.session().incarnation, revision: mark };
        // Read the time while holding the lock, so that no other thread can have evaluated a later
        // time first.
        clock.epoch_status(self.session.now(), epoch)
    }

    /// Whether acting under `mark` is allowed now.
    pub fn is_held(&self, mark: Revision) -> bool {
        self.standing(mark) == EpochStatus::Held
    }

    /// Permanently gives up the lease under `mark`, regardless of later renewals. Call this before
    /// sending a resignation.
    pub fn give_up(&self, mark: Revision) {
        let kept = self.session.shared_state();
        {
            let mut clock = kept.clock();
            let incarnation = clock.session().incarnation;
            clock.mark_resigned(Epoch { incarnation, revision: mark });
        }
        kept.notify_subscribers();
    }

    /// Stops renewing the session without closing it. See [`Session::abandon`].
    pub fn abandon(&self) {
        self.session.abandon();
    }

    /// Changes how often the session is renewed.
    pub fn set_renewal_rate(&self, rate: RenewalRate) {
        let changed = self.session.shared_state().clock().set_renewal_rate(rate);
        if changed {
            self.session.renew_soon();
        }
    }

    /// Called just before the agent sends a report, so that a renewal that is almost due is sent
    /// together with the report.
    pub fn piggyback_renewal(&self) {
        let goes = self.session.shared_state().clock().piggyback_renewal(self.session.now());
        if goes {
            self.session.renew_with_next_message();
        }
    }

    /// Returns the deadline that the session would have if a renewal sent at `now` were
    /// acknowledged.
    pub fn deadline_if_renewed(&self, now: ClockReading) -> ClockReading {
        self.session.shared_state().clock().valid_until_if_renewed(now)
    }

    /// Returns the time until which the session may act without a further renewal, or `None` if it
    /// may not act at all. Use [`SessionLease::standing`] to check whether a particular grant is
    /// confirmed.
    pub fn deadline(&self) -> Option<Deadline> {
        let kept = self.session.shared_state();
        let clock = kept.clock();
        let until = clock.valid_until()?;
        // This number is written while the clock is locked, so it belongs to the same
        // acknowledgement as `until`.
        let number = RenewalNumber(kept.extending_renewal.load(Ordering::Acquire));
        Some(Deadline { until, number })
    }

    /// Attaches `report` to all further renewals, next to the renewal number that the logged lease
    /// expiry rule (C4) uses. Each renewal fills in its own send time.
    pub fn set_report(&self, report: Option<PrimaryRenewalReport>) {
        self.session.shared_state().reports().set_next_report(report);
    }

    /// Returns the report of the newest renewal that is known to be in the Raft log. No older
    /// report can be committed after it.
    pub fn last_committed(&self) -> Option<PrimaryRenewalReport> {
        self.session.shared_state().reports().last_committed()
    }

    /// Updates the failsafe state `hold` with the send time of the last acknowledged renewal and
    /// the promises made by later renewals. The failsafe time limit rule (K5) needs both.
    pub fn update_failsafe(&self, hold: &mut FailsafeLimitTracker) {
        let kept = self.session.shared_state();
        let clock = kept.clock();
        if let Some(sent) = clock.renewed_at() {
            hold.record_renewal(sent, kept.reports().shortest_failsafe_limit());
        }
    }

    /// Returns a consistent snapshot of the session for the agent's main loop.
    pub fn facts(&self, mark: Revision) -> SessionFacts {
        let kept = self.session.shared_state();
        let mut clock = kept.clock();
        let extended = RenewalNumber(kept.extending_renewal.load(Ordering::Acquire));
        SessionFacts::read(&mut clock, &kept.reports(), extended, mark, self.session.now())
    }

    /// Returns the highest grant that a renewal acknowledgement has reported, or 0 if there is
    /// none.
    pub fn grant(&self) -> Revision {
        self.session.shared_state().grant()
    }

    /// Returns why the session has ended, or `None` if it is still open.
    pub fn over(&self) -> Option<VoidReason> {
        self.session.over()
    }

    /// Returns true if the session has ended, or if its lease has expired locally while the
    /// coordinators were slow or unreachable. No renewal revives such a lease (early holder expiry
    /// rule, C1), so the agent must bind a new session to the same epoch.
    #[doc(hidden)]
    pub fn needs_new_session(&self) -> bool {
        let mark = self.grant();
        self.over().is_some() || mark.0 > 0 && self.standing(mark) == EpochStatus::Over
    }

    /// Returns a channel that changes when the lease is extended, granted, confirmed or ended. It
    /// is only a hint to check the lease again, because a deadline that passes sends no
    /// notification.
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.session.shared_state().subscribe()
    }
}
