//! Records hashes of a server's data, so that a later state of the same data can be compared with
//! them.
//!
//! `pg_upgrade` makes the old cluster unusable, so the old and the new one cannot be read side by
//! side. A record keeps only 16 bytes per object. It can therefore name objects that are new or
//! changed, but can only count those that are gone.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};

use regent_core::verify::DatabaseAspect;

use super::sequences::ComparedSequence;
use super::tables::ComparedTable;
use super::{Comparison, SOURCE};
use crate::error::SqlError;
use crate::postgres::connection::link::get;

/// Maximum number of changed objects that a report lists.
const MAX_LISTED_CHANGES: usize = 10;

/// Determines how much of the data a record covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::postgres) enum DataHashExtent {
    Catalogs,
    /// The catalogs and the values of sequences.
    Sequences,
    /// The catalogs, the values of sequences, and the rows of every table.
    Rows,
}

/// A snapshot of a server's data: the hash of each object's value, keyed by the hash of its name.
pub(in crate::postgres) struct RecordedDataHashes {
    extent: DataHashExtent,
    objects: HashMap<u64, u64>,
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Hashes an object's name without quotes, because a later version may treat the name as a keyword
/// and quote it.
fn object_key(aspect: DatabaseAspect, name: &str) -> u64 {
    hash((aspect.as_str(), name.replace('"', "")))
}

type ObjectVisitor<'t> = &'t mut (dyn FnMut(DatabaseAspect, String, u64) + Send);

impl Comparison<'_> {
    /// Calls `take` for each object of the source, with the hash of its value.
    async fn read_all(
        &mut self,
        extent: DataHashExtent,
        take: ObjectVisitor<'_>,
    ) -> Result<(), SqlError> {
        for database in self.databases().await? {
            if !self.enter_database(&database).await {
                self.readers[SOURCE].query("SELECT").await?;
            }
            for listing in self.catalog_listings().await {
                let entry = |row: tokio_postgres::Row| {
                    let label = get::<&str>(&row, "label").unwrap_or_default();
                    take(
                        listing.aspect,
                        format!("{database}: {label}"),
                        hash(get::<i64>(&row, "hash").ok()),
                    );
                };
                self.readers[SOURCE].for_each_row(&listing.rows_sql("true"), entry).await?;
            }
            let mut after = (extent >= DataHashExtent::Sequences).then_some(0);
            while let Some(oid) = after {
                let page = ComparedSequence::next_batch(&mut self.readers[SOURCE], oid).await?;
                after = page.last().map(|it| it.oid);
                if after.is_some() {
                    let values =
                        ComparedSequence::next_values(&mut self.readers[SOURCE], &page).await?;
                    for (it, next) in page.iter().zip(values) {
                        take(
                            DatabaseAspect::Sequences,
                            format!("{database}: the value of {}", it.name),
                            hash(next),
                        );
                    }
                }
            }
            let mut after = (extent == DataHashExtent::Rows).then_some(0);
            while let Some(oid) = after {
                let page = ComparedTable::next_batch(
                    &mut self.readers[SOURCE],
                    self.copy_kind.table_condition(),
                    oid,
                )
                .await?;
                after = page.last().map(|it| it.oid);
                for table in page {
                    (self.progress)(format!(
                        "reading the rows: {}",
                        self.qualified_name(&table.name)
                    ));
                    let row = self.readers[SOURCE].query_one(&table.checksum_sql()).await?;
                    let (count, sum) =
                        (get::<i64>(&row, "count")?, get::<Option<String>>(&row, "sum")?);
                    if !table.is_large_objects() {
                        self.findings.table_count += 1;
                        self.findings.row_count += count.unsigned_abs();
                    }
                    take(
                        DatabaseAspect::Rows,
                        self.qualified_name(&table.name),
                        hash((count, sum)),
                    );
                }
            }
        }
        Ok(())
    }

    /// Records the hashes of the source's objects.
    pub async fn record_hashes(
        &mut self,
        extent: DataHashExtent,
    ) -> Result<RecordedDataHashes, SqlError> {
        let mut objects = HashMap::new();
        self.read_all(extent, &mut |aspect, name, value| {
            _ = objects.insert(object_key(aspect, &name), value)
        })
        .await?;
        Ok(RecordedDataHashes { extent, objects })
    }

    /// Returns one message for each way in which the source differs from the record.
    pub async fn changes_since_recorded_hashes(
        &mut self,
        record: &RecordedDataHashes,
    ) -> Result<Vec<String>, SqlError> {
        let (mut changes, mut found) = (Vec::new(), 0);
        let mut take = |aspect: DatabaseAspect, name: String, value| {
            let known = record.objects.get(&object_key(aspect, &name));
            found += usize::from(known.is_some());
            if known != Some(&value) && changes.len() < MAX_LISTED_CHANGES {
                let how = if known.is_some() { "has changed" } else { "is new" };
                changes.push(format!("{name} {how} ({})", aspect.as_str()));
            }
        };
        self.read_all(record.extent, &mut take).await?;
        let gone = record.objects.len().saturating_sub(found);
        changes.extend((gone > 0).then(|| format!("{gone} objects or privileges no longer exist")));
        Ok(changes)
    }
}
