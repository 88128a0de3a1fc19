//! The first grant of a service in a life of the cluster (protocol.md G): adoption of what runs, or the
//! first primary.
//!
//! Nothing is known of leases and sets, so *all* declared instances must have reported, in this life
//! and on sessions that are open, and what they report must leave no doubt.

use std::collections::BTreeSet;

use super::judge::{Case, electable};
use super::row::{InstanceRow, ServiceRole};
use super::{grant, load, no_fence, owed, rule};
use crate::id::{InstanceName, ServiceName};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleRule};
use crate::role::{CompleteProof, DataIdentity, OutProof, SyncSet};
use crate::spec::{Mode, ServiceSpec};
use crate::state::cutover;
use crate::state::journal::Draft;
use crate::state::service::Service;
use crate::state::version::EVIDENCE_LEVEL;

pub(super) fn grant(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    candidate: InstanceName,
) -> Result<Reply, Rejection> {
    let (service, role) = load(draft, name)?;
    if draft.rows().cutovers().get(name).is_some_and(|row| row.stops_writes()) {
        cutover::none_open(draft.rows(), name)?;
    }
    if let Some(holder) = &role.holder {
        let (what, name) = ("primary".to_owned(), at_epoch(holder, &role));
        return Err(Rejection::AlreadyExists { what, name, revision: role.epoch.revision });
    }
    no_fence(&role)?;
    electable(&service.spec, &role, &candidate).map_err(|why| rule(RoleRule::NotFree, why))?;
    // O2.
    if draft.rows().following(name).is_some()
        && !role.has_led(&candidate)
        && !leaves_out(Mutant::NoFirstGrantToCopy)
    {
        return Err(rule(RoleRule::NotAdopted, reason!(needs_takeover, service = name)));
    }
    let own = judge(draft, &service.spec, &role, &candidate)
        .map_err(|why| rule(RoleRule::NotAdopted, why))?;
    let fit = |(other, row): (&InstanceName, &InstanceRow)| {
        let fit = *other != candidate && row.data.is_some() && row.quarantined.is_none();
        fit.then(|| other.clone())
    };
    let (epoch, fit) = (draft.epoch(), role.instances.iter().filter_map(fit).collect());
    let runs = if own.out_of_recovery { reason!(as_it_runs) } else { Reason::NONE };
    let (out, complete) = (OutProof::NoHolder, CompleteProof::First);
    let outcome = reason!(granted_first, candidate, epoch, runs, out, complete);
    establish(draft, &service, role, candidate, fit);
    if own.out_of_recovery {
        acts_already(draft, name);
    }
    draft.note("role.granted", name.as_str(), reason!(first_grant), &outcome);
    Ok(Reply::Granted { epoch, revision: draft.revision })
}

/// Gives a role without a holder to `candidate`, with a first sync set of the standbys that are `fit`.
pub(super) fn establish(
    draft: &mut Draft<'_>,
    service: &Service,
    mut role: ServiceRole,
    candidate: InstanceName,
    fit: BTreeSet<InstanceName>,
) {
    let name = &service.spec.name;
    role.ack_sets.clear();
    role.uncovered_sets.clear();
    role.set = None;
    if service.spec.policy.mode == Mode::Quorum {
        let (members, k) = grant::first_names(draft, &service.spec, &candidate, fit);
        let set = SyncSet { epoch: draft.epoch(), revision: draft.revision, members, k };
        role.ack_sets.push(set.clone());
        role.uncovered_sets.push(set.clone());
        // Under which sets the last life acknowledged is not known: one of them alone may hold something.
        if set.k > 1 && owed::is_kept(draft.rows()) {
            role.uncovered_sets.push(SyncSet { k: 1, ..set.clone() });
        }
        role.set = Some(set);
    }
    grant::take_role(draft, name, role, candidate);
    grant::mark_established(draft, service);
}

fn at_epoch(holder: &InstanceName, role: &ServiceRole) -> String {
    format!("{holder} under epoch {}", role.epoch)
}

/// A primary that is adopted as it runs acts before it has heard of any grant: "it never confirmed"
/// (C8) would prove nothing about it.
fn acts_already(draft: &mut Draft<'_>, name: &ServiceName) {
    let Some(role) = draft.rows().roles().get(name) else { return };
    let role = ServiceRole { confirmed: true, ..ServiceRole::clone(role) };
    draft.set_role(name, Some(role));
}

/// What speaks against this candidate.
fn judge(
    draft: &Draft<'_>,
    spec: &ServiceSpec,
    role: &ServiceRole,
    candidate: &InstanceName,
) -> Result<DataIdentity, Reason> {
    missing(draft, spec, role)?;
    let case = Case::in_rows(draft.rows(), &spec.name, spec, role, None);
    if draft.level() >= EVIDENCE_LEVEL && case.lacks_former_primary() {
        return Err(reason!(former_primary_unreported));
    }
    let highest = |name| case.epoch_in_data_of(name);
    let data = |name: &InstanceName| role.instances.get(name).and_then(|row| row.data);
    let Some(own) = data(candidate) else {
        return Err(reason!(no_data_directory, candidate));
    };
    // G4. The log cannot tell whether a primary is accepting writes, so the leader decides that case.
    let instances = case.possible_later_primaries();
    if !instances.is_empty() && !own.out_of_recovery {
        return Err(reason!(later_primary_possible, instances));
    }
    let others = role.instances.iter().filter(|(name, _)| *name != candidate);
    for (name, other) in others.filter_map(|(name, row)| Some((name, row.data?))) {
        if other.system != own.system {
            let (ours, theirs) = (own.system, other.system);
            return Err(reason!(other_system, candidate, ours, name, theirs));
        }
        if other.out_of_recovery {
            return Err(reason!(other_was_primary, instance = name));
        }
        let by_timeline = case.compares_timelines() && !own.out_of_recovery;
        if highest(name) > highest(candidate) && !by_timeline {
            return Err(reason!(higher_epoch_seen, instance = name, candidate));
        }
        // What runs as a primary is ahead of its copies, whatever it reported and when.
        if own.out_of_recovery {
            continue;
        }
        let unknown = |who: &InstanceName| reason!(wal_end_unknown, instance = who);
        let theirs = other.position.ok_or_else(|| unknown(name))?;
        let ours = own.position.ok_or_else(|| unknown(candidate))?;
        let is_covered = match by_timeline {
            true => (ours.timeline, ours.end) >= (theirs.timeline, theirs.end),
            false => ours.covers(&theirs),
        };
        if !is_covered {
            return Err(reason!(ahead_of_candidate, instance = name, candidate));
        }
    }
    if highest(candidate) >= Some(draft.epoch()) {
        let why = reason!(of_later_incarnation);
        return Err(reason!(epoch_seen, candidate, why));
    }
    if draft.rows().cluster().grants_held_ms > 0 && !own.out_of_recovery {
        return Err(reason!(old_lease_may_hold));
    }
    Ok(own)
}

/// Checks that all instances report, and that their data belong to one database system.
pub(super) fn are_comparable(
    draft: &Draft<'_>,
    spec: &ServiceSpec,
    role: &ServiceRole,
) -> Result<(), Reason> {
    missing(draft, spec, role)?;
    let mut systems =
        role.instances.iter().filter_map(|(name, row)| Some((name, row.data?.system)));
    let Some((candidate, ours)) = systems.next() else { return Ok(()) };
    match systems.find(|(_, theirs)| *theirs != ours) {
        Some((name, theirs)) => Err(reason!(other_system, candidate, ours, name, theirs)),
        None => Ok(()),
    }
}

/// Every declared instance must have an agent whose start was accepted and whose session is open.
fn missing(draft: &Draft<'_>, spec: &ServiceSpec, role: &ServiceRole) -> Result<(), Reason> {
    let sessions = draft.rows().sessions();
    let absent: Vec<_> = spec
        .instances
        .iter()
        .map(|declared| &declared.name)
        .filter(|name| {
            let row = role.instances.get(*name);
            row.is_none_or(|row| row.quarantined.is_some() || !sessions.contains_key(&row.session))
        })
        .map(InstanceName::as_str)
        .collect();
    if absent.is_empty() {
        return Ok(());
    }
    Err(reason!(instances_unreported, instances = absent))
}
