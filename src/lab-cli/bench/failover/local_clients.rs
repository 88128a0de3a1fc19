//! Runs clients on the old primary's own machine during a network partition. Afterwards it checks
//! whether the writes acknowledged to these clients survived the failover.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use regent_lab::Lab;
use regent_lab::databases::{LabDatabases, LabInstance};
use regent_lab::writer::ledger::WriteAttempt;
use regent_lab::writer::{
    DatabaseAccess, LabTestTable, LocalWriters, TableVerdict, WriteLedger, WriteOutcome,
    WriteOutcomeCounts, verify_table_against_ledger,
};
use regent_rpc::pb::v1;
use serde_json::{Value, json};

use crate::error::{CliResult, ErrorContext as _};

/// Name of the failover phase that begins when the Raft log chooses the new primary.
const PROMOTE_PHASE: &str = "promote";

/// Clients that write through open sessions from the old primary's own machine.
pub struct PrimaryHostClients {
    locals: LocalWriters,
    table: LabTestTable,
    access: DatabaseAccess,
}

impl PrimaryHostClients {
    /// Creates a test table, and opens the clients' sessions from the primary's machine.
    pub async fn open(
        lab: &Lab,
        databases: &LabDatabases,
        primary: &LabInstance,
    ) -> CliResult<Self> {
        let access = databases.direct_access();
        let table = LabTestTable::unique("side");
        table
            .create(&access, RUN_TIMEOUT)
            .await
            .or_internal(|| "cannot create the test table".to_owned())?;
        let own = DatabaseAccess {
            source_namespace: lab.network_namespace(&primary.id),
            ..access.clone()
        };
        let host = databases.instances.iter().position(|one| one.id == primary.id).unwrap_or(0);
        let locals = LocalWriters::start(own, host, table.clone())
            .await
            .or_internal(|| "cannot open sessions on the primary's machine".to_owned())?;
        Ok(Self { locals, table, access })
    }

    /// Stops the clients, and compares the responses that they received with the rows on the
    /// current primary.
    pub async fn stop_and_verify(
        self,
        fault: Instant,
        operation: Option<&v1::Operation>,
    ) -> CliResult<PrimaryHostClientsReport> {
        let ledger = self.locals.stop().await;
        let verdict = verify_table_against_ledger(&self.access, &self.table, &ledger, RUN_TIMEOUT)
            .await
            .or_internal(|| "cannot read the rows back".to_owned())?;
        // Errors are ignored, because the next run uses a new table.
        let _ = self.table.drop(&self.access, RUN_TIMEOUT).await;
        let granted = operation.and_then(grant_time);
        let after = |since: Option<Instant>| -> Vec<i64> {
            let acks =
                acked_attempts(&ledger).filter(|one| since.is_some_and(|since| one.done >= since));
            acks.map(|one| one.id).collect()
        };
        Ok(PrimaryHostClientsReport {
            rows: ledger.outcome_counts(),
            acked_after_fault: after(Some(fault)).len(),
            time_to_last_ack: ledger
                .last_ack()
                .map(|one| one.done.saturating_duration_since(fault)),
            time_to_grant: granted.map(|at| at.saturating_duration_since(fault)),
            acked_after_grant: after(granted),
            lost_span: lost_rows_span(&ledger, &verdict),
            verdict,
        })
    }
}

fn acked_attempts(ledger: &WriteLedger) -> impl Iterator<Item = &WriteAttempt> {
    ledger.attempts().iter().filter(|one| one.outcome == WriteOutcome::Acked)
}

/// Returns the time between the acknowledgements of the first and the last lost row.
pub fn lost_rows_span(ledger: &WriteLedger, verdict: &TableVerdict) -> Duration {
    let lost: Vec<_> =
        acked_attempts(ledger).filter(|one| verdict.lost.contains(&one.id)).collect();
    let ends = lost.first().zip(lost.last());
    ends.map_or(Duration::ZERO, |(first, last)| last.done.saturating_duration_since(first.done))
}

/// Returns the time at which the new primary was chosen, as an `Instant` of this process. The
/// conversion is valid because coordinators and clients share this machine's clock.
fn grant_time(operation: &v1::Operation) -> Option<Instant> {
    let began = operation.history.iter().find(|one| one.phase == PROMOTE_PHASE)?;
    let at = UNIX_EPOCH + Duration::from_millis(began.at_ms);
    Instant::now().checked_sub(SystemTime::now().duration_since(at).ok()?)
}

/// Results of the clients that wrote from the old primary's machine during a network partition.
pub struct PrimaryHostClientsReport {
    rows: WriteOutcomeCounts,
    acked_after_fault: usize,
    time_to_last_ack: Option<Duration>,
    time_to_grant: Option<Duration>,
    /// Ids of the rows that the old primary acknowledged after a new primary had been chosen.
    pub acked_after_grant: Vec<i64>,
    /// Result of comparing these clients' writes with the rows on the current primary.
    pub verdict: TableVerdict,
    /// Time between the acknowledgements of the first and the last lost row.
    pub lost_span: Duration,
}

impl PrimaryHostClientsReport {
    pub fn to_json(&self) -> Value {
        json!({
            "acked": self.rows.acked,
            "unknown": self.rows.unknown,
            "failed": self.rows.failed,
            "acked_after_fault": self.acked_after_fault,
            "last_ack_ms": self.time_to_last_ack.map(duration_ms),
            "granted_ms": self.time_to_grant.map(duration_ms),
            "acked_after_grant": self.acked_after_grant,
            "lost": self.verdict.lost,
            "lost_span_ms": duration_ms(self.lost_span),
            "unknown_and_there": self.verdict.unknown_and_there,
        })
    }
}

/// A run fails if no row is acknowledged for this long.
pub const RUN_TIMEOUT: Duration = Duration::from_secs(60);

/// Converts a duration to fractional milliseconds.
pub fn duration_ms(time: Duration) -> f64 {
    super::super::report::micros_to_ms(u64::try_from(time.as_micros()).unwrap_or(u64::MAX))
}
