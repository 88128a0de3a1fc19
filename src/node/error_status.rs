//! What a failed proposal or read looks like to the caller: consensus errors as statuses.

use std::time::Duration;

use regent_raft::api::ConsensusError;
use regent_rpc::convert::status::{self, Leader, Refused, rule};
use tonic::{Code, Status};

/// Advice when to come back while there is no leader: well below an election.
pub const RETRY_AFTER: Duration = Duration::from_millis(50);
/// Advice when storage is full or failing: it does not heal in milliseconds.
const STORAGE_RETRY_AFTER: Duration = Duration::from_secs(1);

/// The status for an error of consensus.
pub fn from_consensus_error(error: ConsensusError) -> Status {
    match error {
        ConsensusError::NotLeader { leader } => {
            let leader = leader.map(|(node, member)| Leader { node, address: member.address });
            status::not_leader(leader, RETRY_AFTER)
        }
        ConsensusError::NoQuorum => status::unavailable(
            rule::NOT_LEADER,
            "the leader cannot reach a majority of the coordinators",
            RETRY_AFTER,
        ),
        ConsensusError::Unknown => {
            status::outcome_unknown("the request timed out; it may still take effect")
        }
        ConsensusError::Overloaded => status::overloaded(
            "too many changes are waiting to be written to the Raft log",
            RETRY_AFTER,
        ),
        ConsensusError::Storage(problem) => {
            storage_unavailable(format!("this coordinator cannot write its Raft log: {problem}"))
        }
        ConsensusError::Membership(problem) => {
            status::refused("membership", problem, "see `regent members list`")
        }
        ConsensusError::Stopped(why) => status::unavailable(
            rule::NOT_READY,
            format!("this coordinator has stopped: {why}"),
            RETRY_AFTER,
        ),
    }
}

/// The status for what cannot be written anywhere that counts.
pub fn storage_unavailable(what: String) -> Status {
    status::unavailable(rule::STORAGE, what, STORAGE_RETRY_AFTER)
}

/// If `status` says that the answering node does not lead: where the leader is, if it knew.
pub fn leader_hint(status: &Status) -> Option<Option<Leader>> {
    if status.code() != Code::Unavailable {
        return None;
    }
    let refused = Refused::from_status(status)?;
    (refused.rule == rule::NOT_LEADER).then_some(refused.leader)
}
