//! Loads one table during a reload (refill) from the other half of an active-active pair, without
//! making concurrent local writers fail.
//!
//! - A divided table is replaced: the other site's rows are deleted and copied again. No local
//!   writer references them.
//! - A shared table is merged: only differing rows change, because a writer's foreign key check
//!   would fail on a row that was deleted and reinserted.
//!
//! Stored rows may violate a constraint that is `NOT VALID` or depends on the time. After such a
//! violation the table is merged, which leaves equal rows alone. If a differing row violates it
//! too, the constraint is dropped until the end of the transaction. Only that locks the table.

use std::time::Duration;

use futures::{SinkExt as _, TryStreamExt as _};
use tokio::time::Instant;
use tokio_postgres::error::{DbError, SqlState};
use tokio_postgres::types::{ToSql, Type};

use super::{STEP_TIMEOUT, literal};
use crate::capability::SiteError;
use crate::error::SqlError;
use crate::postgres::connection::link::{SqlSession, get};

const LOCK_TRIES: u32 = 40;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(300);
const INCOMING_TABLE: &str = "pg_temp.regent_incoming";

/// Lists the replicated tables. Shared tables come last, because writers may have to wait for their
/// changed rows until the commit.
const TABLES_SQL: &str =
    "SELECT id::text AS name, is_shared, columns FROM regent.tables ORDER BY is_shared, 1";
/// Settings that make each value parse as it was printed, whatever the defaults of the two
/// databases.
const FORMAT_SETTINGS_SQL: &str =
    "SET lc_monetary = 'C'; SET xmloption = content; SET array_nulls = on";
/// Disables nested loops, because the planner's statistics do not include the rows that this
/// transaction has loaded.
const PLANNER_SETTINGS_SQL: &str = "SET LOCAL enable_nestloop = off";
/// Reads the privileges, key columns and search path for the local table `$table`. The owner's
/// search path is the best guess at the writers'.
const LOCAL_TABLE_SQL: &str = r#"SELECT has_table_privilege(c.oid, 'UPDATE') AS may_update,
    has_database_privilege(current_database(), 'TEMPORARY') AS may_merge,
    ARRAY(SELECT quote_ident(attname) FROM pg_index JOIN pg_attribute ON attrelid = indrelid
      WHERE indrelid = c.oid AND indisprimary AND attnum = ANY (indkey[0:indnkeyatts - 1])
        AND attgenerated = '') AS key,
    ARRAY(SELECT quote_ident(attname) FROM pg_index JOIN pg_attribute ON attrelid = indrelid
      WHERE coalesce(pg_partition_root(indrelid), indrelid) = c.oid AND indisunique
        AND attnum = ANY (indkey)) AS in_keys,
    ARRAY(SELECT quote_ident(attname) FROM pg_attribute WHERE attrelid = c.oid AND attidentity = 'a')
      AS fixed,
    'pg_catalog, ' || replace(coalesce((SELECT substr(it, 13) FROM pg_db_role_setting, unnest(setconfig) it
      WHERE it LIKE 'search\_path=_%' AND setrole IN (0, relowner)
        AND setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
      ORDER BY setrole DESC, setdatabase DESC LIMIT 1), '"$user", public'),
      '"$user"', relowner::regrole::text) AS path
  FROM pg_class c WHERE c.oid = $table::regclass"#;
/// Finds the violated constraint from an error's schema, domain, table, constraint and column. A
/// leaf partition inherits it from its parent, and a domain may inherit it from its base type.
const VIOLATED_CONSTRAINT_SQL: &str = "WITH RECURSIVE domains (id) AS (
      SELECT oid FROM pg_type WHERE (typnamespace, typname) = (to_regnamespace(quote_ident($1)), $2)
      UNION SELECT typbasetype FROM pg_type JOIN domains ON oid = id AND typtype = 'd'),
    leaf (id) AS (SELECT oid FROM pg_class
      WHERE (relnamespace, relname) = (to_regnamespace(quote_ident($1)), $3))
  SELECT oid::int8 AS id, convalidated AS is_valid, $identity AS identity FROM pg_constraint
  WHERE coninhcount = 0 AND (contypid IN (SELECT id FROM domains)
      OR conrelid IN (SELECT id FROM leaf UNION SELECT pg_partition_ancestors(id) FROM leaf))
    AND (contype = 'c' AND conname = $4 OR contype = 'n' AND NOT convalidated
      AND conkey[1] = (SELECT attnum FROM pg_attribute WHERE (attrelid, attname) = (conrelid, $5)))
  ORDER BY convalidated LIMIT 1";
/// SQL expression that identifies a constraint by names, so that it is the same at both sites.
const CONSTRAINT_IDENTITY_SQL: &str = "format('%I of %s', conname,
  CASE conrelid WHEN 0 THEN contypid::regtype::text ELSE conrelid::regclass::text END)";

pub(super) struct ReplicatedTable {
    pub name: String,
    pub is_shared: bool,
    columns: Vec<String>,
}

pub(super) async fn replicated_tables(link: &SqlSession) -> Result<Vec<ReplicatedTable>, SqlError> {
    let rows = link.rows("read the replicated tables", TABLES_SQL, step_deadline()).await?;
    let table = |row| {
        Ok(ReplicatedTable {
            name: get(row, "name")?,
            is_shared: get(row, "is_shared")?,
            columns: get(row, "columns")?,
        })
    };
    rows.iter().map(table).collect()
}

/// The privileges, key columns and search path of a table at this site.
struct LocalTableInfo {
    /// This privilege and the one for `may_merge` can be missing at a site that an older release
    /// installed.
    may_update: bool,
    may_merge: bool,
    primary_key: Vec<String>,
    /// The columns of unique indexes. An update that sets one of them blocks foreign key checks.
    unique_columns: Vec<String>,
    /// The `GENERATED ALWAYS AS IDENTITY` columns, which an update cannot
    /// set.
    identity_columns: Vec<String>,
    /// The search path for functions in the table's checks, domains, generated columns and indexes.
    search_path: String,
}

fn step_deadline() -> Instant {
    Instant::now() + STEP_TIMEOUT
}

fn db_error(error: &SqlError) -> Option<&DbError> {
    match error {
        SqlError::Statement { source, .. } => source.as_db_error(),
        _ => None,
    }
}

/// Returns a SQL condition that these columns are equal in `old_` and `new_`. It compares their
/// text, because not every type has an equality operator.
fn equal_as_text<'c>(columns: impl Iterator<Item = &'c String> + Clone) -> String {
    let [old, new] = ["old_", "new_"].map(|row| {
        let all: Vec<_> = columns.clone().map(|it| format!("{row}.{it}")).collect();
        format!("ROW({})::pg_catalog.text", all.join(", "))
    });
    format!("{old} OPERATOR(pg_catalog.=) {new}")
}

/// Loads tables from `reader`, at the other site, into the open transaction of `writer`.
pub(super) struct TableLoader<'l> {
    reader: &'l SqlSession,
    writer: &'l SqlSession,
    /// The encoding used for `COPY`. It is the servers' own if they agree, because not every stored
    /// byte converts to UTF-8.
    encoding: String,
    has_dropped_constraints: bool,
}

impl<'l> TableLoader<'l> {
    pub async fn new(reader: &'l SqlSession, writer: &'l SqlSession) -> Result<Self, SqlError> {
        let mut encodings = Vec::<String>::new();
        for link in [reader, writer] {
            link.execute("set up the refill", FORMAT_SETTINGS_SQL).await?;
            let sql = "SELECT current_setting('server_encoding') AS encoding";
            encodings.push(get(
                &link.row("read the encoding", sql, step_deadline()).await?,
                "encoding",
            )?);
        }
        writer.execute("set up the refill", PLANNER_SETTINGS_SQL).await?;
        if encodings[1] == "SQL_ASCII" {
            // A constraint violation quotes its row, and would otherwise be reported as an encoding
            // error.
            writer.execute("set up the refill", "SET LOCAL client_encoding = SQL_ASCII").await?;
        }
        let encoding = literal(if encodings[0] == encodings[1] { &encodings[0] } else { "UTF8" });
        Ok(Self { reader, writer, encoding, has_dropped_constraints: false })
    }

    /// Makes the rows that meet `condition` equal to the other site's. Returns their number.
    pub async fn load(
        &mut self,
        table: &ReplicatedTable,
        condition: &str,
    ) -> Result<u64, SiteError> {
        let local = self.read_local_info(table).await?;
        let can_merge = local.may_merge && !local.primary_key.is_empty();
        let mut merges = can_merge && table.is_shared;
        loop {
            let begin = format!(
                "SAVEPOINT load; SELECT set_config('search_path', {}, true)",
                literal(&local.search_path)
            );
            self.writer.execute("begin to load a table", &begin).await?;
            let loaded = match merges {
                true => self.merge(table, &local, condition).await,
                false => self.replace(table, condition).await,
            };
            let error = match loaded {
                Ok(row_count) => {
                    let end = "SET LOCAL search_path = pg_catalog; RELEASE load";
                    self.writer.execute("finish loading a table", end).await?;
                    return Ok(row_count);
                }
                Err(error) => error,
            };
            let violations = [SqlState::CHECK_VIOLATION, SqlState::NOT_NULL_VIOLATION];
            let Some(violation) = db_error(&error).filter(|it| violations.contains(it.code()))
            else {
                return Err(error.into());
            };
            self.writer
                .execute("roll back the load of a table", "ROLLBACK TO load; RELEASE load")
                .await?;
            if can_merge && !merges {
                merges = true;
            } else if !self.drop_violated_constraint(violation).await? {
                return Err(error.into());
            }
        }
    }

    /// Restores the temporarily dropped constraints. Must be called before the commit.
    pub async fn restore_constraints(self) -> Result<(), SqlError> {
        match self.has_dropped_constraints {
            true => {
                self.writer.execute("restore the constraints", "SELECT regent.put_back()").await
            }
            false => Ok(()),
        }
    }

    async fn read_local_info(&self, table: &ReplicatedTable) -> Result<LocalTableInfo, SqlError> {
        let sql = LOCAL_TABLE_SQL.replace("$table", &literal(&table.name));
        let row = self.writer.row("read a table's keys", &sql, step_deadline()).await?;
        Ok(LocalTableInfo {
            may_update: get(&row, "may_update")?,
            may_merge: get(&row, "may_merge")?,
            primary_key: get(&row, "key")?,
            unique_columns: get(&row, "in_keys")?,
            identity_columns: get(&row, "fixed")?,
            search_path: get(&row, "path")?,
        })
    }

    async fn copy(
        &self,
        table: &ReplicatedTable,
        condition: &str,
        into: &str,
    ) -> Result<u64, SqlError> {
        let (name, columns, encoding) = (&table.name, table.columns.join(", "), &self.encoding);
        let copy = async {
            let select = format!("SELECT {columns} FROM {name} WHERE {condition}");
            let read = format!("COPY ({select}) TO STDOUT (ENCODING {encoding})");
            let write = format!("COPY {into} ({columns}) FROM STDIN (ENCODING {encoding})");
            let rows = self.reader.client().copy_out(&read).await?;
            let sink = self.writer.client().copy_in(&write).await?;
            tokio::pin!(rows, sink);
            while let Some(bytes) = rows.try_next().await? {
                sink.feed(bytes).await?;
            }
            sink.finish().await
        };
        copy.await.map_err(|source| SqlError::Statement { what: "copy a table", source })
    }

    async fn replace(&self, table: &ReplicatedTable, condition: &str) -> Result<u64, SqlError> {
        let delete = format!("DELETE FROM {} WHERE {condition}", table.name);
        self.writer.execute("delete the old rows", &delete).await?;
        self.copy(table, condition, &table.name).await
    }

    async fn merge(
        &self,
        table: &ReplicatedTable,
        local: &LocalTableInfo,
        condition: &str,
    ) -> Result<u64, SqlError> {
        let (name, columns) = (&table.name, table.columns.join(", "));
        let create =
            format!("CREATE TABLE {INCOMING_TABLE} AS SELECT {columns} FROM {name} WITH NO DATA");
        self.writer.execute("create a temporary table", &create).await?;
        let row_count = self.copy(table, condition, INCOMING_TABLE).await?;
        let (same_key, same_row) =
            (equal_as_text(local.primary_key.iter()), equal_as_text(table.columns.iter()));
        // Both tables have the partition column, so the condition must be qualified with a table
        // alias.
        let theirs =
            if condition == "true" { "true".to_owned() } else { format!("old_.{condition}") };
        let pairs = format!("{theirs} AND {same_key}");
        let sift = format!(
            "ANALYZE {INCOMING_TABLE};
             DELETE FROM {name} old_ WHERE {theirs}
               AND NOT EXISTS (SELECT FROM {INCOMING_TABLE} new_ WHERE {same_key});
             DELETE FROM {INCOMING_TABLE} new_ USING {name} old_ WHERE {pairs} AND {same_row}"
        );
        self.writer.execute("find the rows that differ", &sift).await?;
        if local.may_update {
            self.update(table, local, &pairs).await?;
        }
        let rest = format!(
            "DELETE FROM {name} old_ USING {INCOMING_TABLE} new_ WHERE {pairs} AND NOT {same_row};
             INSERT INTO {name} ({columns}) OVERRIDING SYSTEM VALUE SELECT {columns} \
               FROM {INCOMING_TABLE} new_
               WHERE NOT EXISTS (SELECT FROM {name} old_ WHERE {pairs});
             DROP TABLE {INCOMING_TABLE}"
        );
        self.writer.execute("insert the missing rows", &rest).await?;
        Ok(row_count)
    }

    /// Updates the differing rows, starting with those whose unique columns are unchanged, which
    /// blocks no foreign key check. Rows that have swapped unique values cannot be updated and are
    /// left to the caller.
    async fn update(
        &self,
        table: &ReplicatedTable,
        local: &LocalTableInfo,
        pairs: &str,
    ) -> Result<(), SqlError> {
        for kept in [
            [&local.unique_columns, &local.identity_columns],
            [&local.primary_key, &local.identity_columns],
        ] {
            let is_kept = |column: &&String| kept.iter().any(|all| all.contains(column));
            let set = table.columns.iter().filter(|it| !is_kept(it));
            let values: Vec<_> = set.clone().map(|it| format!("{it} = new_.{it}")).collect();
            if values.is_empty() {
                continue;
            }
            let sql = format!(
                "SAVEPOINT change; UPDATE {} old_ SET {} FROM {INCOMING_TABLE} new_
                   WHERE {pairs} AND {} AND NOT {}; RELEASE change",
                table.name,
                values.join(", "),
                equal_as_text(table.columns.iter().filter(is_kept)),
                equal_as_text(set)
            );
            let conflicts = [SqlState::UNIQUE_VIOLATION, SqlState::EXCLUSION_VIOLATION];
            match self.writer.execute("update the rows that differ", &sql).await {
                Err(error) if db_error(&error).is_some_and(|it| conflicts.contains(it.code())) => {
                    self.writer
                        .execute("undo an update", "ROLLBACK TO change; RELEASE change")
                        .await?;
                }
                other => other?,
            }
        }
        Ok(())
    }

    /// Drops the violated constraint until [`Self::restore_constraints`]. Returns false for a valid
    /// constraint that only this site has, because the schemas then differ and an operator must
    /// decide which is right.
    async fn drop_violated_constraint(&mut self, violation: &DbError) -> Result<bool, SiteError> {
        let it = violation;
        let names = [it.schema(), it.datatype(), it.table(), it.constraint(), it.column()];
        let names = names.each_ref().map(|name| (name as &(dyn ToSql + Sync), Type::TEXT));
        let sql = VIOLATED_CONSTRAINT_SQL.replace("$identity", CONSTRAINT_IDENTITY_SQL);
        let found = self.writer.client().query_typed(&sql, &names).await;
        let found =
            found.map_err(|source| SqlError::Statement { what: "find a constraint", source });
        let Some(row) = found?.pop() else { return Ok(false) };
        let (id, constraint): (i64, &str) = (get(&row, "id")?, get(&row, "identity")?);
        let was_valid: bool = get(&row, "is_valid")?;
        let sql = format!(
            "SELECT FROM pg_constraint WHERE {CONSTRAINT_IDENTITY_SQL} = {}",
            literal(constraint)
        );
        // The reader may first have to consume the rest of an interrupted `COPY`.
        self.reader.execute("end a copy", "SELECT").await?;
        if was_valid
            && self.reader.rows("find a constraint", &sql, step_deadline()).await?.is_empty()
        {
            return Ok(false);
        }
        let mut tries = 0;
        let sql = format!("SAVEPOINT lift; SELECT regent.lift({id}); RELEASE lift");
        while let Err(error) = self.writer.execute("temporarily drop a constraint", &sql).await {
            tries += 1;
            match db_error(&error).map(DbError::code) {
                Some(&SqlState::LOCK_NOT_AVAILABLE) if tries < LOCK_TRIES => {}
                Some(&SqlState::UNDEFINED_FUNCTION) => {
                    return Err(SiteError::Unfit(format!(
                        "rows violate the constraint {constraint}: run `regent partitions add` \
                         once with this release, so that a refill (a reload from the other site) \
                         can drop the constraint temporarily"
                    )));
                }
                _ => return Err(error.into()),
            }
            self.writer.execute("wait for a lock", "ROLLBACK TO lift; RELEASE lift").await?;
            tokio::time::sleep(LOCK_RETRY_DELAY).await;
        }
        tracing::warn!(
            constraint,
            was_valid,
            "rows from the other site violate a constraint; dropping the constraint to load the \
             rows, then adding it again as NOT VALID"
        );
        self.has_dropped_constraints = true;
        Ok(true)
    }
}
