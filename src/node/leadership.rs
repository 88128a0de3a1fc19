//! Where the leader is, as far as this node knows: a hint, good for routing requests, never for
//! deciding anything (an isolated leader still believes in itself).

use std::time::Duration;

use regent_core::id::{Locality, NodeId};
use regent_raft::api::ConsensusStatus;
use regent_rpc::convert::status::{self, Leader};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;

use crate::error_status::RETRY_AFTER;

/// Follows the consensus status.
#[derive(Clone)]
pub struct Leadership {
    node: NodeId,
    status: watch::Receiver<ConsensusStatus>,
    /// How long a request waits for an election to end.
    election_wait: Duration,
}

/// The leader in a status, if its address is known.
pub fn leader_of(status: &ConsensusStatus) -> Option<Leader> {
    let node = status.leader?;
    let (_, member, _) = status.members.iter().find(|(id, _, _)| *id == node)?;
    Some(Leader { node, address: member.address.clone() })
}

impl Leadership {
    /// Follows `status` of this node; requests wait up to `patience` for a leader.
    pub fn new(
        node: NodeId,
        status: watch::Receiver<ConsensusStatus>,
        election_wait: Duration,
    ) -> Self {
        Self { node, status, election_wait }
    }

    /// Whether this node believes that it leads.
    pub fn is_leader(&self) -> bool {
        self.status.borrow().is_leader
    }

    /// The leader now.
    pub fn current_leader(&self) -> Option<Leader> {
        leader_of(&self.status.borrow())
    }

    /// Everything known.
    pub fn status(&self) -> ConsensusStatus {
        self.status.borrow().clone()
    }

    /// A receiver of every change.
    pub fn watch(&self) -> watch::Receiver<ConsensusStatus> {
        self.status.clone()
    }

    /// Where this node is, if it is a member.
    pub fn own_locality(&self) -> Option<Locality> {
        let status = self.status.borrow();
        Some(status.members.iter().find(|(id, ..)| *id == self.node)?.1.locality.clone())
    }

    /// This node.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// The instant at which waiting for a leader is given up, within `until`.
    pub fn leader_wait_deadline(&self, until: Instant) -> Instant {
        until.min(Instant::now() + self.election_wait)
    }

    /// Waits for a leader other than `not`.
    ///
    /// # Errors
    /// UNAVAILABLE when there is none by `until`.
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

    /// Returns when this node leads in another term than `term`, or leads or follows otherwise than
    /// that says (`None`: it does not lead).
    pub async fn wait_for_term_change(&self, term: Option<u64>) {
        let mut status = self.status.clone();
        let leads = |s: &ConsensusStatus| s.is_leader.then_some(s.term);
        if status.wait_for(|s| leads(s) != term).await.is_err() {
            // Consensus is gone, and with it whatever could still change.
            std::future::pending::<()>().await;
        }
    }

    /// Returns when a node other than `node` is known to lead.
    pub async fn wait_for_leader_change(&self, node: NodeId) {
        let mut status = self.status.clone();
        let moved = |s: &ConsensusStatus| s.leader.is_some_and(|leader| leader != node);
        let gone = status.wait_for(moved).await.is_err();
        if gone {
            // Consensus is gone; the caller's own deadline ends its wait.
            std::future::pending::<()>().await;
        }
    }
}
