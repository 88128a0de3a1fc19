//! The words between the log and the primary of a site, and what that primary's agent decides
//! (protocol.md P).
//!
//! - [`order`]: what a site is told. [`report`]: what it answers.
//! - [`judge`]: whether a stream may go on, and whether a gate may shut.

pub mod checks;
pub mod order;
pub mod report;

use std::ops::{Index, IndexMut};

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

pub use order::{PeerPrimary, SiteOrder, SiteTask, SubscriptionState, WriteGate};
pub use report::{
    AppliedPosition, LostTransactionExport, RecordedAssignment, SiteFact, SiteHeartbeat,
    SiteInventory, SiteReplicationState, SiteReport,
};

/// One of the two sites of a pair, by its place in the declaration.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Encode, Decode,
)]
pub enum PairSide {
    /// The site that has the data at the beginning.
    #[n(0)]
    First,
    /// The other one.
    #[n(1)]
    Second,
}

impl PairSide {
    /// Both, in the order of the declaration.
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
