//! The history as the node uses it: a bounded queue to the [writer](super::writer), reads from any
//! thread, and the filling of gaps.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use regent_core::decide::doctor::AuditLogUsage;
use regent_core::state::audit::AuditRecord;

use super::RecordSource;
use super::gaps::{RecordInventory, RecordRange, deleted_before};
use super::store::AuditStore;
use super::writer::{HistoryState, WriterRequest};
use crate::aligned_sleep;
use crate::http::metrics::Metrics;

/// Batches waiting for the thread: entries make few records each, so this is seconds of the
/// busiest cluster; beyond it is a gap that is filled later.
const MAX_QUEUED: usize = 4_096;
/// Records fetched at once: well below a message's limit.
const MAX_FETCH: u64 = 1_000;
/// Most records of one [`History::list`].
const MAX_LIST: usize = 10_000;
/// How often gaps are looked at while there are any.
const FILL_INTERVAL: Duration = Duration::from_secs(2);

/// Where the history lives and how long.
#[derive(Clone, Debug)]
pub struct HistoryConfig {
    /// A directory of its own.
    pub dir: PathBuf,
    /// Newest records to keep; `None`: all.
    pub keep_records: Option<u64>,
}

/// How the history is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryStatus {
    /// Oldest record stored.
    pub oldest: Option<u64>,
    /// Newest record stored.
    pub newest: Option<u64>,
    /// Newest record that exists, as far as this node was told.
    pub head: u64,
    /// What is missing in between, oldest first.
    pub missing: Vec<RecordRange>,
    /// Bytes on disk.
    pub bytes: u64,
    /// Why there is no store at present; empty: there is one.
    pub problem: String,
}

/// A piece of the history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryPage {
    /// Consecutive, verified records.
    pub records: Vec<Arc<AuditRecord>>,
    /// What was missing right behind them during the read, if that is why they end.
    pub missing: Option<RecordRange>,
}

/// The history of a node; cheap to clone. The thread ends, flushed, when the last clone is gone.
#[derive(Clone)]
pub struct History {
    queue: SyncSender<WriterRequest>,
    inner: Arc<HistoryState>,
}

impl History {
    /// Opens the history. Never fails: a store that cannot be opened is set aside, and if that
    /// does not help the node runs without one and says so in [`History::status`].
    pub fn open(config: HistoryConfig, metrics: Arc<Metrics>) -> Self {
        let size = AuditLogUsage { bytes: 0, free_bytes: None, keep_records: config.keep_records };
        let inner = Arc::new(HistoryState {
            config,
            metrics,
            store: RwLock::default(),
            ranges: Mutex::default(),
            head: AtomicU64::new(0),
            kept_from: AtomicU64::new(1),
            size: Mutex::new(size),
            problem: Mutex::new("it is still being opened".into()),
        });
        let (queue, work) = sync_channel(MAX_QUEUED);
        let thread = inner.clone();
        let spawned = std::thread::Builder::new()
            .name("regent-history".into())
            .spawn(move || thread.run(&work));
        if let Err(error) = spawned {
            *inner.problem.lock() = format!("its thread cannot be started: {error}");
        }
        Self { queue, inner }
    }

    /// Takes new records, in order; never waits. What does not fit becomes a gap.
    pub fn record(&self, records: &[Arc<AuditRecord>]) {
        let Some(last) = records.last() else { return };
        self.inner.head.fetch_max(last.number, Ordering::Relaxed);
        // Full, or the thread is gone: the head tells that something is missing.
        let _ = self.queue.try_send(WriterRequest::Records(records.to_vec()));
    }

    /// Says how far the chain reaches: at start and after a snapshot, from the state's head.
    pub fn set_head(&self, number: u64) {
        self.inner.head.fetch_max(number, Ordering::Relaxed);
    }

    /// Consecutive records from `from` (0: the oldest stored) on, at most `limit`. Reads the disk:
    /// call it where blocking is allowed. The newest are in the state's window before they are
    /// here.
    pub fn list(&self, from: u64, limit: usize) -> HistoryPage {
        self.inner.list(from, limit.min(MAX_LIST))
    }

    /// The newest records from `first` to `last` that are stored and follow each other, at most so many
    /// as are fetched at once. Reads the disk.
    pub fn newest_within(&self, first: u64, last: u64) -> Vec<Arc<AuditRecord>> {
        let found = self.inner.ranges.lock().newest_within(first, last, MAX_FETCH);
        found.map_or_else(Vec::new, |found| {
            self.list(found.first, usize::try_from(found.count()).unwrap_or(0)).records
        })
    }

    /// Oldest record stored.
    pub fn oldest(&self) -> Option<u64> {
        self.inner.ranges.lock().oldest()
    }

    /// The records that are missing and were not deleted, oldest first.
    pub fn missing(&self) -> Vec<RecordRange> {
        self.inner.missing()
    }

    /// The first record that this node's retention keeps.
    pub fn retention_start(&self) -> u64 {
        self.inner.retention_start()
    }

    /// The records that this node has, as it tells its peers.
    pub fn inventory(&self) -> RecordInventory {
        RecordInventory { kept_from: self.inner.kept_from(), missing: self.inner.to_fetch() }
    }

    /// The size at the writer's last look. It never waits for the disk.
    pub fn size(&self) -> AuditLogUsage {
        *self.inner.size.lock()
    }

    /// How it is.
    pub fn status(&self) -> HistoryStatus {
        let (oldest, newest) = {
            let ranges = self.inner.ranges.lock();
            (ranges.oldest(), ranges.newest())
        };
        HistoryStatus {
            oldest,
            newest,
            head: self.inner.head.load(Ordering::Relaxed),
            missing: self.inner.missing(),
            bytes: self.inner.store.read().as_ref().map_or(0, AuditStore::bytes),
            problem: self.inner.problem.lock().clone(),
        }
    }

    /// Why there is no store at present. Until there is one, the history looks empty.
    pub fn problem(&self) -> Option<String> {
        Some(self.inner.problem.lock().clone()).filter(|problem| !problem.is_empty())
    }

    /// What a person should know: records that this node lacks, but for those that are on their way.
    pub fn warning(&self) -> Option<String> {
        if let Some(problem) = self.problem() {
            return Some(format!(
                "this coordinator's copy of the audit log is not available: {problem}"
            ));
        }
        let head = self.inner.head.load(Ordering::Relaxed);
        let missing = self.inner.missing().into_iter().filter(|gap| gap.last < head);
        let (count, first) = missing.fold((0, None), |(count, first), gap| {
            (count + gap.count(), first.or(Some(gap.first)))
        });
        first.map(|first| {
            format!(
                "{count} records are missing from its audit log, starting at record {first}; it \
                 is requesting them from the other coordinators"
            )
        })
    }

    /// Waits until everything taken so far is durable; false after `timeout`.
    pub fn flush(&self, timeout: Duration) -> bool {
        let (done, answered) = sync_channel(1);
        let until = Instant::now() + timeout;
        let mut work = WriterRequest::Flush(done);
        // The queue may be full for a moment; `send` has no deadline of its own.
        while let Err(error) = self.queue.try_send(work) {
            let std::sync::mpsc::TrySendError::Full(back) = error else { return false };
            if Instant::now() >= until {
                return false;
            }
            work = back;
            std::thread::sleep(Duration::from_millis(5));
        }
        answered.recv_timeout(until.saturating_duration_since(Instant::now())).is_ok()
    }

    /// Fills a part of one gap: of the newest for which there is a source. Returns how many records came.
    pub async fn fill_once(&self, source: &dyn RecordSource) -> usize {
        for gap in self.inner.to_fetch().into_iter().rev() {
            let count = self.fill(gap, source).await;
            if count > 0 {
                return count;
            }
        }
        0
    }

    /// Fetches the newest records of `gap`. Returns how many came.
    pub async fn fill(&self, gap: RecordRange, source: &dyn RecordSource) -> usize {
        if self.problem().is_some() {
            return 0;
        }
        let missing = gap.newest(MAX_FETCH);
        let mut records = source.window_records(missing);
        if records.is_empty() {
            // All of the gap: the newest part of it may be lost everywhere.
            records = source.peer_records(gap).await.into_iter().map(Arc::new).collect();
            let next = gap.last.saturating_add(1);
            let next = source.window_records(RecordRange { first: next, last: next }).pop();
            let next = next.or_else(|| self.list(gap.last.saturating_add(1), 1).records.pop());
            records = keep_chained_suffix(records, next.as_deref());
        }
        let asked = |record: &Arc<AuditRecord>| {
            (gap.first..=gap.last).contains(&record.number) && record.computed_hash() == record.hash
        };
        let offered = records.len();
        records.retain(asked);
        if records.len() < offered {
            let gap = format!("{} to {}", gap.first, gap.last);
            tracing::warn!(
                gap,
                "audit records fetched from another coordinator failed verification; discarding \
                 them"
            );
        }
        records.sort_by_key(|record| record.number);
        let count = records.len();
        match self.queue.try_send(WriterRequest::Records(records)) {
            Ok(()) => count,
            Err(_) => 0,
        }
    }

    /// Stops counting as missing the records that the retentions of peers have deleted.
    pub async fn learn_of_deletions(&self, source: &dyn RecordSource) {
        if self.missing().is_empty() || self.problem().is_some() {
            return;
        }
        let peers = source.peer_inventories().await;
        if let Some(before) = deleted_before(&self.missing(), &peers) {
            tracing::info!(
                before,
                "old audit records that are missing here cannot be fetched, because the other \
                 coordinators have deleted them"
            );
            self.inner.kept_from.fetch_max(before, Ordering::Relaxed);
            // The flush stores the number, and updates the metric of missing records.
            self.flush_async().await;
        }
    }

    /// Fills gaps for as long as the history lives.
    pub async fn fill_forever(self, source: Arc<dyn RecordSource>) {
        loop {
            aligned_sleep::sleep_aligned(FILL_INTERVAL).await;
            while self.fill_once(source.as_ref()).await > 0 && self.flush_async().await {}
            self.learn_of_deletions(source.as_ref()).await;
        }
    }

    /// Whether everything taken so far is stored, soon.
    pub async fn flush_async(&self) -> bool {
        let history = self.clone();
        let flushed = regent_tasks::spawn_blocking(move || history.flush(FILL_INTERVAL));
        flushed.await.unwrap_or(false)
    }
}

/// Those of `records`, in order, that lead to `next`, the record that follows the last of them. A peer of
/// another life of the cluster has records with the same numbers and good hashes.
fn keep_chained_suffix(
    mut records: Vec<Arc<AuditRecord>>,
    next: Option<&AuditRecord>,
) -> Vec<Arc<AuditRecord>> {
    let mut link = next.map(|next| (next.number, next.before));
    let is_foreign = |record: &Arc<AuditRecord>| {
        let wrong = link.is_some_and(|(number, before)| {
            record.number.checked_add(1) == Some(number) && record.hash != before
        });
        link = Some((record.number, record.before));
        wrong
    };
    if let Some(at) = records.iter().rev().position(is_foreign) {
        records.drain(..records.len() - at);
    }
    records
}
