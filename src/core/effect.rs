//! What an applied entry means for the shells: rows that changed (for watches and routes),
//! sessions whose clocks start anew, audit records to keep.
//!
//! Effects never flow back into the state; losing them costs a shell a re-read, not correctness.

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

/// Everything one applied entry did.
#[derive(Clone, Debug, PartialEq)]
pub struct AppliedEntry {
    /// The entry's index.
    pub revision: Revision,
    /// What the proposer is told.
    pub reply: Reply,
    /// Rows that changed, each once with its final value, by table and key.
    pub changes: Vec<RowChange>,
    /// What happened to session clocks.
    pub clocks: Vec<ClockEffect>,
    /// Records appended to the audit chain.
    pub audit: Vec<Arc<AuditRecord>>,
}

/// One row's new value; `None` when it is gone.
#[derive(Clone, Debug, PartialEq)]
pub enum RowChange {
    /// A service.
    Service(ServiceName, Option<Arc<DeclaredService>>),
    /// An election: its holder, value or queue.
    Election(ElectionName, Option<Arc<Election>>),
    /// A partition of a service.
    Partition(ServiceName, PartitionName, Option<Arc<Partition>>),
    /// A service's role: its primary, sets, fence, instances.
    Role(ServiceName, Option<Arc<ServiceRole>>),
    /// An operation of a service; its id is the revision that began it.
    Operation(ServiceName, Revision, Option<Arc<RoleOperation>>),
    /// A step of a drill has begun or ended.
    Drill(ServiceName, Arc<DrillRow>),
    /// Settings and work of a service.
    Maintenance(ServiceName, Option<Arc<Maintenance>>),
    /// The cluster row: incarnation, timing, feature level, members' boots.
    Cluster,
    /// A new incarnation: every watch, session and lease of before is void.
    Incarnation,
    /// A pair. Where it is gone, its last row says which sites it had.
    Pair(Arc<PairRow>),
    /// The newest cutover of a service.
    Cutover(ServiceName, Option<Arc<CutoverRow>>),
    /// The annex of a service.
    Extras(ServiceName, Option<Arc<ServiceExtras>>),
    /// The verifications of a service, and of its pair.
    Verifications(ServiceName, VerificationList),
}

impl RowChange {
    /// The service whose rows it touches. A partition is no row of a role.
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

/// What a node's lease clocks must know (C2, C3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockEffect {
    /// The session was opened or renewed by this entry: its time starts anew.
    Renewed(SessionId),
    /// The session is gone.
    Ended(SessionId),
    /// Everything is void.
    Reset,
}
