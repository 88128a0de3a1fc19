//! The vocabulary of a service that follows an outside primary, and of its takeover (protocol.md O).

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};

use super::Position;
use crate::id::{InstanceName, Revision};
use crate::reason::Reason;

/// What the log tells the agents of such a service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExternalSourceDirective {
    /// The takeover writes this into the database. Epochs without it are those of another cluster (O5).
    pub tag: u64,
    /// The takeover that an operator has begun.
    pub takeover_revision: Option<Revision>,
    /// The service has taken over, and follows the source no more.
    pub has_taken_over: bool,
}

/// What one agent knows of the source.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceReport {
    /// The takeover that had begun before the newest probe.
    pub probed_for_takeover: Option<Revision>,
    /// The time since that probe began, in milliseconds.
    pub probe_age_ms: u64,
    /// A listed host that takes writes.
    pub writable_host: Option<String>,
    /// Why a listed host may take writes, although it has not said so.
    pub maybe_writable_reason: Option<String>,
    /// The listed hosts that neither answer nor refuse a connection.
    pub unreachable_hosts: Vec<String>,
    /// The furthest WAL that a listed host was seen to have.
    pub furthest_position: Option<Position>,
    /// The copy has each commit of the source that is older than this, in milliseconds.
    pub lag_ms: Option<u64>,
    /// The copy has left the source, and has replayed its WAL to this end.
    pub final_position: Option<Position>,
    /// The last record before that end is a shutdown checkpoint.
    pub ends_with_shutdown: bool,
    /// The agent knows that the source has not run again since the copy's stream ended (O4). An agent of
    /// release 0.3.0 does not track this, and so reports `false`.
    pub stayed_down: bool,
    /// A short checksum of the passwords that Regent's roles will get.
    pub passwords_checksum: u32,
}

/// The end of the source, as the leader has it from the agents.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SourceFinalState {
    /// The instance with the most WAL of those that may be primary.
    #[n(0)]
    pub candidate: InstanceName,
    /// The end of its WAL.
    #[n(1)]
    pub holds: Position,
    /// The other instances that have a copy and report.
    #[n(2)]
    pub standbys: BTreeSet<InstanceName>,
    /// The furthest WAL that an agent has seen, at the source or in its copy.
    #[n(3)]
    pub tip: Position,
    /// The candidate's last record is a shutdown checkpoint, and the source has not run again since.
    #[n(4)]
    pub is_shut_down: bool,
    /// The candidate has each commit that is older than this, in milliseconds.
    #[n(5)]
    pub behind_ms: Option<u64>,
    /// The listed hosts that do not answer.
    #[n(6)]
    pub silent: Vec<String>,
}

impl SourceFinalState {
    /// O4: whether the candidate has each commit of the source.
    pub fn is_lossless(&self) -> bool {
        self.is_shut_down && self.holds.external_sort_key() >= self.tip.external_sort_key()
    }
}

impl Position {
    /// The order of positions in the source's WAL, which has no epochs. A failover there ends the history
    /// before it, however far that reached.
    pub fn external_sort_key(&self) -> (u32, u64) {
        (self.timeline, self.end.0)
    }
}

/// A step of the takeover.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum TakeoverStep {
    /// An operator opens the approval request beforehand.
    #[n(0)]
    Prepare(#[n(0)] Reason),
    /// An operator says that the source has stopped.
    #[n(1)]
    Begin(#[n(0)] Reason),
    /// The leader refuses the takeover that began at this revision.
    #[n(2)]
    Refuse(#[n(0)] Revision, #[n(1)] Reason),
    /// The leader has found no writable host since that revision. The log grants the role, or asks approvers.
    #[n(3)]
    Conclude(#[n(0)] Revision, #[n(1)] SourceFinalState),
}
