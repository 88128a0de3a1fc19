//! The input to all of the Raft leader's decisions about services.

use super::facts::LeaderObservations;
use crate::lease::skew::SkewVerdict;
use crate::state::ReplicatedState;
use crate::time::{ClockReading, WallMs};

/// A snapshot on which the Raft leader bases one round of decisions: the replicated state, the
/// agents' reports and the time.
#[derive(Clone, Copy, Debug)]
pub struct LeaderView<'a> {
    /// The replicated state, locked for reading.
    pub state: &'a ReplicatedState,
    /// The agents' latest reports, which are kept in memory and are not in the Raft log.
    pub facts: &'a LeaderObservations,
    /// The current Raft term, if this coordinator is the leader and has applied the term's first
    /// entry.
    pub term: Option<u64>,
    /// Whether this coordinator's clock agrees with the others, under the clock skew rule (C9).
    pub skew: SkewVerdict,
    /// The current reading of this coordinator's monotonic clock.
    pub now: ClockReading,
    /// Wall-clock time, used to limit repeated failovers and for times that operators see or
    /// specify.
    pub wall: WallMs,
}
