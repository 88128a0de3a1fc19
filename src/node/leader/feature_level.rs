//! Raises the cluster's feature level once every coordinator supports a higher one.
//!
//! A raised level ends the possibility of a downgrade, so the leader raises it only if it is
//! certain that no operator holds it and that no coordinator may run an older release.

use regent_core::command::{ClusterCommand, StateCommand};
use regent_core::id::NodeId;
use regent_core::reply::Reply;
use regent_core::state::version::{FEATURE_LEVEL, FIRST_FEATURE_LEVEL};
use regent_raft::api::ConsensusStatus;

use crate::context::NodeContext;

/// A reason for keeping the feature level that the leader writes to its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LevelBlocker {
    /// An operator holds the level.
    Hold,
    /// This coordinator is being added, and has not reported its release yet.
    Joining(NodeId),
}

impl LevelBlocker {
    fn log(self, level: u32) {
        match self {
            Self::Hold => tracing::info!(
                level,
                "not raising the feature level, because an operator holds it; run `regent members \
                 feature-level --raise` to complete the upgrade"
            ),
            Self::Joining(node) => tracing::info!(
                %node,
                level,
                "not raising the feature level, because a coordinator that is being added has \
                 not joined yet and may run an older release; features of the new release stay \
                 disabled until then"
            ),
        }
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
        if self.next_feature_level(logged).is_none() || !self.catch_up(term).await {
            return;
        }
        let Some(to) = self.next_feature_level(logged) else { return };
        let command = StateCommand::Cluster(ClusterCommand::RaiseFeatureLevel { to });
        match self.propose_as_cluster(&command).await {
            Some(Reply::Rejected(why)) => {
                tracing::warn!(%why, to, "cannot raise the feature level")
            }
            Some(_) => tracing::info!(to, "raised the feature level"),
            None => {}
        }
    }

    fn next_feature_level(&self, logged: &mut Option<LevelBlocker>) -> Option<u32> {
        let (level, is_held) = {
            let state = self.state.read();
            (state.feature_level(), state.is_feature_level_held())
        };
        if level >= FEATURE_LEVEL {
            return None;
        }
        // A new cluster has no previous release to support, and does not wait for additions.
        let joining = self.additions.waiting().first().map(|(node, _)| *node);
        let joining = joining.filter(|_| level > FIRST_FEATURE_LEVEL);
        let blocker =
            if is_held { Some(LevelBlocker::Hold) } else { joining.map(LevelBlocker::Joining) };
        let previous = std::mem::replace(logged, blocker);
        if let Some(blocker) = blocker {
            if previous != Some(blocker) {
                blocker.log(level);
            }
            return None;
        }
        // Fetch the status again, because the leader may just have added a learner.
        let status = self.consensus.fresh_status();
        let others = status.members.iter().map(|(id, ..)| *id).filter(|id| *id != self.node);
        self.comparison.common_feature_level(others).filter(|to| *to > level)
    }
}
