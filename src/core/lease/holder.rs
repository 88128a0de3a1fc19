//! C1: until when a holder may act, counted from the first transmission of exactly the renewal
//! that was acknowledged.
//!
//! It must never say "held" at an instant at which the cluster may already have given the lease to
//! another (S5): every doubt (unknown number, late answer, reading out of order) makes it shorter.
//!
//! What a client does with it: [`HolderClock::next`] when [`HolderClock::due_at`] is reached, send
//! that, [`HolderClock::answered`] with what came back; before each act on the resource
//! [`HolderClock::is_held`]; and stop acting, without being told, at
//! [`HolderClock::valid_until`].

use std::collections::{BTreeSet, VecDeque};

use super::ClockMargins;
use crate::command::Renewal;
use crate::id::{Epoch, Nonce, RenewalNumber, Revision, SessionId};
use crate::mutant::{Mutant, leaves_out};
use crate::reply::RenewalOutcome;
use crate::time::{ClockReading, Micros};

/// Q6: the longest time between two renewals at [`Pace::Rare`].
pub const IDLE_STANDBY_RENEW_INTERVAL: Micros = Micros::from_ms(9_340);

/// Transmissions remembered. At ten renewals per ttl this is six ttls: an answer to an older one
/// could not make the lease valid any more.
const MAX_PENDING_RENEWALS: usize = 64;
/// Epochs given up one by one that are remembered; beyond that everything below the oldest is over.
const MAX_RESIGNED_EPOCHS: usize = 1_024;

/// What a session is, as its opening was answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HolderSession {
    /// Its id.
    pub session: SessionId,
    /// Which start of this client opened it.
    pub nonce: Nonce,
    /// [`Incarnation::counter`](crate::id::Incarnation::counter) of the answer's stamp; epochs of
    /// any other are never held.
    pub incarnation: u64,
    /// How long the cluster waits without a renewal, in milliseconds.
    pub ttl_ms: u64,
    /// How often to renew, in milliseconds.
    pub renew_interval_ms: u64,
    /// How long this client needs to stop acting, in milliseconds.
    pub fence_budget_ms: u64,
}

/// What came back for a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenewalReply {
    /// A committed entry judged it.
    Outcome(RenewalOutcome),
    /// The node did not pass it on (C5): send a new one.
    Resend,
}

/// Why everything of this session is over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoidReason {
    /// The cluster says that the session is not open.
    SessionGone,
    /// Another start of this client owns it.
    NonceStale,
    /// The machine was rebooted, restored or cloned: its readings mean nothing any more.
    ClockChanged,
    /// The cluster was restored or recovered.
    IncarnationChanged,
    /// This clock differs from a majority of the nodes' (C9).
    ClockDiffers,
    /// The client closed it.
    Closed,
}

/// What may be said of one epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EpochStatus {
    /// No acknowledged renewal has named it yet (C8): wait, do not act.
    Unconfirmed,
    /// Act, until [`HolderClock::valid_until`].
    Held,
    /// It was given up, or its time ran out; it never comes back. If the cluster still shows this
    /// session as the holder, resign, then campaign anew.
    Over,
}

/// When renewals are due.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RenewalRate {
    /// At the interval of the session.
    #[default]
    Usual,
    /// Sooner.
    Soon,
    /// Not before then: the lease grows old meanwhile.
    Rest(ClockReading),
    /// Less than half as often, for a session that holds nothing and expects no grant. If such a session
    /// expires, its client only has to open another one.
    Idle,
    /// With each report of a resting agent, and after this long at the latest.
    Seldom(Micros),
    /// The same, for a holder whose lapse cannot come to prove anything. It compares its clock rarely (Q7).
    Unproving(Micros),
    /// For a standby whose reports keep its session (Q6). It renews as at [`Pace::Seldom`] until its newest
    /// renewal is acknowledged, and then after [`RARE_INTERVAL`].
    Rare(Micros),
}

#[derive(Clone, Copy, Debug)]
struct RenewalTransmission {
    number: RenewalNumber,
    sent_at: ClockReading,
    known_grant: Revision,
}

/// The holder's clock of one session.
#[derive(Clone, Debug)]
pub struct HolderClock {
    session: HolderSession,
    usable_ttl: Micros,
    /// First transmissions not yet known to be outdated, by rising number.
    pending_renewals: VecDeque<RenewalTransmission>,
    last_number: RenewalNumber,
    last_sent_at: Option<ClockReading>,
    /// The transmission the validity counts from; only ever replaced by a later one.
    base_renewal: Option<RenewalTransmission>,
    last_acked: RenewalNumber,
    /// Highest grant heard of; what the next renewal names.
    known_grant: Revision,
    /// Highest grant that the log has said it gave to this very session. Another one of the same client
    /// may be the lease's: naming its grant here is taken, and confirms nothing.
    session_grant: Revision,
    /// Highest grant an acknowledged renewal has named: those up to here are confirmed.
    confirmed_grant: Revision,
    /// Everything up to here is over (latch).
    ended_through: Revision,
    resigned_grants: BTreeSet<Revision>,
    /// Highest reading seen on each clock: threads may hand readings in out of order.
    latest_reading: ClockReading,
    is_due_soon: bool,
    /// The next renewal does not wait at all.
    is_due_now: bool,
    renewal_rate: RenewalRate,
    /// The newest renewal was acknowledged at [`Pace::Rare`], and no node has warned since.
    can_renew_rarely: bool,
    /// Until when the holder takes it that its reports keep the session. No right rests on this.
    kept_alive_until: Option<ClockReading>,
    void_reason: Option<VoidReason>,
}

impl HolderClock {
    /// A clock for a session just opened; nothing is held.
    pub fn new(session: HolderSession, rules: ClockMargins) -> Self {
        let max_drift_ppm = if leaves_out(Mutant::HolderMargin) { 0 } else { rules.max_drift_ppm };
        let budget_ms = if leaves_out(Mutant::FenceBudget) { 0 } else { session.fence_budget_ms };
        let short = ClockMargins { max_drift_ppm, ..rules }.shortened_ttl(session.ttl_ms);
        let usable_ttl = short.saturating_sub(Micros::from_ms(budget_ms));
        Self {
            session,
            usable_ttl,
            pending_renewals: VecDeque::new(),
            last_number: RenewalNumber(0),
            last_sent_at: None,
            base_renewal: None,
            last_acked: RenewalNumber(0),
            known_grant: Revision(0),
            session_grant: Revision(0),
            confirmed_grant: Revision(0),
            ended_through: Revision(0),
            resigned_grants: BTreeSet::new(),
            latest_reading: ClockReading::default(),
            is_due_soon: true,
            is_due_now: false,
            renewal_rate: RenewalRate::Usual,
            can_renew_rarely: false,
            kept_alive_until: None,
            void_reason: None,
        }
    }

    /// The session this clock belongs to.
    pub fn session(&self) -> &HolderSession {
        &self.session
    }

    /// The renewal to send now, with a new number. `now` must be read *before* the first byte can
    /// leave; the same renewal may go out again on another connection, it keeps this instant.
    pub fn next_renewal(&mut self, now: ClockReading) -> Renewal {
        self.last_number = RenewalNumber(self.last_number.0 + 1);
        let sent = RenewalTransmission {
            number: self.last_number,
            sent_at: now,
            known_grant: self.known_grant,
        };
        if self.pending_renewals.len() == MAX_PENDING_RENEWALS {
            self.pending_renewals.pop_front();
        }
        self.pending_renewals.push_back(sent);
        self.last_sent_at = Some(now);
        (self.is_due_soon, self.is_due_now, self.can_renew_rarely) = (false, false, false);
        let answered_by = now.plus(Micros(self.usable_ttl.0 / 2));
        self.kept_alive_until = self.kept_alive_until.map(|until| until.earlier(answered_by));
        Renewal {
            session: self.session.session,
            nonce: self.session.nonce,
            number: sent.number,
            acked: self.last_acked,
            known_grant: sent.known_grant,
        }
    }

    /// When the next renewal is due; `None` once the session is void. It is due at once after a
    /// new grant, because the holder may not act before its answer (C8). After a request to resend it
    /// is due soon, but never in a hot loop.
    pub fn next_renewal_at(&self) -> Option<ClockReading> {
        if self.void_reason.is_some() {
            return None;
        }
        let interval = self.renew_interval();
        let wait = match self.renewal_rate {
            _ if self.is_due_now => Micros(0),
            _ if self.is_due_soon => Micros(interval.0 / 8),
            RenewalRate::Soon => Micros(interval.0 / 8),
            RenewalRate::Idle => Micros(interval.0 * 9 / 4),
            RenewalRate::Rare(_) if self.can_renew_rarely => IDLE_STANDBY_RENEW_INTERVAL,
            RenewalRate::Seldom(wait) | RenewalRate::Unproving(wait) | RenewalRate::Rare(wait) => {
                wait.min(Micros::from_ms(self.session.ttl_ms / 2))
            }
            RenewalRate::Usual | RenewalRate::Rest(_) => interval,
        };
        let due = self.last_sent_at.map_or(self.latest_reading, |at| at.plus(wait));
        match self.renewal_rate {
            RenewalRate::Rest(until) => Some(until.later(due)),
            _ => Some(due),
        }
    }

    fn renew_interval(&self) -> Micros {
        Micros::from_ms(self.session.renew_interval_ms.max(1))
    }

    /// The client sends another message at `now`. A renewal that is due within half an interval becomes
    /// due at once, so that both share a packet. At [`Pace::Seldom`] each one does. Returns whether it did.
    pub fn piggyback_renewal(&mut self, now: ClockReading) -> bool {
        let soon = now.plus(Micros(self.renew_interval().0 / 2));
        let with_each = self.is_idle_polling() && !self.can_renew_rarely;
        let goes = self.next_renewal_at().is_some_and(|due| with_each || due.is_before(soon));
        self.is_due_now |= goes;
        goes
    }

    /// Whether it renews at [`Pace::Idle`].
    pub fn is_idle(&self) -> bool {
        self.renewal_rate == RenewalRate::Idle
    }

    /// Whether it renews at a pace of a resting agent.
    pub fn is_idle_polling(&self) -> bool {
        matches!(
            self.renewal_rate,
            RenewalRate::Seldom(_) | RenewalRate::Unproving(_) | RenewalRate::Rare(_)
        )
    }

    /// The pace in force.
    pub fn renewal_rate(&self) -> RenewalRate {
        self.renewal_rate
    }

    /// Renews at this pace from now on. Returns whether that is another one.
    pub fn set_renewal_rate(&mut self, rate: RenewalRate) -> bool {
        let is_other = std::mem::replace(&mut self.renewal_rate, rate) != rate;
        self.can_renew_rarely &= !is_other;
        is_other
    }

    /// A node misses another one, which may be the node that takes the reports. Only a renewal shows that.
    pub fn handle_coordinator_warning(&mut self) {
        self.can_renew_rarely = false;
    }

    /// Until when the holder takes it that the nodes hear it. It gives no right: see [`Self::valid_until`].
    pub fn session_alive_until(&self) -> Option<ClockReading> {
        let kept = self.kept_alive_until.filter(|_| self.void_reason.is_none());
        [self.valid_until(), kept].into_iter().flatten().reduce(ClockReading::later)
    }

    /// Until when the lease would last by a renewal that is sent at `now`.
    pub fn valid_until_if_renewed(&self, now: ClockReading) -> ClockReading {
        now.plus(self.usable_ttl)
    }

    /// The answer to renewal `number` arrived. Returns whether the validity was extended.
    pub fn handle_reply(
        &mut self,
        number: RenewalNumber,
        answer: RenewalReply,
        now: ClockReading,
    ) -> bool {
        let now = self.advance_to(now);
        match answer {
            RenewalReply::Resend => {
                // Only the newest transmission can say that something is still to be done.
                self.is_due_soon |= number == self.last_number;
                false
            }
            RenewalReply::Outcome(RenewalOutcome::Extended { number, grant }) => {
                self.record_grant_revision(grant);
                self.session_grant = self.session_grant.max(grant);
                self.extend(number, now)
            }
            // Not this number but `have` was applied: the very same entry of the log that its own
            // answer would have reported, which may have been lost on the way. Of what was given to
            // this session by then nothing is known but by other answers.
            RenewalReply::Outcome(RenewalOutcome::NumberStale { have }) => self.extend(have, now),
            RenewalReply::Outcome(RenewalOutcome::SessionGone) => {
                self.invalidate(VoidReason::SessionGone);
                false
            }
            RenewalReply::Outcome(RenewalOutcome::NonceStale) => {
                self.invalidate(VoidReason::NonceStale);
                false
            }
        }
    }

    fn extend(&mut self, number: RenewalNumber, now: ClockReading) -> bool {
        let Ok(at) = self.pending_renewals.binary_search_by_key(&number, |sent| sent.number) else {
            // Never sent, or so long ago that it proves nothing: without its instant of
            // transmission no deadline can be derived.
            return false;
        };
        let sent = self.pending_renewals[at];
        self.pending_renewals.drain(..=at);
        self.last_acked = self.last_acked.max(number);
        if self.void_reason.is_some() || now.since(sent.sent_at) >= self.usable_ttl {
            return false;
        }
        // No report keeps a session that has named a grant, as that of a former primary may have.
        let is_kept =
            matches!(self.renewal_rate, RenewalRate::Rare(_)) && self.known_grant == Revision(0);
        if is_kept && number == self.last_number {
            self.can_renew_rarely = true;
            self.kept_alive_until =
                Some(sent.sent_at.plus(IDLE_STANDBY_RENEW_INTERVAL).plus(self.usable_ttl));
        }
        let rises = self.base_renewal.is_none_or(|base| {
            sent.sent_at.boottime_us >= base.sent_at.boottime_us
                && sent.sent_at.raw_us >= base.sent_at.raw_us
        });
        if rises {
            self.base_renewal = Some(sent);
        }
        // What was named counts even if the readings did not rise: `base` then ends sooner. It counts as
        // the log counts it: not beyond what this session was given (C8).
        self.confirmed_grant = self.confirmed_grant.max(sent.known_grant.min(self.session_grant));
        rises
    }

    /// A grant was heard of (answer to a campaign, watch). The next renewal names it.
    pub fn record_grant(&mut self, epoch: Epoch) {
        if epoch.incarnation == self.session.incarnation {
            self.record_grant_revision(epoch.revision);
        }
    }

    fn record_grant_revision(&mut self, grant: Revision) {
        if grant > self.known_grant {
            (self.known_grant, self.can_renew_rarely, self.kept_alive_until) = (grant, false, None);
            self.is_due_now = true;
        }
    }

    /// Until when acting is allowed if nothing more is heard; `None`: not at all. It only rises.
    pub fn valid_until(&self) -> Option<ClockReading> {
        match self.void_reason {
            Some(_) => None,
            None => self.base_renewal.map(|base| base.sent_at.plus(self.usable_ttl)),
        }
    }

    /// When the renewal was sent from which [`Self::valid_until`] counts.
    pub fn renewed_at(&self) -> Option<ClockReading> {
        self.base_renewal.map(|base| base.sent_at)
    }

    /// Whether this session may act under `epoch` at `now`. The epoch must have been granted to
    /// this session; whether it was, only the cluster's answer can tell.
    ///
    /// `now` must be read before the act it decides about; an act that takes longer than the fence
    /// budget must ask again.
    pub fn is_held(&mut self, now: ClockReading, epoch: Epoch) -> bool {
        self.epoch_status(now, epoch) == EpochStatus::Held
    }

    /// What may be said of `epoch` at `now`.
    pub fn epoch_status(&mut self, now: ClockReading, epoch: Epoch) -> EpochStatus {
        self.advance_to(now);
        let grant = epoch.revision;
        // A grant is an entry after the one that opened the session.
        let ours =
            epoch.incarnation == self.session.incarnation && grant.0 > self.session.session.0;
        if self.void_reason.is_some()
            || !ours
            || grant <= self.ended_through
            || self.resigned_grants.contains(&grant)
        {
            return EpochStatus::Over;
        }
        if self.base_renewal.is_none() || grant > self.confirmed_grant {
            return EpochStatus::Unconfirmed;
        }
        EpochStatus::Held
    }

    /// This epoch was resigned, or is about to be: it is not held from here on. To be called
    /// *before* the resignation is sent.
    pub fn mark_resigned(&mut self, epoch: Epoch) {
        self.resigned_grants.insert(epoch.revision);
        if self.resigned_grants.len() > MAX_RESIGNED_EPOCHS
            && let Some(oldest) = self.resigned_grants.pop_first()
        {
            self.ended_through = self.ended_through.max(oldest);
        }
    }

    /// Ends everything of this session for good.
    pub fn invalidate(&mut self, reason: VoidReason) {
        self.void_reason.get_or_insert(reason);
        self.base_renewal = None;
    }

    /// Why the session is over, if it is.
    pub fn void_reason(&self) -> Option<VoidReason> {
        self.void_reason
    }

    /// Notes that it is `now`, and latches what ran out: a deadline that fired never revives.
    fn advance_to(&mut self, now: ClockReading) -> ClockReading {
        self.latest_reading = ClockReading {
            boottime_us: self.latest_reading.boottime_us.max(now.boottime_us),
            raw_us: self.latest_reading.raw_us.max(now.raw_us),
        };
        if self
            .base_renewal
            .is_some_and(|base| self.latest_reading.since(base.sent_at) >= self.usable_ttl)
        {
            self.ended_through = self.ended_through.max(self.confirmed_grant);
            self.base_renewal = None;
        }
        self.latest_reading
    }
}

#[cfg(test)]
#[path = "holder_tests.rs"]
mod tests;
