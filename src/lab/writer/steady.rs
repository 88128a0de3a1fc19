//! A test client that inserts a row every few milliseconds on one connection, and moves to the next
//! host as soon as its host fails. It measures the downtime that an application would see.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::time::MissedTickBehavior;
use tokio_postgres::Statement;
use tokio_postgres::error::{Severity, SqlState};

use super::ledger::{WriteAttempt, WriteLedger, WriteOutcome};
use super::{AccessError, ClientTiming, DatabaseAccess, LabTestTable, Session};

/// A writer that runs until it is stopped or dropped.
pub struct SteadyWriter {
    shared: Arc<WriterState>,
    task: tokio::task::JoinHandle<()>,
}

#[derive(Default)]
struct WriterState {
    ledger: Mutex<WriteLedger>,
    stop: AtomicBool,
}

impl SteadyWriter {
    /// Starts writing into a table that exists. Must be called in a tokio runtime.
    pub fn start(access: DatabaseAccess, table: LabTestTable, timing: ClientTiming) -> Self {
        let shared = Arc::new(WriterState::default());
        let task = tokio::spawn(write_loop(Arc::clone(&shared), access, table, timing));
        Self { shared, task }
    }

    /// Locks and returns the ledger. Release the guard quickly, because it blocks the writer.
    pub fn ledger(&self) -> MutexGuard<'_, WriteLedger> {
        self.shared.ledger.lock()
    }

    /// Waits for the acknowledgement of a row sent at or after `since`, and returns that insert.
    /// Returns `None` if `within` passes first.
    pub async fn wait_for_ack_since(
        &self,
        since: Instant,
        within: Duration,
    ) -> Option<WriteAttempt> {
        let deadline = Instant::now() + within;
        loop {
            if let Some(attempt) = self.ledger().first_ack(since) {
                return Some(*attempt);
            }
            if Instant::now() >= deadline {
                return None;
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    /// Stops after the insert in progress, and returns the ledger.
    pub async fn stop(mut self) -> WriteLedger {
        self.shared.stop.store(true, Ordering::Relaxed);
        // An error means that the task panicked. The ledger still has everything recorded until
        // then.
        let _ = (&mut self.task).await;
        std::mem::take(&mut *self.shared.ledger.lock())
    }
}

impl Drop for SteadyWriter {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A session with a prepared `INSERT` statement.
pub(super) struct InsertSession {
    session: Session,
    insert: Statement,
    pub(super) host: usize,
}

impl InsertSession {
    pub(super) async fn prepare(
        session: Session,
        host: usize,
        table: &LabTestTable,
        timing: ClientTiming,
    ) -> Result<Self, AccessError> {
        let sql = format!("INSERT INTO {} (id) VALUES ($1)", table.name());
        let insert = session.prepare(&sql, timing.statement_timeout).await?;
        Ok(Self { session, insert, host })
    }

    /// Inserts one row. Returns the attempt, the error message if the row was not acknowledged, and
    /// whether the connection is still usable.
    pub(super) async fn insert_row(
        &self,
        id: i64,
        within: Duration,
    ) -> (WriteAttempt, Option<String>, bool) {
        let warned = self.session.warning_count();
        let begun = Instant::now();
        let asked = async { self.session.client().execute(&self.insert, &[&id]).await };
        let answer = tokio::time::timeout(within, asked).await;
        let done = Instant::now();
        let (outcome, why, usable) = match answer {
            Ok(Ok(_)) if self.session.warning_count() == warned => {
                (WriteOutcome::Acked, None, true)
            }
            Ok(Ok(_)) => {
                (WriteOutcome::Unknown, Some("a commit returned with a warning".to_owned()), true)
            }
            Ok(Err(error)) => {
                let outcome = outcome_of_error(&error);
                let source = error;
                let error = AccessError::Postgres { what: "inserting a row", source };
                (outcome, Some(error.to_string()), false)
            }
            Err(_) => (
                WriteOutcome::Unknown,
                Some(format!("inserting a row took longer than {within:?}")),
                false,
            ),
        };
        (WriteAttempt { id, host: self.host, begun, done, outcome }, why, usable)
    }
}

/// Classifies a failed insert. An `ERROR` means that the statement was rolled back. A `FATAL` error
/// or a lost connection leaves the outcome unknown, because it can follow the local commit, as when
/// the server is shut down while waiting for a standby.
fn outcome_of_error(error: &tokio_postgres::Error) -> WriteOutcome {
    let Some(server) = error.as_db_error() else { return WriteOutcome::Unknown };
    let is_error = match server.parsed_severity() {
        Some(severity) => matches!(severity, Severity::Error),
        None => server.severity() == "ERROR",
    };
    let unclear =
        [SqlState::T_R_STATEMENT_COMPLETION_UNKNOWN, SqlState::TRANSACTION_RESOLUTION_UNKNOWN];
    if is_error && !unclear.contains(server.code()) {
        WriteOutcome::Failed
    } else {
        WriteOutcome::Unknown
    }
}

async fn write_loop(
    shared: Arc<WriterState>,
    access: DatabaseAccess,
    table: LabTestTable,
    timing: ClientTiming,
) {
    let mut ready: Option<InsertSession> = None;
    let (mut next, mut at) = (1_i64, 0);
    let mut ticks = tokio::time::interval(timing.interval);
    // After an outage, resume at the normal rate instead of catching up in a burst.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while !shared.stop.load(Ordering::Relaxed) {
        let Some(one) = &ready else {
            match connect(&access, &table, timing, at).await {
                Ok(one) => {
                    at = one.host;
                    ready = Some(one);
                }
                Err(error) => {
                    shared.ledger.lock().record_error(error.to_string());
                    tokio::time::sleep(timing.retry_delay).await;
                }
            }
            continue;
        };
        ticks.tick().await;
        let (attempt, why, usable) = one.insert_row(next, timing.statement_timeout).await;
        next += 1;
        let mut ledger = shared.ledger.lock();
        ledger.record_attempt(attempt);
        if let Some(why) = why {
            ledger.record_error(why);
        }
        drop(ledger);
        if !usable {
            ready = None;
            // Start with the next host, because a hanging host would cost another timeout.
            at = (at + 1) % access.hosts.len().max(1);
        }
    }
}

async fn connect(
    access: &DatabaseAccess,
    table: &LabTestTable,
    timing: ClientTiming,
    first: usize,
) -> Result<InsertSession, AccessError> {
    let (session, host) = access.connect_writable(timing, first).await?;
    InsertSession::prepare(session, host, table, timing).await
}
