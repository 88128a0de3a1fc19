//! Part of `--deep`: checks that a scan of each index finds as many rows as its table has, under
//! one snapshot.
//!
//! `amcheck` proves that a B-tree contains every row. It does not detect extra index entries, a
//! corrupt visibility map that makes an index-only scan return deleted rows, or corruption in other
//! index types. A query detects all three.
//!
//! No statement may evaluate an index expression or predicate. Their functions belong to the
//! table's owner, and would run with the privileges of the comparing role.

use tokio_postgres::Row;

use super::Comparison;
use super::amcheck::APPLICATION_SCHEMAS_SQL;
use super::listing::KeyColumn;
use super::reader::ComparisonReader;
use crate::error::SqlError;
use crate::postgres::connection::link::get;

const BATCH_SIZE: usize = 500;
/// Number of times that a mismatch must occur to count as corruption. On a standby, the replay of a
/// vacuum can overtake an index-only scan and cause a false mismatch.
const ATTEMPTS: usize = 3;

/// Returns the query for the next batch of indexes that can list all their rows, with the
/// `ORDER BY` that each B-tree serves. Hash indexes with `indcheckxmin` are skipped: the planner
/// may refuse them, and each lookup would then read the whole table.
fn list_indexes_sql(after: u32) -> String {
    format!(
        "SELECT c.oid, format('%I.%I', nspname, c.relname) AS name, amname::text AS kind,
           indrelid::regclass::text AS table, k.*, 8192::int8 * (c.relpages + t.relpages) AS bytes
         FROM pg_index JOIN pg_class c ON c.oid = indexrelid JOIN pg_class t ON t.oid = indrelid
         JOIN pg_namespace s ON s.oid = c.relnamespace JOIN pg_am m ON m.oid = c.relam,
         LATERAL (SELECT min(quote_ident(attname)) FILTER (WHERE n = 0) AS first,
             min(opcnamespace::regnamespace::text) AS space,
             bool_and(opcdefault AND indcollation[n] = attcollation) AS is_usual,
             string_agg(concat_ws(' ', 't.' || quote_ident(attname),
               'COLLATE ' || nullif(indcollation[n], attcollation)::regcollation,
               CASE WHEN opcdefault THEN CASE indoption[n] & 1 WHEN 1 THEN 'DESC' END ELSE
                 (SELECT format('USING OPERATOR(%s.%s)', oprnamespace::regnamespace, oprname)
                  FROM pg_amop JOIN pg_operator p ON p.oid = amopopr
                  WHERE (amopfamily, amoplefttype, amoprighttype) = (opcfamily, opcintype, opcintype)
                    AND amopstrategy = 1 + 4 * (indoption[n] & 1)) END,
               CASE indoption[n] & 2 WHEN 2 THEN 'NULLS FIRST' ELSE 'NULLS LAST' END), ', '
                 ORDER BY n) AS order
           FROM generate_series(0, indnkeyatts - 1) n JOIN pg_opclass o ON o.oid = indclass[n]
           JOIN pg_attribute ON (attrelid, attnum) = (indrelid, indkey[n])) k
         WHERE c.relkind = 'i' AND c.relpersistence = 'p' AND t.relispopulated AND indisvalid \
           AND {APPLICATION_SCHEMAS_SQL}
           AND indexprs IS NULL AND indpred IS NULL AND c.oid > {after}
           AND (amname IN ('btree', 'gist', 'spgist') OR amname = 'hash' AND is_usual AND NOT indcheckxmin)
         ORDER BY c.oid LIMIT {BATCH_SIZE}"
    )
}

/// Returns the query that counts rows through the index (`indexed`) and in the table (`stored`).
/// Counting `ctid` forces a table read, because no index contains it.
fn row_counts_sql(index: &Row) -> Result<String, SqlError> {
    let (table, first): (&str, &str) = (get(index, "table")?, get(index, "first")?);
    let (from, has_value) =
        (format!("FROM ONLY {table} t"), format!("num_nonnulls(t.{first}) = 1"));
    let (indexed, condition) = match get(index, "kind")? {
        "btree" => {
            let order: &str = get(index, "order")?;
            (format!("count(*) FROM (SELECT {from} ORDER BY {order}) sorted"), "true")
        }
        "hash" => {
            let column =
                KeyColumn { name: format!("t.{first}"), operator_schema: get(index, "space")? };
            let sql = format!(
                "coalesce(sum((SELECT count(*) {from} WHERE {})), 0)::int8
                 FROM (SELECT DISTINCT CASE WHEN true THEN t.{first} END {from}) every (value)",
                column.compare_to_expression("=", "every.value")
            );
            (sql, &*has_value)
        }
        _ => (format!("count(*) {from} WHERE t.{first} IS DISTINCT FROM NULL"), &*has_value),
    };
    Ok(format!(
        "SELECT (SELECT {indexed}) AS indexed,
           (SELECT count(t.ctid) FILTER (WHERE {condition}) {from}) AS stored"
    ))
}

/// Runs the count query, and returns a description of the mismatch if every attempt shows one.
async fn find_count_mismatch(
    reader: &mut ComparisonReader<'_>,
    sql: &str,
) -> Result<Option<String>, SqlError> {
    let mut found = None;
    for _ in 0..ATTEMPTS {
        let row = reader.query_one(sql).await?;
        let (indexed, stored): (i64, i64) = (get(&row, "indexed")?, get(&row, "stored")?);
        if indexed == stored {
            return Ok(None);
        }
        found = Some(format!(
            "an index scan finds {indexed} rows, but the table has {stored}: the index or the \
             table's visibility map is damaged"
        ));
    }
    Ok(found)
}

impl Comparison<'_> {
    /// Scans the indexes of the current database on one server.
    pub(super) async fn scan_indexes(&mut self, at: usize) -> Result<(), SqlError> {
        let (mut reader, mut after) = (self.readers[at].with_index_scans(), 0);
        loop {
            let page = self.readers[at].query(&list_indexes_sql(after)).await?;
            for index in &page {
                let name: &str = get(index, "name")?;
                after = get(index, "oid")?;
                // Skip an index that `amcheck` has already reported.
                let object = self.qualified_name(name);
                if self
                    .differences
                    .iter()
                    .any(|(it, _)| it.at == self.names[at] && it.object == object)
                {
                    continue;
                }
                (self.progress)(format!("scanning {object} on {}", self.names[at]));
                let found = find_count_mismatch(&mut reader, &row_counts_sql(index)?).await;
                self.record_check_result(at, (after, name), found).await?;
                self.apply_rate_limit(get(index, "bytes")?).await;
            }
            if page.len() < BATCH_SIZE {
                return Ok(());
            }
        }
    }
}
