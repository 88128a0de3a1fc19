//! What the primary of a site reports. Each fact is sent only after a commit under the sync set has
//! returned, so a failover inside the site does not make it false.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::Epoch;
use crate::role::{HolderInstant, Lsn, MachineBoot};

/// One report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct SiteReport {
    /// The epoch under which the sender is its site's primary.
    #[n(0)]
    pub role: Epoch,
    /// The epoch of the order that it answers.
    #[n(1)]
    pub order: Epoch,
    /// What is so.
    #[n(2)]
    pub fact: SiteFact,
}

/// What a site can report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum SiteFact {
    /// What its database has recorded.
    #[n(0)]
    #[serde(rename = "Surveyed")]
    Inventoried(#[n(0)] SiteInventory),
    /// Its gates are as ordered.
    #[n(1)]
    Confirmed,
    /// The hand-over can begin.
    #[n(2)]
    Ready,
    /// The hand-over cannot go on, for this reason.
    #[n(3)]
    Refused(#[n(0)] String),
    /// The partition has no writer, and the barrier is committed.
    #[n(4)]
    Shut,
    /// The barrier has arrived.
    #[n(5)]
    Holds,
    /// No partition has a writer here.
    #[n(6)]
    Closed,
    /// It applies nothing more of the other site, and has its commits up to here.
    #[n(7)]
    #[serde(rename = "Pledged")]
    DetachPromised {
        #[n(0)]
        heard: AppliedPosition,
        #[n(1)]
        #[serde(rename = "beat")]
        heartbeat: Option<SiteHeartbeat>,
    },
    /// The transactions that the other site lacks are in a file.
    #[n(8)]
    Exported(#[n(0)] LostTransactionExport),
    /// How the other site's changes arrive.
    #[n(9)]
    Stream(#[n(0)] SiteReplicationState),
    /// The stream cannot go on without a refill. `both`: the other site has lost commits, so its copy is
    /// wrong too.
    #[n(10)]
    Broken {
        #[n(0)]
        why: String,
        #[n(1)]
        both: bool,
    },
    /// This refill is committed.
    #[n(11)]
    Refilled {
        #[n(0)]
        id: Epoch,
        #[n(1)]
        row_count: u64,
    },
    /// What people have to mend; empty: nothing any more.
    #[n(12)]
    Problem(#[n(0)] String),
}

/// How far a site has applied the other one's WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct AppliedPosition {
    /// The end of the last transaction.
    #[n(0)]
    pub position: Lsn,
    /// The timeline of the server that it listened to last.
    #[n(1)]
    pub timeline: u32,
}

/// What the database of a site remembers of earlier orders.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct SiteInventory {
    /// The newest assignment of each partition.
    #[n(0)]
    pub grants: Vec<RecordedAssignment>,
    /// It has been filled, and has not been given up since.
    #[n(1)]
    pub is_whole: bool,
    /// It has given the other site up, at this position.
    #[n(2)]
    #[serde(rename = "pledged")]
    pub detached_at: Option<AppliedPosition>,
}

/// One assignment that a site has recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct RecordedAssignment {
    /// The partition.
    #[n(0)]
    pub value: u32,
    /// The epoch of the assignment.
    #[n(1)]
    pub epoch: Epoch,
    /// It went to this site.
    #[n(2)]
    pub is_own: bool,
}

/// An instant that a primary has written into its database. A site that has this row also has everything
/// that the primary acknowledged before the instant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct SiteHeartbeat {
    /// The boot of the primary's machine.
    #[n(0)]
    pub boot: MachineBoot,
    /// On the clock of that machine.
    #[n(1)]
    pub at: HolderInstant,
}

/// How the changes of the other site arrive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum SiteReplicationState {
    /// From the primary of this epoch, whose history was checked.
    #[n(0)]
    Flows {
        #[n(0)]
        source: Epoch,
    },
    /// Not at all. `beat` is the newest that has arrived.
    #[n(1)]
    Stalled {
        #[n(0)]
        #[serde(rename = "beat")]
        heartbeat: Option<SiteHeartbeat>,
        #[n(1)]
        why: String,
    },
}

/// The transactions of a lost site that the other site never got.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct LostTransactionExport {
    /// How many.
    #[n(0)]
    pub transaction_count: u64,
    /// The rows that they changed.
    #[n(1)]
    pub row_count: u64,
    /// The file, on the host of the reporting instance.
    #[n(2)]
    pub file: String,
}

impl SiteReport {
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
