//! Commands of the long operations other than role changes, and of the windows that hold them back.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::drill::{Measured, Plan};
use crate::id::{Epoch, InstanceName, Nonce, Revision, ServiceName};
use crate::role::{Turn, WorkKind};
use crate::state::drills;
use crate::state::moves::{Steer, Wish};
use crate::state::version::{CUTOVERS_LEVEL, DRILLS_LEVEL, REGIONS_LEVEL, UPKEEP_LEVEL};
use crate::state::windows::WindowSpec;

/// A restart, reload or reinit of the instances of one service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WorkCommand {
    /// Operators ask for work on instances; on none: on all.
    Begin { kind: WorkKind, instances: BTreeSet<InstanceName>, reason: String },
    /// The leader saw that instances are done with it, or another turn begins.
    Advance { work: Revision, done: BTreeSet<InstanceName>, turn: Turn },
    /// Work is given up.
    End { work: Revision, reason: String },
}

impl WorkCommand {
    pub(super) fn level(&self) -> u32 {
        match self {
            Self::Begin { .. } | Self::Advance { .. } | Self::End { .. } => UPKEEP_LEVEL,
        }
    }

    pub(super) fn attempt(&self) -> &'static str {
        match self {
            Self::Begin { .. } => "work.begin",
            Self::Advance { .. } => "work.advance",
            Self::End { .. } => "work.end",
        }
    }
}

/// Evacuations and failbacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveCommand {
    /// Begins an evacuation or a failback, or another round of it.
    Begin { wish: Box<Wish> },
    /// The leader begins the role change of one service of a move.
    Step { service: ServiceName, round: Revision, to: InstanceName, seen: Epoch, forced: bool },
    /// Ends a round of a move, gives the move up, or leaves a service out.
    Steer { id: Revision, steer: Steer, reason: String },
}

impl MoveCommand {
    pub(super) fn level(&self) -> u32 {
        match self {
            Self::Begin { .. } | Self::Step { .. } | Self::Steer { .. } => REGIONS_LEVEL,
        }
    }

    pub(super) fn attempt(&self) -> &'static str {
        match self {
            Self::Begin { .. } => "move.begin",
            Self::Step { .. } => "move.step",
            Self::Steer { .. } => "move.steer",
        }
    }
}

/// Freezes, times of maintenance and scheduled switchovers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WindowCommand {
    /// Adds a freeze, a time of maintenance or a scheduled switchover.
    Add { spec: Box<WindowSpec> },
    /// Ends a window before its time.
    End { id: Revision, reason: String },
    /// The leader begins a scheduled switchover.
    Run { id: Revision, to: InstanceName, seen: Epoch },
}

impl WindowCommand {
    pub(super) fn level(&self) -> u32 {
        match self {
            Self::Add { .. } | Self::End { .. } | Self::Run { .. } => DRILLS_LEVEL,
        }
    }

    pub(super) fn attempt(&self) -> &'static str {
        match self {
            Self::Add { .. } => "window.add",
            Self::End { .. } => "window.end",
            Self::Run { .. } => "window.run",
        }
    }
}

/// Drills.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DrillCommand {
    /// Asks for a drill.
    Begin { plan: Box<Plan>, probe: Nonce, waits: bool },
    /// The leader takes a drill further; `seen` is the drill's last change.
    Advance { id: Revision, seen: Revision, turn: drills::Turn },
    /// The probe of a drill reports its figures.
    Measure { id: Revision, probe: Nonce, measured: Box<Measured> },
    /// An operator ends a drill; with `stays` the primary does not go home.
    Abort { id: Revision, stays: bool, reason: String },
}

impl DrillCommand {
    pub(super) fn level(&self) -> u32 {
        match self {
            Self::Begin { plan, .. } if plan.is_restore() => CUTOVERS_LEVEL,
            Self::Begin { .. } => DRILLS_LEVEL,
            Self::Advance { .. } | Self::Measure { .. } | Self::Abort { .. } => DRILLS_LEVEL,
        }
    }

    pub(super) fn attempt(&self) -> &'static str {
        match self {
            Self::Begin { .. } => "drill.begin",
            Self::Advance { .. } => "drill.advance",
            Self::Measure { .. } => "drill.measure",
            Self::Abort { .. } => "drill.abort",
        }
    }
}
