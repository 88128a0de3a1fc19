//! The effects of applying a Raft log entry, for the I/O layers: changed rows (for watches and
//! routes), sessions whose lease clocks restart, and audit records to store.
//!
//! Effects never flow back into the state, so a caller that loses them only has to read the state
//! again.

use std::sync::Arc;

use crate::id::{ElectionName, PartitionName, Revision, ServiceName, SessionId};
use crate::reply::Reply;
use crate::state::audit::AuditRecord;
use crate::state::cutover::row::CutoverRow;
use crate::state::drills::DrillRow;
use crate::state::election::Election;
use crate::state::extras::ServiceExtras;
use crate::state::maintenance::Maintenance;
use crate::state::pair::row::PairRow;
use crate::state::partition::Partition;
use crate::state::role::row::{RoleOperation, ServiceRole};
use crate::state::service::DeclaredService;
use crate::state::verification::VerificationList;

/// The reply and all effects of applying one Raft log entry.
#[derive(Clone, Debug, PartialEq)]
pub struct AppliedEntry {
    /// The entry's index.
    pub revision: Revision,
    /// The reply to the proposer.
    pub reply: Reply,
    /// Rows that changed, each once with its final value, by table and key.
    pub changes: Vec<RowChange>,
    /// Changes that the coordinator must make to its lease clocks.
    pub clocks: Vec<LeaseClockEvent>,
    /// Records appended to the audit chain.
    pub audit: Vec<Arc<AuditRecord>>,
}

/// The new value of one row of the replicated state. `None` means that the row was deleted.
#[derive(Clone, Debug, PartialEq)]
pub enum RowChange {
    Service(ServiceName, Option<Arc<DeclaredService>>),
    /// An election: its holder, value or queue.
    Election(ElectionName, Option<Arc<Election>>),
    /// A partition of a service.
    Partition(ServiceName, PartitionName, Option<Arc<Partition>>),
    /// A service's role state: its primary, synchronous standbys, open fence and instances.
    Role(ServiceName, Option<Arc<ServiceRole>>),
    /// An operation of a service; its id is the revision that began it.
    Operation(ServiceName, Revision, Option<Arc<RoleOperation>>),
    /// A step of a drill has begun or ended.
    Drill(ServiceName, Arc<DrillRow>),
    /// A service's server settings and maintenance work.
    Maintenance(ServiceName, Option<Arc<Maintenance>>),
    /// The cluster row: incarnation, timing, feature level and the members' boot counters.
    Cluster,
    /// A new cluster incarnation has begun, so every earlier watch, session and lease is invalid.
    Incarnation,
    /// An active-active pair. For a deleted pair this is its last row, which identifies its two
    /// halves.
    Pair(Arc<PairRow>),
    /// The newest cutover of a service.
    Cutover(ServiceName, Option<Arc<CutoverRow>>),
    /// The additional state of a service that is stored beside its role.
    Extras(ServiceName, Option<Arc<ServiceExtras>>),
    /// The data verifications of a service and of its active-active pair.
    Verifications(ServiceName, VerificationList),
}

impl RowChange {
    /// Returns the service whose rows changed. Returns `None` for other rows, including partitions,
    /// which are not part of a service's role state.
    pub fn service(&self) -> Option<&ServiceName> {
        match self {
            Self::Service(name, _)
            | Self::Role(name, _)
            | Self::Operation(name, _, _)
            | Self::Drill(name, _)
            | Self::Cutover(name, _)
            | Self::Extras(name, _)
            | Self::Verifications(name, _)
            | Self::Maintenance(name, _) => Some(name),
            Self::Pair(..)
            | Self::Partition(..)
            | Self::Election(..)
            | Self::Cluster
            | Self::Incarnation => None,
        }
    }
}

/// A session event that a coordinator's lease clocks must track, for the late coordinator expiry
/// (C2) and bounded staleness (C3) rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseClockEvent {
    /// This entry opened or renewed the session, so its TTL starts again.
    Renewed(SessionId),
    /// The session is gone.
    Ended(SessionId),
    /// All sessions are invalid, so all clocks are discarded.
    Reset,
}
