//! What the primary of a site reports. Each fact is sent only after a commit under the sync set has
//! returned, so a failover inside the site does not make it false.

use serde::{Deserialize, Serialize};

use crate::id::Epoch;
use crate::role::{HolderInstant, Lsn, MachineBoot};

/// One report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteReport {
    /// The epoch under which the sender is its site's primary.
    pub role: Epoch,
    /// The epoch of the order that it answers.
    pub order: Epoch,
    /// What is so.
    pub fact: Fact,
}

/// What a site can report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fact {
    /// What its database has recorded.
    Surveyed(Survey),
    /// Its gates are as ordered.
    Confirmed,
    /// The hand-over can begin.
    Ready,
    /// The hand-over cannot go on, for this reason.
    Refused(String),
    /// The partition has no writer, and the barrier is committed.
    Shut,
    /// The barrier has arrived.
    Holds,
    /// No partition has a writer here.
    Closed,
    /// It applies nothing more of the other site, and has its commits up to here.
    Pledged { heard: Heard, beat: Option<Beat> },
    /// The transactions that the other site lacks are in a file.
    Exported(Export),
    /// How the other site's changes arrive.
    Stream(Stream),
    /// The stream cannot go on without a refill. `both`: the other site has lost commits, so its copy is
    /// wrong too.
    Broken { why: String, both: bool },
    /// This refill is committed.
    Refilled { id: Epoch, row_count: u64 },
    /// What people have to mend; empty: nothing any more.
    Problem(String),
}

/// How far a site has applied the other one's WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heard {
    /// The end of the last transaction.
    pub position: Lsn,
    /// The timeline of the server that it listened to last.
    pub timeline: u32,
}

/// What the database of a site remembers of earlier orders.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survey {
    /// The newest assignment of each partition.
    pub grants: Vec<Recorded>,
    /// It has been filled, and has not been given up since.
    pub is_whole: bool,
    /// It has given the other site up, at this position.
    pub pledged: Option<Heard>,
}

/// One assignment that a site has recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recorded {
    /// The partition.
    pub value: u32,
    /// The epoch of the assignment.
    pub epoch: Epoch,
    /// It went to this site.
    pub is_own: bool,
}

/// An instant that a primary has written into its database. A site that has this row also has everything
/// that the primary acknowledged before the instant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Beat {
    /// The boot of the primary's machine.
    pub boot: MachineBoot,
    /// On the clock of that machine.
    pub at: HolderInstant,
}

/// How the changes of the other site arrive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stream {
    /// From the primary of this epoch, whose history was checked.
    Flows { source: Epoch },
    /// Not at all. `beat` is the newest that has arrived.
    Stalled { beat: Option<Beat>, why: String },
}

/// The transactions of a lost site that the other site never got.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Export {
    /// How many.
    pub transaction_count: u64,
    /// The rows that they changed.
    pub row_count: u64,
    /// The file, on the host of the reporting instance.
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
