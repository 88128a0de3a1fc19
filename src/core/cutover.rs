//! The instructions that coordinators send to agents during a cutover, and the agents' reports. A
//! cutover replaces the data of a whole service with a restored backup, an upgraded copy, or the
//! data that it had before (section R of protocol.md). One instance, the builder, prepares a staged
//! copy, which the other instances then copy.
//!
//! ```text
//! Check ──> Build ──> Copy ──> Ask ──> Ready ──> Stop ──> Seal ──> Swap ──> a grant
//! └── clients notice nothing ──────────────┘     └─ no writes ───────────────────┘
//! └── an abort leaves the old data in use ───────────────────┘
//! ```

use std::fmt;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::{InstanceName, Nonce, Revision, ServiceName};
use crate::reason::fields_as_text;
use crate::role::Lsn;
use crate::time::WallMs;

/// How an upgraded copy gets the commits that arrive while it is made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum UpgradeMethod {
    /// The copy is upgraded first, and then catches up by logical replication.
    #[n(0)]
    Logical,
    /// The copy follows as a physical standby, and is upgraded after the primary has stopped.
    #[n(1)]
    Physical,
}

/// The data that a cutover gives to the service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum CutoverGoal {
    /// Restores an earlier state of the data.
    #[n(0)]
    Restore {
        /// The service whose archive is read.
        #[n(0)]
        of: ServiceName,
        /// The point in time to recover to, or `None` to restore all available commits.
        #[n(1)]
        to: Option<WallMs>,
        /// The delayed standby to restore from instead of the archive, if any.
        #[n(2)]
        delayed: Option<InstanceName>,
    },
    /// The same data under a newer major version.
    #[n(1)]
    Upgrade {
        /// The target major version of PostgreSQL.
        #[n(0)]
        version: u32,
        #[n(1)]
        way: UpgradeMethod,
    },
    /// Returns to the old data that the last cutover kept.
    #[n(2)]
    Back,
    /// Deletes the old data that the last cutover kept, and leaves the current data in use.
    #[n(3)]
    Discard,
}

impl CutoverGoal {
    /// Returns the goal's name, as shown to users and sent over the API.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Restore { .. } => "restore",
            Self::Upgrade { .. } => "upgrade",
            Self::Back => "back",
            Self::Discard => "discard",
        }
    }

    /// True if the goal discards acknowledged commits.
    pub const fn loses_commits(&self) -> bool {
        !matches!(self, Self::Upgrade { .. })
    }
}

/// Selects one timeline history in a WAL archive. An operator writes it as `3` or
/// `7312345678901234567/3`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ArchiveTimelineSelector {
    /// PostgreSQL's system identifier. Each major upgrade creates a new identifier and starts again
    /// at timeline 1.
    #[n(0)]
    pub system: Option<u64>,
    /// The newest timeline of the history.
    #[n(1)]
    pub timeline: u32,
}

impl fmt::Display for ArchiveTimelineSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.system.iter().try_for_each(|system| write!(f, "{system}/"))?;
        write!(f, "{}", self.timeline)
    }
}

fields_as_text!(ArchiveTimelineSelector);

impl std::str::FromStr for ArchiveTimelineSelector {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (system, timeline) = text.split_once('/').map_or((None, text), |(a, b)| (Some(a), b));
        Ok(Self { system: system.map(str::parse).transpose()?, timeline: timeline.parse()? })
    }
}

/// Whether a cutover is only checked, rehearsed, or really carried out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum CutoverMode {
    /// The agents run their checks and report what they would do.
    #[n(0)]
    DryRun,
    /// The agents also build the staged copies, and then remove them.
    #[n(1)]
    Rehearsal,
    /// The service gets the new data.
    #[n(2)]
    Whole,
}

/// The phase that a cutover has reached. The builder is the instance that prepares the staged copy.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Encode, Decode,
)]
pub enum CutoverPhase {
    /// Each agent checks its host.
    #[n(0)]
    Check,
    /// The builder makes the staged copy.
    #[n(1)]
    Build,
    /// The other agents copy the builder's staged copy.
    #[n(2)]
    Copy,
    /// The cutover waits for approval.
    #[n(3)]
    Ask,
    /// The builder catches up, and writes checkpoints.
    #[n(4)]
    Ready,
    /// The builder stops its server, and completes the staged copy.
    #[n(5)]
    Stop,
    /// The other agents complete their copies, and stop their servers.
    #[n(6)]
    Seal,
    /// Each agent swaps the old and new data directories. The cutover can no longer be aborted.
    #[n(7)]
    Swap,
}

worded!(CutoverPhase {
    Check = "check",
    Build = "build",
    Copy = "copy",
    Ask = "ask",
    Ready = "ready",
    Stop = "stop",
    Seal = "seal",
    Swap = "swap",
});

/// Describes the staged copy that one instance (the builder) has prepared, so that the other agents
/// can copy it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct StagedCopyInfo {
    /// The port of the copy's server on the builder's host, or 0 if it cannot be copied yet.
    #[n(0)]
    pub port: u16,
    /// The copy's PostgreSQL major version.
    #[n(1)]
    pub version: u32,
    #[n(2)]
    pub timeline: u32,
    /// Set after the `Stop` phase. A copy is complete once it has the WAL up to this LSN.
    #[n(3)]
    pub end: Lsn,
    /// The extensions that the copy's databases use.
    #[n(4)]
    pub extensions: Vec<String>,
    /// When restoring into a new service: true if another server still writes to the archive that
    /// the copy would write to (single archive writer rule, R11). `None` if the builder did not
    /// need to check. The value is sent in a separate field of the agent's message, because older
    /// coordinators decode the other fields by position.
    #[serde(skip)]
    #[n(5)]
    pub is_archive_in_use: Option<bool>,
}

/// The coordinators' instruction to one agent about a cutover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutoverOrder {
    /// The revision that began the cutover.
    pub id: Revision,
    pub goal: CutoverGoal,
    pub depth: CutoverMode,
    pub stage: CutoverPhase,
    /// The instance that makes the staged copy.
    pub builder: InstanceName,
    /// True if this instance has not yet reported its result for the current phase.
    pub is_due: bool,
    /// True if the cutover has ended. An instance that has not swapped its directories may still
    /// have `is_due` set.
    pub is_over: bool,
    /// This instance must keep its server stopped.
    pub halts: bool,
    /// The staged copy that the builder has prepared.
    pub staged: StagedCopyInfo,
    /// The lowest timeline number that a restored copy may begin.
    pub timeline: u32,
    /// The earlier cutover whose old data [`CutoverGoal::Back`] returns to.
    pub kept: Option<Revision>,
    /// The timeline history that an operator chose for a restore. It is sent in a separate field of
    /// the instruction, because older agents decode the other fields by position.
    #[serde(skip)]
    pub history: Option<ArchiveTimelineSelector>,
    /// The backup that an operator chose for a restore. Like `history`, it is sent in a separate
    /// field.
    #[serde(skip)]
    pub backup: Option<String>,
    /// True if each agent can prepare its copy of a physical upgrade before writes stop (standby
    /// file linking rule, R10). Like `history`, it is sent in a separate field.
    #[serde(skip)]
    pub prepares_standbys: bool,
    /// True if the service had a primary when the cutover began. `None` below feature level 20,
    /// where the coordinators neither send this nor understand
    /// [`StagedCopyInfo::is_archive_in_use`]. Like `history`, it is sent in a separate field.
    #[serde(skip)]
    pub had_primary: Option<bool>,
}

/// The status of one agent's work in a phase of a cutover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum CutoverPhaseStatus {
    /// The work is still running. The text describes its progress.
    #[n(0)]
    Progress(#[n(0)] String),
    #[n(1)]
    Done {
        /// Remarks for the operator.
        #[n(0)]
        notes: Vec<String>,
        /// The staged copy, if this agent is the one that builds it.
        #[n(1)]
        staged: Option<StagedCopyInfo>,
    },
    /// The work has failed for these reasons.
    #[n(2)]
    Failed(#[n(0)] Vec<String>),
}

/// An agent's report on its work in one phase of a cutover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct CutoverReport {
    /// The revision that began the cutover.
    #[n(0)]
    pub id: Revision,
    #[n(1)]
    pub stage: CutoverPhase,
    /// Identifies the agent's process incarnation. Work done before an agent restart is lost.
    #[n(2)]
    pub nonce: Nonce,
    /// The status of the agent's work in this phase.
    #[n(3)]
    pub said: CutoverPhaseStatus,
}

impl CutoverOrder {
    /// Serializes the instruction for sending to an agent.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("an order has no type postcard refuses")
    }

    /// Parses the output of `encode`.
    ///
    /// # Errors
    /// Fails if the bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, crate::PostcardError> {
        Ok(postcard::from_bytes(bytes)?)
    }

    /// True if this instruction is older than `taken`, which the agent has already accepted. A
    /// lagging coordinator can send such an instruction, and obeying it would start a server that
    /// the agent has reported as stopped (halt precedence rule, R2).
    pub fn is_older_than(&self, taken: &Self) -> bool {
        // A discard waits for approval before its `Build` phase, and has no later phase.
        let stage = |it: &Self| match (&it.goal, it.stage) {
            (CutoverGoal::Discard, CutoverPhase::Build) => CutoverPhase::Ready,
            (_, stage) => stage,
        };
        let rank = |it: &Self| (it.id, stage(it), it.is_over, !it.is_due);
        rank(self) < rank(taken)
    }
}

impl CutoverReport {
    /// [`StagedCopyInfo::is_archive_in_use`], if the report describes a copy.
    pub const fn is_archive_in_use(&self) -> Option<bool> {
        match &self.said {
            CutoverPhaseStatus::Done { staged: Some(staged), .. } => staged.is_archive_in_use,
            _ => None,
        }
    }

    /// Serializes the report for sending to a coordinator.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("a report has no type postcard refuses")
    }

    /// Parses the output of `encode`.
    ///
    /// # Errors
    /// Fails if the bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, crate::PostcardError> {
        Ok(postcard::from_bytes(bytes)?)
    }
}
