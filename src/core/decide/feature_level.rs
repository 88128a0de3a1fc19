//! Decides whether the Raft leader raises the cluster's feature level.
//!
//! A raised level ends the possibility of a downgrade, so the leader raises it only if no operator
//! holds it and no coordinator may run an older release.

use crate::id::NodeId;
use crate::state::ReplicatedState;
use crate::state::version::{FEATURE_LEVEL, FIRST_FEATURE_LEVEL};

/// A reason for keeping the feature level that the leader writes to its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LevelBlocker {
    /// An operator holds the level.
    Hold,
    /// This coordinator is being added, and has not reported its release yet.
    Joining(NodeId),
}

/// Returns the level that the leader should propose, or `None` if the level is already the highest
/// possible one.
///
/// `joining` is a coordinator that is being added. `common` is the highest level that every member
/// supports, if all of them have reported one.
///
/// # Errors
/// Returns what forbids raising the level.
pub fn next_feature_level(
    state: &ReplicatedState,
    joining: Option<NodeId>,
    common: Option<u32>,
) -> Result<Option<u32>, LevelBlocker> {
    let level = state.feature_level();
    match joining {
        _ if level >= FEATURE_LEVEL => Ok(None),
        _ if state.is_feature_level_held() => Err(LevelBlocker::Hold),
        // A new cluster has no previous release to support, and does not wait for additions.
        Some(node) if level > FIRST_FEATURE_LEVEL => Err(LevelBlocker::Joining(node)),
        _ => Ok(common.filter(|to| *to > level)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authz::{AccessRole, Principal};
    use crate::command::{ClusterCommand, CommandEntry, StateCommand};
    use crate::id::{Incarnation, Revision};
    use crate::state::level_hold::LEVEL_HOLD_IDENTITY;
    use crate::time::WallMs;
    use crate::timing::RaftTimingProfile;

    const OLD: u32 = FEATURE_LEVEL - 1;

    fn cluster(level: u32, is_held: bool) -> ReplicatedState {
        let (incarnation, timing) = (Incarnation { counter: 1, id: 1 }, RaftTimingProfile::LAN);
        let (identity, binding) = (LEVEL_HOLD_IDENTITY.to_owned(), is_held.then(Default::default));
        let leader = Principal::cluster_identity();
        let commands = [
            (
                leader.clone(),
                ClusterCommand::Bootstrap { incarnation, cluster: "c".into(), timing },
            ),
            (leader, ClusterCommand::RaiseFeatureLevel { to: level }),
            (Principal::new(AccessRole::Admin, "ann"), ClusterCommand::Bind { identity, binding }),
        ];
        let mut state = ReplicatedState::default();
        for (revision, (by, command)) in (1..).zip(commands) {
            let entry = CommandEntry::new(WallMs(1), by, None, &StateCommand::Cluster(command));
            state.apply(Revision(revision), &entry.encode());
        }
        assert_eq!((state.feature_level(), state.is_feature_level_held()), (level, is_held));
        state
    }

    #[test]
    fn the_level_rises_only_without_a_hold_an_addition_or_an_older_coordinator() {
        let (joining, newest) = (Some(NodeId(4)), Some(FEATURE_LEVEL));
        for (level, is_held, joining, common, expected) in [
            (OLD, false, None, newest, Ok(newest)),
            (OLD, false, None, Some(OLD), Ok(None)),
            (OLD, false, None, None, Ok(None)),
            (OLD, true, None, newest, Err(LevelBlocker::Hold)),
            (OLD, false, joining, newest, Err(LevelBlocker::Joining(NodeId(4)))),
            (FIRST_FEATURE_LEVEL, false, joining, newest, Ok(newest)),
            (FEATURE_LEVEL, true, joining, newest, Ok(None)),
        ] {
            let found = next_feature_level(&cluster(level, is_held), joining, common);
            assert_eq!(found, expected, "level {level}, held: {is_held}, {joining:?}, {common:?}");
        }
    }
}
