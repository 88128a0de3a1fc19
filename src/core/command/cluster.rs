//! Commands about the cluster as a whole.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::authz::Permission;
use crate::id::{Incarnation, NodeId, Nonce};
use crate::reason::Reason;
use crate::state::bindings::Binding;
use crate::state::recovery::TierTargets;
use crate::state::version::{ACCESS_CONTROL_LEVEL, DRILLS_LEVEL, FIRST_FEATURE_LEVEL};
use crate::timing::Timing;

/// The cluster row, the members, and records that no table holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum ClusterCommand {
    /// First entry of a cluster's life: its name and the timing that it promises.
    #[n(0)]
    Bootstrap {
        #[n(0)]
        incarnation: Incarnation,
        #[n(1)]
        cluster: String,
        #[n(2)]
        timing: Timing,
    },
    /// After a restore or a quorum-loss recovery: all sessions and leases are void, and nothing is
    /// granted while a lease of before with a ttl of `hold_ms` may be believed in (`None`: as long as
    /// the longest ttl known). Never in a log: an offline verb applies it before the new life's first
    /// snapshot.
    #[n(1)]
    BeginIncarnation {
        #[n(0)]
        incarnation: Incarnation,
        #[n(1)]
        reason: Reason,
        #[n(2)]
        hold_ms: Option<u64>,
    },
    /// Changes the Raft profile's promises; refused while a session's ttl would break C6.
    #[n(2)]
    SetTiming {
        #[n(0)]
        timing: Timing,
    },
    /// Every member can read this level's commands; it only rises.
    #[n(3)]
    RaiseFeatureLevel {
        #[n(0)]
        to: u32,
    },
    /// A node started: its disk, its boot counter (protocol.md B).
    #[n(4)]
    RecordBoot {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        disk: u64,
        #[n(2)]
        boot: u64,
        #[n(3)]
        nonce: Nonce,
    },
    /// A member was asked to be added: its id is this entry's revision.
    #[n(5)]
    AllocateNode {
        #[n(0)]
        label: String,
    },
    /// Something people must be able to find later that no table holds (membership, backup, ...).
    #[n(6)]
    RecordAct {
        #[n(0)]
        verb: Permission,
        #[n(1)]
        resource: String,
        #[n(2)]
        outcome: String,
        #[n(3)]
        reason: Reason,
    },
    /// Attempts that were refused before they became commands (S14).
    #[n(7)]
    RecordRefusals {
        #[n(0)]
        refusals: Vec<RefusedAttempt>,
    },
    /// The leader waited until no holder of the life before `incarnation` can believe in its lease:
    /// elections are granted again.
    #[n(8)]
    OpenGrants {
        #[n(0)]
        incarnation: Incarnation,
    },
    /// Replaces the recovery targets of a tier.
    #[n(9)]
    SetTargets {
        #[n(0)]
        tier: u32,
        #[n(1)]
        targets: TierTargets,
    },
    /// Replaces the binding of an identity or a pattern. `None` removes it.
    #[n(10)]
    Bind {
        #[n(0)]
        identity: String,
        #[n(1)]
        binding: Option<Binding>,
    },
}

impl ClusterCommand {
    pub(super) fn level(&self) -> u32 {
        match self {
            Self::Bootstrap { .. }
            | Self::BeginIncarnation { .. }
            | Self::SetTiming { .. }
            | Self::RaiseFeatureLevel { .. }
            | Self::RecordBoot { .. }
            | Self::AllocateNode { .. }
            | Self::RecordAct { .. }
            | Self::RecordRefusals { .. }
            | Self::OpenGrants { .. } => FIRST_FEATURE_LEVEL,
            Self::SetTargets { .. } => DRILLS_LEVEL,
            Self::Bind { .. } => ACCESS_CONTROL_LEVEL,
        }
    }

    pub(super) fn audit_action(&self) -> &'static str {
        match self {
            Self::Bootstrap { .. } => "cluster.bootstrap",
            Self::BeginIncarnation { .. } => "cluster.incarnation",
            Self::SetTiming { .. } => "cluster.timing",
            Self::RaiseFeatureLevel { .. } => "cluster.feature_level",
            Self::RecordBoot { .. } => "node.boot",
            Self::AllocateNode { .. } => "node.allocate",
            Self::RecordAct { .. } => "act.record",
            Self::RecordRefusals { .. } => "refusals.record",
            Self::OpenGrants { .. } => "cluster.grants",
            Self::SetTargets { .. } => "targets.set",
            Self::Bind { .. } => "binding.set",
        }
    }
}

/// One refused attempt, for the audit chain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct RefusedAttempt {
    /// The caller, as its certificate said.
    #[n(0)]
    pub by: String,
    /// What was tried.
    #[n(1)]
    pub verb: Permission,
    /// On what.
    #[n(2)]
    pub resource: String,
    /// Why it was refused.
    #[n(3)]
    pub reason: String,
    /// How often since the last record of the same kind.
    #[n(4)]
    pub count: u32,
}
