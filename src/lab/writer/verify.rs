//! Checks that a test table contains every acknowledged row, no refused row and no duplicates.

use std::collections::BTreeMap;
use std::time::Duration;

use super::ledger::{WriteLedger, WriteOutcome};
use super::{AccessError, ClientTiming, DatabaseAccess, LabTestTable};

/// How long reading all rows may take.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// The result of comparing a test table with the client's ledger.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct TableVerdict {
    /// Number of acknowledged rows.
    pub acked: u64,
    /// Ids of acknowledged rows that are missing from the table, which means data loss.
    pub lost: Vec<i64>,
    /// Ids that occur more than once in the table.
    pub twice: Vec<i64>,
    /// Ids of rows that exist although the server reported that they were not committed.
    pub refused_but_there: Vec<i64>,
    /// Number of rows with an unknown outcome that exist in the table.
    pub unknown_and_there: u64,
    /// Index of the host from which the table was read.
    pub host: usize,
}

impl TableVerdict {
    /// Returns true if no row is lost, duplicated, or present despite being refused.
    pub fn matches_ledger(&self) -> bool {
        self.lost.is_empty() && self.twice.is_empty() && self.refused_but_there.is_empty()
    }
}

/// Reads the whole table from the current primary, and compares it with the ledger.
///
/// # Errors
/// Fails if no host accepts writes within `within`, or the rows cannot be read.
pub async fn verify_table_against_ledger(
    access: &DatabaseAccess,
    table: &LabTestTable,
    ledger: &WriteLedger,
    within: Duration,
) -> Result<TableVerdict, AccessError> {
    let (session, host) = access.connect_writable_within(ClientTiming::STEADY, 0, within).await?;
    // Force a sequential scan, so that a corrupt index cannot hide or duplicate a row.
    session
        .batch_execute("SET enable_indexscan = off; SET enable_indexonlyscan = off", READ_TIMEOUT)
        .await?;
    session.batch_execute("SET enable_bitmapscan = off", READ_TIMEOUT).await?;
    let what = "reading all rows";
    let sql = format!("SELECT id FROM {}", table.name());
    let rows = tokio::time::timeout(READ_TIMEOUT, session.client().query(sql.as_str(), &[]))
        .await
        .map_err(|_| AccessError::Late { what, within: READ_TIMEOUT })?
        .map_err(|source| AccessError::Postgres { what, source })?;
    let mut there = BTreeMap::new();
    for row in rows {
        *there.entry(row.get::<_, i64>(0)).or_insert(0_u64) += 1;
    }
    Ok(TableVerdict { host, ..compare(ledger, &there) })
}

fn compare(ledger: &WriteLedger, there: &BTreeMap<i64, u64>) -> TableVerdict {
    let acked = ledger.row_ids_with_outcome(WriteOutcome::Acked);
    let known = |id: &&i64| there.contains_key(id);
    TableVerdict {
        lost: acked.iter().filter(|id| !there.contains_key(id)).copied().collect(),
        twice: there.iter().filter(|(_, count)| **count > 1).map(|(id, _)| *id).collect(),
        refused_but_there: ledger
            .row_ids_with_outcome(WriteOutcome::Failed)
            .iter()
            .filter(known)
            .copied()
            .collect(),
        unknown_and_there: ledger
            .row_ids_with_outcome(WriteOutcome::Unknown)
            .iter()
            .filter(known)
            .count() as u64,
        acked: acked.len() as u64,
        host: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::super::ledger::WriteAttempt;
    use super::*;
    use std::time::Instant;

    #[test]
    fn an_acknowledged_row_that_is_missing_is_lost_and_an_unknown_one_may_be_either() {
        let mut ledger = WriteLedger::default();
        let now = Instant::now();
        let fates = [
            WriteOutcome::Acked,
            WriteOutcome::Acked,
            WriteOutcome::Failed,
            WriteOutcome::Unknown,
            WriteOutcome::Unknown,
        ];
        for (id, outcome) in (1..).zip(fates) {
            ledger.record_attempt(WriteAttempt { id, host: 0, begun: now, done: now, outcome });
        }
        let good = compare(&ledger, &BTreeMap::from([(1, 1), (2, 1), (4, 1)]));
        assert!(good.matches_ledger(), "{good:?}");
        assert_eq!((good.acked, good.unknown_and_there), (2, 1));
        let bad = compare(&ledger, &BTreeMap::from([(1, 2), (3, 1)]));
        assert_eq!((bad.lost, bad.twice, bad.refused_but_there), (vec![2], vec![1], vec![3]));
    }
}
