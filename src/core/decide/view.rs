//! The input of each of the leader's decisions about services.

use super::facts::LeaderFacts;
use crate::lease::skew::SkewVerdict;
use crate::state::ReplicatedState;
use crate::time::{ClockReading, WallMs};

/// What the leader sees at one look.
#[derive(Clone, Copy, Debug)]
pub struct LeaderView<'a> {
    /// The state, locked for reading.
    pub state: &'a ReplicatedState,
    /// Hot facts.
    pub facts: &'a LeaderFacts,
    /// The term in which this node leads and whose first entry it has applied; `None` otherwise.
    pub term: Option<u64>,
    /// What C9 says of this node's clock.
    pub skew: SkewVerdict,
    /// This node's clock.
    pub now: ClockReading,
    /// For flap control and people.
    pub wall: WallMs,
}
