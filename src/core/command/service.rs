//! Commands that declare or delete a service, or change its records other than the roles of its
//! instances.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::Expect;
use crate::id::{Epoch, InstanceName, PartitionName, Revision};
use crate::reason::Reason;
use crate::spec::{ServiceSettings, ServiceSpec};
use crate::state::recovery::{MeasuredDataLoss, Outage};
use crate::state::role::aftermath::ResolvedFailoverProblems;
use crate::state::version::{
    ACCESS_CONTROL_LEVEL, DRILLS_LEVEL, FIRST_FEATURE_LEVEL, LOSS_MEASUREMENT_LEVEL,
    MAINTENANCE_LEVEL, OPEN_PROBLEMS_LEVEL, REGIONS_LEVEL, USER_NAME_MAPS_LEVEL,
};

/// A command that carries a service's declaration, which includes the service's name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum ServiceSpecCommand {
    /// Declares or changes a service. If `settings` is `None`, the server settings remain
    /// unchanged.
    #[n(0)]
    Put {
        #[n(0)]
        spec: Box<ServiceSpec>,
        #[n(1)]
        settings: Option<Box<ServiceSettings>>,
        #[n(2)]
        expect: Expect,
    },
    /// An approver allows this declaration's policy, which is weaker than the current one (guarded
    /// declaration change rule, H5).
    #[n(1)]
    AllowPolicy {
        #[n(0)]
        spec: Box<ServiceSpec>,
        #[n(1)]
        reason: Reason,
    },
    /// An approver allows this declaration with these settings (guarded declaration change rule,
    /// H5).
    #[n(2)]
    Allow {
        #[n(0)]
        spec: Box<ServiceSpec>,
        #[n(1)]
        settings: Box<ServiceSettings>,
        #[n(2)]
        reason: Reason,
    },
}

impl ServiceSpecCommand {
    /// The declared service.
    pub fn spec(&self) -> &ServiceSpec {
        let (Self::Put { spec, .. } | Self::AllowPolicy { spec, .. } | Self::Allow { spec, .. }) =
            self;
        spec
    }

    pub(super) fn level(&self) -> u32 {
        match self {
            Self::Put { spec, .. } | Self::Allow { spec, .. }
                if spec.engine == crate::spec::EngineKind::Driver =>
            {
                crate::state::version::ENGINES_LEVEL
            }
            Self::Put { spec, settings: Some(settings), .. }
            | Self::Allow { spec, settings, .. }
                if settings.ident.is_some() =>
            {
                spec.policy.required_feature_level().max(USER_NAME_MAPS_LEVEL)
            }
            Self::Put { spec, settings: None, .. } => spec.policy.required_feature_level(),
            Self::Put { spec, settings: Some(_), .. } => {
                spec.policy.required_feature_level().max(MAINTENANCE_LEVEL)
            }
            Self::AllowPolicy { .. } => REGIONS_LEVEL,
            Self::Allow { .. } => ACCESS_CONTROL_LEVEL,
        }
    }

    pub(super) fn audit_action(&self) -> &'static str {
        match self {
            Self::Put { .. } => "service.put",
            Self::AllowPolicy { .. } | Self::Allow { .. } => "policy.allow",
        }
    }
}

/// A command on a declared service that does not change the roles of its instances.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum ServiceCommand {
    /// Removes a service.
    #[n(0)]
    Delete {
        #[n(0)]
        expect: Expect,
    },
    /// An operator releases a service from quarantine after inspecting it.
    #[n(1)]
    ReleaseQuarantine {
        #[n(0)]
        reason: Reason,
    },
    /// Gives a partition to an instance (or to none) under a new epoch.
    #[n(2)]
    AssignPartition {
        #[n(0)]
        partition: PartitionName,
        #[n(1)]
        to: Option<InstanceName>,
        #[n(2)]
        seen: Epoch,
    },
    /// The Raft leader records a write outage that has ended.
    #[n(3)]
    RecordOutage {
        #[n(0)]
        outage: Box<Outage>,
    },
    /// The Raft leader records that outages of the service are tracked from now on.
    #[n(4)]
    BeginRecord,
    /// The leader records the transactions that a rewind has discarded.
    #[n(5)]
    RecordLoss {
        #[n(0)]
        loss: Box<MeasuredDataLoss>,
    },
    /// An operator or the Raft leader closes the problems that a failover has left open. If
    /// `operation` is `None`, this applies to all failovers.
    #[n(6)]
    Acknowledge {
        #[n(0)]
        operation: Option<Revision>,
        #[n(1)]
        closed: ResolvedFailoverProblems,
        #[n(2)]
        reason: Reason,
    },
}

impl ServiceCommand {
    pub(super) fn level(&self) -> u32 {
        match self {
            Self::Delete { .. } | Self::ReleaseQuarantine { .. } | Self::AssignPartition { .. } => {
                FIRST_FEATURE_LEVEL
            }
            Self::RecordOutage { .. } => DRILLS_LEVEL,
            Self::BeginRecord | Self::RecordLoss { .. } => LOSS_MEASUREMENT_LEVEL,
            Self::Acknowledge { .. } => OPEN_PROBLEMS_LEVEL,
        }
    }

    pub(super) fn audit_action(&self) -> &'static str {
        match self {
            Self::Delete { .. } => "service.delete",
            Self::ReleaseQuarantine { .. } => "service.release",
            Self::AssignPartition { .. } => "partition.assign",
            Self::RecordOutage { .. } | Self::BeginRecord => "outage.record",
            Self::RecordLoss { .. } => "loss.record",
            Self::Acknowledge { .. } => "failover.acknowledge",
        }
    }
}
