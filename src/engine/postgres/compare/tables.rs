//! The rows of a database's tables, and the contents of its large objects.

use postgres_protocol::escape::escape_literal;
use regent_core::verify::Aspect;
use tokio_postgres::Row;

use super::listing::{Column, Listing, Split, hash_of};
use super::reader::{self, Reader};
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

/// The key is the primary key, or else the replica identity. A virtual column is stored nowhere.
fn describe(condition: &str) -> String {
    format!(
        "SELECT c.oid, format('%I.%I', nspname, relname) AS name, relkind = 'p' AS has_leaves,
           has_table_privilege(c.oid, 'SELECT') IS NOT FALSE AS may_read,
           coalesce(a.names, '{{}}') AS names, coalesce(a.types, '{{}}') AS types,
           coalesce(k.names, '{{}}') AS keys, coalesce(k.spaces, '{{}}') AS spaces,
           coalesce(k.types, '{{}}') AS key_types
         FROM (SELECT c.oid, relname, relkind, nspname FROM pg_class c JOIN pg_namespace n ON n.oid = \
           relnamespace
               WHERE {condition} ORDER BY c.oid LIMIT {PAGE}) c,
         LATERAL (SELECT array_agg(quote_ident(attname) ORDER BY attname) AS names,
             array_agg(atttypid ORDER BY attname) AS types FROM pg_attribute
           WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND attgenerated <> 'v') a,
         LATERAL (SELECT array_agg(quote_ident(attname) ORDER BY n) AS names,
             array_agg(opcnamespace::regnamespace::text ORDER BY n) AS spaces,
             array_agg(format_type(opcintype, NULL) ORDER BY n) AS types
           FROM (SELECT indkey, indclass, indnkeyatts FROM pg_index WHERE indrelid = c.oid AND indisvalid
               AND (indisprimary OR indisreplident OR indrelid = 2613) AND NOT indisexclusion
             ORDER BY NOT indisprimary LIMIT 1) i
           CROSS JOIN generate_series(0, indnkeyatts - 1) n
           JOIN pg_attribute ON (attrelid, attnum) = (c.oid, indkey[n])
           JOIN pg_opclass o ON o.oid = indclass[n]) k
         ORDER BY c.oid"
    )
}

/// A table of the source.
pub(super) struct Table {
    pub oid: u32,
    pub name: String,
    from: String,
    may_read: bool,
    columns: Vec<(String, u32)>,
    key: Vec<Column>,
}

impl Table {
    fn of(row: &Row) -> Result<Self, SqlError> {
        let texts = |column| get::<Vec<String>>(row, column);
        let name: String = get(row, "name")?;
        let key =
            texts("keys")?.into_iter().zip(texts("spaces")?.into_iter().zip(texts("key_types")?));
        let column = |(name, foreign): (_, (String, _))| Column {
            name,
            foreign: Some(foreign).filter(|(schema, _)| schema != "pg_catalog"),
        };
        Ok(Self {
            oid: get(row, "oid")?,
            from: format!("{}{name} t", if get(row, "has_leaves")? { "" } else { "ONLY " }),
            name,
            may_read: get(row, "may_read")?,
            columns: texts("names")?.into_iter().zip(get::<Vec<u32>>(row, "types")?).collect(),
            key: key.map(column).collect(),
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

    fn listing(&self, by_pages: bool, counts_bytes: bool) -> Listing {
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
            split: match (by_pages, self.key.is_empty()) {
                (true, _) => {
                    Split::Pages { table: format!("{}::regclass", escape_literal(&self.name)) }
                }
                (false, false) => Split::Keys(self.key.clone()),
                (false, true) => Split::Buckets(hash.clone()),
            },
            hash,
            version: "t.xmin::text::int8".to_owned(),
            label: match (pairs.is_empty(), by_pages) {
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
        if let Some(first) = unreadable.first()
            && let Err(error) = self.readers[SOURCE].ask(&first.sums()).await
        {
            let (count, why) = (unreadable.len(), reader::explained(&error, &self.likeness));
            for at in self.copies.clone() {
                self.omit(at, self.named(""), format!("the rows of {count} tables: {why}"));
            }
        }
    }

    async fn table(&mut self, mut table: Table, which: &str) {
        let by_pages = self.likeness == Likeness::Physical && self.version >= PAGES_SINCE;
        for attempt in 1..=ATTEMPTS {
            let listing = table.listing(by_pages, self.effort.max_mib_s > 0);
            let scan = self.scan(&listing, self.copies.clone()).await;
            let may_pass = |trouble: &Trouble| match trouble {
                Trouble::Sql(_, error) => !reader::is_denied(error) && !reader::is_damage(error),
                Trouble::Behind(..) => false,
            };
            if attempt == ATTEMPTS || !scan.troubles.iter().any(may_pass) {
                let is_read = scan.troubles.is_empty() || !scan.copies.is_empty();
                if is_read && listing.aspect == Aspect::Rows {
                    self.findings.table_count += 1;
                    self.findings.row_count += scan.row_count;
                }
                return self.report(scan);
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
