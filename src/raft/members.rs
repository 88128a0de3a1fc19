//! Changes of the membership, and the transfer of leadership.
//!
//! A change must never leave a configuration that cannot form a quorum of live members, and a
//! change that was interrupted half-way (a joint configuration) must be finished: while it lasts,
//! two quorums are needed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{InitializeError, RaftError};
use openraft::{ChangeMembers, RaftMetrics};
use regent_core::id::NodeId;

use crate::api::{ConsensusError, RaftMember};
use crate::consensus::{Consensus, ConsensusInner, from_fatal_error, from_raft_error};
use crate::status::millis_since;
use crate::types::Types;

/// A membership change takes two commits; this long is patience, not expectation.
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// A transfer that was not done within this many of the longest election timeouts, and not within
/// [`TRANSFER_LEAST`], has failed.
const TRANSFER_TIMEOUT_FACTOR: u32 = 4;

/// However short elections are: a handover takes several synced writes on each of two disks, one
/// after the other, and a disk may take long for each.
const MIN_TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// A voter that this many of the longest election timeouts did not bring an answer from is away.
const LIVENESS_TIMEOUT_FACTOR: u32 = 2;

/// What the leader knows about another member.
struct PeerProgress {
    matched: Option<u64>,
    /// Heard from within two of the longest election timeouts.
    live: bool,
}

fn refuse<T>(why: String) -> Result<T, ConsensusError> {
    Err(ConsensusError::Membership(why))
}

impl Consensus {
    /// Makes this fresh node the first of a cluster with these voters.
    ///
    /// # Errors
    /// [`ConsensusError::Membership`] when it is not fresh.
    pub async fn initialize(
        &self,
        members: BTreeMap<NodeId, RaftMember>,
    ) -> Result<(), ConsensusError> {
        self.inner.check_storage()?;
        let members: BTreeMap<u64, RaftMember> =
            members.into_iter().map(|(id, m)| (id.0, m)).collect();
        match self.inner.raft.initialize(members).await {
            Ok(()) => Ok(()),
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {
                refuse("this coordinator is already part of a cluster".into())
            }
            Err(RaftError::APIError(InitializeError::NotInMembers(_))) => {
                refuse("the initial coordinators must include this coordinator".into())
            }
            Err(RaftError::APIError(InitializeError::InvalidMembership(why))) => {
                refuse(format!("the list of initial coordinators is not valid: {why}"))
            }
            Err(RaftError::Fatal(e)) => Err(from_fatal_error(e)),
        }
    }

    /// Whether this node has ever been part of a cluster.
    ///
    /// # Errors
    /// [`ConsensusError::Stopped`].
    pub async fn is_initialized(&self) -> Result<bool, ConsensusError> {
        self.inner.raft.is_initialized().await.map_err(from_fatal_error)
    }

    /// Adds a member without a vote (leader only), or changes a member's addresses.
    ///
    /// # Errors
    /// [`ConsensusError::Membership`] when another change is under way.
    pub async fn add_learner(&self, id: NodeId, member: RaftMember) -> Result<(), ConsensusError> {
        let nodes = BTreeMap::from([(id.0, member)]);
        let known = self.inner.member_ids().contains(&id.0);
        let change =
            if known { ChangeMembers::SetNodes(nodes) } else { ChangeMembers::AddNodes(nodes) };
        self.inner.change_membership(change, true).await
    }

    /// Gives a learner a vote, if it has caught up (leader only).
    ///
    /// # Errors
    /// [`ConsensusError::Membership`] says what it lacks.
    pub async fn promote(&self, id: NodeId) -> Result<(), ConsensusError> {
        self.check_promotable(id).await?;
        self.inner.change_membership(ChangeMembers::AddVoterIds(BTreeSet::from([id.0])), true).await
    }

    /// Gives the learner `new` the vote of `old` in one change, and removes `old` (leader only). A leader
    /// that is to be replaced hands over first, as in [`Self::remove`].
    ///
    /// # Errors
    /// [`ConsensusError::Membership`] says why not.
    pub async fn replace(&self, new: NodeId, old: NodeId) -> Result<(), ConsensusError> {
        self.check_promotable(new).await?;
        let mut voters: BTreeSet<u64> = self.inner.voters().into_iter().collect();
        if !voters.remove(&old.0) {
            return refuse(format!("coordinator {old} is not a voter"));
        }
        voters.insert(new.0);
        self.step_down_if_self(old).await?;
        self.inner.change_membership(ChangeMembers::ReplaceAllVoters(voters), false).await
    }

    /// A leader does not take its own vote away: it hands over, and names the node to ask.
    async fn step_down_if_self(&self, id: NodeId) -> Result<(), ConsensusError> {
        if id != self.inner.config.id {
            return Ok(());
        }
        let leader = self.transfer_leader(None).await?;
        let member = self.inner.member(leader).unwrap_or_default();
        Err(ConsensusError::NotLeader { leader: Some((leader, member)) })
    }

    /// Whether another member answers this leader, and has nearly all of its log.
    pub fn is_caught_up(&self, id: NodeId) -> bool {
        let last = self.inner.raft.metrics().borrow_watched().last_log_index.unwrap_or(0);
        let (peer, most) = (self.inner.peer_progress(id), self.inner.config.promote_lag_entries);
        peer.live && peer.matched.is_some_and(|at| last.saturating_sub(at) <= most)
    }

    async fn check_promotable(&self, id: NodeId) -> Result<(), ConsensusError> {
        self.inner.require_leader()?;
        if self.inner.voters().contains(&id.0) {
            return refuse(format!("coordinator {id} is already a voter"));
        }
        if !self.inner.member_ids().contains(&id.0) {
            return refuse(format!("coordinator {id} is not a member: add it as a learner first"));
        }
        self.inner.count_reachable(&[id.0], 1).await;
        let last = self.inner.raft.metrics().borrow_watched().last_log_index.unwrap_or(0);
        let peer = self.inner.peer_progress(id);
        if !peer.live {
            return refuse(format!("coordinator {id} does not answer"));
        }
        let lag = last.saturating_sub(peer.matched.unwrap_or(0));
        if peer.matched.is_none() || lag > self.inner.config.promote_lag_entries {
            return refuse(format!(
                "coordinator {id} is {lag} entries behind, at most {} are allowed for a new \
                 voter: try again when it has caught up",
                self.inner.config.promote_lag_entries
            ));
        }
        Ok(())
    }

    /// Removes a member, voter or learner, if the rest has a live quorum (leader only). A leader
    /// that is asked to remove itself hands leadership over and answers
    /// [`ConsensusError::NotLeader`]: the next leader removes it.
    ///
    /// # Errors
    /// [`ConsensusError::Membership`] says why not.
    pub async fn remove(&self, id: NodeId) -> Result<(), ConsensusError> {
        self.inner.require_leader()?;
        let voters = self.inner.voters();
        if !voters.contains(&id.0) {
            if !self.inner.member_ids().contains(&id.0) {
                return refuse(format!("coordinator {id} is not a member"));
            }
            return self
                .inner
                .change_membership(ChangeMembers::RemoveNodes(BTreeSet::from([id.0])), true)
                .await;
        }
        let rest: Vec<u64> = voters.into_iter().filter(|v| *v != id.0).collect();
        if rest.is_empty() {
            return refuse("the last voter cannot be removed".into());
        }
        let need = rest.len() / 2 + 1;
        let live = self.inner.count_reachable(&rest, need).await;
        if live < need {
            return refuse(format!(
                "without coordinator {id}, a majority would need {need} of {} voters, but only \
                 {live} are reachable",
                rest.len()
            ));
        }
        self.step_down_if_self(id).await?;
        let ids = BTreeSet::from([id.0]);
        self.inner.change_membership(ChangeMembers::RemoveVoters(ids.clone()), false).await?;
        if self.inner.member_ids().contains(&id.0) {
            // An earlier removal had stopped half-way. Finishing it made a learner of the node, so
            // that there was no vote left to remove, and nothing was.
            self.inner.change_membership(ChangeMembers::RemoveNodes(ids), true).await?;
        }
        Ok(())
    }

    /// Hands leadership to `to`, or to the most caught-up voter. Returns the new leader once it is
    /// known here. From the handover until the next election there is no leader. So `to` must
    /// answer, and must have everything that is in the log here.
    ///
    /// # Errors
    /// [`ConsensusError::Membership`] when no voter can take over, or no new leader was seen in
    /// time. In the second case, the chosen voter may still be elected.
    pub async fn transfer_leader(&self, to: Option<NodeId>) -> Result<NodeId, ConsensusError> {
        self.inner.require_leader()?;
        let me = self.inner.config.id;
        let to = match to {
            Some(to) if to == me => return Ok(me),
            Some(to) if !self.inner.voters().contains(&to.0) => {
                return refuse(format!("coordinator {to} is not a voter"));
            }
            Some(to) => {
                self.inner.wait_until_caught_up(to).await?;
                to
            }
            None => {
                let others = self.inner.voters().into_iter().filter(|id| *id != me.0);
                self.inner.count_reachable(&others.collect::<Vec<_>>(), 1).await;
                match self.inner.best_successor() {
                    Some(to) => to,
                    None => {
                        return refuse(
                            "leadership cannot be transferred, because no other voter answers"
                                .into(),
                        );
                    }
                }
            }
        };
        let limit = self.inner.config.timing.election_max_ms * u64::from(TRANSFER_TIMEOUT_FACTOR);
        let limit = Duration::from_millis(limit).max(MIN_TRANSFER_TIMEOUT);
        match tokio::time::timeout(limit, self.inner.transfer_until_replaced(to)).await {
            Ok(result) => result,
            Err(_) => refuse(format!(
                "coordinator {to} has not taken over as leader within {limit:?}, but may still do \
                 so"
            )),
        }
    }

    /// Finishes an interrupted membership change, if there is one (leader only). The node does so
    /// by itself as well, a little later.
    ///
    /// # Errors
    /// As for any proposal.
    pub async fn finish_joint_config(&self) -> Result<(), ConsensusError> {
        self.inner.require_leader()?;
        let _guard = self.inner.membership_lock.lock().await;
        self.inner.finish_joint_locked().await
    }
}

impl ConsensusInner {
    /// The caller holds `membership`.
    pub(crate) async fn finish_joint_locked(&self) -> Result<(), ConsensusError> {
        let target = {
            let metrics = self.raft.server_metrics();
            let metrics = metrics.borrow_watched();
            match metrics.membership_config.get_joint_config().as_slice() {
                [_, .., last] => last.clone(),
                _ => return Ok(()),
            }
        };
        self.change_locked(ChangeMembers::ReplaceAllVoters(target), true).await
    }

    async fn change_membership(
        &self,
        change: ChangeMembers<u64, RaftMember>,
        retain: bool,
    ) -> Result<(), ConsensusError> {
        self.require_leader()?;
        self.check_storage()?;
        let _guard = self.membership_lock.try_lock().map_err(|_| {
            ConsensusError::Membership(
                "another membership change is under way; retry when it \
                has finished"
                    .into(),
            )
        })?;
        self.finish_joint_locked().await?;
        self.change_locked(change, retain).await
    }

    async fn change_locked(
        &self,
        change: ChangeMembers<u64, RaftMember>,
        retain: bool,
    ) -> Result<(), ConsensusError> {
        self.wait_for_first_commit().await;
        let change = self.raft.change_membership(change, retain);
        match tokio::time::timeout(MEMBERSHIP_CHANGE_TIMEOUT, change).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(from_raft_error(self.config.id, error)),
            Err(_) => Err(ConsensusError::Unknown),
        }
    }

    /// For safety, openraft refuses a change until the leader has committed an entry of its own term. A new
    /// leader waits for that commit here. Without a quorum the wait ends, and the change reports the reason.
    async fn wait_for_first_commit(&self) {
        let limit = self.config.timing.election_max_ms * u64::from(LIVENESS_TIMEOUT_FACTOR);
        let is_settled = |now: &RaftMetrics<Types>| {
            let applied = now.last_applied.as_ref().map(|id| id.leader_id.term);
            !now.state.is_leader() || applied == Some(now.current_term)
        };
        let wait = self.raft.wait(Some(Duration::from_millis(limit)));
        let _ = wait.metrics(is_settled, "the first commit of the term").await;
    }

    /// The most caught-up live voter beside this node.
    pub(crate) fn best_successor(&self) -> Option<NodeId> {
        let others = self.voters().into_iter().filter(|id| *id != self.config.id.0);
        others
            .map(|id| (self.peer_progress(NodeId(id)), id))
            .filter(|(peer, _)| peer.live)
            .max_by_key(|(peer, id)| (peer.matched, std::cmp::Reverse(*id)))
            .map(|(_, id)| NodeId(id))
    }

    /// How many of these voters answer; waits for `enough` of them. A leader that was elected a
    /// moment ago has heard from no other node yet, which says nothing about the others. It must
    /// not refuse what it was elected to do, such as to remove the leader before it.
    async fn count_reachable(&self, ids: &[u64], enough: usize) -> usize {
        let me = self.config.id;
        let live = || {
            ids.iter().filter(|id| **id == me.0 || self.peer_progress(NodeId(**id)).live).count()
        };
        let mut metrics = self.raft.metrics();
        let heard = async { while live() < enough && metrics.changed().await.is_ok() {} };
        let limit = self.config.timing.election_max_ms * u64::from(LIVENESS_TIMEOUT_FACTOR);
        let _ = tokio::time::timeout(Duration::from_millis(limit), heard).await;
        live()
    }

    /// Hands over to `to` until another node leads. A candidate campaigns for less time than a disk
    /// may take for one write, so its votes may come too late. If this node is elected again after
    /// that, it tries again.
    async fn transfer_until_replaced(&self, to: NodeId) -> Result<NodeId, ConsensusError> {
        let me = self.config.id.0;
        let mut metrics = self.raft.server_metrics();
        let mut handed_in = None;
        loop {
            let (leader, term) = {
                let now = metrics.borrow_watched();
                (now.current_leader, now.vote.leader_id.term)
            };
            match leader {
                Some(leader) if leader != me => return Ok(NodeId(leader)),
                Some(_) if handed_in != Some(term) => {
                    handed_in = Some(term);
                    self.raft.trigger().transfer_leader(to.0).await.map_err(from_fatal_error)?;
                }
                _ => {}
            }
            if metrics.changed().await.is_err() {
                return Err(ConsensusError::Stopped("shut down".into()));
            }
        }
    }

    /// Waits until voter `to` answers and has everything that is in the log here now. A voter that
    /// lacks some of it could not be elected, and there would be no leader for an election timeout.
    async fn wait_until_caught_up(&self, to: NodeId) -> Result<(), ConsensusError> {
        if self.count_reachable(&[to.0], 1).await == 0 {
            return refuse(format!("coordinator {to} does not answer"));
        }
        let mut metrics = self.raft.metrics();
        let last = metrics.borrow_watched().last_log_index.unwrap_or_default();
        let matched = || self.peer_progress(to).matched.unwrap_or_default();
        let caught_up = async { while matched() < last && metrics.changed().await.is_ok() {} };
        match tokio::time::timeout(MIN_TRANSFER_TIMEOUT, caught_up).await {
            Ok(()) => Ok(()),
            Err(_) => {
                let behind = last.saturating_sub(matched());
                refuse(format!("coordinator {to} is {behind} entries behind the leader's Raft log"))
            }
        }
    }

    fn require_leader(&self) -> Result<(), ConsensusError> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        if metrics.state.is_leader() {
            return Ok(());
        }
        let leader = metrics.current_leader.filter(|id| *id != self.config.id.0);
        let member = |id: u64| metrics.membership_config.get_node(&id).cloned();
        Err(ConsensusError::NotLeader {
            leader: leader.and_then(|id| Some((NodeId(id), member(id)?))),
        })
    }

    pub(crate) fn voters(&self) -> BTreeSet<u64> {
        self.raft.server_metrics().borrow_watched().membership_config.voter_ids().collect()
    }

    fn member_ids(&self) -> BTreeSet<u64> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.nodes().map(|(id, _)| *id).collect()
    }

    fn member(&self, id: NodeId) -> Option<RaftMember> {
        self.raft.server_metrics().borrow_watched().membership_config.get_node(&id.0).cloned()
    }

    fn peer_progress(&self, id: NodeId) -> PeerProgress {
        let metrics = self.raft.metrics();
        let metrics: &openraft::RaftMetrics<Types> = &metrics.borrow_watched();
        let matched = metrics.replication.as_ref().and_then(|r| r.get(&id.0).copied().flatten());
        let heard = metrics.heartbeat.as_ref().and_then(|h| h.get(&id.0).copied().flatten());
        let limit = self.config.timing.election_max_ms * u64::from(LIVENESS_TIMEOUT_FACTOR);
        PeerProgress {
            matched: matched.map(|m| m.index()),
            live: heard.is_some_and(|at| millis_since(*at) <= limit),
        }
    }
}
