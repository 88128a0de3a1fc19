//! The instruction that the coordinators send to the primary of a site, which is one half of an
//! active-active pair. Each instruction is the complete desired state, so a lost message does no
//! harm.
//!
//! The site's database records the epoch of each instruction before it acts, and refuses lower
//! epochs (stale command rule, S4).

use serde::{Deserialize, Serialize};

use super::report::{AppliedPosition, SiteReplicationState};
use crate::id::{Epoch, PartitionName, ServiceName};

/// The desired state of one half (site) of an active-active pair.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteDirective {
    pub pair: ServiceName,
    /// The name of the replicated database.
    pub database: String,
    /// Increases whenever a write gate changes or a task begins. It also identifies the barrier
    /// that ends the old owner's writes in a handover.
    pub epoch: Epoch,
    /// The write gate of each declared partition. Partitions that are not listed reject writes.
    pub gates: Vec<WriteGate>,
    /// The task to run once the write gates are set.
    pub task: SiteTask,
    /// What this site should replicate from the other site.
    #[serde(rename = "hearing")]
    pub subscription: SubscriptionState,
    /// True if operators have declared this site lost.
    pub is_closed: bool,
    /// True if the other site has no primary with a lease. Stalled replication is then reported
    /// sooner.
    pub is_alone: bool,
    /// True if this site has a current copy of the partitions that it does not own.
    pub is_current: bool,
    /// The replication state that the Raft log has recorded for this primary. The agent reports any
    /// difference.
    pub stream: Option<SiteReplicationState>,
    /// The problem that the Raft log has recorded for this site, or empty. The agent reports any
    /// difference.
    pub problem: String,
}

/// The desired write gate of one partition, which determines whether a site accepts writes to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteGate {
    pub name: PartitionName,
    /// The value that the partition's rows have in the partitioning column.
    pub value: u32,
    /// The owning site and the epoch of its assignment. `None` while the coordinators wait for the
    /// sites' own records.
    pub owner: Option<(ServiceName, Epoch)>,
    /// The marker that the former owner committed after its last write. The new owner has all rows
    /// only if it has this marker, which a failover with approved data loss can remove (handover
    /// barrier rule, P9).
    pub barrier: Epoch,
    /// True if this site may write to the partition.
    pub is_open: bool,
}

/// A task for a site's primary, which ends with a report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SiteTask {
    /// Nothing to do.
    Rest,
    /// Report the partition assignments that the database has recorded (partition ownership
    /// recovery rule, P4).
    #[serde(rename = "Survey")]
    Inventory,
    /// Report once the write gates match the instruction.
    Confirm,
    /// Report whether this partition could be handed over at once.
    Check { value: u32, drain_ms: u64 },
    /// Close this partition's write gate after `routers_ms`, wait for its writers, and commit the
    /// handover barrier.
    Shut { value: u32, drain_ms: u64, routers_ms: u64 },
    /// Wait for the handover barrier to arrive, and then make a commit that the synchronous
    /// standbys acknowledge.
    Hold,
    /// Terminate all writers, because the site was declared lost.
    Close,
    /// Promise durably to apply no more changes from the other site (site takeover rule, P10).
    #[serde(rename = "Pledge")]
    PromiseDetach,
    /// Export this site's transactions after this position to a file, because the other site never
    /// received them.
    Export { after: AppliedPosition },
}

/// What one half of an active-active pair should replicate from the other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SubscriptionState {
    /// Apply no changes.
    Nothing,
    /// Apply the changes from this server.
    From(PeerSitePrimary),
    /// Reload the data from the other site, and then apply its changes.
    Refill {
        /// Identifies this reload.
        id: Epoch,
        /// The server to copy from.
        source: PeerSitePrimary,
        /// The partitions to load. `None` means all rows, because this site owns no partition.
        values: Option<Vec<u32>>,
    },
}

/// The primary of the other half of an active-active pair, from which changes are replicated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerSitePrimary {
    /// The epoch under which that server is primary.
    pub epoch: Epoch,
    /// `host:port`.
    pub address: String,
}

impl SiteDirective {
    /// True if the site was declared lost or has not been loaded yet. The write gates stored on its
    /// disk may still be open.
    pub fn is_lost_or_not_loaded(&self) -> bool {
        self.is_closed
            || matches!(self.subscription, SubscriptionState::Refill { values: None, .. })
    }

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
}
