//! The part of an instruction that decides for how long a primary may accept writes.
//!
//! It is small, so that the agent can store it (see [`super::hold_record`]). An agent that restarts while the
//! coordinators are unreachable receives no instruction, and uses the stored terms instead.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::messages::Instruction;
use crate::id::{InstanceName, Revision};
use crate::spec::{CoordinatorLoss, LoweredSync, Policy, ReplicationMode};

/// The terms under which one instance is primary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrimaryTerms {
    /// Whether commits wait for standbys.
    pub mode: ReplicationMode,
    /// The policy's `ttl_ms`.
    pub ttl_ms: u64,
    /// The primary may continue without the coordinators (protocol.md K).
    pub holds: bool,
    /// The hold limit, or 0 if there is none. A pause suspends it.
    pub hold_limit_ms: u64,
    /// The hard RPO, unless a failover has lifted it (H7).
    pub hard_rpo: Option<HardRpo>,
    /// The policy refuses sessions that lower `synchronous_commit`.
    pub is_strict: bool,
    /// The service is paused.
    pub is_paused: bool,
    /// The pause for which the fencer gives up its deadline (E5). It is `None` if the policy keeps the
    /// deadline.
    pub disarms_for: Option<FencerPause>,
}

/// A declared hard RPO.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HardRpo {
    /// The policy's `rpo_ms`.
    pub ms: u64,
    /// The promotable standbys in other regions. One of them must keep up.
    pub standbys: BTreeSet<InstanceName>,
}

/// A pause, and the number under which the fencer and the renewals know it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FencerPause {
    /// The revision at which the service was paused.
    pub since: Revision,
    /// Usually the same revision. See [`Terms::number_pause`].
    pub number: Revision,
}

impl PrimaryTerms {
    /// The terms of a policy, for a service that is not paused and has no hard RPO.
    pub fn from_policy(policy: &Policy) -> Self {
        Self {
            mode: policy.mode,
            ttl_ms: policy.ttl_ms,
            holds: policy.on_coordinator_loss == CoordinatorLoss::Hold,
            hold_limit_ms: policy.placement.hold_limit_ms,
            hard_rpo: None,
            is_strict: policy.on_lowered_sync == LoweredSync::Strict,
            is_paused: false,
            disarms_for: None,
        }
    }

    /// The terms that an instruction gives to the instance `me`.
    pub fn from_instruction(instruction: &Instruction, me: &InstanceName) -> Self {
        let policy = &instruction.spec.policy;
        let unpaused = Self::from_policy(policy);
        let rpo_ms = policy.placement.hard_rpo_ms().filter(|_| !instruction.is_rpo_lifted);
        let standbys = || instruction.spec.remote_successors(me).cloned().collect();
        let disarms = policy.deadline_in_pause().is_none() && instruction.site.is_none();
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

    /// Gives a new pause a number above `obeyed`, the last pause for which the fencer was disarmed.
    ///
    /// The fencer refuses a lower number, and revisions go back when the coordinators are restored from a
    /// backup. An equal number would let the agent believe that the fencer is already disarmed for this
    /// pause, which is true only for an agent that has just started. `before` are the terms that these
    /// replace.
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

    /// Whether a commit that the sync set has acknowledged can replace the lease (K1). During a pause it
    /// always can, so that the coordinators can be stopped under every policy.
    pub fn allows_quorum_confirmation(&self) -> bool {
        self.mode == ReplicationMode::Quorum && (self.holds || self.is_paused)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_gets_a_number_that_the_fencer_accepts_and_keeps_it() {
        let unpaused = PrimaryTerms::from_policy(&Policy::default_for(ReplicationMode::Quorum));
        let number = |before: Option<&PrimaryTerms>, obeyed| {
            let pause = FencerPause { since: Revision(7), number: Revision(7) };
            let mut terms = PrimaryTerms { disarms_for: Some(pause), ..unpaused.clone() };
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
