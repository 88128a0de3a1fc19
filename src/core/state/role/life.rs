//! What the rest of the state does to roles: sessions end, services change and go, the cluster
//! begins a new life.
//!
//! The end of a session is written even while its service stands still in quarantine: a lease that
//! names a session which is gone would be a lie.

use std::collections::BTreeSet;

use super::out::OutRow;
use super::row::{Operation, ServiceRole};
use super::{enter, former, holder, out, owed, paused};
use crate::id::{InstanceName, ServiceName, SessionId};
use crate::reason;
use crate::reason::Reason;
use crate::reply::Rejection;
use crate::role::{Armed, Phase};
use crate::spec::{ServiceSpec, TopologyKind};
use crate::state::journal::Draft;
use crate::state::legacy::sentences::at_level;
use crate::state::session::End;
use crate::state::tables::Tables;

/// A session ends; if it is the lease of a role, so does the lease.
///
/// Only an expiry waited for the ttl, and so says with the fencer's means that the holder has stopped.
/// A client that closes its session, or never took it up, says no such thing: it counts as weak.
pub(in crate::state) fn session_ended(draft: &mut Draft<'_>, id: SessionId, how: End) {
    let rows = draft.rows();
    let Some(name) = rows.lease_of(id).cloned() else { return };
    let Some(role) = rows.roles().get(&name) else { return };
    let known = rows.sessions().get(&id).map(|session| session.known_grant);
    let mut role = ServiceRole::clone(role);
    let Some(lease) = role.lease.take() else { return };
    role.confirmed |= known.is_some_and(|known| known >= lease.lease_revision);
    let armed = how == End::Expired && said_armed(draft, &name, &role);
    let fencer = if armed { lease.fencer } else { Armed::Weak };
    role.lapsed = Some(fencer);
    role.changed = draft.revision;
    let none = at_level(draft.level(), reason!(none));
    let holder = role.holder.as_ref().map_or(none, |holder| holder.as_str().into());
    let outcome = reason!(lease_ended, holder, epoch = role.epoch, fencer = fencer.as_str());
    paused::lease_ended(draft, &name, &role, &lease);
    draft.set_role(&name, Some(role));
    draft.note(
        "role.lapsed",
        name.as_str(),
        reason!(session_ended, session = id, how = format!("{:?}", how)),
        &outcome,
    );
}

/// Whether the last committed renewal of this epoch said that its fencer holds what it guards (C4).
/// Before a cluster keeps what renewals say, the start of the agent has said it.
fn said_armed(draft: &Draft<'_>, name: &ServiceName, role: &ServiceRole) -> bool {
    let row = draft.rows().holders().get(name);
    let last = row.and_then(|row| row.renewal.as_ref());
    let own = last.filter(|last| last.epoch == role.epoch);
    !holder::is_kept(draft) || own.is_some_and(|last| last.report.armed == Armed::Armed)
}

/// A new life of the cluster (G): what is running where is not known any more. Epochs stay, because
/// they may never go back, and so do pauses. Boot counters and pledges go: those of a backup say
/// nothing about disks that went on. The first grant of the new life compares what all hold.
/// `held_ms` is the ttl for which the new life grants nothing.
pub(in crate::state) fn begin_anew(draft: &mut Draft<'_>, held_ms: u64) {
    let rows = draft.rows();
    let remembered = |name: &ServiceName| {
        let former = former::remember(rows, name, held_ms).map(Box::new);
        let unused_epochs = rows.outs().get(name).and_then(|row| row.unused_epochs.clone());
        let unprotected_since = rows.outs().get(name).and_then(|row| row.unprotected_since);
        let row = OutRow { former, unused_epochs, unprotected_since, ..OutRow::default() };
        (row != OutRow::default()).then(|| (name.clone(), row))
    };
    let remembered: Vec<_> = rows.roles().keys().filter_map(remembered).collect();
    let open: Vec<_> = rows
        .operations()
        .iter()
        .filter(|(_, row)| !row.phase.is_over())
        .map(|(key, row)| (key.clone(), Operation::clone(row)))
        .collect();
    let roles: Vec<_> =
        rows.roles().iter().map(|(name, row)| (name.clone(), ServiceRole::clone(row))).collect();
    for (key, mut row) in open {
        let end = if row.epoch.is_some() { Phase::Done } else { Phase::GivenUp };
        enter(draft, &mut row, end);
        draft.set_operation(&key, Some(row));
    }
    crate::state::moves::begin_anew(draft);
    crate::state::windows::begin_anew(draft);
    crate::state::drills::begin_anew(draft);
    crate::state::cutover::begin_anew(draft);
    let said: Vec<_> = draft.rows().holders().keys().cloned().collect();
    for name in said {
        draft.set_holder(&name, None);
    }
    for name in roles.iter().map(|(name, _)| name) {
        owed::settle(draft, name);
        out::forget(draft, name);
    }
    for (name, row) in remembered {
        draft.set_out(&name, Some(row));
    }
    for (name, was) in roles {
        let row = ServiceRole {
            epoch: was.epoch,
            timeline: was.newest_timeline(),
            paused: was.paused,
            operation: was.operation,
            failovers: was.failovers,
            ..ServiceRole::new(draft.revision)
        };
        draft.set_role(&name, Some(row));
    }
}

fn in_use(what: &str, name: &str, by: Reason) -> Rejection {
    Rejection::InUse { what: what.to_owned(), name: name.to_owned(), by }
}

/// Whether the role allows a service to be declared so.
pub(in crate::state) fn may_change(rows: &Tables, spec: &ServiceSpec) -> Result<(), Rejection> {
    let Some(role) = rows.roles().get(&spec.name) else { return Ok(()) };
    let name = spec.name.as_str();
    if let Some(holder) = &role.holder {
        let was = rows.services().get(&spec.name).map(|row| row.spec.policy.mode);
        if was.is_some_and(|mode| mode != spec.policy.mode) {
            let by = reason!(primary_under_mode, holder);
            return Err(in_use("mode of service", name, by));
        }
        if spec.topology != TopologyKind::ActivePassive {
            return Err(in_use("service", name, reason!(has_primary, holder)));
        }
        // If the primary crashed there, nothing could be promoted that has everything.
        let region = spec.instance(holder).map(|one| &one.locality.region);
        if let Some(region) = region.filter(|it| spec.policy.placement.rank(it).is_none()) {
            let by = reason!(primary_in_region, holder);
            return Err(in_use("region", region, by));
        }
    }
    let declared: BTreeSet<_> = spec.instances.iter().map(|instance| &instance.name).collect();
    let missing = concerned(role).into_iter().find(|name| !declared.contains(*name));
    missing.map_or(Ok(()), |instance| {
        let by = if role.holder.as_ref() == Some(instance) {
            reason!(is_primary)
        } else if role.counts(instance) {
            reason!(in_uncovered_set)
        } else {
            reason!(role_change_under_way)
        };
        Err(in_use("instance", instance.as_str(), by.to_owned()))
    })
}

/// Instances that may not vanish: the holder, the members of uncovered sets, and under a fence all.
fn concerned(role: &ServiceRole) -> BTreeSet<&InstanceName> {
    let members = role.ack_sets.iter().chain(&role.uncovered_sets).flat_map(|set| &set.members);
    let fenced = role.instances.keys().filter(|_| role.fence.is_some());
    role.holder.iter().chain(members).chain(fenced).collect()
}

/// Takes out the rows of instances that are not declared any more.
pub(in crate::state) fn change(draft: &mut Draft<'_>, spec: &ServiceSpec) {
    if spec.topology != TopologyKind::ActivePassive {
        forget(draft, &spec.name);
        return;
    }
    if spec.policy.placement.hard_rpo_ms().is_none() {
        crate::state::annex::end_lift(draft, &spec.name);
    }
    let Some(role) = draft.rows().roles().get(&spec.name) else { return };
    let mut role = ServiceRole::clone(role);
    let count = role.instances.len();
    role.instances.retain(|name, _| spec.instances.iter().any(|declared| declared.name == *name));
    if role.instances.len() != count {
        role.changed = draft.revision;
        draft.set_role(&spec.name, Some(role));
    }
}

/// Whether the role allows its service to be deleted.
pub(in crate::state) fn may_delete(draft: &Draft<'_>, name: &ServiceName) -> Result<(), Rejection> {
    let Some(role) = draft.rows().roles().get(name) else { return Ok(()) };
    if let Some(fence) = &role.fence {
        let by = reason!(kind_under_way, kind = fence.kind.name());
        return Err(in_use("service", name.as_str(), by));
    }
    match (&role.lease, &role.holder) {
        (Some(_), Some(holder)) => {
            let by = reason!(lease_held, holder);
            Err(in_use("service", name.as_str(), by))
        }
        _ => Ok(()),
    }
}

/// The role and the operations of a service go with it.
pub(in crate::state) fn forget(draft: &mut Draft<'_>, name: &ServiceName) {
    if !draft.rows().roles().contains_key(name) {
        return;
    }
    let ids: Vec<_> = draft.rows().operations_of(name).map(|(id, _)| id).collect();
    for id in ids {
        draft.set_operation(&(name.clone(), id), None);
    }
    if draft.rows().holders().contains_key(name) {
        draft.set_holder(name, None);
    }
    owed::settle(draft, name);
    out::forget(draft, name);
    draft.set_role(name, None);
}
