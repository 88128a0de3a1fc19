//! The rows of a database's tables, and the contents of its large objects.

use postgres_protocol::escape::escape_literal;
use regent_core::verify::Aspect;
use tokio_postgres::Row;

use super::listing::{Column, Listing, Split, hash_of};
use super::reader::{self, Reader};
use super::scan::Scan;
use super::{Comparison, Likeness, SOURCE, Trouble};
use crate::error::SqlError;
use crate::postgres::connection::link::get;

/// So many tables are described at a time.
const PAGE: usize = 500;
/// A table is described again after an error, because a migration may have changed it meanwhile.
const ATTEMPTS: usize = 3;
/// The first version that scans a range of pages without reading the whole table.
const PAGES_SINCE: i32 = 14;
/// Unlogged tables are on no copy, and Regent's own differ on purpose. 2613 is `pg_largeobject`.
const STORED: &str = "(relkind = 'r' OR relkind = 'm' AND relispopulated) AND relpersistence = 'p'
  AND (nspname !~ '^(pg_catalog|information_schema|regent|regent_upgrade)$' OR c.oid = 2613)";
/// The other site may read only the root of a partitioned table.
const REPLICATED: &str = "nspname <> 'regent' AND c.oid IN (SELECT prrelid FROM pg_publication_rel
  JOIN pg_publication p ON p.oid = prpubid AND pubname = 'regent_out')";

/// The key is the primary key, or else the replica identity. A virtual column is stored nowhere. `toast`
/// names the table of the large values, if clients update rows.
fn describe(condition: &str) -> String {
    format!(
        "SELECT c.oid, format('%I.%I', nspname, relname) AS name, relkind = 'p' AS has_leaves,
           has_table_privilege(c.oid, 'SELECT') IS NOT FALSE AS may_read,
           coalesce(a.names, '{{}}') AS names, coalesce(a.types, '{{}}') AS types,
           coalesce(k.names, '{{}}') AS keys, coalesce(k.spaces, '{{}}') AS spaces,
           CASE WHEN pg_stat_get_tuples_updated(c.oid) > 0 OR NOT current_setting('track_counts')::bool
             THEN nullif(reltoastrelid, 0)::regclass::text END AS toast
         FROM (SELECT c.oid, relname, relkind, nspname, reltoastrelid
               FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
               WHERE {condition} ORDER BY c.oid LIMIT {PAGE}) c,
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

/// The ways to divide a table.
#[derive(Clone, Copy, PartialEq, Eq)]
enum By {
    Pages,
    Keys,
    /// By the hashes of its keys. That needs neither their order nor their texts, but each statement reads
    /// all rows.
    Hashes,
}

/// A table of the source.
pub(super) struct Table {
    pub oid: u32,
    pub name: String,
    from: String,
    may_read: bool,
    columns: Vec<(String, u32)>,
    key: Vec<Column>,
    toast: Option<String>,
}

impl Table {
    fn of(row: &Row) -> Result<Self, SqlError> {
        let texts = |column| get::<Vec<String>>(row, column);
        let name: String = get(row, "name")?;
        let key = texts("keys")?.into_iter().zip(texts("spaces")?);
        let column = |(name, schema): (_, String)| Column {
            name,
            foreign: Some(schema).filter(|it| it != "pg_catalog"),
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

    /// The next tables after the one with the number `after`.
    pub async fn page(
        reader: &mut Reader<'_>,
        which: &str,
        after: u32,
    ) -> Result<Vec<Self>, SqlError> {
        reader
            .ask(&describe(&format!("{which} AND c.oid > {after}")))
            .await?
            .iter()
            .map(Self::of)
            .collect()
    }

    pub fn is_large_objects(&self) -> bool {
        self.name == "pg_catalog.pg_largeobject"
    }

    /// The statement for the count and the sum of all its rows.
    pub fn sums(&self) -> String {
        format!(
            "SELECT count(*) AS count, sum({})::text AS sum FROM {}",
            hash_of(&self.columns),
            self.from
        )
    }

    fn listing(&self, by: By, counts_bytes: bool) -> Listing {
        let hash = hash_of(&self.columns);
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
        Listing {
            aspect: if is_large { Aspect::LargeObjects } else { Aspect::Rows },
            object: self.name.clone(),
            from: self.from.clone(),
            split: match by {
                By::Pages => pages_of(&self.name),
                _ if self.key.is_empty() => Split::Buckets(hash.clone()),
                By::Keys => Split::Keys(self.key.clone()),
                By::Hashes => Split::Buckets(self.hash_of_key()),
            },
            do_rows_move: by == By::Pages || self.key.is_empty(),
            hash,
            version: "t.xmin::text::int8".to_owned(),
            label: match (pairs.is_empty(), by == By::Pages) {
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
        hash_of(&self.columns.iter().filter(is_key).cloned().collect::<Vec<_>>())
    }

    /// The chunks of its large values. An update can take a row with such a value to a page that the scan has
    /// passed. The chunks stay where they are.
    fn chunks(&self, rows: &Listing) -> Option<Listing> {
        let toast = self.toast.as_ref()?;
        let columns = [("chunk_id", 26), ("chunk_seq", 23), ("chunk_data", 17)];
        Some(Listing {
            from: format!("{toast} t"),
            split: pages_of(toast),
            do_rows_move: false,
            hash: hash_of(&columns.map(|(name, kind)| (name.to_owned(), kind))),
            label: "concat('large value ', chunk_id)".to_owned(),
            bytes: "NULL::int".to_owned(),
            ..rows.clone()
        })
    }
}

fn pages_of(table: &str) -> Split {
    Split::Pages { table: format!("{}::regclass", escape_literal(table)), is_whole: false }
}

impl Likeness {
    /// The condition on `pg_class c` and `pg_namespace` for the tables whose rows a copy must have.
    pub(super) fn tables(&self) -> &'static str {
        if matches!(self, Self::Site { .. }) { REPLICATED } else { STORED }
    }
}

impl Comparison<'_> {
    /// Compares the rows of each table of the present database.
    pub async fn tables(&mut self) {
        self.tables_where(self.likeness.tables()).await;
    }

    /// Compares the rows of these tables, which are named with their schemas.
    pub async fn tables_named(&mut self, names: &[String]) {
        let names: Vec<_> = names.iter().map(|name| escape_literal(name)).collect();
        self.tables_where(&format!("c.oid = ANY (ARRAY[{}]::regclass[])", names.join(", "))).await;
    }

    async fn tables_where(&mut self, which: &str) {
        let (mut after, mut unreadable) = (0, Vec::new());
        while !self.copies.is_empty() {
            let page = match Table::page(&mut self.readers[SOURCE], which, after).await {
                Ok(page) => page,
                Err(error) => return self.fail("", Trouble::Sql(SOURCE, error)),
            };
            let Some(last) = page.last() else { break };
            after = last.oid;
            for table in page {
                match table.may_read {
                    true => self.table(table, which).await,
                    false => unreadable.push(table),
                }
            }
        }
        // Without the right, one line stands for all tables.
        if let Some(first) = unreadable.first() {
            let why = match self.readers[SOURCE].ask(&first.sums()).await {
                Ok(_) => {
                    "the privilege to read them was missing when the comparison began; run it \
                    again"
                        .to_owned()
                }
                Err(error) => reader::explained(&error, &self.likeness),
            };
            self.leave_out("", &format!("the rows of {} tables: {why}", unreadable.len()));
        }
    }

    async fn table(&mut self, mut table: Table, which: &str) {
        let by_pages = self.likeness == Likeness::Physical && self.version >= PAGES_SINCE;
        let mut by = if by_pages { By::Pages } else { By::Keys };
        for attempt in 1..=ATTEMPTS {
            let listing = table.listing(by, self.effort.max_mib_s > 0);
            let mut scan = self.scan(&listing, self.copies.clone()).await;
            if let Some(chunks) = table.chunks(&listing).filter(|_| by_pages) {
                let more = self.scan(&chunks, scan.alike()).await;
                scan.absorb(more);
            }
            if attempt == ATTEMPTS || !may_do_better(&scan, by) {
                let is_read = scan.troubles.is_empty() || !scan.copies.is_empty();
                if is_read && listing.aspect == Aspect::Rows {
                    self.findings.table_count += 1;
                    self.findings.row_count += scan.row_count;
                }
                return self.report(scan);
            }
            if by == By::Keys && (scan.is_misordered || attempt + 1 == ATTEMPTS) {
                by = By::Hashes;
            }
            self.catch_up().await;
            let this = format!("{which} AND c.oid = {}", table.oid);
            match Table::page(&mut self.readers[SOURCE], &this, 0).await.map(|mut all| all.pop()) {
                Ok(Some(now)) => table = now,
                Ok(None) => return,
                Err(error) => return self.fail(&table.name, Trouble::Sql(SOURCE, error)),
            }
        }
    }
}

/// Whether another attempt may compare more. The text of a `regclass` key needs a right on the schema that it
/// names, and its hash does not.
fn may_do_better(scan: &Scan<'_>, by: By) -> bool {
    let may_pass = |trouble: &Trouble| match trouble {
        Trouble::Sql(_, error) if reader::is_denied(error) => by == By::Keys,
        Trouble::Sql(_, error) => !reader::is_damage(error),
        Trouble::Behind(..) => false,
    };
    scan.is_misordered || scan.troubles.iter().any(may_pass)
}
