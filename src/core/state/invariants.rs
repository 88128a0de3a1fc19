//! The invariants of the replicated state, which are checked after every log entry for the rows
//! that it wrote.
//!
//! These checks contain the damage of a bug in a handler. An entry that violates an invariant is
//! rolled back, and if it concerns one service, that service is quarantined. The violation messages
//! are stored in replicated rows, so they must not contain anything that two builds could print
//! differently.
//!
//! The cost of `check_written_rows` is proportional to the written rows. `check_all` scans
//! everything, and is meant for tests, the simulator and a coordinator's self-check.

use std::collections::BTreeSet;

use super::journal::{Journal, SessionUndo};
use super::tables::Tables;
use crate::id::{ElectionName, Epoch, InstanceName, Revision, ServiceName, SessionId};
use crate::limits::{MAX_CANDIDATES, MAX_ELECTION_VALUE_BYTES};
use crate::reason;
use crate::reason::Reason;
use crate::spec::TopologyKind;

use super::PartitionKey;
use super::election::Election;
use super::{pair, role};

/// A violated invariant of the replicated state, and the row that violates it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{rule} ({row})")]
pub struct InvariantViolation {
    /// A sentence that describes the violated invariant.
    pub rule: Reason,
    /// Identifies the offending row, such as `session 42`. Empty if no single row is at fault.
    pub row: String,
}

pub(super) fn require(
    holds: bool,
    rule: Reason,
    row: impl FnOnce() -> String,
) -> Result<(), InvariantViolation> {
    if holds { Ok(()) } else { Err(InvariantViolation { rule, row: row() }) }
}

/// Checks the rows that a log entry wrote, and compares them with their previous values.
pub(super) fn check_written_rows(
    tables: &Tables,
    journal: &Journal,
    revision: Revision,
) -> Result<(), InvariantViolation> {
    let now = Epoch { incarnation: tables.cluster_row().incarnation.counter, revision };
    check_cluster_change(tables, journal)?;
    for (name, old) in &journal.old_rows.elections {
        let new = tables.elections().get(name).map(|row| &**row);
        check_election_change(name, old.as_deref(), new, now)?;
        if let Some(new) = new {
            let same = old.as_deref().is_some_and(|old| old.has_same_participants(new));
            check_election(tables, name, new, !same)?;
        }
    }
    for was in &journal.old_sessions {
        check_session_change(tables, was)?;
        check_session(tables, was.id())?;
    }
    if journal.voided_sessions.is_some() {
        require(
            tables.sessions().is_empty(),
            reason!(broken_session_outlives_incarnation),
            String::new,
        )?;
        let placed = tables.sessions_in_elections().next();
        require(placed.is_none(), reason!(broken_place_outlives_session), || {
            format!("{placed:?}")
        })?;
        let leased = tables.roles().iter().find(|(_, row)| row.lease.is_some());
        require(leased.is_none(), reason!(broken_lease_outlives_incarnation), String::new)?;
    }
    for name in journal.old_rows.services.keys() {
        check_service(tables, name)?;
    }
    for (key, old) in &journal.old_rows.partitions {
        let (old, new) = (old.as_deref(), tables.partitions().get(key));
        if let (Some(old), Some(new)) = (old, new) {
            let (name, part) = key;
            let row = || format!("partition {name}/{part}");
            require(new.epoch >= old.epoch, reason!(broken_partition_epoch_fell), row)?;
            let taken = new.owner.is_some() && new.owner != old.owner;
            require(!taken || new.epoch > old.epoch, reason!(broken_owner_without_epoch), row)?;
        }
        if let Some(new) = new {
            let moved = old.map_or(Epoch::NONE, |old| old.epoch) != new.epoch;
            require(!moved || new.epoch == now, reason!(broken_foreign_epoch), || {
                format!("partition {}/{}", key.0, key.1)
            })?;
        }
        check_partition(tables, key)?;
    }
    for (name, old) in &journal.old_rows.pairs {
        if let Some(new) = tables.pairs().get(name) {
            pair::invariants::check(tables, old.as_deref(), new)?;
        }
    }
    check_affected_roles(tables, journal, now)
}

/// Checks the primary-role row of each service that the entry may have affected: through that row
/// itself, the service row, an operation, or the session that is the primary's lease.
fn check_affected_roles(
    tables: &Tables,
    journal: &Journal,
    now: Epoch,
) -> Result<(), InvariantViolation> {
    let mut touched: BTreeSet<&ServiceName> = journal.old_rows.roles.keys().collect();
    touched.extend(journal.old_rows.services.keys());
    touched.extend(journal.old_rows.operations.keys().map(|(name, _)| name));
    for was in &journal.old_sessions {
        // Skip changes to a session's counters, because no invariant of a primary role depends on
        // them.
        if let SessionUndo::Row(id, _) = was {
            touched.extend(tables.service_leased_by(*id));
        }
    }
    for (name, old) in &journal.old_rows.roles {
        role::invariants::check_transition(tables, name, old.as_deref(), now)?;
    }
    touched.into_iter().try_for_each(|name| role::invariants::check_role(tables, name))
}

/// Checks every row and every index. Meant for tests and for a coordinator's self-check.
pub(super) fn check_all(tables: &Tables) -> Result<(), InvariantViolation> {
    for (name, row) in tables.elections() {
        check_election(tables, name, row, true)?;
    }
    for id in tables.sessions().keys() {
        check_session(tables, *id)?;
    }
    for name in tables.services().keys() {
        check_service(tables, name)?;
    }
    for key in tables.partitions().keys() {
        check_partition(tables, key)?;
    }
    for name in tables.roles().keys() {
        role::invariants::check_role(tables, name)?;
    }
    for row in tables.pairs().values() {
        pair::invariants::check(tables, None, row)?;
    }
    let strays = tables.operations().keys().any(|(name, _)| !tables.roles().contains_key(name));
    require(!strays, reason!(broken_operation_outlives_role), String::new)?;
    let mut fresh = tables.clone();
    fresh.rebuild_indexes();
    require(fresh == *tables, reason!(broken_index), String::new)
}

fn check_cluster_change(tables: &Tables, journal: &Journal) -> Result<(), InvariantViolation> {
    let Some(old) = &journal.old_cluster else { return Ok(()) };
    let new = tables.cluster_row();
    let row = || "cluster".to_owned();
    let risen = new.incarnation.counter > old.incarnation.counter;
    require(risen || new.incarnation == old.incarnation, reason!(broken_incarnation_fell), row)?;
    require(new.feature_level >= old.feature_level, reason!(broken_level_fell), row)?;
    require(new.highest_node >= old.highest_node, reason!(broken_node_id_reused), row)?;
    require(risen || new.boots.len() >= old.boots.len(), reason!(broken_boot_forgotten), row)?;
    for (node, start) in &old.boots {
        let back = new.boots.get(node).is_some_and(|now| now.boot < start.boot);
        require(risen || !back, reason!(broken_boot_fell), || format!("node {node}"))?;
    }
    Ok(())
}

fn check_election_change(
    name: &ElectionName,
    old: Option<&Election>,
    new: Option<&Election>,
    now: Epoch,
) -> Result<(), InvariantViolation> {
    let row = || format!("election {name}");
    let Some(new) = new else {
        let idle = old.is_none_or(|old| old.sessions().next().is_none());
        return require(idle, reason!(broken_held_election_deleted), row);
    };
    let before = old.map_or(Epoch::NONE, |old| old.epoch);
    require(new.epoch >= before, reason!(broken_election_epoch_fell), row)?;
    let granted =
        old.and_then(|old| old.holder.as_ref()).map(|holder| (holder.session, holder.epoch));
    if let Some(holder) = &new.holder
        && granted != Some((holder.session, holder.epoch))
    {
        require(holder.epoch > before, reason!(broken_grant_without_epoch), row)?;
        require(holder.epoch == now, reason!(broken_foreign_epoch), row)?;
    }
    Ok(())
}

fn check_election(
    tables: &Tables,
    name: &ElectionName,
    row: &Election,
    places: bool,
) -> Result<(), InvariantViolation> {
    let at = || format!("election {name}");
    match &row.holder {
        None => {
            let held_back = tables.cluster_row().grants_held_ms > 0;
            require(row.queue.is_empty() || held_back, reason!(broken_queue_without_leader), at)?;
        }
        Some(holder) => {
            require(holder.epoch == row.epoch, reason!(broken_holder_epoch), at)?;
            require(
                holder.value.len() <= MAX_ELECTION_VALUE_BYTES,
                reason!(broken_value_bound),
                at,
            )?;
            let session = tables.sessions().get(&holder.session);
            let knows = session.is_some_and(|session| session.grant >= holder.epoch.revision);
            require(knows, reason!(broken_holder_session), at)?;
        }
    }
    if !places {
        return Ok(());
    }
    require(row.queue.len() <= MAX_CANDIDATES, reason!(broken_queue_bound), at)?;
    let in_order = row.queue.windows(2).all(|pair| pair[0].since < pair[1].since);
    require(in_order, reason!(broken_queue_order), at)?;
    let mut seen = BTreeSet::new();
    for session in row.sessions() {
        require(seen.insert(session), reason!(broken_two_places), at)?;
        require(
            tables.sessions().contains_key(&session),
            reason!(broken_place_without_session),
            at,
        )?;
    }
    Ok(())
}

fn check_session_change(tables: &Tables, was: &SessionUndo) -> Result<(), InvariantViolation> {
    let (id, old) = match was {
        SessionUndo::Row(id, Some(row)) => (*id, row.counters()),
        SessionUndo::Row(_, None) => return Ok(()),
        SessionUndo::Marks(id, marks) => (*id, *marks),
    };
    let Some(new) = tables.sessions().get(&id) else { return Ok(()) };
    let rose = new.renewed >= old.renewed
        && new.acked >= old.acked
        && new.known_grant >= old.known_grant
        && new.grant >= old.grant;
    require(rose, reason!(broken_marks_fell), || format!("session {id}"))
}

fn check_session(tables: &Tables, id: SessionId) -> Result<(), InvariantViolation> {
    let at = || format!("session {id}");
    let places = tables.elections_of(id).len();
    let Some(row) = tables.sessions().get(&id) else {
        return require(places == 0, reason!(broken_place_outlives_session), at);
    };
    require(row.places as usize == places, reason!(broken_place_count), at)?;
    require(row.known_grant <= row.grant, reason!(broken_unknown_grant), at)?;
    require(row.acked <= row.renewed, reason!(broken_early_answer), at)
}

fn check_service(tables: &Tables, name: &ServiceName) -> Result<(), InvariantViolation> {
    let at = || format!("service {name}");
    let rows: BTreeSet<_> = tables.partitions_of(name).map(|(partition, _)| partition).collect();
    let Some(service) = tables.services().get(name) else {
        return require(rows.is_empty(), reason!(broken_partition_outlives_service), at);
    };
    require(service.spec.name == *name, reason!(broken_service_name), at)?;
    let declared: BTreeSet<_> = service.spec.partitions.iter().collect();
    require(rows == declared, reason!(broken_partitions), at)
}

fn check_partition(tables: &Tables, key: &PartitionKey) -> Result<(), InvariantViolation> {
    let (name, part) = key;
    let at = || format!("partition {name}/{part}");
    let Some(row) = tables.partitions().get(key) else { return Ok(()) };
    let Some(service) = tables.services().get(name) else {
        return require(false, reason!(broken_partition_outlives_service), at);
    };
    let active = service.spec.topology == TopologyKind::ActiveActive;
    require(active, reason!(broken_partition_of_one_primary), at)?;
    let declared = |owner: &InstanceName| {
        service.spec.instances.iter().any(|instance| instance.name == *owner)
    };
    require(row.owner.as_ref().is_none_or(declared), reason!(broken_undeclared_owner), at)
}
