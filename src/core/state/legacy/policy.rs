//! The legacy positional encoding of a policy in the Raft log and in snapshots. The original fields
//! keep their order, so that old data still decodes. Later fields are stored in new variants of the
//! mode, which are written only when every coordinator can read them ([`Policy::required_feature_level`]).

use serde::{Deserialize, Serialize};

use crate::spec::{
    ApprovalPolicy, AwaitRouters, DetectionTimeouts, FailoverScope, HealthCheckQuery, LossBound,
    OnCoordinatorLoss, OnLoweredSyncSettings, OnTooFewSyncStandbys, Placement, Policy, ReadWeights,
    ReplicationMode, SurvivalTarget,
};
use crate::state::version::{FAILURE_DETECTION_LEVEL, REGIONS_LEVEL};

/// The replication mode, extended with the policy fields that were added later.
///
/// `QuorumStrict` is a variant of the mode because only synchronous commits can have their setting
/// lowered. `Awaits` adds how operations wait for routers, `Placed` adds placement, `Approved` adds
/// approvers and read weights, `Tagged` adds tags, and `Watched` adds failure detection and the
/// health check.
#[derive(Clone, Serialize, Deserialize)]
enum StoredMode {
    Lease,
    Quorum,
    QuorumStrict,
    Awaits {
        mode: BaseMode,
        routers: AwaitRouters,
    },
    Placed {
        mode: BaseMode,
        routers: AwaitRouters,
        placement: Placement,
    },
    Approved {
        mode: BaseMode,
        routers: AwaitRouters,
        placement: Placement,
        approvals: ApprovalPolicy,
        read_weights: ReadWeights,
    },
    Tagged {
        mode: BaseMode,
        routers: AwaitRouters,
        placement: Placement,
        approvals: ApprovalPolicy,
        read_weights: ReadWeights,
        tags: Vec<String>,
    },
    Watched {
        mode: BaseMode,
        routers: AwaitRouters,
        placement: Placement,
        approvals: ApprovalPolicy,
        read_weights: ReadWeights,
        tags: Vec<String>,
        detection: DetectionTimeouts,
        check: Option<Box<HealthCheckQuery>>,
    },
}

/// The first three variants of `StoredMode`. This is a separate type so that `StoredMode` cannot
/// contain itself.
#[derive(Clone, Copy, Serialize, Deserialize)]
enum BaseMode {
    Lease,
    Quorum,
    QuorumStrict,
}

/// A policy in the legacy format. The fields and their order are fixed by existing Raft logs.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct StoredPolicy {
    mode: StoredMode,
    ttl_ms: u64,
    sync_standbys: u32,
    min_sync_standbys: u32,
    on_too_few_sync: OnTooFewSyncStandbys,
    on_coordinator_loss: OnCoordinatorLoss,
    loss_bound: LossBound,
    max_failover_scope: FailoverScope,
    survive: SurvivalTarget,
    restart_grace_ms: u64,
    failover_cooldown_ms: u64,
}

impl From<Policy> for StoredPolicy {
    fn from(policy: Policy) -> Self {
        let mode = match (policy.mode, policy.on_lowered_sync) {
            (ReplicationMode::Lease, _) => BaseMode::Lease,
            (ReplicationMode::Quorum, OnLoweredSyncSettings::Report) => BaseMode::Quorum,
            (ReplicationMode::Quorum, OnLoweredSyncSettings::Strict) => BaseMode::QuorumStrict,
        };
        Self {
            mode: match (mode, policy.await_routers) {
                (mode, routers) if policy.required_feature_level() >= FAILURE_DETECTION_LEVEL => {
                    StoredMode::Watched {
                        mode,
                        routers,
                        placement: policy.placement,
                        approvals: policy.approvals,
                        read_weights: policy.read_weights,
                        tags: policy.tags,
                        detection: policy.detection,
                        check: policy.check,
                    }
                }
                (mode, routers) if !policy.tags.is_empty() => StoredMode::Tagged {
                    mode,
                    routers,
                    placement: policy.placement,
                    approvals: policy.approvals,
                    read_weights: policy.read_weights,
                    tags: policy.tags,
                },
                (mode, routers) if policy.required_feature_level() >= REGIONS_LEVEL => {
                    StoredMode::Approved {
                        mode,
                        routers,
                        placement: policy.placement,
                        approvals: policy.approvals,
                        read_weights: policy.read_weights,
                    }
                }
                (mode, routers) if policy.placement != Placement::default() => {
                    StoredMode::Placed { mode, routers, placement: policy.placement }
                }
                (BaseMode::Lease, AwaitRouters::NONE) => StoredMode::Lease,
                (BaseMode::Quorum, AwaitRouters::NONE) => StoredMode::Quorum,
                (BaseMode::QuorumStrict, AwaitRouters::NONE) => StoredMode::QuorumStrict,
                (mode, routers) => StoredMode::Awaits { mode, routers },
            },
            ttl_ms: policy.ttl_ms,
            sync_standbys: policy.sync_standbys,
            min_sync_standbys: policy.min_sync_standbys,
            on_too_few_sync: policy.on_too_few_sync,
            on_coordinator_loss: policy.on_coordinator_loss,
            loss_bound: policy.loss_bound,
            max_failover_scope: policy.max_failover_scope,
            survive: policy.survive,
            restart_grace_ms: policy.restart_grace_ms,
            failover_cooldown_ms: policy.failover_cooldown_ms,
        }
    }
}

impl From<StoredPolicy> for Policy {
    fn from(stored: StoredPolicy) -> Self {
        let (mut newer, mut watched) = Default::default();
        let (mode, await_routers, placement) = match stored.mode {
            StoredMode::Watched {
                mode,
                routers,
                placement,
                approvals,
                read_weights,
                tags,
                detection,
                check,
            } => {
                (newer, watched) = ((approvals, read_weights, tags), (detection, check));
                (mode, routers, placement)
            }
            StoredMode::Approved { mode, routers, placement, approvals, read_weights } => {
                newer = (approvals, read_weights, Vec::new());
                (mode, routers, placement)
            }
            StoredMode::Tagged { mode, routers, placement, approvals, read_weights, tags } => {
                newer = (approvals, read_weights, tags);
                (mode, routers, placement)
            }
            StoredMode::Lease => (BaseMode::Lease, AwaitRouters::NONE, Placement::default()),
            StoredMode::Quorum => (BaseMode::Quorum, AwaitRouters::NONE, Placement::default()),
            StoredMode::QuorumStrict => {
                (BaseMode::QuorumStrict, AwaitRouters::NONE, Placement::default())
            }
            StoredMode::Awaits { mode, routers } => (mode, routers, Placement::default()),
            StoredMode::Placed { mode, routers, placement } => (mode, routers, placement),
        };
        let ((approvals, read_weights, tags), (detection, check)) = (newer, watched);
        let (mode, on_lowered_sync) = match mode {
            BaseMode::Lease => (ReplicationMode::Lease, OnLoweredSyncSettings::Report),
            BaseMode::Quorum => (ReplicationMode::Quorum, OnLoweredSyncSettings::Report),
            BaseMode::QuorumStrict => (ReplicationMode::Quorum, OnLoweredSyncSettings::Strict),
        };
        Self {
            mode,
            on_lowered_sync,
            ttl_ms: stored.ttl_ms,
            sync_standbys: stored.sync_standbys,
            min_sync_standbys: stored.min_sync_standbys,
            on_too_few_sync: stored.on_too_few_sync,
            on_coordinator_loss: stored.on_coordinator_loss,
            loss_bound: stored.loss_bound,
            max_failover_scope: stored.max_failover_scope,
            survive: stored.survive,
            restart_grace_ms: stored.restart_grace_ms,
            failover_cooldown_ms: stored.failover_cooldown_ms,
            await_routers,
            placement,
            approvals,
            read_weights,
            tags,
            detection,
            check,
            ..Self::default_for(mode)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::OnLossBoundViolation;

    #[test]
    fn a_policy_of_the_first_releases_is_written_and_read_as_it_was() {
        /// As it was when it was derived.
        #[derive(Serialize)]
        struct First {
            mode: ReplicationMode,
            ttl_ms: u64,
            sync_standbys: u32,
            min_sync_standbys: u32,
            on_too_few_sync: OnTooFewSyncStandbys,
            on_coordinator_loss: OnCoordinatorLoss,
            max_bytes: u64,
            max_ms: u64,
            on_violation: OnLossBoundViolation,
            max_failover_scope: FailoverScope,
            survive: SurvivalTarget,
            restart_grace_ms: u64,
            failover_cooldown_ms: u64,
        }
        for mode in [ReplicationMode::Lease, ReplicationMode::Quorum] {
            let policy = Policy::default_for(mode);
            let first = First {
                mode,
                ttl_ms: policy.ttl_ms,
                sync_standbys: policy.sync_standbys,
                min_sync_standbys: policy.min_sync_standbys,
                on_too_few_sync: policy.on_too_few_sync,
                on_coordinator_loss: policy.on_coordinator_loss,
                max_bytes: policy.loss_bound.max_bytes,
                max_ms: policy.loss_bound.max_ms,
                on_violation: policy.loss_bound.on_violation,
                max_failover_scope: policy.max_failover_scope,
                survive: policy.survive,
                restart_grace_ms: policy.restart_grace_ms,
                failover_cooldown_ms: policy.failover_cooldown_ms,
            };
            let bytes = postcard::to_vec(&first).expect("plain");
            assert_eq!(postcard::to_vec(&policy).expect("plain"), bytes);
            assert_eq!(postcard::from_bytes::<Policy>(&bytes).expect("plain"), policy);
        }
    }

    #[test]
    fn a_strict_one_reads_back_and_is_no_word_of_the_first_releases() {
        let base = Policy::default_for(ReplicationMode::Quorum);
        let strict = Policy { on_lowered_sync: OnLoweredSyncSettings::Strict, ..base };
        let bytes = postcard::to_vec(&strict).expect("plain");
        assert_eq!(postcard::from_bytes::<Policy>(&bytes).expect("plain"), strict);
        assert!(postcard::from_bytes::<ReplicationMode>(&bytes).is_err());
    }

    #[test]
    fn one_that_waits_for_routers_reads_back_in_each_mode_and_is_no_word_of_older_releases() {
        for mode in [ReplicationMode::Lease, ReplicationMode::Quorum] {
            for on_lowered_sync in [OnLoweredSyncSettings::Report, OnLoweredSyncSettings::Strict] {
                let await_routers = AwaitRouters { percent: 100, within_ms: 250 };
                let policy = Policy { on_lowered_sync, await_routers, ..Policy::default_for(mode) };
                if mode == ReplicationMode::Lease
                    && on_lowered_sync == OnLoweredSyncSettings::Strict
                {
                    continue;
                }
                let bytes = postcard::to_vec(&policy).expect("plain");
                assert_eq!(postcard::from_bytes::<Policy>(&bytes).expect("plain"), policy);
                assert!(postcard::from_bytes::<BaseMode>(&bytes).is_err());
            }
        }
    }
}
