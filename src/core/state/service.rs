//! The services table: each service's declaration, its lifecycle phase, and whether it is
//! quarantined.
//!
//! A service is quarantined when a log entry for it is unreadable or violates an invariant.
//! Commands that would change the service or its partitions are then rejected until
//! `ReleaseQuarantine`, so that an operator can inspect what went wrong.

use std::collections::BTreeSet;
use std::sync::Arc;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::describe::{check_expected_revision, check_reason_length};
use super::journal::Transaction;
use super::partition::Partition;
use super::tables::Tables;
use super::version::ACCESS_CONTROL_LEVEL;
use super::{change_approval, cutover, declare, maintenance, pair, role};
use crate::authz::Principal;
use crate::command::Expect;
use crate::id::{Epoch, InstanceName, PartitionName, Revision, ServiceName};
use crate::limits::MAX_TEXT_BYTES;
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};
use crate::spec::{Placement, ServiceSpec, SpecError};

/// The replicated row of one declared service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct DeclaredService {
    /// The service's current declaration.
    #[n(0)]
    pub spec: ServiceSpec,
    /// The service's lifecycle phase, which shows whether it has had a primary in this cluster
    /// incarnation.
    #[n(1)]
    pub life: ServiceLifecycle,
    /// Revision at which the service was first declared.
    #[n(2)]
    pub created: Revision,
    /// Revision of the service's last change, used for compare-and-set.
    #[n(3)]
    pub changed: Revision,
    /// Set if a log entry for this service was unreadable or violated an invariant. Commands that
    /// would change the service are then rejected until `ReleaseQuarantine`.
    #[n(4)]
    pub quarantine: Option<ServiceQuarantine>,
}

/// The lifecycle phase of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum ServiceLifecycle {
    /// The service has been declared, but no instance has been made its primary yet.
    #[n(0)]
    Declared,
    /// The coordinators were restored, so they do not know the service's current leases and
    /// synchronous standbys.
    #[n(1)]
    Unadopted,
    /// An instance has been made the service's primary in the current cluster incarnation.
    #[n(2)]
    Established,
}

/// Records when and why a service was quarantined, which blocks all changes to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ServiceQuarantine {
    /// Revision of the log entry that caused the quarantine.
    #[n(0)]
    pub since: Revision,
    /// What was wrong with that log entry.
    #[n(1)]
    pub why: Reason,
}

/// Returns the service's row, or a rejection if the service does not exist or is quarantined.
pub(super) fn get_unquarantined(
    tx: &Transaction<'_>,
    name: &ServiceName,
) -> Result<Arc<DeclaredService>, Rejection> {
    get_unquarantined_in(tx.tables(), name)
}

pub(super) fn get_unquarantined_in(
    rows: &Tables,
    name: &ServiceName,
) -> Result<Arc<DeclaredService>, Rejection> {
    let row = rows.services().get(name).cloned().ok_or_else(|| not_found(name))?;
    match &row.quarantine {
        None => Ok(row),
        Some(ServiceQuarantine { since, why }) => Err(Rejection::Quarantined {
            service: name.to_string(),
            since: *since,
            why: why.clone(),
        }),
    }
}

/// Checks that `by` may delete the service. A deleted service could be declared again with any
/// policy and any regions. Deletion is therefore rejected if the policy requires approvers, or if
/// it restricts regions and the caller is not an admin.
pub(super) fn check_deletable(
    by: &Principal,
    level: u32,
    spec: &ServiceSpec,
) -> Result<(), Rejection> {
    change_approval::check_deletable(spec)?;
    match declare::check_regions(by, &spec.policy.placement, &Placement::default()) {
        Err(Rejection::Invalid { field, .. }) if level >= ACCESS_CONTROL_LEVEL => {
            let problem = reason!(delete_lifts_regions, service = spec.name);
            Err(Rejection::Invalid { field, problem, fix: reason!(fix_admin_deletes) })
        }
        _ => Ok(()),
    }
}

pub(super) fn delete(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    expect: Expect,
) -> Result<Reply, Rejection> {
    let row = get_unquarantined(tx, name)?;
    check_expected_revision("service", name.as_str(), Some(row.changed), expect)?;
    if let Some((partition, owner)) = owned_partitions(tx.tables(), name).next() {
        let by = reason!(owns_partition, owner, partition);
        return Err(Rejection::InUse { what: "service".to_owned(), name: name.to_string(), by });
    }
    check_deletable(tx.principal, tx.feature_level(), &row.spec)?;
    // Skip the usual check for one half of an active-active pair: if that half is lost for good,
    // its fence never completes and would block the deletion forever.
    if !pair::delete_with_site(tx, name)? {
        role::lifecycle::check_deletion(tx, name)?;
    }
    change_approval::remove_approval(tx, name);
    sync_partitions(tx, name, BTreeSet::new());
    role::lifecycle::delete_role(tx, name);
    maintenance::remove_row(tx, name);
    cutover::delete_for_service(tx, name);
    super::verification::remove_row(tx, name);
    super::extras::remove_extras(tx, name);
    super::recovery::remove_history(tx, name);
    tx.set_service(name, None);
    tx.audit("service.deleted", name.as_str(), "", "deleted");
    Ok(Reply::Done { revision: tx.revision })
}

pub(super) fn release_quarantine(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    reason: &Reason,
) -> Result<Reply, Rejection> {
    check_reason_length("reason", reason, MAX_TEXT_BYTES)?;
    let row = tx.tables().services().get(name).cloned().ok_or_else(|| not_found(name))?;
    let Some(was) = &row.quarantine else {
        return Err(Rejection::Invalid {
            field: "service".to_owned(),
            problem: reason!(not_quarantined, service = name),
            fix: reason!(fix_nothing_to_release),
        });
    };
    if reason.recorded().trim().is_empty() {
        return Err(Rejection::Invalid {
            field: "reason".to_owned(),
            problem: reason!(is_empty),
            fix: reason!(fix_give_reason),
        });
    }
    let outcome = reason!(quarantine_released, revision = was.since, why = was.why);
    let open =
        DeclaredService { quarantine: None, changed: tx.revision, ..DeclaredService::clone(&row) };
    tx.set_service(name, Some(open));
    tx.audit("service.released", name.as_str(), reason, &outcome);
    Ok(Reply::Done { revision: tx.revision })
}

/// Quarantines a service. Returns false if the service does not exist.
pub(super) fn quarantine(tx: &mut Transaction<'_>, name: &ServiceName, why: &Reason) -> bool {
    let Some(row) = tx.tables().services().get(name).cloned() else { return false };
    if row.quarantine.is_none() {
        let quarantine = Some(ServiceQuarantine { since: tx.revision, why: why.to_owned() });
        let row =
            DeclaredService { quarantine, changed: tx.revision, ..DeclaredService::clone(&row) };
        tx.set_service(name, Some(row));
    }
    tx.audit("service.quarantined", name.as_str(), why, reason!(entry_rolled_back));
    true
}

/// Converts the first validation problem into a rejection, with `field_prefix` prepended to the
/// field name. Returns `Ok` if there are no problems.
pub(super) fn reject_first_problem(
    problems: Vec<SpecError>,
    field_prefix: &str,
) -> Result<(), Rejection> {
    let more = problems.len().saturating_sub(1);
    let Some(SpecError { field, problem, fix }) = problems.into_iter().next() else {
        return Ok(());
    };
    let fix = if more == 0 { fix } else { reason!(more_problems, fix, count = more) };
    Err(Rejection::Invalid { field: format!("{field_prefix}{field}"), problem, fix })
}

pub(super) fn owned_partitions<'d>(
    rows: &'d Tables,
    service: &'d ServiceName,
) -> impl Iterator<Item = (&'d PartitionName, &'d InstanceName)> {
    let rows = rows.partitions_of(service);
    rows.filter_map(|(name, row)| row.owner.as_ref().map(|owner| (name, owner)))
}

/// Adds and removes partition rows so that the service has exactly the given partitions. A
/// partition that is added again restarts at `Epoch::NONE`. The monotonic epoch rule (S3) still
/// holds, because a new epoch is derived from the log revision and not from the row.
pub(super) fn sync_partitions(
    tx: &mut Transaction<'_>,
    service: &ServiceName,
    declared: BTreeSet<&PartitionName>,
) {
    let have: BTreeSet<_> =
        tx.tables().partitions_of(service).map(|(name, _)| name.clone()).collect();
    for name in have.iter().filter(|name| !declared.contains(name)) {
        tx.set_partition(&(service.clone(), name.clone()), None);
    }
    for name in declared.into_iter().filter(|name| !have.contains(*name)) {
        let row = Partition { epoch: Epoch::NONE, owner: None, changed: tx.revision };
        tx.set_partition(&(service.clone(), name.clone()), Some(row));
    }
}

fn not_found(name: &ServiceName) -> Rejection {
    Rejection::NotFound { what: "service".to_owned(), name: name.to_string() }
}
