//! An operator's hold on the feature level, which keeps a downgrade possible after all coordinators
//! have been upgraded.
//!
//! The hold must be set before the upgrade, so it can use only what the previous release can store.
//! It is therefore an access binding for a reserved identity: every release since feature level 18
//! replicates it, includes it in backups, and lets only admins change it.
//!
//! `apply` does not enforce the hold, because an older release that replays the log would reach
//! another result. The Raft leader checks it before it proposes a higher level.

use super::ReplicatedState;

/// The identity whose binding represents the hold. It must never change, because the hold is
/// written and read by different releases.
pub const LEVEL_HOLD_IDENTITY: &str = "observer/regent:feature-level-hold";

impl ReplicatedState {
    /// Returns true if an operator has forbidden raising the feature level.
    pub fn is_feature_level_held(&self) -> bool {
        self.bindings().contains_key(LEVEL_HOLD_IDENTITY)
    }
}
