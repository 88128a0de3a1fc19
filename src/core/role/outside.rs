//! Data types for a service that replicates from an external primary (one that Regent does not
//! manage), and later takes over from it.
//!
//! The external primary is also called the source. Regent cannot fence it, so a takeover needs an
//! operator's approval, under the external takeover approval rule (O2). The agents' reports defined
//! here show whether the source has stopped, and whether the candidate has all of its commits.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};

use super::Position;
use crate::id::{InstanceName, Revision};
use crate::reason::Reason;

/// What the coordinators send to the agents of a service that replicates from an external primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExternalPrimaryDirective {
    /// A value that identifies this service, which the takeover writes into the database. Epochs in
    /// a database without this tag come from another Regent cluster. See the takeover role creation
    /// rule (O5).
    pub tag: u64,
    /// The revision at which an operator began the takeover, or `None` if none has begun.
    pub takeover_revision: Option<Revision>,
    /// True once the service has taken over, and no longer replicates from the external primary.
    pub has_taken_over: bool,
}

/// One agent's report about the external primary, and about its own instance's copy of that
/// primary's data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExternalPrimaryReport {
    /// The takeover that had already begun when the agent started its latest probe of the external
    /// hosts, if any.
    pub probed_for_takeover: Option<Revision>,
    /// Time since the latest probe of the external hosts began, in milliseconds.
    pub probe_age_ms: u64,
    /// An external host that accepts writes, if the probe found one.
    pub writable_host: Option<String>,
    /// Set if the probe could not rule out that an external host accepts writes. The text says why.
    pub maybe_writable_reason: Option<String>,
    /// The external hosts that neither answer nor refuse a connection.
    pub unreachable_hosts: Vec<String>,
    /// The furthest WAL position that the agent has seen on any external host.
    pub furthest_position: Option<Position>,
    /// Replication lag in milliseconds: the local copy has every commit of the external primary
    /// that is older than this. `None` if unknown.
    pub lag_ms: Option<u64>,
    /// The end of the local copy's WAL, once it has disconnected from the external primary and
    /// replayed everything.
    pub final_position: Option<Position>,
    /// True if the last WAL record in the local copy is a shutdown checkpoint.
    pub ends_with_shutdown: bool,
    /// True if the agent knows that the external primary has not run again since the replication
    /// stream ended, as the clean source shutdown rule (O4) requires. Agents of release 0.3.0 do
    /// not track this, and report `false`.
    pub stayed_down: bool,
    /// A short checksum of the passwords that Regent's database roles will get at the takeover.
    pub passwords_checksum: u32,
}

/// The final state of an external primary and of its copies, which the Raft leader assembles from
/// the agents' reports to decide a takeover.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ExternalPrimaryFinalState {
    /// The instance with the most WAL among those that are allowed to be the primary.
    #[n(0)]
    pub candidate: InstanceName,
    /// The end of the candidate's WAL.
    #[n(1)]
    pub holds: Position,
    /// The other instances that have a copy of the data, and whose agents are reporting.
    #[n(2)]
    pub standbys: BTreeSet<InstanceName>,
    /// The furthest WAL position that any agent has seen, on the external hosts or in its own copy.
    #[n(3)]
    pub tip: Position,
    /// True if the candidate's last WAL record is a shutdown checkpoint, and the external primary
    /// has not run again since.
    #[n(4)]
    pub is_shut_down: bool,
    /// Replication lag in milliseconds: the candidate has every commit that is older than this.
    /// `None` if unknown.
    #[n(5)]
    pub behind_ms: Option<u64>,
    /// The external hosts that do not answer.
    #[n(6)]
    pub silent: Vec<String>,
}

impl ExternalPrimaryFinalState {
    /// Returns true if the candidate has every commit of the external primary, under the clean
    /// source shutdown rule (O4).
    pub fn is_lossless(&self) -> bool {
        self.is_shut_down && self.holds.external_sort_key() >= self.tip.external_sort_key()
    }
}

impl Position {
    /// Returns the key for comparing positions in an external primary's WAL, which has no epochs.
    /// The timeline is compared before the LSN, because a failover there supersedes the old
    /// timeline however far that extended.
    pub fn external_sort_key(&self) -> (u32, u64) {
        (self.timeline, self.end.0)
    }
}

/// A Raft log command that advances the takeover from an external primary.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ExternalTakeoverCommand {
    /// An operator opens the approval request ahead of the takeover.
    #[n(0)]
    Prepare(#[n(0)] Reason),
    /// An operator declares that the external primary has stopped.
    #[n(1)]
    Begin(#[n(0)] Reason),
    /// The Raft leader rejects the takeover that began at this revision.
    #[n(2)]
    Refuse(#[n(0)] Revision, #[n(1)] Reason),
    /// The Raft leader has found no writable external host since the takeover began at this
    /// revision. The state machine then makes the candidate the primary, or requests approval.
    #[n(3)]
    Conclude(#[n(0)] Revision, #[n(1)] ExternalPrimaryFinalState),
}
