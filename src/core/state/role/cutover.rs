//! Updates a service's role row during a cutover, which swaps the service's data for a restored or
//! upgraded copy.
//!
//! A cutover closes the client routes, removes the primary of the old data, and then chooses a
//! first primary on the new data. The rules are in section R of `docs/internals/protocol.md`.

use std::collections::BTreeSet;

use super::row::{RoleOperation, ServiceRole};
use super::{enter_phase, fencing_evidence, first_grant, outstanding, save_role};
use crate::id::{InstanceName, Revision, ServiceName};
use crate::reason;
use crate::role::{DesiredRole, RoleChangePhase, SyncSet};
use crate::spec::ServiceSpec;
use crate::state::audit::ROLE_GRANTED;
use crate::state::journal::Transaction;
use crate::state::session;

fn cloned_role(tx: &Transaction<'_>, name: &ServiceName) -> Option<ServiceRole> {
    tx.tables().roles().get(name).map(|role| ServiceRole::clone(role))
}

/// Reserves the timeline `number` for a restored copy, following the unique timeline rule (D9).
/// Otherwise a failover during the restore could start a timeline with the same number, and both
/// would write to the same WAL archive.
pub(in crate::state) fn reserve_timeline(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    number: u32,
) {
    if let Some(role) = cloned_role(tx, name) {
        save_role(tx, name, ServiceRole { timeline: role.timeline.max(number), ..role });
    }
}

/// Closes the service's write route, so that routers make their clients wait during the cutover.
pub(in crate::state) fn close_routes(tx: &mut Transaction<'_>, name: &ServiceName) {
    if let Some(role) = cloned_role(tx, name) {
        save_role(tx, name, ServiceRole { routes_open: false, ..role });
    }
}

/// Removes the primary of the old data, and returns its name if there was one. Unfinished
/// operations end, all instances are told to wait, and the lease is ended so that it cannot be used
/// to start the old primary again.
pub(in crate::state) fn remove_primary(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    timeline: u32,
) -> Option<InstanceName> {
    outstanding::clear_untrusted_marks(tx, name);
    let was = cloned_role(tx, name)?;
    let open = tx.tables().role_operations_of(name).filter(|(_, row)| !row.phase.is_finished());
    for (id, mut row) in open.map(|(id, row)| (id, RoleOperation::clone(row))).collect::<Vec<_>>() {
        let end =
            if row.epoch.is_some() { RoleChangePhase::Done } else { RoleChangePhase::GivenUp };
        enter_phase(tx, &mut row, end);
        tx.set_operation(&(name.clone(), id), Some(row));
    }
    if tx.tables().holders().contains_key(name) {
        tx.set_holder(name, None);
    }
    outstanding::clear_risks(tx, name);
    fencing_evidence::delete_row(tx, name);
    let mut role = ServiceRole {
        timeline: was.newest_timeline().max(timeline),
        epoch: was.epoch,
        paused: was.paused,
        instances: was.instances,
        operation: was.operation,
        ..ServiceRole::new(tx.revision)
    };
    for instance in role.instances.keys().cloned().collect::<Vec<_>>() {
        role.set_desired_role(&instance, DesiredRole::Wait, tx.revision);
    }
    save_role(tx, name, role);
    if let Some(lease) = was.lease {
        session::end_sessions(
            tx,
            &BTreeSet::from([lease.session]),
            session::SessionEndCause::Replaced,
        );
    }
    was.holder
}

/// Makes `candidate` the first primary on the new data. The synchronous standbys are chosen from
/// `swapped`, because only instances that have swapped in the new data can acknowledge commits.
pub(in crate::state) fn grant(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    candidate: InstanceName,
    mut swapped: BTreeSet<InstanceName>,
    id: Revision,
) {
    let service = tx.tables().services().get(name).cloned();
    let (Some(service), Some(role)) = (service, cloned_role(tx, name)) else { return };
    swapped.remove(&candidate);
    let outcome = reason!(granted_after_cutover, candidate, epoch = tx.epoch_for_new_grant());
    first_grant::install_first_primary(tx, &service, role, candidate, swapped);
    tx.audit(ROLE_GRANTED, name.as_str(), reason!(cutover, id), &outcome);
}

/// Makes a failover require a fence acknowledgement from every standby that could be synchronous,
/// until the primary has replicated its data to its first set of synchronous standbys.
///
/// Standbys that keep their data through a cutover may lag, and a standby that has not swapped its
/// data may be the only one that has some commit. See the final data swap rule (R4).
pub(in crate::state) fn require_all_standbys(tx: &mut Transaction<'_>, spec: &ServiceSpec) {
    let Some(mut role) = cloned_role(tx, &spec.name) else { return };
    let (Some(holder), Some(first)) = (&role.holder, &role.set) else { return };
    let peers = spec.sync_candidates(holder).map(|one| one.name.clone()).collect();
    let (members, _) = super::grant::choose_sync_standbys(tx, spec, holder, peers);
    if members != first.members {
        role.uncovered_sets.push(SyncSet { members, k: 1, ..first.clone() });
        save_role(tx, &spec.name, role);
    }
}
