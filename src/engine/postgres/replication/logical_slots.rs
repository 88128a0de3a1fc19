//! Keeps copies of logical replication slots on standbys, so that subscribers can continue after a
//! failover.
//!
//! From version 17 on, PostgreSQL itself synchronizes slots created with `failover`. Regent copies
//! them for version 16, the first whose standbys can decode WAL:
//!
//! - A temporary slot finds an LSN from which the standby can decode. This waits until the primary
//!   logs its running transactions.
//! - Once the subscriber has confirmed everything before that LSN, a permanent slot with the
//!   primary's slot name replaces the temporary one. An earlier copy would miss changes.
//! - From then on, the copy follows the LSN that the subscriber confirms on the primary, and never
//!   passes it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use postgres_protocol::escape::escape_literal;
use regent_core::role::Lsn;
use tokio::time::{Instant, sleep};
use tokio_postgres::types::PgLsn;

use crate::error::{DiskError, ServerChangeError, SqlError};
use crate::orders::CopySourceServer;
use crate::postgres::connection::link::{SessionPurpose, SqlSession, config, get};
use crate::postgres::connection::observe::lsn;
use crate::postgres::instance::{Postgres, TemporarySlot};
use crate::postgres::names::REPLICATION_ROLE;
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::durable;

/// The version for which Regent copies slots.
pub(super) const SLOT_COPY_VERSION: u32 = 16;
/// Interval at which the primary is asked to log its running transactions, until the standby can
/// decode.
const SNAPSHOT_REQUEST_INTERVAL: Duration = Duration::from_millis(500);

/// A logical slot on the primary.
struct PrimarySlot {
    name: String,
    plugin: String,
    database: String,
    confirmed_lsn: Lsn,
}

impl PrimarySlot {
    /// Returns false for the copy of an earlier slot that had the same name, but another plugin or
    /// database. The new slot's consumer could not read from that copy.
    fn decodes_like(&self, plugin: &str, database: &str) -> bool {
        self.plugin == plugin && self.database == database
    }
}

/// A logical slot on this standby.
struct LocalSlot {
    plugin: String,
    database: String,
    confirmed_lsn: Lsn,
    is_active: bool,
    is_lost: bool,
}

fn record_path(options: &PostgresOptions) -> PathBuf {
    options.state_dir.join("logical-slots")
}

fn recorded_copies(options: &PostgresOptions) -> Result<BTreeSet<String>, DiskError> {
    let text = durable::read(&record_path(options))?.unwrap_or_default();
    Ok(text.lines().map(str::to_owned).collect())
}

async fn record_copies(pg: &Postgres, copies: BTreeSet<String>) -> Result<(), DiskError> {
    pg.modify_files(move |options, programs| {
        durable::make_dir(&options.state_dir, programs.owner)?;
        let text: String = copies.iter().map(|name| format!("{name}\n")).collect();
        durable::write_if_changed(&record_path(options), &text, programs.owner)
    })
    .await
}

/// Lists the primary's logical slots that should be copied. Short-lived table synchronization slots
/// are skipped, as are two-phase slots, because a copy cannot be marked as two-phase.
async fn primary_slots(primary: &SqlSession, by: Instant) -> Result<Vec<PrimarySlot>, SqlError> {
    let sql = "SELECT slot_name::text, plugin::text, database::text, confirmed_flush_lsn
      FROM pg_replication_slots
      WHERE slot_type = 'logical' AND NOT temporary AND NOT two_phase
        AND confirmed_flush_lsn IS NOT NULL AND wal_status IS DISTINCT FROM 'lost'
        AND slot_name !~ '^pg_[0-9]+_sync_'";
    let rows = primary.rows("read the logical slots", sql, by).await?;
    let read = |row| {
        Ok(PrimarySlot {
            name: get(row, "slot_name")?,
            plugin: get(row, "plugin")?,
            database: get(row, "database")?,
            confirmed_lsn: lsn(get::<PgLsn>(row, "confirmed_flush_lsn")?),
        })
    };
    rows.iter().map(read).collect()
}

async fn local_slots(
    link: &SqlSession,
    by: Instant,
) -> Result<BTreeMap<String, LocalSlot>, SqlError> {
    let sql = "SELECT slot_name::text, plugin::text, coalesce(database::text, '') AS database,
        coalesce(confirmed_flush_lsn, '0/0') AS confirmed, active,
        coalesce(wal_status = 'lost', false) OR coalesce(conflicting, false) AS is_lost
      FROM pg_replication_slots WHERE slot_type = 'logical' AND NOT temporary";
    let rows = link.rows("read the synchronized logical slots", sql, by).await?;
    let read = |row| {
        let confirmed_lsn = lsn(get::<PgLsn>(row, "confirmed")?);
        let (is_active, is_lost) = (get(row, "active")?, get(row, "is_lost")?);
        let (plugin, database) = (get(row, "plugin")?, get(row, "database")?);
        let slot = LocalSlot { plugin, database, confirmed_lsn, is_active, is_lost };
        Ok((get(row, "slot_name")?, slot))
    };
    rows.iter().map(read).collect()
}

/// Opens a local session in `database`, because a logical slot belongs to one database.
async fn connect_to_database(
    options: &PostgresOptions,
    database: &str,
    within: Duration,
    by: Instant,
) -> Result<SqlSession, SqlError> {
    let mut config = config(options, REPLICATION_ROLE, SessionPurpose::Commits)?;
    let link = SqlSession::connect(config.dbname(database), by).await?;
    // A backend that is still searching for a decoding start point does not notice that its client
    // has disconnected.
    let sql = format!("SET statement_timeout = {}", within.as_millis());
    link.execute("set a session timeout", &sql).await?;
    Ok(link)
}

/// Creates, advances or drops this standby's copies of the primary's logical slots, on version 16
/// only. Returns the slots that have no copy yet.
pub(crate) async fn sync_slots(
    pg: &Postgres,
    source: &CopySourceServer,
    within: Duration,
) -> Result<Vec<String>, ServerChangeError> {
    if pg.programs().version != SLOT_COPY_VERSION || !pg.options.logical_wal {
        return Ok(Vec::new());
    }
    let by = Instant::now() + within;
    let primary = SqlSession::connect_remote(&pg.options, source, within, by).await?;
    let slots_to_copy = primary_slots(&primary, by).await?;
    let link = pg.slots.link(&pg.options, by).await?;
    let mut copies = local_slots(&link, by).await?;
    let was = pg.run_file_io(|options, _| recorded_copies(options)).await?;
    let names: BTreeSet<String> = slots_to_copy.iter().map(|slot| slot.name.clone()).collect();
    // Record each copy before creating it, so that none is forgotten and retains WAL forever.
    record_copies(pg, was.union(&names).cloned().collect()).await?;
    let mut gone = BTreeSet::new();
    for (name, copy) in &copies {
        let is_obsolete = match slots_to_copy.iter().find(|slot| slot.name == *name) {
            Some(slot) => copy.is_lost || !slot.decodes_like(&copy.plugin, &copy.database),
            None => was.contains(name),
        };
        if is_obsolete && !copy.is_active {
            tracing::info!(
                slot = name,
                "this standby's copy of a logical slot is obsolete or invalidated; dropping the \
                 copy"
            );
            let sql = format!("SELECT pg_drop_replication_slot({})::text", escape_literal(name));
            link.rows("drop a synchronized slot", &sql, by).await?;
            gone.insert(name.clone());
        }
    }
    copies.retain(|name, _| !gone.contains(name));
    // A slot that the standby already had can be ahead of the primary's, and would then skip changes.
    let verified = slots_to_copy.iter().filter(|slot| {
        copies.get(&slot.name).is_none_or(|copy| copy.confirmed_lsn <= slot.confirmed_lsn)
    });
    *pg.verified_slot_copies.lock() = verified.map(|slot| slot.name.clone()).collect();
    let mut temporary_slots = pg.temporary_slots.0.lock().await;
    temporary_slots.retain(|name, copy| {
        let slot = slots_to_copy.iter().find(|slot| slot.name == *name);
        slot.is_some_and(|it| it.decodes_like(&copy.plugin, &copy.database))
            && !copy.link.is_closed()
    });
    let mut missing = Vec::new();
    for slot in slots_to_copy {
        match copies.get(&slot.name) {
            Some(copy) if copy.is_active || copy.confirmed_lsn >= slot.confirmed_lsn => {}
            Some(_) => {
                let link = connect_to_database(&pg.options, &slot.database, within, by).await?;
                let sql = format!(
                    "SELECT end_lsn::text FROM pg_replication_slot_advance({}, '{}')",
                    escape_literal(&slot.name),
                    slot.confirmed_lsn
                );
                link.rows("advance a synchronized slot", &sql, by).await?;
            }
            None => {
                if !temporary_slots.contains_key(&slot.name) {
                    let temporary = create_temporary_slot(pg, &primary, &slot, within, by).await?;
                    temporary_slots.insert(slot.name.clone(), temporary);
                }
                let is_ready =
                    temporary_slots.get(&slot.name).is_some_and(|it| slot.confirmed_lsn >= it.from);
                match temporary_slots.remove(&slot.name) {
                    Some(temporary) if is_ready => make_permanent(&temporary, &slot, by).await?,
                    Some(temporary) => {
                        missing.push(slot.name.clone());
                        temporary_slots.insert(slot.name, temporary);
                    }
                    None => {}
                }
            }
        }
    }
    // Remove from the record the slots that the primary no longer has.
    record_copies(pg, names).await?;
    Ok(missing)
}

/// Creates a temporary slot, which finds an LSN from which this standby can decode.
async fn create_temporary_slot(
    pg: &Postgres,
    primary: &SqlSession,
    slot: &PrimarySlot,
    within: Duration,
    by: Instant,
) -> Result<TemporarySlot, SqlError> {
    let link = connect_to_database(&pg.options, &slot.database, within, by).await?;
    let name = format!("regent_draft_{:016x}", rand::random::<u64>());
    let sql = format!(
        "SELECT lsn FROM pg_create_logical_replication_slot('{name}', {}, true, false)",
        escape_literal(&slot.plugin)
    );
    let from = {
        let made = link.row("create a synchronized slot", &sql, by);
        tokio::pin!(made);
        loop {
            tokio::select! {
                row = &mut made => break lsn(get::<PgLsn>(&row?, "lsn")?),
                () = sleep(SNAPSHOT_REQUEST_INTERVAL) => {
                    // Errors such as a missing privilege are ignored, because the primary logs this
                    // record within 15 s anyway.
                    let sql = "SELECT pg_log_standby_snapshot()::text";
                    let _ = primary.rows("ask for a list of transactions", sql, by).await;
                }
            }
        }
    };
    let (plugin, database) = (slot.plugin.clone(), slot.database.clone());
    Ok(TemporarySlot { link, name, plugin, database, from })
}

/// Copies the temporary slot to a permanent one. The subscriber must have confirmed everything
/// before the temporary slot's start.
async fn make_permanent(
    temporary: &TemporarySlot,
    slot: &PrimarySlot,
    by: Instant,
) -> Result<(), SqlError> {
    let sql = format!(
        "SELECT lsn::text FROM pg_copy_logical_replication_slot('{}', {}, false)",
        temporary.name,
        escape_literal(&slot.name)
    );
    temporary.link.rows("make a synchronized slot permanent", &sql, by).await?;
    tracing::info!(slot = slot.name, "synchronized a logical slot to this standby");
    Ok(())
}

/// Returns the logical slots on this standby that Regent or PostgreSQL synchronizes, so that they
/// need no operator attention.
///
/// From version 17 on, PostgreSQL refuses to synchronize a slot to a standby that already has one
/// of that name, as every former primary does. Such a slot is dropped here if the primary has it
/// too.
pub(crate) async fn synchronized_slots(
    pg: &Postgres,
    source: &CopySourceServer,
    link: &SqlSession,
    by: Instant,
) -> Result<BTreeSet<String>, ServerChangeError> {
    if pg.programs().version < SLOT_COPY_VERSION || !pg.options.logical_wal {
        return Ok(BTreeSet::new());
    }
    if pg.programs().version == SLOT_COPY_VERSION {
        let mut cared = pg.run_file_io(|options, _| recorded_copies(options)).await?;
        if local_slots(link, by).await?.keys().any(|name| !cared.contains(name)) {
            // The slots of a former primary become copies.
            let patience = by.saturating_duration_since(Instant::now());
            let primary = SqlSession::connect_remote(&pg.options, source, patience, by).await?;
            cared.extend(primary_slots(&primary, by).await?.into_iter().map(|slot| slot.name));
        }
        return Ok(cared);
    }
    let sql = "SELECT slot_name::text, synced FROM pg_replication_slots
      WHERE slot_type = 'logical' AND failover AND (synced OR NOT active)";
    let (mut cared, mut former) = (BTreeSet::new(), Vec::new());
    for row in link.rows("read the logical slots of a standby", sql, by).await? {
        let name: String = get(&row, "slot_name")?;
        if get(&row, "synced")? {
            cared.insert(name);
        } else {
            former.push(name);
        }
    }
    if !former.is_empty() {
        let patience = by.saturating_duration_since(Instant::now());
        let primary = SqlSession::connect_remote(&pg.options, source, patience, by).await?;
        let sql = "SELECT slot_name::text FROM pg_replication_slots
          WHERE slot_type = 'logical' AND failover AND NOT pg_is_in_recovery()";
        let rows = primary.rows("read the logical slots", sql, by).await?;
        let theirs: BTreeSet<String> =
            rows.iter().map(|row| get(row, "slot_name")).collect::<Result<_, _>>()?;
        for name in former.into_iter().filter(|name| theirs.contains(name)) {
            tracing::info!(
                slot = name,
                "the primary has this logical slot too; dropping the local slot to synchronize it \
                 from the primary"
            );
            let sql = format!("SELECT pg_drop_replication_slot({})::text", escape_literal(&name));
            link.rows("drop a logical slot", &sql, by).await?;
            cared.insert(name);
        }
    }
    Ok(cared)
}
