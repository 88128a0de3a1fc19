//! Raft membership changes and leadership transfer.
//!
//! A change must not leave a configuration whose reachable members cannot form a quorum. An
//! interrupted change must be finished, because its joint configuration needs two quorums for as
//! long as it lasts.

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

/// Timeout of a membership change. A change takes two commits, so it is normally much faster.
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Time limit of a leadership transfer, as a multiple of the longest election timeout. The limit is
/// at least [`MIN_TRANSFER_TIMEOUT`].
const TRANSFER_TIMEOUT_FACTOR: u32 = 4;

/// Minimum time limit of a leadership transfer, which needs several consecutive fsyncs on each of
/// two possibly slow disks.
const MIN_TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// A voter counts as unreachable if it has not responded for this multiple of the longest election
/// timeout.
const LIVENESS_TIMEOUT_FACTOR: u32 = 2;

/// The leader's view of another member's replication progress and reachability.
struct PeerProgress {
    matched: Option<u64>,
    /// True if the member responded within twice the longest election timeout.
    live: bool,
}

fn refuse<T>(why: String) -> Result<T, ConsensusError> {
    Err(ConsensusError::Membership(why))
}

impl Consensus {
    /// Bootstraps a new cluster with these voters on this coordinator.
    ///
    /// # Errors
    /// [`ConsensusError::Membership`] if this coordinator already belongs to a cluster, or the list
    /// of voters is invalid.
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

    /// Returns whether this coordinator has ever been part of a cluster.
    ///
    /// # Errors
    /// [`ConsensusError::Stopped`] if Raft has stopped.
    pub async fn is_initialized(&self) -> Result<bool, ConsensusError> {
        self.inner.raft.is_initialized().await.map_err(from_fatal_error)
    }

    /// Adds a non-voting member, or updates the addresses of an existing member. Works only on the
    /// leader.
    ///
    /// # Errors
    /// [`ConsensusError::Membership`] if another change is in progress.
    pub async fn add_learner(&self, id: NodeId, member: RaftMember) -> Result<(), ConsensusError> {
        let nodes = BTreeMap::from([(id.0, member)]);
        let known = self.inner.member_ids().contains(&id.0);
        let change =
            if known { ChangeMembers::SetNodes(nodes) } else { ChangeMembers::AddNodes(nodes) };
        self.inner.change_membership(change, true).await
    }

    /// Promotes a learner to voter, if it has caught up. Works only on the leader.
    ///
    /// # Errors
    /// [`ConsensusError::Membership`] explains why the learner cannot be promoted.
    pub async fn promote_learner(&self, id: NodeId) -> Result<(), ConsensusError> {
        self.check_promotable(id).await?;
        self.inner.change_membership(ChangeMembers::AddVoterIds(BTreeSet::from([id.0])), true).await
    }

    /// Promotes the learner `new` and removes the voter `old` in one change. Works only on the
    /// leader. If `old` is the leader, it transfers leadership first, as in [`Self::remove_member`].
    ///
    /// # Errors
    /// [`ConsensusError::Membership`] explains why the change was refused.
    pub async fn replace_voter(&self, new: NodeId, old: NodeId) -> Result<(), ConsensusError> {
        self.check_promotable(new).await?;
        let mut voters: BTreeSet<u64> = self.inner.voters().into_iter().collect();
        if !voters.remove(&old.0) {
            return refuse(format!("coordinator {old} is not a voter"));
        }
        voters.insert(new.0);
        self.step_down_if_self(old).await?;
        self.inner.change_membership(ChangeMembers::ReplaceAllVoters(voters), false).await
    }

    /// If `id` is this leader, transfers leadership and returns `NotLeader`, so that the caller
    /// repeats the request on the new leader. A leader never removes its own vote.
    async fn step_down_if_self(&self, id: NodeId) -> Result<(), ConsensusError> {
        if id != self.inner.config.id {
            return Ok(());
        }
        let leader = self.transfer_leader(None).await?;
        let member = self.inner.member(leader).unwrap_or_default();
        Err(ConsensusError::NotLeader { leader: Some((leader, member)) })
    }

    /// True if member `id` responds to this leader and has nearly all of its log.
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

    /// Removes a voter or learner, provided that a quorum of the remaining voters is reachable.
    /// Works only on the leader. A leader that is asked to remove itself transfers leadership and
    /// returns [`ConsensusError::NotLeader`], so that the next leader removes it.
    ///
    /// # Errors
    /// [`ConsensusError::Membership`] explains why the change was refused.
    pub async fn remove_member(&self, id: NodeId) -> Result<(), ConsensusError> {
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
            // An earlier removal was interrupted. Finishing it turned the member into a learner, so
            // `RemoveVoters` had no effect.
            self.inner.change_membership(ChangeMembers::RemoveNodes(ids), true).await?;
        }
        Ok(())
    }

    /// Transfers leadership to `to`, or else to the most up-to-date voter, and returns the new
    /// leader. There is no leader until the election ends, so `to` must be reachable and have this
    /// leader's whole log.
    ///
    /// # Errors
    /// [`ConsensusError::Membership`] if no voter can take over, or no new leader was seen in time.
    /// In the second case, the chosen voter may still be elected.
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

    /// Finishes an interrupted membership change, if there is one. Works only on the leader, which
    /// would also do this automatically a little later.
    ///
    /// # Errors
    /// The same as for any proposal.
    pub async fn finish_joint_config(&self) -> Result<(), ConsensusError> {
        self.inner.require_leader()?;
        let _guard = self.inner.membership_lock.lock().await;
        self.inner.finish_joint_locked().await
    }
}

impl ConsensusInner {
    /// Leaves the joint configuration, if there is one. The caller must hold the membership lock.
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

    /// Returns the most up-to-date reachable voter other than this coordinator.
    pub(crate) fn best_successor(&self) -> Option<NodeId> {
        let others = self.voters().into_iter().filter(|id| *id != self.config.id.0);
        others
            .map(|id| (self.peer_progress(NodeId(id)), id))
            .filter(|(peer, _)| peer.live)
            .max_by_key(|(peer, id)| (peer.matched, std::cmp::Reverse(*id)))
            .map(|(_, id)| NodeId(id))
    }

    /// Returns how many of these voters are reachable, after waiting briefly for `enough` of them.
    /// A newly elected leader has had no responses yet, and would otherwise refuse requests such as
    /// the removal of its predecessor.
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

    /// Transfers leadership to `to`, and repeats the transfer whenever this coordinator is
    /// re-elected. That can happen because a slow disk write may delay the votes beyond the
    /// candidate's election timeout.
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

    /// Waits until voter `to` is reachable and has all entries that are now in this log. A lagging
    /// voter could not win the election, and the cluster would have no leader for an election
    /// timeout.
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
