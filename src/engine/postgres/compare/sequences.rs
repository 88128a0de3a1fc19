//! Compares the values of sequences. A copy differs if it would generate a value that the source
//! has already generated.

use std::time::Duration;

use regent_core::verify::DatabaseAspect;

use super::reader::{ComparisonReader, is_relation_dropped};
use super::{ComparedCopyKind, Comparison, ComparisonFailure, SOURCE};
use crate::error::SqlError;
use crate::postgres::connection::link::get;

/// Number of sequences read in one statement, which locks each of them.
const BATCH_SIZE: usize = 200;
/// The delay before each comparison round. A sequence is reported only if it differs in every
/// round.
const ROUNDS_MS: [u64; 3] = [0, 50, 300];

/// A sequence of the source.
#[derive(Clone)]
pub(super) struct ComparedSequence {
    pub oid: u32,
    pub name: String,
    step: i64,
}

impl ComparedSequence {
    /// Returns the next batch of sequences whose OID is greater than `after`.
    pub async fn next_batch(
        reader: &mut ComparisonReader<'_>,
        after: u32,
    ) -> Result<Vec<Self>, SqlError> {
        let sql = format!(
            "SELECT c.oid, format('%I.%I', nspname, relname) AS name, seqincrement AS step FROM pg_sequence
             JOIN pg_class c ON c.oid = seqrelid JOIN pg_namespace n ON n.oid = relnamespace
             WHERE relpersistence = 'p' AND nspname <> 'regent' AND c.oid > {after} \
               ORDER BY 1 LIMIT {BATCH_SIZE}"
        );
        let one = |row| {
            Ok(Self { oid: get(row, "oid")?, name: get(row, "name")?, step: get(row, "step")? })
        };
        reader.query(&sql).await?.iter().map(one).collect()
    }

    /// Returns the value that each sequence would generate next.
    pub async fn next_values(
        reader: &mut ComparisonReader<'_>,
        all: &[Self],
    ) -> Result<Vec<i128>, SqlError> {
        Self::values(reader, all, false).await
    }

    /// Returns each sequence's next value. With `as_logged`, the values that the server has
    /// WAL-logged in advance count as used.
    async fn values(
        reader: &mut ComparisonReader<'_>,
        all: &[Self],
        as_logged: bool,
    ) -> Result<Vec<i128>, SqlError> {
        let one = |(at, it): (usize, &Self)| {
            format!("SELECT {at}, last_value, is_called, log_cnt FROM {}", it.name)
        };
        let sql = all.iter().enumerate().map(one).collect::<Vec<_>>().join(" UNION ALL ");
        let rows = reader.query(&format!("{sql} ORDER BY 1")).await?;
        let next = |(row, it): (_, &Self)| {
            let step = if get(row, "is_called")? { it.step } else { 0 };
            let ahead = i128::from(get::<i64>(row, "log_cnt")?)
                * i128::from(as_logged)
                * i128::from(it.step);
            Ok(i128::from(get::<i64>(row, "last_value")?) + i128::from(step) + ahead)
        };
        rows.iter().zip(all).map(next).collect()
    }

    fn is_before(&self, one: i128, other: i128) -> bool {
        (one - other) * i128::from(self.step.signum()) < 0
    }
}

impl Comparison<'_> {
    /// Compares the values of the sequences in the current database.
    pub async fn compare_sequences(&mut self) {
        if matches!(self.copy_kind, ComparedCopyKind::Site { .. }) {
            return self.check_site_sequences().await;
        }
        for at in self.copies.clone() {
            match self.differing_sequences(at).await {
                Ok(all) => all.into_iter().for_each(|(name, detail)| {
                    let object = self.qualified_name(&format!("sequence {name}"));
                    self.record_difference(
                        at,
                        DatabaseAspect::Sequences,
                        object,
                        detail,
                        Vec::new(),
                    );
                }),
                Err(trouble) => {
                    let is_of_source = matches!(trouble, ComparisonFailure::Sql(SOURCE, _));
                    self.record_failure("sequence", trouble);
                    if is_of_source {
                        return;
                    }
                }
            }
        }
    }

    /// Reads the sequences' next values on one server, with `None` for a sequence that the server
    /// lacks. The catalog comparison reports missing sequences.
    async fn sequence_values(
        &mut self,
        at: usize,
        all: &[ComparedSequence],
    ) -> Result<Vec<Option<i128>>, ComparisonFailure> {
        let (mut parts, mut values) = (vec![all], Vec::new());
        // A former primary keeps its exact value, while its successor has only the WAL-logged one.
        // That is harmless: the successor has used none of the values in between, and its first
        // `nextval` reaches the standby through the WAL.
        let as_logged = at != SOURCE && matches!(self.copy_kind, ComparedCopyKind::Physical);
        while let Some(part) = parts.pop() {
            match ComparedSequence::values(&mut self.readers[at], part, as_logged).await {
                Ok(some) => values.extend(some.into_iter().map(Some)),
                Err(error) if !is_relation_dropped(&error) => {
                    return Err(ComparisonFailure::Sql(at, error));
                }
                Err(_) if part.len() == 1 => values.push(None),
                Err(_) => parts.extend(part.chunks(1).rev()),
            }
        }
        Ok(values)
    }

    /// Returns the sequences that differ on one copy. A standby may be ahead by the values that the
    /// primary has WAL-logged in advance, but an upgraded copy must match exactly.
    async fn differing_sequences(
        &mut self,
        at: usize,
    ) -> Result<Vec<(String, String)>, ComparisonFailure> {
        let (mut after, mut found) = (0, Vec::new());
        loop {
            let page = ComparedSequence::next_batch(&mut self.readers[SOURCE], after).await;
            let mut open = page.map_err(|error| ComparisonFailure::Sql(SOURCE, error))?;
            let Some(last) = open.last() else { return Ok(found) };
            after = last.oid;
            for pause_ms in ROUNDS_MS {
                if open.is_empty() {
                    break;
                }
                tokio::time::sleep(Duration::from_millis(pause_ms)).await;
                let before = self.sequence_values(SOURCE, &open).await?;
                self.servers
                    .catch_up(at)
                    .await
                    .map_err(|why| ComparisonFailure::Behind(at, why))?;
                let (copy, later) = (
                    self.sequence_values(at, &open).await?,
                    self.sequence_values(SOURCE, &open).await?,
                );
                let mut odd = Vec::new();
                for (n, it) in open.into_iter().enumerate() {
                    let (Some(own), Some(theirs), Some(later)) = (before[n], copy[n], later[n])
                    else {
                        continue;
                    };
                    let is_odd = match self.copy_kind {
                        // The source is read twice, because the application may set a sequence back
                        // meanwhile.
                        ComparedCopyKind::Physical => {
                            it.is_before(theirs, own) && !it.is_before(later, own)
                        }
                        _ => theirs != own,
                    };
                    if is_odd && Some(&pause_ms) == ROUNDS_MS.last() {
                        let (source, here) = (&self.names[SOURCE], &self.names[at]);
                        let detail =
                            format!("the next value is {theirs} on {here}, but {own} on {source}");
                        found.push((it.name.clone(), detail));
                    }
                    odd.extend(is_odd.then_some(it));
                }
                open = odd;
            }
        }
    }

    /// Checks that each site of an active-active pair generates only its own sequence values. The
    /// sites use the same increment with different remainders.
    async fn check_site_sequences(&mut self) {
        let sql = "SELECT sequence::text AS name FROM regent.stray_sequences()";
        for at in self.active_servers() {
            match self.readers[at].query(sql).await {
                Ok(rows) => {
                    for name in rows.iter().filter_map(|row| get::<String>(row, "name").ok()) {
                        let object = self.qualified_name(&format!("sequence {name}"));
                        let detail =
                            "the sequence generates values that are not assigned to this site, so \
                             both sites could generate the same value"
                                .to_owned();
                        self.record_difference(
                            at,
                            DatabaseAspect::Sequences,
                            object,
                            detail,
                            Vec::new(),
                        );
                    }
                }
                Err(error) => {
                    let why = format!("{}: run `regent partitions add`", error.server_message());
                    self.record_omission(at, self.qualified_name("sequence"), why);
                }
            }
        }
    }
}
