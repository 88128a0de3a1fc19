//! Changes of the membership: allocate an id, add as learner once the node answers, promote,
//! remove, transfer. Each act is in the audit chain, refused ones as well.
//!
//! Ids come from the log and are never given twice (I9): a reused id would let an old disk vote.
//! An addition waits in this node's memory until the new node answers; if the leader changes
//! meanwhile, the same request sent again gets the same id (deduplicated by the log) and waits
//! there. Nothing is lost but the waiting.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use regent_core::authz::{Permission, Principal};
use regent_core::command::{ClusterCommand, IdempotencyKey as RequestId, StateCommand};
use regent_core::id::{NodeId, Revision};
use regent_core::reply::Reply;
use regent_raft::api::{ConsensusError, ConsensusStatus, RaftMember};
use regent_rpc::backoff::Backoff;
use regent_rpc::channel::{ChannelOptions, connect_lazy};
use regent_rpc::pb::raft::HelloResponse;
use regent_rpc::pb::v1::cluster_service_client::ClusterServiceClient;
use regent_rpc::pb::v1::{ListMembersRequest, ListMembersResponse};
use regent_rpc::tls::ExpectPeer;
use tokio::time::Instant;
use tonic::Status;

use crate::aligned_sleep;
use crate::announced;
use crate::context::NodeContext;
use crate::error_status;
use crate::startup_admission::{HELLO_TIMEOUT, HelloVerdict};

/// How long an addition waits for the new node: time to issue its certificate and start it.
const ADDITION_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// Additions at a time; members change one at a time anyway.
pub const MAX_ADDITIONS: usize = 16;
/// How often the new nodes are asked.
pub const ADDITION_INTERVAL: Duration = Duration::from_millis(500);

/// Subject of readiness under which a removed node says so.
pub const MEMBERSHIP_READINESS_KEY: &str = "membership";
/// How often a node looks whether the cluster goes on without it.
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Longest time between two questions of a node to which nothing new comes: an idle cluster.
const MAX_REMOVAL_QUERY_INTERVAL: Duration = Duration::from_secs(30);

/// Nodes with an id that are not members yet. Only the leader that promised an addition may carry
/// it out, and only while it has led without a pause: another leader may have added the node since,
/// and removed it, and an id is never used again.
#[derive(Default)]
pub struct PendingAdditions {
    waiting: Mutex<BTreeMap<NodeId, PendingAddition>>,
    /// Held from the check of the survival goal until the change of the voters is over.
    voter_change_lock: tokio::sync::Mutex<()>,
}

struct PendingAddition {
    member: RaftMember,
    until: Instant,
    /// The term in which it was promised.
    term: u64,
    /// What the node at the address objected to last; logged once.
    objection: String,
}

impl PendingAdditions {
    /// This node does not lead: it forgets the additions that it promised.
    pub fn clear(&self) {
        self.waiting.lock().clear();
    }

    /// The nodes that wait, each with what stands against it if its address answered.
    pub fn waiting(&self) -> Vec<(NodeId, String)> {
        let waiting = self.waiting.lock();
        waiting.iter().map(|(node, it)| (*node, it.objection.clone())).collect()
    }

    /// The leader of `term` will add the node once it answers.
    pub fn register(&self, node: NodeId, member: RaftMember, term: u64) {
        let until = Instant::now() + ADDITION_TIMEOUT;
        let addition = PendingAddition { member, until, term, objection: String::new() };
        self.waiting.lock().insert(node, addition);
    }

    /// Those of `term` that still have time; the others are dropped.
    pub fn due(&self, term: u64) -> Vec<(NodeId, RaftMember)> {
        let now = Instant::now();
        let mut waiting = self.waiting.lock();
        waiting.retain(|node, it| {
            let late = it.until <= now;
            if late {
                tracing::warn!(
                    %node,
                    address = it.member.address,
                    "a new coordinator did not join in time; add it again once it is running"
                );
            }
            !late && it.term == term
        });
        waiting.iter().map(|(node, it)| (*node, it.member.clone())).collect()
    }

    /// Notes why the process that answers at the node's address cannot be added.
    fn record_objection(&self, node: NodeId, objection: String) {
        if let Some(it) = self.waiting.lock().get_mut(&node)
            && it.objection != objection
        {
            tracing::warn!(
                %node,
                address = it.member.address,
                objection,
                "a new coordinator is reachable, but does not match this cluster (the field \
                 `objection` says how); not adding it yet"
            );
            it.objection = objection;
        }
    }
}

/// The member that a node becomes after this answer to a hello: what the addition says of it,
/// filled with what its own configuration says.
///
/// # Errors
/// What speaks against it, for people.
fn member_from_hello(member: &RaftMember, mut answer: HelloResponse) -> Result<RaftMember, String> {
    let own = announced::member_from_proto(answer.announced.take().unwrap_or_default())?;
    match HelloVerdict::from(answer) {
        HelloVerdict::Yes => announced::merge(member, &own).map_err(|wrong| wrong.to_string()),
        HelloVerdict::Objects { why, .. } | HelloVerdict::NotYet(why) => Err(why),
    }
}

/// Whether a list of members, made after a round among a quorum, says that `node` was removed. Only
/// what is committed counts: a removal under way may come to nothing, and then the node must still
/// vote.
fn confirms_removal(list: &ListMembersResponse, node: NodeId) -> bool {
    !list.committed.is_empty()
        && !list.committed.contains(&node.0)
        && list.members.iter().all(|member| member.id != node.0)
}

impl NodeContext {
    /// Allocates an id and waits (in the background) for the node to answer at its address.
    ///
    /// # Errors
    /// Consensus errors as statuses; RESOURCE_EXHAUSTED when too many additions wait.
    pub async fn add_member(
        &self,
        by: &Principal,
        request: Option<RequestId>,
        member: RaftMember,
        until: Instant,
    ) -> Result<NodeId, Status> {
        self.require_leader()?;
        let known = self.leadership.status();
        if let Some((id, _, _)) = known.members.iter().find(|(_, m, _)| m.address == member.address)
        {
            return Err(regent_rpc::convert::status::refused(
                "already_member",
                format!("coordinator {id} already has the address {}", member.address),
                "give the new coordinator its own address, or remove the old one first",
            ));
        }
        let command =
            StateCommand::Cluster(ClusterCommand::AllocateNode { label: member.label.clone() });
        let reply = self.propose_accepted(by.clone(), request, &command, until).await?;
        let Reply::NodeAllocated { node, .. } = reply else {
            return Err(Status::internal(format!(
                "internal error: unexpected reply while allocating a coordinator id: {reply:?}"
            )));
        };
        if known.members.iter().any(|(id, _, _)| *id == node) {
            return Ok(node);
        }
        let waiting = self.additions.waiting.lock();
        if waiting.len() >= MAX_ADDITIONS && !waiting.contains_key(&node) {
            return Err(regent_rpc::convert::status::quota(
                "additions",
                format!(
                    "{MAX_ADDITIONS} added coordinators are already waiting to join, which is the \
                     limit; start them before you add another"
                ),
            ));
        }
        drop(waiting);
        // In doubt of an older term: then the next look drops it, and the caller asks again.
        self.additions.register(node, member, known.term);
        Ok(node)
    }

    /// One look at the nodes that wait to be added; called on the leader of `term`.
    pub async fn continue_additions(&self, term: u64) {
        let waiting = self.additions.due(term);
        // All are asked at once: a node that never answers costs a timeout, and there may be many.
        let asked = waiting.iter().map(|(node, member)| self.hello_answer(*node, &member.address));
        let answers = join_all(asked).await;
        for ((node, member), answer) in waiting.into_iter().zip(answers) {
            let member = match answer.map(|answer| member_from_hello(&member, answer)) {
                Ok(Ok(member)) => member,
                Ok(Err(objection)) => {
                    self.additions.record_objection(node, objection);
                    continue;
                }
                Err(why) => {
                    tracing::debug!(
                        %node,
                        address = member.address,
                        why,
                        "a new coordinator does not answer yet"
                    );
                    continue;
                }
            };
            let is_still_pending = || self.additions.waiting.lock().contains_key(&node);
            if self.leadership.status().term != term || !is_still_pending() {
                continue;
            }
            let outcome = self.consensus.add_learner(node, member.clone()).await;
            if let Err(ConsensusError::NotLeader { .. }) = outcome {
                self.additions.clear();
                return;
            }
            let resource = format!("node {node} at {}", member.address);
            match &outcome {
                Ok(()) => {
                    tracing::info!(
                        %node,
                        address = member.address,
                        "added a new coordinator as a learner (without a vote)"
                    );
                }
                Err(error) => tracing::warn!(%node, %error, "adding a coordinator failed"),
            }
            self.additions.waiting.lock().remove(&node);
            self.audit_membership_change(&Principal::cluster(), "add", &resource, &outcome).await;
        }
    }

    /// Gives a caught-up learner a vote.
    ///
    /// # Errors
    /// FAILED_PRECONDITION says what it lacks.
    pub async fn promote_member(&self, by: &Principal, node: NodeId) -> Result<(), Status> {
        self.require_leader()?;
        let outcome = self.change_voters(Some(node), None, self.consensus.promote(node)).await;
        self.audit_membership_change(by, "promote", &format!("node {node}"), &outcome).await;
        outcome.map_err(error_status::from_consensus_error)
    }

    /// Gives the caught-up learner `new` the vote of `old`, and removes `old`.
    ///
    /// # Errors
    /// As for a promotion and a removal.
    pub async fn replace_member(
        &self,
        by: &Principal,
        new: NodeId,
        old: NodeId,
        until: Instant,
    ) -> Result<(), Status> {
        self.require_leader()?;
        self.wait_for_audit_handover(old, until).await?;
        let outcome =
            self.change_voters(Some(new), Some(old), self.consensus.replace(new, old)).await;
        self.audit_membership_change(by, "replace", &format!("node {old} by node {new}"), &outcome)
            .await;
        outcome.map_err(error_status::from_consensus_error)
    }

    async fn change_voters(
        &self,
        comes: Option<NodeId>,
        goes: Option<NodeId>,
        change: impl Future<Output = Result<(), ConsensusError>>,
    ) -> Result<(), ConsensusError> {
        let _changing = self.additions.voter_change_lock.lock().await;
        self.check_survival_goal(comes, goes).map_err(ConsensusError::Membership)?;
        change.await
    }

    /// Removes a member.
    ///
    /// # Errors
    /// FAILED_PRECONDITION when the rest could not elect a leader, or would lack audit records at `until`.
    pub async fn remove_member(
        &self,
        by: &Principal,
        node: NodeId,
        until: Instant,
    ) -> Result<(), Status> {
        if self.additions.waiting.lock().remove(&node).is_some() {
            self.audit_membership_change(by, "remove", &format!("node {node}"), &Ok(())).await;
            return Ok(());
        }
        self.require_leader()?;
        self.wait_for_audit_handover(node, until).await?;
        let outcome = self.change_voters(None, Some(node), self.consensus.remove(node)).await;
        self.audit_membership_change(by, "remove", &format!("node {node}"), &outcome).await;
        outcome.map_err(error_status::from_consensus_error)
    }

    /// Hands leadership over; returns the new leader.
    ///
    /// # Errors
    /// FAILED_PRECONDITION when no member can take the leadership over.
    pub async fn transfer(&self, by: &Principal, to: Option<NodeId>) -> Result<NodeId, Status> {
        self.require_leader()?;
        let outcome = self.consensus.transfer_leader(to).await;
        let resource = to.map_or("leader".to_owned(), |to| format!("leader to node {to}"));
        let plain = outcome.as_ref().map(|_| ()).map_err(Clone::clone);
        self.audit_membership_change(by, "transfer", &resource, &plain).await;
        outcome.map_err(error_status::from_consensus_error)
    }

    fn require_leader(&self) -> Result<(), Status> {
        if self.leadership.is_leader() {
            return Ok(());
        }
        Err(regent_rpc::convert::status::not_leader(
            self.leadership.current_leader(),
            error_status::RETRY_AFTER,
        ))
    }

    /// Puts what was done, or refused, into the audit chain. A failure to do so is logged: the act
    /// itself is in the log of Raft already.
    async fn audit_membership_change(
        &self,
        by: &Principal,
        what: &str,
        resource: &str,
        outcome: &Result<(), ConsensusError>,
    ) {
        if matches!(outcome, Err(ConsensusError::NotLeader { .. })) {
            return;
        }
        let outcome = match outcome {
            Ok(()) => "done".to_owned(),
            Err(error) => format!("refused: {error}"),
        };
        self.audit_action(by, Permission::MembersWrite, resource, what, outcome).await;
    }

    /// Puts an act that no table holds into the audit chain.
    pub async fn audit_action(
        &self,
        by: &Principal,
        verb: Permission,
        resource: &str,
        reason: &str,
        outcome: String,
    ) {
        let command = StateCommand::Cluster(ClusterCommand::RecordAct {
            verb,
            resource: resource.to_owned(),
            outcome,
            reason: reason.into(),
        });
        let until = Instant::now() + Duration::from_secs(3);
        if let Err(error) = self.propose(by.clone(), None, &command, until).await {
            tracing::warn!(%error, %verb, resource, "cannot record an action in the audit log");
        }
    }

    /// Finds out that this node was removed, and says so. The cluster does not tell it: the entry
    /// that removes a member is not sent to that member any more. So the node asks while nothing
    /// new comes. It asks ever more rarely, because the cluster may only be idle.
    pub async fn detect_removal(self: Arc<Self>) {
        let mut backoff = Backoff::new(REMOVAL_CHECK_INTERVAL, MAX_REMOVAL_QUERY_INTERVAL);
        let (mut ask_at, mut applied) = (Instant::now(), Revision(0));
        loop {
            aligned_sleep::sleep_aligned(REMOVAL_CHECK_INTERVAL).await;
            let status = self.leadership.status();
            if status.is_leader || status.applied != applied {
                backoff.reset();
                (ask_at, applied) = (Instant::now(), status.applied);
                continue;
            }
            if Instant::now() < ask_at {
                continue;
            }
            if self.is_removed(&status).await {
                break;
            }
            ask_at = Instant::now() + backoff.next_delay();
        }
        // A removed node would ask for votes for ever, and its id is never used again.
        self.consensus.set_votes_allowed(false);
        let why = format!("coordinator {} was removed from the cluster", self.node);
        tracing::error!(
            why,
            "REMOVED: this coordinator was removed from the cluster; stop it. Its data directory \
             can no longer be used"
        );
        self.health.set(MEMBERSHIP_READINESS_KEY, Some(&why));
    }

    /// Whether another member says, after a round among a quorum, that this node is no member.
    /// Silence proves nothing.
    async fn is_removed(&self, status: &ConsensusStatus) -> bool {
        for (node, member, _) in status.members.iter().filter(|(id, _, _)| *id != self.node) {
            let (tls, expect) = (self.tls.clone(), ExpectPeer::Node(*node));
            let options = ChannelOptions::default();
            let Ok(channel) = connect_lazy(&member.address, tls, expect, options) else { continue };
            let mut client = ClusterServiceClient::new(channel);
            let asked =
                client.list_members(self.peers.request(ListMembersRequest {}, HELLO_TIMEOUT));
            if let Ok(Ok(answer)) = tokio::time::timeout(HELLO_TIMEOUT, asked).await {
                return confirms_removal(answer.get_ref(), self.node);
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use regent_rpc::pb::v1::Member;

    use super::*;

    #[test]
    fn only_a_removal_that_is_committed_takes_a_nodes_vote() {
        let list = |members: &[u64], committed: &[u64]| ListMembersResponse {
            stamp: None,
            members: members.iter().map(|id| Member { id: *id, ..Member::default() }).collect(),
            committed: committed.to_vec(),
        };
        for (members, committed, removed) in [
            (&[1, 2][..], &[1, 2][..], true),
            // Under way: it may be undone by the next leader.
            (&[1, 2], &[1, 2, 3], false),
            // Being added, or said by a node that has applied nothing yet.
            (&[1, 2, 3], &[1, 2], false),
            (&[1, 2], &[], false),
        ] {
            let found = confirms_removal(&list(members, committed), NodeId(3));
            assert_eq!(found, removed, "{members:?} {committed:?}");
        }
    }
}
