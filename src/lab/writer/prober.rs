//! A test client that keeps opening new connections to all hosts in parallel, and inserts a row on
//! each host that accepts writes. It detects a second primary, which a client with a single
//! connection would never notice.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use super::steady::InsertSession;
use super::{AccessError, ClientTiming, DatabaseAccess, LabTestTable, WriteLedger};

/// Maximum number of concurrent probes per host. Several are allowed so that an unresponsive host
/// is probed again while earlier probes time out. The limit keeps a slow host from being flooded
/// with logins, each of which costs a password check.
const MAX_CONCURRENT_PROBES: usize = 8;

/// A prober that runs until it is stopped or dropped.
pub struct WriteProber {
    shared: Arc<ProberState>,
    tasks: JoinSet<()>,
}

struct ProberState {
    access: DatabaseAccess,
    table: LabTestTable,
    timing: ClientTiming,
    next_row_id: AtomicI64,
    stop: AtomicBool,
    ledger: Mutex<WriteLedger>,
}

impl WriteProber {
    /// Starts probing every host with inserts into an existing table. Must be called in a tokio
    /// runtime.
    pub fn start(access: DatabaseAccess, table: LabTestTable, timing: ClientTiming) -> Self {
        let count = access.hosts.len();
        let shared = Arc::new(ProberState {
            access,
            table,
            timing,
            next_row_id: AtomicI64::new(1),
            stop: AtomicBool::new(false),
            ledger: Mutex::default(),
        });
        let mut tasks = JoinSet::new();
        for host in 0..count {
            tasks.spawn(probe(Arc::clone(&shared), host));
        }
        Self { shared, tasks }
    }

    /// Stops probing, waits for the probes in progress, and returns the ledger.
    pub async fn stop(mut self) -> WriteLedger {
        self.shared.stop.store(true, Ordering::Relaxed);
        while self.tasks.join_next().await.is_some() {}
        std::mem::take(&mut *self.shared.ledger.lock())
    }
}

async fn probe(shared: Arc<ProberState>, host: usize) {
    let mut ticks = tokio::time::interval(shared.timing.interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let places = Arc::new(Semaphore::new(MAX_CONCURRENT_PROBES));
    let mut under_way = JoinSet::new();
    while !shared.stop.load(Ordering::Relaxed) {
        ticks.tick().await;
        while under_way.try_join_next().is_some() {}
        let Ok(place) = Arc::clone(&places).try_acquire_owned() else { continue };
        let shared = Arc::clone(&shared);
        under_way.spawn(async move {
            if let Err(error) = probe_once(&shared, host).await {
                shared.ledger.lock().record_error(format!("host {host}: {error}"));
            }
            drop(place);
        });
    }
    while under_way.join_next().await.is_some() {}
}

async fn probe_once(shared: &ProberState, host: usize) -> Result<(), AccessError> {
    let session =
        shared.access.connect_host_if_writable(host, shared.timing.connect_timeout).await?;
    let ready = InsertSession::prepare(session, host, &shared.table, shared.timing).await?;
    let id = shared.next_row_id.fetch_add(1, Ordering::Relaxed);
    let (attempt, why, _) = ready.insert_row(id, shared.timing.statement_timeout).await;
    let mut ledger = shared.ledger.lock();
    ledger.record_attempt(attempt);
    if let Some(why) = why {
        ledger.record_error(format!("host {host}: {why}"));
    }
    Ok(())
}
