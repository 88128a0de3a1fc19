//! What clients with open sessions on the old primary's own machine were told after a cut, and
//! whether that was true.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use regent_lab::Lab;
use regent_lab::databases::{LabDatabases, LabInstance};
use regent_lab::writer::ledger::WriteAttempt;
use regent_lab::writer::{
    DatabaseAccess, Ledger, LocalWriters, Table, TableVerdict, WriteCounts, WriteOutcome, verify,
};
use regent_rpc::pb::v1;
use serde_json::{Value, json};

use crate::error::{CliResult, ErrorContext as _};

/// The phase that begins with the grant of the new epoch.
const PROMOTE_PHASE: &str = "promote";

/// Those clients.
pub struct PrimaryHostClients {
    locals: LocalWriters,
    table: Table,
    access: DatabaseAccess,
}

impl PrimaryHostClients {
    /// Opens their sessions, from the primary's machine.
    pub async fn open(
        lab: &Lab,
        databases: &LabDatabases,
        primary: &LabInstance,
    ) -> CliResult<Self> {
        let access = databases.access();
        let table = Table::unique("side");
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

    /// Ends them, and compares what they were told with what the present primary has.
    pub async fn close(
        self,
        fault: Instant,
        operation: Option<&v1::Operation>,
    ) -> CliResult<PrimaryHostReport> {
        let ledger = self.locals.stop().await;
        let verdict = verify(&self.access, &self.table, &ledger, RUN_TIMEOUT)
            .await
            .or_internal(|| "cannot read the rows back".to_owned())?;
        // Best effort: the next run has a table of its own.
        let _ = self.table.drop(&self.access, RUN_TIMEOUT).await;
        let granted = operation.and_then(grant_time);
        let after = |since: Option<Instant>| -> Vec<i64> {
            let acks =
                acked_attempts(&ledger).filter(|one| since.is_some_and(|since| one.done >= since));
            acks.map(|one| one.id).collect()
        };
        Ok(PrimaryHostReport {
            rows: ledger.summary(),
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

fn acked_attempts(ledger: &Ledger) -> impl Iterator<Item = &WriteAttempt> {
    ledger.attempts().iter().filter(|one| one.outcome == WriteOutcome::Acked)
}

/// From the first row that is lost to the last.
pub fn lost_rows_span(ledger: &Ledger, verdict: &TableVerdict) -> Duration {
    let lost: Vec<_> =
        acked_attempts(ledger).filter(|one| verdict.lost.contains(&one.id)).collect();
    let ends = lost.first().zip(lost.last());
    ends.map_or(Duration::ZERO, |(first, last)| last.done.saturating_duration_since(first.done))
}

/// When the new epoch began, on this program's clock: nodes and clients share the machine's.
fn grant_time(operation: &v1::Operation) -> Option<Instant> {
    let began = operation.history.iter().find(|one| one.phase == PROMOTE_PHASE)?;
    let at = UNIX_EPOCH + Duration::from_millis(began.at_ms);
    Instant::now().checked_sub(SystemTime::now().duration_since(at).ok()?)
}

/// What they were told.
pub struct PrimaryHostReport {
    rows: WriteCounts,
    acked_after_fault: usize,
    time_to_last_ack: Option<Duration>,
    time_to_grant: Option<Duration>,
    /// Rows acknowledged by the old primary when there was a new one.
    pub acked_after_grant: Vec<i64>,
    /// What became of their rows.
    pub verdict: TableVerdict,
    /// How long a time the lost rows are of.
    pub lost_span: Duration,
}

impl PrimaryHostReport {
    /// For programs.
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

/// A run in which no row is acknowledged for so long has failed.
pub const RUN_TIMEOUT: Duration = Duration::from_secs(60);

/// In milliseconds.
pub fn duration_ms(time: Duration) -> f64 {
    super::super::report::micros_to_ms(u64::try_from(time.as_micros()).unwrap_or(u64::MAX))
}
