//! Computes until when a lease holder may act, and when its next renewal is due.
//!
//! Under the early holder expiry rule (C1), a lease counts from when the acknowledged renewal was
//! first sent. Counting from the arrival of a slow acknowledgement would let the holder keep acting
//! after the coordinators had reassigned the lease, which would break lease exclusivity (S5). For
//! the same reason, an unknown renewal number, a late response or an out-of-order clock reading
//! never lengthens the lease.
//!
//! A client uses the clock as follows:
//!
//! 1. When [`HolderClock::next_renewal_at`] is reached, it sends the renewal from
//!    [`HolderClock::next_renewal`].
//! 2. It passes the response to [`HolderClock::handle_reply`].
//! 3. It checks [`HolderClock::is_held`] before each action on the resource.
//! 4. It stops acting at [`HolderClock::valid_until`], without waiting for any message.

use std::collections::{BTreeSet, VecDeque};

use super::ClockMargins;
use crate::command::Renewal;
use crate::id::{Epoch, Nonce, RenewalNumber, Revision, SessionId};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reply::RenewalOutcome;
use crate::time::{ClockReading, Micros};

/// Longest interval between two renewals of an idle standby whose status reports keep its session
/// alive, under the standby session keepalive rule (Q6).
pub const IDLE_STANDBY_RENEW_INTERVAL: Micros = Micros::from_ms(9_340);

/// Maximum number of unacknowledged renewals whose send time is remembered. At ten renewals per TTL
/// this covers six TTLs, so a response to an older renewal could no longer extend the lease.
const MAX_PENDING_RENEWALS: usize = 64;
/// Maximum number of resigned epochs that are remembered individually. When the oldest is dropped,
/// it and all earlier epochs count as ended.
const MAX_RESIGNED_EPOCHS: usize = 1_024;

/// The identity and timing parameters of a lease holder's session, fixed when the session is
/// opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HolderSession {
    pub session: SessionId,
    /// Identifies the run of the client process that opened the session.
    pub nonce: Nonce,
    /// The cluster incarnation ([`Incarnation::counter`](crate::id::Incarnation::counter)) in which
    /// the session was opened. The session never holds an epoch of another incarnation.
    pub incarnation: u64,
    /// How long the coordinators keep the session without a renewal, in milliseconds.
    pub ttl_ms: u64,
    /// Interval between two renewals, in milliseconds.
    pub renew_interval_ms: u64,
    /// Time that the client needs to stop acting, in milliseconds. It is subtracted from the lease.
    pub fence_budget_ms: u64,
}

/// A coordinator's response to a lease renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenewalReply {
    /// The renewal was committed to the Raft log, with this result.
    Outcome(RenewalOutcome),
    /// The coordinator did not forward the renewal, under the stale renewal rule (C5). The client
    /// must send a new one.
    Resend,
}

/// The reason why a session, and every lease that it held, has permanently ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoidReason {
    /// The coordinators report that the session is not open.
    SessionGone,
    /// Another run of this client now owns the session.
    NonceStale,
    /// The machine was rebooted, restored or cloned, so its earlier clock readings are meaningless.
    ClockChanged,
    /// The coordinator cluster was restored or recovered, which began a new incarnation.
    IncarnationChanged,
    /// The client's clock disagrees with a majority of the coordinators. See the clock skew rule
    /// (C9).
    ClockDiffers,
    /// The client closed the session.
    Closed,
}

/// Whether a session may currently act as the lease holder of a given epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EpochStatus {
    /// No acknowledged renewal has confirmed the grant of this epoch yet. The client must not act
    /// until one does, under the grant confirmation rule (C8).
    Unconfirmed,
    /// The client may act until [`HolderClock::valid_until`].
    Held,
    /// The epoch was resigned or has expired, and never becomes valid again. If the coordinators
    /// still list this session as the holder, the client must resign and then campaign again.
    Over,
}

/// How often a lease holder renews its session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RenewalRate {
    /// Renew at the session's normal interval.
    #[default]
    Usual,
    /// Renew at an eighth of the normal interval.
    Soon,
    /// Do not renew before this time, so that the remaining lease time runs down.
    Rest(ClockReading),
    /// Renew less than half as often as normal. This is for a session that holds no lease and
    /// expects none: if it expires, the client only has to open a new one.
    Idle,
    /// Renew together with each status report of an idle agent, and at the latest after this
    /// interval (at most half the TTL).
    Seldom(Micros),
    /// Like [`RenewalRate::Seldom`], for a primary whose lease expiry can never count as proof that
    /// it has stopped. Such a primary also compares its clock less often, under the idle clock
    /// check rule (Q7).
    Unproving(Micros),
    /// For an idle standby whose status reports keep its session alive, under the standby session
    /// keepalive rule (Q6). It renews as for [`RenewalRate::Seldom`] until its newest renewal is
    /// acknowledged, and then waits for [`IDLE_STANDBY_RENEW_INTERVAL`].
    Rare(Micros),
}

#[derive(Clone, Copy, Debug)]
struct RenewalTransmission {
    number: RenewalNumber,
    sent_at: ClockReading,
    /// Revision of the newest grant that the client knew of, and included in this renewal.
    known_grant: Revision,
}

/// The client's side of one session: tracks its renewals, and computes which epochs it holds and
/// until when.
#[derive(Clone, Debug)]
pub struct HolderClock {
    session: HolderSession,
    /// How long a renewal lets the client act: the TTL, minus the clock drift margin and the time
    /// needed to stop.
    usable_ttl: Micros,
    /// The renewals that may still be acknowledged, with the time when each was first sent, in
    /// ascending order of number.
    pending_renewals: VecDeque<RenewalTransmission>,
    last_number: RenewalNumber,
    last_sent_at: Option<ClockReading>,
    /// The acknowledged renewal from which the lease currently counts. It is replaced only by a
    /// renewal that was sent later.
    base_renewal: Option<RenewalTransmission>,
    last_acked: RenewalNumber,
    /// Revision of the newest grant that the client has learned of. The next renewal includes it,
    /// to confirm that grant.
    known_grant: Revision,
    /// Revision of the newest grant that the coordinators have reported as made to this very
    /// session. A grant may belong to another session of the same client. The coordinators accept a
    /// renewal that includes such a grant, but that confirms nothing.
    session_grant: Revision,
    /// Revision of the newest grant that an acknowledged renewal has confirmed. All earlier grants
    /// count as confirmed too.
    confirmed_grant: Revision,
    /// All grants up to this revision have ended permanently. The value never decreases.
    ended_through: Revision,
    resigned_grants: BTreeSet<Revision>,
    /// The highest value seen on each of the two clocks. It is kept because threads may pass in
    /// readings out of order.
    latest_reading: ClockReading,
    /// True if the next renewal is due after an eighth of the normal interval, as after a `RESEND`
    /// reply.
    is_due_soon: bool,
    /// True if the next renewal is due immediately.
    is_due_now: bool,
    renewal_rate: RenewalRate,
    /// True if an idle standby may wait for `IDLE_STANDBY_RENEW_INTERVAL` before it renews: its
    /// newest renewal was acknowledged, and no coordinator has reported an unreachable peer since.
    can_renew_rarely: bool,
    /// Until when the client assumes that its status reports keep the session alive. This never
    /// extends a lease.
    kept_alive_until: Option<ClockReading>,
    void_reason: Option<VoidReason>,
}

impl HolderClock {
    /// Creates the clock for a newly opened session, which holds no lease yet.
    pub fn new(session: HolderSession, margins: ClockMargins) -> Self {
        let max_drift_ppm =
            if is_rule_disabled(Mutant::HolderMargin) { 0 } else { margins.max_drift_ppm };
        let budget_ms =
            if is_rule_disabled(Mutant::FenceBudget) { 0 } else { session.fence_budget_ms };
        let shortened_ttl = ClockMargins { max_drift_ppm, ..margins }.shortened_ttl(session.ttl_ms);
        let usable_ttl = shortened_ttl.saturating_sub(Micros::from_ms(budget_ms));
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

    pub fn session(&self) -> &HolderSession {
        &self.session
    }

    /// Returns the renewal to send now, with a new number.
    ///
    /// `now` must be read *before* the first byte can be sent, because the lease will count from
    /// that time. If the same renewal is sent again on another connection, it keeps its original
    /// time.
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
        self.is_due_soon = false;
        self.is_due_now = false;
        self.can_renew_rarely = false;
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

    /// Returns when the next renewal is due, or `None` once the session has ended.
    ///
    /// After a new grant a renewal is due immediately, because the grant confirmation rule (C8)
    /// forbids the holder to act before that renewal is acknowledged. After a `RESEND` reply it is
    /// due after a short delay, which avoids a busy loop.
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

    /// Makes the next renewal due immediately if it can share a packet with another message that
    /// the client sends at `now`. Returns true if it did.
    ///
    /// This applies to a renewal that is due within half an interval anyway. An idle agent renews
    /// with every message, unless it is a standby that is waiting for
    /// [`IDLE_STANDBY_RENEW_INTERVAL`].
    pub fn piggyback_renewal(&mut self, now: ClockReading) -> bool {
        let soon = now.plus(Micros(self.renew_interval().0 / 2));
        let renews_with_every_message = self.is_idle_polling() && !self.can_renew_rarely;
        let can_piggyback = self
            .next_renewal_at()
            .is_some_and(|due| renews_with_every_message || due.is_before(soon));
        self.is_due_now |= can_piggyback;
        can_piggyback
    }

    /// Returns true if the session renews at [`RenewalRate::Idle`], the rate for a session that
    /// holds no lease and expects none.
    pub fn is_idle(&self) -> bool {
        self.renewal_rate == RenewalRate::Idle
    }

    /// Returns true if the session renews at one of the reduced rates that an agent uses during
    /// idle polling.
    pub fn is_idle_polling(&self) -> bool {
        matches!(
            self.renewal_rate,
            RenewalRate::Seldom(_) | RenewalRate::Unproving(_) | RenewalRate::Rare(_)
        )
    }

    pub fn renewal_rate(&self) -> RenewalRate {
        self.renewal_rate
    }

    /// Sets the renewal rate. Returns true if the rate changed.
    pub fn set_renewal_rate(&mut self, rate: RenewalRate) -> bool {
        let has_changed = std::mem::replace(&mut self.renewal_rate, rate) != rate;
        self.can_renew_rarely &= !has_changed;
        has_changed
    }

    /// Makes an idle standby renew soon, after a coordinator has reported that it cannot reach
    /// another coordinator. The unreachable one may be the coordinator that receives this standby's
    /// reports, and only a renewal can test that.
    pub fn handle_coordinator_warning(&mut self) {
        self.can_renew_rarely = false;
    }

    /// Returns until when the client assumes that the coordinators keep its session alive. This is
    /// no permission to act: use [`Self::valid_until`] for that.
    pub fn session_alive_until(&self) -> Option<ClockReading> {
        let kept_alive_until = self.kept_alive_until.filter(|_| self.void_reason.is_none());
        [self.valid_until(), kept_alive_until].into_iter().flatten().reduce(ClockReading::later)
    }

    /// Returns until when the lease would be valid if a renewal sent at `now` were acknowledged.
    pub fn valid_until_if_renewed(&self, now: ClockReading) -> ClockReading {
        now.plus(self.usable_ttl)
    }

    /// Processes the response to renewal `number`. Returns true if the lease was extended.
    pub fn handle_reply(
        &mut self,
        number: RenewalNumber,
        answer: RenewalReply,
        now: ClockReading,
    ) -> bool {
        let now = self.advance_to(now);
        match answer {
            RenewalReply::Resend => {
                // Resend only if the rejected renewal is the newest. Otherwise a newer one has
                // already been sent.
                self.is_due_soon |= number == self.last_number;
                false
            }
            RenewalReply::Outcome(RenewalOutcome::Extended { number, grant }) => {
                self.record_grant_revision(grant);
                self.session_grant = self.session_grant.max(grant);
                self.extend(number, now)
            }
            // The coordinators have already applied renewal `have`, whose own response may have
            // been lost. Treat this as its acknowledgement. Unlike that response, this one does not
            // say which grants the session had received.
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
        let Ok(index) = self.pending_renewals.binary_search_by_key(&number, |sent| sent.number)
        else {
            // This renewal was never sent, or is too old to matter. Without its send time, no
            // deadline can be computed.
            return false;
        };
        let sent = self.pending_renewals[index];
        self.pending_renewals.drain(..=index);
        self.last_acked = self.last_acked.max(number);
        if self.void_reason.is_some() || now.since(sent.sent_at) >= self.usable_ttl {
            return false;
        }
        // Status reports do not keep a session alive once it has included a grant in a renewal, as
        // a former primary's session may have.
        let is_kept_alive_by_reports =
            matches!(self.renewal_rate, RenewalRate::Rare(_)) && self.known_grant == Revision(0);
        if is_kept_alive_by_reports && number == self.last_number {
            self.can_renew_rarely = true;
            self.kept_alive_until =
                Some(sent.sent_at.plus(IDLE_STANDBY_RENEW_INTERVAL).plus(self.usable_ttl));
        }
        let is_newest = self.base_renewal.is_none_or(|base| {
            sent.sent_at.boottime_us >= base.sent_at.boottime_us
                && sent.sent_at.raw_us >= base.sent_at.raw_us
        });
        if is_newest {
            self.base_renewal = Some(sent);
        }
        // The renewal confirms its grant even if its clock readings were out of order. The lease
        // then still counts from the previous renewal. As in the coordinators' grant confirmation
        // rule (C8), only grants made to this session are confirmed.
        let confirmed_by_renewal = sent.known_grant.min(self.session_grant);
        self.confirmed_grant = self.confirmed_grant.max(confirmed_by_renewal);
        is_newest
    }

    /// Records a grant that the client learned of from a campaign response or a watch. The next
    /// renewal includes the grant, to confirm it.
    pub fn record_grant(&mut self, epoch: Epoch) {
        if epoch.incarnation == self.session.incarnation {
            self.record_grant_revision(epoch.revision);
        }
    }

    fn record_grant_revision(&mut self, grant: Revision) {
        if grant > self.known_grant {
            self.known_grant = grant;
            self.can_renew_rarely = false;
            self.kept_alive_until = None;
            self.is_due_now = true;
        }
    }

    /// Returns until when the holder may act if no further renewal is acknowledged, or `None` if it
    /// may not act at all. The returned time never moves earlier.
    pub fn valid_until(&self) -> Option<ClockReading> {
        match self.void_reason {
            Some(_) => None,
            None => self.base_renewal.map(|base| base.sent_at.plus(self.usable_ttl)),
        }
    }

    /// Returns the send time of the renewal from which [`Self::valid_until`] counts, or `None` if
    /// there is no such renewal.
    pub fn renewed_at(&self) -> Option<ClockReading> {
        self.base_renewal.map(|base| base.sent_at)
    }

    /// Returns true if this session may act as the lease holder of `epoch` at `now`. The caller
    /// must know from the coordinators' response that the epoch was granted to this session.
    ///
    /// Read `now` before the action that depends on the result. An action that takes longer than
    /// `fence_budget_ms` must check again.
    pub fn is_held(&mut self, now: ClockReading, epoch: Epoch) -> bool {
        self.epoch_status(now, epoch) == EpochStatus::Held
    }

    /// Returns whether `epoch` is unconfirmed, held or ended at `now`.
    pub fn epoch_status(&mut self, now: ClockReading, epoch: Epoch) -> EpochStatus {
        self.advance_to(now);
        let grant = epoch.revision;
        // A session's id is the revision that opened it, so any grant to this session has a higher
        // revision.
        let may_be_own_grant =
            epoch.incarnation == self.session.incarnation && grant.0 > self.session.session.0;
        let has_ended = grant <= self.ended_through || self.resigned_grants.contains(&grant);
        if self.void_reason.is_some() || !may_be_own_grant || has_ended {
            return EpochStatus::Over;
        }
        if self.base_renewal.is_none() || grant > self.confirmed_grant {
            return EpochStatus::Unconfirmed;
        }
        EpochStatus::Held
    }

    /// Marks `epoch` as no longer held. Call this *before* sending the resignation. Otherwise the
    /// client could still be acting when the coordinators grant the lease to another.
    pub fn mark_resigned(&mut self, epoch: Epoch) {
        self.resigned_grants.insert(epoch.revision);
        if self.resigned_grants.len() > MAX_RESIGNED_EPOCHS
            && let Some(oldest) = self.resigned_grants.pop_first()
        {
            self.ended_through = self.ended_through.max(oldest);
        }
    }

    /// Permanently ends the session and all of its leases. The first reason given is kept.
    pub fn invalidate(&mut self, reason: VoidReason) {
        self.void_reason.get_or_insert(reason);
        self.base_renewal = None;
    }

    /// Returns why the session has ended, or `None` if it has not.
    pub fn session_end_reason(&self) -> Option<VoidReason> {
        self.void_reason
    }

    /// Advances the clock to `now`, and returns the latest reading. If the lease has run out, its
    /// grants end permanently, so that a late acknowledgement cannot revive them.
    fn advance_to(&mut self, now: ClockReading) -> ClockReading {
        self.latest_reading = ClockReading {
            boottime_us: self.latest_reading.boottime_us.max(now.boottime_us),
            raw_us: self.latest_reading.raw_us.max(now.raw_us),
        };
        if let Some(base) = self.base_renewal
            && self.latest_reading.since(base.sent_at) >= self.usable_ttl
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
