//! The elections table: one holder, a queue, a value.
//!
//! The next holder is the waiting candidate with the highest priority; among equals one in the
//! preferred locality; among those the one that waited longest. A holder is never displaced by a
//! better candidate: leadership ends by resignation, by the end of the session, or because the
//! grant was never taken up (C8).
//!
//! An epoch is (incarnation counter, revision of the granting entry), and an entry grants one key
//! at most once; so epochs of a key rise strictly (S3), also when the election is deleted and made
//! again in between.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::describe::{check_expected_revision, check_locality};
use super::journal::Transaction;
use super::session;
use crate::command::{Expect, UnusedGrant};
use crate::id::{ElectionName, Epoch, Locality, Nonce, Revision, SessionId};
use crate::limits::{
    MAX_CANDIDATES, MAX_ELECTIONS, MAX_ELECTIONS_PER_SESSION, MAX_GRANTS_PER_ENTRY,
    MAX_QUEUE_BYTES, MAX_VALUE_BYTES,
};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};
use crate::state::legacy::sentences::reason_at_level;

/// One election.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Election {
    /// Highest epoch ever granted here (S3), whether or not its holder is still there.
    #[n(0)]
    pub epoch: Epoch,
    /// The present leader.
    #[n(1)]
    pub holder: Option<ElectionHolder>,
    /// The waiting candidates, in order of arrival.
    #[n(2)]
    pub queue: Vec<ElectionCandidate>,
    /// Where the leader should rather be; empty parts do not matter.
    #[n(3)]
    pub preferred: Locality,
    /// Revision of the first campaign or `PutElection`.
    #[n(4)]
    pub created: Revision,
    /// Revision of the last change.
    #[n(5)]
    pub changed: Revision,
}

/// The leader of an election.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ElectionHolder {
    /// Whose lease it is.
    #[n(0)]
    pub session: SessionId,
    /// Its fencing token.
    #[n(1)]
    pub epoch: Epoch,
    /// What it proclaimed last; at first what it campaigned with.
    #[cbor(n(2), with = "minicbor::bytes")]
    pub value: Vec<u8>,
    /// Revision of the last proclamation; of the grant until then.
    #[n(3)]
    pub proclaimed: Revision,
    /// As it campaigned.
    #[n(4)]
    pub priority: i32,
    /// As it campaigned.
    #[n(5)]
    pub locality: Locality,
}

/// A candidate that waits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ElectionCandidate {
    /// Its session.
    #[n(0)]
    pub session: SessionId,
    /// Higher goes first.
    #[n(1)]
    pub priority: i32,
    /// Where it is.
    #[n(2)]
    pub locality: Locality,
    /// Revision of its first campaign: its place in the queue.
    #[n(3)]
    pub since: Revision,
    /// What it will proclaim when it is granted.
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

    /// All sessions with a place here: the holder, then the queue.
    pub fn sessions(&self) -> impl Iterator<Item = SessionId> {
        let holder = self.holder.iter().map(|holder| holder.session);
        holder.chain(self.queue.iter().map(|candidate| candidate.session))
    }

    /// Whether `session` leads or waits here.
    pub fn has_session(&self, session: SessionId) -> bool {
        self.sessions().any(|placed| placed == session)
    }

    /// Whether the same sessions have the same places in both; values and preferences may differ.
    pub(super) fn has_same_participants(&self, other: &Self) -> bool {
        self.queue.len() == other.queue.len() && self.sessions().eq(other.sessions())
    }

    /// The candidate that is granted next: its index in the queue.
    pub fn next_winner_index(&self) -> Option<usize> {
        (0..self.queue.len()).min_by_key(|at| self.rank(&self.queue[*at]))
    }

    /// How many of the queue are granted before `session`; `None` if it does not wait.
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

/// What a candidate brings.
pub(super) struct CampaignParams {
    pub session: SessionId,
    pub nonce: Nonce,
    pub priority: i32,
    pub locality: Locality,
    pub value: Vec<u8>,
}

/// Campaigning again tells a client where it stands. A candidate that waits keeps its place, and
/// its new value and priority count. A leader keeps what it proclaimed: a client that comes back
/// and campaigns to learn its standing must not undo its own proclamation.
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
    if bytes + bid.value.len() > MAX_QUEUE_BYTES {
        return Err(quota_exceeded(reason!(limit_queue_bytes), MAX_QUEUE_BYTES));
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

/// Gives a free election to the next in its queue, unless a new life still waits for the leases of
/// the one before. The caller writes the row.
fn grant_next(
    tx: &mut Transaction<'_>,
    name: &ElectionName,
    row: &mut Election,
    why: impl Into<Reason>,
) {
    if tx.tables().cluster().grants_held_ms == 0 {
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
    let epoch = tx.epoch();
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

/// Gives free elections to the next in their queues, although grants are held back: the wait is over.
/// Whether none is left.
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

/// Takes all of `gone` out of an election; if one of them led, the next is granted. `what` names
/// the audit record of a lost leadership, `why` its cause.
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

/// Ends the leadership under `epoch` and no other: the session may have won again since, and its
/// holder believes in that lease (S5); or it waits, and has not said that it gives up its place.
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

/// A proclamation names the epoch, so its sender knows of the grant: it confirms the lease as a
/// renewal would (C8). Otherwise a grant could be taken back as "never acted on" after it had
/// acted.
pub(super) fn proclaim(
    tx: &mut Transaction<'_>,
    name: &ElectionName,
    id: SessionId,
    epoch: Epoch,
    value: Vec<u8>,
) -> Result<Reply, Rejection> {
    let row = find(tx, name)?;
    let have = row.epoch;
    // The epoch is checked before the session: the epoch in force tells a fenced client the reason.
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

/// C8: a grant that was never confirmed was never acted on, so it is taken back without a clock,
/// *by ending the session*. Taking back the one grant and leaving the session open has a hole: [the
/// renewal that names the grant is under way while the grant is taken back; it is committed after
/// that, extends the session, and its acknowledgement tells the client that its grant is
/// confirmed]. An ended session answers `SessionGone`, which cannot be misread.
///
/// A session that leads another election on a confirmed grant may be acting there, so it is left to
/// its ttl.
pub(super) fn expire_grants(
    tx: &mut Transaction<'_>,
    unused: &[UnusedGrant],
) -> Result<Reply, Rejection> {
    session::check_batch_size(reason!(limit_grants), unused.len())?;
    let gone: BTreeSet<SessionId> =
        unused.iter().filter_map(|grant| revocable_session(tx, grant)).collect();
    session::end_sessions(tx, &gone, session::SessionEndCause::Unused);
    Ok(Reply::Expired { count: gone.len() as u32, revision: tx.revision })
}

/// The session of a grant that is in force and unconfirmed, if it has confirmed no other either.
fn revocable_session(tx: &Transaction<'_>, grant: &UnusedGrant) -> Option<SessionId> {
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
    if value.len() <= MAX_VALUE_BYTES {
        Ok(())
    } else {
        Err(quota_exceeded(reason!(limit_value_bytes), MAX_VALUE_BYTES))
    }
}

fn quota_exceeded(what: Reason, limit: usize) -> Rejection {
    Rejection::Quota { what, limit: limit as u64 }
}

/// The sessions that have a place in one of the two rows only, each once, in order.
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
