//! The interface to the local audit store: a bounded queue to the [writer](super::writer) thread,
//! reads from any thread, and the task that fills gaps.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use regent_core::decide::doctor::AuditLogUsage;
use regent_core::state::audit::AuditRecord;

use super::MissingAuditRecordSource;
use super::gaps::{AuditRecordInventory, AuditRecordRange, deleted_before};
use super::store::AuditStore;
use super::writer::{HistoryState, WriterRequest};
use crate::aligned_sleep;
use crate::http::metrics::Metrics;

/// Maximum number of batches queued for the writer thread, enough for seconds of the busiest
/// cluster. An overflow leaves a gap that is filled later.
const MAX_QUEUED: usize = 4_096;
/// Maximum number of records per fetch, well below the message size limit.
const MAX_FETCH: u64 = 1_000;
/// Maximum number of records that one [`History::list`] call returns.
const MAX_LIST: usize = 10_000;
/// Interval between attempts to fill gaps.
const FILL_INTERVAL: Duration = Duration::from_secs(2);

/// Location and retention of the local audit store.
#[derive(Clone, Debug)]
pub struct LocalAuditStoreConfig {
    /// Directory that only this store uses.
    pub dir: PathBuf,
    /// Number of newest records to keep. `None` keeps all.
    pub keep_records: Option<u64>,
}

/// Status of the local audit store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalAuditStoreStatus {
    /// Number of the oldest stored record.
    pub oldest: Option<u64>,
    /// Number of the newest stored record.
    pub newest: Option<u64>,
    /// Number of the newest record that this coordinator knows to exist.
    pub head: u64,
    /// Ranges of missing records, oldest first.
    pub missing: Vec<AuditRecordRange>,
    /// Bytes on disk.
    pub bytes: u64,
    /// Reason why the store is unavailable. Empty if it is available.
    pub problem: String,
}

/// One page of audit records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditRecordPage {
    /// Consecutive, verified records.
    pub records: Vec<Arc<AuditRecord>>,
    /// The gap that directly follows `records`, if a gap ended the page.
    pub missing: Option<AuditRecordRange>,
}

/// Cheaply cloneable handle to the local audit store. The writer thread flushes and exits when the
/// last clone is dropped.
#[derive(Clone)]
pub struct History {
    queue: SyncSender<WriterRequest>,
    inner: Arc<HistoryState>,
}

impl History {
    /// Opens the store, and never fails. An unusable store is moved aside; if that does not help,
    /// the coordinator runs without one and reports it in [`History::status`].
    pub fn open(config: LocalAuditStoreConfig, metrics: Arc<Metrics>) -> Self {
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

    /// Queues new records, in order, without blocking. Records that do not fit in the queue become
    /// a gap.
    pub fn queue_records(&self, records: &[Arc<AuditRecord>]) {
        let Some(last) = records.last() else { return };
        self.inner.head.fetch_max(last.number, Ordering::Relaxed);
        // If the queue is full or the thread has exited, the raised head reveals the gap.
        let _ = self.queue.try_send(WriterRequest::Records(records.to_vec()));
    }

    /// Raises the number of the newest known record. Called at startup and after a snapshot is
    /// installed.
    pub fn set_head(&self, number: u64) {
        self.inner.head.fetch_max(number, Ordering::Relaxed);
    }

    /// Returns up to `limit` consecutive records, starting at `from`, or at the oldest if `from`
    /// is 0. This blocks on the disk. New records appear in the replicated state before they appear
    /// here.
    pub fn list(&self, from: u64, limit: usize) -> AuditRecordPage {
        self.inner.list(from, limit.min(MAX_LIST))
    }

    /// Returns the newest consecutive stored records between `first` and `last`, up to the size of
    /// one fetch. This blocks on the disk.
    pub fn newest_within(&self, first: u64, last: u64) -> Vec<Arc<AuditRecord>> {
        let found = self.inner.ranges.lock().newest_within(first, last, MAX_FETCH);
        found.map_or_else(Vec::new, |found| {
            self.list(found.first, usize::try_from(found.count()).unwrap_or(0)).records
        })
    }

    /// Returns the number of the oldest stored record.
    pub fn oldest_record_number(&self) -> Option<u64> {
        self.inner.ranges.lock().oldest()
    }

    /// The records that are missing and were not deleted, oldest first.
    pub fn missing_ranges(&self) -> Vec<AuditRecordRange> {
        self.inner.missing()
    }

    /// Returns the number of the first record that this coordinator's retention keeps.
    pub fn retention_start(&self) -> u64 {
        self.inner.retention_start()
    }

    /// Returns the inventory of records that this coordinator reports to its peers.
    pub fn inventory(&self) -> AuditRecordInventory {
        AuditRecordInventory { kept_from: self.inner.kept_from(), missing: self.inner.to_fetch() }
    }

    /// Returns the size that the writer thread last measured, without accessing the disk.
    pub fn size(&self) -> AuditLogUsage {
        *self.inner.size.lock()
    }

    pub fn status(&self) -> LocalAuditStoreStatus {
        let (oldest, newest) = {
            let ranges = self.inner.ranges.lock();
            (ranges.oldest(), ranges.newest())
        };
        LocalAuditStoreStatus {
            oldest,
            newest,
            head: self.inner.head.load(Ordering::Relaxed),
            missing: self.inner.missing(),
            bytes: self.inner.store.read().as_ref().map_or(0, AuditStore::bytes),
            problem: self.inner.problem.lock().clone(),
        }
    }

    /// Returns the reason why the store is unavailable, if it is. An unavailable store appears
    /// empty.
    pub fn unavailable_reason(&self) -> Option<String> {
        Some(self.inner.problem.lock().clone()).filter(|problem| !problem.is_empty())
    }

    /// Returns a warning for operators if the store is unavailable or has gaps. The newest records,
    /// which may still be queued, do not count as a gap.
    pub fn warning(&self) -> Option<String> {
        if let Some(problem) = self.unavailable_reason() {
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

    /// Waits until all queued records are durable. Returns false on timeout.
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

    /// Fills part of the newest gap for which records are available. Returns the number of records
    /// fetched.
    pub async fn fill_newest_gap(&self, source: &dyn MissingAuditRecordSource) -> usize {
        for gap in self.inner.to_fetch().into_iter().rev() {
            let count = self.fill_gap(gap, source).await;
            if count > 0 {
                return count;
            }
        }
        0
    }

    /// Fetches the newest records of `gap`, and returns their number.
    pub async fn fill_gap(
        &self,
        gap: AuditRecordRange,
        source: &dyn MissingAuditRecordSource,
    ) -> usize {
        if self.unavailable_reason().is_some() {
            return 0;
        }
        let missing = gap.newest(MAX_FETCH);
        let mut records = source.window_records(missing);
        if records.is_empty() {
            // Request the whole gap, because its newest part may be lost on every peer.
            records = source.peer_records(gap).await.into_iter().map(Arc::new).collect();
            let next = gap.last.saturating_add(1);
            let next = source.window_records(AuditRecordRange { first: next, last: next }).pop();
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

    /// Stops counting records as missing if the peers have deleted them under their retention
    /// limits.
    pub async fn apply_peer_deletions(&self, source: &dyn MissingAuditRecordSource) {
        if self.missing_ranges().is_empty() || self.unavailable_reason().is_some() {
            return;
        }
        let peers = source.peer_inventories().await;
        if let Some(before) = deleted_before(&self.missing_ranges(), &peers) {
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

    /// Periodically fetches missing records.
    pub async fn fill_gaps_forever(self, source: Arc<dyn MissingAuditRecordSource>) {
        loop {
            aligned_sleep::sleep_aligned(FILL_INTERVAL).await;
            while self.fill_newest_gap(source.as_ref()).await > 0 && self.flush_async().await {}
            self.apply_peer_deletions(source.as_ref()).await;
        }
    }

    /// Flushes the queued records without blocking the runtime. Returns false if that takes too
    /// long.
    pub async fn flush_async(&self) -> bool {
        let history = self.clone();
        let flushed = regent_tasks::spawn_blocking(move || history.flush(FILL_INTERVAL));
        flushed.await.unwrap_or(false)
    }
}

/// Keeps the suffix of `records` whose hash chain leads to `next`, the record after them. A peer
/// from another cluster incarnation may have records with the same numbers and valid hashes.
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
