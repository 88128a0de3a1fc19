//! Determines the cluster feature level that a policy needs, both to be stored in the Raft log and
//! to be fully enforced.

use super::policy_key::{PolicyKey, PolicyKeyType};
use super::policy_keys::POLICY_KEYS;
use super::{OnCoordinatorLoss, Policy, ReplicationMode};
use crate::state::version::{DISASTER_RECOVERY_LEVEL, FIRST_FEATURE_LEVEL, REGIONS_LEVEL};

/// Why a primary's fencer keeps its deadline during a maintenance pause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeadlineCause {
    /// This policy key makes a promise about an unreachable primary, and without the agent only the
    /// deadline enforces it.
    Key(&'static str),
    /// At this feature level, a failover in quorum mode would not notice that the primary can
    /// outlive its lease.
    FeatureLevel,
}

impl Policy {
    /// Returns the feature level at which a cluster enforces everything in this policy.
    pub fn feature_level_to_enforce(&self) -> u32 {
        if self.uses_witness_failsafe() || self.placement.hard_rpo_ms().is_some() {
            DISASTER_RECOVERY_LEVEL
        } else if self.placement.hold_limit_ms > 0 {
            self.required_feature_level().max(REGIONS_LEVEL)
        } else {
            self.required_feature_level()
        }
    }

    /// True if the policy uses failsafe mode in lease mode, where standbys (witnesses) must confirm
    /// the primary while the coordinators are unreachable (witness confirmation rule, K7).
    pub fn uses_witness_failsafe(&self) -> bool {
        (self.mode, self.on_coordinator_loss) == (ReplicationMode::Lease, OnCoordinatorLoss::Hold)
    }

    /// Returns why the primary's fencer keeps its deadline during a maintenance pause (E5), or
    /// `None` if the pause disarms it. `may_disarm_in_quorum_mode` says whether the cluster's
    /// feature level allows that in quorum mode.
    pub fn deadline_kept_in_pause(&self, may_disarm_in_quorum_mode: bool) -> Option<DeadlineCause> {
        match self.mode {
            ReplicationMode::Lease => None,
            _ if self.placement.hold_limit_ms > 0 => Some(DeadlineCause::Key("hold_limit_ms")),
            _ if self.placement.hard_rpo_ms().is_some() => Some(DeadlineCause::Key("on_rpo")),
            _ => (!may_disarm_in_quorum_mode).then_some(DeadlineCause::FeatureLevel),
        }
    }

    /// Returns the feature level that the cluster must have before this policy may enter the Raft
    /// log.
    pub fn required_feature_level(&self) -> u32 {
        self.key_requiring_highest_level().map_or(FIRST_FEATURE_LEVEL, |key| key.level)
    }

    /// Returns a key in use that requires [`Self::required_feature_level`], or `None` if the first
    /// feature level is enough.
    pub fn key_requiring_highest_level(&self) -> Option<&'static PolicyKey> {
        let (mut clone, mut usual) = (self.clone(), Self::default_for(self.mode));
        let is_used = |key: &&PolicyKey| match key.kind {
            PolicyKeyType::Optional(is_set, _) => is_set(self),
            PolicyKeyType::Weights => !self.read_weights.0.is_empty(),
            _ => key.get(&mut clone) != key.get(&mut usual),
        };
        let newer = POLICY_KEYS.iter().filter(|key| key.level > FIRST_FEATURE_LEVEL);
        newer.filter(is_used).max_by_key(|key| key.level)
    }
}
