//! Leader elections that Regent offers to client applications. Each election has at most one leader
//! (the *holder*), a queue of waiting candidates, and a value that the leader publishes.
//!
//! The next leader is the candidate with the highest priority. Ties go to a candidate in the
//! preferred locality, and then to the candidate that has waited longest. A better candidate never
//! displaces a leader. Leadership ends only when the leader resigns, when its session ends, or when
//! it fails to confirm its win as the grant confirmation rule (C8) requires.
//!
//! An epoch consists of the cluster's incarnation counter and the revision of the granting log
//! entry, and an entry grants each election at most once. Epochs therefore strictly increase even
//! if the election is deleted and created again, as the monotonic epoch rule (S3) requires.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::describe::{check_expected_revision, check_locality};
use super::journal::Transaction;
use super::session;
use crate::command::{Expect, UnconfirmedLeaseGrant};
use crate::id::{ElectionName, Epoch, Locality, Nonce, Revision, SessionId};
use crate::limits::{
    MAX_CANDIDATE_QUEUE_BYTES, MAX_CANDIDATES, MAX_ELECTION_VALUE_BYTES, MAX_ELECTIONS,
    MAX_ELECTIONS_PER_SESSION, MAX_GRANTS_PER_ENTRY,
};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};
use crate::state::legacy::sentences::reason_at_level;

/// The replicated state of one leader election among client applications.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Election {
    /// The highest epoch ever granted in this election, even if that leader is gone. Under the
    /// monotonic epoch rule (S3), it never decreases.
    #[n(0)]
    pub epoch: Epoch,
    /// The current leader, or `None` if the election has none.
    #[n(1)]
    pub holder: Option<ElectionHolder>,
    /// The waiting candidates, in order of arrival.
    #[n(2)]
    pub queue: Vec<ElectionCandidate>,
    /// The locality in which the leader should preferably run. An empty region, zone or host
    /// matches any.
    #[n(3)]
    pub preferred: Locality,
    /// Revision of the campaign or `PutElection` request that created the election.
    #[n(4)]
    pub created: Revision,
    /// Revision of the last change.
    #[n(5)]
    pub changed: Revision,
}

/// The current leader of an election.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ElectionHolder {
    /// The session whose lease keeps this leadership alive.
    #[n(0)]
    pub session: SessionId,
    /// The epoch of this leadership, which the leader uses as its fencing token.
    #[n(1)]
    pub epoch: Epoch,
    /// The value that the leader last published. Initially this is the value from its campaign.
    #[cbor(n(2), with = "minicbor::bytes")]
    pub value: Vec<u8>,
    /// Revision at which the leader last published a value, or the revision of its grant if it has
    /// published none.
    #[n(3)]
    pub proclaimed: Revision,
    /// The priority from the leader's most recent campaign request.
    #[n(4)]
    pub priority: i32,
    /// The locality from the leader's most recent campaign request.
    #[n(5)]
    pub locality: Locality,
}

/// A candidate that waits in an election's queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ElectionCandidate {
    /// The session that is campaigning.
    #[n(0)]
    pub session: SessionId,
    /// A candidate with a higher priority wins first.
    #[n(1)]
    pub priority: i32,
    /// The region, zone and host in which the candidate runs.
    #[n(2)]
    pub locality: Locality,
    /// Revision of the candidate's first campaign request, which determines its position in the
    /// queue.
    #[n(3)]
    pub since: Revision,
    /// The value that is published when this candidate becomes the leader.
    #[cbor(n(4), with = "minicbor::bytes")]
    pub value: Vec<u8>,
}

impl Election {
    fn new(revision: Revision) -> Self {
        Self {
            epoch: Epoch::NONE,
            holder: None,
            queue: Vec::new(),
            preferred: Locality::default(),
            created: revision,
            changed: revision,
        }
    }

    /// Returns the sessions of all participants: first the leader, then the waiting candidates.
    pub fn sessions(&self) -> impl Iterator<Item = SessionId> {
        let holder = self.holder.iter().map(|holder| holder.session);
        holder.chain(self.queue.iter().map(|candidate| candidate.session))
    }

    /// Returns true if `session` is the leader or a waiting candidate of this election.
    pub fn has_session(&self, session: SessionId) -> bool {
        self.sessions().any(|placed| placed == session)
    }

    /// Returns true if both elections have the same sessions in the same positions. Values and
    /// preferences may differ.
    pub(super) fn has_same_participants(&self, other: &Self) -> bool {
        self.queue.len() == other.queue.len() && self.sessions().eq(other.sessions())
    }

    /// Returns the queue index of the candidate that wins next, or `None` if the queue is empty.
    pub fn next_winner_index(&self) -> Option<usize> {
        (0..self.queue.len()).min_by_key(|at| self.rank(&self.queue[*at]))
    }

    /// Returns how many candidates would win before `session`, or `None` if `session` is not in the
    /// queue.
    pub fn candidates_ahead_of(&self, session: SessionId) -> Option<u32> {
        let mine = self.rank(self.queue.iter().find(|waiting| waiting.session == session)?);
        let ahead = self.queue.iter().filter(|waiting| self.rank(waiting) < mine).count();
        Some(u32::try_from(ahead).unwrap_or(u32::MAX))
    }

    fn rank(&self, candidate: &ElectionCandidate) -> (Reverse<i32>, bool, Revision) {
        let elsewhere = !candidate.locality.within(&self.preferred);
        (Reverse(candidate.priority), elsewhere, candidate.since)
    }
}

/// The parameters with which a session campaigns in an election.
pub(super) struct CampaignParams {
    pub session: SessionId,
    pub nonce: Nonce,
    pub priority: i32,
    pub locality: Locality,
    pub value: Vec<u8>,
}

/// Enters a session into an election, and replies whether it now leads or waits.
///
/// A client may campaign again to learn its status. A waiting candidate then keeps its arrival
/// order, with the new value and priority. A leader keeps its published value, so that a client
/// that reconnects and campaigns again does not overwrite what it has published.
pub(super) fn campaign(
    tx: &mut Transaction<'_>,
    name: &ElectionName,
    bid: CampaignParams,
) -> Result<Reply, Rejection> {
    tx.require_bootstrapped()?;
    let places = session::get_owned_with_nonce(tx, bid.session, bid.nonce)?.places;
    check_value(&bid.value)?;
    check_locality("locality", &bid.locality)?;
    let elections = tx.tables().elections();
    let old = elections.get(name).cloned();
    if old.is_none() && elections.len() >= MAX_ELECTIONS {
        return Err(quota_exceeded(reason!(limit_elections), MAX_ELECTIONS));
    }
    if places as usize >= MAX_ELECTIONS_PER_SESSION
        && !old.as_ref().is_some_and(|row| row.has_session(bid.session))
    {
        return Err(quota_exceeded(reason!(limit_places), MAX_ELECTIONS_PER_SESSION));
    }
    let mut row = old.as_deref().cloned().unwrap_or_else(|| Election::new(tx.revision));
    let session = bid.session;
    match &mut row.holder {
        Some(holder) if holder.session == session => {
            holder.priority = bid.priority;
            holder.locality = bid.locality;
        }
        Some(_) => enqueue(&mut row, bid, tx.revision)?,
        None => {
            enqueue(&mut row, bid, tx.revision)?;
            let why = reason_at_level(tx.feature_level(), reason!(no_leader));
            grant_next(tx, name, &mut row, why);
        }
    }
    let reply = match &row.holder {
        Some(holder) if holder.session == session => {
            Reply::Granted { epoch: holder.epoch, revision: tx.revision }
        }
        _ => {
            let ahead = row.candidates_ahead_of(session).expect("it was put into the queue above");
            Reply::Queued { ahead, revision: tx.revision }
        }
    };
    if old.as_deref() != Some(&row) {
        row.changed = tx.revision;
        tx.set_election(name, Some(row));
    }
    Ok(reply)
}

fn enqueue(row: &mut Election, bid: CampaignParams, revision: Revision) -> Result<(), Rejection> {
    let others = row.queue.iter().filter(|waiting| waiting.session != bid.session);
    let (count, bytes) =
        others.fold((0, 0), |(count, bytes), waiting| (count + 1, bytes + waiting.value.len()));
    if count >= MAX_CANDIDATES {
        return Err(quota_exceeded(reason!(limit_candidates), MAX_CANDIDATES));
    }
    if bytes + bid.value.len() > MAX_CANDIDATE_QUEUE_BYTES {
        return Err(quota_exceeded(reason!(limit_queue_bytes), MAX_CANDIDATE_QUEUE_BYTES));
    }
    let CampaignParams { session, priority, locality, value, .. } = bid;
    match row.queue.iter_mut().find(|waiting| waiting.session == session) {
        Some(waiting) => {
            *waiting =
                ElectionCandidate { session, priority, locality, since: waiting.since, value };
        }
        None => row.queue.push(ElectionCandidate {
            session,
            priority,
            locality,
            since: revision,
            value,
        }),
    }
    Ok(())
}

/// Grants a leaderless election to its next candidate, unless a new cluster incarnation is still
/// waiting for older leases to expire. The caller must store `row`.
fn grant_next(
    tx: &mut Transaction<'_>,
    name: &ElectionName,
    row: &mut Election,
    why: impl Into<Reason>,
) {
    if tx.tables().cluster_row().grants_held_ms == 0 {
        grant(tx, name, row, why);
    }
}

fn grant(
    tx: &mut Transaction<'_>,
    name: &ElectionName,
    row: &mut Election,
    why: impl Into<Reason>,
) {
    let Some(at) = row.next_winner_index() else { return };
    let ElectionCandidate { session, priority, locality, value, .. } = row.queue.remove(at);
    let epoch = tx.epoch_for_new_grant();
    row.epoch = epoch;
    let proclaimed = tx.revision;
    row.holder = Some(ElectionHolder { session, epoch, value, proclaimed, priority, locality });
    if let Some(grantee) = tx.tables().sessions().get(&session) {
        let mut marks = grantee.counters();
        let owner = grantee.owner.to_string();
        marks.grant = tx.revision;
        tx.set_session_counters(session, marks);
        let outcome = reason!(election_granted, session, owner, epoch);
        tx.audit("election.granted", name.as_str(), why, &outcome);
    }
}

/// Grants leaderless elections to their next candidates when the grant delay of a new cluster
/// incarnation ends. Handles at most `MAX_GRANTS_PER_ENTRY` elections, and returns true if none
/// remains.
pub(super) fn grant_vacant_elections(tx: &mut Transaction<'_>) -> bool {
    let elections = tx.tables().elections().iter();
    let mut free = elections.filter(|(_, row)| row.holder.is_none() && !row.queue.is_empty());
    let some = free.by_ref().take(MAX_GRANTS_PER_ENTRY);
    let some: Vec<_> = some.map(|(name, row)| (name.clone(), Election::clone(row))).collect();
    let all = free.next().is_none();
    for (name, mut row) in some {
        grant(tx, &name, &mut row, reason!(grants_held));
        row.changed = tx.revision;
        tx.set_election(&name, Some(row));
    }
    all
}

/// Removes the sessions in `gone` from an election. If one of them was the leader, the next
/// candidate wins, and the lost leadership is audited with the action `what` and the cause `why`.
pub(super) fn remove_sessions(
    tx: &mut Transaction<'_>,
    name: &ElectionName,
    gone: &BTreeSet<SessionId>,
    what: &'static str,
    why: impl Into<Reason>,
) {
    let Some(old) = tx.tables().elections().get(name) else { return };
    let mut row = Election::clone(old);
    row.queue.retain(|waiting| !gone.contains(&waiting.session));
    if let Some(holder) = row.holder.take_if(|holder| gone.contains(&holder.session)) {
        let outcome = reason!(election_left, session = holder.session, epoch = holder.epoch);
        tx.audit(what, name.as_str(), why, &outcome);
        grant_next(tx, name, &mut row, reason!(next_in_queue, session = holder.session));
    }
    row.changed = tx.revision;
    tx.set_election(name, Some(row));
}

pub(super) fn resign(
    tx: &mut Transaction<'_>,
    name: &ElectionName,
    id: SessionId,
    nonce: Nonce,
) -> Result<Reply, Rejection> {
    session::get_owned_with_nonce(tx, id, nonce)?;
    if !find(tx, name)?.has_session(id) {
        return Err(Rejection::NotHolder { election: name.to_string(), session: id });
    }
    remove_sessions(tx, name, &BTreeSet::from([id]), "election.resigned", reason!(resigned));
    Ok(Reply::Done { revision: tx.revision })
}

/// Resigns only if the session leads under exactly `epoch`, so that a delayed request is harmless.
/// The session may have won again since, and ending that newer lease while the client relies on it
/// would violate the lease exclusivity rule (S5). The session may also be waiting again, and has
/// not asked to leave the queue.
pub(super) fn resign_epoch(
    tx: &mut Transaction<'_>,
    name: &ElectionName,
    id: SessionId,
    nonce: Nonce,
    epoch: Epoch,
) -> Result<Reply, Rejection> {
    session::get_owned_with_nonce(tx, id, nonce)?;
    let row = find(tx, name)?;
    if epoch != row.epoch {
        return Err(Rejection::EpochStale { have: row.epoch, got: epoch });
    }
    if row.holder.as_ref().is_none_or(|holder| holder.session != id) {
        return Err(Rejection::NotHolder { election: name.to_string(), session: id });
    }
    remove_sessions(tx, name, &BTreeSet::from([id]), "election.resigned", reason!(resigned));
    Ok(Reply::Done { revision: tx.revision })
}

/// Publishes a new value for the election's leader. The request contains the epoch, which proves
/// that the sender knows of its grant, so it counts as a confirmation under the grant confirmation
/// rule (C8). Otherwise the grant could be revoked as unused after the leader had already acted on
/// it.
pub(super) fn proclaim(
    tx: &mut Transaction<'_>,
    name: &ElectionName,
    id: SessionId,
    epoch: Epoch,
    value: Vec<u8>,
) -> Result<Reply, Rejection> {
    let row = find(tx, name)?;
    let have = row.epoch;
    // Check the epoch before the session, so that a deposed leader learns the current epoch from
    // the error.
    if epoch < have {
        return Err(Rejection::EpochStale { have, got: epoch });
    }
    let mut marks = session::get_owned(tx, id)?.counters();
    let Some(holder) = row.holder.as_ref().filter(|holder| holder.session == id) else {
        return Err(Rejection::NotHolder { election: name.to_string(), session: id });
    };
    if holder.epoch != epoch {
        return Err(Rejection::EpochStale { have, got: epoch });
    }
    check_value(&value)?;
    if marks.known_grant < epoch.revision {
        marks.known_grant = epoch.revision;
        tx.set_session_counters(id, marks);
    }
    let mut row = Election::clone(&row);
    if let Some(holder) = &mut row.holder {
        holder.value = value;
        holder.proclaimed = tx.revision;
    }
    row.changed = tx.revision;
    tx.set_election(name, Some(row));
    Ok(Reply::Done { revision: tx.revision })
}

/// Revokes grants that their winners never confirmed, by ending the winners' sessions. Under the
/// grant confirmation rule (C8), a client does not act on an unconfirmed grant, so there is no need
/// to wait for its lease to expire.
///
/// Revoking only the grant and leaving the session open would be unsafe. A renewal that confirms
/// the grant could be in flight and commit after the revocation. It would extend the session, and
/// the client would take the reply as confirmation that it leads. An ended session instead replies
/// `SessionGone`, which is unambiguous.
///
/// A session that holds a confirmed grant in another election, or the lease of a service's primary,
/// may be acting on that lease. Such a session is left to expire by its TTL.
pub(super) fn expire_grants(
    tx: &mut Transaction<'_>,
    unused: &[UnconfirmedLeaseGrant],
) -> Result<Reply, Rejection> {
    session::check_batch_size(reason!(limit_grants), unused.len())?;
    let gone: BTreeSet<SessionId> =
        unused.iter().filter_map(|grant| revocable_session(tx, grant)).collect();
    session::end_sessions(tx, &gone, session::SessionEndCause::Unused);
    Ok(Reply::Expired { count: gone.len() as u32, revision: tx.revision })
}

/// Returns the session that holds `grant`, if the grant is still current and unconfirmed, and the
/// session holds neither another confirmed grant nor a primary's lease.
fn revocable_session(tx: &Transaction<'_>, grant: &UnconfirmedLeaseGrant) -> Option<SessionId> {
    let rows = tx.tables();
    let holder = rows.elections().get(&grant.election)?.holder.as_ref()?;
    let known = rows.sessions().get(&holder.session)?.known_grant;
    let confirmed = |name: &ElectionName| {
        let other = rows.elections().get(name).and_then(|row| row.holder.as_ref());
        other.is_some_and(|other| other.session == holder.session && other.epoch.revision <= known)
    };
    let acts = rows.elections_of(holder.session).iter().any(confirmed)
        || rows.service_leased_by(holder.session).is_some();
    (holder.epoch == grant.epoch && !acts).then_some(holder.session)
}

pub(super) fn set_preferred_locality(
    tx: &mut Transaction<'_>,
    name: &ElectionName,
    preferred: Locality,
    expect: Expect,
) -> Result<Reply, Rejection> {
    tx.require_bootstrapped()?;
    check_locality("preferred", &preferred)?;
    let old = tx.tables().elections().get(name).cloned();
    check_expected_revision(
        "election",
        name.as_str(),
        old.as_ref().map(|row| row.changed),
        expect,
    )?;
    if old.is_none() && tx.tables().elections().len() >= MAX_ELECTIONS {
        return Err(quota_exceeded(reason!(limit_elections), MAX_ELECTIONS));
    }
    if let Some(old) = old.as_ref().filter(|row| row.preferred == preferred) {
        return Ok(Reply::Unchanged { revision: old.changed });
    }
    let mut row = old.as_deref().cloned().unwrap_or_else(|| Election::new(tx.revision));
    let outcome = reason!(election_preferred, locality = preferred);
    row.preferred = preferred;
    row.changed = tx.revision;
    tx.set_election(name, Some(row));
    tx.audit("election.preferred", name.as_str(), "", &outcome);
    Ok(Reply::Done { revision: tx.revision })
}

pub(super) fn delete(
    tx: &mut Transaction<'_>,
    name: &ElectionName,
    expect: Expect,
) -> Result<Reply, Rejection> {
    let row = find(tx, name)?;
    check_expected_revision("election", name.as_str(), Some(row.changed), expect)?;
    if let Some(session) = row.sessions().next() {
        let by = reason!(election_in_use, session_count = row.sessions().count(), session);
        return Err(Rejection::InUse { what: "election".into(), name: name.to_string(), by });
    }
    tx.set_election(name, None);
    let outcome = reason!(election_deleted, epoch = row.epoch);
    tx.audit("election.deleted", name.as_str(), "", &outcome);
    Ok(Reply::Done { revision: tx.revision })
}

fn find(tx: &Transaction<'_>, name: &ElectionName) -> Result<Arc<Election>, Rejection> {
    tx.tables()
        .elections()
        .get(name)
        .cloned()
        .ok_or_else(|| Rejection::NotFound { what: "election".to_owned(), name: name.to_string() })
}

fn check_value(value: &[u8]) -> Result<(), Rejection> {
    if value.len() <= MAX_ELECTION_VALUE_BYTES {
        Ok(())
    } else {
        Err(quota_exceeded(reason!(limit_value_bytes), MAX_ELECTION_VALUE_BYTES))
    }
}

fn quota_exceeded(what: Reason, limit: usize) -> Rejection {
    Rejection::Quota { what, limit: limit as u64 }
}

/// Returns the sessions that joined or left the election between `old` and `new`, sorted and
/// without duplicates.
pub(super) fn joined_or_left(old: Option<&Election>, new: Option<&Election>) -> Vec<SessionId> {
    if let (Some(old), Some(new)) = (old, new)
        && old.has_same_participants(new)
    {
        return Vec::new();
    }
    let sessions = |row: Option<&Election>| -> BTreeSet<SessionId> {
        row.map(|row| row.sessions().collect()).unwrap_or_default()
    };
    sessions(old).symmetric_difference(&sessions(new)).copied().collect()
}
