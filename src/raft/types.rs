//! The concrete types for openraft's generics, shared by production and the simulator.
//!
//! Leader ids are openraft's "advanced" kind, ordered by term and then coordinator id, so the
//! higher of two candidates in one term wins without a split vote. This matters because the lease
//! timing budget (C6) must allow for an election, and a split vote is its slowest case. A period of
//! leadership is therefore identified by the leader id, and not by the term alone.

use std::fmt;

use bytes::Bytes;
use openraft::alias::{EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf};
use regent_core::id::Revision;
use regent_core::reply::Reply;
use serde::{Deserialize, Serialize};

use crate::api::RaftMember;
use crate::machine::{SnapshotData, StateMachine};
use crate::runtime::RaftRuntime;

/// An encoded `regent_core::command::CommandEntry`, which Raft treats as opaque bytes.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EntryBytes(pub Bytes);

impl fmt::Debug for EntryBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl fmt::Display for EntryBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// The state machine's reply to an applied entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ApplyResponse(pub Reply);

impl fmt::Display for ApplyResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.0)
    }
}

openraft::declare_raft_types!(
    /// Regent's type configuration for openraft.
    pub(crate) Types:
        D = EntryBytes,
        R = ApplyResponse,
        NodeId = u64,
        Node = RaftMember,
        AsyncRuntime = RaftRuntime,
);

pub(crate) type RaftLogEntry = EntryOf<Types>;
pub(crate) type LogId = LogIdOf<Types>;
pub(crate) type RaftVote = VoteOf<Types>;
pub(crate) type Membership = StoredMembershipOf<Types>;
pub(crate) type SnapshotMeta = SnapshotMetaOf<Types>;
pub(crate) type Snapshot = SnapshotOf<Types, SnapshotData>;
pub(crate) type Raft = openraft::Raft<Types, StateMachine>;

/// Converts a Raft log index to a revision. Indexes start at 0 and revisions at 1, so that revision
/// 0 always means "none".
pub(crate) fn revision(index: u64) -> Revision {
    Revision(index + 1)
}

/// Converts a log id to a revision, and `None` to revision 0.
pub(crate) fn revision_of(id: Option<LogId>) -> Revision {
    id.map_or(Revision(0), |id| revision(id.index()))
}
