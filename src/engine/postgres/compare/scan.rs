//! Finds rows that seem to differ, by comparing checksums of parts and listing the rows of each
//! part whose checksums differ.
//!
//! The servers respond at slightly different times, so a row that a client has just written also
//! seems to differ. [`super::recheck`] rechecks these suspects to tell the two cases apart.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use tokio_postgres::Row;

use super::listing::{self, BUCKETS, KeyColumn, RowKey, RowListing, RowSplit};
use super::recheck::{RecheckOutcome, RowStates, parse_row_states};
use super::{Comparison, ComparisonFailure, SOURCE};
use crate::postgres::connection::link::get;

/// A part with more rows than this is subdivided before it is listed, which bounds the agent's
/// memory.
const MAX_LISTED_ROWS: i64 = 4_096;
/// Number of rows listed at once when splitting by buckets. It is higher because each such
/// statement reads all rows.
const LISTED_BUCKET_ROWS: i64 = 65_536;
/// The initial and the maximum size of a part, in pages.
const PART_PAGES_RANGE: (i64, i64) = (128, 4_096);
/// The initial and the maximum size of a part, in rows.
const PART_ROWS_RANGE: (i64, i64) = (MAX_LISTED_ROWS, 262_144);
/// The part size grows while a statement takes less than this. A schema migration may have to wait
/// that long for the table's lock.
const TARGET_STATEMENT_TIME: Duration = Duration::from_millis(50);
/// Number of suspect rows at which the scan pauses to recheck them.
const MAX_PENDING_SUSPECTS: usize = 2_000;
/// Number of differences after which the scan of a table stops for that copy.
pub(super) const MAX_TABLE_DIFFERENCES: usize = 1_000;

/// The state of one scan over a table or a group of catalog entries.
pub(super) struct ListingScan<'s> {
    pub listing: &'s RowListing,
    /// Indexes of the copies that are still being compared.
    pub copies: Vec<usize>,
    pub suspects: BTreeMap<usize, BTreeSet<RowKey>>,
    pub outcomes: BTreeMap<usize, RecheckOutcome>,
    pub failures: Vec<ComparisonFailure>,
    pub row_count: u64,
    /// True if the scan ended early because a copy sorts the keys in a different order.
    pub is_misordered: bool,
}

/// The row count and the checksum of a part.
type PartChecksum = (i64, String);

fn parse_checksum(at: usize, row: &Row) -> Result<PartChecksum, ComparisonFailure> {
    let both = get(row, "count").and_then(|count| Ok((count, get(row, "sum")?)));
    both.map_err(|error| ComparisonFailure::Sql(at, error))
}

/// Returns the size of the next part, adjusted to how long the last one took.
fn next_part_size(size: i64, took: Duration, most: i64) -> i64 {
    match took {
        _ if took < TARGET_STATEMENT_TIME => (size * 2).min(most),
        _ if took > TARGET_STATEMENT_TIME * 8 => (size / 2).max(1),
        _ => size,
    }
}

impl<'s> ListingScan<'s> {
    pub fn new(listing: &'s RowListing, copies: Vec<usize>) -> Self {
        let (suspects, outcomes, failures) = Default::default();
        Self { listing, copies, suspects, outcomes, failures, row_count: 0, is_misordered: false }
    }

    /// Returns the copies that are still being compared and have shown no difference.
    pub fn matching_copies(&self) -> Vec<usize> {
        let differs = |at| self.outcomes.get(at).is_some_and(|it| !it.differing.is_empty());
        self.copies.iter().filter(|at| !differs(at)).copied().collect()
    }

    /// Merges in the results of a scan of another part of the same table.
    pub fn merge(&mut self, other: ListingScan<'_>) {
        for (at, outcome) in other.outcomes {
            self.outcomes.entry(at).or_default().add(outcome);
        }
        other.failures.into_iter().for_each(|trouble| self.exclude_failed_copy(trouble));
    }

    /// Records a failure and removes that copy from the scan. A failure on the source ends the
    /// scan.
    pub fn exclude_failed_copy(&mut self, trouble: ComparisonFailure) {
        let (ComparisonFailure::Sql(at, _) | ComparisonFailure::Behind(at, _)) = trouble;
        self.copies.retain(|copy| *copy != at && at != SOURCE);
        self.failures.push(trouble);
    }
}

impl Comparison<'_> {
    /// Compares the rows of a listing between the source and these copies.
    pub(super) async fn scan<'s>(
        &mut self,
        listing: &'s RowListing,
        copies: Vec<usize>,
    ) -> ListingScan<'s> {
        let mut scan = ListingScan::new(listing, copies);
        let done = match &listing.split {
            RowSplit::Pages { table, .. } => self.scan_by_pages(&mut scan, table).await,
            RowSplit::Keys(columns) => self.scan_by_keys(&mut scan, columns).await,
            RowSplit::Buckets(key) => self.scan_by_buckets(&mut scan, key).await,
        };
        match done {
            Ok(()) => self.recheck_suspects(&mut scan).await,
            Err(trouble) => scan.exclude_failed_copy(trouble),
        }
        scan
    }

    /// Runs a query concurrently on the source and on these copies.
    async fn query_all(
        &mut self,
        scan: &mut ListingScan<'_>,
        copies: &[usize],
        sql: &str,
    ) -> Result<(Vec<Row>, Vec<(usize, Vec<Row>)>), ComparisonFailure> {
        let mut asked = Vec::new();
        for (at, reader) in self.readers.iter_mut().enumerate() {
            if at == SOURCE || copies.contains(&at) {
                asked.push(async move { (at, reader.query(sql).await) });
            }
        }
        let (mut source, mut others) = (Vec::new(), Vec::new());
        for (at, answer) in join_all(asked).await {
            match answer {
                Ok(rows) if at == SOURCE => source = rows,
                Ok(rows) => others.push((at, rows)),
                Err(error) if at == SOURCE => return Err(ComparisonFailure::Sql(at, error)),
                Err(error) => scan.exclude_failed_copy(ComparisonFailure::Sql(at, error)),
            }
        }
        Ok((source, others))
    }

    /// Runs the checksum query for one part. Returns each server's result row, the source's first,
    /// and the copies whose checksums differ.
    async fn compare_part(
        &mut self,
        scan: &mut ListingScan<'_>,
        sql: &str,
    ) -> Result<(Vec<Row>, Vec<usize>), ComparisonFailure> {
        let (mut rows, others) = self.query_all(scan, &scan.copies.clone(), sql).await?;
        let (own, mut differing) = (parse_checksum(SOURCE, &rows[0])?, Vec::new());
        for (at, theirs) in others {
            differing.extend((parse_checksum(at, &theirs[0])? != own).then_some(at));
            rows.extend(theirs);
        }
        Ok((rows, differing))
    }

    /// Lists a part's rows, and records those that differ as suspects. Returns the largest number
    /// of rows that a copy returned.
    async fn collect_suspects(
        &mut self,
        scan: &mut ListingScan<'_>,
        copies: &[usize],
        sql: &str,
    ) -> Result<usize, ComparisonFailure> {
        if copies.is_empty() {
            return Ok(0);
        }
        let (own, others) = self.query_all(scan, copies, sql).await?;
        let (own, mut longest) = (parse_row_states(SOURCE, &own)?, 0);
        for (at, rows) in others {
            let theirs = parse_row_states(at, &rows)?;
            let hash = |all: &RowStates, key: &RowKey| all.get(key).map(|it| it.hash);
            let keys = own.keys().chain(theirs.keys());
            let odd = keys.filter(|key| hash(&own, key) != hash(&theirs, key));
            scan.suspects.entry(at).or_default().extend(odd.cloned());
            longest = longest.max(rows.len());
        }
        if scan.suspects.values().any(|keys| keys.len() >= MAX_PENDING_SUSPECTS) {
            self.recheck_suspects(scan).await;
        }
        Ok(longest)
    }

    async fn record_progress(&mut self, scan: &mut ListingScan<'_>, rows: i64, bytes: i64) {
        scan.row_count += rows.unsigned_abs();
        if !scan.listing.object.is_empty() {
            let (count, table) = (self.findings.row_count + scan.row_count, &scan.listing.object);
            let done = self.findings.table_count;
            (self.progress)(format!(
                "comparing {}: {done} tables and {count} rows so far",
                self.qualified_name(table)
            ));
        }
        self.apply_rate_limit(bytes).await;
    }

    async fn scan_by_pages(
        &mut self,
        scan: &mut ListingScan<'_>,
        table: &str,
    ) -> Result<(), ComparisonFailure> {
        let (listing, mut first, mut size, mut end) = (scan.listing, 0, PART_PAGES_RANGE.0, None);
        while !scan.copies.is_empty() && end.is_none_or(|end| first < end) {
            let range = format!("ctid >= '({first},0)' AND ctid < '({},0)'", first + size);
            let sql = format!(
                "SELECT {}, pg_relation_size({table}) / current_setting('block_size')::int AS pages
                 FROM {} WHERE {range}",
                listing.checksum_columns(),
                listing.from
            );
            let begun = Instant::now();
            let (rows, differing) = self.compare_part(scan, &sql).await?;
            let number = |row: &Row, column| get::<i64>(row, column).unwrap_or(0);
            let most = |column| rows.iter().map(|row| number(row, column)).max().unwrap_or(0);
            // Fix the end at the first query, because rows in later pages were written after the
            // comparison began.
            let end = *end.get_or_insert(most("pages"));
            if !differing.is_empty() && most("count") > MAX_LISTED_ROWS && size > 1 {
                size = (size / 8).max(1);
                continue;
            }
            let (pages, next) =
                (size.min(end - first), next_part_size(size, begun.elapsed(), PART_PAGES_RANGE.1));
            self.collect_suspects(scan, &differing, &listing.rows_sql(&range)).await?;
            self.record_progress(scan, number(&rows[0], "count"), most("bytes").max(pages * 8_192))
                .await;
            (first, size) = (first + size, next);
        }
        Ok(())
    }

    /// Scans by key ranges: each server checksums its next rows in key order. If the checksums are
    /// equal, so are the last keys.
    async fn scan_by_keys(
        &mut self,
        scan: &mut ListingScan<'_>,
        columns: &[KeyColumn],
    ) -> Result<(), ComparisonFailure> {
        let (listing, order) = (scan.listing, listing::column_list(columns));
        let (from, key) = (&listing.from, listing::key_sql(columns));
        let (mut after, mut size, mut repeats) = ("true".to_owned(), PART_ROWS_RANGE.0, 0..3);
        while !scan.copies.is_empty() {
            let (hash, bytes) = (&listing.hash, &listing.bytes);
            let sql = format!(
                "SELECT count(*) AS count, coalesce(sum(hash), 0)::text AS sum,
                   coalesce(sum(bytes), 0)::int8 AS bytes,
                   (SELECT {key} FROM (SELECT {order} FROM {from} WHERE {after}
                      ORDER BY {order} OFFSET {} LIMIT 1) it) AS last
                 FROM (SELECT {hash}, {bytes} FROM {from} WHERE {after} ORDER BY {} LIMIT {size})
                   part (hash, bytes)",
                size - 1,
                qualified(columns)
            );
            let begun = Instant::now();
            let (rows, differing) = self.compare_part(scan, &sql).await?;
            if !differing.is_empty() && size > MAX_LISTED_ROWS {
                size = (size / 8).max(MAX_LISTED_ROWS);
                continue;
            }
            let next = next_part_size(size, begun.elapsed(), PART_ROWS_RANGE.1);
            let last: Option<RowKey> =
                get(&rows[0], "last").map_err(|it| ComparisonFailure::Sql(SOURCE, it))?;
            let before = last
                .as_ref()
                .map_or("true".to_owned(), |last| listing::key_up_to_sql(columns, last));
            let limit = 4 * MAX_LISTED_ROWS;
            let range =
                format!("{after} AND {before} ORDER BY {} LIMIT {limit}", qualified(columns));
            if self.collect_suspects(scan, &differing, &listing.rows_sql(&range)).await? as i64
                == limit
            {
                // A copy has far more rows in this range. These suspects were rechecked, so the
                // copy has since dropped out or caught up.
                if repeats.next().is_some() {
                    continue;
                }
                scan.is_misordered = true;
                break;
            }
            let number = |column| get::<i64>(&rows[0], column).unwrap_or(0);
            self.record_progress(scan, number("count"), number("bytes")).await;
            let Some(last) = last else { break };
            (after, size) = (listing::key_after_sql(columns, &last), next);
        }
        Ok(())
    }

    async fn scan_by_buckets(
        &mut self,
        scan: &mut ListingScan<'_>,
        key: &str,
    ) -> Result<(), ComparisonFailure> {
        let (listing, bucket) = (scan.listing, format!("({key} & {})", BUCKETS - 1));
        let sql = format!(
            "SELECT {bucket} AS bucket, {} FROM {} GROUP BY 1",
            listing.checksum_columns(),
            listing.from
        );
        // The buckets that have differed in every pass, with their row counts.
        let mut odd: Option<BTreeMap<i64, i64>> = None;
        for _ in 0..3 {
            let (own, others) = self.query_all(scan, &scan.copies.clone(), &sql).await?;
            let total = |column| own.iter().map(|row| get::<i64>(row, column).unwrap_or(0)).sum();
            self.record_progress(
                scan,
                if odd.is_none() { total("count") } else { 0 },
                total("bytes"),
            )
            .await;
            let (own, mut now) = (buckets(SOURCE, &own)?, BTreeMap::new());
            for (at, rows) in others {
                let theirs = buckets(at, &rows)?;
                for (bucket, (count, _)) in own.iter().chain(&theirs) {
                    let was_odd = odd.as_ref().is_none_or(|odd| odd.contains_key(bucket));
                    if was_odd && own.get(bucket) != theirs.get(bucket) {
                        let most = now.entry(*bucket).or_insert(0);
                        *most = (*count).max(*most);
                    }
                }
            }
            if odd.insert(now).values().sum::<i64>() <= LISTED_BUCKET_ROWS {
                break;
            }
        }
        let mut left = odd.unwrap_or_default().into_iter().peekable();
        while left.peek().is_some() && !scan.copies.is_empty() {
            let (mut some, mut count) = (Vec::new(), 0);
            while let Some((bucket, more)) = left.next_if(|_| count < LISTED_BUCKET_ROWS) {
                some.push(bucket.to_string());
                count += more;
            }
            let sql =
                listing.rows_sql(&format!("{bucket} = ANY ('{{{}}}'::int8[])", some.join(",")));
            self.collect_suspects(scan, &scan.copies.clone(), &sql).await?;
        }
        Ok(())
    }
}

/// Qualifies the columns for `ORDER BY`, where a bare name would refer to a result column such as
/// `key` or `hash`.
fn qualified(columns: &[KeyColumn]) -> String {
    columns.iter().map(|it| format!("t.{}", it.name)).collect::<Vec<_>>().join(", ")
}

fn buckets(at: usize, rows: &[Row]) -> Result<BTreeMap<i64, PartChecksum>, ComparisonFailure> {
    let bucket = |row| get(row, "bucket").map_err(|error| ComparisonFailure::Sql(at, error));
    rows.iter().map(|row| Ok((bucket(row)?, parse_checksum(at, row)?))).collect()
}
