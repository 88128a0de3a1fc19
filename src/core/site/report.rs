//! The reports from the primary of a site, which is one half of an active-active pair. A fact is
//! reported only after the synchronous standbys have acknowledged a commit, so a failover within
//! the site cannot make it false.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::Epoch;
use crate::role::{LeaseHolderInstant, Lsn, MachineBoot};

/// A report from the primary of one half (site) of an active-active pair.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct SiteReport {
    /// The epoch under which the sender is its site's primary.
    #[n(0)]
    pub role: Epoch,
    /// The epoch of the instruction that this report answers.
    #[n(1)]
    pub order: Epoch,
    #[n(2)]
    pub fact: SiteReportItem,
}

/// A result or state that a site's primary reports to the coordinators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum SiteReportItem {
    /// The partition assignments and state that the site's database has recorded.
    #[n(0)]
    #[serde(rename = "Surveyed")]
    Inventoried(#[n(0)] SiteRecordedState),
    /// The site's write gates match the instruction.
    #[n(1)]
    Confirmed,
    /// The partition handover can begin.
    #[n(2)]
    Ready,
    /// The partition handover cannot continue, for this reason.
    #[n(3)]
    Refused(#[n(0)] String),
    /// The partition has no more writers, and the handover barrier is committed.
    #[n(4)]
    Shut,
    /// The old owner's handover barrier has arrived at this site.
    #[n(5)]
    Holds,
    /// No partition has a writer at this site.
    #[n(6)]
    Closed,
    /// The site has durably promised to apply no more changes from the other site, and has applied
    /// them up to this position.
    #[n(7)]
    #[serde(rename = "Pledged")]
    DetachPromised {
        #[n(0)]
        heard: AppliedPosition,
        #[n(1)]
        #[serde(rename = "beat")]
        heartbeat: Option<SiteHeartbeat>,
    },
    /// The transactions that the other site lacks have been exported to a file.
    #[n(8)]
    Exported(#[n(0)] LostTransactionExport),
    /// The state of replication from the other site.
    #[n(9)]
    Stream(#[n(0)] SiteReplicationState),
    /// Replication cannot continue without a reload. `both` is true if the other site has lost
    /// commits, so that its copy is wrong too.
    #[n(10)]
    Broken {
        #[n(0)]
        why: String,
        #[n(1)]
        both: bool,
    },
    /// The reload with this id is committed.
    #[n(11)]
    Refilled {
        #[n(0)]
        id: Epoch,
        #[n(1)]
        row_count: u64,
    },
    /// A problem that operators must fix. An empty string means that it is resolved.
    #[n(12)]
    Problem(#[n(0)] String),
}

/// The position up to which one half of an active-active pair has applied the other half's WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct AppliedPosition {
    /// The end of the last applied transaction.
    #[n(0)]
    pub position: Lsn,
    /// The timeline of the server from which changes were last received.
    #[n(1)]
    pub timeline: u32,
}

/// The state that a site's database has recorded from earlier instructions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct SiteRecordedState {
    /// The newest assignment of each partition.
    #[n(0)]
    pub grants: Vec<RecordedPartitionAssignment>,
    /// True if the site has been loaded with data and has not been declared lost since.
    #[n(1)]
    pub is_whole: bool,
    /// The position at which this site promised to stop applying the other site's changes, if it
    /// did.
    #[n(2)]
    #[serde(rename = "pledged")]
    pub detached_at: Option<AppliedPosition>,
}

/// A partition assignment as recorded in a site's database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct RecordedPartitionAssignment {
    /// The partition's value in the partitioning column.
    #[n(0)]
    pub value: u32,
    /// The epoch of the assignment.
    #[n(1)]
    pub epoch: Epoch,
    /// True if the partition was assigned to this site.
    #[n(2)]
    pub is_own: bool,
}

/// A timestamp that a primary has written into its database. A site that has replicated this row
/// also has every commit that the primary acknowledged before that time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct SiteHeartbeat {
    /// Identifies the boot of the primary's machine.
    #[n(0)]
    pub boot: MachineBoot,
    /// The time on that machine's clock.
    #[n(1)]
    pub at: LeaseHolderInstant,
}

/// The state of logical replication from the other half of an active-active pair.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum SiteReplicationState {
    /// Changes arrive from the primary of this epoch, whose timeline history was checked.
    #[n(0)]
    Flows {
        #[n(0)]
        source: Epoch,
    },
    /// No changes arrive. Carries the newest heartbeat received, if any.
    #[n(1)]
    Stalled {
        #[n(0)]
        #[serde(rename = "beat")]
        heartbeat: Option<SiteHeartbeat>,
        #[n(1)]
        why: String,
    },
}

/// Describes the exported transactions of a lost site, which the other site never received.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct LostTransactionExport {
    #[n(0)]
    pub transaction_count: u64,
    /// Number of rows that the transactions changed.
    #[n(1)]
    pub row_count: u64,
    /// The path of the export file on the reporting instance's host.
    #[n(2)]
    pub file: String,
}

impl SiteReport {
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
