//! Test clients that write to one host from its own side of a network partition, on sessions opened
//! before the partition. A single session would hang on its first insert and reveal nothing about
//! later ones, so each insert uses whichever of many sessions is free.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use super::steady::InsertSession;
use super::{AccessError, ClientTiming, DatabaseAccess, LabTestTable, WriteLedger};

/// Number of client sessions. It stays below the default `max_connections`, so that other clients
/// can still log in.
const SESSIONS: usize = 50;
/// Interval between inserts. If every insert hangs, the sessions last for 3 s, which is a lab's
/// lease duration.
const INSERT_INTERVAL: Duration = Duration::from_millis(60);
/// Maximum number of new sessions in progress at once, after all earlier sessions hang or have
/// closed.
const MAX_NEW_SESSIONS: usize = 2;

/// A pool of sessions that write to one host until it is stopped or dropped.
pub struct LocalWriters {
    shared: Arc<LocalWritersState>,
    task: tokio::task::JoinHandle<()>,
}

struct LocalWritersState {
    access: DatabaseAccess,
    host: usize,
    table: LabTestTable,
    idle: Mutex<Vec<InsertSession>>,
    next_row_id: AtomicI64,
    stop: AtomicBool,
    ledger: Mutex<WriteLedger>,
}

impl LocalWriters {
    /// Opens the sessions to one host and starts inserting into an existing table. Inserts have no
    /// timeout.
    ///
    /// # Errors
    /// Fails if a session cannot be opened.
    pub async fn start(
        access: DatabaseAccess,
        host: usize,
        table: LabTestTable,
    ) -> Result<Self, AccessError> {
        let mut idle = Vec::new();
        for _ in 0..SESSIONS {
            let session =
                access.connect_host_if_writable(host, ClientTiming::STEADY.connect_timeout).await?;
            idle.push(InsertSession::prepare(session, host, &table, ClientTiming::STEADY).await?);
        }
        let shared = Arc::new(LocalWritersState {
            access,
            host,
            table,
            idle: Mutex::new(idle),
            next_row_id: AtomicI64::new(1),
            stop: AtomicBool::new(false),
            ledger: Mutex::default(),
        });
        let task = tokio::spawn(write_loop(Arc::clone(&shared)));
        Ok(Self { shared, task })
    }

    /// Rows acknowledged so far.
    pub fn acked_row_count(&self) -> u64 {
        self.shared.ledger.lock().outcome_counts().acked
    }

    /// Stops writing and returns the ledger. Inserts that are still waiting for a reply are not
    /// recorded.
    pub async fn stop(mut self) -> WriteLedger {
        self.shared.stop.store(true, Ordering::Relaxed);
        // An error means that the task panicked. The ledger still has everything recorded until
        // then.
        let _ = (&mut self.task).await;
        std::mem::take(&mut *self.shared.ledger.lock())
    }
}

impl Drop for LocalWriters {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn write_loop(shared: Arc<LocalWritersState>) {
    let mut ticks = tokio::time::interval(INSERT_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let fresh = Arc::new(Semaphore::new(MAX_NEW_SESSIONS));
    let mut under_way = JoinSet::new();
    while !shared.stop.load(Ordering::Relaxed) {
        ticks.tick().await;
        while under_way.try_join_next().is_some() {}
        let ready = shared.idle.lock().pop();
        let mine = Arc::clone(&shared);
        match (ready, Arc::clone(&fresh).try_acquire_owned()) {
            (Some(ready), _) => {
                under_way.spawn(insert_and_record(mine, ready));
            }
            (None, Ok(place)) => {
                under_way.spawn(async move {
                    match open(&mine).await {
                        Ok(ready) => insert_and_record(mine, ready).await,
                        Err(error) => mine.ledger.lock().record_error(error.to_string()),
                    }
                    drop(place);
                });
            }
            (None, Err(_)) => {}
        }
    }
}

async fn open(shared: &LocalWritersState) -> Result<InsertSession, AccessError> {
    let session = shared
        .access
        .connect_host_if_writable(shared.host, ClientTiming::STEADY.connect_timeout)
        .await?;
    InsertSession::prepare(session, shared.host, &shared.table, ClientTiming::STEADY).await
}

async fn insert_and_record(shared: Arc<LocalWritersState>, ready: InsertSession) {
    let id = shared.next_row_id.fetch_add(1, Ordering::Relaxed);
    let (attempt, why, usable) = ready.insert_row(id, Duration::MAX).await;
    let mut ledger = shared.ledger.lock();
    ledger.record_attempt(attempt);
    if let Some(why) = why {
        ledger.record_error(why);
    }
    drop(ledger);
    if usable {
        shared.idle.lock().push(ready);
    }
}
