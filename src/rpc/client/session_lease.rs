//! What an agent must know of its session's holder clock (C1, C5, C8, C9). An agent holds a
//! service's role and no election. It holds the role under a *mark*: the revision that bound its
//! session to the epoch.
//!
//! Each answer is read from the holder clock at the instant of the question. So it is right even if
//! no task is alive.

use std::sync::atomic::Ordering;

use regent_core::agent::FailsafeLimitTracker;
use regent_core::agent::machine::SessionFacts;
use regent_core::id::{Epoch, Nonce, RenewalNumber, Revision, SessionId};
use regent_core::lease::holder::{EpochStatus, RenewalRate, VoidReason};
use regent_core::role::HolderReport;
use regent_core::time::ClockReading;
use tokio::sync::watch;

use super::lease::Session;

/// A handle on what one session holds. Keeps the session open.
#[derive(Clone, Debug)]
pub struct SessionLease {
    session: Session,
}

/// Until when a session may act, and which acknowledged renewal says so: what goes to the fencer
/// (C1). Both clocks are absolute, of this boot of this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deadline {
    /// Acting must have ended by then; the fence budget is subtracted already.
    pub until: ClockReading,
    /// The renewal whose acknowledgement it counts from.
    pub number: RenewalNumber,
}

impl Session {
    /// What a holder of something other than an election needs.
    pub fn hold(&self) -> SessionLease {
        SessionLease { session: self.clone() }
    }
}

impl SessionLease {
    /// The session's id.
    pub fn id(&self) -> SessionId {
        self.session.id()
    }

    /// The nonce it was opened with, and is renewed under.
    pub fn nonce(&self) -> Nonce {
        self.session.shared_state().clock().session().nonce
    }

    /// The incarnation it belongs to.
    pub fn incarnation(&self) -> u64 {
        self.session.shared_state().clock().session().incarnation
    }

    /// Names this grant in renewals from now on, and renews soon: the right begins with the
    /// acknowledgement of a renewal that named it (C8).
    pub fn granted(&self, mark: Revision) {
        let kept = self.session.shared_state();
        {
            let mut clock = kept.clock();
            let incarnation = clock.session().incarnation;
            clock.record_grant(Epoch { incarnation, revision: mark });
        }
        self.session.renew_soon();
    }

    /// What may be said of `mark` now. The clocks are read here.
    pub fn standing(&self, mark: Revision) -> EpochStatus {
        let mut clock = self.session.shared_state().clock();
        let epoch = Epoch { incarnation: clock.session().incarnation, revision: mark };
        // The clocks are read while the lock is held. So no later reading can have been judged
        // before.
        clock.epoch_status(self.session.now(), epoch)
    }

    /// Whether acting under `mark` is allowed now.
    pub fn is_held(&self, mark: Revision) -> bool {
        self.standing(mark) == EpochStatus::Held
    }

    /// This mark is not held from here on, whatever is renewed. To be called before a resignation
    /// is sent.
    pub fn give_up(&self, mark: Revision) {
        let kept = self.session.shared_state();
        {
            let mut clock = kept.clock();
            let incarnation = clock.session().incarnation;
            clock.mark_resigned(Epoch { incarnation, revision: mark });
        }
        kept.notify_subscribers();
    }

    /// As [`Session::abandon`].
    pub fn abandon(&self) {
        self.session.abandon();
    }

    /// Renews at this pace from now on.
    pub fn set_renewal_rate(&self, rate: RenewalRate) {
        let changed = self.session.shared_state().clock().set_renewal_rate(rate);
        if changed {
            self.session.renew_soon();
        }
    }

    /// The agent is about to report. A renewal that is nearly due leaves with that report.
    pub fn piggyback_renewal(&self) {
        let goes = self.session.shared_state().clock().piggyback_renewal(self.session.now());
        if goes {
            self.session.renew_with_next_message();
        }
    }

    /// Until when the session could act by a renewal that is sent at `now`.
    pub fn deadline_if_renewed(&self, now: ClockReading) -> ClockReading {
        self.session.shared_state().clock().valid_until_if_renewed(now)
    }

    /// Until when the session may act if nothing more is heard; `None`: not at all. Whether a mark
    /// is confirmed is [`SessionLease::standing`]'s to say.
    pub fn deadline(&self) -> Option<Deadline> {
        let kept = self.session.shared_state();
        let clock = kept.clock();
        let until = clock.valid_until()?;
        // Written with the clock locked: it is of the same acknowledgement.
        let number = RenewalNumber(kept.extending_renewal.load(Ordering::Acquire));
        Some(Deadline { until, number })
    }

    /// Renewals say this from now on, beside their number (C4); when each is sent is filled in.
    pub fn set_report(&self, report: Option<HolderReport>) {
        self.session.shared_state().reports().set_next_report(report);
    }

    /// What the newest renewal said that is known to be in the log: nothing older comes after it.
    pub fn last_committed(&self) -> Option<HolderReport> {
        self.session.shared_state().reports().last_committed()
    }

    /// Tells `hold` of the renewal by which the lease is held, and what the renewals since have promised
    /// (K5).
    pub fn update_failsafe(&self, hold: &mut FailsafeLimitTracker) {
        let kept = self.session.shared_state();
        let clock = kept.clock();
        if let Some(sent) = clock.renewed_at() {
            hold.record_renewal(sent, kept.reports().shortest_promised_limit());
        }
    }

    /// The session as the agent's loop needs it, read under one lock.
    pub fn facts(&self, mark: Revision) -> SessionFacts {
        let kept = self.session.shared_state();
        let mut clock = kept.clock();
        let extended = RenewalNumber(kept.extending_renewal.load(Ordering::Acquire));
        SessionFacts::read(&mut clock, &kept.reports(), extended, mark, self.session.now())
    }

    /// The highest grant that an acknowledgement has named; 0: none.
    pub fn grant(&self) -> Revision {
        self.session.shared_state().grant()
    }

    /// Why the session is over, if it is.
    pub fn over(&self) -> Option<VoidReason> {
        self.session.over()
    }

    /// Changes whenever something happened: an extension, a grant, a confirmation, an end. A hint to
    /// look again; a deadline that passes announces nothing.
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.session.shared_state().subscribe()
    }
}
