//! Encodes Raft RPC bodies as one version byte followed by postcard.
//!
//! The version byte lets a coordinator refuse a format that it does not know, since openraft's
//! types change between releases. Decoding never panics, and decoded messages are validated,
//! because openraft asserts that peers follow the protocol and a failed assertion would stop the
//! coordinator.
//!
//! # When the types change
//!
//! Coordinators of two adjacent releases run together, and snapshot metadata on disk uses this
//! format too. The release that introduces version N + 1 must therefore:
//!
//! - read both N and N + 1, by converting its own copies of the old types into openraft's;
//! - write N until the feature level shows that every member reads N + 1
//!   (`regent_core::state::version`);
//! - answer each call in the version of that call.
//!
//! The following release may stop writing N, but must read N as long as it supports data
//! directories of that age. The golden files `raft-*.txt` detect a forgotten step.

use bytes::Bytes;
use openraft::entry::RaftEntry as _;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::api::TransportError;
use crate::types::{LogId, RaftVote, SnapshotMeta, Types};

/// The only wire format so far. Where an openraft type has changed since, this file defines the
/// earlier form.
pub(crate) const WIRE_VERSION: u8 = 1;

/// The header that precedes a snapshot's data: the sender's vote and the snapshot metadata.
pub(crate) type SnapshotHead = (RaftVote, SnapshotMeta);

/// A request for a vote or a pre-vote.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VoteRequest {
    vote: RaftVote,
    last_log_id: Option<LogId>,
    /// True if a leader told the candidate to campaign. The format does not record which leader.
    leadership_transfer: bool,
}

impl From<openraft::raft::VoteRequest<Types>> for VoteRequest {
    fn from(request: openraft::raft::VoteRequest<Types>) -> Self {
        let openraft::raft::VoteRequest { vote, last_log_id, leadership_transfer_from } = request;
        Self { vote, last_log_id, leadership_transfer: leadership_transfer_from.is_some() }
    }
}

impl VoteRequest {
    /// Converts the request for a voter whose own vote is `current`.
    ///
    /// A leadership transfer is attributed to the leader that the voter follows, so a delayed
    /// transfer can depose a later leader. That causes an election but is safe, because the
    /// linearizable read rule (S11) does not rely on leader leases.
    pub(crate) fn for_voter(self, current: RaftVote) -> openraft::raft::VoteRequest<Types> {
        let Self { vote, last_log_id, leadership_transfer } = self;
        let leadership_transfer_from = leadership_transfer.then_some(current);
        openraft::raft::VoteRequest { vote, last_log_id, leadership_transfer_from }
    }
}

/// The response to an append request that was sent as a unary call.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum AppendEntriesResponse {
    Success,
    /// The follower accepted the entries up to this log id. No release sends this variant.
    PartialSuccess(Option<LogId>),
    Conflict,
    HigherVote(RaftVote),
}

impl From<AppendResult<Types>> for AppendEntriesResponse {
    fn from(result: AppendResult<Types>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { log_id: _, hint: _ }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

/// Encodes a message, prefixed with the version byte.
pub(crate) fn encode<T: Serialize>(body: &T) -> Bytes {
    let mut bytes = vec![WIRE_VERSION];
    postcard::to_extend(body, &mut bytes).expect("Raft messages have no type postcard refuses");
    Bytes::from(bytes)
}

/// Checks the version byte and decodes a message.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, TransportError> {
    match bytes.split_first() {
        None => Err(TransportError("the Raft message is empty".into())),
        Some((&WIRE_VERSION, body)) => postcard::from_bytes(body)
            .map_err(regent_core::PostcardError::from)
            .map_err(|e| TransportError(format!("the Raft message cannot be decoded: {e}"))),
        Some((version, _)) => Err(TransportError(format!(
            "the Raft message has version {version}, but this coordinator reads version \
             {WIRE_VERSION}: the two coordinators' releases are too far apart"
        ))),
    }
}

fn protocol_violation(what: &str) -> TransportError {
    TransportError(format!("the Raft message violates the protocol: {what}"))
}

/// Decodes an append request, and validates the conditions that openraft assumes.
pub(crate) fn decode_append(bytes: &[u8]) -> Result<AppendEntriesRequest<Types>, TransportError> {
    let request: AppendEntriesRequest<Types> = decode(bytes)?;
    check_vote(&request.vote)?;
    let leader = request.vote.leader_id();
    let mut before: Option<LogId> = request.prev_log_id;
    for entry in &request.entries {
        let id = entry.log_id();
        // An entry without a predecessor must have index 0.
        let due = before.map_or(Some(0), |b| b.index().checked_add(1));
        if Some(id.index()) != due {
            return Err(protocol_violation("the entries are not consecutive"));
        }
        if before.is_some_and(|b| b.committed_leader_id() > id.committed_leader_id())
            || id.committed_leader_id() > leader
        {
            return Err(protocol_violation("an entry is from a later leader than what follows it"));
        }
        if let openraft::EntryPayload::Membership(members) = &entry.payload {
            let known = members.voter_ids().all(|id| members.get_node(&id).is_some());
            let empty = members.get_joint_config().iter().any(|voters| voters.is_empty());
            if !known || empty || members.get_joint_config().is_empty() {
                return Err(protocol_violation(
                    "a membership lists voters without describing them",
                ));
            }
        }
        before = Some(id);
    }
    for id in [request.prev_log_id, request.leader_commit].into_iter().flatten() {
        if id.committed_leader_id() > leader || id.index() == u64::MAX {
            return Err(protocol_violation("a log id is from a later term than its leader"));
        }
    }
    Ok(request)
}

/// Refuses a vote that is not committed, because only an elected leader may send entries and
/// snapshots.
pub(crate) fn check_vote(vote: &RaftVote) -> Result<(), TransportError> {
    if vote.is_committed() { Ok(()) } else { Err(protocol_violation("the sender was not elected")) }
}

/// Decodes a snapshot header, and validates the conditions that openraft asserts. `committed` is
/// this coordinator's last committed entry.
pub(crate) fn decode_snapshot_header(
    bytes: &[u8],
    committed: Option<LogId>,
) -> Result<SnapshotHead, TransportError> {
    let (vote, meta): SnapshotHead = decode(bytes)?;
    check_vote(&vote)?;
    let Some(last) = meta.last_log_id else {
        return Err(protocol_violation("the snapshot covers nothing"));
    };
    if last.committed_leader_id() > vote.leader_id() || last.index() == u64::MAX {
        return Err(protocol_violation("the snapshot is from a later term than its leader"));
    }
    if committed.is_some_and(|c| last > c && last.index() <= c.index()) {
        return Err(protocol_violation(
            "the snapshot contradicts the entries that this coordinator has committed",
        ));
    }
    Ok((vote, meta))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use openraft::EntryPayload;
    use openraft::impls::leader_id_adv::LeaderId;
    use openraft::vote::RaftLeaderId as _;
    use proptest::prelude::*;

    use super::*;
    use crate::types::{EntryBytes, RaftLogEntry};

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(LeaderId::new(term, 1), index)
    }

    fn request(indexes: &[u64]) -> AppendEntriesRequest<Types> {
        AppendEntriesRequest {
            vote: RaftVote::new_committed(2, 1),
            prev_log_id: Some(id(1, 4)),
            entries: indexes
                .iter()
                .map(|i| {
                    RaftLogEntry::new(id(2, *i), EntryPayload::Normal(EntryBytes(Bytes::from("x"))))
                })
                .collect(),
            leader_commit: Some(id(1, 4)),
        }
    }

    #[test]
    fn only_a_transfer_arrives_as_ordered_by_the_voters_leader() {
        let leader = RaftVote::new_committed(2, 1);
        for leadership_transfer_from in [None, Some(leader)] {
            let (vote, last_log_id) = (RaftVote::new(3, 2), Some(id(2, 9)));
            let sent = openraft::raft::VoteRequest { vote, last_log_id, leadership_transfer_from };
            let read: VoteRequest = decode(&encode(&VoteRequest::from(sent.clone()))).unwrap();
            assert_eq!(read.for_voter(leader), sent);
        }
    }

    #[test]
    fn an_append_request_survives_the_wire_and_one_with_a_hole_is_refused() {
        let good = encode(&request(&[5, 6]));
        assert_eq!(decode_append(&good).unwrap().entries.len(), 2);
        for bad in [&[6][..], &[5, 7], &[4], &[5, 5]] {
            decode_append(&encode(&request(bad))).unwrap_err();
        }
    }

    #[test]
    fn a_candidate_may_not_append() {
        let mut bad = request(&[5]);
        bad.vote = RaftVote::new(2, 1);
        decode_append(&encode(&bad)).unwrap_err();
    }

    #[test]
    fn a_body_of_another_version_is_refused_by_name() {
        let text = decode::<RaftVote>(&[9, 0, 0]).unwrap_err().to_string();
        assert!(text.contains("version 9"), "{text}");
    }

    #[test]
    fn a_snapshot_that_contradicts_what_is_committed_is_refused() {
        let meta = SnapshotMeta { last_log_id: Some(id(2, 7)), ..Default::default() };
        let head = encode(&(RaftVote::new_committed(2, 1), meta));
        decode_snapshot_header(&head, None).unwrap();
        decode_snapshot_header(&head, Some(id(1, 6))).unwrap();
        decode_snapshot_header(&head, Some(id(1, 7))).unwrap_err();
        decode_snapshot_header(&head, Some(id(1, 8))).unwrap_err();
    }

    proptest! {
        #[test]
        fn no_bytes_make_the_decoders_panic(mut bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            if let Some(first) = bytes.first_mut() {
                *first = WIRE_VERSION;
            }
            let _ = decode_append(&bytes);
            let _ = decode_snapshot_header(&bytes, Some(id(1, 1)));
            let _ = decode::<VoteRequest>(&bytes);
            let _ = decode::<openraft::raft::TransferLeaderRequest<Types>>(&bytes);
        }
    }
}
