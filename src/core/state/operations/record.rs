//! Defines `OperationRecord`, the uniform description of an operation's requester, goal, stages and
//! outcome that all kinds of operation share.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::{Revision, ServiceName};
use crate::reason::Reason;
use crate::time::WallMs;

/// Identifies an operation by its service or pair, and the revision at which it began. Evacuations
/// and failbacks have no service.
pub type OperationRecordKey = (Option<ServiceName>, Revision);

/// The progress and outcome of one operation of any kind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct OperationRecord {
    /// The family of the operation, which determines the state machine that runs it.
    #[n(0)]
    pub family: OperationFamily,
    /// The kind of operation within the family, such as `switchover`, `restart` or `restore`.
    #[n(1)]
    pub kind: String,
    /// The principal that requested the operation.
    #[n(2)]
    pub by: String,
    /// Why the operation was requested.
    #[n(3)]
    pub reason: Reason,
    /// Description of the intended result.
    #[n(4)]
    pub goal: Reason,
    /// The stages so far, oldest first. Once the operation has ended, the last stage is named after
    /// the outcome.
    #[n(5)]
    pub stages: Vec<StageStart>,
    /// How the operation ended; `None` while it is in progress.
    #[n(6)]
    pub end: Option<OperationEnd>,
}

/// The families of operations. Each has its own state machine, rows and way to abort.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum OperationFamily {
    /// A failover or a switchover.
    #[n(0)]
    RoleChange,
    /// A restart, a reload or a reinit.
    #[n(1)]
    Work,
    /// An evacuation or a failback.
    #[n(2)]
    Move,
    /// A planned test of failover or restore.
    #[n(3)]
    Drill,
    /// A restore, an upgrade, a return to the data that an earlier cutover retained, or the removal
    /// of that data.
    #[n(4)]
    Cutover,
    /// The planned handover of a partition to the other site of an active-active pair.
    #[n(5)]
    HandOver,
    /// The takeover from the lost site of an active-active pair.
    #[n(6)]
    Takeover,
    /// A comparison of copies of the data.
    #[n(7)]
    Verification,
}

/// The start of an operation's stage. Revision and time are 0 if a cluster below feature level 18
/// did not store them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct StageStart {
    /// Name of the stage in the state machine of the operation's family.
    #[n(0)]
    pub name: String,
    /// Revision of the log entry that began the stage.
    #[n(1)]
    pub revision: Revision,
    /// Wall-clock time of the coordinator that proposed that log entry.
    #[n(2)]
    pub at: WallMs,
}

/// How an operation ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct OperationEnd {
    #[n(0)]
    pub outcome: OperationOutcome,
    /// Why the operation missed its goal or was aborted, or a summary of its result.
    #[n(1)]
    pub why: Reason,
}

/// Whether an operation reached its goal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum OperationOutcome {
    /// The operation reached its goal.
    #[n(0)]
    Done,
    /// The operation ran to completion, but did not reach its goal.
    #[n(1)]
    Missed,
    /// An operator or the cluster stopped the operation.
    #[n(2)]
    Aborted,
}

// Each string is also used as the name of a finished operation's last stage.
worded!(OperationOutcome { Done = "done", Missed = "missed", Aborted = "given-up" });

impl OperationRecord {
    /// Returns the name of the current stage, or of the outcome if the operation has ended.
    pub fn stage(&self) -> &str {
        self.stages.last().map_or("", |stage| &stage.name)
    }

    /// Returns the revision at which the current stage began.
    pub fn stage_revision(&self) -> Revision {
        self.stages.last().map_or(Revision(0), |stage| stage.revision)
    }
}
