//! Raises the cluster's feature level when [`next_feature_level`] allows it, and logs why it does
//! not.

use regent_core::command::{ClusterCommand, StateCommand};
pub(super) use regent_core::decide::feature_level::LevelBlocker;
use regent_core::decide::feature_level::next_feature_level;
use regent_core::reply::Reply;
use regent_core::state::version::FEATURE_LEVEL;
use regent_raft::api::ConsensusStatus;

use crate::context::NodeContext;

fn log_blocker(blocker: LevelBlocker, level: u32) {
    match blocker {
        LevelBlocker::Hold => tracing::info!(
            level,
            "not raising the feature level, because an operator holds it; run `regent members \
             feature-level --raise` to complete the upgrade"
        ),
        LevelBlocker::Joining(node) => tracing::info!(
            %node,
            level,
            "not raising the feature level, because a coordinator that is being added has not \
             joined yet and may run an older release; features of the new release stay disabled \
             until then"
        ),
    }
}

impl NodeContext {
    /// Returns the feature level that the coordinators' binaries support, if all of them have just
    /// reported the same one. Only the leader knows of a coordinator that is still being added.
    pub(crate) fn supported_feature_level(&self, status: &ConsensusStatus) -> Option<u32> {
        let others = status.members.iter().map(|(id, ..)| *id).filter(|id| *id != self.node);
        let is_known = self.additions.waiting().is_empty();
        (is_known && self.comparison.do_all_support_own_level(others)).then_some(FEATURE_LEVEL)
    }

    /// Proposes the highest level that every member supports, unless something blocks it. `logged`
    /// is the blocker of the previous call, so that each one is logged once.
    pub(super) async fn raise_feature_level(&self, term: u64, logged: &mut Option<LevelBlocker>) {
        // A new leader may not have applied the entry that sets the hold yet, so check again after
        // it has caught up.
        if self.level_to_propose(logged).is_none() || !self.catch_up(term).await {
            return;
        }
        let Some(to) = self.level_to_propose(logged) else { return };
        let command = StateCommand::Cluster(ClusterCommand::RaiseFeatureLevel { to });
        match self.propose_as_cluster(&command).await {
            Some(Reply::Rejected(why)) => {
                tracing::warn!(%why, to, "cannot raise the feature level")
            }
            Some(_) => tracing::info!(to, "raised the feature level"),
            None => {}
        }
    }

    fn level_to_propose(&self, logged: &mut Option<LevelBlocker>) -> Option<u32> {
        let level = self.state.read().feature_level();
        if level >= FEATURE_LEVEL {
            return None;
        }
        // Read the additions before the members. In the other order, a coordinator that becomes a
        // learner between the two reads would be in neither list.
        let joining = self.additions.waiting().first().map(|(node, _)| *node);
        let status = self.consensus.fresh_status();
        let others = status.members.iter().map(|(id, ..)| *id).filter(|id| *id != self.node);
        let common = self.comparison.common_feature_level(others);
        let next = next_feature_level(&self.state.read(), joining, common);
        let previous = std::mem::replace(logged, next.err());
        if let Some(blocker) = logged.filter(|blocker| previous != Some(*blocker)) {
            log_blocker(blocker, level);
        }
        next.ok().flatten()
    }
}
