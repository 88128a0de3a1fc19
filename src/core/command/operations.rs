//! Commands of the long operations other than role changes, and of the windows that hold them back.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::drill::{DrillMeasurements, DrillPlan};
use crate::id::{Epoch, InstanceName, Nonce, Revision, ServiceName};
use crate::reason::Reason;
use crate::role::{MaintenanceKind, RestartTurn};
use crate::state::drills;
use crate::state::moves::{MoveControl, MoveRequest};
use crate::state::permits::PermitPurpose;
use crate::state::version::{
    DISASTER_RECOVERY_LEVEL, DRILLS_LEVEL, MAINTENANCE_LEVEL, PERMITS_LEVEL, REGIONS_LEVEL,
};
use crate::state::windows::{WindowKind, WindowSpec};

/// A restart, reload or reinit of the instances of one service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum MaintenanceCommand {
    /// Operators ask for work on instances; on none: on all.
    #[n(0)]
    Begin {
        #[n(0)]
        kind: MaintenanceKind,
        #[n(1)]
        instances: BTreeSet<InstanceName>,
        #[n(2)]
        reason: Reason,
    },
    /// The leader saw that instances are done with it, or another turn begins.
    #[n(1)]
    Advance {
        #[n(0)]
        work: Revision,
        #[n(1)]
        done: BTreeSet<InstanceName>,
        #[n(2)]
        turn: RestartTurn,
    },
    /// Work is given up.
    #[n(2)]
    End {
        #[n(0)]
        work: Revision,
        #[n(1)]
        reason: Reason,
    },
    /// As `Begin`, and the operator overrides the stop check.
    #[n(3)]
    Force {
        #[n(0)]
        kind: MaintenanceKind,
        #[n(1)]
        instances: BTreeSet<InstanceName>,
        #[n(2)]
        reason: Reason,
    },
    /// The leader asks for a permit. It has seen these standbys stream under the epoch `seen`.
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
    /// The leader ends a permit; without a reason if its disruption is over.
    #[n(5)]
    Revoke {
        #[n(0)]
        permit: Revision,
        #[n(1)]
        why: Reason,
    },
    /// The leader records the obstacle of the work; without a reason if it is gone.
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
                PERMITS_LEVEL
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

/// Evacuations and failbacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum MoveCommand {
    /// Begins an evacuation or a failback, or another round of it.
    #[n(0)]
    Begin {
        #[n(0)]
        wish: Box<MoveRequest>,
    },
    /// The leader begins the role change of one service of a move.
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
    /// Ends a round of a move, gives the move up, or leaves a service out.
    #[n(2)]
    Steer {
        #[n(0)]
        id: Revision,
        #[n(1)]
        steer: MoveControl,
        #[n(2)]
        reason: Reason,
    },
}

impl MoveCommand {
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

/// Freezes, times of maintenance and scheduled switchovers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum WindowCommand {
    /// Adds a freeze, a time of maintenance or a scheduled switchover.
    #[n(0)]
    Add {
        #[n(0)]
        spec: Box<WindowSpec>,
    },
    /// Ends a window before its time.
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

/// Drills.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum DrillCommand {
    /// Asks for a drill.
    #[n(0)]
    Begin {
        #[n(0)]
        plan: Box<DrillPlan>,
        #[n(1)]
        probe: Nonce,
        #[n(2)]
        waits: bool,
    },
    /// The leader takes a drill further; `seen` is the drill's last change.
    #[n(1)]
    Advance {
        #[n(0)]
        id: Revision,
        #[n(1)]
        seen: Revision,
        #[n(2)]
        turn: drills::DrillTransition,
    },
    /// The probe of a drill reports its figures.
    #[n(2)]
    Measure {
        #[n(0)]
        id: Revision,
        #[n(1)]
        probe: Nonce,
        #[n(2)]
        measured: Box<DrillMeasurements>,
    },
    /// An operator ends a drill; with `stays` the primary does not go home.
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
            Self::Begin { plan, .. } => plan.level(),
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
