//! Test clients for the lab's database, which record whether each row was acknowledged, was
//! refused, or has an unknown outcome.
//!
//! - `access` connects to whichever host accepts writes.
//! - `steady` inserts a row every few milliseconds on one connection, as an application would, and
//!   measures write downtime.
//! - `prober` opens new connections to all hosts at once, to detect a second primary.
//! - `locals` runs many sessions on one host's side of a network partition.
//! - `ledger` records the outcomes, and `verify` compares them with the table at the end.
//!
//! A commit that returns with a warning ("canceling wait for synchronous replication") was not
//! confirmed by a standby, so its outcome counts as unknown.

pub mod access;
pub mod ledger;
pub mod locals;
pub mod prober;
pub mod steady;
pub mod valkey;
pub mod verify;

use std::time::Duration;

pub use access::{AccessError, DatabaseAccess, Session};
pub use ledger::{WriteLedger, WriteOutcome, WriteOutcomeCounts};
pub use locals::LocalWriters;
pub use prober::WriteProber;
pub use steady::SteadyWriter;
pub use verify::{TableVerdict, verify_table_against_ledger};

/// The write interval and timeouts of a test client.
#[derive(Clone, Copy, Debug)]
pub struct ClientTiming {
    /// Time from one row to the next.
    pub interval: Duration,
    /// Time allowed for connecting and checking that the server accepts writes.
    pub connect_timeout: Duration,
    /// Time allowed for inserting one row.
    pub statement_timeout: Duration,
    /// Delay before trying all hosts again after none accepted writes.
    pub retry_delay: Duration,
}

impl ClientTiming {
    /// One row every 5 ms, with timeouts of one second. Comparable products were benchmarked with
    /// the same timing.
    pub const STEADY: Self = Self {
        interval: Duration::from_millis(5),
        connect_timeout: Duration::from_secs(1),
        statement_timeout: Duration::from_secs(1),
        retry_delay: Duration::from_millis(5),
    };
    /// Probes every host 50 times per second.
    pub const PROBE: Self = Self { interval: Duration::from_millis(20), ..Self::STEADY };
}

/// The name of a test table. It has only letters, digits and underscores, so it needs no quoting in
/// SQL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LabTestTable(String);

impl LabTestTable {
    /// Returns a unique table name made from `what` and a random suffix.
    pub fn unique(what: &str) -> Self {
        let letters: String = what.chars().filter(char::is_ascii_alphanumeric).collect();
        Self(format!("rows_{letters}_{:08x}", rand::random::<u32>()).to_lowercase())
    }

    /// Returns the name for use in SQL.
    pub fn name(&self) -> &str {
        &self.0
    }

    /// Creates the table on the primary, waiting at most `within` for a host to accept writes.
    ///
    /// # Errors
    /// Fails if no host accepts writes, or the statement fails.
    pub async fn create(
        &self,
        access: &DatabaseAccess,
        within: Duration,
    ) -> Result<(), AccessError> {
        let sql = format!(
            "CREATE TABLE IF NOT EXISTS {} (id bigint PRIMARY KEY, at timestamptz NOT NULL \
             DEFAULT clock_timestamp())",
            self.0
        );
        let (session, _) = access.connect_writable_within(ClientTiming::STEADY, 0, within).await?;
        session.batch_execute(&sql, within).await
    }

    /// Drops the table if it exists.
    ///
    /// # Errors
    /// Fails if no host accepts writes, or the statement fails.
    pub async fn drop(&self, access: &DatabaseAccess, within: Duration) -> Result<(), AccessError> {
        let (session, _) = access.connect_writable_within(ClientTiming::STEADY, 0, within).await?;
        session.batch_execute(&format!("DROP TABLE IF EXISTS {}", self.0), within).await
    }
}

#[cfg(test)]
mod tests;
