//! The messages between the coordinators and the primary of a site, which is one half of an
//! active-active pair, and the decisions of that primary's agent (section P of protocol.md).
//!
//! - [`order`]: the desired state that the coordinators send to a site.
//! - [`report`]: the site's reports.
//! - [`checks`]: whether replication may resume, and whether a partition's write gate may close.

pub mod checks;
pub mod order;
pub mod report;

use std::ops::{Index, IndexMut};

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

pub use order::{PeerSitePrimary, SiteDirective, SiteTask, SubscriptionState, WriteGate};
pub use report::{
    AppliedPosition, LostTransactionExport, RecordedPartitionAssignment, SiteHeartbeat,
    SiteRecordedState, SiteReplicationState, SiteReport, SiteReportItem,
};

/// One of the two halves (sites) of an active-active pair, by its position in the declaration.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Encode, Decode,
)]
pub enum PairSide {
    /// The site that initially has the data.
    #[n(0)]
    First,
    /// The site that is initially loaded from the first.
    #[n(1)]
    Second,
}

impl PairSide {
    /// Both sites, in declaration order.
    pub const BOTH: [Self; 2] = [Self::First, Self::Second];

    /// The other site.
    pub const fn other(self) -> Self {
        match self {
            Self::First => Self::Second,
            Self::Second => Self::First,
        }
    }
}

impl<T> Index<PairSide> for [T; 2] {
    type Output = T;

    fn index(&self, side: PairSide) -> &T {
        &self[side as usize]
    }
}

impl<T> IndexMut<PairSide> for [T; 2] {
    fn index_mut(&mut self, side: PairSide) -> &mut T {
        &mut self[side as usize]
    }
}
