//! Converts the consensus errors of failed proposals and reads to gRPC statuses.

use std::time::Duration;

use regent_raft::api::ConsensusError;
use regent_rpc::convert::status::{self, Leader, Refused, rule};
use tonic::{Code, Status};

/// Retry delay suggested to clients while there is no leader. It is much shorter than an election.
pub const RETRY_AFTER: Duration = Duration::from_millis(50);
/// Retry delay suggested to clients when storage is full or failing, which is not fixed within
/// milliseconds.
const STORAGE_RETRY_AFTER: Duration = Duration::from_secs(1);

/// Converts a consensus error to a gRPC status.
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

/// Returns the UNAVAILABLE status for a write that storage problems prevent.
pub fn storage_unavailable(what: String) -> Status {
    status::unavailable(rule::STORAGE, what, STORAGE_RETRY_AFTER)
}

/// Returns `Some` if `status` says that the responding coordinator is not the leader. The inner
/// value is the leader, if that coordinator knew it.
pub fn leader_hint(status: &Status) -> Option<Option<Leader>> {
    if status.code() != Code::Unavailable {
        return None;
    }
    let refused = Refused::from_status(status)?;
    (refused.rule == rule::NOT_LEADER).then_some(refused.leader)
}
