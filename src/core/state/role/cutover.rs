//! What a cutover does to the role of its service (protocol.md R).

use std::collections::BTreeSet;

use super::row::{Operation, ServiceRole};
use super::{enter, first, out, owed, save};
use crate::id::{InstanceName, Revision, ServiceName};
use crate::reason;
use crate::role::{Order, Phase, SyncSet};
use crate::spec::ServiceSpec;
use crate::state::journal::Draft;
use crate::state::session;

fn role_of(draft: &Draft<'_>, name: &ServiceName) -> Option<ServiceRole> {
    draft.rows().roles().get(name).map(|role| ServiceRole::clone(role))
}

/// D9: a failover during a restore must not begin the timeline of the restored copy. Both reach one archive.
pub(in crate::state) fn set_timeline_aside(draft: &mut Draft<'_>, name: &ServiceName, number: u32) {
    if let Some(role) = role_of(draft, name) {
        save(draft, name, ServiceRole { timeline: role.timeline.max(number), ..role });
    }
}

/// Routers hold their clients back from here on.
pub(in crate::state) fn close_routes(draft: &mut Draft<'_>, name: &ServiceName) {
    if let Some(role) = role_of(draft, name) {
        save(draft, name, ServiceRole { routes_open: false, ..role });
    }
}

/// The old data has no primary from here on, and no lease can start one. Returns the last holder.
pub(in crate::state) fn vacate(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    timeline: u32,
) -> Option<InstanceName> {
    owed::end_doubts(draft, name);
    let was = role_of(draft, name)?;
    let open = draft.rows().operations_of(name).filter(|(_, row)| !row.phase.is_over());
    for (id, mut row) in open.map(|(id, row)| (id, Operation::clone(row))).collect::<Vec<_>>() {
        let end = if row.epoch.is_some() { Phase::Done } else { Phase::GivenUp };
        enter(draft, &mut row, end);
        draft.set_operation(&(name.clone(), id), Some(row));
    }
    if draft.rows().holders().contains_key(name) {
        draft.set_holder(name, None);
    }
    owed::settle(draft, name);
    out::forget(draft, name);
    let mut role = ServiceRole {
        timeline: was.newest_timeline().max(timeline),
        epoch: was.epoch,
        paused: was.paused,
        instances: was.instances,
        operation: was.operation,
        ..ServiceRole::new(draft.revision)
    };
    for instance in role.instances.keys().cloned().collect::<Vec<_>>() {
        role.order(&instance, Order::Wait, draft.revision);
    }
    save(draft, name, role);
    if let Some(lease) = was.lease {
        session::end(draft, &BTreeSet::from([lease.session]), session::End::Replaced);
    }
    was.holder
}

/// The first grant on the new data. Only instances that have swapped can acknowledge.
pub(in crate::state) fn grant(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    candidate: InstanceName,
    mut swapped: BTreeSet<InstanceName>,
    id: Revision,
) {
    let service = draft.rows().services().get(name).cloned();
    let (Some(service), Some(role)) = (service, role_of(draft, name)) else { return };
    swapped.remove(&candidate);
    let outcome = reason!(granted_after_cutover, candidate, epoch = draft.epoch());
    first::establish(draft, &service, role, candidate, swapped);
    draft.note("role.granted", name.as_str(), reason!(cutover, id), &outcome);
}

/// R4: kept standbys may lag, and one that has not swapped may be the only one with a commit. So a failover
/// needs the receipts of all standbys until the first set on the kept data is covered.
pub(in crate::state) fn count_all_standbys(draft: &mut Draft<'_>, spec: &ServiceSpec) {
    let Some(mut role) = role_of(draft, &spec.name) else { return };
    let (Some(holder), Some(first)) = (&role.holder, &role.set) else { return };
    let peers = spec.peers(holder).map(|one| one.name.clone()).collect();
    let (members, _) = super::grant::first_names(draft, spec, holder, peers);
    if members != first.members {
        role.uncovered_sets.push(SyncSet { members, k: 1, ..first.clone() });
        save(draft, &spec.name, role);
    }
}
