//! The words between the log and the primary of a site, and what that primary's agent decides
//! (protocol.md P).
//!
//! - [`order`]: what a site is told. [`report`]: what it answers.
//! - [`judge`]: whether a stream may go on, and whether a gate may shut.

pub mod judge;
pub mod order;
pub mod report;

use std::ops::{Index, IndexMut};

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

pub use order::{Gate, Hearing, SiteOrder, Source, Task};
pub use report::{Beat, Export, Fact, Heard, Recorded, SiteReport, Stream, Survey};

/// One of the two sites of a pair, by its place in the declaration.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Encode, Decode,
)]
pub enum Side {
    /// The site that has the data at the beginning.
    #[n(0)]
    First,
    /// The other one.
    #[n(1)]
    Second,
}

impl Side {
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

impl<T> Index<Side> for [T; 2] {
    type Output = T;

    fn index(&self, side: Side) -> &T {
        &self[side as usize]
    }
}

impl<T> IndexMut<Side> for [T; 2] {
    fn index_mut(&mut self, side: Side) -> &mut T {
        &mut self[side as usize]
    }
}
