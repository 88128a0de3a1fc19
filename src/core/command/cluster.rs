//! Commands about the cluster as a whole.

use serde::{Deserialize, Serialize};

use crate::authz::Verb;
use crate::id::{Incarnation, NodeId, Nonce};
use crate::state::recovery::TierTargets;
use crate::state::version::{DRILLS_LEVEL, FIRST_FEATURE_LEVEL};
use crate::timing::Timing;

/// The cluster row, the members, and records that no table holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterCommand {
    /// First entry of a cluster's life: its name and the timing that it promises.
    Bootstrap { incarnation: Incarnation, cluster: String, timing: Timing },
    /// After a restore or a quorum-loss recovery: all sessions and leases are void, and nothing is
    /// granted while a lease of before with a ttl of `hold_ms` may be believed in (`None`: as long as
    /// the longest ttl known). Never in a log: an offline verb applies it before the new life's first
    /// snapshot.
    BeginIncarnation { incarnation: Incarnation, reason: String, hold_ms: Option<u64> },
    /// Changes the Raft profile's promises; refused while a session's ttl would break C6.
    SetTiming { timing: Timing },
    /// Every member can read this level's commands; it only rises.
    RaiseFeatureLevel { to: u32 },
    /// A node started: its disk, its boot counter (protocol.md B).
    RecordBoot { node: NodeId, disk: u64, boot: u64, nonce: Nonce },
    /// A member was asked to be added: its id is this entry's revision.
    AllocateNode { label: String },
    /// Something people must be able to find later that no table holds (membership, backup, ...).
    RecordAct { verb: Verb, resource: String, outcome: String, reason: String },
    /// Attempts that were refused before they became commands (S14).
    RecordRefusals { refusals: Vec<Refusal> },
    /// The leader waited until no holder of the life before `incarnation` can believe in its lease:
    /// elections are granted again.
    OpenGrants { incarnation: Incarnation },
    /// Replaces the recovery targets of a tier.
    SetTargets { tier: u32, targets: TierTargets },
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
        }
    }

    pub(super) fn attempt(&self) -> &'static str {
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
        }
    }
}

/// One refused attempt, for the audit chain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    /// The caller, as its certificate said.
    pub by: String,
    /// What was tried.
    pub verb: Verb,
    /// On what.
    pub resource: String,
    /// Why it was refused.
    pub reason: String,
    /// How often since the last record of the same kind.
    pub count: u32,
}
