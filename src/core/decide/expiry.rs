//! C4 and C8: proposes the end of sessions that lapsed and of candidates that never took up what
//! they were granted; and, in a new life of the cluster, the first grants.
//!
//! It must never propose by hope: only in a term whose first entry this node has applied itself
//! (before that its state may be old), only by clocks that are of the state's own revision, and
//! not at all while a majority of the peers contradicts this node's clock (C9). `apply` then still
//! compares the renewal number that each proposal names (C4): a renewal committed first wins.
//!
//! The lease of a role is waited for as long as the longest ttl that its holder was ever promised under
//! this epoch (docs/adr/0010): a later session with a shorter one does not take back what its fencer
//! was told.
//!
//! A candidate that does not confirm its grant (C8) never acted, so no clock is needed to take it
//! back; the time it gets here is only manners. One that leads other elections on confirmed grants
//! is left to its ttl: `apply` would refuse, because it ends the whole session
//! ([`expire_grants`](crate::command::SessionCommand::ExpireGrants) says why).

use std::collections::BTreeMap;

use super::Decision;
use super::facts::InstanceFact;
use crate::agent::idle_polling::STANDBY_IDLE_INTERVAL;
use crate::command::{ClusterCommand, ExpiredSession, SessionCommand, StateCommand, UnusedGrant};
use crate::effect::{AppliedEntry, RowChange};
use crate::id::{ElectionName, Epoch, InstanceName, Revision, ServiceName, SessionId};
use crate::lease::NodeClock;
use crate::lease::skew::SkewVerdict;
use crate::limits::GRANT_TIMEOUT_MS;
use crate::mutant::{Mutant, leaves_out};
use crate::state::ReplicatedState;
use crate::state::session::SessionRow;
use crate::state::version::STANDBY_KEEPALIVE_LEVEL;
use crate::time::{ClockReading, Micros};

/// Sessions in one entry: with a few leases each this applies in a few milliseconds; the death of
/// 100,000 clients at once takes a hundred ticks.
pub const MAX_LAPSED_PER_ENTRY: usize = 1_000;
/// Grants in one entry, for the same reason.
pub const MAX_UNUSED_PER_ENTRY: usize = 1_000;
/// Unconfirmed grants watched at a time; the others come up when these are done.
const MAX_PENDING: usize = 20_000;
/// How often the watched grants are looked at: a fraction of the timeout.
const GRANT_CHECK_INTERVAL: Micros = Micros::from_ms(100);
/// Q8: so many sessions whose end proves nothing expire within [`SPARED_WINDOW`]. Each expiry costs a living
/// agent a session, a start and its rest, so a leader that hears a fleet late would hear it ever later.
const MAX_NONCRITICAL_EXPIRIES: usize = 30;
const EXPIRY_LIMIT_WINDOW: Micros = Micros::from_ms(3_000);
/// Names in one line of the report.
const MAX_LISTED_NAMES: usize = 5;

/// The time for which [`may_rest`] looks ahead.
pub const IDLE_HORIZON_MS: u64 = 500;
const _: () =
    assert!(IDLE_HORIZON_MS <= GRANT_TIMEOUT_MS, "a new grant must not time out during a rest");

/// Whether nothing can become due within [`REST_MS`], unless a session with a shorter ttl is opened.
pub fn can_idle(view: &ExpiryView<'_>, clock: &NodeClock) -> bool {
    refresh_and_can_idle(view, &mut clock.clone())
}

/// The same without a copy of the clocks, whose queue it brings up to date.
pub fn refresh_and_can_idle(view: &ExpiryView<'_>, clock: &mut NodeClock) -> bool {
    view.skew == SkewVerdict::Agrees
        && view.state.grant_delay_ms() == 0
        && view.state.unconfirmed_elections().is_empty()
        && !clock.may_have_expiry_by(view.now.plus(Micros::from_ms(IDLE_HORIZON_MS)))
}

/// Q6: the report of a resting standby keeps its session as a renewal would.
pub fn keep_alive_on_report(
    state: &ReplicatedState,
    clock: &mut NodeClock,
    of: (&ServiceName, &InstanceName),
    fact: &InstanceFact,
) {
    if fact.observation.idle_interval_ms == STANDBY_IDLE_INTERVAL.as_ms()
        && let Some(row) = state.roles().get(of.0).and_then(|role| role.instances.get(of.1))
    {
        keep_session_alive(state, clock, row.session, fact.received_at);
    }
}

/// Only renewals keep a session that may act on a grant.
fn keep_session_alive(
    state: &ReplicatedState,
    clock: &mut NodeClock,
    session: SessionId,
    at: ClockReading,
) {
    if state.sessions().get(&session).is_some_and(|row| row.known_grant == Revision(0))
        || leaves_out(Mutant::ReportExtendsNoRight)
    {
        clock.record_keepalive(session, at);
    }
}

/// What the leader sees at one tick.
#[derive(Clone, Copy, Debug)]
pub struct ExpiryView<'a> {
    /// The state, locked for reading together with the clocks.
    pub state: &'a ReplicatedState,
    /// The term in which this node leads *and whose first entry it has applied*; `None` otherwise.
    pub term: Option<u64>,
    /// What C9 says of this node's clock.
    pub skew: SkewVerdict,
    /// This node's clock.
    pub now: ClockReading,
}

/// The leader's memory between ticks.
#[derive(Clone, Debug, Default)]
pub struct ExpiryDecider {
    term: Option<u64>,
    abstaining: bool,
    /// Grants not seen confirmed yet, and when this leader saw them first: a hint that no safety
    /// rests on. One entry can grant several elections, so the name is part of the key.
    pending: BTreeMap<(Epoch, ElectionName), ClockReading>,
    last_grant_check: Option<ClockReading>,
    /// The beginning of the window of Q8, and its count.
    noncritical_expiries: (ClockReading, usize),
}

impl ExpiryDecider {
    /// A leader's memory with nothing in it.
    pub fn new() -> Self {
        Self::default()
    }

    /// An entry was applied. May be called on every node; only a leader keeps what it says.
    pub fn observe(&mut self, applied: &AppliedEntry, now: ClockReading) {
        if self.term.is_none() {
            return;
        }
        for change in &applied.changes {
            let RowChange::Election(name, Some(row)) = change else { continue };
            let Some(holder) = &row.holder else { continue };
            if holder.epoch.revision == applied.revision {
                self.track_grant(holder.epoch, name, now);
            }
        }
    }

    fn track_grant(&mut self, epoch: Epoch, name: &ElectionName, since: ClockReading) {
        if self.pending.len() < MAX_PENDING {
            self.pending.entry((epoch, name.clone())).or_insert(since);
        }
    }

    /// What to propose now. Cheap when nothing is due; to be called once per tick.
    pub fn decide(&mut self, view: &ExpiryView<'_>, clock: &mut NodeClock) -> Decision {
        let mut decision = Decision::default();
        let Some(term) = view.term else {
            if self.term.take().is_some() {
                self.pending.clear();
                decision.explain(
                    false,
                    "this coordinator is no longer the leader; suspending lease expiry".into(),
                );
            }
            return decision;
        };
        if self.term != Some(term) {
            self.term = Some(term);
            self.pending.clear();
            self.last_grant_check = None;
            // Q6: the reports that have kept these sessions went to another leader.
            let roles = view.state.roles().values().filter(|_| {
                view.state.feature_level() >= STANDBY_KEEPALIVE_LEVEL
                    && !leaves_out(Mutant::NewTermKeepsSessions)
            });
            for row in roles.flat_map(|role| role.instances.values()) {
                keep_session_alive(view.state, clock, row.session, view.now);
            }
            let (sessions, grants) =
                (clock.session_count(), view.state.unconfirmed_elections().len());
            decision.explain(
                false,
                format!(
                    "this coordinator is the leader in term {term}; watching {sessions} sessions \
                     and {grants} unconfirmed lease grants"
                ),
            );
        }
        if self.must_abstain(view, clock, &mut decision) {
            return decision;
        }
        if clock.applied_revision() != view.state.revision() {
            let (clocks, state) = (clock.applied_revision(), view.state.revision());
            decision.explain(
                false,
                format!(
                    "the lease timers are at revision {clocks}, but the cluster's state is at \
                     revision {state}, so they may be out of date; suspending lease expiry until \
                     they match"
                ),
            );
            return decision;
        }
        resume_grants_when_safe(view, clock, &mut decision);
        expire_overdue_sessions(view, clock, &mut self.noncritical_expiries, &mut decision);
        if self.last_grant_check.is_none_or(|at| view.now.since(at) >= GRANT_CHECK_INTERVAL) {
            self.last_grant_check = Some(view.now);
            self.revoke_unconfirmed_grants(view, &mut decision);
        }
        decision
    }

    /// C9.
    fn must_abstain(
        &mut self,
        view: &ExpiryView<'_>,
        clock: &mut NodeClock,
        decision: &mut Decision,
    ) -> bool {
        if let SkewVerdict::Differs { disagreeing, peers } = view.skew {
            if !self.abstaining {
                let text = format!(
                    "this coordinator's clock disagrees with {disagreeing} of {peers} other \
                     coordinators; suspending lease expiry"
                );
                decision.explain(false, text);
            }
            self.abstaining = true;
            return true;
        }
        if std::mem::take(&mut self.abstaining) {
            // What was counted with the clock that differed proves nothing.
            clock.restart_timers(view.now);
            decision.explain(
                false,
                "this coordinator's clock agrees with the others again; restarting the lease \
                 timers"
                    .into(),
            );
        }
        false
    }

    /// C8.
    fn revoke_unconfirmed_grants(&mut self, view: &ExpiryView<'_>, decision: &mut Decision) {
        let state = view.state;
        if self.pending.len() < state.unconfirmed_elections().len() {
            for name in state.unconfirmed_elections() {
                let holder = state.elections().get(name).and_then(|row| row.holder.as_ref());
                if let Some(holder) = holder {
                    self.track_grant(holder.epoch, name, view.now);
                }
            }
        }
        let mut unused = Vec::new();
        self.pending.retain(|(epoch, name), since| {
            let Some(session) = unconfirmed_holder(state, name, *epoch) else { return false };
            if unused.len() == MAX_UNUSED_PER_ENTRY
                || view.now.since(*since) < confirmation_timeout(&state.sessions()[&session])
            {
                return true;
            }
            // The proposal may be lost, the other leases may be resigned: looked at again later.
            *since = view.now;
            if holds_confirmed_lease(state, session) {
                decision.explain(
                    false,
                    format!(
                        "session {session} has not confirmed its lease of {name} (epoch {epoch}), \
                         but holds other, confirmed leases; waiting for the session's TTL to \
                         expire instead of revoking this lease"
                    ),
                );
            } else {
                unused.push(UnusedGrant { election: name.clone(), epoch: *epoch });
            }
            true
        });
        if !unused.is_empty() {
            let names = abbreviated_list(
                unused.iter().map(|one| format!("{} {}", one.election, one.epoch)),
            );
            decision.explain(
                true,
                format!("lease grants were not confirmed in time; revoking them: {names}"),
            );
            decision.commands.push(StateCommand::Session(SessionCommand::ExpireGrants { unused }));
        }
    }
}

/// After a restore or a recovery: proposes that elections are granted again once no holder of the
/// life before can believe in its lease (S5). What it was told last it was told before the new
/// life began, and so before this leader's first look.
fn resume_grants_when_safe(view: &ExpiryView<'_>, clock: &mut NodeClock, decision: &mut Decision) {
    let (held_ms, incarnation) = (view.state.grant_delay_ms(), view.state.incarnation());
    if held_ms == 0 {
        return;
    }
    if !clock.has_started_restore_wait() {
        let text = format!(
            "leases of up to {held_ms} ms from before the cluster's restore or recovery (which \
             began cluster generation {incarnation}) may still be valid; granting no leases until \
             they expire"
        );
        decision.explain(false, text);
    }
    if clock.poll_unknown_lease_expiry(held_ms, view.now) {
        decision.explain(
            true,
            format!(
                "all leases from before the cluster's restore or recovery (which began cluster \
                 generation {incarnation}) have expired; granting leases again"
            ),
        );
        decision.commands.push(StateCommand::Cluster(ClusterCommand::OpenGrants { incarnation }));
    }
}

/// Whether this is the session of an agent, and no role change can come to wait for its end.
fn is_expiry_noncritical(state: &ReplicatedState, session: SessionId) -> bool {
    let of = state.sessions().get(&session).and_then(|row| row.owner.instance());
    let rows = of.and_then(|(name, _)| state.services().get(&name).zip(state.roles().get(&name)));
    rows.is_some_and(|(service, role)| {
        role.lease.as_ref().is_none_or(|it| it.session != session)
            || !role.may_rely_on_expiry(&service.spec)
    }) && state.elections_of(session).is_empty()
}

/// C4.
fn expire_overdue_sessions(
    view: &ExpiryView<'_>,
    clock: &mut NodeClock,
    (since, count): &mut (ClockReading, usize),
    decision: &mut Decision,
) {
    let sessions = view.state.sessions();
    if view.now.since(*since) >= EXPIRY_LIMIT_WINDOW {
        (*since, *count) = (view.now, 0);
    }
    let mut due = clock.take_expired_sessions(view.now, MAX_LAPSED_PER_ENTRY);
    let is_spared = |session: &mut SessionId| {
        let counts =
            is_expiry_noncritical(view.state, *session) || leaves_out(Mutant::ProofsExpireAtOnce);
        *count += usize::from(counts);
        counts && *count > MAX_NONCRITICAL_EXPIRIES && !leaves_out(Mutant::ExpiriesLimited)
    };
    due.extract_if(.., is_spared).for_each(|session| clock.record_keepalive(session, view.now));
    let name_renewal =
        |session| Some(ExpiredSession { session, seen: sessions.get(&session)?.renewed });
    let outlasted = |session: &SessionId| {
        let longest = view.state.longest_ttl_of_lease(*session);
        let early = leaves_out(Mutant::LaterClock);
        let longest = longest.map(|ttl_ms| if early { ttl_ms * 3 / 4 } else { ttl_ms });
        longest.is_none_or(|ttl_ms| clock.has_ttl_elapsed(*session, ttl_ms, view.now))
    };
    let lapsed: Vec<_> = due.into_iter().filter(outlasted).filter_map(name_renewal).collect();
    if !lapsed.is_empty() {
        let names = abbreviated_list(
            lapsed.iter().map(|one| format!("{} after renewal {}", one.session, one.seen)),
        );
        decision
            .explain(true, format!("sessions were not renewed in time; expiring them: {names}"));
        decision.commands.push(StateCommand::Session(SessionCommand::Expire { lapsed }));
    }
}

/// The session that holds `name` under `epoch` and has not confirmed it.
fn unconfirmed_holder(
    state: &ReplicatedState,
    name: &ElectionName,
    epoch: Epoch,
) -> Option<SessionId> {
    let holder = state.elections().get(name)?.holder.as_ref()?;
    let known_grant = state.sessions().get(&holder.session)?.known_grant;
    (holder.epoch == epoch && known_grant < epoch.revision).then_some(holder.session)
}

/// Whether `session` may be acting somewhere: it leads on a grant that it confirmed.
fn holds_confirmed_lease(state: &ReplicatedState, session: SessionId) -> bool {
    let Some(row) = state.sessions().get(&session) else { return false };
    state.elections_of(session).iter().any(|name| {
        let holder = state.elections().get(name).and_then(|row| row.holder.as_ref());
        holder.is_some_and(|holder| {
            holder.session == session && holder.epoch.revision <= row.known_grant
        })
    })
}

/// How long a candidate may take to confirm: the grant timeout, but time for a client that renews
/// seldom to hear of the grant with one renewal and to confirm it with the next.
fn confirmation_timeout(session: &SessionRow) -> Micros {
    Micros::from_ms(GRANT_TIMEOUT_MS.max(session.renew_interval_ms.saturating_mul(3)))
}

fn abbreviated_list(items: impl ExactSizeIterator<Item = String>) -> String {
    let count = items.len();
    let mut text = items.take(MAX_LISTED_NAMES).collect::<Vec<_>>().join(", ");
    if count > MAX_LISTED_NAMES {
        text.push_str(&format!(" and {} more", count - MAX_LISTED_NAMES));
    }
    text
}

#[cfg(test)]
#[path = "expiry_tests.rs"]
mod tests;
