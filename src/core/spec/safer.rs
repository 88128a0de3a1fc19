//! Combines two policies into one that is as safe as both. After a policy change, the combination
//! applies until it is known which policy the primary follows (safer policy rule, C7).

use super::{
    LossBound, OnCoordinatorLoss, OnLossBoundViolation, OnLoweredSyncSettings,
    OnTooFewSyncStandbys, Policy, ReplicationMode,
};

impl Policy {
    /// Returns a policy that refuses whatever either policy refuses, and waits as long as either
    /// waits.
    ///
    /// Fields that affect neither the primary nor any proof (failover scope and timing, survival
    /// goal, waiting for routers) are taken from `self`. Operators must be able to widen the
    /// failover scope when the primary can no longer confirm a new policy.
    ///
    /// Quorum mode is the safer mode, because it accepts neither lease expiry as a proof nor any
    /// loss as small enough. The fence acknowledgements that it requires also satisfy lease mode.
    #[must_use]
    pub fn stricter_with(&self, other: &Self) -> Self {
        let either = |is: fn(&Self) -> bool| is(self) || is(other);
        Self {
            mode: match either(|policy| policy.mode == ReplicationMode::Quorum) {
                true => ReplicationMode::Quorum,
                false => ReplicationMode::Lease,
            },
            ttl_ms: self.ttl_ms.max(other.ttl_ms),
            sync_standbys: self.sync_standbys.max(other.sync_standbys),
            min_sync_standbys: self.min_sync_standbys.max(other.min_sync_standbys),
            on_too_few_sync: match either(|policy| {
                policy.on_too_few_sync == OnTooFewSyncStandbys::Block
            }) {
                true => OnTooFewSyncStandbys::Block,
                false => OnTooFewSyncStandbys::Degrade,
            },
            on_lowered_sync: match either(|policy| {
                policy.on_lowered_sync == OnLoweredSyncSettings::Strict
            }) {
                true => OnLoweredSyncSettings::Strict,
                false => OnLoweredSyncSettings::Report,
            },
            on_coordinator_loss: match either(|it| {
                it.on_coordinator_loss == OnCoordinatorLoss::Stop
            }) {
                true => OnCoordinatorLoss::Stop,
                false => OnCoordinatorLoss::Hold,
            },
            loss_bound: self.loss_bound.safer(&other.loss_bound),
            ..self.clone()
        }
    }
}

impl LossBound {
    fn safer(&self, other: &Self) -> Self {
        let on_violation = match (self.on_violation, other.on_violation) {
            (OnLossBoundViolation::Refuse, _) | (_, OnLossBoundViolation::Refuse) => {
                OnLossBoundViolation::Refuse
            }
            (OnLossBoundViolation::Ask, _) | (_, OnLossBoundViolation::Ask) => {
                OnLossBoundViolation::Ask
            }
            (OnLossBoundViolation::Accept, OnLossBoundViolation::Accept) => {
                OnLossBoundViolation::Accept
            }
        };
        Self {
            max_bytes: self.max_bytes.min(other.max_bytes),
            max_ms: self.max_ms.min(other.max_ms),
            on_violation,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn base() -> Policy {
        Policy::default_for(ReplicationMode::Lease)
    }

    #[test]
    fn each_rule_takes_the_safer_of_both_whichever_came_first() {
        type Change = fn(&mut Policy);
        let with = |change: Change| {
            let mut policy = base();
            change(&mut policy);
            policy
        };
        // One that is safer, one that is laxer, in one field each.
        let table: [(Change, Change); 9] = [
            (|it| it.mode = ReplicationMode::Quorum, |it| it.mode = ReplicationMode::Lease),
            (|it| it.ttl_ms = 9_000, |it| it.ttl_ms = 3_000),
            (|it| it.sync_standbys = 2, |it| it.sync_standbys = 1),
            (|it| it.min_sync_standbys = 2, |it| it.min_sync_standbys = 1),
            (
                |it| it.on_too_few_sync = OnTooFewSyncStandbys::Block,
                |it| it.on_too_few_sync = OnTooFewSyncStandbys::Degrade,
            ),
            (
                |it| it.on_lowered_sync = OnLoweredSyncSettings::Strict,
                |it| it.on_lowered_sync = OnLoweredSyncSettings::Report,
            ),
            (
                |it| it.on_coordinator_loss = OnCoordinatorLoss::Stop,
                |it| it.on_coordinator_loss = OnCoordinatorLoss::Hold,
            ),
            (|it| it.loss_bound.max_ms = 10, |it| it.loss_bound.max_ms = 20),
            (
                |it| it.loss_bound.on_violation = OnLossBoundViolation::Refuse,
                |it| it.loss_bound.on_violation = OnLossBoundViolation::Accept,
            ),
        ];
        for (at, (safe, lax)) in table.into_iter().enumerate() {
            let (safe, lax) = (with(safe), with(lax));
            assert_eq!(
                [safe.stricter_with(&lax), lax.stricter_with(&safe)],
                [safe.clone(), safe],
                "line {at}"
            );
        }
    }

    prop_compose! {
        fn policies()(
            quorum: bool, ttl_ms in 1_000u64..9_000, k in 0u32..3, least in 0u32..3,
            block: bool, stop: bool, max_ms in 0u64..9, max_bytes in 0u64..9, said in 0usize..3,
        ) -> Policy {
            use OnLossBoundViolation::{Accept, Ask, Refuse};
            let said = [Refuse, Ask, Accept][said];
            Policy {
                mode: if quorum { ReplicationMode::Quorum } else { ReplicationMode::Lease },
                ttl_ms,
                sync_standbys: k,
                min_sync_standbys: least,
                on_too_few_sync: match block {
                    true => OnTooFewSyncStandbys::Block,
                    false => OnTooFewSyncStandbys::Degrade,
                },
                on_coordinator_loss: match stop {
                    true => OnCoordinatorLoss::Stop,
                    false => OnCoordinatorLoss::Hold,
                },
                loss_bound: LossBound { max_bytes, max_ms, on_violation: said },
                ..base()
            }
        }
    }

    proptest! {
        #[test]
        fn the_order_of_changes_decides_nothing(a in policies(), b in policies(), c in policies()) {
            prop_assert_eq!(a.stricter_with(&b), b.stricter_with(&a));
            prop_assert_eq!(a.stricter_with(&b).stricter_with(&c), a.stricter_with(&b.stricter_with(&c)));
            prop_assert_eq!(a.stricter_with(&a), a);
        }

        #[test]
        fn it_allows_no_loss_and_no_wait_that_one_of_the_two_would_refuse(
            a in policies(), b in policies(),
        ) {
            let both = a.stricter_with(&b);
            for one in [a, b] {
                prop_assert!(both.ttl_ms >= one.ttl_ms);
                prop_assert!(both.min_sync_standbys >= one.min_sync_standbys);
                prop_assert!(both.loss_bound.max_ms <= one.loss_bound.max_ms);
                prop_assert!(both.loss_bound.max_bytes <= one.loss_bound.max_bytes);
                prop_assert!(both.mode == ReplicationMode::Quorum || one.mode == ReplicationMode::Lease);
            }
        }
    }
}
