//! The rows of one table in a refill. The site's writers go on meanwhile, and none of them may fail.
//!
//! - A divided table is **replaced**: the other site's rows are deleted and copied. No writer refers to them.
//! - A shared table is **merged**: only the rows that differ change. A writer's key check would fail on a row
//!   that was deleted and inserted again.
//!
//! Stored rows need not meet their constraints: one may be `NOT VALID`, or depend on the time. After such a
//! violation the table is merged, which leaves equal rows alone. If a row that differs violates it too, the
//! constraint is dropped until the end of the refill's transaction. Only then is a table locked.

use std::time::Duration;

use futures::{SinkExt as _, TryStreamExt as _};
use tokio::time::Instant;
use tokio_postgres::error::{DbError, SqlState};
use tokio_postgres::types::{ToSql, Type};

use super::{WITHIN, literal};
use crate::capability::SiteError;
use crate::error::SqlError;
use crate::postgres::connection::link::{Link, get};

const LOCK_TRIES: u32 = 40;
const LOCK_AGAIN: Duration = Duration::from_millis(300);
const INCOMING: &str = "pg_temp.regent_incoming";

/// Shared tables come last, because writers may wait for their changed rows until the commit.
const TABLES: &str =
    "SELECT id::text AS name, is_shared, columns FROM regent.tables ORDER BY is_shared, 1";
/// Each value must read as it was printed, whatever the defaults of the two databases are.
const SETTINGS: &str = "SET lc_monetary = 'C'; SET xmloption = content; SET array_nulls = on";
/// The statistics know nothing of the rows that this transaction has loaded.
const PLANS: &str = "SET LOCAL enable_nestloop = off";
/// The facts of the table `$table` in this site. Its owner's search path is the best guess of the writers'.
const LOCAL: &str = r#"SELECT has_table_privilege(c.oid, 'UPDATE') AS may_update,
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
/// The constraint of an error's schema, domain, table, constraint and column.
/// A leaf has it from its parent, and a domain perhaps from its base.
const VIOLATED: &str = "WITH RECURSIVE domains (id) AS (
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
/// A constraint in words that are the same in both sites.
const IDENTITY: &str = "format('%I of %s', conname,
  CASE conrelid WHEN 0 THEN contypid::regtype::text ELSE conrelid::regclass::text END)";

/// A replicated table.
pub(super) struct Table {
    pub name: String,
    pub is_shared: bool,
    columns: Vec<String>,
}

pub(super) async fn tables(link: &Link) -> Result<Vec<Table>, SqlError> {
    let rows = link.rows("read the replicated tables", TABLES, soon()).await?;
    let table = |row| {
        Ok(Table {
            name: get(row, "name")?,
            is_shared: get(row, "is_shared")?,
            columns: get(row, "columns")?,
        })
    };
    rows.iter().map(table).collect()
}

/// A table as this site has it.
struct Local {
    /// A site that an earlier release has installed may lack these two rights.
    may_update: bool,
    may_merge: bool,
    key: Vec<String>,
    /// The columns of unique indexes. An update that names one of them makes key checks wait.
    in_keys: Vec<String>,
    /// No update can set these.
    fixed: Vec<String>,
    /// The search path for the functions of its checks, domains, generated columns and indexes.
    path: String,
}

fn soon() -> Instant {
    Instant::now() + WITHIN
}

fn refusal(error: &SqlError) -> Option<&DbError> {
    match error {
        SqlError::Statement { source, .. } => source.as_db_error(),
        _ => None,
    }
}

/// The condition that these columns print alike in `old` and `new`. Not each type has an equality.
fn same<'c>(columns: impl Iterator<Item = &'c String> + Clone) -> String {
    let [old, new] = ["old_", "new_"].map(|row| {
        let all: Vec<_> = columns.clone().map(|it| format!("{row}.{it}")).collect();
        format!("ROW({})::pg_catalog.text", all.join(", "))
    });
    format!("{old} OPERATOR(pg_catalog.=) {new}")
}

/// Loads tables from `reader`, at the other site, into the open transaction of `writer`.
pub(super) struct Loader<'l> {
    reader: &'l Link,
    writer: &'l Link,
    /// The encoding in which rows travel. Not each stored byte has a character in UTF-8.
    encoding: String,
    has_lifted: bool,
}

impl<'l> Loader<'l> {
    pub async fn new(reader: &'l Link, writer: &'l Link) -> Result<Self, SqlError> {
        let mut encodings = Vec::<String>::new();
        for link in [reader, writer] {
            link.execute("set up the refill", SETTINGS).await?;
            let sql = "SELECT current_setting('server_encoding') AS encoding";
            encodings.push(get(&link.row("read the encoding", sql, soon()).await?, "encoding")?);
        }
        writer.execute("set up the refill", PLANS).await?;
        if encodings[1] == "SQL_ASCII" {
            // A violation quotes its row, and would otherwise arrive as an error of the encoding.
            writer.execute("set up the refill", "SET LOCAL client_encoding = SQL_ASCII").await?;
        }
        let encoding = literal(if encodings[0] == encodings[1] { &encodings[0] } else { "UTF8" });
        Ok(Self { reader, writer, encoding, has_lifted: false })
    }

    /// Makes the rows that meet `condition` equal to the other site's. Returns their number.
    pub async fn load(&mut self, table: &Table, condition: &str) -> Result<u64, SiteError> {
        let local = self.local(table).await?;
        let can_merge = local.may_merge && !local.key.is_empty();
        let mut merges = can_merge && table.is_shared;
        loop {
            let begin = format!(
                "SAVEPOINT load; SELECT set_config('search_path', {}, true)",
                literal(&local.path)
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
            let Some(violation) = refusal(&error).filter(|it| violations.contains(it.code()))
            else {
                return Err(error.into());
            };
            self.writer
                .execute("roll back the load of a table", "ROLLBACK TO load; RELEASE load")
                .await?;
            if can_merge && !merges {
                merges = true;
            } else if !self.lift(violation).await? {
                return Err(error.into());
            }
        }
    }

    /// Puts the lifted constraints back. It must precede the commit.
    pub async fn finish(self) -> Result<(), SqlError> {
        match self.has_lifted {
            true => {
                self.writer.execute("restore the constraints", "SELECT regent.put_back()").await
            }
            false => Ok(()),
        }
    }

    async fn local(&self, table: &Table) -> Result<Local, SqlError> {
        let sql = LOCAL.replace("$table", &literal(&table.name));
        let row = self.writer.row("read a table's keys", &sql, soon()).await?;
        Ok(Local {
            may_update: get(&row, "may_update")?,
            may_merge: get(&row, "may_merge")?,
            key: get(&row, "key")?,
            in_keys: get(&row, "in_keys")?,
            fixed: get(&row, "fixed")?,
            path: get(&row, "path")?,
        })
    }

    async fn copy(&self, table: &Table, condition: &str, into: &str) -> Result<u64, SqlError> {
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

    async fn replace(&self, table: &Table, condition: &str) -> Result<u64, SqlError> {
        let delete = format!("DELETE FROM {} WHERE {condition}", table.name);
        self.writer.execute("delete the old rows", &delete).await?;
        self.copy(table, condition, &table.name).await
    }

    async fn merge(&self, table: &Table, local: &Local, condition: &str) -> Result<u64, SqlError> {
        let (name, columns) = (&table.name, table.columns.join(", "));
        let create =
            format!("CREATE TABLE {INCOMING} AS SELECT {columns} FROM {name} WITH NO DATA");
        self.writer.execute("create a temporary table", &create).await?;
        let row_count = self.copy(table, condition, INCOMING).await?;
        let (same_key, same_row) = (same(local.key.iter()), same(table.columns.iter()));
        // Both tables have the partition column, so the condition needs the name of its row.
        let theirs =
            if condition == "true" { "true".to_owned() } else { format!("old_.{condition}") };
        let pairs = format!("{theirs} AND {same_key}");
        let sift = format!(
            "ANALYZE {INCOMING};
             DELETE FROM {name} old_ WHERE {theirs}
               AND NOT EXISTS (SELECT FROM {INCOMING} new_ WHERE {same_key});
             DELETE FROM {INCOMING} new_ USING {name} old_ WHERE {pairs} AND {same_row}"
        );
        self.writer.execute("find the rows that differ", &sift).await?;
        if local.may_update {
            self.update(table, local, &pairs).await?;
        }
        let rest = format!(
            "DELETE FROM {name} old_ USING {INCOMING} new_ WHERE {pairs} AND NOT {same_row};
             INSERT INTO {name} ({columns}) OVERRIDING SYSTEM VALUE SELECT {columns} FROM {INCOMING} new_
               WHERE NOT EXISTS (SELECT FROM {name} old_ WHERE {pairs});
             DROP TABLE {INCOMING}"
        );
        self.writer.execute("insert the missing rows", &rest).await?;
        Ok(row_count)
    }

    /// Updates the rows that differ: first those that keep all their keys, which makes no key check wait.
    /// Rows that have exchanged unique values cannot be updated, and are left to the caller.
    async fn update(&self, table: &Table, local: &Local, pairs: &str) -> Result<(), SqlError> {
        for kept in [[&local.in_keys, &local.fixed], [&local.key, &local.fixed]] {
            let is_kept = |column: &&String| kept.iter().any(|all| all.contains(column));
            let set = table.columns.iter().filter(|it| !is_kept(it));
            let values: Vec<_> = set.clone().map(|it| format!("{it} = new_.{it}")).collect();
            if values.is_empty() {
                continue;
            }
            let sql = format!(
                "SAVEPOINT change; UPDATE {} old_ SET {} FROM {INCOMING} new_
                   WHERE {pairs} AND {} AND NOT {}; RELEASE change",
                table.name,
                values.join(", "),
                same(table.columns.iter().filter(is_kept)),
                same(set)
            );
            let conflicts = [SqlState::UNIQUE_VIOLATION, SqlState::EXCLUSION_VIOLATION];
            match self.writer.execute("update the rows that differ", &sql).await {
                Err(error) if refusal(&error).is_some_and(|it| conflicts.contains(it.code())) => {
                    self.writer
                        .execute("undo an update", "ROLLBACK TO change; RELEASE change")
                        .await?;
                }
                other => other?,
            }
        }
        Ok(())
    }

    /// Drops the constraint of a violation until [`Self::finish`]. Returns false for a valid one that only
    /// this site has: the schemas differ then, and an operator must say which is right.
    async fn lift(&mut self, violation: &DbError) -> Result<bool, SiteError> {
        let it = violation;
        let names = [it.schema(), it.datatype(), it.table(), it.constraint(), it.column()];
        let names = names.each_ref().map(|name| (name as &(dyn ToSql + Sync), Type::TEXT));
        let sql = VIOLATED.replace("$identity", IDENTITY);
        let found = self.writer.client().query_typed(&sql, &names).await;
        let found =
            found.map_err(|source| SqlError::Statement { what: "find a constraint", source });
        let Some(row) = found?.pop() else { return Ok(false) };
        let (id, constraint): (i64, &str) = (get(&row, "id")?, get(&row, "identity")?);
        let was_valid: bool = get(&row, "is_valid")?;
        let sql = format!("SELECT FROM pg_constraint WHERE {IDENTITY} = {}", literal(constraint));
        // The reader may first have to pass the rest of an interrupted copy.
        self.reader.execute("end a copy", "SELECT").await?;
        if was_valid && self.reader.rows("find a constraint", &sql, soon()).await?.is_empty() {
            return Ok(false);
        }
        let mut tries = 0;
        let sql = format!("SAVEPOINT lift; SELECT regent.lift({id}); RELEASE lift");
        while let Err(error) = self.writer.execute("temporarily drop a constraint", &sql).await {
            tries += 1;
            match refusal(&error).map(DbError::code) {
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
            tokio::time::sleep(LOCK_AGAIN).await;
        }
        tracing::warn!(
            constraint,
            was_valid,
            "rows from the other site violate a constraint; dropping the constraint to load the \
             rows, then adding it again as NOT VALID"
        );
        self.has_lifted = true;
        Ok(true)
    }
}
