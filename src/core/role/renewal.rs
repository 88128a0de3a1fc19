//! The report that a primary's agent includes in each lease renewal.
//!
//! It states whether the fencer is guaranteed to kill the primary, how far the WAL had reached at
//! what time, and which maintenance pause, policy and synchronous standbys are in effect. If the
//! primary becomes unreachable, its last committed report is all that the coordinators know. Under
//! the logged lease expiry rule (C4), that report decides what the expiry proves, so no decision
//! depends on the memory of one Raft leader.

use std::fmt;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::position::Position;
use super::promises::WitnessGuarantees;
use super::start::FencerGuarantee;
use crate::id::Revision;
use crate::state::legacy::report::StoredReport;
use crate::time::Micros;

/// A time on the primary host's `CLOCK_BOOTTIME`, in microseconds. It can be compared only with
/// another time from the same [`MachineBoot`].
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    Encode,
    Decode,
)]
#[cbor(transparent)]
pub struct LeaseHolderInstant(#[n(0)] pub u64);

/// Identifies one boot of one machine, derived from the kernel's boot id. Clock readings are
/// comparable only within one boot.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode,
)]
#[cbor(transparent)]
pub struct MachineBoot(#[n(0)] pub u64);

impl LeaseHolderInstant {
    /// Returns this instant advanced by `time`.
    pub const fn plus(self, time: Micros) -> Self {
        Self(self.0.saturating_add(time.0))
    }

    /// Returns the time since `earlier`, or zero if `earlier` is actually later.
    pub const fn since(self, earlier: Self) -> Micros {
        Micros(self.0.saturating_sub(earlier.0))
    }
}

impl fmt::Display for LeaseHolderInstant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} us", self.0)
    }
}

/// A sample of how far a primary's flushed WAL had reached at a given time. Every commit
/// acknowledged before that time is at or below the sampled position, which lets the coordinators
/// bound the data loss of a failover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct WalFlushWatermark {
    /// The end of the primary's flushed WAL.
    #[n(0)]
    pub at: Position,
    /// The time of the sample. It is read *before* the WAL position is queried, so that every
    /// commit acknowledged by then is included in the position.
    #[n(1)]
    pub sampled: LeaseHolderInstant,
}

/// The state of a primary, as its agent reports it in each lease renewal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
#[serde(from = "StoredReport", into = "StoredReport")]
pub struct PrimaryRenewalReport {
    /// Whether the fencer is guaranteed to kill the server when the lease expires. A fencer whose
    /// deadline has been removed guarantees nothing.
    #[n(0)]
    pub armed: FencerGuarantee,
    /// The machine boot to which the times in this report belong.
    #[n(1)]
    pub boot: MachineBoot,
    /// When the renewal was first sent. The lease counts from this time, under the early holder
    /// expiry rule (C1).
    #[n(2)]
    pub sent: LeaseHolderInstant,
    /// The newest sample of the primary's WAL position. `None` if the database has not answered
    /// yet.
    #[n(3)]
    pub watermark: Option<WalFlushWatermark>,
    /// The maintenance pause (E5) in effect on the primary, during which its fencer has no deadline
    /// or may lose it at any time. `None` if the primary is not paused.
    #[n(4)]
    pub pause: Option<Revision>,
    /// Revision of the service declaration whose policy the agent follows. Under the safer policy
    /// rule (C7), this tells the coordinators when a policy change has reached the primary.
    #[n(5)]
    pub policy: Revision,
    /// Revision of the set of synchronous standbys that is in effect on the primary.
    #[n(6)]
    pub set: Option<Revision>,
    /// The failsafe time limit (K5): unless a later renewal is committed, the fencer kills the
    /// primary at most this many milliseconds after `sent`. 0 means no limit. The limit counts only
    /// if `armed` guarantees the kill.
    #[n(7)]
    pub hold_limit_ms: u64,
    /// The guarantees about failsafe mode and the RPO that depend on particular standbys. `None` if
    /// there are none.
    #[n(8)]
    pub promises: Option<Box<WitnessGuarantees>>,
}

/// The time by which the last process of an old primary had exited. It accompanies the agent's
/// acknowledgement that the primary has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct PrimaryStopInstant {
    /// The machine boot to which `at` belongs.
    #[n(0)]
    pub boot: MachineBoot,
    /// No server process was left at this time.
    #[n(1)]
    pub at: LeaseHolderInstant,
}
