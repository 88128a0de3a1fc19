//! The two timers that every coordinator keeps for every session.
//!
//! - The *expiry timer* implements the late coordinator expiry rule (C2). Until it runs out, this
//!   coordinator must not propose to expire the session's leases. It starts when this coordinator
//!   applies the newest renewal, so a change of Raft leader neither shortens nor extends a lease.
//! - The *liveness timer* implements the bounded staleness rule (C3). Until it runs out, this
//!   coordinator may advertise the session as a lease holder. It starts at the send time of a Raft
//!   read index request that returned an index below the renewal's. The renewal was not yet
//!   committed at that time, so every coordinator's expiry timer started later.
//!
//! A coordinator therefore stops advertising a holder before any coordinator can expire its lease.
//! This is also true of a coordinator that replays a backlog and applies old renewals late. Its
//! expiry timers only wait longer. It has no recent read index result below those renewals, so it
//! advertises no holder.
//!
//! A renewal costs one map lookup. Each session takes about 100 bytes, including one heap entry
//! that moves about once per TTL. Ticks do not scan all sessions.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};

use super::holder::IDLE_STANDBY_RENEW_INTERVAL;
use super::{ClockMargins, min_elapsed};
use crate::effect::LeaseClockEvent;
use crate::id::{Epoch, Revision, ServiceName, SessionId};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::time::{ClockReading, Micros};

/// Number of read index results that are remembered. A coordinator that lags further behind
/// advertises no lease holder until it has caught up, as the bounded staleness rule (C3) requires.
const MAX_READ_INDEX_ROUNDS: usize = 64;
/// Maximum number of sessions checked in one call of [`CoordinatorLeaseTimers::take_expired_sessions`]. This
/// bounds the work of one tick after a change of Raft leader, when every heap entry is out of date.
/// Later ticks check the rest.
const MAX_EXPIRY_CHECKS: usize = 20_000;
/// Delay before an expired session that still exists is returned for expiry again, because the
/// first proposal may have been lost.
const EXPIRY_RETRY_INTERVAL: Micros = Micros::from_ms(500);
/// The heap of expiry checks is rebuilt when its size exceeds twice the number of sessions by more
/// than this many entries.
const HEAP_SLACK: usize = 1_024;

#[derive(Clone, Copy, Debug)]
struct SessionTimers {
    ttl_ms: u64,
    /// When this coordinator applied the session's newest renewal, or when it reset its timers, as
    /// at startup.
    applied_at: ClockReading,
    /// A time at which the newest renewal was not yet committed. The session may be advertised as a
    /// lease holder for just under one TTL from then. `None` if no such time is known.
    live_from: Option<ClockReading>,
    /// Time of the newest status report that keeps an idle standby's session alive, under the
    /// standby session keepalive rule (Q6). It can only delay an expiry.
    last_keepalive_at: Option<ClockReading>,
}

impl SessionTimers {
    /// Returns the time since the last renewal or keepalive report, whichever is more recent.
    fn time_since_activity(&self, now: ClockReading) -> Micros {
        let renewed = min_elapsed(now, self.applied_at);
        self.last_keepalive_at.map_or(renewed, |kept| renewed.min(min_elapsed(now, kept)))
    }
}

/// One completed Raft read index request: when it was sent, and the commit index that it returned.
#[derive(Clone, Copy, Debug)]
struct ReadIndexRound {
    sent_at: ClockReading,
    read_index: Revision,
}

/// The Raft leader's confirmation that a primary is running in failsafe mode without a lease, and
/// is not being fenced. Coordinators then keep routing writes to it, under the failsafe write route
/// rule (K9).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailsafeConfirmation {
    pub service: ServiceName,
    /// The epoch of the service's primary.
    pub epoch: Epoch,
    /// How long the confirmation is valid, in milliseconds: the TTL, minus the time since the
    /// standbys last confirmed the primary.
    pub remaining_ms: u64,
}

/// One coordinator's timers for all sessions. They decide when it may expire a lease, and how long
/// it may advertise a lease holder.
#[derive(Clone, Debug)]
pub struct CoordinatorLeaseTimers {
    margins: ClockMargins,
    /// Revision of the last Raft log entry that these timers have processed. An expiry proposal
    /// takes its renewal number from the state machine, so the timers and the state must be read at
    /// the same revision. Otherwise an old timer could expire a session that has just been renewed.
    applied_revision: Revision,
    sessions: BTreeMap<SessionId, SessionTimers>,
    /// Number of sessions for each TTL in milliseconds. The smallest TTL determines how often read
    /// index requests are sent.
    session_count_by_ttl: BTreeMap<u64, usize>,
    /// Recent read index results, in ascending order of both send time and index.
    rounds: VecDeque<ReadIndexRound>,
    /// For each session, the `CLOCK_BOOTTIME` value at which to check it for expiry. That time is
    /// never later than the actual expiry. Entries of ended sessions stay until they reach the top
    /// of the heap.
    expiry_checks: BinaryHeap<Reverse<(u64, SessionId)>>,
    /// When this coordinator began to wait for leases from before a cluster restore or recovery to
    /// expire. See [`CoordinatorLeaseTimers::poll_unknown_lease_expiry`].
    restore_wait_started_at: Option<ClockReading>,
    /// For each service whose primary is confirmed to be in failsafe mode: the primary's epoch, and
    /// until when writes may be routed to it.
    failsafe_routes: BTreeMap<ServiceName, (Epoch, ClockReading)>,
}

impl CoordinatorLeaseTimers {
    /// Creates the timers of a coordinator that has no sessions yet.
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

    /// Resets all timers after the state machine was replaced by one at revision `at`, at startup
    /// or from a snapshot.
    ///
    /// `sessions` lists each session's id and TTL in milliseconds. The times of their last renewals
    /// are unknown, so every session gets a full TTL from `now`, and none is advertised as a lease
    /// holder until it renews.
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

    /// Restarts all timers from `now`, as if the coordinator had restarted. This is used when the
    /// clock skew rule (C9) shows that the time measured so far cannot be trusted.
    pub fn restart_timers(&mut self, now: ClockReading) {
        let sessions: Vec<_> =
            self.sessions.iter().map(|(id, timers)| (*id, timers.ttl_ms)).collect();
        self.reset(self.applied_revision, sessions, now);
        self.rounds.clear();
    }

    /// Updates the timers for the Raft log entry at `index`, which was applied at `now`.
    ///
    /// Call this for every entry, while still holding the lock under which the entry was applied to
    /// the state machine. `ttl_ms_of` looks up a session's TTL in the state after the entry, and is
    /// called only for new sessions.
    pub fn apply(
        &mut self,
        index: Revision,
        effects: &[LeaseClockEvent],
        now: ClockReading,
        mut ttl_ms_of: impl FnMut(SessionId) -> Option<u64>,
    ) {
        self.applied_revision = index;
        let mut live_from = None;
        let mut is_resolved = false;
        for effect in effects {
            match *effect {
                LeaseClockEvent::Renewed(session) => {
                    if !is_resolved {
                        live_from = match is_rule_disabled(Mutant::BelievedFromRound) {
                            true => Some(now),
                            false => self.last_uncommitted_at(index),
                        };
                        is_resolved = true;
                    }
                    if let Some(timers) = self.sessions.get_mut(&session) {
                        timers.applied_at = now;
                        timers.live_from = live_from;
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
                LeaseClockEvent::Ended(session) => self.remove_session(session),
                LeaseClockEvent::Reset => self.reset(index, [], now),
            }
        }
    }

    fn add_session(&mut self, session: SessionId, timers: SessionTimers) {
        *self.session_count_by_ttl.entry(timers.ttl_ms).or_default() += 1;
        self.schedule_expiry_check(
            session,
            timers.applied_at.plus(self.margins.extended_ttl(timers.ttl_ms)),
        );
        self.sessions.insert(session, timers);
    }

    fn remove_session(&mut self, session: SessionId) {
        let Some(timers) = self.sessions.remove(&session) else { return };
        if let Some(count) = self.session_count_by_ttl.get_mut(&timers.ttl_ms) {
            *count -= 1;
            if *count == 0 {
                self.session_count_by_ttl.remove(&timers.ttl_ms);
            }
        }
        // A Raft follower never pops the heap, so rebuild it before the entries of ended sessions
        // pile up.
        if self.expiry_checks.len() > 2 * self.sessions.len() + HEAP_SLACK {
            self.expiry_checks = self
                .sessions
                .iter()
                .map(|(id, timers)| {
                    let due = timers.applied_at.plus(self.margins.extended_ttl(timers.ttl_ms));
                    Reverse((due.boottime_us, *id))
                })
                .collect();
        }
    }

    fn schedule_expiry_check(&mut self, session: SessionId, at: ClockReading) {
        self.expiry_checks.push(Reverse((at.boottime_us, session)));
    }

    /// Records that a read index request returned the commit index `read_index`. `sent_at` must
    /// have been read before the request left. The Raft leader must also confirm its own index with
    /// a quorum, like any other coordinator.
    pub fn record_read_index(&mut self, sent_at: ClockReading, read_index: Revision) {
        while let Some(last) = self.rounds.back() {
            // The responses arrived out of order. Dropping the older request is safe, because that
            // can only shorten the time for which a holder is advertised.
            if last.sent_at.boottime_us > sent_at.boottime_us
                || last.sent_at.raw_us > sent_at.raw_us
            {
                return;
            }
            if last.read_index < read_index {
                break;
            }
            // The stored request was sent earlier and returned an index at least as high, so the
            // new one is better for every log entry.
            self.rounds.pop_back();
        }
        if self.rounds.len() == MAX_READ_INDEX_ROUNDS {
            self.rounds.pop_front();
        }
        self.rounds.push_back(ReadIndexRound { sent_at, read_index });
    }

    /// Records the primaries in failsafe mode that the Raft leader confirmed in its response to the
    /// read index request sent at `sent`. See the failsafe write route rule (K9).
    ///
    /// An earlier confirmation is kept until it expires, even if this response omits it, because a
    /// new leader has no agent reports at first.
    pub fn record_failsafe_confirmations(
        &mut self,
        sent: ClockReading,
        confirmations: Vec<FailsafeConfirmation>,
    ) {
        self.failsafe_routes.retain(|_, (_, until)| sent.is_before(*until));
        for FailsafeConfirmation { service, epoch, remaining_ms } in confirmations {
            let until = sent.plus(self.margins.shortened_ttl(remaining_ms));
            let (known_epoch, known_until) =
                self.failsafe_routes.entry(service).or_insert((epoch, until));
            if *known_epoch != epoch || known_until.is_before(until) {
                *known_epoch = epoch;
                *known_until = until;
            }
        }
    }

    /// Returns true if the Raft leader has recently confirmed that the primary of `epoch` is in
    /// failsafe mode. This coordinator may then advertise that primary without a live lease, under
    /// the failsafe write route rule (K9).
    pub fn is_failsafe_confirmed(
        &self,
        service: &ServiceName,
        epoch: Epoch,
        now: ClockReading,
    ) -> bool {
        self.failsafe_routes.get(service).is_some_and(|(confirmed_epoch, until)| {
            *confirmed_epoch == epoch && now.is_before(*until)
        })
    }

    /// Returns the latest time at which the entry at `index` is known to have been uncommitted: the
    /// send time of the newest read index request that returned a lower index.
    fn last_uncommitted_at(&self, index: Revision) -> Option<ClockReading> {
        let below = self.rounds.partition_point(|round| round.read_index < index);
        below.checked_sub(1).map(|at| self.rounds[at].sent_at)
    }

    /// Returns when to send the next read index request: a sixth of the smallest TTL after the
    /// previous one. A time in the past means immediately. `None` if there are no sessions.
    pub fn next_read_index_due(&self) -> Option<ClockReading> {
        let (ttl_ms, _) = self.session_count_by_ttl.first_key_value()?;
        let interval = Micros((Micros::from_ms(*ttl_ms).0 / 6).max(1_000));
        Some(
            self.rounds
                .back()
                .map_or(ClockReading::default(), |round| round.sent_at.plus(interval)),
        )
    }

    /// Returns true if this coordinator may advertise `session` as a lease holder at `now`, under
    /// the bounded staleness rule (C3).
    pub fn may_advertise_holder(&self, session: SessionId, now: ClockReading) -> bool {
        self.remaining_live_time(session, now).is_some()
    }

    /// Returns how much longer this coordinator may advertise `session` as a lease holder without a
    /// further renewal, or `None` if it may not now. Anything that passes this information on must
    /// not rely on it for longer.
    pub fn remaining_live_time(&self, session: SessionId, now: ClockReading) -> Option<Micros> {
        let timers = self.sessions.get(&session)?;
        let passed = now.since(timers.live_from?);
        let ttl = self.margins.shortened_ttl(timers.ttl_ms);
        (passed < ttl).then(|| ttl.saturating_sub(passed))
    }

    /// Returns true if `session` was renewed recently enough to belong to an idle standby, which
    /// renews rarely under the standby session keepalive rule (Q6).
    ///
    /// This is only a hint for status output and requests, based on the fact that the Raft leader
    /// ends the session of a silent standby. It must never be used to advertise a lease holder.
    pub fn may_be_idle_standby(&self, session: SessionId, now: ClockReading) -> bool {
        self.sessions.get(&session).is_some_and(|timers| {
            now.since(timers.applied_at)
                < IDLE_STANDBY_RENEW_INTERVAL
                    .saturating_add(self.margins.extended_ttl(timers.ttl_ms))
        })
    }

    /// Returns true if this coordinator has waited long enough to propose the expiry of `session`,
    /// under the late coordinator expiry rule (C2).
    pub fn may_expire(&self, session: SessionId, now: ClockReading) -> bool {
        self.sessions.get(&session).is_some_and(|timers| {
            timers.time_since_activity(now) >= self.margins.extended_ttl(timers.ttl_ms)
        })
    }

    /// Postpones the expiry of `session` to at least one TTL after `at`, under the standby session
    /// keepalive rule (Q6). This does not extend the time for which the session may be advertised
    /// as a lease holder.
    pub fn record_keepalive(&mut self, session: SessionId, at: ClockReading) {
        if let Some(timers) = self.sessions.get_mut(&session) {
            timers.last_keepalive_at =
                Some(timers.last_keepalive_at.map_or(at, |before| before.later(at)));
        }
    }

    /// Returns true if some session may have expired by `end`. Only sessions whose expiry check is
    /// scheduled by then are examined, and the result is also true if there are too many of those.
    pub fn may_any_session_expire_by(&mut self, end: ClockReading) -> bool {
        for _ in 0..MAX_EXPIRY_CHECKS {
            let Some(&Reverse((check_at_us, session))) = self.expiry_checks.peek() else {
                return false;
            };
            if check_at_us > end.boottime_us {
                return false;
            }
            if self.may_expire(session, end) {
                return true;
            }
            self.expiry_checks.pop();
            if let Some(timers) = self.sessions.get(&session) {
                let left = self
                    .margins
                    .extended_ttl(timers.ttl_ms)
                    .saturating_sub(timers.time_since_activity(end));
                self.schedule_expiry_check(session, end.plus(left));
            }
        }
        true
    }

    /// Returns true if a lease of `ttl_ms`, counted from the newest renewal of `session`, has
    /// expired under the late coordinator expiry rule (C2). The session's own TTL is ignored.
    pub fn has_ttl_elapsed(&self, session: SessionId, ttl_ms: u64, now: ClockReading) -> bool {
        self.sessions.get(&session).is_some_and(|timers| {
            min_elapsed(now, timers.applied_at) >= self.margins.extended_ttl(ttl_ms)
        })
    }

    /// Returns true once a lease of `ttl_ms` that is unknown to this coordinator, such as one from
    /// before a restore, must have expired. See the late coordinator expiry rule (C2).
    ///
    /// The wait starts at the first call, after which no holder can renew such a lease. Resetting
    /// or restarting the timers starts the wait again.
    pub fn poll_unknown_lease_expiry(&mut self, ttl_ms: u64, now: ClockReading) -> bool {
        let since = *self.restore_wait_started_at.get_or_insert(now);
        min_elapsed(now, since) >= self.margins.extended_ttl(ttl_ms)
    }

    /// Returns true if the wait for leases from before a restore has begun, that is, if
    /// [`CoordinatorLeaseTimers::poll_unknown_lease_expiry`] has been called since the last reset.
    pub fn has_started_restore_wait(&self) -> bool {
        self.restore_wait_started_at.is_some()
    }

    /// Returns up to `limit` sessions whose expiry this coordinator may propose at `now`. A session
    /// that is neither renewed nor ended is returned again, but not before `EXPIRY_RETRY_INTERVAL`
    /// has passed.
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
            let Some(timers) = self.sessions.get(&session).copied() else { continue };
            let passed = timers.time_since_activity(now);
            let ttl = self.margins.extended_ttl(timers.ttl_ms);
            let next_check_in = if passed >= ttl {
                due.push(session);
                EXPIRY_RETRY_INTERVAL
            } else {
                // Wait at least a millisecond, so that this loop cannot spin if the raw monotonic
                // clock has stopped.
                ttl.saturating_sub(passed).max(Micros(1_000))
            };
            self.schedule_expiry_check(session, now.plus(next_check_in));
        }
        due
    }

    /// Returns the revision of the last Raft log entry that these timers have processed.
    pub fn applied_revision(&self) -> Revision {
        self.applied_revision
    }

    pub fn session_count(&self) -> usize {
        self.sessions.len()
    }

    /// Returns the smallest TTL of all sessions in milliseconds, or `None` if there are no
    /// sessions.
    pub fn min_ttl_ms(&self) -> Option<u64> {
        self.session_count_by_ttl.first_key_value().map(|(ttl_ms, _)| *ttl_ms)
    }
}

#[cfg(test)]
#[path = "node_clock_tests.rs"]
mod tests;
