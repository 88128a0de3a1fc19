//! Directives: the desired role that the coordinators send to each instance's agent.
//!
//! A directive describes a state rather than an event, so an agent that reconnects simply receives
//! the whole directive again. The agent writes the highest directive number to disk before it acts,
//! and refuses lower numbers, under the stale command rule (S4). Otherwise a lagging coordinator
//! could resend an old directive and put the instance back into a role that it has lost.

use std::fmt;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::Position;
use super::set::SyncSet;
use crate::id::{Epoch, InstanceName, Revision};

/// The desired role of one instance, with the epoch and revision that order it against other
/// directives.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Directive {
    /// The service's epoch when the directive was issued.
    #[n(0)]
    pub epoch: Epoch,
    /// Revision of the Raft log entry that last changed the directive.
    #[n(1)]
    pub revision: Revision,
    /// The role that the instance should take.
    #[n(2)]
    pub order: DesiredRole,
}

/// The version of an instance's desired role. Versions are compared by epoch first and then by
/// revision, so the order of the fields matters.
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
pub struct DirectiveNumber {
    /// The service's epoch when the directive was issued.
    #[n(0)]
    pub epoch: Epoch,
    /// Revision of the Raft log entry that last changed the directive.
    #[n(1)]
    pub revision: Revision,
}

/// The role that the coordinators want an instance to take.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum DesiredRole {
    /// No instance has been made the primary yet. A running server may continue in its current
    /// role, but the agent starts no server as a primary.
    #[n(0)]
    Wait,
    /// Be the primary in the directive's epoch. The agent acts only after a lease renewal has
    /// confirmed that epoch, under the grant confirmation rule (C8).
    #[n(1)]
    Lead {
        /// The synchronous standbys that commits must wait for.
        #[n(0)]
        set: SyncSet,
    },
    /// Be a standby of `upstream`, after a rewind or a clone if necessary.
    #[n(2)]
    Follow {
        /// The current primary.
        #[n(0)]
        upstream: InstanceName,
    },
    /// Stop streaming from the old primary, remove it from the configuration on disk, and replay
    /// all received WAL. The agent acknowledges the first part as `detached`, and the replay as
    /// `recruited`.
    #[n(3)]
    Detach {
        /// Identifies the fence (of a failover or switchover) that the agent must acknowledge.
        #[n(0)]
        fence: Revision,
    },
    /// Fetch missing WAL from another standby that has detached for the same failover or
    /// switchover. The promise not to stream from the old primary stays in effect.
    #[n(4)]
    Fetch {
        /// Identifies the fence (of a failover or switchover) for which both standbys have
        /// detached.
        #[n(0)]
        fence: Revision,
        /// The detached standby that has more WAL.
        #[n(1)]
        from: InstanceName,
        /// The end of the other standby's WAL. The fetch is complete when this position is reached.
        #[n(2)]
        upto: Position,
    },
    /// Kill every process of the old primary, and leave its data directory configured to reject
    /// clients. The agent acknowledges this as `stopped`.
    #[n(5)]
    Stop {
        /// Identifies the fence (of a failover or switchover) that the agent must acknowledge.
        #[n(0)]
        fence: Revision,
    },
    /// Step down for a switchover: run a checkpoint, do a fast shutdown, and leave the data
    /// directory configured to reject clients. The agent acknowledges this as `resigned`, with the
    /// final WAL position.
    #[n(6)]
    Resign {
        /// Identifies the fence (of a switchover) that the agent must acknowledge.
        #[n(0)]
        fence: Revision,
    },
    /// The instance's data is not trusted, because its disk was rolled back or a rewind was
    /// interrupted. It has no role and no upstream until it is cloned again.
    #[n(7)]
    Quarantined,
}

impl DesiredRole {
    /// Returns a one-word name for status output and metrics.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Wait => "wait",
            Self::Lead { .. } => "lead",
            Self::Follow { .. } => "follow",
            Self::Detach { .. } => "detach",
            Self::Fetch { .. } => "fetch",
            Self::Stop { .. } => "stop",
            Self::Resign { .. } => "resign",
            Self::Quarantined => "quarantined",
        }
    }

    /// Returns the fence (of a failover or switchover) that the agent must acknowledge, or `None`
    /// if this desired role is not part of one.
    pub const fn fence_to_acknowledge(&self) -> Option<Revision> {
        match self {
            Self::Detach { fence }
            | Self::Fetch { fence, .. }
            | Self::Stop { fence }
            | Self::Resign { fence } => Some(*fence),
            Self::Wait | Self::Lead { .. } | Self::Follow { .. } | Self::Quarantined => None,
        }
    }
}

impl Directive {
    pub const fn number(&self) -> DirectiveNumber {
        DirectiveNumber { epoch: self.epoch, revision: self.revision }
    }
}

impl fmt::Display for Directive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (epoch {}, directive {})", self.order, self.epoch, self.revision)
    }
}

impl fmt::Display for DesiredRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Wait | Self::Quarantined => f.write_str(self.name()),
            Self::Lead { set } => write!(f, "lead with {set}"),
            Self::Follow { upstream } => write!(f, "follow {upstream}"),
            Self::Detach { fence } | Self::Stop { fence } | Self::Resign { fence } => {
                write!(f, "{} under fence {fence}", self.name())
            }
            Self::Fetch { fence, from, upto } => {
                write!(f, "fetch from {from} up to {} under fence {fence}", upto.end)
            }
        }
    }
}
