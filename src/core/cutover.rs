//! A cutover replaces the data of a whole service: by a restored backup, by an upgraded copy, or by the data
//! that it had before (protocol.md R). This file has what the nodes order and what agents report.
//!
//! ```text
//! Check ──> Build ──> Copy ──> Ask ──> Ready ──> Stop ──> Seal ──> Swap ──> a grant
//! └── clients notice nothing ──────────────┘     └─ no writes ───────────────────┘
//! └── giving up leaves the old data in use ──────────────────┘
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
    /// It is upgraded first, and then follows by logical replication.
    #[n(0)]
    Logical,
    /// It follows as a standby, and is upgraded after the primary has stopped.
    #[n(1)]
    Physical,
}

/// What the service gets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum CutoverGoal {
    /// An earlier state.
    #[n(0)]
    Restore {
        /// The service whose archive is read.
        #[n(0)]
        of: ServiceName,
        /// The last moment whose commits are restored; `None`: all that there are.
        #[n(1)]
        to: Option<WallMs>,
        /// The delayed standby that is read in the place of the archive.
        #[n(2)]
        delayed: Option<InstanceName>,
    },
    /// The same data under a newer major version.
    #[n(1)]
    Upgrade {
        /// The version.
        #[n(0)]
        version: u32,
        /// How.
        #[n(1)]
        way: UpgradeMethod,
    },
    /// The data that the last cutover has kept.
    #[n(2)]
    Back,
    /// Nothing: the kept data is removed.
    #[n(3)]
    Discard,
}

impl CutoverGoal {
    /// One word for people and the wire.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Restore { .. } => "restore",
            Self::Upgrade { .. } => "upgrade",
            Self::Back => "back",
            Self::Discard => "discard",
        }
    }

    /// Whether it gives acknowledged commits up.
    pub const fn loses_commits(&self) -> bool {
        !matches!(self, Self::Upgrade { .. })
    }
}

/// One history of an archive, as an operator names it: `3`, or `7312345678901234567/3`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ArchiveHistory {
    /// PostgreSQL's system identifier. Each major upgrade begins another system, on timeline 1.
    #[n(0)]
    pub system: Option<u64>,
    /// The newest timeline of the history.
    #[n(1)]
    pub timeline: u32,
}

impl fmt::Display for ArchiveHistory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.system.iter().try_for_each(|system| write!(f, "{system}/"))?;
        write!(f, "{}", self.timeline)
    }
}

fields_as_text!(ArchiveHistory);

impl std::str::FromStr for ArchiveHistory {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (system, timeline) = text.split_once('/').map_or((None, text), |(a, b)| (Some(a), b));
        Ok(Self { system: system.map(str::parse).transpose()?, timeline: timeline.parse()? })
    }
}

/// How far a cutover goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum CutoverMode {
    /// The agents check it, and say what they would do.
    #[n(0)]
    DryRun,
    /// They also make the copies, and remove them.
    #[n(1)]
    Rehearsal,
    /// The service gets the new data.
    #[n(2)]
    Whole,
}

/// Where a cutover stands.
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
    /// The other agents copy it.
    #[n(2)]
    Copy,
    /// Approvers are asked.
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
    /// Each agent exchanges the directories. Nothing can be given up any more.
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

/// The builder's copy, for the agents that copy it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct StagedCopyInfo {
    /// Its server's port on the builder's host; 0: it cannot be copied yet.
    #[n(0)]
    pub port: u16,
    /// Its major version.
    #[n(1)]
    pub version: u32,
    /// Its timeline.
    #[n(2)]
    pub timeline: u32,
    /// After `Stop`: a copy that has its WAL up to here is complete.
    #[n(3)]
    pub end: Lsn,
    /// The extensions that its databases use.
    #[n(4)]
    pub extensions: Vec<String>,
    /// Of the restore of a new service: another server is still writing into the archive that the copy would
    /// write into (R11). `None`: the builder did not have to look. It travels in its own field of the agent's
    /// message, because older coordinators read the other fields by position.
    #[serde(skip)]
    #[n(5)]
    pub is_archive_in_use: Option<bool>,
}

/// What an agent is told.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutoverOrder {
    /// The revision that began the cutover.
    pub id: Revision,
    /// What the service gets.
    pub goal: CutoverGoal,
    /// How far the cutover goes.
    pub depth: CutoverMode,
    /// Where it stands.
    pub stage: CutoverPhase,
    /// The instance that makes the staged copy.
    pub builder: InstanceName,
    /// This instance has yet to report the stage.
    pub is_due: bool,
    /// The cutover has ended. An instance that has not swapped may still be due.
    pub is_over: bool,
    /// This instance must keep its server stopped.
    pub halts: bool,
    /// The builder's copy.
    pub staged: StagedCopyInfo,
    /// The first timeline that a restored copy may begin.
    pub timeline: u32,
    /// The cutover whose kept data [`Goal::Back`] means.
    pub kept: Option<Revision>,
    /// The history that an operator chose for a restore. It travels in its own field of the instruction,
    /// because older agents read the other fields by position.
    #[serde(skip)]
    pub history: Option<ArchiveHistory>,
    /// The backup that an operator chose for a restore. It travels as `history` does.
    #[serde(skip)]
    pub backup: Option<String>,
    /// Each agent can prepare its copy of a physical upgrade before the pause (R10). It travels as `history`
    /// does.
    #[serde(skip)]
    pub prepares_standbys: bool,
    /// The service had a primary when the cutover began. `None`: the feature level is below 20, so the
    /// coordinators neither say this nor understand [`Staged::is_archive_in_use`]. It travels as `history`
    /// does.
    #[serde(skip)]
    pub had_primary: Option<bool>,
}

/// What became of an agent's part in a stage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum CutoverPhaseStatus {
    /// It goes on.
    #[n(0)]
    Progress(#[n(0)] String),
    /// It is done.
    #[n(1)]
    Done {
        /// What people should know.
        #[n(0)]
        notes: Vec<String>,
        /// The builder's copy.
        #[n(1)]
        staged: Option<StagedCopyInfo>,
    },
    /// It cannot be done, for these reasons.
    #[n(2)]
    Failed(#[n(0)] Vec<String>),
}

/// What an agent reports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct CutoverReport {
    /// The cutover.
    #[n(0)]
    pub id: Revision,
    /// The stage.
    #[n(1)]
    pub stage: CutoverPhase,
    /// The start of the agent. What an earlier start has made is gone.
    #[n(2)]
    pub nonce: Nonce,
    /// What became of its part.
    #[n(3)]
    pub said: CutoverPhaseStatus,
}

impl CutoverOrder {
    /// The bytes that a node sends.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(self).expect("an order has no type postcard refuses")
    }

    /// Reads them back.
    ///
    /// # Errors
    /// The decoder's.
    pub fn decode(bytes: &[u8]) -> Result<Self, postcard::Error> {
        postcard::from_bytes(bytes)
    }

    /// R2: whether this order is older than one that the agent has taken. A node that lags can send such an
    /// order, and the agent would start a server that it has reported as stopped.
    pub fn is_before(&self, taken: &Self) -> bool {
        // A discard is asked about before its `Build`, and has no later stage.
        let stage = |it: &Self| match (&it.goal, it.stage) {
            (CutoverGoal::Discard, CutoverPhase::Build) => CutoverPhase::Ready,
            (_, stage) => stage,
        };
        let rank = |it: &Self| (it.id, stage(it), it.is_over, !it.is_due);
        rank(self) < rank(taken)
    }
}

impl CutoverReport {
    /// [`Staged::is_archive_in_use`], if the report describes a copy.
    pub const fn is_archive_in_use(&self) -> Option<bool> {
        match &self.said {
            CutoverPhaseStatus::Done { staged: Some(staged), .. } => staged.is_archive_in_use,
            _ => None,
        }
    }

    /// The bytes that an agent sends.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(self).expect("a report has no type postcard refuses")
    }

    /// Reads them back.
    ///
    /// # Errors
    /// The decoder's.
    pub fn decode(bytes: &[u8]) -> Result<Self, postcard::Error> {
        postcard::from_bytes(bytes)
    }
}
