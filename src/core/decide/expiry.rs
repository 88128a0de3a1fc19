//! Proposes the expiry of sessions that were not renewed in time, and the revocation of lease
//! grants that were never confirmed. After a restore of the coordinators, it also proposes when
//! leases may be granted again.
//!
//! An expiry is proposed only if all of these hold:
//!
//! - This coordinator has applied the first entry of its term as Raft leader. Before that, its
//!   state may be stale.
//! - The lease timers are at the same revision as the state.
//! - No majority of the other coordinators disagrees with this coordinator's clock (the clock skew
//!   rule, C9).
//!
//! Each proposal specifies the last renewal seen, so a renewal that commits first wins (the logged
//! lease expiry rule, C4). A primary's lease expires only after the longest TTL that it had in this
//! epoch (docs/adr/0010), because a later session with a shorter TTL does not shorten the fencer's
//! deadline.
//!
//! Under the grant confirmation rule (C8), a candidate that has not confirmed its grant has never
//! acted, so revoking the grant is safe at any time. If the session also holds confirmed leases, it
//! is left to expire by its TTL. `apply` would refuse the revocation, which ends the whole session;
//! see [`expire_grants`](crate::command::SessionCommand::ExpireGrants).

use std::collections::BTreeMap;

use super::LeaderDecision;
use super::facts::InstanceReportState;
use crate::agent::idle_polling::STANDBY_IDLE_INTERVAL;
use crate::command::{
    ClusterCommand, ExpiredSession, SessionCommand, StateCommand, UnconfirmedLeaseGrant,
};
use crate::effect::{AppliedEntry, RowChange};
use crate::id::{ElectionName, Epoch, InstanceName, Revision, ServiceName, SessionId};
use crate::lease::CoordinatorLeaseTimers;
use crate::lease::skew::SkewVerdict;
use crate::limits::GRANT_TIMEOUT_MS;
use crate::mutant::{Mutant, is_rule_disabled};
use crate::state::ReplicatedState;
use crate::state::session::SessionRow;
use crate::state::version::STANDBY_KEEPALIVE_LEVEL;
use crate::time::{ClockReading, Micros};

/// Maximum number of sessions that one log entry expires. With a few leases each, the entry applies
/// in a few milliseconds, and expiring 100,000 clients takes a hundred ticks.
pub const MAX_EXPIRED_SESSIONS_PER_ENTRY: usize = 1_000;
/// Maximum number of unconfirmed grants that one log entry revokes, so that the entry applies
/// quickly.
pub const MAX_REVOKED_GRANTS_PER_ENTRY: usize = 1_000;
/// Maximum number of unconfirmed grants tracked at a time. Further grants are tracked once these
/// are resolved.
const MAX_PENDING: usize = 20_000;
/// Interval between checks of the unconfirmed grants. It is a fraction of the grant timeout.
const GRANT_CHECK_INTERVAL: Micros = Micros::from_ms(100);
/// Maximum number of agent sessions that expire per [`EXPIRY_LIMIT_WINDOW`], among those whose
/// expiry is not needed as a fencing proof; see the coordinator overload protection rule (Q8). Each
/// expiry makes a live agent open a new session, register again and leave idle polling, which would
/// slow an overloaded Raft leader further.
const MAX_NONCRITICAL_EXPIRIES: usize = 30;
const EXPIRY_LIMIT_WINDOW: Micros = Micros::from_ms(3_000);
/// Maximum number of names listed in one line of the report.
const MAX_LISTED_NAMES: usize = 5;

/// How far [`is_no_expiry_due_soon`] looks ahead for a possible expiry, in milliseconds.
pub const IDLE_HORIZON_MS: u64 = 500;
const _: () =
    assert!(IDLE_HORIZON_MS <= GRANT_TIMEOUT_MS, "a new grant must not time out during a rest");

/// True if nothing can expire within [`IDLE_HORIZON_MS`], unless a session with a shorter TTL is
/// opened.
pub fn is_no_expiry_due_soon(view: &LeaseExpiryInputs<'_>, clock: &CoordinatorLeaseTimers) -> bool {
    refresh_and_check_no_expiry_due(view, &mut clock.clone())
}

/// Like `is_no_expiry_due_soon`, but updates the timer queue of `clock` in place instead of copying
/// it.
pub fn refresh_and_check_no_expiry_due(
    view: &LeaseExpiryInputs<'_>,
    clock: &mut CoordinatorLeaseTimers,
) -> bool {
    view.skew == SkewVerdict::Agrees
        && view.state.lease_grant_delay_ms() == 0
        && view.state.unconfirmed_elections().is_empty()
        && !clock.may_any_session_expire_by(view.now.plus(Micros::from_ms(IDLE_HORIZON_MS)))
}

/// Treats the report of an idle standby as a renewal of its session; see the standby session
/// keepalive rule (Q6).
pub fn renew_session_on_report(
    state: &ReplicatedState,
    clock: &mut CoordinatorLeaseTimers,
    of: (&ServiceName, &InstanceName),
    fact: &InstanceReportState,
) {
    if fact.observation.idle_interval_ms == STANDBY_IDLE_INTERVAL.as_ms()
        && let Some(row) = state.roles().get(of.0).and_then(|role| role.instances.get(of.1))
    {
        keep_session_alive(state, clock, row.session, fact.received_at);
    }
}

/// Restarts the expiry timer of a session that has never confirmed a grant. A session that may act
/// on a grant is kept alive only by real renewals.
fn keep_session_alive(
    state: &ReplicatedState,
    clock: &mut CoordinatorLeaseTimers,
    session: SessionId,
    at: ClockReading,
) {
    if state.sessions().get(&session).is_some_and(|row| row.known_grant == Revision(0))
        || is_rule_disabled(Mutant::ReportExtendsNoRight)
    {
        clock.record_keepalive(session, at);
    }
}

/// The inputs of the lease expiry decision at one tick.
#[derive(Clone, Copy, Debug)]
pub struct LeaseExpiryInputs<'a> {
    /// The replicated state, locked for reading together with the lease timers.
    pub state: &'a ReplicatedState,
    /// The current term, if this coordinator is the Raft leader and has applied the term's first
    /// entry; `None` otherwise.
    pub term: Option<u64>,
    /// Whether this coordinator's clock agrees with the others, under the clock skew rule (C9).
    pub skew: SkewVerdict,
    /// The current reading of this coordinator's clock.
    pub now: ClockReading,
}

/// Decides which sessions and unconfirmed grants expire, and keeps the Raft leader's in-memory
/// state between ticks.
#[derive(Clone, Debug, Default)]
pub struct ExpiryDecider {
    term: Option<u64>,
    abstaining: bool,
    /// Unconfirmed grants, with the time at which this leader began to wait for each. Safety does
    /// not depend on these times. The key includes the election's name, because one log entry can
    /// grant several elections.
    pending: BTreeMap<(Epoch, ElectionName), ClockReading>,
    last_grant_check: Option<ClockReading>,
    /// Start of the current rate limit window, and the number of noncritical expiries that came due
    /// in it; see the coordinator overload protection rule (Q8).
    noncritical_expiries: (ClockReading, usize),
}

impl ExpiryDecider {
    pub fn new() -> Self {
        Self::default()
    }

    /// Starts to track the grants made by an applied log entry. Any coordinator may call this, but
    /// it has an effect only on the Raft leader.
    pub fn track_new_grants(&mut self, applied: &AppliedEntry, now: ClockReading) {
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

    /// Returns the commands to propose now. Call it once per tick; it is cheap when nothing is due.
    pub fn decide(
        &mut self,
        view: &LeaseExpiryInputs<'_>,
        clock: &mut CoordinatorLeaseTimers,
    ) -> LeaderDecision {
        let mut decision = LeaderDecision::default();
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
            // Restart the timers of sessions kept alive by reports, because those reports went to
            // the previous leader; see the standby session keepalive rule (Q6).
            let roles = view.state.roles().values().filter(|_| {
                view.state.feature_level() >= STANDBY_KEEPALIVE_LEVEL
                    && !is_rule_disabled(Mutant::NewTermKeepsSessions)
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

    /// Returns true if expiry is suspended because this coordinator's clock disagrees with the
    /// others; see the clock skew rule (C9). Restarts all lease timers once the clock agrees again.
    fn must_abstain(
        &mut self,
        view: &LeaseExpiryInputs<'_>,
        clock: &mut CoordinatorLeaseTimers,
        decision: &mut LeaderDecision,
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
            // Time measured with the faulty clock does not prove that any lease has expired.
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

    /// Proposes to revoke grants that were not confirmed in time; see the grant confirmation rule
    /// (C8).
    fn revoke_unconfirmed_grants(
        &mut self,
        view: &LeaseExpiryInputs<'_>,
        decision: &mut LeaderDecision,
    ) {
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
            if unused.len() == MAX_REVOKED_GRANTS_PER_ENTRY
                || view.now.since(*since) < confirmation_timeout(&state.sessions()[&session])
            {
                return true;
            }
            // Check this grant again later, because the proposal may be lost or the session may
            // resign its other leases.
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
                unused.push(UnconfirmedLeaseGrant { election: name.clone(), epoch: *epoch });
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

/// After a restore or recovery of the coordinators, proposes to resume granting leases once all
/// earlier leases must have expired; see the lease exclusivity rule (S5). The wait can start at
/// this leader's first check, because every earlier lease was last renewed before the new cluster
/// incarnation began.
fn resume_grants_when_safe(
    view: &LeaseExpiryInputs<'_>,
    clock: &mut CoordinatorLeaseTimers,
    decision: &mut LeaderDecision,
) {
    let (held_ms, incarnation) = (view.state.lease_grant_delay_ms(), view.state.incarnation());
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

/// True if the session belongs to an agent, and no role change could need its expiry as a fencing
/// proof.
fn is_expiry_noncritical(state: &ReplicatedState, session: SessionId) -> bool {
    let of = state.sessions().get(&session).and_then(|row| row.owner.service_and_instance());
    let rows = of.and_then(|(name, _)| state.services().get(&name).zip(state.roles().get(&name)));
    rows.is_some_and(|(service, role)| {
        role.lease.as_ref().is_none_or(|it| it.session != session)
            || !role.may_fence_by_lease_expiry(&service.spec)
    }) && state.elections_of_session(session).is_empty()
}

/// Proposes to expire the sessions that were not renewed in time. The proposal specifies each
/// session's last renewal, as the logged lease expiry rule (C4) requires.
fn expire_overdue_sessions(
    view: &LeaseExpiryInputs<'_>,
    clock: &mut CoordinatorLeaseTimers,
    (since, count): &mut (ClockReading, usize),
    decision: &mut LeaderDecision,
) {
    let sessions = view.state.sessions();
    if view.now.since(*since) >= EXPIRY_LIMIT_WINDOW {
        (*since, *count) = (view.now, 0);
    }
    let mut due = clock.take_expired_sessions(view.now, MAX_EXPIRED_SESSIONS_PER_ENTRY);
    let is_spared = |session: &mut SessionId| {
        let counts = is_expiry_noncritical(view.state, *session)
            || is_rule_disabled(Mutant::ProofsExpireAtOnce);
        *count += usize::from(counts);
        counts && *count > MAX_NONCRITICAL_EXPIRIES && !is_rule_disabled(Mutant::ExpiriesLimited)
    };
    due.extract_if(.., is_spared).for_each(|session| clock.record_keepalive(session, view.now));
    let name_renewal =
        |session| Some(ExpiredSession { session, seen: sessions.get(&session)?.renewed });
    let outlasted = |session: &SessionId| {
        let longest = view.state.longest_ttl_of_lease(*session);
        let early = is_rule_disabled(Mutant::LaterClock);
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

/// Returns the session that was granted election `name` under `epoch`, if it has not confirmed that
/// grant.
fn unconfirmed_holder(
    state: &ReplicatedState,
    name: &ElectionName,
    epoch: Epoch,
) -> Option<SessionId> {
    let holder = state.elections().get(name)?.holder.as_ref()?;
    let known_grant = state.sessions().get(&holder.session)?.known_grant;
    (holder.epoch == epoch && known_grant < epoch.revision).then_some(holder.session)
}

/// True if `session` has confirmed the grant of any election that it holds, and so may be acting as
/// that election's leader.
fn holds_confirmed_lease(state: &ReplicatedState, session: SessionId) -> bool {
    let Some(row) = state.sessions().get(&session) else { return false };
    state.elections_of_session(session).iter().any(|name| {
        let holder = state.elections().get(name).and_then(|row| row.holder.as_ref());
        holder.is_some_and(|holder| {
            holder.session == session && holder.epoch.revision <= row.known_grant
        })
    })
}

/// Returns how long a candidate may take to confirm a grant. This is at least the grant timeout,
/// and long enough for a client that renews rarely to learn of the grant in one renewal and confirm
/// it in the next.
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
