//! The settings from the coordinators that determine for how long a primary may accept writes.
//!
//! They are a small subset of the full instruction, so that the agent can store them (see
//! [`super::hold_record`]). An agent that restarts while the coordinators are unreachable receives
//! no instruction, and uses the stored terms instead.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::messages::Instruction;
use crate::id::{InstanceName, Revision};
use crate::spec::{OnCoordinatorLoss, OnLoweredSyncSettings, Policy, ReplicationMode};

/// The policy settings and pause state that determine for how long a primary may accept writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrimaryWriteLimits {
    /// Whether commits wait for synchronous standbys (quorum mode) or not (lease mode).
    pub mode: ReplicationMode,
    /// The lease TTL from the policy, in milliseconds.
    pub ttl_ms: u64,
    /// True if failsafe mode is enabled: the primary may continue without the coordinators while
    /// its standbys acknowledge its commits (section K of `protocol.md`).
    pub holds: bool,
    /// How long the primary may continue in failsafe mode after its last lease renewal, in
    /// milliseconds. It is 0 if there is no limit, or while the service is paused.
    pub hold_limit_ms: u64,
    /// The hard RPO to enforce under the recovery point deadline rule (H7). `None` if the policy
    /// has none, or if a failover has lifted it.
    pub hard_rpo: Option<HardRpo>,
    /// True if the policy refuses sessions that lower `synchronous_commit`.
    pub is_strict: bool,
    /// True if the service is paused for maintenance.
    pub is_paused: bool,
    /// The pause for which the fencer drops its deadline, under the maintenance pause rule (E5).
    /// `None` if the service is not paused, if the policy or the feature level keeps the deadline,
    /// or if the service is one half of an active-active pair.
    pub disarms_for: Option<FencerPause>,
}

/// A recovery point objective that the primary enforces by blocking commits when other regions fall
/// too far behind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HardRpo {
    /// The largest allowed data loss, in milliseconds (`rpo_ms` in the policy).
    pub ms: u64,
    /// The promotable standbys in other regions. At least one of them must stay within the RPO.
    pub standbys: BTreeSet<InstanceName>,
}

/// A maintenance pause, with the number that identifies it to the fencer and in lease renewals.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FencerPause {
    /// The Raft log revision at which the service was paused.
    pub since: Revision,
    /// The number that identifies the pause to the fencer. It equals `since`, unless
    /// [`PrimaryWriteLimits::assign_pause_number`] had to raise it.
    pub number: Revision,
}

impl PrimaryWriteLimits {
    /// Returns the terms that `policy` sets, assuming that the service is not paused and has no
    /// hard RPO.
    pub fn from_policy(policy: &Policy) -> Self {
        Self {
            mode: policy.mode,
            ttl_ms: policy.ttl_ms,
            holds: policy.on_coordinator_loss == OnCoordinatorLoss::Hold,
            hold_limit_ms: policy.placement.hold_limit_ms,
            hard_rpo: None,
            is_strict: policy.on_lowered_sync == OnLoweredSyncSettings::Strict,
            is_paused: false,
            disarms_for: None,
        }
    }

    /// Returns the terms that an instruction from the coordinators sets for the instance `me`.
    pub fn from_instruction(instruction: &Instruction, me: &InstanceName) -> Self {
        let policy = &instruction.spec.policy;
        let unpaused = Self::from_policy(policy);
        let rpo_ms = policy.placement.hard_rpo_ms().filter(|_| !instruction.is_rpo_lifted);
        let standbys = || instruction.spec.remote_promotion_candidates(me).cloned().collect();
        let disarms = instruction.site.is_none()
            && policy.deadline_kept_in_pause(instruction.may_disarm_in_quorum_mode).is_none();
        Self {
            hold_limit_ms: if instruction.paused.is_some() { 0 } else { unpaused.hold_limit_ms },
            hard_rpo: rpo_ms.map(|ms| HardRpo { ms, standbys: standbys() }),
            is_paused: instruction.paused.is_some(),
            disarms_for: instruction
                .paused
                .filter(|_| disarms)
                .map(|since| FencerPause { since, number: since }),
            ..unpaused
        }
    }

    /// Gives a new pause a number above `obeyed`, which is the last pause for which the fencer
    /// dropped its deadline. `before` contains the terms that these terms replace.
    ///
    /// The fencer refuses a lower number, and revisions can go backwards when the coordinators are
    /// restored from a backup. An equal number would make the agent believe that the fencer has
    /// already dropped its deadline for this pause, which can be true only for an agent that has
    /// just started.
    pub fn assign_pause_number(&mut self, before: Option<&Self>, obeyed: Revision) {
        let Some(pause) = &mut self.disarms_for else { return };
        match before.and_then(|it| it.disarms_for).filter(|known| known.since == pause.since) {
            Some(known) => *pause = known,
            None if pause.since < obeyed || pause.since == obeyed && before.is_some() => {
                pause.number = obeyed.next();
            }
            None => {}
        }
    }

    /// Returns true if a commit that the synchronous standbys have acknowledged can replace the
    /// lease, under the quorum confirmation rule (K1). In quorum mode this is always allowed during
    /// a pause, so that the coordinators can be stopped for maintenance whatever the policy says.
    pub fn allows_quorum_confirmation(&self) -> bool {
        self.mode == ReplicationMode::Quorum && (self.holds || self.is_paused)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_gets_a_number_that_the_fencer_accepts_and_keeps_it() {
        let unpaused =
            PrimaryWriteLimits::from_policy(&Policy::default_for(ReplicationMode::Quorum));
        let number = |before: Option<&PrimaryWriteLimits>, obeyed| {
            let pause = FencerPause { since: Revision(7), number: Revision(7) };
            let mut terms = PrimaryWriteLimits { disarms_for: Some(pause), ..unpaused.clone() };
            terms.assign_pause_number(before, Revision(obeyed));
            (terms.disarms_for.map(|it| it.number.0), terms)
        };
        assert_eq!(number(Some(&unpaused), 6).0, Some(7));
        assert_eq!(number(None, 7).0, Some(7), "an earlier agent has obeyed this pause");
        assert_eq!(number(Some(&unpaused), 7).0, Some(8));
        let (after_restore, terms) = number(Some(&unpaused), 900);
        assert_eq!((after_restore, number(Some(&terms), 901).0), (Some(901), Some(901)));
    }
}
