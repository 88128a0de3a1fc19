//! Compares the rows of a database's tables and the contents of its large objects.

use postgres_protocol::escape::escape_literal;
use regent_core::verify::DatabaseAspect;
use tokio_postgres::Row;

use super::listing::{KeyColumn, RowListing, RowSplit, row_hash_sql};
use super::reader::{self, ComparisonReader};
use super::scan::ListingScan;
use super::{ComparedCopyKind, Comparison, ComparisonFailure, SOURCE};
use crate::error::SqlError;
use crate::postgres::connection::link::get;

/// Number of table descriptions fetched per query.
const BATCH_SIZE: usize = 500;
/// Maximum number of attempts per table. The table's description is read again after an error,
/// because a migration may have changed it.
const ATTEMPTS: usize = 3;
/// The first PostgreSQL version that can scan a range of pages without reading the whole table.
const TID_RANGE_SCAN_VERSION: i32 = 14;
/// SQL condition for the tables that a standby or upgraded copy must have. Unlogged tables exist on
/// no copy, and Regent's own tables differ on purpose. OID 2613 is `pg_largeobject`.
const STORED_TABLES_SQL: &str =
    "(relkind = 'r' OR relkind = 'm' AND relispopulated) AND relpersistence = 'p'
  AND (nspname !~ '^(pg_catalog|information_schema|regent|regent_upgrade)$' OR c.oid = 2613)";
/// SQL condition for the tables replicated to the other site of an active-active pair. That site
/// may read only the root of a partitioned table.
const REPLICATED_TABLES_SQL: &str =
    "nspname <> 'regent' AND c.oid IN (SELECT prrelid FROM pg_publication_rel
  JOIN pg_publication p ON p.oid = prpubid AND pubname = 'regent_out')";

/// Returns the query that describes a batch of tables. The key is the primary key, or else the
/// replica identity. Virtual columns are skipped because they are not stored. `toast` is the TOAST
/// table, and is set only if clients may have updated rows.
fn describe_tables_sql(condition: &str) -> String {
    format!(
        "SELECT c.oid, format('%I.%I', nspname, relname) AS name, relkind = 'p' AS has_leaves,
           has_table_privilege(c.oid, 'SELECT') IS NOT FALSE AS may_read,
           coalesce(a.names, '{{}}') AS names, coalesce(a.types, '{{}}') AS types,
           coalesce(k.names, '{{}}') AS keys, coalesce(k.spaces, '{{}}') AS spaces,
           CASE WHEN pg_stat_get_tuples_updated(c.oid) > 0 OR NOT current_setting('track_counts')::bool
             THEN nullif(reltoastrelid, 0)::regclass::text END AS toast
         FROM (SELECT c.oid, relname, relkind, nspname, reltoastrelid
               FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
               WHERE {condition} ORDER BY c.oid LIMIT {BATCH_SIZE}) c,
         LATERAL (SELECT array_agg(quote_ident(attname) ORDER BY attname) AS names,
             array_agg(atttypid ORDER BY attname) AS types FROM pg_attribute
           WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND attgenerated <> 'v') a,
         LATERAL (SELECT array_agg(quote_ident(attname) ORDER BY n) AS names,
             array_agg(opcnamespace::regnamespace::text ORDER BY n) AS spaces
           FROM (SELECT indkey, indclass, indnkeyatts FROM pg_index WHERE indrelid = c.oid AND indisvalid
               AND (indisprimary OR indisreplident OR indrelid = 2613) AND NOT indisexclusion
             ORDER BY NOT indisprimary LIMIT 1) i
           CROSS JOIN generate_series(0, indnkeyatts - 1) n
           JOIN pg_attribute ON (attrelid, attnum) = (c.oid, indkey[n])
           JOIN pg_opclass o ON o.oid = indclass[n]) k
         ORDER BY c.oid"
    )
}

/// The ways to divide a table into parts for comparison.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TableSplitMethod {
    Pages,
    Keys,
    /// By the hashes of the keys. This depends on neither the keys' order nor their text, but each
    /// statement reads all rows.
    Hashes,
}

/// A table of the source.
pub(super) struct ComparedTable {
    pub oid: u32,
    pub name: String,
    from: String,
    may_read: bool,
    columns: Vec<(String, u32)>,
    key: Vec<KeyColumn>,
    toast: Option<String>,
}

impl ComparedTable {
    fn from_row(row: &Row) -> Result<Self, SqlError> {
        let texts = |column| get::<Vec<String>>(row, column);
        let name: String = get(row, "name")?;
        let key = texts("keys")?.into_iter().zip(texts("spaces")?);
        let column = |(name, schema): (_, String)| KeyColumn {
            name,
            operator_schema: Some(schema).filter(|it| it != "pg_catalog"),
        };
        Ok(Self {
            oid: get(row, "oid")?,
            from: format!("{}{name} t", if get(row, "has_leaves")? { "" } else { "ONLY " }),
            name,
            may_read: get(row, "may_read")?,
            columns: texts("names")?.into_iter().zip(get::<Vec<u32>>(row, "types")?).collect(),
            key: key.map(column).collect(),
            toast: get(row, "toast")?,
        })
    }

    /// Returns the next batch of tables that meet the SQL condition `which` and whose OID is
    /// greater than `after`.
    pub async fn next_batch(
        reader: &mut ComparisonReader<'_>,
        which: &str,
        after: u32,
    ) -> Result<Vec<Self>, SqlError> {
        reader
            .query(&describe_tables_sql(&format!("{which} AND c.oid > {after}")))
            .await?
            .iter()
            .map(Self::from_row)
            .collect()
    }

    pub fn is_large_objects(&self) -> bool {
        self.name == "pg_catalog.pg_largeobject"
    }

    /// Returns the query for the row count and the checksum of the whole table.
    pub fn checksum_sql(&self) -> String {
        format!(
            "SELECT count(*) AS count, sum({})::text AS sum FROM {}",
            row_hash_sql(&self.columns),
            self.from
        )
    }

    fn listing(&self, by: TableSplitMethod, counts_bytes: bool) -> RowListing {
        let hash = row_hash_sql(&self.columns);
        let is_large = self.is_large_objects();
        let pairs = self.key.iter().take(if is_large { 1 } else { usize::MAX }).map(|it| {
            format!(
                "concat({}, {}) COLLATE \"C\"",
                escape_literal(&format!("{}=", it.name)),
                it.name
            )
        });
        let pairs: Vec<_> = pairs.collect();
        let sizes =
            self.columns.iter().map(|(name, _)| format!("coalesce(pg_column_size({name}), 0)"));
        let sizes = sizes.filter(|_| counts_bytes).chain(["24::int8".to_owned()]);
        RowListing {
            aspect: if is_large { DatabaseAspect::LargeObjects } else { DatabaseAspect::Rows },
            object: self.name.clone(),
            from: self.from.clone(),
            split: match by {
                TableSplitMethod::Pages => split_by_pages(&self.name),
                _ if self.key.is_empty() => RowSplit::Buckets(hash.clone()),
                TableSplitMethod::Keys => RowSplit::Keys(self.key.clone()),
                TableSplitMethod::Hashes => RowSplit::Buckets(self.hash_of_key()),
            },
            updates_change_key: by == TableSplitMethod::Pages || self.key.is_empty(),
            hash,
            version: "t.xmin::text::int8".to_owned(),
            label: match (pairs.is_empty(), by == TableSplitMethod::Pages) {
                (false, _) => format!("concat_ws(', ', {})", pairs.join(", ")),
                (true, true) => "concat('ctid=', ctid)".to_owned(),
                (true, false) => "''::text".to_owned(),
            },
            shown: "NULL::text".to_owned(),
            bytes: if counts_bytes {
                sizes.rev().collect::<Vec<_>>().join(" + ")
            } else {
                "NULL::int".to_owned()
            },
        }
    }

    fn hash_of_key(&self) -> String {
        let is_key = |(name, _): &&(String, u32)| self.key.iter().any(|it| it.name == *name);
        row_hash_sql(&self.columns.iter().filter(is_key).cloned().collect::<Vec<_>>())
    }

    /// Returns a listing of the table's TOAST chunks. They are compared separately, because an
    /// update can move a row to a page that the scan has already passed, while its chunks stay in
    /// place.
    fn toast_listing(&self, rows: &RowListing) -> Option<RowListing> {
        let toast = self.toast.as_ref()?;
        let columns = [("chunk_id", 26), ("chunk_seq", 23), ("chunk_data", 17)];
        Some(RowListing {
            from: format!("{toast} t"),
            split: split_by_pages(toast),
            updates_change_key: false,
            hash: row_hash_sql(&columns.map(|(name, kind)| (name.to_owned(), kind))),
            label: "concat('large value ', chunk_id)".to_owned(),
            bytes: "NULL::int".to_owned(),
            ..rows.clone()
        })
    }
}

fn split_by_pages(table: &str) -> RowSplit {
    RowSplit::Pages { table: format!("{}::regclass", escape_literal(table)), is_whole: false }
}

impl ComparedCopyKind {
    /// Returns the SQL condition on `pg_class c` and `pg_namespace` for the tables whose rows this
    /// kind of copy must have.
    pub(super) fn table_condition(&self) -> &'static str {
        if matches!(self, Self::Site { .. }) { REPLICATED_TABLES_SQL } else { STORED_TABLES_SQL }
    }
}

impl Comparison<'_> {
    /// Compares the rows of every table in the current database.
    pub async fn compare_tables(&mut self) {
        self.compare_tables_where(self.copy_kind.table_condition()).await;
    }

    /// Compares the rows of the tables with these schema-qualified names.
    pub async fn compare_named_tables(&mut self, names: &[String]) {
        let names: Vec<_> = names.iter().map(|name| escape_literal(name)).collect();
        self.compare_tables_where(&format!(
            "c.oid = ANY (ARRAY[{}]::regclass[])",
            names.join(", ")
        ))
        .await;
    }

    async fn compare_tables_where(&mut self, which: &str) {
        let (mut after, mut unreadable) = (0, Vec::new());
        while !self.copies.is_empty() {
            let page =
                match ComparedTable::next_batch(&mut self.readers[SOURCE], which, after).await {
                    Ok(page) => page,
                    Err(error) => {
                        return self.record_failure("", ComparisonFailure::Sql(SOURCE, error));
                    }
                };
            let Some(last) = page.last() else { break };
            after = last.oid;
            for table in page {
                match table.may_read {
                    true => self.compare_table(table, which).await,
                    false => unreadable.push(table),
                }
            }
        }
        // Report all tables that lack the read privilege in a single message.
        if let Some(first) = unreadable.first() {
            let why = match self.readers[SOURCE].query(&first.checksum_sql()).await {
                Ok(_) => {
                    "the privilege to read them was missing when the comparison began; run it \
                    again"
                        .to_owned()
                }
                Err(error) => reader::explain_error(&error, &self.copy_kind),
            };
            self.omit_object("", &format!("the rows of {} tables: {why}", unreadable.len()));
        }
    }

    async fn compare_table(&mut self, mut table: ComparedTable, which: &str) {
        let by_pages =
            self.copy_kind == ComparedCopyKind::Physical && self.version >= TID_RANGE_SCAN_VERSION;
        let mut by = if by_pages { TableSplitMethod::Pages } else { TableSplitMethod::Keys };
        for attempt in 1..=ATTEMPTS {
            let listing = table.listing(by, self.effort.max_mib_s > 0);
            let mut scan = self.scan(&listing, self.copies.clone()).await;
            if let Some(chunks) = table.toast_listing(&listing).filter(|_| by_pages) {
                let more = self.scan(&chunks, scan.matching_copies()).await;
                scan.merge(more);
            }
            if attempt == ATTEMPTS || !is_worth_retrying(&scan, by) {
                let is_read = scan.failures.is_empty() || !scan.copies.is_empty();
                if is_read && listing.aspect == DatabaseAspect::Rows {
                    self.findings.table_count += 1;
                    self.findings.row_count += scan.row_count;
                }
                return self.report_scan(scan);
            }
            if by == TableSplitMethod::Keys && (scan.is_misordered || attempt + 1 == ATTEMPTS) {
                by = TableSplitMethod::Hashes;
            }
            self.catch_up().await;
            let this = format!("{which} AND c.oid = {}", table.oid);
            match ComparedTable::next_batch(&mut self.readers[SOURCE], &this, 0)
                .await
                .map(|mut all| all.pop())
            {
                Ok(Some(now)) => table = now,
                Ok(None) => return,
                Err(error) => {
                    return self.record_failure(&table.name, ComparisonFailure::Sql(SOURCE, error));
                }
            }
        }
    }
}

/// Returns true if another attempt may compare more of the table. For example, the text of a
/// `regclass` key needs a privilege on the schema that it names, but its hash does not.
fn is_worth_retrying(scan: &ListingScan<'_>, by: TableSplitMethod) -> bool {
    let may_pass = |trouble: &ComparisonFailure| match trouble {
        ComparisonFailure::Sql(_, error) if reader::is_denied(error) => {
            by == TableSplitMethod::Keys
        }
        ComparisonFailure::Sql(_, error) => !reader::is_corruption(error),
        ComparisonFailure::Behind(..) => false,
    };
    scan.is_misordered || scan.failures.iter().any(may_pass)
}
