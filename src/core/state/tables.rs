//! The list of all tables.
//!
//! A new table is one line here, and a file with its row and its handlers. Its number is in snapshots and in
//! the hash, so no number is ever used again. The cluster row and the sessions have the numbers 0 and 4 to 6.
//! The hash takes the tables in the order of this list: keep the order of the lines that exist.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::cluster::ClusterRow;
use super::hash::RollingHasher;
use super::index::TableIndexes;
use super::journal::Transaction;
use super::operations::{OperationRecord, RecordKey};
use super::session::SessionRow;
use super::table::{OptionalRow, PreviousRows, RowTable, tables};
use super::{OperationKey, PartitionKey, ReplicatedState};
use crate::id::{ElectionName, PartitionName, Revision, ServiceName, SessionId};
use crate::reason;
use crate::reply::Rejection;

tables! {
    /// Declared services.
    1 services, set_service: ServiceName => super::service::DeclaredService;
    /// Partitions of active-active services.
    2 partitions, set_partition: PartitionKey => super::partition::Partition;
    /// The roles of services that have ever had an agent.
    7 roles, set_role_without_index: ServiceName => super::role::row::ServiceRole;
    /// The newest role changes of each service.
    8 operations, set_operation: OperationKey => super::role::row::RoleOperation;
    /// The last renewal of each primary, and the policies that it has not taken up yet.
    9 holders, set_holder: ServiceName => super::role::holder::HolderRow;
    /// What grants of roles have left open, until the new primary has covered its set.
    10 outstanding, set_outstanding: ServiceName => super::role::outstanding::OutstandingRisks;
    /// The PostgreSQL settings of each service, and its latest restart, reload or reinit.
    11 maintenance, set_maintenance: ServiceName => super::maintenance::Maintenance;
    /// What can prove the end of each primary, beside receipts.
    12 outs, set_out: ServiceName => super::role::fencing_evidence::FencingEvidenceRow;
    /// Changes of declarations that approvers have allowed.
    13 allowances, set_allowance: ServiceName => super::change_approval::ChangeApproval;
    /// Evacuations and failbacks, by the revision that began them.
    14 moves, set_move: Revision => super::moves::MoveRow;
    /// Freezes, times of maintenance and scheduled switchovers, by the revision that added them.
    15 windows, set_window: Revision => super::windows::Window;
    /// Drills, by the revision that asked for them.
    16 drills, set_drill: Revision => super::drills::DrillRow;
    /// The recovery targets of tiers.
    17 tiers, set_tier: u32 => super::recovery::TierTargets;
    /// The outages and the last drill of each service.
    18 records, set_record: ServiceName => super::recovery::OutageHistory;
    /// Active-active databases of two sites.
    19 pairs, set_pair: ServiceName => super::pair::row::PairRow;
    /// The newest cutover of each service.
    20 cutovers, set_cutover: ServiceName => super::cutover::row::CutoverRow;
    /// The levels of agents, and the goals of operations.
    21 extras, set_extras: ServiceName => super::extras::ServiceExtras;
    /// The operations of all kinds, from feature level 18 on. [`State::all_operations`] has them at each
    /// level.
    22 operation_records, set_operation_record: RecordKey => OperationRecord;
    /// The newest verification of each service and pair.
    23 verifications, set_verification: ServiceName => super::verification::Verification;
    /// The resources to which identities are bound, by identity or pattern.
    24 bindings, set_binding: String => super::bindings::Binding;
    /// Open alerts, by the revision that opened them.
    25 alerts, set_alert: Revision => super::alerts::Alert;
    /// The outbox: the newest notifications, numbered from 1.
    26 notifications, set_notification: u64 => crate::alert::Notification;
    /// The position of each receiver in the outbox.
    27 subscriptions, set_subscription: String => super::alerts::ReceiverSubscription;
    /// The newest failover of each service that an alert has named.
    28 announced_failovers, set_announced_failover: String => Revision;
    /// Elections.
    3 elections, set_election_without_index: ElectionName => super::election::Election;
}

impl Tables {
    pub fn cluster(&self) -> &ClusterRow {
        &self.cluster
    }

    /// Refuses what makes no sense before the cluster is bootstrapped.
    pub fn require_bootstrapped(&self) -> Result<(), Rejection> {
        if self.cluster.is_bootstrapped() {
            return Ok(());
        }
        let name = reason!(not_bootstrapped).recorded().into_owned();
        Err(Rejection::NotFound { what: "cluster".to_owned(), name })
    }

    pub fn sessions(&self) -> &BTreeMap<SessionId, SessionRow> {
        &self.sessions
    }

    /// The operations of one service, oldest first.
    pub fn operations_of<'a>(
        &'a self,
        service: &'a ServiceName,
    ) -> impl DoubleEndedIterator<Item = (Revision, &'a Arc<super::role::row::RoleOperation>)> {
        let key = |revision| (service.clone(), Revision(revision));
        self.operations.range(key(0)..=key(u64::MAX)).map(|((_, id), row)| (*id, row))
    }

    /// The partitions of one service, in order of their names.
    pub fn partitions_of<'a>(
        &'a self,
        service: &'a ServiceName,
    ) -> impl Iterator<Item = (&'a PartitionName, &'a Arc<super::partition::Partition>)> {
        // A partition's name cannot be empty, so no range has a least key to begin with but the
        // shortest, least text that is a name.
        let least = PartitionName::parse("0").expect("\"0\" is a name");
        self.partitions
            .range((service.clone(), least)..)
            .take_while(move |((owner, _), _)| owner == service)
            .map(|((_, partition), row)| (partition, row))
    }
}
