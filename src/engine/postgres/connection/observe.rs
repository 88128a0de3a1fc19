//! Reads the state of a running server (role, WAL position, replication and slots) with queries
//! pipelined in one round trip.

use std::time::Duration;

use regent_core::id::{Epoch, Revision};
use regent_core::role::{Lsn, Position};
use tokio::time::Instant;
use tokio_postgres::Row;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::PgLsn;

use super::link::{SqlSession, get};
use crate::error::{DiskError, SqlError};
use crate::facts::{
    ReplicationSlotStatus, ServerObservation, SyncCommitOverride, WalReceiverProcess,
    WalSenderProcess,
};
use crate::postgres::instance::Postgres;
use crate::postgres::options::{BorrowedLogin, PostgresOptions};
use crate::postgres::wal::pg_wal;

/// Longest wait for the file system to report its free space.
const STATVFS_TIMEOUT: Duration = Duration::from_millis(50);
/// How long the measured free space is cached, because each measurement wakes another thread.
const FREE_SPACE_TTL: Duration = Duration::from_secs(10);
/// Values of `synchronous_commit` under which an acknowledged commit may be lost, violating commit
/// durability (S2).
const UNSAFE_COMMIT_LEVELS: [&str; 6] = ["off", "local", "remote_write", "false", "no", "0"];

/// Reads the server's state, with one row per WAL sender and at least one row. It is a single
/// statement that calls the functions behind the system views, because the transaction and plan
/// setup are most of the cost.
///
/// The outer joins fix the order of reading. The upstream's WAL end must be read after the replayed
/// position, or a busy standby could seem to be ahead of its sender. `CASE` guards the functions
/// that fail on a primary or on a standby.
///
/// The list of sessions is a snapshot, and the list of senders is newer. A sender that was still
/// logging in is left to the next poll: PostgreSQL 18 lists its session without a user, and older
/// versions omit it.
const SERVER_STATE_SQL: &str = include_str!("facts.sql");
/// Reads the newest epoch. It is a separate statement, because the table may be missing and its
/// snapshot must be newer than the WAL position.
const EPOCH_SQL: &str = "SELECT incarnation, revision FROM regent.epoch
  ORDER BY incarnation DESC, revision DESC LIMIT 1";
const OVERRIDES_SQL: &str = "SELECT coalesce(r.rolname::text, '') AS role,
  coalesce(d.datname::text, '') AS database, split_part(c, '=', 2) AS value
  FROM pg_db_role_setting s CROSS JOIN LATERAL unnest(s.setconfig) AS c
  LEFT JOIN pg_roles r ON r.oid = s.setrole LEFT JOIN pg_database d ON d.oid = s.setdatabase
  WHERE lower(split_part(c, '=', 1)) = 'synchronous_commit'";

/// Converts the driver's LSN type to Regent's.
pub(crate) fn lsn(at: PgLsn) -> Lsn {
    Lsn(u64::from(at))
}

fn age(seconds: f64) -> Duration {
    Duration::try_from_secs_f64(seconds.max(0.0)).unwrap_or(Duration::MAX)
}

/// True if this standby of an external primary has replayed the transaction with which Regent took
/// over.
pub(crate) async fn has_taken_over(
    link: &SqlSession,
    borrowed: &BorrowedLogin,
    by: Instant,
) -> Result<bool, SqlError> {
    let sql = "SELECT obj_description(oid, 'pg_namespace') AS tag FROM pg_namespace WHERE nspname = 'regent'";
    let rows = link
        .prepared_rows(
            "check whether Regent has taken over the external \
        primary",
            sql,
            by,
        )
        .await?;
    let tag = rows.first().map(|row| get::<Option<String>>(row, "tag")).transpose()?.flatten();
    Ok(tag.is_some_and(|tag| borrowed.tags.contains(&tag)))
}

/// Returns the highest epoch in the replayed WAL, or `Epoch::NONE` if Regent has not written one.
pub(crate) async fn epoch(
    options: &PostgresOptions,
    link: &SqlSession,
    by: Instant,
) -> Result<Epoch, SqlError> {
    // Ignore epochs from before the takeover role creation (O5), because another Regent
    // installation may manage the source.
    if let Some(borrowed) = options.borrowed()
        && !has_taken_over(link, &borrowed, by).await?
    {
        return Ok(Epoch::NONE);
    }
    let rows = match link.prepared_rows("read the epoch", EPOCH_SQL, by).await {
        Err(SqlError::Statement { source, .. })
            if source.code() == Some(&SqlState::UNDEFINED_TABLE)
                || source.code() == Some(&SqlState::INVALID_SCHEMA_NAME) =>
        {
            return Ok(Epoch::NONE);
        }
        rows => rows?,
    };
    let Some(row) = rows.first() else { return Ok(Epoch::NONE) };
    let part = |column| get::<i64>(row, column).map(i64::unsigned_abs);
    Ok(Epoch { incarnation: part("incarnation")?, revision: Revision(part("revision")?) })
}

fn receiver(row: &Row, pid: i32) -> Result<WalReceiverProcess, SqlError> {
    Ok(WalReceiverProcess {
        pid,
        status: get(row, "status")?,
        host: get::<Option<String>>(row, "sender_host")?.unwrap_or_default(),
        port: get::<Option<i32>>(row, "sender_port")?.and_then(|p| p.try_into().ok()).unwrap_or(0),
        last_message_age: get::<Option<f64>>(row, "silence")?.map(age),
        timeline: get::<Option<i32>>(row, "received_tli")?.map_or(0, i32::unsigned_abs),
        head: get::<Option<PgLsn>>(row, "head")?.map(lsn),
    })
}

fn sender(
    row: &Row,
    pid: i32,
    slots: &[(ReplicationSlotStatus, Option<i32>)],
) -> Result<WalSenderProcess, SqlError> {
    let held = slots.iter().filter(|(_, holder)| *holder == Some(pid));
    Ok(WalSenderProcess {
        pid,
        user: get(row, "usename")?,
        name: get(row, "application_name")?,
        slot: held.map(|(slot, _)| &slot.name).min().cloned(),
        address: get(row, "address")?,
        // The state is NULL if the role lacks the privilege to see it. That must be an error, and
        // not look like a missing stream.
        state: get(row, "state")?,
        sync_state: get(row, "sync_state")?,
        flushed: get::<Option<PgLsn>>(row, "flush_lsn")?.map(lsn),
        age: age(get(row, "age")?),
    })
}

/// Parses the replication slots, each with the pid that uses it. Retained WAL is measured up to
/// `end`.
fn slots(row: &Row, end: Lsn) -> Result<Vec<(ReplicationSlotStatus, Option<i32>)>, SqlError> {
    let Some(names) = get::<Option<Vec<String>>>(row, "slots")? else { return Ok(Vec::new()) };
    let holders: Vec<Option<i32>> = get(row, "holders")?;
    let restarts: Vec<Option<PgLsn>> = get(row, "restarts")?;
    let all = names.into_iter().zip(holders).zip(restarts).map(|((name, holder), restart)| {
        let retained_bytes = restart.map(|from| end.0.saturating_sub(from.into()));
        (ReplicationSlotStatus { name, active: holder.is_some(), retained_bytes }, holder)
    });
    Ok(all.collect())
}

/// The roles and databases that lower `synchronous_commit`.
async fn overrides(link: &SqlSession, by: Instant) -> Result<Vec<SyncCommitOverride>, SqlError> {
    let mut all = Vec::new();
    for row in &link.prepared_rows("read the overridden settings", OVERRIDES_SQL, by).await? {
        let value: String = get(row, "value")?;
        if UNSAFE_COMMIT_LEVELS.contains(&value.to_ascii_lowercase().as_str()) {
            all.push(SyncCommitOverride {
                role: get(row, "role")?,
                database: get(row, "database")?,
                value,
            });
        }
    }
    Ok(all)
}

/// Returns the free bytes on the data directory's disk. Returns 0 if the file system does not
/// answer in time, because the server may still be responsive.
async fn free_disk_bytes(pg: &Postgres) -> Result<u64, DiskError> {
    let known = *pg.cached_free_bytes.lock();
    if let Some((bytes, _)) = known.filter(|(_, at)| at.elapsed() < FREE_SPACE_TTL) {
        return Ok(bytes);
    }
    let free = pg.run_file_io(|options, _| {
        let dir = &options.data_dir;
        let stat = rustix::fs::statvfs(dir).map_err(|e| DiskError::Io {
            what: "inspect the file system of",
            path: dir.clone(),
            source: e.into(),
        })?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    });
    let Ok(free) = tokio::time::timeout(STATVFS_TIMEOUT, free).await else { return Ok(0) };
    Ok(pg.cached_free_bytes.lock().insert((free?, Instant::now())).0)
}

/// Reads the state of the server and the free space on its disk.
pub(crate) async fn read_server_state(
    pg: &Postgres,
    by: Instant,
) -> Result<ServerObservation, SqlError> {
    let free = free_disk_bytes(pg).await?;
    let link = pg.monitor(by).await?;
    let seen = observe(&pg.options, &link, free, by).await;
    // Keep the session if the server answered with an error. It still works, and the server may
    // have no other connection left for Regent.
    if seen.as_ref().is_err_and(|error| error.login_rejection().is_none()) {
        pg.monitor.discard(&link).await;
    }
    let mut seen = seen?;
    if seen.in_recovery && seen.receiver.is_none() {
        // Without a WAL receiver, only the WAL files show the newest timeline.
        let known = seen.position.timeline;
        seen.position.timeline =
            pg.run_file_io(move |o, _| pg_wal::newest_timeline(&o.data_dir, known)).await?;
    }
    Ok(seen)
}

/// Sends the state and epoch queries together and parses their results.
async fn observe(
    options: &PostgresOptions,
    link: &SqlSession,
    disk_free_bytes: u64,
    by: Instant,
) -> Result<ServerObservation, SqlError> {
    let rows = link.prepared_rows("read the state", SERVER_STATE_SQL, by);
    let (rows, epoch) = tokio::join!(biased; rows, epoch(options, link, by));
    let rows = rows?;
    let facts = rows.first().ok_or(SqlError::Hidden("the server's state"))?;
    let receiver =
        get::<Option<i32>>(facts, "receiver")?.map(|pid| receiver(facts, pid)).transpose()?;
    let in_recovery: bool = get(facts, "in_recovery")?;
    let position = |column| get::<Option<PgLsn>>(facts, column).map(|at| at.map_or(Lsn(0), lsn));
    let replayed = position(if in_recovery { "replayed" } else { "flushed" })?;
    let end = if in_recovery { position("received")?.max(replayed) } else { replayed };
    // A primary's timeline comes from its WAL file name, because right after a promotion the
    // control file still has the old one.
    let timeline = u32::from_str_radix(get(facts, "timeline")?, 16)
        .map_err(|_| SqlError::Hidden("timeline"))?
        .max(receiver.as_ref().map_or(0, |it| it.timeline));
    let slots = slots(facts, replayed)?;
    let mut senders = Vec::new();
    for row in &rows {
        if let Some(pid) = get(row, "pid")? {
            senders.push(sender(row, pid, &slots)?);
        }
    }
    let has_overrides: bool = get(facts, "has_overrides")?;
    let overrides = if has_overrides { overrides(link, by).await? } else { Vec::new() };
    Ok(ServerObservation {
        in_recovery,
        position: Position { epoch: epoch?, end, timeline },
        replayed,
        system_identifier: get::<i64>(facts, "system")?.cast_unsigned(),
        receiver,
        senders,
        slots: slots.into_iter().map(|(slot, _)| slot).collect(),
        sync_names: get(facts, "names")?,
        sync_commit: get(facts, "sync_commit")?,
        lowers_commits: get(facts, "lowers_commits")?,
        overrides,
        client_count: get::<i32>(facts, "clients")?.unsigned_abs(),
        replay_paused: get(facts, "paused")?,
        disk_free_bytes,
    })
}
