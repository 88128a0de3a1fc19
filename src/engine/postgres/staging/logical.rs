//! Keeps an upgraded copy current with the primary by logical replication.
//!
//! The copy starts as a standby. Each database gets a publication and a slot, and the copy replays
//! past them and is promoted. After `pg_upgrade` it subscribes from the LSN of its promotion, so no
//! table is copied row by row.
//!
//! Logical replication transfers only rows. Sequences and the transaction counter are transferred
//! here, and changes to schemas, roles or large objects abort the upgrade. Such changes are
//! recorded instead of rejected, because an upgrade can be repeated and the application's
//! statements must not fail. The records only abort early: [`super::equal`] makes the final check.

use std::time::Duration;

use futures::future::try_join_all;
use regent_core::role::Lsn;
use tokio::time::Instant;

use super::error::refused;
use super::publication::{self, without_event_triggers};
use super::server::{POLL_INTERVAL, Psql, StagedServer};
use crate::capability::{CutoverPhaseError, ProgressCallback};
use crate::postgres::compare;
use crate::postgres::config::quoting::conn_value;

/// The copy counts as caught up if a marker commit reaches it within this time.
const CAUGHT_UP_LAG: Duration = Duration::from_millis(700);
/// Number of apply errors tolerated. A worker retries after each one, so more errors indicate a
/// change that it cannot apply.
const MAX_ERRORS: u32 = 3;
/// Number of sequences transferred per batch, so that their statements fit into one `psql` output.
const SEQUENCE_BATCH_SIZE: usize = 2_000;
/// The database that is not replicated, because a WAL sender connected to it would make
/// `CREATE DATABASE` fail. It is compared in full during the write pause.
pub(super) const UNREPLICATED_DATABASE: &str = "template1";

const OBSTACLES_SQL: &str = "SELECT format('table %s has no primary key or replica identity', c.oid::regclass)
  FROM pg_class c WHERE relkind = 'r' AND relpersistence = 'p' AND c.oid >= 16384 AND relreplident <> 'f'
    AND relnamespace::regnamespace::text <> 'regent_upgrade'
    AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indimmediate AND indisvalid
      AND (indisreplident OR indisprimary AND relreplident = 'd')) LIMIT 10;
SELECT format('column %I of %s is generated, and is a part of the replica identity', attname, c.oid::regclass)
  FROM pg_class c JOIN pg_attribute ON attrelid = c.oid
  WHERE relkind = 'r' AND relpersistence = 'p' AND attgenerated <> '' AND NOT attisdropped
    AND (relreplident = 'f' AND current_setting('server_version_num')::int >= 180000
      OR EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND attnum = ANY (indkey)
        AND (indisreplident OR indisprimary AND relreplident = 'd'))) LIMIT 10;
SELECT format('trigger %I of %s would fire twice', tgname, tgrelid::regclass) FROM pg_trigger
  WHERE tgenabled IN ('A', 'R') LIMIT 10;
SELECT 'it has large objects' FROM pg_largeobject_metadata LIMIT 1;
SELECT format('subscription %I would go on writing', subname) FROM pg_subscription
  WHERE subdbid = (SELECT oid FROM pg_database WHERE datname = current_database());";
/// Under `REPLICA IDENTITY FULL` without a primary key, the subscriber changes the first row whose columns
/// are all equal by their types' default operators (`tuples_equal` in PostgreSQL's `execReplication.c`).
///
/// - A type without such an operator, such as `json` or `point`, stops replication at the first `UPDATE` or
///   `DELETE`. `DISTINCT` looks up the same operator, also for arrays, domains and composite types.
/// - With `citext` or a nondeterministic collation, different strings are equal, so the subscriber may change
///   the wrong row.
///
/// A table that has only had inserts is refused too, because nothing prevents a `DELETE` during the upgrade.
const INCOMPARABLE_COLUMNS_SQL: &str = "DO $$ DECLARE it record; found text[] := '{}'; BEGIN
  FOR it IN WITH RECURSIVE parts (name, declared, type, coll) AS (
      SELECT format('%I of %s', attname, c.oid::regclass), atttypid, atttypid, attcollation
        FROM pg_class c JOIN pg_attribute ON attrelid = c.oid AND attnum > 0 AND NOT attisdropped
        WHERE relkind = 'r' AND relpersistence = 'p' AND relreplident = 'f' AND attgenerated = ''
          AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary AND indimmediate)
      UNION SELECT name, declared, part.* FROM parts JOIN pg_type t ON t.oid = type, LATERAL (
        SELECT unnest(ARRAY[typbasetype, typelem]), 0::oid
        UNION ALL SELECT atttypid, attcollation FROM pg_attribute WHERE attrelid = typrelid AND attnum > 0
        UNION ALL SELECT rngsubtype, rngcollation FROM pg_range WHERE rngtypid = t.oid) part)
    SELECT declared::regtype AS type, array_agg(DISTINCT name) AS names, array_agg(DISTINCT name) FILTER (
      WHERE type IN (SELECT oid FROM pg_type WHERE typname = 'citext')
        OR coll IN (SELECT oid FROM pg_collation WHERE NOT collisdeterministic)) AS inexact
    FROM parts GROUP BY 1
  LOOP
    BEGIN
      EXECUTE format('SELECT DISTINCT NULL::%s WHERE false', it.type);
      found := found || ARRAY(SELECT name || ' treats different strings as equal'
        FROM unnest(it.inexact) name);
    EXCEPTION WHEN undefined_function THEN
      found := found || ARRAY(SELECT name || ' has no equality operator' FROM unnest(it.names) name);
    END;
  END LOOP;
  PERFORM set_config('regent.found', found[:10]::text, false);
END $$;
SELECT format('column %s, so its table needs a primary key', it)
  FROM unnest(current_setting('regent.found')::text[]) it;";
const DROP_SLOTS_SQL: &str = "DO $$ BEGIN LOOP
  PERFORM pg_terminate_backend(active_pid) FROM pg_replication_slots
    WHERE slot_name LIKE 'regent\\_upgrade\\_%';
  BEGIN
    PERFORM pg_drop_replication_slot(slot_name) FROM pg_replication_slots
      WHERE slot_name LIKE 'regent\\_upgrade\\_%';
    EXIT;
  EXCEPTION WHEN object_in_use THEN PERFORM pg_sleep(0.01);
  END;
END LOOP; END $$";
/// Hashes the roles, databases, tablespaces and their settings, whose changes no event trigger
/// sees.
const SHARED_CATALOGS_HASH_SQL: &str = "SELECT md5(string_agg(it, ',' ORDER BY it)) FROM (
  SELECT a::text FROM pg_authid a UNION ALL SELECT m::text FROM pg_auth_members m
  UNION ALL SELECT s::text FROM pg_db_role_setting s UNION ALL SELECT t::text FROM pg_tablespace t
  UNION ALL SELECT (datname, datdba, datacl, datconnlimit, datallowconn)::text FROM pg_database) a (it)";
const SEQUENCE_VALUES_SQL: &str =
    "SELECT format($f$SELECT format('SELECT pg_catalog.setval(%%L, %%s, %%L);', %L,
  last_value, is_called) FROM %s$f$, oid::regclass, oid::regclass)
  FROM pg_class WHERE relkind = 'S' AND relpersistence <> 't' ORDER BY oid";
/// Counts the write transactions that remain after client sessions were terminated, such as those
/// of background workers.
const WRITER_COUNT_SQL: &str = "SELECT count(*) FROM pg_stat_activity
  WHERE backend_xid IS NOT NULL AND usename <> 'regent_agent' AND backend_type <> 'autovacuum worker'";

/// Lists the open transactions that the creation of a slot waits for.
const OPEN_TRANSACTIONS_SQL: &str =
    "SELECT format('the prepared transaction %L', gid) FROM pg_prepared_xacts
  UNION ALL SELECT format('the transaction of session %s (%s)', pid, usename) FROM pg_stat_activity
  WHERE backend_xid IS NOT NULL AND xact_start < now() - interval '1 s' LIMIT 3";

/// The logical replication from the primary to the copy in one upgrade.
pub(super) struct UpgradeReplication {
    primary: Psql,
    databases: Vec<(u32, String)>,
    shared_catalogs_hash: String,
}

/// Returns the reasons why this primary cannot be upgraded by logical replication.
pub(super) async fn obstacles(primary: &Psql) -> Result<Vec<String>, CutoverPhaseError> {
    let mut all: Vec<_> = primary
        .run_in_each_database(&format!("{OBSTACLES_SQL}\n{INCOMPARABLE_COLUMNS_SQL}"))
        .await?;
    let sql = "SELECT 'it needs more of max_worker_processes or postgres.max_senders: one for each database'
      FROM (SELECT count(*) AS n FROM pg_database WHERE datallowconn) d
      WHERE n + 2 > current_setting('max_worker_processes')::int OR n + 4
        + (SELECT count(*) FROM pg_replication_slots) > current_setting('max_replication_slots')::int;
      SELECT 'it needs wal_level = \"logical\" in the agents'' files, and `regent restart`'
        WHERE current_setting('wal_level') <> 'logical'";
    let whole = primary.run("postgres", sql).await?;
    let mut lines: Vec<_> = whole.lines().map(str::to_owned).collect();
    lines.extend(all.drain(..).map(|(database, line)| format!("in database {database}, {line}")));
    Ok(lines
        .into_iter()
        .map(|line| format!("cannot upgrade by logical replication: {line}; or use --way physical"))
        .collect())
}

/// Removes the slots, publications and schema that a logical upgrade created on `server`.
pub(super) async fn remove(server: &Psql) -> Result<(), CutoverPhaseError> {
    server.run("postgres", DROP_SLOTS_SQL).await?;
    if server.run("postgres", "SELECT pg_is_in_recovery()").await? == "f" {
        server.run_in_each_database(&publication::remove()).await?;
    }
    Ok(())
}

/// Returns the server's current WAL insert LSN.
pub(super) async fn insert_lsn(server: &Psql) -> Result<Lsn, CutoverPhaseError> {
    let text = server.run("postgres", "SELECT pg_current_wal_insert_lsn()").await?;
    text.parse().map_err(|_| refused(format!("{text:?} is not a valid LSN")))
}

impl UpgradeReplication {
    /// Creates the publications and slots. The copy must replay the primary's current WAL before it
    /// is promoted.
    pub async fn create_publications_and_slots(
        primary: Psql,
        progress: ProgressCallback<'_>,
    ) -> Result<Self, CutoverPhaseError> {
        remove(&primary).await?;
        primary.run("postgres", &compare::grant_privileges_sql(primary.programs.version)).await?;
        let shared_catalogs_hash = primary.run("postgres", SHARED_CATALOGS_HASH_SQL).await?;
        // Check again, because a table without a key may have been created since the plan.
        CutoverPhaseError::fail_if_any(obstacles(&primary).await?)?;
        let mut databases = primary.databases().await?;
        databases.retain(|(_, name)| name != UNREPLICATED_DATABASE);
        for (oid, name) in &databases {
            let slot = format!(
                "SELECT pg_create_logical_replication_slot('regent_upgrade_{oid}', 'pgoutput')"
            );
            let tell = async {
                loop {
                    tokio::time::sleep(Duration::from_secs(2)).await;
                    let open =
                        primary.run("postgres", OPEN_TRANSACTIONS_SQL).await.unwrap_or_default();
                    let open = open.lines().collect::<Vec<_>>().join(", ");
                    if !open.is_empty() {
                        progress(format!(
                            "creating the replication slot in database {name}: waiting for {open} \
                             to end"
                        ));
                    }
                }
            };
            let sql = publication::create() + &slot;
            tokio::select! {
                made = primary.run(name, &sql) => drop(made?),
                () = tell => {}
            }
        }
        Ok(Self { primary, databases, shared_catalogs_hash })
    }

    /// Removes the publications and event triggers from the promoted copy, since only the primary
    /// needs them.
    pub async fn unpublish(&self, copy: &Psql) -> Result<(), CutoverPhaseError> {
        copy.run_in_each_database(&publication::unpublish()).await.map(drop)
    }

    /// Returns the number of logical replication workers that the copy's server needs.
    pub fn worker_count(&self) -> usize {
        self.databases.len() + 1
    }

    /// Subscribes the upgraded copy to every transaction that committed after `fork`.
    pub async fn subscribe(&self, copy: &Psql, fork: Lsn) -> Result<(), CutoverPhaseError> {
        let Psql { socket_dir, port, user, .. } = &self.primary;
        let (host, user) = (conn_value(&socket_dir.to_string_lossy()), conn_value(user));
        // Running as each table's owner, the worker would be rejected by row-level security.
        let owner =
            if copy.programs.version >= 16 { ", run_as_owner = true, streaming = off" } else { "" };
        // The subscription asks the primary for its tables. Older minor versions of PostgreSQL 15 to 18
        // replace these options with their own.
        let from = format!("host={host} port={port} user={user} options='-c statement_timeout=0'");
        for (oid, name) in &self.databases {
            let to = format!("{from} dbname={}", conn_value(name));
            let sql = format!(
                "CREATE SUBSCRIPTION regent_upgrade CONNECTION {} PUBLICATION regent_upgrade WITH (
                   copy_data = false, create_slot = false, enabled = false,
                   slot_name = 'regent_upgrade_{oid}'{owner});
                 SELECT pg_replication_origin_advance('pg_' || oid, '{fork}') FROM pg_subscription
                   WHERE subslotname = 'regent_upgrade_{oid}';
                 ALTER SUBSCRIPTION regent_upgrade ENABLE",
                postgres_protocol::escape::escape_literal(&to)
            );
            copy.run(name, &without_event_triggers(&sql)).await?;
        }
        Ok(())
    }

    /// Fails if the primary has a change that replication cannot deliver to the copy.
    pub async fn check_replicable(&self) -> Result<(), CutoverPhaseError> {
        let each = self.databases.iter().map(async |(_, name)| {
            let found = self.primary.run(name, &publication::unreplicated_changes_sql()).await?;
            CutoverPhaseError::fail_if_any(
                found.lines().map(|it| format!("in database {name}, {it}")).collect(),
            )
        });
        let sql = format!(
            "{SHARED_CATALOGS_HASH_SQL}; SELECT 'the copy is so far behind that the primary has \
             removed its WAL'
               FROM pg_replication_slots WHERE slot_name LIKE 'regent\\_upgrade\\_%'
               AND wal_status IS DISTINCT FROM 'lost' HAVING count(*) < {}",
            self.databases.len()
        );
        let (_, whole) = tokio::try_join!(try_join_all(each), self.primary.run("postgres", &sql))?;
        match whole.split_once('\n') {
            Some((_, why)) => Err(refused(why)),
            None if whole == self.shared_catalogs_hash => Ok(()),
            None => Err(refused("a role or a database was changed during the upgrade")),
        }
    }

    /// Commits a marker row in each database, and waits until the copy has all of them.
    pub async fn sync_with_markers(&self, copy: &Psql) -> Result<(), CutoverPhaseError> {
        let mark = rand::random::<u64>();
        let each = self.databases.iter().map(async |(_, name)| {
            let insert = format!("INSERT INTO regent_upgrade.event VALUES ('{mark}', true)");
            self.primary.run(name, &insert).await?;
            let wait = format!(
                "DO $$ BEGIN WHILE NOT EXISTS (SELECT FROM regent_upgrade.event WHERE what = '{mark}') LOOP
                   PERFORM pg_sleep(0.005); COMMIT; END LOOP; END $$"
            );
            copy.run(name, &wait).await
        });
        try_join_all(each).await.map(drop)
    }

    /// Consumes transaction IDs on the copy until it has passed the primary. Rollbacks and
    /// savepoints use IDs that replication does not, and applications may order rows by a stored
    /// `xid8`.
    async fn advance_xid_counter(&self, copy: &Psql) -> Result<(), CutoverPhaseError> {
        let now = self.primary.run("postgres", "SELECT pg_current_xact_id()").await?;
        let sql = format!(
            "DO $$ BEGIN WHILE pg_current_xact_id() <= '{now}'::xid8 LOOP ROLLBACK; END LOOP; END $$"
        );
        copy.run("postgres", &sql).await.map(drop)
    }

    /// Waits until the copy's lag is small enough for a short write pause.
    pub async fn catch_up(
        &self,
        copy: &mut StagedServer,
        progress: ProgressCallback<'_>,
    ) -> Result<(), CutoverPhaseError> {
        let psql = copy.psql.clone();
        loop {
            let begun = Instant::now();
            let monitor = async {
                loop {
                    tokio::time::sleep(Duration::from_secs(2)).await;
                    if let Err(error) = self.check_progress(copy, progress).await {
                        return error;
                    }
                }
            };
            tokio::select! {
                done = async {
                    tokio::try_join!(self.sync_with_markers(&psql), self.advance_xid_counter(&psql))
                } => drop(done?),
                error = monitor => return Err(error),
            }
            // Allow extra time per database, because each needs two `psql` processes regardless of
            // the lag.
            if begun.elapsed()
                < CAUGHT_UP_LAG
                    + POLL_INTERVAL * 5 * u32::try_from(self.databases.len()).unwrap_or(1)
            {
                return self.check_replicable().await;
            }
        }
    }

    /// Reports the copy's lag, and fails if it cannot catch up.
    pub async fn check_progress(
        &self,
        copy: &mut StagedServer,
        progress: ProgressCallback<'_>,
    ) -> Result<(), CutoverPhaseError> {
        self.check_replicable().await?;
        copy.ensure_running()?;
        let errors =
            format!("SELECT max(apply_error_count) > {MAX_ERRORS} FROM pg_stat_subscription_stats");
        if copy.psql.programs.version >= 15 && copy.psql.run("postgres", &errors).await? == "t" {
            return Err(refused(format!(
                "the copy cannot apply a change: {}",
                copy.recent_errors()
            )));
        }
        let sql = "SELECT pg_size_pretty(max(pg_current_wal_lsn() - confirmed_flush_lsn))
            FROM pg_replication_slots WHERE slot_name LIKE 'regent\\_upgrade\\_%'";
        progress(format!("the copy is {} of WAL behind", self.primary.run("postgres", sql).await?));
        Ok(())
    }

    /// Waits until no transaction is writing, after clients have been locked out. Returns the LSN
    /// after which the primary must not change any table.
    pub async fn wait_for_writes_to_end(&self) -> Result<Lsn, CutoverPhaseError> {
        let sql = format!(
            "SELECT pg_current_wal_insert_lsn(); SELECT ({WRITER_COUNT_SQL}), count(*) FROM pg_prepared_xacts"
        );
        loop {
            let found = self.primary.run("postgres", &sql).await?;
            match found.split_once('\n').map(|(at, counts)| (at.parse(), counts)) {
                Some((Ok(at), "0|0")) => return Ok(at),
                Some((_, counts)) if counts.ends_with("|0") => {
                    tokio::time::sleep(POLL_INTERVAL).await
                }
                _ => return Err(refused("a prepared transaction is open")),
            }
        }
    }

    /// Transfers the last changes, the sequences and the transaction counter to the copy, and ends
    /// the replication.
    pub async fn drain(&self, copy: &Psql) -> Result<(), CutoverPhaseError> {
        tokio::try_join!(
            self.sync_with_markers(copy),
            self.check_replicable(),
            self.advance_xid_counter(copy)
        )?;
        let each = self.databases.iter().map(async |(_, name)| {
            let unsubscribe = without_event_triggers(&format!(
                "ALTER SUBSCRIPTION regent_upgrade DISABLE;
                 ALTER SUBSCRIPTION regent_upgrade SET (slot_name = NONE);
                 DROP SUBSCRIPTION regent_upgrade;
                 {}",
                publication::DROP_SCHEMA
            ));
            copy.run(name, &unsubscribe).await?;
            let unpublish = publication::remove();
            tokio::try_join!(self.copy_sequences(copy, name), self.primary.run(name, &unpublish))
        });
        try_join_all(each).await?;
        self.primary.run("postgres", DROP_SLOTS_SQL).await.map(drop)
    }

    async fn copy_sequences(&self, copy: &Psql, database: &str) -> Result<(), CutoverPhaseError> {
        for first in (0..).step_by(SEQUENCE_BATCH_SIZE) {
            let sql = format!(
                "{SEQUENCE_VALUES_SQL} OFFSET {first} LIMIT {SEQUENCE_BATCH_SIZE} \\gexec\n"
            );
            let values = self.primary.run(database, &sql).await?;
            if !values.is_empty() {
                copy.run(database, &format!("\\o /dev/null\nBEGIN;\n{values}\nCOMMIT")).await?;
            }
            if values.lines().count() < SEQUENCE_BATCH_SIZE {
                break;
            }
        }
        Ok(())
    }

    /// Returns the superuser `psql` handle for the primary.
    pub fn primary_psql(&self) -> &Psql {
        &self.primary
    }
}
