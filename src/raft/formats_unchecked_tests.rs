//! Copies of the openraft types that contain a membership, without openraft's check that each voter
//! has an address. The synthetic memberships in the golden files fail that check, although no
//! release ever stored such a membership. These types therefore read the files, and openraft's own
//! types read the same values after a repair.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::api::RaftMember;
use crate::types::{EntryBytes, LogId, RaftVote};

pub trait Unchecked {
    /// The same value, with an address for each voter.
    fn repaired(self) -> Self;
}

#[derive(Debug, Serialize, Deserialize)]
struct Membership {
    configs: Vec<BTreeSet<u64>>,
    nodes: BTreeMap<u64, RaftMember>,
}

impl Membership {
    fn repair(&mut self) {
        for voter in self.configs.iter().flatten() {
            self.nodes.entry(*voter).or_default();
        }
    }
}

#[derive(Serialize, Deserialize)]
enum EntryPayload {
    Blank,
    Normal(EntryBytes),
    Membership(Membership),
}

impl fmt::Debug for EntryPayload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Blank => write!(f, "blank"),
            Self::Normal(payload) => write!(f, "normal:{payload:?}"),
            Self::Membership(members) => write!(f, "membership:{members:?}"),
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Entry {
    log_id: LogId,
    payload: EntryPayload,
}

impl Unchecked for Entry {
    fn repaired(mut self) -> Self {
        if let EntryPayload::Membership(members) = &mut self.payload {
            members.repair();
        }
        self
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub struct AppendEntriesRequest {
    vote: RaftVote,
    prev_log_id: Option<LogId>,
    entries: Vec<Entry>,
    leader_commit: Option<LogId>,
}

impl Unchecked for AppendEntriesRequest {
    fn repaired(self) -> Self {
        Self { entries: self.entries.into_iter().map(Entry::repaired).collect(), ..self }
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct StoredMembership {
    log_id: Option<LogId>,
    membership: Membership,
}

#[derive(Serialize, Deserialize)]
#[serde(rename = "SnapshotMetaWire")]
pub struct SnapshotMeta {
    last_log_id: Option<LogId>,
    last_membership: StoredMembership,
    /// openraft ignores it, and writes it empty.
    snapshot_id: String,
}

impl fmt::Debug for SnapshotMeta {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("SnapshotMeta");
        fields
            .field("last_log_id", &self.last_log_id)
            .field("last_membership", &self.last_membership)
            .finish()
    }
}

impl Unchecked for (RaftVote, SnapshotMeta) {
    fn repaired(mut self) -> Self {
        self.1.last_membership.membership.repair();
        self.1.snapshot_id.clear();
        self
    }
}
