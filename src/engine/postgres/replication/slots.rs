//! Maintains a replication slot for each other instance, so that WAL is retained until that
//! instance has it. Also moves operators' slots from a former primary to the new one.
//!
//! [`regent_core::agent::slots`] decides what to create and drop. A file in `state_dir` records
//! which slots are Regent's, because an operator could have chosen the same name.

use std::collections::BTreeSet;
use std::path::PathBuf;

use regent_core::agent::slots::{SlotStatus, plan_slot_changes};
use regent_core::role::Lsn;
use tokio::time::{Instant, timeout_at};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::PgLsn;

use super::protocol::ReplicationClient;
use super::{identify_system, inherited_slots, logical_slots};
use crate::error::{DiskError, ServerChangeError, SqlError};
use crate::orders::CopySourceServer;
use crate::postgres::connection::link::{SqlSession, get};
use crate::postgres::connection::observe::lsn;
use crate::postgres::instance::Postgres;
use crate::postgres::names::{SLOT_PREFIX, slot_name};
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::durable::{self, FileOwner};
use crate::postgres::wal::timeline_history::TimelineHistory;

/// PostgreSQL 19 keeps this slot for `retain_dead_tuples`. The name is reserved, so the slot cannot move.
const CONFLICT_DETECTION_SLOT: &str = "pg_conflict_detection";

fn record_path(options: &PostgresOptions) -> PathBuf {
    options.state_dir.join("slots")
}

/// Returns the slots that Regent created on this instance, or `None` if there is no record file.
pub(crate) fn recorded_slots(
    options: &PostgresOptions,
) -> Result<Option<BTreeSet<String>>, DiskError> {
    let text = durable::read(&record_path(options))?;
    Ok(text.map(|text| text.lines().map(str::to_owned).collect()))
}

/// Writes the list of Regent's slots. A slot is recorded before it is created, so that none is ever
/// forgotten.
pub(crate) fn record_slots(
    options: &PostgresOptions,
    made: &BTreeSet<String>,
    owner: FileOwner,
) -> Result<(), DiskError> {
    durable::make_dir(&options.state_dir, owner)?;
    let text: String = made.iter().map(|name| format!("{name}\n")).collect();
    durable::write_if_changed(&record_path(options), &text, owner)
}

/// A replication slot with its positions.
pub(super) struct ObservedSlot {
    pub slot: SlotStatus,
    pub restart_lsn: Option<Lsn>,
    pub confirmed_lsn: Option<Lsn>,
}

const SLOTS_SQL: &str = "SELECT r.in_recovery, s.slot_name::text AS slot_name,
    s.slot_type = 'physical' AS is_physical, s.active,
    coalesce(s.wal_status = 'lost', false) AS is_lost, s.restart_lsn, s.confirmed_flush_lsn
  FROM (SELECT pg_is_in_recovery() AS in_recovery) r LEFT JOIN pg_replication_slots s ON true";

/// Returns whether the local server is in recovery, and its slots.
pub(super) async fn read_local_slots(
    link: &SqlSession,
    by: Instant,
) -> Result<(bool, Vec<ObservedSlot>), SqlError> {
    parse_slots(link.prepared_rows("read the slots", SLOTS_SQL, by).await?)
}

/// Returns whether a remote server is in recovery, and its slots, in one round trip.
async fn read_remote_slots(
    link: &SqlSession,
    by: Instant,
) -> Result<(bool, Vec<ObservedSlot>), SqlError> {
    parse_slots(link.rows("read the slots", SLOTS_SQL, by).await?)
}

fn parse_slots(rows: Vec<tokio_postgres::Row>) -> Result<(bool, Vec<ObservedSlot>), SqlError> {
    let (mut in_recovery, mut slots) = (false, Vec::new());
    for row in rows {
        in_recovery = get(&row, "in_recovery")?;
        let Some(name) = get::<Option<String>>(&row, "slot_name")? else { continue };
        let restart_lsn = get::<Option<PgLsn>>(&row, "restart_lsn")?.map(lsn);
        let slot = SlotStatus {
            name,
            is_physical: get(&row, "is_physical")?,
            is_active: get(&row, "active")?,
            is_invalidated: get(&row, "is_lost")?,
            retains_wal: restart_lsn.is_some(),
        };
        let confirmed_lsn = get::<Option<PgLsn>>(&row, "confirmed_flush_lsn")?.map(lsn);
        slots.push(ObservedSlot { slot, restart_lsn, confirmed_lsn });
    }
    Ok((in_recovery, slots))
}

/// Runs a statement that creates or drops a slot. It is not an error if another process did so
/// first, or is using the slot again.
async fn change_slot(
    link: &SqlSession,
    what: &'static str,
    sql: &str,
    by: Instant,
) -> Result<(), ServerChangeError> {
    let overtaken =
        [SqlState::DUPLICATE_OBJECT, SqlState::UNDEFINED_OBJECT, SqlState::OBJECT_IN_USE];
    match link.rows(what, sql, by).await {
        Err(SqlError::Statement { source, .. })
            if source.code().is_some_and(|code| overtaken.contains(code)) =>
        {
            Ok(())
        }
        other => Ok(other.map(drop)?),
    }
}

/// Makes and drops slots until there is one for each of `instances`.
pub(crate) async fn ensure(
    pg: &Postgres,
    instances: &[String],
    by: Instant,
) -> Result<(), ServerChangeError> {
    let desired: BTreeSet<_> = instances.iter().map(|instance| slot_name(instance)).collect();
    let link = pg.slots.link(&pg.options, by).await?;
    let (in_recovery, seen) = read_local_slots(&link, by).await?;
    let slots: Vec<_> = seen.into_iter().map(|it| it.slot).collect();
    let recorded = pg.run_file_io(|options, _| recorded_slots(options)).await?;
    // Older releases kept no record. Without one, assume that Regent created the slots that are
    // required now.
    let is_there = |name: &String| slots.iter().any(|slot| slot.is_physical && slot.name == *name);
    let mut made = recorded.clone().unwrap_or_else(|| desired.clone());
    made.retain(is_there);
    let changes = plan_slot_changes(&desired, &made, in_recovery, &slots);
    made.extend(changes.to_create.iter().cloned());
    if recorded.as_ref() != Some(&made) {
        pg.modify_files(move |options, programs| record_slots(options, &made, programs.owner))
            .await?;
    }
    for name in &changes.to_drop {
        tracing::info!(
            slot = name,
            "dropping a replication slot that is obsolete or unusable; Regent creates it again if \
             it is still needed"
        );
        let sql = format!("SELECT pg_drop_replication_slot('{name}')::text");
        change_slot(&link, "drop a slot", &sql, by).await?;
    }
    for name in &changes.to_create {
        let sql = format!("SELECT pg_create_physical_replication_slot('{name}')::text");
        change_slot(&link, "create a slot", &sql, by).await?;
    }
    match changes.name_conflicts.first() {
        None => Ok(()),
        Some(name) => {
            let why = format!(
                "a standby needs the slot name {name}, but a logical slot is using it; drop that \
                 slot"
            );
            Err(DiskError::Setting(why).into())
        }
    }
}

/// Returns the reason why the slot of instance `me` on `source` is unusable, or `None` if it is
/// usable.
pub(crate) async fn upstream_slot_problem(
    pg: &Postgres,
    source: &CopySourceServer,
    me: &str,
    by: Instant,
) -> Result<Option<String>, ServerChangeError> {
    let name = slot_name(me);
    let patience = by.saturating_duration_since(Instant::now());
    let link = SqlSession::connect_remote(&pg.options, source, patience, by).await?;
    let (_, slots) = read_remote_slots(&link, by).await?;
    Ok(match slots.iter().find(|seen| seen.slot.name == name) {
        None => Some(format!("the upstream server has no replication slot {name}")),
        Some(seen) if seen.slot.is_invalidated => {
            Some(format!("replication slot {name} on the upstream server is invalidated"))
        }
        Some(seen) if !seen.slot.is_physical => Some(format!(
            "slot {name} on the upstream server is logical, but must be physical: drop it"
        )),
        Some(_) => None,
    })
}

/// The timeline on which a position lies.
fn timeline_of(line: &TimelineHistory, at: Lsn) -> u32 {
    let older = line.ancestors.iter().find(|ancestor| at < ancestor.end);
    older.map_or(line.timeline, |ancestor| ancestor.timeline)
}

/// Moves operators' slots from this former primary to the current primary `source`, preserving each
/// slot's LSN. Returns the names of the slots that still retain WAL here.
///
/// The slots' consumers reconnect to the primary, so nothing would ever release the WAL retained
/// here. A slot that the primary has at a later LSN stays here, because no other instance may have
/// the WAL in between. So does a slot that nothing has used since the adoption.
pub(crate) async fn move_to_primary(
    pg: &Postgres,
    source: &CopySourceServer,
    by: Instant,
) -> Result<Vec<String>, ServerChangeError> {
    let link = pg.slots.link(&pg.options, by).await?;
    let (in_recovery, seen) = read_local_slots(&link, by).await?;
    // Without a record it is not known yet which slots are Regent's.
    let Some(made) = pg.run_file_io(|options, _| recorded_slots(options)).await? else {
        return Ok(Vec::new());
    };
    let inherited = pg.run_file_io(|options, _| inherited_slots::read_record(options)).await?;
    let has_logical = in_recovery && seen.iter().any(|it| !it.slot.is_physical);
    let cared = match has_logical {
        true => logical_slots::synchronized_slots(pg, source, &link, by).await?,
        false => BTreeSet::new(),
    };
    let is_ours = |name: &String| made.contains(name) || cared.contains(name);
    let is_foreign = |it: &ObservedSlot| {
        !is_ours(&it.slot.name) && !it.slot.is_active && it.slot.name != CONFLICT_DETECTION_SLOT
    };
    // An older release may have created a slot with Regent's prefix for an instance that has since
    // been removed.
    let may_move = |it: &ObservedSlot| {
        let name = &it.slot.name;
        it.slot.is_physical && !name.starts_with(SLOT_PREFIX) && !inherited.contains_key(name)
    };
    let (physical, mut left): (Vec<_>, Vec<_>) = seen
        .into_iter()
        .filter(|it| {
            in_recovery && is_foreign(it) && !it.slot.is_invalidated && it.restart_lsn.is_some()
        })
        .partition(may_move);
    if !physical.is_empty() {
        let patience = by.saturating_duration_since(Instant::now());
        let now =
            identify_system::fetch_source_history(&pg.options, source, patience).await?.history;
        let line = TimelineHistory::parse(now.timeline, &now.text);
        let primary = SqlSession::connect_remote(&pg.options, source, patience, by).await?;
        for slot in physical {
            let Some(from) = slot.restart_lsn else { continue };
            let name = &slot.slot.name;
            if ensure_slot_on_primary(
                pg,
                source,
                &primary,
                (name, from, timeline_of(&line, from)),
                by,
            )
            .await?
            {
                tracing::info!(
                    slot = name,
                    %from,
                    "this replication slot now exists on the primary; dropping this standby's \
                     slot of the same name"
                );
                let sql = format!("SELECT pg_drop_replication_slot('{name}')::text");
                change_slot(&link, "drop a slot", &sql, by).await?;
            } else {
                left.push(slot);
            }
        }
    }
    Ok(left.into_iter().map(|it| it.slot.name).collect())
}

/// Creates the slot on `source` if it is missing, and returns whether it retains WAL from the given
/// LSN.
async fn ensure_slot_on_primary(
    pg: &Postgres,
    source: &CopySourceServer,
    primary: &SqlSession,
    (name, from, timeline): (&str, Lsn, u32),
    by: Instant,
) -> Result<bool, ServerChangeError> {
    let find = async || {
        let (_, slots) = read_remote_slots(primary, by).await?;
        Ok::<_, ServerChangeError>(slots.into_iter().find(|it| it.slot.name == name))
    };
    let keeps = |it: &ObservedSlot| {
        it.slot.is_physical
            && !it.slot.is_invalidated
            && it.restart_lsn.is_some_and(|primary| primary <= from)
    };
    if let Some(found) = find().await? {
        return Ok(keeps(&found));
    }
    let make = async {
        let mut stream = ReplicationClient::open(&pg.options, source).await?;
        stream.command(&format!("CREATE_REPLICATION_SLOT \"{name}\" PHYSICAL")).await?;
        stream.set_slot_position(name, from, timeline).await
    };
    let made = timeout_at(by, make).await.map_err(|_| {
        ServerChangeError::TimedOut("a replication slot to be moved to the primary")
    })?;
    let is_held = made.is_ok() && find().await?.is_some_and(|it| keeps(&it));
    if !is_held {
        let why = made.err().map(|error| error.to_string());
        tracing::warn!(
            slot = name,
            %from,
            why,
            "cannot move this replication slot to the primary at its current position, so the \
             primary does not retain the WAL that the slot's consumer needs"
        );
        // Drop the new slot, because a slot at another LSN would hide that WAL is missing.
        let drop = async {
            let mut stream = ReplicationClient::open(&pg.options, source).await?;
            stream.command(&format!("DROP_REPLICATION_SLOT \"{name}\"")).await
        };
        let _ = timeout_at(by, drop).await;
    }
    Ok(is_held)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_instances_never_share_a_slot() {
        assert_eq!(slot_name("pg1"), "regent_pg1");
        assert_ne!(slot_name("a-b"), slot_name("a.b"));
        let (x, y) = ("x".repeat(100), "x".repeat(99));
        assert_ne!(slot_name(&x), slot_name(&y));
        assert!(slot_name(&x).len() <= 63);
    }

    #[test]
    fn a_position_lies_on_the_timeline_that_had_not_ended_there() {
        let line = TimelineHistory::parse(4, "1\t0/5000000\tx\n3\t0/7000000\tx\n");
        for (at, timeline) in [(0x4ff_ffff, 1), (0x500_0000, 3), (0x700_0000, 4)] {
            assert_eq!(timeline_of(&line, Lsn(at)), timeline);
        }
    }
}
