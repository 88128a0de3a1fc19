//! The list of all tables in the replicated state.
//!
//! To add a table, add one line here and a module with its row type and handlers. A table's number
//! appears in snapshots and in the rolling hash, so a number must never be reused. The numbers 0
//! and 4 to 6 are reserved for the cluster row and the sessions. Tables are hashed in the order of
//! this list, so existing lines must not be reordered.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::cluster::ClusterRow;
use super::hash::RollingHasher;
use super::index::TableIndexes;
use super::journal::Transaction;
use super::operations::{OperationRecord, OperationRecordKey};
use super::session::SessionRow;
use super::table::{OptionalRow, PreviousRows, RowTable, tables};
use super::{OperationKey, PartitionKey, ReplicatedState};
use crate::id::{ElectionName, PartitionName, Revision, ServiceName, SessionId};
use crate::reason;
use crate::reply::Rejection;

tables! {
    /// Returns all declared services by name.
    1 services, set_service: ServiceName => super::service::DeclaredService;
    /// Returns the owner and epoch of each partition of an active-active service.
    2 partitions, set_partition: PartitionKey => super::partition::Partition;
    /// Returns the primary, lease and fence of each service that has ever had an agent.
    7 roles, set_role_without_index: ServiceName => super::role::row::ServiceRole;
    /// Returns the most recent failovers and switchovers of each service.
    8 operations, set_operation: OperationKey => super::role::row::RoleOperation;
    /// Returns each primary's last lease renewal, and the policy changes that the primary has not
    /// yet confirmed.
    9 holders, set_holder: ServiceName => super::role::holder::LeaseHolderRow;
    /// Returns, per service, the possible data loss and unproven fencing left by earlier
    /// promotions. A row remains until the new primary's data is replicated to its synchronous
    /// standbys.
    10 outstanding, set_outstanding: ServiceName => super::role::outstanding::OutstandingFailoverRisks;
    /// Returns the PostgreSQL settings of each service, and its latest restart, reload or reinit.
    11 maintenance, set_maintenance: ServiceName => super::maintenance::Maintenance;
    /// Returns, per service, the evidence other than fence acknowledgements that can prove that its
    /// primary has stopped.
    12 outs, set_out: ServiceName => super::role::fencing_evidence::FencingEvidenceRow;
    /// Returns the proposed declaration change of each service that approvers have voted on.
    13 allowances, set_allowance: ServiceName => super::change_approval::ChangeApproval;
    /// Returns the evacuations and failbacks, keyed by the revision that began them.
    14 moves, set_move: Revision => super::moves::PrimaryMoveRow;
    /// Returns the freezes, maintenance windows, drill schedules and scheduled switchovers, keyed
    /// by the revision that added them.
    15 windows, set_window: Revision => super::windows::Window;
    /// Returns the failover drills, keyed by the revision that requested them.
    16 drills, set_drill: Revision => super::drills::DrillRow;
    /// Returns the recovery targets of each service tier.
    17 tiers, set_tier: u32 => super::recovery::TierRecoveryTargets;
    /// Returns the outage history and the time of the last successful drill of each service.
    18 records, set_record: ServiceName => super::recovery::OutageHistory;
    /// Returns the active-active pairs: databases that two services both write to.
    19 pairs, set_pair: ServiceName => super::pair::row::PairRow;
    /// Returns the most recent cutover (a restore, a major upgrade or its rollback) of each
    /// service.
    20 cutovers, set_cutover: ServiceName => super::cutover::row::CutoverRow;
    /// Returns additional per-service data, such as the agents' feature levels and the targets of
    /// operations.
    21 extras, set_extras: ServiceName => super::extras::ServiceExtras;
    /// Returns the records of operations of all kinds, which exist from feature level 18 on.
    /// [`ReplicatedState::all_operations`] works at every feature level.
    22 operation_records, set_operation_record: OperationRecordKey => OperationRecord;
    /// Returns the most recent data consistency check of each service and active-active pair.
    23 verifications, set_verification: ServiceName => super::verification::DataVerification;
    /// Returns the bindings that limit identities to certain services and elections, keyed by
    /// identity or identity pattern.
    24 bindings, set_binding: String => super::bindings::AccessBinding;
    /// Returns the open alerts, keyed by the revision that opened them.
    25 alerts, set_alert: Revision => super::alerts::Alert;
    /// Returns the most recent alert notifications, keyed by sequence numbers that start at 1.
    26 notifications, set_notification: u64 => crate::alert::Notification;
    /// Returns the delivery position of each notification receiver.
    27 subscriptions, set_subscription: String => super::alerts::ReceiverSubscription;
    /// Returns, per service, the id of the most recent failover that an alert has reported.
    28 announced_failovers, set_announced_failover: String => Revision;
    /// Returns the leader elections of client applications by name.
    3 elections, set_election_without_index: ElectionName => super::election::Election;
}

impl Tables {
    pub fn cluster_row(&self) -> &ClusterRow {
        &self.cluster
    }

    /// Returns a rejection if the cluster has not been bootstrapped yet.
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

    /// Returns the failovers and switchovers of one service, oldest first.
    pub fn role_operations_of<'a>(
        &'a self,
        service: &'a ServiceName,
    ) -> impl DoubleEndedIterator<Item = (Revision, &'a Arc<super::role::row::RoleOperation>)> {
        let key = |revision| (service.clone(), Revision(revision));
        self.operations.range(key(0)..=key(u64::MAX)).map(|((_, id), row)| (*id, row))
    }

    /// Returns the partitions of one service, in name order.
    pub fn partitions_of<'a>(
        &'a self,
        service: &'a ServiceName,
    ) -> impl Iterator<Item = (&'a PartitionName, &'a Arc<super::partition::Partition>)> {
        // A partition name cannot be empty, so start the range at "0", the smallest valid name.
        let least = PartitionName::parse("0").expect("\"0\" is a name");
        self.partitions
            .range((service.clone(), least)..)
            .take_while(move |((owner, _), _)| owner == service)
            .map(|((_, partition), row)| (partition, row))
    }
}
