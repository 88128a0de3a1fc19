//! The hashes of a server's data at one time, for a comparison with a later state of that data.
//!
//! `pg_upgrade` uses up the old cluster, so old and new cannot be read side by side. A record keeps 16 bytes
//! for each object. So it names an object that is new or has changed, and only counts those that are gone.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};

use regent_core::verify::Aspect;

use super::sequences::Sequence;
use super::tables::Table;
use super::{Comparison, SOURCE};
use crate::error::SqlError;
use crate::postgres::connection::link::get;

/// A report names so many objects of a record.
const NAMED: usize = 10;

/// How much a record has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::postgres) enum Extent {
    Catalogs,
    /// Also the values of sequences.
    Sequences,
    /// Also the rows of each table.
    Rows,
}

/// The hash of each object's value, by the hash of its name.
pub(in crate::postgres) struct Record {
    extent: Extent,
    objects: HashMap<u64, u64>,
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// A later version may have a name as a keyword, and then quotes it.
fn key(aspect: Aspect, name: &str) -> u64 {
    hash((aspect.as_str(), name.replace('"', "")))
}

type Take<'t> = &'t mut (dyn FnMut(Aspect, String, u64) + Send);

impl Comparison<'_> {
    /// Passes each object of the source on, with the hash of its value.
    async fn read_all(&mut self, extent: Extent, take: Take<'_>) -> Result<(), SqlError> {
        for database in self.databases().await? {
            if !self.enter(&database).await {
                self.readers[SOURCE].ask("SELECT").await?;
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
                self.readers[SOURCE].each(&listing.rows("true"), entry).await?;
            }
            let mut after = (extent >= Extent::Sequences).then_some(0);
            while let Some(oid) = after {
                let page = Sequence::page(&mut self.readers[SOURCE], oid).await?;
                after = page.last().map(|it| it.oid);
                if after.is_some() {
                    let values = Sequence::next_values(&mut self.readers[SOURCE], &page).await?;
                    for (it, next) in page.iter().zip(values) {
                        take(
                            Aspect::Sequences,
                            format!("{database}: the value of {}", it.name),
                            hash(next),
                        );
                    }
                }
            }
            let mut after = (extent == Extent::Rows).then_some(0);
            while let Some(oid) = after {
                let page =
                    Table::page(&mut self.readers[SOURCE], self.likeness.tables(), oid).await?;
                after = page.last().map(|it| it.oid);
                for table in page {
                    (self.progress)(format!("reading the rows: {}", self.named(&table.name)));
                    let row = self.readers[SOURCE].one(&table.sums()).await?;
                    let (count, sum) =
                        (get::<i64>(&row, "count")?, get::<Option<String>>(&row, "sum")?);
                    if !table.is_large_objects() {
                        self.findings.table_count += 1;
                        self.findings.row_count += count.unsigned_abs();
                    }
                    take(Aspect::Rows, self.named(&table.name), hash((count, sum)));
                }
            }
        }
        Ok(())
    }

    /// Records the source.
    pub async fn record(&mut self, extent: Extent) -> Result<Record, SqlError> {
        let mut objects = HashMap::new();
        self.read_all(extent, &mut |aspect, name, value| {
            _ = objects.insert(key(aspect, &name), value)
        })
        .await?;
        Ok(Record { extent, objects })
    }

    /// The ways in which the source is not as in the record, one sentence each.
    pub async fn changes_since(&mut self, record: &Record) -> Result<Vec<String>, SqlError> {
        let (mut changes, mut found) = (Vec::new(), 0);
        let mut take = |aspect: Aspect, name: String, value| {
            let known = record.objects.get(&key(aspect, &name));
            found += usize::from(known.is_some());
            if known != Some(&value) && changes.len() < NAMED {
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
