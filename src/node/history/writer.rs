//! The single thread that writes the local audit store and applies its retention, and the state
//! that it shares with readers.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use regent_core::decide::doctor::AuditLogUsage;
use regent_core::state::audit::{AuditHash, AuditRecord};
use regent_raft::store::real_disk::RealDisk;
use regent_raft::store::vfs::Vfs as _;

use super::gaps::{AuditRecordRange, StoredRanges};
use super::store::{AuditStore, RecordLookup, StoreError, set_aside};
use super::{AuditRecordPage, LocalAuditStoreConfig, compact};
use crate::http::metrics::Metrics;

/// Maximum number of records per write.
pub(super) const MAX_BATCH: usize = 1_024;
/// Maximum number of records deleted per step. A new retention limit may delete millions, and new
/// records must not wait for that.
const MAX_DELETED: u64 = 4_096;
/// A store that cannot be opened is tried again after this long.
const REOPEN_INTERVAL: Duration = Duration::from_secs(30);
/// Interval between syncs. Records lost in a power failure are still in the replicated state, and
/// more frequent syncs would delay those of the Raft log.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// Number of records that are discarded and fetched again at a break in the hash chain, because
/// they belong to another cluster incarnation.
const BROKEN_CHAIN_DISCARD_COUNT: u64 = 1_024;

pub(super) enum WriterRequest {
    Records(Vec<Arc<AuditRecord>>),
    Flush(SyncSender<()>),
}

pub(super) struct HistoryState {
    pub config: LocalAuditStoreConfig,
    pub metrics: Arc<Metrics>,
    pub store: RwLock<Option<AuditStore>>,
    pub ranges: Mutex<StoredRanges>,
    pub head: AtomicU64,
    /// Records before this number were deleted under a retention limit: the current one, an earlier
    /// one, or a peer's.
    pub kept_from: AtomicU64,
    pub size: Mutex<AuditLogUsage>,
    pub problem: Mutex<String>,
}

impl HistoryState {
    pub(super) fn run(&self, work: &Receiver<WriterRequest>) {
        let mut reopen_at = Instant::now();
        let mut sync_at = None;
        loop {
            if self.store.read().is_none() && Instant::now() >= reopen_at {
                self.open_store();
                reopen_at = Instant::now() + REOPEN_INTERVAL;
            }
            let patience = sync_at.map_or(REOPEN_INTERVAL, |at: Instant| {
                at.saturating_duration_since(Instant::now())
            });
            let is_deleting = self.expired().is_some();
            let first = match work.recv_timeout(if is_deleting { Duration::ZERO } else { patience })
            {
                Ok(first) => first,
                Err(RecvTimeoutError::Timeout) if is_deleting => WriterRequest::Records(Vec::new()),
                Err(RecvTimeoutError::Timeout) => {
                    if sync_at.take().is_some() {
                        self.sync();
                    }
                    self.update_metrics();
                    continue;
                }
                Err(RecvTimeoutError::Disconnected) => break,
            };
            let mut records = Vec::new();
            let mut waiting = Vec::new();
            for work in std::iter::once(first).chain(work.try_iter()) {
                match work {
                    WriterRequest::Records(more) => records.extend(more),
                    WriterRequest::Flush(done) => waiting.push(done),
                }
                if records.len() >= MAX_BATCH {
                    break;
                }
            }
            self.write_and_flush(&records);
            let due = *sync_at.get_or_insert_with(|| Instant::now() + SYNC_INTERVAL);
            if !waiting.is_empty() || due <= Instant::now() {
                sync_at = None;
                self.sync();
            }
            // Update the metrics first, because a caller that waited for the flush may read them.
            self.update_metrics();
            for done in waiting {
                // The caller may have stopped waiting, which is not an error.
                let _ = done.try_send(());
            }
        }
        if let Some(store) = self.store.write().take() {
            let _ = store.flush().and_then(|()| store.sync());
        }
    }

    fn sync(&self) {
        let outcome = self.store.read().as_ref().map_or(Ok(()), AuditStore::sync);
        if let Err(error) = outcome {
            self.handle_store_error(&error);
        }
    }

    fn write_and_flush(&self, records: &[Arc<AuditRecord>]) {
        let outcome = {
            let store = self.store.read();
            let Some(store) = store.as_ref() else { return };
            self.write(store, records).and_then(|()| store.flush())
        };
        if let Err(error) = outcome {
            self.handle_store_error(&error);
        }
    }

    fn write(&self, store: &AuditStore, records: &[Arc<AuditRecord>]) -> Result<(), StoreError> {
        for record in records {
            self.discard_conflicting_records(store, record)?;
        }
        store.put(records.iter().map(Arc::as_ref))?;
        let mut ranges = self.ranges.lock();
        for record in records {
            ranges.insert(record.number);
        }
        // A peer may have sent records that counted as deleted.
        let retain_from = self.retention_start();
        let settled = |kept_from: u64| Some(ranges.run_before(kept_from).max(retain_from));
        let _ = self.kept_from.try_update(Ordering::Relaxed, Ordering::Relaxed, settled);
        drop(ranges);
        // The number is stored first, so that a crash leaves no deleted record that counts as lost.
        store.set_kept_from(self.kept_from())?;
        if let Some(expired) = self.expired() {
            store.remove(expired.first, expired.last)?;
            self.ranges.lock().remove(expired.first, expired.last);
        }
        Ok(())
    }

    /// Returns the next range of records that retention deletes.
    fn expired(&self) -> Option<AuditRecordRange> {
        let (first, retain_from) = (self.ranges.lock().oldest()?, self.retention_start());
        (first < retain_from)
            .then(|| AuditRecordRange { first, last: retain_from.min(first + MAX_DELETED) - 1 })
    }

    /// Deletes stored records whose hash chain does not match `record`. After a restore, the chain
    /// continues from an older record, so numbers are reused with different content.
    fn discard_conflicting_records(
        &self,
        store: &AuditStore,
        record: &AuditRecord,
    ) -> Result<(), StoreError> {
        let number = record.number;
        let drop_range = |from: u64, to: u64| {
            store.remove(from, to)?;
            self.ranges.lock().remove(from, to);
            Ok::<(), StoreError>(())
        };
        if let RecordLookup::Good(stored) = store.get(number)?
            && stored.hash != record.hash
        {
            drop_range(number, u64::MAX)?;
        }
        let links = |found: RecordLookup, fits: &dyn Fn(&AuditRecord) -> bool| match found {
            RecordLookup::Good(stored) => fits(&stored),
            RecordLookup::Bad => false,
            RecordLookup::Nothing => true,
        };
        let hash_of = |stored: &AuditRecord| -> AuditHash { stored.hash };
        if number > 1 && !links(store.get(number - 1)?, &|s| hash_of(s) == record.before) {
            drop_range(number.saturating_sub(BROKEN_CHAIN_DISCARD_COUNT).max(1), number - 1)?;
        }
        if let Some(next) = number.checked_add(1)
            && !links(store.get(next)?, &|s| s.before == record.hash)
        {
            drop_range(next, next.saturating_add(BROKEN_CHAIN_DISCARD_COUNT))?;
        }
        Ok(())
    }

    pub(super) fn list(&self, from: u64, limit: usize) -> AuditRecordPage {
        let mut page = AuditRecordPage::default();
        let mut bad = None;
        // The writer may fill a gap after the read below has stopped at it. The page must still
        // report that gap, or the reader would take it for the end of the audit log.
        let missing_before = self.to_fetch();
        {
            let store = self.store.read();
            let Some(store) = store.as_ref() else { return page };
            let oldest = self.ranges.lock().oldest().unwrap_or(u64::MAX);
            let first = if from == 0 { oldest } else { from };
            let mut before: Option<AuditHash> = None;
            for number in (first..=u64::MAX).take(limit) {
                match store.get(number) {
                    Ok(RecordLookup::Good(record))
                        if before.is_none_or(|hash| hash == record.before) =>
                    {
                        before = Some(record.hash);
                        page.records.push(Arc::from(record));
                    }
                    Ok(RecordLookup::Nothing) => break,
                    Ok(RecordLookup::Good(_) | RecordLookup::Bad) => {
                        bad = Some((number, None));
                        break;
                    }
                    Err(error) => {
                        bad = Some((number, Some(error)));
                        break;
                    }
                }
            }
            if let Some((number, None)) = bad {
                tracing::warn!(
                    number,
                    "a stored audit record is damaged; fetching it again from the other \
                     coordinators"
                );
                if store.remove(number, number).is_ok() {
                    self.ranges.lock().remove(number, number);
                }
            }
        }
        if let Some((_, Some(error))) = bad {
            self.handle_store_error(&error);
        }
        let next = page.records.last().map_or(from.max(1), |record| record.number + 1);
        let mut gaps = self.to_fetch().into_iter().chain(missing_before);
        page.missing = gaps.find(|gap| (gap.first..=gap.last).contains(&next));
        page
    }

    /// Returns the number of the first record that the configured retention keeps.
    pub(super) fn retention_start(&self) -> u64 {
        let head = self.head.load(Ordering::Relaxed);
        self.config.keep_records.map_or(1, |keep| head.saturating_sub(keep).saturating_add(1))
    }

    pub(super) fn kept_from(&self) -> u64 {
        self.kept_from.load(Ordering::Relaxed).max(self.retention_start())
    }

    /// The records that are not stored, although no retention has deleted them.
    pub(super) fn missing(&self) -> Vec<AuditRecordRange> {
        let head = self.head.load(Ordering::Relaxed);
        self.ranges.lock().missing(self.kept_from(), head)
    }

    /// Returns the records that are not stored, and that this coordinator would retain.
    pub(super) fn to_fetch(&self) -> Vec<AuditRecordRange> {
        let head = self.head.load(Ordering::Relaxed);
        self.ranges.lock().missing(self.retention_start(), head)
    }

    fn open_store(&self) {
        match self.open_and_scan() {
            Ok(()) => self.problem.lock().clear(),
            Err(error) => self.handle_store_error(&error),
        }
        self.update_metrics();
    }

    fn open_and_scan(&self) -> Result<(), StoreError> {
        compact::finish(&self.config.dir)?;
        let mut store = AuditStore::open(&self.config.dir)?;
        let mut ranges = StoredRanges::default();
        let mut bad = Vec::new();
        store.scan(|number, good| if good { ranges.insert(number) } else { bad.push(number) })?;
        for number in &bad {
            store.remove(*number, *number)?;
        }
        if !bad.is_empty() {
            tracing::warn!(
                count = bad.len(),
                "stored audit records are damaged; fetching them again from the other \
                 coordinators"
            );
        }
        if let Some(newest) = ranges.newest() {
            self.head.fetch_max(newest, Ordering::Relaxed);
        }
        let retain_from = self.retention_start();
        if retain_from > 1 {
            let is_compacted;
            (store, is_compacted) = compact::compact(store, &self.config.dir, retain_from)?;
            if is_compacted {
                ranges.remove(0, retain_from - 1);
            }
        }
        self.kept_from.fetch_max(store.kept_from()?, Ordering::Relaxed);
        *self.ranges.lock() = ranges;
        *self.store.write() = Some(store);
        Ok(())
    }

    /// Closes the store after an error. After a transient error it is reopened later. Otherwise it
    /// is moved aside, and a new store is filled from the other coordinators.
    fn handle_store_error(&self, error: &StoreError) {
        let mut store = self.store.write();
        *store = None;
        *self.ranges.lock() = StoredRanges::default();
        let why = error.to_string();
        let source = std::error::Error::source(error).map(ToString::to_string).unwrap_or_default();
        if error.is_transient(&self.config.dir) {
            let problem = if source.is_empty() { why.clone() } else { format!("{why}: {source}") };
            *self.problem.lock() = problem;
            tracing::warn!(
                %why,
                %source,
                "the audit log's store failed; closing it, and reopening it shortly"
            );
            return;
        }
        self.metrics.audit_rebuilt.inc();
        match set_aside(&self.config.dir) {
            Ok(None) => tracing::warn!(
                %why,
                %source,
                "the audit log's store is unusable; deleted it to rebuild it. No copy was saved, \
                 because two larger damaged stores are already kept"
            ),
            Ok(Some(aside)) => {
                let aside = aside.display();
                tracing::warn!(
                    %why,
                    %source,
                    %aside,
                    "the audit log's store is unusable; moved it aside to rebuild it"
                );
            }
            Err(error) => {
                tracing::warn!(
                    %why,
                    %source,
                    %error,
                    "the audit log's store is unusable, and cannot be moved aside"
                );
            }
        }
        match AuditStore::open(&self.config.dir) {
            Ok(fresh) => {
                *store = Some(fresh);
                self.problem.lock().clear();
            }
            Err(error) => {
                *self.problem.lock() = format!("it cannot be opened: {error}");
                tracing::warn!(
                    %error,
                    "cannot open the audit log's store; the coordinator keeps running without it"
                );
            }
        }
    }

    fn update_metrics(&self) {
        let count = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
        let missing: u64 = self.missing().iter().map(AuditRecordRange::count).sum();
        self.metrics.audit_records.set(count(self.head.load(Ordering::Relaxed)));
        self.metrics.audit_gaps.set(count(missing));
        let bytes = self.store.read().as_ref().map_or(0, AuditStore::bytes);
        self.metrics.audit_bytes.set(count(bytes));
        let free_bytes = RealDisk.free_bytes(&self.config.dir).ok();
        *self.size.lock() =
            AuditLogUsage { bytes, free_bytes, keep_records: self.config.keep_records };
    }
}
