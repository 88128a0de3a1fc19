//! The feature level that a policy needs.

use super::policy_key::{KeyKind, PolicyKey};
use super::policy_keys::POLICY_KEYS;
use super::{CoordinatorLoss, Policy, ReplicationMode};
use crate::state::version::{DISASTER_RECOVERY_LEVEL, FIRST_FEATURE_LEVEL, REGIONS_LEVEL};

impl Policy {
    /// The feature level at which a cluster does all that this policy says.
    pub fn level_to_enforce(&self) -> u32 {
        if self.uses_witness_failsafe() || self.placement.hard_rpo_ms().is_some() {
            DISASTER_RECOVERY_LEVEL
        } else if self.placement.hold_limit_ms > 0 {
            self.level().max(REGIONS_LEVEL)
        } else {
            self.level()
        }
    }

    /// Whether the primary goes on without the nodes in lease mode (K7).
    pub fn uses_witness_failsafe(&self) -> bool {
        (self.mode, self.on_coordinator_loss) == (ReplicationMode::Lease, CoordinatorLoss::Hold)
    }

    /// The setting for which the primary's fencer keeps its deadline during a pause (E5), if there is one.
    /// Both are promises about a primary that nobody can reach, and only the deadline keeps them without the
    /// agent.
    pub fn deadline_in_pause(&self) -> Option<&'static str> {
        match self.mode {
            ReplicationMode::Quorum if self.placement.hold_limit_ms > 0 => Some("hold_limit_ms"),
            ReplicationMode::Quorum if self.placement.hard_rpo_ms().is_some() => Some("on_rpo"),
            ReplicationMode::Quorum | ReplicationMode::Lease => None,
        }
    }

    /// The feature level that every member must have before this policy may be in the log.
    pub fn level(&self) -> u32 {
        self.newest_key().map_or(FIRST_FEATURE_LEVEL, |key| key.level)
    }

    /// A key that needs [`Self::level`]. `None`: the first feature level is enough.
    pub fn newest_key(&self) -> Option<&'static PolicyKey> {
        let (mut clone, mut usual) = (self.clone(), Self::default_for(self.mode));
        let is_used = |key: &&PolicyKey| match key.kind {
            KeyKind::Optional(is_set, _) => is_set(self),
            KeyKind::Weights => !self.read_weights.0.is_empty(),
            _ => key.get(&mut clone) != key.get(&mut usual),
        };
        let newer = POLICY_KEYS.iter().filter(|key| key.level > FIRST_FEATURE_LEVEL);
        newer.filter(is_used).max_by_key(|key| key.level)
    }
}
