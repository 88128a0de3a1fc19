//! Tracks which coordinator is the Raft leader, as far as this coordinator knows. This is only a
//! hint for routing requests and must not be used for decisions, because an isolated leader still
//! believes that it leads.

use std::time::Duration;

use regent_core::id::{Locality, NodeId};
use regent_raft::api::ConsensusStatus;
use regent_rpc::convert::status::{self, Leader};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;

use crate::raft_log::error_status::RETRY_AFTER;

/// This coordinator's view of who the Raft leader is, taken from the consensus status.
#[derive(Clone)]
pub struct Leadership {
    node: NodeId,
    status: watch::Receiver<ConsensusStatus>,
    /// How long a request waits for an election to end.
    election_wait: Duration,
}

/// Returns the leader according to `status`, if the leader and its address are known.
pub fn leader_of(status: &ConsensusStatus) -> Option<Leader> {
    let node = status.leader?;
    let (_, member, _) = status.members.iter().find(|(id, _, _)| *id == node)?;
    Some(Leader { node, address: member.address.clone() })
}

impl Leadership {
    /// Creates a view of coordinator `node`'s `status`. Requests wait up to `election_wait` for a
    /// leader.
    pub fn new(
        node: NodeId,
        status: watch::Receiver<ConsensusStatus>,
        election_wait: Duration,
    ) -> Self {
        Self { node, status, election_wait }
    }

    /// True if this coordinator believes that it is the Raft leader.
    pub fn is_leader(&self) -> bool {
        self.status.borrow().is_leader
    }

    /// Returns the current leader, if one is known.
    pub fn current_leader(&self) -> Option<Leader> {
        leader_of(&self.status.borrow())
    }

    /// Returns a copy of the current consensus status.
    pub fn status(&self) -> ConsensusStatus {
        self.status.borrow().clone()
    }

    /// Returns a receiver that follows the consensus status.
    pub fn watch(&self) -> watch::Receiver<ConsensusStatus> {
        self.status.clone()
    }

    /// Returns this coordinator's locality, if it is a member.
    pub fn own_locality(&self) -> Option<Locality> {
        let status = self.status.borrow();
        Some(status.members.iter().find(|(id, ..)| *id == self.node)?.1.locality.clone())
    }

    /// Returns this coordinator's id.
    pub fn own_node_id(&self) -> NodeId {
        self.node
    }

    /// Returns the deadline for waiting for a leader, which is no later than `until`.
    pub fn leader_wait_deadline(&self, until: Instant) -> Instant {
        until.min(Instant::now() + self.election_wait)
    }

    /// Waits until a leader other than `not` is known.
    ///
    /// # Errors
    /// UNAVAILABLE if there is none by `until`.
    pub async fn wait_for_leader(
        &self,
        not: Option<NodeId>,
        until: Instant,
    ) -> Result<Leader, Status> {
        let mut status = self.status.clone();
        let known = |s: &ConsensusStatus| s.leader.is_some() && s.leader != not;
        let waited = tokio::time::timeout_at(until, async {
            loop {
                if known(&status.borrow_and_update())
                    && let Some(leader) = leader_of(&status.borrow())
                {
                    return Some(leader);
                }
                status.changed().await.ok()?;
            }
        });
        match waited.await {
            Ok(Some(leader)) => Ok(leader),
            Ok(None) | Err(_) => Err(status::not_leader(None, RETRY_AFTER)),
        }
    }

    /// Waits until the term in which this coordinator leads differs from `term`, where `None`
    /// stands for not leading.
    pub async fn wait_for_term_change(&self, term: Option<u64>) {
        let mut status = self.status.clone();
        let leads = |s: &ConsensusStatus| s.is_leader.then_some(s.term);
        if status.wait_for(|s| leads(s) != term).await.is_err() {
            // Raft has shut down, so the status will never change again.
            std::future::pending::<()>().await;
        }
    }

    /// Waits until a coordinator other than `node` is known to be the leader.
    pub async fn wait_for_leader_change(&self, node: NodeId) {
        let mut status = self.status.clone();
        let moved = |s: &ConsensusStatus| s.leader.is_some_and(|leader| leader != node);
        let gone = status.wait_for(moved).await.is_err();
        if gone {
            // Raft has shut down. The caller's own deadline ends the wait.
            std::future::pending::<()>().await;
        }
    }
}
