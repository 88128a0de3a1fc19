//! Describes how far a coordinator's durable Raft state has advanced, so that a rolled-back disk
//! can be detected.
//!
//! A vote is only replaced by a higher vote, and under one vote the entries that match the leader's
//! log are never truncated. Positions are therefore ordered by vote and then by log, and a disk
//! with a lower position than it once had was rolled back. A position is recorded only after it is
//! flushed, or a power failure would look like a rollback.

use openraft::raft::VoteResponse;
use regent_core::id::{NodeId, Revision};

use crate::api::RpcKind;
use crate::consensus::Consensus;
use crate::types::{LogId, RaftVote, Types, revision_of};
use crate::wire;

/// A coordinator's vote and log position on disk. The field order defines the comparison order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct DurablePosition {
    /// Term of the vote.
    pub term: u64,
    /// The coordinator that received the vote.
    pub leader: NodeId,
    /// The last log entry that is known to match that leader's log, or 0 if there is none.
    pub last: Revision,
}

impl DurablePosition {
    /// Builds a position from openraft's vote and last log id.
    pub(crate) fn from_vote_and_log(vote: Option<RaftVote>, last: Option<LogId>) -> Self {
        let (term, leader) =
            vote.map_or((0, 0), |vote| (vote.leader_id().term, vote.leader_id().node_id));
        Self { term, leader: NodeId(leader), last: revision_of(last) }
    }
}

/// Returns the position that a coordinator has promised by granting a vote in `answer`. Returns
/// `None` for any other response.
pub fn promised_position(kind: RpcKind, answer: &[u8]) -> Option<DurablePosition> {
    if kind != RpcKind::Vote {
        return None;
    }
    let answer: VoteResponse<Types> = wire::decode(answer).ok()?;
    answer.vote_granted.then(|| DurablePosition::from_vote_and_log(Some(answer.vote), None))
}

impl Consensus {
    /// Returns the position that was on disk at startup, including entries that a later leader may
    /// truncate.
    pub fn position_at_start(&self) -> DurablePosition {
        self.inner.position_at_start
    }

    /// Returns the vote and the acknowledged log position that are currently on disk.
    pub fn durable_position(&self) -> DurablePosition {
        self.inner.log.durable_position()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vote_counts_more_than_any_log_under_a_lower_one() {
        let held = |term, leader, last| DurablePosition {
            term,
            leader: NodeId(leader),
            last: Revision(last),
        };
        let rising = [held(0, 0, 0), held(1, 2, 9), held(1, 3, 0), held(1, 3, 4), held(2, 1, 0)];
        assert!(rising.is_sorted());
    }

    #[test]
    fn only_a_vote_that_was_granted_is_a_promise() {
        for granted in [true, false] {
            let vote = RaftVote::new(7, 2);
            let answer = VoteResponse::<Types>::new(vote, None, granted);
            let heard = promised_position(RpcKind::Vote, &wire::encode(&answer));
            let due = DurablePosition { term: 7, leader: NodeId(2), last: Revision(0) };
            assert_eq!(heard, granted.then_some(due));
            assert_eq!(promised_position(RpcKind::PreVote, &wire::encode(&answer)), None);
        }
        assert_eq!(promised_position(RpcKind::Vote, b"nonsense"), None);
    }
}
