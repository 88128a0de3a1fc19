//! Commands for long-running operations other than role changes (maintenance, evacuations and
//! drills), and for the windows that schedule or block them.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::drill::{DrillMeasurements, DrillPlan};
use crate::id::{Epoch, InstanceName, Nonce, Revision, ServiceName};
use crate::reason::Reason;
use crate::role::{MaintenanceKind, RollingRestartTurn};
use crate::state::drills;
use crate::state::moves::{PrimaryMoveControl, PrimaryMoveRequest};
use crate::state::permits::PermitPurpose;
use crate::state::version::{
    DISASTER_RECOVERY_LEVEL, DISRUPTION_PERMITS_LEVEL, DRILLS_LEVEL, MAINTENANCE_LEVEL,
    REGIONS_LEVEL,
};
use crate::state::windows::{WindowKind, WindowSpec};

/// A restart, reload or reinit of the instances of one service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum MaintenanceCommand {
    /// An operator starts maintenance on the given instances, or on all instances if the set is
    /// empty.
    #[n(0)]
    Begin {
        #[n(0)]
        kind: MaintenanceKind,
        #[n(1)]
        instances: BTreeSet<InstanceName>,
        #[n(2)]
        reason: Reason,
    },
    /// The Raft leader records that instances have finished the maintenance, or that the next turn
    /// begins.
    #[n(1)]
    Advance {
        #[n(0)]
        work: Revision,
        #[n(1)]
        done: BTreeSet<InstanceName>,
        #[n(2)]
        turn: RollingRestartTurn,
    },
    /// Aborts the maintenance.
    #[n(2)]
    End {
        #[n(0)]
        work: Revision,
        #[n(1)]
        reason: Reason,
    },
    /// Like `Begin`, but the operator overrides the check that an instance can safely be stopped.
    #[n(3)]
    Force {
        #[n(0)]
        kind: MaintenanceKind,
        #[n(1)]
        instances: BTreeSet<InstanceName>,
        #[n(2)]
        reason: Reason,
    },
    /// The Raft leader requests a permit to disrupt `instance`. It has seen the standbys in
    /// `streaming` replicate under the epoch `seen`.
    #[n(4)]
    Permit {
        #[n(0)]
        instance: InstanceName,
        #[n(1)]
        purpose: PermitPurpose,
        #[n(2)]
        seen: Epoch,
        #[n(3)]
        streaming: BTreeSet<InstanceName>,
    },
    /// The Raft leader ends a disruption permit. `why` is empty if the disruption finished
    /// normally.
    #[n(5)]
    Revoke {
        #[n(0)]
        permit: Revision,
        #[n(1)]
        why: Reason,
    },
    /// The Raft leader records what blocks the maintenance. `why` is empty once nothing blocks it.
    #[n(6)]
    Hold {
        #[n(0)]
        work: Revision,
        #[n(1)]
        why: Reason,
    },
}

impl MaintenanceCommand {
    pub(super) fn level(&self) -> u32 {
        match self {
            Self::Begin { .. } | Self::Advance { .. } | Self::End { .. } => MAINTENANCE_LEVEL,
            Self::Force { .. } | Self::Permit { .. } | Self::Revoke { .. } | Self::Hold { .. } => {
                DISRUPTION_PERMITS_LEVEL
            }
        }
    }

    pub(super) fn audit_action(&self) -> &'static str {
        match self {
            Self::Begin { .. } | Self::Force { .. } => "work.begin",
            Self::Advance { .. } | Self::Hold { .. } => "work.advance",
            Self::Permit { .. } => "permit.ask",
            Self::Revoke { .. } => "permit.revoke",
            Self::End { .. } => "work.end",
        }
    }
}

/// A command for a move, which is an evacuation of primaries from a zone or region, or their
/// failback.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum PrimaryMoveCommand {
    /// Begins an evacuation or a failback, or another round of it.
    #[n(0)]
    Begin {
        #[n(0)]
        wish: Box<PrimaryMoveRequest>,
    },
    /// The Raft leader begins the role change of one service in an evacuation or failback.
    #[n(1)]
    Step {
        #[n(0)]
        service: ServiceName,
        #[n(1)]
        round: Revision,
        #[n(2)]
        to: InstanceName,
        #[n(3)]
        seen: Epoch,
        #[n(4)]
        forced: bool,
    },
    /// Ends a round of an evacuation or failback, aborts it, or skips one of its services.
    #[n(2)]
    Steer {
        #[n(0)]
        id: Revision,
        #[n(1)]
        steer: PrimaryMoveControl,
        #[n(2)]
        reason: Reason,
    },
}

impl PrimaryMoveCommand {
    pub(super) fn level(&self) -> u32 {
        match self {
            Self::Begin { .. } | Self::Step { .. } | Self::Steer { .. } => REGIONS_LEVEL,
        }
    }

    pub(super) fn audit_action(&self) -> &'static str {
        match self {
            Self::Begin { .. } => "move.begin",
            Self::Step { .. } => "move.step",
            Self::Steer { .. } => "move.steer",
        }
    }
}

/// A command for a freeze window, a maintenance window or a scheduled switchover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum WindowCommand {
    /// Adds a freeze window, a maintenance window or a scheduled switchover.
    #[n(0)]
    Add {
        #[n(0)]
        spec: Box<WindowSpec>,
    },
    /// Ends a window early.
    #[n(1)]
    End {
        #[n(0)]
        id: Revision,
        #[n(1)]
        reason: Reason,
    },
    /// The leader begins a scheduled switchover.
    #[n(2)]
    Run {
        #[n(0)]
        id: Revision,
        #[n(1)]
        to: InstanceName,
        #[n(2)]
        seen: Epoch,
    },
}

impl WindowCommand {
    pub(super) fn level(&self) -> u32 {
        match self {
            Self::Add { spec } if matches!(spec.kind, WindowKind::Drill(_)) => {
                DISASTER_RECOVERY_LEVEL
            }
            Self::Add { .. } | Self::End { .. } | Self::Run { .. } => DRILLS_LEVEL,
        }
    }

    pub(super) fn audit_action(&self) -> &'static str {
        match self {
            Self::Add { .. } => "window.add",
            Self::End { .. } => "window.end",
            Self::Run { .. } => "window.run",
        }
    }
}

/// A command that starts, advances or aborts a failover drill.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum DrillCommand {
    /// Requests a drill.
    #[n(0)]
    Begin {
        #[n(0)]
        plan: Box<DrillPlan>,
        #[n(1)]
        probe: Nonce,
        #[n(2)]
        waits: bool,
    },
    /// The Raft leader advances a drill. `seen` is the revision of the drill's last change.
    #[n(1)]
    Advance {
        #[n(0)]
        id: Revision,
        #[n(1)]
        seen: Revision,
        #[n(2)]
        turn: drills::DrillTransition,
    },
    /// The drill's test client (the probe) reports its measurements.
    #[n(2)]
    Measure {
        #[n(0)]
        id: Revision,
        #[n(1)]
        probe: Nonce,
        #[n(2)]
        measured: Box<DrillMeasurements>,
    },
    /// An operator aborts a drill. If `stays` is true, the service does not switch back to its
    /// original primary.
    #[n(3)]
    Abort {
        #[n(0)]
        id: Revision,
        #[n(1)]
        stays: bool,
        #[n(2)]
        reason: Reason,
    },
}

impl DrillCommand {
    pub(super) fn level(&self) -> u32 {
        match self {
            Self::Begin { plan, .. } => plan.required_feature_level(),
            Self::Advance { .. } | Self::Measure { .. } | Self::Abort { .. } => DRILLS_LEVEL,
        }
    }

    pub(super) fn audit_action(&self) -> &'static str {
        match self {
            Self::Begin { .. } => "drill.begin",
            Self::Advance { .. } => "drill.advance",
            Self::Measure { .. } => "drill.measure",
            Self::Abort { .. } => "drill.abort",
        }
    }
}
