//! The sessions table. A client keeps its session alive by renewing it, and all leases that the
//! session holds end together with the session.
//!
//! No clock is read here. A renewal is validated by its sequence number and nonce. An expiry
//! identifies the last renewal that the Raft leader saw, and is ignored if a newer renewal
//! committed first: the logged lease expiry rule (C4).
//!
//! One log entry carries the renewals of many clients, so the coordinator that holds a client's
//! connection checks whether that client may renew. Other commands that a client sends for a
//! session are checked here against the session's owner.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::election;
use super::journal::Transaction;
use super::role;
use crate::authz::{AccessRole, Principal};
use crate::command::{ExpiredSession, Renewal};
use crate::effect::LeaseClockEvent;
use crate::id::{Nonce, RenewalNumber, Revision, SessionId};
use crate::limits::{
    MAX_RENEWALS_PER_ENTRY, MAX_SESSIONS, MAX_SESSIONS_PER_OWNER, MAX_TEXT_BYTES, MAX_TTL_MS,
};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, RenewalOutcome, Reply};
use crate::role::PrimaryRenewalReport;
use crate::timing::{RaftTimingProfile, TtlRequest};

/// The replicated row of an open client session, which lasts as long as the client renews it within
/// its TTL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct SessionRow {
    /// The principal that opened the session. No other principal may use it.
    #[n(0)]
    pub owner: Principal,
    /// Random value that identifies the run of the client process that opened the session.
    #[n(1)]
    pub nonce: Nonce,
    /// Free text that helps operators identify the client, such as its host and program.
    #[n(2)]
    pub label: String,
    /// How long the session survives without a renewal, in milliseconds.
    #[n(3)]
    pub ttl_ms: u64,
    /// The interval at which the client intends to renew, in milliseconds.
    #[n(4)]
    pub renew_interval_ms: u64,
    /// How long the client needs to stop acting on its leases, in milliseconds.
    #[n(5)]
    pub fence_budget_ms: u64,
    /// Sequence number of the newest renewal that was applied.
    #[n(6)]
    pub renewed: RenewalNumber,
    /// Sequence number of the newest renewal whose acknowledgement the client reports having
    /// received.
    #[n(7)]
    pub acked: RenewalNumber,
    /// Revision of the newest grant that the client has confirmed. Under the grant confirmation
    /// rule (C8), the client does not act on later grants yet.
    #[n(8)]
    pub known_grant: Revision,
    /// Revision of the newest grant (an election win or a primary role) given to this session.
    #[n(9)]
    pub grant: Revision,
    /// Number of elections in which the session leads or waits. It must leave all of them before
    /// its row is removed.
    #[n(10)]
    pub places: u32,
}

/// The fields of a session that renewals and grants change. They are a separate small struct, so
/// that 33,000 renewals per second do not copy labels and owners into the journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Encode)]
pub(super) struct SessionCounters {
    #[n(0)]
    pub renewed: RenewalNumber,
    #[n(1)]
    pub acked: RenewalNumber,
    #[n(2)]
    pub known_grant: Revision,
    #[n(3)]
    pub grant: Revision,
    #[n(4)]
    pub places: u32,
}

impl SessionRow {
    /// Returns the session's TTL, renewal interval and fencing time, which the lease timing budget
    /// rule (C6) validates.
    pub fn lease_timings(&self) -> TtlRequest {
        TtlRequest {
            ttl_ms: self.ttl_ms,
            renew_interval_ms: self.renew_interval_ms,
            fence_budget_ms: self.fence_budget_ms,
        }
    }

    pub(super) fn counters(&self) -> SessionCounters {
        let Self { renewed, acked, known_grant, grant, places, .. } = *self;
        SessionCounters { renewed, acked, known_grant, grant, places }
    }

    pub(super) fn set_counters(&mut self, marks: SessionCounters) {
        let SessionCounters { renewed, acked, known_grant, grant, places } = marks;
        self.renewed = renewed;
        self.acked = acked;
        self.known_grant = known_grant;
        self.grant = grant;
        self.places = places;
    }
}

/// Returns the session if it is open and belongs to the principal that submitted the command.
pub(super) fn get_owned<'d>(
    tx: &'d Transaction<'_>,
    id: SessionId,
) -> Result<&'d SessionRow, Rejection> {
    let Some(session) = tx.tables().sessions().get(&id) else {
        return Err(Rejection::SessionGone { session: id });
    };
    if session.owner != *tx.principal {
        return Err(Rejection::NotOwner { session: id, owner: session.owner.to_string() });
    }
    Ok(session)
}

/// Returns the session if it is open, belongs to the caller, and was opened by the client process
/// that `nonce` identifies.
pub(super) fn get_owned_with_nonce<'d>(
    tx: &'d Transaction<'_>,
    id: SessionId,
    nonce: Nonce,
) -> Result<&'d SessionRow, Rejection> {
    let session = get_owned(tx, id)?;
    if session.nonce != nonce {
        return Err(Rejection::NonceStale { session: id });
    }
    Ok(session)
}

/// Checks that a lease with these timings would survive a change of the Raft leader: the lease
/// timing budget rule (C6). Also rejects a TTL above the maximum and a renewal interval of zero.
pub(super) fn check_ttl(timing: &RaftTimingProfile, timings: &TtlRequest) -> Result<(), Rejection> {
    let invalid = |field: &str, problem, fix| {
        Err(Rejection::Invalid { field: field.to_owned(), problem, fix })
    };
    if timings.ttl_ms > MAX_TTL_MS {
        let problem = reason!(longer_than_a_day, ms = timings.ttl_ms);
        return invalid("ttl_ms", problem, reason!(fix_at_most, most = MAX_TTL_MS));
    }
    if timings.renew_interval_ms == 0 {
        let fix = reason!(fix_usual, value = TtlRequest::default_interval_ms(timings.ttl_ms));
        return invalid("renew_interval_ms", reason!(is_zero), fix);
    }
    if timing.allows_ttl(timings) {
        return Ok(());
    }
    Err(Rejection::TtlTooShort {
        ttl_ms: timings.ttl_ms,
        least_ms: timing.min_ttl_for_request(timings),
        terms: timing.explain_lease_budget(timings),
    })
}

/// Checks that `owner`, which already has `open` sessions, may open another. The limit prevents one
/// stolen certificate or faulty program from using up all of the cluster's sessions. Coordinators,
/// operators and admins are exempt, because they could do more damage anyway.
fn check_session_quota(owner: &Principal, open: usize) -> Result<(), Rejection> {
    let bounded =
        !matches!(owner.role, AccessRole::Node | AccessRole::Operator | AccessRole::Admin);
    if bounded && open >= MAX_SESSIONS_PER_OWNER {
        let what = reason!(limit_sessions_of_owner, owner);
        return Err(Rejection::Quota { what, limit: MAX_SESSIONS_PER_OWNER as u64 });
    }
    Ok(())
}

pub(super) fn open(
    tx: &mut Transaction<'_>,
    timings: TtlRequest,
    nonce: Nonce,
    label: String,
) -> Result<Reply, Rejection> {
    tx.require_bootstrapped()?;
    super::describe::check_text_length("label", &label, MAX_TEXT_BYTES)?;
    check_ttl(&tx.tables().cluster_row().timing, &timings)?;
    if tx.tables().sessions().len() >= MAX_SESSIONS {
        let what = reason!(limit_sessions);
        return Err(Rejection::Quota { what, limit: MAX_SESSIONS as u64 });
    }
    check_session_quota(tx.principal, tx.tables().session_count_of(tx.principal))?;
    let session = SessionId(tx.revision.0);
    let row = SessionRow {
        owner: tx.principal.clone(),
        nonce,
        label,
        ttl_ms: timings.ttl_ms,
        renew_interval_ms: timings.renew_interval_ms,
        fence_budget_ms: timings.fence_budget_ms,
        renewed: RenewalNumber(0),
        acked: RenewalNumber(0),
        known_grant: Revision(0),
        grant: Revision(0),
        places: 0,
    };
    tx.open_session(session, row);
    tx.push_clock_effect(LeaseClockEvent::Renewed(session));
    Ok(Reply::SessionOpened { session, revision: tx.revision })
}

/// Applies a batch of renewals. Each element of `reports` pairs a primary's status report with the
/// index of its renewal in `renewals`. A report is ignored unless its index is higher than those
/// before it.
pub(super) fn renew(
    tx: &mut Transaction<'_>,
    renewals: &[Renewal],
    reports: &[(u32, PrimaryRenewalReport)],
) -> Result<Reply, Rejection> {
    check_batch_size(reason!(limit_renewals), renewals.len())?;
    let kept = role::holder::stores_renewals(tx);
    let mut reports = reports.iter().peekable();
    let mut renew_at = |(place, renewal): (u32, &Renewal)| {
        while reports.next_if(|(of, _)| *of < place).is_some() {}
        let report = reports.next_if(|(of, _)| *of == place).map(|(_, report)| report);
        let outcome = renew_one(tx, renewal);
        if kept
            && matches!(outcome, RenewalOutcome::Extended { .. })
            && let Some(service) = tx.tables().service_leased_by(renewal.session).cloned()
        {
            role::holder::record_renewal(tx, &service, renewal.session, report);
        }
        outcome
    };
    let outcomes = (0u32..).zip(renewals).map(&mut renew_at).collect();
    Ok(Reply::Renewed { outcomes, revision: tx.revision })
}

fn renew_one(tx: &mut Transaction<'_>, renewal: &Renewal) -> RenewalOutcome {
    let Some(session) = tx.tables().sessions().get(&renewal.session) else {
        return RenewalOutcome::SessionGone;
    };
    if session.nonce != renewal.nonce {
        return RenewalOutcome::NonceStale;
    }
    // Once Regent has started to fence a primary, its lease is never extended, even if its agent
    // has not yet learned of the fence.
    if is_fenced(tx, renewal.session) && !is_rule_disabled(Mutant::FenceRefusesRenewals) {
        return RenewalOutcome::SessionGone;
    }
    let mut marks = session.counters();
    if renewal.number <= marks.renewed {
        return RenewalOutcome::NumberStale { have: marks.renewed };
    }
    // Cap the client's claims at what it has actually been given. Otherwise a bogus value would
    // confirm future grants or claim future acknowledgements.
    marks.known_grant = marks.known_grant.max(renewal.known_grant.min(marks.grant));
    marks.acked = marks.acked.max(renewal.acked.min(marks.renewed));
    marks.renewed = renewal.number;
    tx.set_session_counters(renewal.session, marks);
    tx.push_clock_effect(LeaseClockEvent::Renewed(renewal.session));
    RenewalOutcome::Extended { number: renewal.number, grant: marks.grant }
}

fn is_fenced(tx: &Transaction<'_>, session: SessionId) -> bool {
    let rows = tx.tables();
    let role = rows.service_leased_by(session).and_then(|service| rows.roles().get(service));
    role.is_some_and(|role| role.fence.is_some())
}

pub(super) fn close(
    tx: &mut Transaction<'_>,
    id: SessionId,
    nonce: Nonce,
) -> Result<Reply, Rejection> {
    get_owned_with_nonce(tx, id, nonce)?;
    end_sessions(tx, &BTreeSet::from([id]), SessionEndCause::Closed);
    Ok(Reply::Done { revision: tx.revision })
}

pub(super) fn expire(
    tx: &mut Transaction<'_>,
    lapsed: &[ExpiredSession],
) -> Result<Reply, Rejection> {
    check_batch_size(reason!(limit_expiries), lapsed.len())?;
    let sessions = tx.tables().sessions();
    let gone: BTreeSet<SessionId> = lapsed
        .iter()
        .filter(|lapsed| {
            // Under the logged lease expiry rule (C4), a renewal that committed before this expiry
            // keeps the session alive.
            sessions.get(&lapsed.session).is_some_and(|row| row.renewed == lapsed.seen)
        })
        .map(|lapsed| lapsed.session)
        .collect();
    end_sessions(tx, &gone, SessionEndCause::Expired);
    Ok(Reply::Expired { count: gone.len() as u32, revision: tx.revision })
}

/// The reason why a session ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SessionEndCause {
    /// The session was not renewed, and the Raft leader waited until the client can no longer rely
    /// on its leases: the late coordinator expiry rule (C2).
    Expired,
    /// The client closed the session.
    Closed,
    /// The client did not confirm a grant in time, as the grant confirmation rule (C8) requires.
    Unused,
    /// A restarted agent took over the lease with a new session, or the primary role was granted
    /// again in a new epoch.
    Replaced,
}

impl SessionEndCause {
    const fn reason(self) -> Reason {
        match self {
            Self::Expired => reason!(session_expired),
            Self::Closed => reason!(session_closed),
            Self::Unused => reason!(grant_unused),
            Self::Replaced => reason!(session_replaced),
        }
    }
}

/// Ends all sessions in `gone` together. Each affected election is granted at most once, and never
/// to another session that is also ending.
pub(super) fn end_sessions(
    tx: &mut Transaction<'_>,
    gone: &BTreeSet<SessionId>,
    how: SessionEndCause,
) {
    let why = how.reason();
    for session in gone {
        role::lifecycle::session_ended(tx, *session, how);
    }
    let elections: BTreeSet<_> =
        gone.iter().flat_map(|session| tx.tables().elections_of(*session)).cloned().collect();
    for name in &elections {
        election::remove_sessions(tx, name, gone, "election.lost", &why);
    }
    for session in gone {
        tx.end_session(*session);
        tx.push_clock_effect(LeaseClockEvent::Ended(*session));
    }
}

pub(super) fn check_batch_size(what: Reason, len: usize) -> Result<(), Rejection> {
    if len <= MAX_RENEWALS_PER_ENTRY {
        return Ok(());
    }
    Err(Rejection::Quota { what, limit: MAX_RENEWALS_PER_ENTRY as u64 })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{ClusterCommand, CommandEntry, SessionCommand, StateCommand};
    use crate::id::Incarnation;
    use crate::state::ReplicatedState;
    use crate::time::WallMs;

    #[test]
    fn one_client_may_open_its_share_of_sessions_and_not_those_of_others() {
        let mut state = ReplicatedState::default();
        let mut run = |by: &Principal, command: &StateCommand| {
            let entry = CommandEntry::new(WallMs(1), by.clone(), None, command);
            state.apply(state.revision().next(), &entry.encode()).reply
        };
        let (ann, bob) =
            (Principal::new(AccessRole::Client, "ann"), Principal::new(AccessRole::Client, "bob"));
        let incarnation = Incarnation { counter: 1, id: 7 };
        let (cluster, timing) = ("t".to_owned(), RaftTimingProfile::LAN);
        run(
            &Principal::cluster_identity(),
            &StateCommand::Cluster(ClusterCommand::Bootstrap { incarnation, cluster, timing }),
        );
        let open = StateCommand::Session(SessionCommand::Open {
            ttl_ms: 10_000,
            renew_interval_ms: 500,
            fence_budget_ms: 250,
            nonce: Nonce(1),
            label: String::new(),
        });
        let mut last = SessionId(0);
        for _ in 0..MAX_SESSIONS_PER_OWNER {
            let Reply::SessionOpened { session, .. } = run(&ann, &open) else {
                panic!("refused too early");
            };
            last = session;
        }
        let limit = MAX_SESSIONS_PER_OWNER as u64;
        let what = Reason::from("open sessions of client/ann");
        assert_eq!(run(&ann, &open), Reply::Rejected(Rejection::Quota { what, limit }));
        assert!(matches!(run(&bob, &open), Reply::SessionOpened { .. }));
        // One that ends gives its place back.
        run(&ann, &StateCommand::Session(SessionCommand::Close { session: last, nonce: Nonce(1) }));
        assert!(matches!(run(&ann, &open), Reply::SessionOpened { .. }));
    }

    #[test]
    fn who_runs_the_cluster_has_no_bound_of_its_own() {
        let at =
            |role| check_session_quota(&Principal::new(role, "x"), MAX_SESSIONS_PER_OWNER).is_ok();
        let free: Vec<AccessRole> = AccessRole::ALL.into_iter().filter(|role| at(*role)).collect();
        assert_eq!(free, [AccessRole::Node, AccessRole::Operator, AccessRole::Admin]);
    }
}
