//! Validates the choice of a service's first primary in a cluster incarnation. This happens for a
//! new service, when Regent adopts a running database, and after the coordinators are restored from
//! a backup.
//!
//! The Raft log has no record of a current lease or of synchronous standbys at that point, so a
//! fence could prove nothing. Instead, *all* declared instances must have reported in this
//! incarnation and still be connected, and their reports must show that the candidate has the
//! newest data. The rules are in section G of `docs/internals/protocol.md`.

use std::collections::BTreeSet;

use super::grant_checks::{FailoverEvidence, check_promotable};
use super::row::{InstanceRow, ServiceRole};
use super::{grant, load_role, outstanding, require_no_fence, rule_violation};
use crate::id::{Epoch, InstanceName, ServiceName};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleChangeRule};
use crate::role::{CompletenessProof, DataDirectoryIdentity, FencingProof, SyncSet};
use crate::spec::{EngineKind, ReplicationMode, ServiceSpec};
use crate::state::audit::ROLE_GRANTED;
use crate::state::cutover;
use crate::state::journal::Transaction;
use crate::state::service::DeclaredService;
use crate::state::version::STRICT_EVIDENCE_LEVEL;

/// Makes `candidate` the first primary of the service, or rejects the command if the reports of the
/// instances do not show that this is safe.
pub(super) fn grant(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    candidate: InstanceName,
) -> Result<Reply, Rejection> {
    let (service, role) = load_role(tx, name)?;
    if tx.tables().cutovers().get(name).is_some_and(|row| row.stops_writes()) {
        cutover::check_no_open_cutover(tx.tables(), name)?;
    }
    if let Some(holder) = &role.holder {
        let (what, name) = ("primary".to_owned(), describe_primary(holder, &role));
        return Err(Rejection::AlreadyExists { what, name, revision: role.epoch.revision });
    }
    require_no_fence(&role)?;
    check_promotable(&service.spec, &role, &candidate)
        .map_err(|why| rule_violation(RoleChangeRule::NotFree, why))?;
    // Under the external takeover approval rule (O2), a standby of an external primary can be
    // promoted only by an approved takeover. The external primary could otherwise still be
    // accepting writes.
    if tx.tables().external_primary(name).is_some()
        && !role.has_primary_data(&candidate)
        && !is_rule_disabled(Mutant::NoFirstGrantToCopy)
    {
        return Err(rule_violation(
            RoleChangeRule::NotAdopted,
            reason!(needs_takeover, service = name),
        ));
    }
    let own = check_candidate(tx, &service.spec, &role, &candidate)
        .map_err(|why| rule_violation(RoleChangeRule::NotAdopted, why))?;
    let fit = |(other, row): (&InstanceName, &InstanceRow)| {
        let fit = *other != candidate && row.data.is_some() && row.quarantined.is_none();
        fit.then(|| other.clone())
    };
    let (epoch, fit) = (tx.epoch_for_new_grant(), role.instances.iter().filter_map(fit).collect());
    let runs = if own.out_of_recovery { reason!(as_it_runs) } else { Reason::NONE };
    let (out, complete) = (FencingProof::NoHolder, CompletenessProof::First);
    // A driver's server may have kept its newest writes only in memory.
    let may_lose_writes = service.spec.engine == EngineKind::Driver
        && role.epoch != Epoch::NONE
        && tx.feature_level() >= STRICT_EVIDENCE_LEVEL;
    let outcome = match may_lose_writes {
        true => reason!(granted_first_after_restore, candidate, epoch),
        false => reason!(granted_first, candidate, epoch, runs, out, complete),
    };
    install_first_primary(tx, &service, role, candidate, fit);
    if own.out_of_recovery {
        mark_grant_confirmed(tx, name);
    }
    tx.audit(ROLE_GRANTED, name.as_str(), reason!(first_grant), &outcome);
    Ok(Reply::Granted { epoch, revision: tx.revision })
}

/// Makes `candidate` the primary of a service that has none. In quorum mode, the first synchronous
/// standbys are chosen from the usable standbys in `fit`.
pub(super) fn install_first_primary(
    tx: &mut Transaction<'_>,
    service: &DeclaredService,
    mut role: ServiceRole,
    candidate: InstanceName,
    fit: BTreeSet<InstanceName>,
) {
    let name = &service.spec.name;
    role.ack_sets.clear();
    role.uncovered_sets.clear();
    role.set = None;
    if service.spec.policy.mode == ReplicationMode::Quorum {
        let (members, k) = grant::choose_sync_standbys(tx, &service.spec, &candidate, fit);
        let set = SyncSet { epoch: tx.epoch_for_new_grant(), revision: tx.revision, members, k };
        role.ack_sets.push(set.clone());
        role.uncovered_sets.push(set.clone());
        // It is unknown which standbys acknowledged commits before this point, so a single standby
        // may have the only copy of a commit. An extra set with `k = 1` makes a failover wait for
        // all members.
        if set.k > 1 && outstanding::is_tracking_enabled(tx.tables()) {
            role.uncovered_sets.push(SyncSet { k: 1, ..set.clone() });
        }
        role.set = Some(set);
    }
    grant::install_primary(tx, name, role, candidate);
    grant::mark_established(tx, service);
}

fn describe_primary(holder: &InstanceName, role: &ServiceRole) -> String {
    format!("{holder} under epoch {}", role.epoch)
}

/// Marks an adopted, running primary as having confirmed its grant. The grant confirmation rule
/// (C8) assumes that a primary writes nothing before it confirms, but this one already accepts
/// writes. Without the mark, a failover could wrongly treat it as fenced.
fn mark_grant_confirmed(tx: &mut Transaction<'_>, name: &ServiceName) {
    let Some(role) = tx.tables().roles().get(name) else { return };
    let role = ServiceRole { confirmed: true, ..ServiceRole::clone(role) };
    tx.set_role(name, Some(role));
}

/// Checks that `candidate` can safely become the first primary, and returns the identity of its
/// data. The error explains the obstacle, such as another instance with more WAL.
fn check_candidate(
    tx: &Transaction<'_>,
    spec: &ServiceSpec,
    role: &ServiceRole,
    candidate: &InstanceName,
) -> Result<DataDirectoryIdentity, Reason> {
    check_all_reporting(tx, spec, role)?;
    let case = FailoverEvidence::from_tables(tx.tables(), &spec.name, spec, role, None);
    if tx.feature_level() >= STRICT_EVIDENCE_LEVEL && case.is_former_primary_missing() {
        return Err(reason!(former_primary_unreported));
    }
    let highest = |name| case.data_epoch_of(name);
    let data = |name: &InstanceName| role.instances.get(name).and_then(|row| row.data);
    let Some(own) = data(candidate) else {
        return Err(reason!(no_data_directory, candidate));
    };
    // The possible later primary rule (G4) forbids promoting a standby here. A candidate that is
    // already a primary is left to the Raft leader, because only the leader can see whether it is
    // accepting writes.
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
        let by_timeline = case.must_choose_by_timeline() && !own.out_of_recovery;
        if highest(name) > highest(candidate) && !by_timeline {
            return Err(reason!(higher_epoch_seen, instance = name, candidate));
        }
        // A running primary is always ahead of its standbys, even if its last reported position is
        // older than theirs.
        if own.out_of_recovery {
            continue;
        }
        let unknown = |who: &InstanceName| reason!(wal_end_unknown, instance = who);
        let theirs = other.position.ok_or_else(|| unknown(name))?;
        let ours = own.position.ok_or_else(|| unknown(candidate))?;
        let is_covered = match by_timeline {
            true => (ours.timeline, ours.end) >= (theirs.timeline, theirs.end),
            false => ours.is_at_or_beyond(&theirs),
        };
        if !is_covered {
            return Err(reason!(ahead_of_candidate, instance = name, candidate));
        }
    }
    if highest(candidate) >= Some(tx.epoch_for_new_grant()) {
        let why = reason!(of_later_incarnation);
        return Err(reason!(epoch_seen, candidate, why));
    }
    if tx.tables().cluster_row().grants_held_ms > 0 && !own.out_of_recovery {
        return Err(reason!(old_lease_may_hold));
    }
    Ok(own)
}

/// Checks that all declared instances are connected, and that their data directories have the same
/// database system identifier.
pub(super) fn check_comparable(
    tx: &Transaction<'_>,
    spec: &ServiceSpec,
    role: &ServiceRole,
) -> Result<(), Reason> {
    check_all_reporting(tx, spec, role)?;
    let mut systems =
        role.instances.iter().filter_map(|(name, row)| Some((name, row.data?.system)));
    let Some((candidate, ours)) = systems.next() else { return Ok(()) };
    match systems.find(|(_, theirs)| *theirs != ours) {
        Some((name, theirs)) => Err(reason!(other_system, candidate, ours, name, theirs)),
        None => Ok(()),
    }
}

/// Checks that every declared instance has an agent with an open session, and is not quarantined.
/// The error lists the instances that fail the check.
fn check_all_reporting(
    tx: &Transaction<'_>,
    spec: &ServiceSpec,
    role: &ServiceRole,
) -> Result<(), Reason> {
    let sessions = tx.tables().sessions();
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
