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

use super::holder::RARE_INTERVAL;
use super::{Rules, since_shorter};
use crate::effect::ClockEffect;
use crate::id::{Epoch, Revision, ServiceName, SessionId};
use crate::mutant::{Mutant, leaves_out};
use crate::time::{Micros, Reading};

/// Read index rounds remembered. A node that is further behind names no holder until it has caught
/// up, as C3 demands.
const MAX_ROUNDS: usize = 64;
/// Sessions looked at in one call of [`NodeClock::due`]: bounds a tick after a change of leader,
/// when every entry of the heap is out of date. The rest comes with the next ticks.
const MAX_LOOKS: usize = 20_000;
/// A session that was reported due is reported again after this long if it is still there: its
/// expiry was proposed and lost.
const REPORT_AGAIN: Micros = Micros::from_ms(500);
/// Heap entries above twice the sessions that are tolerated before the heap is built anew.
const HEAP_SLACK: usize = 1_024;

#[derive(Clone, Copy, Debug)]
struct Clock {
    ttl_ms: u64,
    /// When this node applied the newest renewal, or started.
    applied: Reading,
    /// q of C3 for that renewal.
    believed_from: Option<Reading>,
    /// The newest report that keeps the session (Q6). It only ever delays an expiry.
    kept: Option<Reading>,
}

impl Clock {
    /// The time that counts for an expiry.
    fn passed(&self, now: Reading) -> Micros {
        let renewed = since_shorter(now, self.applied);
        self.kept.map_or(renewed, |kept| renewed.min(since_shorter(now, kept)))
    }
}

/// A read index round: when it was asked, and what it was answered.
#[derive(Clone, Copy, Debug)]
struct Round {
    sent: Reading,
    answer: Revision,
}

/// The leader's word that a primary holds without a lease, and is not fenced (K9).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfirmedHold {
    /// The service.
    pub service: ServiceName,
    /// The epoch of its primary.
    pub epoch: Epoch,
    /// The ttl, less the age of the standbys' last confirmation.
    pub left_ms: u64,
}

/// The lease clocks of one node.
#[derive(Clone, Debug)]
pub struct NodeClock {
    rules: Rules,
    /// Last entry these clocks have seen. Expiry names the renewal number of the state, so clocks
    /// and state must be of one revision whenever both are asked.
    at: Revision,
    sessions: BTreeMap<SessionId, Clock>,
    /// How many sessions have which ttl; the first key paces the read index rounds.
    ttls: BTreeMap<u64, usize>,
    /// Rising on both fields.
    rounds: VecDeque<Round>,
    /// One entry per session (stale ones of ended sessions until they surface): the BOOTTIME at
    /// which it is worth a look. Never later than the session really is due.
    looks: BinaryHeap<Reverse<(u64, SessionId)>>,
    /// Since when leases of the life before are waited for (see [`NodeClock::outlasts`]).
    waits_since: Option<Reading>,
    /// The epoch of each confirmed hold, and the end of its write route.
    holds: BTreeMap<ServiceName, (Epoch, Reading)>,
}

impl NodeClock {
    /// Clocks of a node without sessions.
    pub fn new(rules: Rules) -> Self {
        Self {
            rules,
            at: Revision(0),
            sessions: BTreeMap::new(),
            ttls: BTreeMap::new(),
            rounds: VecDeque::new(),
            looks: BinaryHeap::new(),
            waits_since: None,
            holds: BTreeMap::new(),
        }
    }

    /// The state was replaced by one at revision `at`: this node started, or installed a snapshot.
    /// Every session (id and ttl in milliseconds) counts from `now` (C2), none is believed (C3).
    pub fn reset(
        &mut self,
        at: Revision,
        sessions: impl IntoIterator<Item = (SessionId, u64)>,
        now: Reading,
    ) {
        self.at = at;
        self.sessions.clear();
        self.ttls.clear();
        self.looks.clear();
        self.waits_since = None;
        self.holds.clear();
        for (session, ttl_ms) in sessions {
            self.open(session, Clock { ttl_ms, applied: now, believed_from: None, kept: None });
        }
    }

    /// This node's clock cannot be trusted for the time behind it (C9): what it counted is void.
    /// Same as a restart of the node.
    pub fn restart(&mut self, now: Reading) {
        let sessions: Vec<_> =
            self.sessions.iter().map(|(id, clock)| (*id, clock.ttl_ms)).collect();
        self.reset(self.at, sessions, now);
        self.rounds.clear();
    }

    /// The entry at `index` was applied at `now`. `ttl_ms_of` looks a session's ttl up in the state
    /// after the entry; it is called only for sessions not seen before. The caller must call this
    /// for every entry, and still hold the lock under which it applied the entry to the state.
    pub fn apply(
        &mut self,
        index: Revision,
        effects: &[ClockEffect],
        now: Reading,
        mut ttl_ms_of: impl FnMut(SessionId) -> Option<u64>,
    ) {
        self.at = index;
        let mut believed_from = None;
        let mut looked = false;
        for effect in effects {
            match *effect {
                ClockEffect::Renewed(session) => {
                    if !looked {
                        believed_from = match leaves_out(Mutant::BelievedFromRound) {
                            true => Some(now),
                            false => self.round_below(index),
                        };
                        looked = true;
                    }
                    if let Some(clock) = self.sessions.get_mut(&session) {
                        clock.applied = now;
                        clock.believed_from = believed_from;
                    } else if let Some(ttl_ms) = ttl_ms_of(session) {
                        self.open(
                            session,
                            Clock { ttl_ms, applied: now, believed_from, kept: None },
                        );
                    }
                }
                ClockEffect::Ended(session) => self.end(session),
                ClockEffect::Reset => self.reset(index, [], now),
            }
        }
    }

    fn open(&mut self, session: SessionId, clock: Clock) {
        *self.ttls.entry(clock.ttl_ms).or_default() += 1;
        self.look_at(session, clock.applied.plus(self.rules.long(clock.ttl_ms)));
        self.sessions.insert(session, clock);
    }

    fn end(&mut self, session: SessionId) {
        let Some(clock) = self.sessions.remove(&session) else { return };
        if let Some(count) = self.ttls.get_mut(&clock.ttl_ms) {
            *count -= 1;
            if *count == 0 {
                self.ttls.remove(&clock.ttl_ms);
            }
        }
        // A follower never pops: sessions that come and go must not pile up here.
        if self.looks.len() > 2 * self.sessions.len() + HEAP_SLACK {
            self.looks = self
                .sessions
                .iter()
                .map(|(id, clock)| {
                    let due = clock.applied.plus(self.rules.long(clock.ttl_ms));
                    Reverse((due.boottime_us, *id))
                })
                .collect();
        }
    }

    fn look_at(&mut self, session: SessionId, at: Reading) {
        self.looks.push(Reverse((at.boottime_us, session)));
    }

    /// A read index round that this node began at `sent` (read before the request left) was
    /// answered with `answer`. The leader asks itself, and needs the quorum round like the others.
    pub fn read_index_answered(&mut self, sent: Reading, answer: Revision) {
        while let Some(last) = self.rounds.back() {
            // Answers that overtook each other: dropping the one asked earlier only shortens belief.
            if last.sent.boottime_us > sent.boottime_us || last.sent.raw_us > sent.raw_us {
                return;
            }
            if last.answer < answer {
                break;
            }
            // Asked earlier and answered no lower: the new round serves better for every index.
            self.rounds.pop_back();
        }
        if self.rounds.len() == MAX_ROUNDS {
            self.rounds.pop_front();
        }
        self.rounds.push_back(Round { sent, answer });
    }

    /// The leader has answered the read index round that began at `sent` with these holds (K9). An earlier
    /// confirmation stays until it ends, because a new leader has no reports at first.
    pub fn holds_confirmed(&mut self, sent: Reading, holds: Vec<ConfirmedHold>) {
        self.holds.retain(|_, (_, until)| sent.is_before(*until));
        for ConfirmedHold { service, epoch, left_ms } in holds {
            let until = sent.plus(self.rules.short(left_ms));
            let known = self.holds.entry(service).or_insert((epoch, until));
            if known.0 != epoch || known.1.is_before(until) {
                *known = (epoch, until);
            }
        }
    }

    /// Whether this node may name the primary of `epoch` at `now` without believing in its lease (K9).
    pub fn believes_hold(&self, service: &ServiceName, epoch: Epoch, now: Reading) -> bool {
        self.holds.get(service).is_some_and(|(of, until)| *of == epoch && now.is_before(*until))
    }

    /// q of C3 for an entry at `index`.
    fn round_below(&self, index: Revision) -> Option<Reading> {
        let below = self.rounds.partition_point(|round| round.answer < index);
        below.checked_sub(1).map(|at| self.rounds[at].sent)
    }

    /// When the next read index round should be sent: a sixth of the smallest ttl after the latest
    /// one was; `None` when there are no sessions. A due time in the past means now.
    pub fn next_read_index_due(&self) -> Option<Reading> {
        let (ttl_ms, _) = self.ttls.first_key_value()?;
        let every = Micros((Micros::from_ms(*ttl_ms).0 / 6).max(1_000));
        Some(self.rounds.back().map_or(Reading::default(), |round| round.sent.plus(every)))
    }

    /// Whether this node may name `session` as a holder at `now` (C3).
    pub fn believed_live(&self, session: SessionId, now: Reading) -> bool {
        self.believed_for(session, now).is_some()
    }

    /// How much longer this node may name `session` if nothing more is heard: what a relay is told
    /// as the most it may believe. `None`: not at all.
    pub fn believed_for(&self, session: SessionId, now: Reading) -> Option<Micros> {
        let clock = self.sessions.get(&session)?;
        let passed = now.since(clock.believed_from?);
        let length = self.rules.short(clock.ttl_ms);
        (passed < length).then(|| length.saturating_sub(passed))
    }

    /// Whether `session` may be that of a standby which renews rarely (Q6). The leader ends the session of a
    /// silent one, so this is a hint for screens and requests. It must never name a holder.
    pub fn may_rest(&self, session: SessionId, now: Reading) -> bool {
        self.sessions.get(&session).is_some_and(|clock| {
            now.since(clock.applied) < RARE_INTERVAL.saturating_add(self.rules.long(clock.ttl_ms))
        })
    }

    /// Whether this node's C2 clock allows to propose the expiry of `session` at `now`.
    pub fn may_expire(&self, session: SessionId, now: Reading) -> bool {
        self.sessions
            .get(&session)
            .is_some_and(|clock| clock.passed(now) >= self.rules.long(clock.ttl_ms))
    }

    /// Q6: `session` does not expire within its ttl from `at`. Belief (C3) does not change.
    pub fn keep(&mut self, session: SessionId, at: Reading) {
        if let Some(clock) = self.sessions.get_mut(&session) {
            clock.kept = Some(clock.kept.map_or(at, |before| before.later(at)));
        }
    }

    /// Whether a session may be due by `end`. It reads only those whose look is planned by then.
    pub fn is_due_by(&mut self, end: Reading) -> bool {
        for _ in 0..MAX_LOOKS {
            let first = self.looks.peek().filter(|first| first.0.0 <= end.boottime_us);
            let Some(&Reverse((_, session))) = first else { return false };
            if self.may_expire(session, end) {
                return true;
            }
            self.looks.pop();
            if let Some(clock) = self.sessions.get(&session) {
                let left = self.rules.long(clock.ttl_ms).saturating_sub(clock.passed(end));
                self.look_at(session, end.plus(left));
            }
        }
        true
    }

    /// Whether a lease of `ttl_ms` that began with the newest renewal of `session` has run out by now,
    /// whatever the session's own ttl is (C2).
    pub fn has_waited(&self, session: SessionId, ttl_ms: u64, now: Reading) -> bool {
        self.sessions
            .get(&session)
            .is_some_and(|clock| since_shorter(now, clock.applied) >= self.rules.long(ttl_ms))
    }

    /// Whether a lease with a ttl of `ttl_ms` that this node knows nothing of has run out by now
    /// (C2). The count starts with the first call, and no holder renews such a lease after that. A
    /// reset or a restart starts the count anew.
    pub fn outlasts(&mut self, ttl_ms: u64, now: Reading) -> bool {
        let since = *self.waits_since.get_or_insert(now);
        since_shorter(now, since) >= self.rules.long(ttl_ms)
    }

    /// Whether [`NodeClock::outlasts`] was asked before.
    pub fn is_waiting(&self) -> bool {
        self.waits_since.is_some()
    }

    /// At most `limit` sessions whose expiry may be proposed at `now`. One that was named is named
    /// again after `REPORT_AGAIN` at the earliest, as long as it is there and not renewed.
    pub fn due(&mut self, now: Reading, limit: usize) -> Vec<SessionId> {
        let mut due = Vec::new();
        for _ in 0..MAX_LOOKS {
            if due.len() == limit {
                break;
            }
            let Some(Reverse((at, session))) = self.looks.peek().copied() else { break };
            if at > now.boottime_us {
                break;
            }
            self.looks.pop();
            let Some(clock) = self.sessions.get(&session).copied() else { continue };
            let passed = clock.passed(now);
            let length = self.rules.long(clock.ttl_ms);
            let again = if passed >= length {
                due.push(session);
                REPORT_AGAIN
            } else {
                // At least a millisecond, so that a frozen raw clock cannot make this loop spin.
                length.saturating_sub(passed).max(Micros(1_000))
            };
            self.look_at(session, now.plus(again));
        }
        due
    }

    /// Last entry these clocks have seen.
    pub fn at(&self) -> Revision {
        self.at
    }

    /// Sessions known to this node.
    pub fn session_count(&self) -> usize {
        self.sessions.len()
    }

    /// The smallest ttl of all sessions, in milliseconds.
    pub fn least_ttl_ms(&self) -> Option<u64> {
        self.ttls.first_key_value().map(|(ttl_ms, _)| *ttl_ms)
    }
}

#[cfg(test)]
#[path = "node_clock_tests.rs"]
mod tests;
