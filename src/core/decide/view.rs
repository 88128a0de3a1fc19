//! The input of each of the leader's decisions about services.

use super::facts::Facts;
use crate::lease::skew::SkewVerdict;
use crate::state::State;
use crate::time::{Reading, WallMs};

/// What the leader sees at one look.
#[derive(Clone, Copy, Debug)]
pub struct View<'a> {
    /// The state, locked for reading.
    pub state: &'a State,
    /// Hot facts.
    pub facts: &'a Facts,
    /// The term in which this node leads and whose first entry it has applied; `None` otherwise.
    pub term: Option<u64>,
    /// What C9 says of this node's clock.
    pub skew: SkewVerdict,
    /// This node's clock.
    pub now: Reading,
    /// For flap control and people.
    pub wall: WallMs,
}
