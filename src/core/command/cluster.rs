//! Commands that affect the whole cluster: bootstrap, incarnations, timing, feature level,
//! coordinator ids, access bindings and audit records.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::authz::Permission;
use crate::id::{Incarnation, NodeId, Nonce};
use crate::reason::Reason;
use crate::state::bindings::AccessBinding;
use crate::state::recovery::TierRecoveryTargets;
use crate::state::version::{ACCESS_CONTROL_LEVEL, DRILLS_LEVEL, FIRST_FEATURE_LEVEL};
use crate::timing::RaftTimingProfile;

/// A command that changes cluster-wide settings or the coordinators' records, or adds an audit
/// record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum ClusterCommand {
    /// The first entry of a new cluster, which sets its name and timing profile.
    #[n(0)]
    Bootstrap {
        #[n(0)]
        incarnation: Incarnation,
        #[n(1)]
        cluster: String,
        #[n(2)]
        timing: RaftTimingProfile,
    },
    /// Begins a new cluster incarnation after a restore or a recovery from quorum loss. All
    /// sessions and leases become invalid. Nothing is granted while a holder may still rely on an
    /// earlier lease with a TTL of `hold_ms` (`None` means the longest known TTL). This command
    /// never appears in a Raft log, because an offline tool applies it before the new incarnation's
    /// first snapshot.
    #[n(1)]
    BeginIncarnation {
        #[n(0)]
        incarnation: Incarnation,
        #[n(1)]
        reason: Reason,
        #[n(2)]
        hold_ms: Option<u64>,
    },
    /// Changes the Raft timing profile. Refused if an existing session's TTL would no longer fit
    /// the lease timing budget (C6).
    #[n(2)]
    SetTiming {
        #[n(0)]
        timing: RaftTimingProfile,
    },
    /// Raises the feature level once every coordinator can read that level's commands. The level
    /// never decreases.
    #[n(3)]
    RaiseFeatureLevel {
        #[n(0)]
        to: u32,
    },
    /// Records a coordinator's start with its disk id and boot counter, so that a rolled-back disk
    /// can be detected.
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
    /// Allocates the id of a new coordinator, which is this entry's revision.
    #[n(5)]
    AllocateNode {
        #[n(0)]
        label: String,
    },
    /// Adds an audit record for an action that changes no table, such as a membership change or a
    /// backup.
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
    /// Records attempts that were refused before they became commands (audit completeness rule,
    /// S14).
    #[n(7)]
    RecordRefusals {
        #[n(0)]
        refusals: Vec<RefusedAttempt>,
    },
    /// Resumes granting election leases. The Raft leader proposes this once every lease from before
    /// `incarnation` must have expired.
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
        targets: TierRecoveryTargets,
    },
    /// Replaces the access-control binding of an identity or a pattern. `None` removes the binding.
    #[n(10)]
    Bind {
        #[n(0)]
        identity: String,
        #[n(1)]
        binding: Option<AccessBinding>,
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
    /// The caller's identity from its TLS certificate.
    #[n(0)]
    pub by: String,
    /// The permission that the attempt required.
    #[n(1)]
    pub verb: Permission,
    /// The target of the attempt.
    #[n(2)]
    pub resource: String,
    /// Why the attempt was refused.
    #[n(3)]
    pub reason: String,
    /// Number of such attempts since the last record of the same kind.
    #[n(4)]
    pub count: u32,
}
