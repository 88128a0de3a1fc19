//! Changes of the coordinator membership: allocating an id, adding a learner, promoting, removing,
//! and transferring leadership. Every action is recorded in the audit chain, even if it is refused.
//!
//! Under the unique coordinator id rule (I9), the Raft log never assigns an id twice, because a
//! reused id would let an old disk vote. An addition waits in the leader's memory until the new
//! coordinator answers. If the leader changes meanwhile, the repeated request is deduplicated, gets
//! the same id, and waits on the new leader.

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
use crate::cluster::announced;
use crate::cluster::join::{HELLO_TIMEOUT, HelloVerdict};
use crate::context::NodeContext;
use crate::raft_log::error_status;

/// How long an addition waits for the new coordinator. This leaves time to issue its certificate
/// and start it.
const ADDITION_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// Maximum number of pending additions. The membership changes one coordinator at a time anyway.
pub const MAX_PENDING_ADDITIONS: usize = 16;
/// Interval at which the leader contacts the coordinators that are waiting to be added.
pub const ADDITION_INTERVAL: Duration = Duration::from_millis(500);

/// The readiness key under which a coordinator reports that it was removed.
pub const MEMBERSHIP_READINESS_KEY: &str = "membership";
/// Interval at which a coordinator checks whether it has been removed from the cluster.
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Longest interval between removal queries to the peers while no new entries arrive, as in an idle
/// cluster.
const MAX_REMOVAL_QUERY_INTERVAL: Duration = Duration::from_secs(30);

/// The coordinators that have an id but are not members yet. Only the leader that accepted an
/// addition may complete it, and only in the same term. Another leader may have added and removed
/// the coordinator since, and an id must never be reused.
#[derive(Default)]
pub struct PendingMemberAdditions {
    waiting: Mutex<BTreeMap<NodeId, PendingAddition>>,
    /// Held from the check of the survival goal until the change of voters has finished.
    voter_change_lock: tokio::sync::Mutex<()>,
}

struct PendingAddition {
    member: RaftMember,
    until: Instant,
    /// The Raft term in which the addition was accepted.
    term: u64,
    /// The last reason why the process at the address could not be added, kept so that it is logged
    /// only once.
    objection: String,
}

impl PendingMemberAdditions {
    /// Drops all pending additions, because this coordinator is not the leader.
    pub fn clear(&self) {
        self.waiting.lock().clear();
    }

    /// Returns the coordinators that are waiting to be added, each with the last objection to it,
    /// if any.
    pub fn waiting(&self) -> Vec<(NodeId, String)> {
        let waiting = self.waiting.lock();
        waiting.iter().map(|(node, it)| (*node, it.objection.clone())).collect()
    }

    /// Registers a coordinator that the leader of `term` will add once it answers.
    pub fn register(&self, node: NodeId, member: RaftMember, term: u64) {
        let until = Instant::now() + ADDITION_TIMEOUT;
        let addition = PendingAddition { member, until, term, objection: String::new() };
        self.waiting.lock().insert(node, addition);
    }

    /// Returns the unexpired additions of `term`, and drops all others.
    pub fn prune_and_list(&self, term: u64) -> Vec<(NodeId, RaftMember)> {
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

    /// Records why the process that answers at the new coordinator's address cannot be added.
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

/// Builds the membership entry for a new coordinator: the requested `member`, with empty fields
/// filled from its hello response.
///
/// # Errors
/// The objection to adding it, as text for operators.
fn member_from_hello(member: &RaftMember, mut answer: HelloResponse) -> Result<RaftMember, String> {
    let own = announced::member_from_proto(answer.announced.take().unwrap_or_default())?;
    match HelloVerdict::from(answer) {
        HelloVerdict::Yes => {
            announced::merge_member_fields(member, &own).map_err(|wrong| wrong.to_string())
        }
        HelloVerdict::Objects { why, .. } | HelloVerdict::NotYet(why) => Err(why),
    }
}

/// True if a quorum-confirmed member list shows that `node` was removed. Only a committed removal
/// counts, because a removal in progress may fail, and the coordinator must then still vote.
fn confirms_removal(list: &ListMembersResponse, node: NodeId) -> bool {
    !list.committed.is_empty()
        && !list.committed.contains(&node.0)
        && list.members.iter().all(|member| member.id != node.0)
}

impl NodeContext {
    /// Allocates an id for a new coordinator, which is added in the background once it answers at
    /// its address.
    ///
    /// # Errors
    /// Consensus errors as statuses. RESOURCE_EXHAUSTED if too many additions are pending.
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
        let reply = self.propose_or_error(by.clone(), request, &command, until).await?;
        let Reply::NodeAllocated { node, .. } = reply else {
            return Err(Status::internal(format!(
                "internal error: unexpected reply while allocating a coordinator id: {reply:?}"
            )));
        };
        if known.members.iter().any(|(id, _, _)| *id == node) {
            return Ok(node);
        }
        let waiting = self.additions.waiting.lock();
        if waiting.len() >= MAX_PENDING_ADDITIONS && !waiting.contains_key(&node) {
            return Err(regent_rpc::convert::status::quota_exceeded(
                "additions",
                format!(
                    "{MAX_PENDING_ADDITIONS} added coordinators are already waiting to join, which is the \
                     limit; start them before you add another"
                ),
            ));
        }
        drop(waiting);
        // The term may be outdated by now. The next poll then drops the addition, and the caller
        // must repeat the request.
        self.additions.register(node, member, known.term);
        Ok(node)
    }

    /// Contacts each pending coordinator once, and adds those that answer as learners. Called on
    /// the leader of `term`.
    pub async fn add_pending_members(&self, term: u64) {
        let waiting = self.additions.prune_and_list(term);
        // Contact them concurrently, because each one that does not answer costs a full timeout.
        let asked = waiting.iter().map(|(node, member)| self.send_hello(*node, &member.address));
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
            self.audit_membership_change(
                &Principal::cluster_identity(),
                "add",
                &resource,
                &outcome,
            )
            .await;
        }
    }

    /// Makes a caught-up learner a voter.
    ///
    /// # Errors
    /// FAILED_PRECONDITION, with the requirement that is not met.
    pub async fn promote_member(&self, by: &Principal, node: NodeId) -> Result<(), Status> {
        self.require_leader()?;
        let outcome =
            self.change_voters(Some(node), None, self.consensus.promote_learner(node)).await;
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
            self.change_voters(Some(new), Some(old), self.consensus.replace_voter(new, old)).await;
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

    /// Removes a member, or cancels its pending addition.
    ///
    /// # Errors
    /// FAILED_PRECONDITION if the remaining members could not elect a leader, or would still lack
    /// audit records at `until`.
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
        let outcome =
            self.change_voters(None, Some(node), self.consensus.remove_member(node)).await;
        self.audit_membership_change(by, "remove", &format!("node {node}"), &outcome).await;
        outcome.map_err(error_status::from_consensus_error)
    }

    /// Transfers Raft leadership, and returns the new leader.
    ///
    /// # Errors
    /// FAILED_PRECONDITION if no member can take over.
    pub async fn transfer_raft_leadership(
        &self,
        by: &Principal,
        to: Option<NodeId>,
    ) -> Result<NodeId, Status> {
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

    /// Records a membership change, or its refusal, in the audit chain. A failure is only logged,
    /// because the change itself is already in the Raft log.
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

    /// Writes an audit record for an action that changes no table of the replicated state.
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

    /// Detects that this coordinator was removed, and then stops it from voting and marks it
    /// unready.
    ///
    /// The entry that removes a member is not sent to that member, so the coordinator asks its
    /// peers whenever no new entries arrive. It backs off, because the cluster may just be idle.
    pub async fn detect_own_removal(self: Arc<Self>) {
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
        // Otherwise a removed coordinator would campaign forever, although its id is never used
        // again.
        self.consensus.set_votes_allowed(false);
        let why = format!("coordinator {} was removed from the cluster", self.node);
        tracing::error!(
            why,
            "REMOVED: this coordinator was removed from the cluster; stop it. Its data directory \
             can no longer be used"
        );
        self.health.set_unready_reason(MEMBERSHIP_READINESS_KEY, Some(&why));
    }

    /// True if a peer confirms, after a quorum round, that this coordinator is no longer a member.
    /// Unreachable peers prove nothing.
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
