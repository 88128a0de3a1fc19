//! The record that all kinds of operation share.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::{Revision, ServiceName};
use crate::reason::Reason;
use crate::time::WallMs;

/// The service or pair, and the revision that began the operation. A move has no service.
pub type RecordKey = (Option<ServiceName>, Revision);

/// One operation of any kind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct OperationRecord {
    /// The stage machine that runs it.
    #[n(0)]
    pub family: OperationFamily,
    /// Its kind within the family: `switchover`, `restart`, `restore`.
    #[n(1)]
    pub kind: String,
    /// The principal that asked for it.
    #[n(2)]
    pub by: String,
    /// Why it was asked for.
    #[n(3)]
    pub reason: Reason,
    /// What it is to reach.
    #[n(4)]
    pub goal: Reason,
    /// Its stages so far, oldest first. The last one of an operation that is over names the outcome.
    #[n(5)]
    pub stages: Vec<StageStart>,
    /// `None`: it is under way.
    #[n(6)]
    pub end: Option<OperationEnd>,
}

/// The stage machines. Each has its own rows, and its own way to abort.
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
    /// A drill.
    #[n(3)]
    Drill,
    /// A restore, an upgrade, or the return to kept data and its removal.
    #[n(4)]
    Cutover,
    /// The hand-over of a partition.
    #[n(5)]
    HandOver,
    /// The takeover of a lost site.
    #[n(6)]
    Takeover,
    /// A verification.
    #[n(7)]
    Verification,
}

/// The beginning of a stage. Revision and time are 0 where a cluster below feature level 18 kept none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct StageStart {
    /// One word of the family's stage machine.
    #[n(0)]
    pub name: String,
    /// The entry that began it.
    #[n(1)]
    pub revision: Revision,
    /// The proposer's wall clock.
    #[n(2)]
    pub at: WallMs,
}

/// How an operation ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct OperationEnd {
    /// Whether it reached its goal.
    #[n(0)]
    pub outcome: OperationOutcome,
    /// The cause of a miss or an abort, or the result.
    #[n(1)]
    pub why: Reason,
}

/// Whether an operation reached its goal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum OperationOutcome {
    /// It did.
    #[n(0)]
    Done,
    /// It ran to its end, and did not.
    #[n(1)]
    Missed,
    /// An operator or the cluster stopped it.
    #[n(2)]
    Aborted,
}

// Each word is also the name of an operation's last stage.
worded!(OperationOutcome { Done = "done", Missed = "missed", Aborted = "given-up" });

impl OperationRecord {
    /// The present stage, or the outcome.
    pub fn stage(&self) -> &str {
        self.stages.last().map_or("", |stage| &stage.name)
    }

    /// The revision that began the present stage.
    pub fn stage_revision(&self) -> Revision {
        self.stages.last().map_or(Revision(0), |stage| stage.revision)
    }
}
