//! What the primary of a site is told: a whole desired state, so a lost message loses nothing.
//!
//! The site's database records the epoch of each order before it acts, and refuses a lower one (S4).

use serde::{Deserialize, Serialize};

use super::report::{AppliedPosition, SiteReplicationState};
use crate::id::{Epoch, PartitionName, ServiceName};

/// The order for one site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteOrder {
    /// The pair.
    pub pair: ServiceName,
    /// Its database.
    pub database: String,
    /// It rises whenever a gate changes or a task begins. It also names the barrier of a hand-over.
    pub epoch: Epoch,
    /// Each declared partition. Gates that are not listed are shut.
    pub gates: Vec<WriteGate>,
    /// What to do once the gates are set.
    pub task: SiteTask,
    /// What to apply of the other site.
    #[serde(rename = "hearing")]
    pub subscription: SubscriptionState,
    /// People have given this site up.
    pub is_closed: bool,
    /// The other site has no primary with a lease, so a stalled stream is reported sooner.
    pub is_alone: bool,
    /// The site has a current copy of the partitions that it does not own.
    pub is_current: bool,
    /// What the log has of this primary's stream. The agent reports when it knows better.
    pub stream: Option<SiteReplicationState>,
    /// The same for a problem; empty: none.
    pub problem: String,
}

/// One partition in an order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteGate {
    /// The partition.
    pub name: PartitionName,
    /// What its rows have in the column.
    pub value: u32,
    /// Its owner, with the epoch of the assignment; `None`: the log waits for the sites' records.
    pub owner: Option<(ServiceName, Epoch)>,
    /// The owner has the rows of the former owner only if it has this barrier. A failover with an approved
    /// loss can take it away (P9).
    pub barrier: Epoch,
    /// This site may write it.
    pub is_open: bool,
}

/// Work that ends with a report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SiteTask {
    /// None.
    Rest,
    /// Report what the database has recorded (P4).
    #[serde(rename = "Survey")]
    Inventory,
    /// Report that the gates are as ordered.
    Confirm,
    /// Report whether this partition could be handed over at once.
    Check { value: u32, drain_ms: u64 },
    /// Wait for the writers of this partition, and commit the barrier. Its gate shuts after `routers_ms`.
    Shut { value: u32, drain_ms: u64, routers_ms: u64 },
    /// Wait for the barrier, and commit under the sync set.
    Hold,
    /// End all writers: the site was given up.
    Close,
    /// Apply nothing more of the other site, for good (P10).
    #[serde(rename = "Pledge")]
    PromiseDetach,
    /// Write the own transactions after this position into a file: the other site never got them.
    Export { after: AppliedPosition },
}

/// What a site applies of the other one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SubscriptionState {
    /// Nothing.
    Nothing,
    /// The stream of this server.
    From(PeerPrimary),
    /// A new copy, and then the stream.
    Refill {
        /// Names this refill.
        id: Epoch,
        /// The server to copy from.
        source: PeerPrimary,
        /// The partitions to load; `None`: all rows, because this site owns none.
        values: Option<Vec<u32>>,
    },
}

/// The primary of the other site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerPrimary {
    /// The epoch of its role.
    pub epoch: Epoch,
    /// `host:port`.
    pub address: String,
}

impl SiteOrder {
    /// Whether the site was given up, or is not filled yet. The gates on its disk may be open.
    pub fn has_no_copy(&self) -> bool {
        self.is_closed
            || matches!(self.subscription, SubscriptionState::Refill { values: None, .. })
    }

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
}
