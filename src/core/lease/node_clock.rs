//! C2 and C3: the two clocks that every node keeps for every session.
//!
//! - *not-before-expiry* (C2): until it runs out, this node must not propose to end the session's
//!   leases. It starts when this node applied the newest renewal, so a new leader neither shortens
//!   nor extends a lease.
//! - *believed-live* (C3): until it runs out, this node may name the session as a holder. It starts
//!   when a read index round was sent whose answer was below the renewal's index. The renewal was
//!   not yet committed at that instant, so every node's C2 clock started later.
//!
//! A node that replays a backlog applies old renewals late. For C2 it only waits longer. For C3 it
//! has no round that was answered below those renewals, or only one from long ago. So it names no
//! holder.
//!
//! Cost: one map lookup per renewal, one heap entry per session that moves about once per ttl; no
//! scan per tick. About 100 bytes per session.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};

use super::holder::IDLE_STANDBY_RENEW_INTERVAL;
use super::{ClockMargins, min_elapsed};
use crate::effect::ClockEffect;
use crate::id::{Epoch, Revision, ServiceName, SessionId};
use crate::mutant::{Mutant, leaves_out};
use crate::time::{ClockReading, Micros};

/// Read index rounds remembered. A node that is further behind names no holder until it has caught
/// up, as C3 demands.
const MAX_READ_INDEX_ROUNDS: usize = 64;
/// Sessions looked at in one call of [`NodeClock::due`]: bounds a tick after a change of leader,
/// when every entry of the heap is out of date. The rest comes with the next ticks.
const MAX_EXPIRY_CHECKS: usize = 20_000;
/// A session that was reported due is reported again after this long if it is still there: its
/// expiry was proposed and lost.
const EXPIRY_RETRY_INTERVAL: Micros = Micros::from_ms(500);
/// Heap entries above twice the sessions that are tolerated before the heap is built anew.
const HEAP_SLACK: usize = 1_024;

#[derive(Clone, Copy, Debug)]
struct SessionTimers {
    ttl_ms: u64,
    /// When this node applied the newest renewal, or started.
    applied_at: ClockReading,
    /// q of C3 for that renewal.
    live_from: Option<ClockReading>,
    /// The newest report that keeps the session (Q6). It only ever delays an expiry.
    last_keepalive_at: Option<ClockReading>,
}

impl SessionTimers {
    /// The time that counts for an expiry.
    fn time_since_activity(&self, now: ClockReading) -> Micros {
        let renewed = min_elapsed(now, self.applied_at);
        self.last_keepalive_at.map_or(renewed, |kept| renewed.min(min_elapsed(now, kept)))
    }
}

/// A read index round: when it was asked, and what it was answered.
#[derive(Clone, Copy, Debug)]
struct ReadIndexRound {
    sent_at: ClockReading,
    read_index: Revision,
}

/// The leader's word that a primary holds without a lease, and is not fenced (K9).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailsafeConfirmation {
    /// The service.
    pub service: ServiceName,
    /// The epoch of its primary.
    pub epoch: Epoch,
    /// The ttl, less the age of the standbys' last confirmation.
    pub remaining_ms: u64,
}

/// The lease clocks of one node.
#[derive(Clone, Debug)]
pub struct NodeClock {
    margins: ClockMargins,
    /// Last entry these clocks have seen. Expiry names the renewal number of the state, so clocks
    /// and state must be of one revision whenever both are asked.
    applied_revision: Revision,
    sessions: BTreeMap<SessionId, SessionTimers>,
    /// How many sessions have which ttl; the first key paces the read index rounds.
    session_count_by_ttl: BTreeMap<u64, usize>,
    /// Rising on both fields.
    rounds: VecDeque<ReadIndexRound>,
    /// One entry per session (stale ones of ended sessions until they surface): the BOOTTIME at
    /// which it is worth a look. Never later than the session really is due.
    expiry_checks: BinaryHeap<Reverse<(u64, SessionId)>>,
    /// Since when leases of the life before are waited for (see [`NodeClock::outlasts`]).
    restore_wait_started_at: Option<ClockReading>,
    /// The epoch of each confirmed hold, and the end of its write route.
    failsafe_routes: BTreeMap<ServiceName, (Epoch, ClockReading)>,
}

impl NodeClock {
    /// Clocks of a node without sessions.
    pub fn new(margins: ClockMargins) -> Self {
        Self {
            margins,
            applied_revision: Revision(0),
            sessions: BTreeMap::new(),
            session_count_by_ttl: BTreeMap::new(),
            rounds: VecDeque::new(),
            expiry_checks: BinaryHeap::new(),
            restore_wait_started_at: None,
            failsafe_routes: BTreeMap::new(),
        }
    }

    /// The state was replaced by one at revision `at`: this node started, or installed a snapshot.
    /// Every session (id and ttl in milliseconds) counts from `now` (C2), none is believed (C3).
    pub fn reset(
        &mut self,
        at: Revision,
        sessions: impl IntoIterator<Item = (SessionId, u64)>,
        now: ClockReading,
    ) {
        self.applied_revision = at;
        self.sessions.clear();
        self.session_count_by_ttl.clear();
        self.expiry_checks.clear();
        self.restore_wait_started_at = None;
        self.failsafe_routes.clear();
        for (session, ttl_ms) in sessions {
            self.add_session(
                session,
                SessionTimers { ttl_ms, applied_at: now, live_from: None, last_keepalive_at: None },
            );
        }
    }

    /// This node's clock cannot be trusted for the time behind it (C9): what it counted is void.
    /// Same as a restart of the node.
    pub fn restart_timers(&mut self, now: ClockReading) {
        let sessions: Vec<_> =
            self.sessions.iter().map(|(id, clock)| (*id, clock.ttl_ms)).collect();
        self.reset(self.applied_revision, sessions, now);
        self.rounds.clear();
    }

    /// The entry at `index` was applied at `now`. `ttl_ms_of` looks a session's ttl up in the state
    /// after the entry; it is called only for sessions not seen before. The caller must call this
    /// for every entry, and still hold the lock under which it applied the entry to the state.
    pub fn apply(
        &mut self,
        index: Revision,
        effects: &[ClockEffect],
        now: ClockReading,
        mut ttl_ms_of: impl FnMut(SessionId) -> Option<u64>,
    ) {
        self.applied_revision = index;
        let mut live_from = None;
        let mut is_resolved = false;
        for effect in effects {
            match *effect {
                ClockEffect::Renewed(session) => {
                    if !is_resolved {
                        live_from = match leaves_out(Mutant::BelievedFromRound) {
                            true => Some(now),
                            false => self.last_uncommitted_at(index),
                        };
                        is_resolved = true;
                    }
                    if let Some(clock) = self.sessions.get_mut(&session) {
                        clock.applied_at = now;
                        clock.live_from = live_from;
                    } else if let Some(ttl_ms) = ttl_ms_of(session) {
                        self.add_session(
                            session,
                            SessionTimers {
                                ttl_ms,
                                applied_at: now,
                                live_from,
                                last_keepalive_at: None,
                            },
                        );
                    }
                }
                ClockEffect::Ended(session) => self.remove_session(session),
                ClockEffect::Reset => self.reset(index, [], now),
            }
        }
    }

    fn add_session(&mut self, session: SessionId, clock: SessionTimers) {
        *self.session_count_by_ttl.entry(clock.ttl_ms).or_default() += 1;
        self.schedule_expiry_check(
            session,
            clock.applied_at.plus(self.margins.extended_ttl(clock.ttl_ms)),
        );
        self.sessions.insert(session, clock);
    }

    fn remove_session(&mut self, session: SessionId) {
        let Some(clock) = self.sessions.remove(&session) else { return };
        if let Some(count) = self.session_count_by_ttl.get_mut(&clock.ttl_ms) {
            *count -= 1;
            if *count == 0 {
                self.session_count_by_ttl.remove(&clock.ttl_ms);
            }
        }
        // A follower never pops: sessions that come and go must not pile up here.
        if self.expiry_checks.len() > 2 * self.sessions.len() + HEAP_SLACK {
            self.expiry_checks = self
                .sessions
                .iter()
                .map(|(id, clock)| {
                    let due = clock.applied_at.plus(self.margins.extended_ttl(clock.ttl_ms));
                    Reverse((due.boottime_us, *id))
                })
                .collect();
        }
    }

    fn schedule_expiry_check(&mut self, session: SessionId, at: ClockReading) {
        self.expiry_checks.push(Reverse((at.boottime_us, session)));
    }

    /// A read index round that this node began at `sent` (read before the request left) was
    /// answered with `answer`. The leader asks itself, and needs the quorum round like the others.
    pub fn record_read_index(&mut self, sent_at: ClockReading, read_index: Revision) {
        while let Some(last) = self.rounds.back() {
            // Answers that overtook each other: dropping the one asked earlier only shortens belief.
            if last.sent_at.boottime_us > sent_at.boottime_us
                || last.sent_at.raw_us > sent_at.raw_us
            {
                return;
            }
            if last.read_index < read_index {
                break;
            }
            // Asked earlier and answered no lower: the new round serves better for every index.
            self.rounds.pop_back();
        }
        if self.rounds.len() == MAX_READ_INDEX_ROUNDS {
            self.rounds.pop_front();
        }
        self.rounds.push_back(ReadIndexRound { sent_at, read_index });
    }

    /// The leader has answered the read index round that began at `sent` with these holds (K9). An earlier
    /// confirmation stays until it ends, because a new leader has no reports at first.
    pub fn record_failsafe_confirmations(
        &mut self,
        sent: ClockReading,
        holds: Vec<FailsafeConfirmation>,
    ) {
        self.failsafe_routes.retain(|_, (_, until)| sent.is_before(*until));
        for FailsafeConfirmation { service, epoch, remaining_ms } in holds {
            let until = sent.plus(self.margins.shortened_ttl(remaining_ms));
            let known = self.failsafe_routes.entry(service).or_insert((epoch, until));
            if known.0 != epoch || known.1.is_before(until) {
                *known = (epoch, until);
            }
        }
    }

    /// Whether this node may name the primary of `epoch` at `now` without believing in its lease (K9).
    pub fn is_failsafe_confirmed(
        &self,
        service: &ServiceName,
        epoch: Epoch,
        now: ClockReading,
    ) -> bool {
        self.failsafe_routes
            .get(service)
            .is_some_and(|(of, until)| *of == epoch && now.is_before(*until))
    }

    /// q of C3 for an entry at `index`.
    fn last_uncommitted_at(&self, index: Revision) -> Option<ClockReading> {
        let below = self.rounds.partition_point(|round| round.read_index < index);
        below.checked_sub(1).map(|at| self.rounds[at].sent_at)
    }

    /// When the next read index round should be sent: a sixth of the smallest ttl after the latest
    /// one was; `None` when there are no sessions. A due time in the past means now.
    pub fn next_read_index_due(&self) -> Option<ClockReading> {
        let (ttl_ms, _) = self.session_count_by_ttl.first_key_value()?;
        let every = Micros((Micros::from_ms(*ttl_ms).0 / 6).max(1_000));
        Some(self.rounds.back().map_or(ClockReading::default(), |round| round.sent_at.plus(every)))
    }

    /// Whether this node may name `session` as a holder at `now` (C3).
    pub fn is_known_live(&self, session: SessionId, now: ClockReading) -> bool {
        self.remaining_live_time(session, now).is_some()
    }

    /// How much longer this node may name `session` if nothing more is heard: what a relay is told
    /// as the most it may believe. `None`: not at all.
    pub fn remaining_live_time(&self, session: SessionId, now: ClockReading) -> Option<Micros> {
        let clock = self.sessions.get(&session)?;
        let passed = now.since(clock.live_from?);
        let length = self.margins.shortened_ttl(clock.ttl_ms);
        (passed < length).then(|| length.saturating_sub(passed))
    }

    /// Whether `session` may be that of a standby which renews rarely (Q6). The leader ends the session of a
    /// silent one, so this is a hint for screens and requests. It must never name a holder.
    pub fn may_be_idle_standby(&self, session: SessionId, now: ClockReading) -> bool {
        self.sessions.get(&session).is_some_and(|clock| {
            now.since(clock.applied_at)
                < IDLE_STANDBY_RENEW_INTERVAL
                    .saturating_add(self.margins.extended_ttl(clock.ttl_ms))
        })
    }

    /// Whether this node's C2 clock allows to propose the expiry of `session` at `now`.
    pub fn may_expire(&self, session: SessionId, now: ClockReading) -> bool {
        self.sessions.get(&session).is_some_and(|clock| {
            clock.time_since_activity(now) >= self.margins.extended_ttl(clock.ttl_ms)
        })
    }

    /// Q6: `session` does not expire within its ttl from `at`. Belief (C3) does not change.
    pub fn record_keepalive(&mut self, session: SessionId, at: ClockReading) {
        if let Some(clock) = self.sessions.get_mut(&session) {
            clock.last_keepalive_at =
                Some(clock.last_keepalive_at.map_or(at, |before| before.later(at)));
        }
    }

    /// Whether a session may be due by `end`. It reads only those whose look is planned by then.
    pub fn may_have_expiry_by(&mut self, end: ClockReading) -> bool {
        for _ in 0..MAX_EXPIRY_CHECKS {
            let first = self.expiry_checks.peek().filter(|first| first.0.0 <= end.boottime_us);
            let Some(&Reverse((_, session))) = first else { return false };
            if self.may_expire(session, end) {
                return true;
            }
            self.expiry_checks.pop();
            if let Some(clock) = self.sessions.get(&session) {
                let left = self
                    .margins
                    .extended_ttl(clock.ttl_ms)
                    .saturating_sub(clock.time_since_activity(end));
                self.schedule_expiry_check(session, end.plus(left));
            }
        }
        true
    }

    /// Whether a lease of `ttl_ms` that began with the newest renewal of `session` has run out by now,
    /// whatever the session's own ttl is (C2).
    pub fn has_ttl_elapsed(&self, session: SessionId, ttl_ms: u64, now: ClockReading) -> bool {
        self.sessions.get(&session).is_some_and(|clock| {
            min_elapsed(now, clock.applied_at) >= self.margins.extended_ttl(ttl_ms)
        })
    }

    /// Whether a lease with a ttl of `ttl_ms` that this node knows nothing of has run out by now
    /// (C2). The count starts with the first call, and no holder renews such a lease after that. A
    /// reset or a restart starts the count anew.
    pub fn poll_unknown_lease_expiry(&mut self, ttl_ms: u64, now: ClockReading) -> bool {
        let since = *self.restore_wait_started_at.get_or_insert(now);
        min_elapsed(now, since) >= self.margins.extended_ttl(ttl_ms)
    }

    /// Whether [`NodeClock::outlasts`] was asked before.
    pub fn has_started_restore_wait(&self) -> bool {
        self.restore_wait_started_at.is_some()
    }

    /// At most `limit` sessions whose expiry may be proposed at `now`. One that was named is named
    /// again after `REPORT_AGAIN` at the earliest, as long as it is there and not renewed.
    pub fn take_expired_sessions(&mut self, now: ClockReading, limit: usize) -> Vec<SessionId> {
        let mut due = Vec::new();
        for _ in 0..MAX_EXPIRY_CHECKS {
            if due.len() == limit {
                break;
            }
            let Some(Reverse((at, session))) = self.expiry_checks.peek().copied() else { break };
            if at > now.boottime_us {
                break;
            }
            self.expiry_checks.pop();
            let Some(clock) = self.sessions.get(&session).copied() else { continue };
            let passed = clock.time_since_activity(now);
            let length = self.margins.extended_ttl(clock.ttl_ms);
            let again = if passed >= length {
                due.push(session);
                EXPIRY_RETRY_INTERVAL
            } else {
                // At least a millisecond, so that a frozen raw clock cannot make this loop spin.
                length.saturating_sub(passed).max(Micros(1_000))
            };
            self.schedule_expiry_check(session, now.plus(again));
        }
        due
    }

    /// Last entry these clocks have seen.
    pub fn applied_revision(&self) -> Revision {
        self.applied_revision
    }

    /// Sessions known to this node.
    pub fn session_count(&self) -> usize {
        self.sessions.len()
    }

    /// The smallest ttl of all sessions, in milliseconds.
    pub fn min_ttl_ms(&self) -> Option<u64> {
        self.session_count_by_ttl.first_key_value().map(|(ttl_ms, _)| *ttl_ms)
    }
}

#[cfg(test)]
#[path = "node_clock_tests.rs"]
mod tests;
