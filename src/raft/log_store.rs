//! Implements openraft's log storage. Entries are readable from memory immediately, and a
//! [`WalWriter`] reports when they are on disk.
//!
//! For the log durability rule (S10), a vote, entry or truncation is reported as flushed only when
//! a power failure can no longer undo it. All writes share one queue, so they cannot be reordered.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use bytes::Bytes;
use openraft::OptionalSend;
use openraft::entry::RaftEntry as _;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use parking_lot::{Mutex, RwLock};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;

use crate::durable_position::DurablePosition;
use crate::store::record::RaftLogRecord;
use crate::store::stats::LogStats;
use crate::store::wal::RecoveredLog;
use crate::store::writer::WalWriter;
use crate::types::{LogId, RaftLogEntry, RaftVote, Types};

/// The format version, which is the first byte of every record that this module writes.
const FORMAT_VERSION: u8 = 1;

/// Maximum size of the entries in one replication message, well below the gRPC message limit. A
/// message always contains at least one entry.
const BATCH_BYTES: u64 = 1024 * 1024;

/// Estimated memory use of an entry in addition to its encoded size, in bytes.
const ENTRY_OVERHEAD: u64 = 64;

pub(crate) fn encode<T: Serialize>(value: &T) -> Bytes {
    let mut bytes = vec![FORMAT_VERSION];
    postcard::to_extend(value, &mut bytes).expect("log records have no type postcard refuses");
    Bytes::from(bytes)
}

pub(crate) fn decode<T: DeserializeOwned>(what: &str, bytes: &[u8]) -> io::Result<T> {
    let bad = |why: String| io::Error::new(io::ErrorKind::InvalidData, format!("{what}: {why}"));
    match bytes.split_first() {
        Some((&FORMAT_VERSION, body)) => postcard::from_bytes(body)
            .map_err(|error| bad(regent_core::PostcardError::from(error).to_string())),
        Some((format, _)) => Err(bad(format!(
            "it has format {format}, but this release reads format {FORMAT_VERSION}"
        ))),
        None => Err(bad("it is empty".into())),
    }
}

/// A cloneable handle to the Raft log.
#[derive(Clone)]
pub(crate) struct LogStore(Arc<LogStoreShared>);

struct LogStoreShared {
    log: RwLock<InMemoryLog>,
    writer: WalWriter,
    /// The error that stopped the log permanently. Empty while the log works or can recover.
    fatal_error: Mutex<String>,
    /// The highest vote and log position that have been flushed.
    durable_position: Mutex<DurablePosition>,
}

impl LogStoreShared {
    /// Records the first write error as fatal. A full disk does not cause such an error, because
    /// the writer keeps its data and retries.
    fn record_failure<T>(&self, result: io::Result<T>) -> io::Result<T> {
        if let Err(error) = &result {
            let mut failed = self.fatal_error.lock();
            if failed.is_empty() {
                *failed = error.to_string();
            }
        }
        result
    }

    /// Advances the durable position after a flush.
    fn advance_durable_position(&self, held: DurablePosition) {
        let mut known = self.durable_position.lock();
        *known = held.max(*known);
    }
}

struct CachedEntry {
    entry: RaftLogEntry,
    /// Approximate size of the entry on disk and in memory.
    size_bytes: u64,
    /// Total size of all earlier entries. Only differences between offsets are meaningful.
    offset: u64,
}

#[derive(Default)]
struct InMemoryLog {
    /// The entries in order and without gaps, starting directly after `purged`.
    entries: VecDeque<CachedEntry>,
    vote: Option<RaftVote>,
    committed: Option<LogId>,
    /// True if `committed` has changed since it was last written to disk.
    committed_dirty: bool,
    purged: Option<LogId>,
}

impl InMemoryLog {
    /// Returns the log index of the first entry, or of the next entry if the log is empty.
    fn first_index(&self) -> u64 {
        match self.entries.front() {
            Some(slot) => slot.entry.index(),
            None => self.purged.map_or(0, |id| id.index() + 1),
        }
    }

    fn last_log_id(&self) -> Option<LogId> {
        self.entries.back().map(|slot| slot.entry.log_id()).or(self.purged)
    }

    /// Converts the log indexes `start..end` into positions in the in-memory queue.
    fn positions(&self, start: u64, end: u64) -> std::ops::Range<usize> {
        let first = self.first_index();
        let at = |index: u64| (index.saturating_sub(first)).min(self.entries.len() as u64) as usize;
        let from = at(start);
        from..at(end).max(from)
    }

    fn push(&mut self, entry: RaftLogEntry, size_bytes: u64) {
        let offset = self.entries.back().map_or(0, |last| last.offset + last.size_bytes);
        self.entries.push_back(CachedEntry { entry, size_bytes, offset });
    }
}

impl LogStore {
    /// Builds the store from the records that were recovered from disk.
    ///
    /// # Errors
    /// Fails if this release cannot decode a record. The message identifies the record.
    pub(crate) fn new(writer: WalWriter, recovered: RecoveredLog) -> io::Result<Self> {
        let committed = recovered.committed.map(|b| decode("the committed mark", &b));
        let purged = recovered.purged.map(|(_, b)| decode("the purge mark", &b));
        let mut log = InMemoryLog {
            vote: recovered.vote.map(|b| decode("the vote", &b)).transpose()?,
            committed: committed.transpose()?,
            purged: purged.transpose()?,
            ..InMemoryLog::default()
        };
        for (index, bytes) in recovered.entries {
            let entry: RaftLogEntry = decode(&format!("entry {index}"), &bytes)?;
            log.push(entry, bytes.len() as u64 + ENTRY_OVERHEAD);
        }
        let fatal_error = Mutex::default();
        // The leader that this coordinator voted for may still truncate the log's tail, so only the
        // vote counts as promised.
        let durable_position = Mutex::new(DurablePosition::from_vote_and_log(log.vote, None));
        Ok(Self(Arc::new(LogStoreShared {
            log: RwLock::new(log),
            writer,
            fatal_error,
            durable_position,
        })))
    }

    /// Returns the vote and log position on disk, given the last entry of the newest snapshot. Must
    /// be called before anything is written.
    pub(crate) fn position_at_open(&self, snapshot: Option<LogId>) -> DurablePosition {
        let log = self.0.log.read();
        DurablePosition::from_vote_and_log(log.vote, log.last_log_id().max(snapshot))
    }

    /// Returns the highest vote and log position that have been flushed.
    pub(crate) fn durable_position(&self) -> DurablePosition {
        *self.0.durable_position.lock()
    }

    /// Checks that no entry is missing between the end of the snapshot and the start of the log.
    ///
    /// # Errors
    /// The message describes the gap and how to repair the coordinator.
    pub(crate) fn check_no_gap(&self, snapshot: Option<LogId>) -> io::Result<()> {
        let purged = self.0.log.read().purged;
        if purged > snapshot {
            let index =
                |id: Option<LogId>| id.map_or("nothing".into(), |id| id.index().to_string());
            let text = format!(
                "entries up to {} were removed from the Raft log, but the newest intact snapshot \
                 covers only {}: remove this coordinator from the cluster, and add it again with \
                 an empty data directory under a new coordinator id",
                index(purged),
                index(snapshot)
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        Ok(())
    }

    /// Describes why the log cannot currently be written. Empty if the disk is healthy.
    pub(crate) fn storage_problem(&self) -> String {
        self.0.writer.storage_problem()
    }

    /// Describes a disk problem that does not block writes. Empty if there is none.
    pub(crate) fn warning(&self) -> String {
        self.0.writer.warning()
    }

    /// Returns the log's statistics since it was opened.
    pub(crate) fn stats(&self) -> LogStats {
        self.0.writer.stats()
    }

    /// Returns the error that stopped the log permanently. Empty while the log works or can
    /// recover.
    pub(crate) fn fatal_error(&self) -> String {
        self.0.fatal_error.lock().clone()
    }

    /// Queues records for writing, and calls `done` when they are durable. A failure is recorded
    /// even if no caller waits, because a coordinator with a failed log would otherwise continue as
    /// if its disk were only slow.
    fn submit(
        &self,
        records: Vec<RaftLogRecord>,
        done: impl FnOnce(io::Result<()>) + Send + 'static,
    ) {
        let shared = self.0.clone();
        self.0.writer.submit(records, Box::new(move |result| done(shared.record_failure(result))));
    }

    /// Blocks until the queued records are written, and stops the writer.
    pub(crate) fn close(&self) {
        let committed = self.0.log.write().take_committed();
        if let Some(record) = committed {
            self.submit(vec![record], drop);
        }
        self.0.writer.close();
    }

    /// Returns the index up to which the log must be purged so that at most `keep_entries` entries
    /// and `keep_bytes` bytes remain at or below `snapshot`. Returns `None` if nothing needs
    /// purging.
    pub(crate) fn purge_target(
        &self,
        snapshot: u64,
        keep_entries: u64,
        keep_bytes: u64,
    ) -> Option<u64> {
        let log = self.0.log.read();
        let end = log.positions(0, snapshot + 1).end;
        let last = &log.entries[end.checked_sub(1)?];
        let kept_from = (last.offset + last.size_bytes).saturating_sub(keep_bytes);
        let by_bytes = log.entries.partition_point(|slot| slot.offset < kept_from);
        let by_count = (end as u64).saturating_sub(keep_entries) as usize;
        Some(log.entries[by_bytes.max(by_count).checked_sub(1)?].entry.index())
    }

    /// Returns the number of entries after `index`, and their size in bytes.
    pub(crate) fn size_above(&self, index: Option<u64>) -> (u64, u64) {
        let log = self.0.log.read();
        let from = log.positions(index.map_or(0, |i| i + 1), u64::MAX).start;
        let entries = (log.entries.len() - from) as u64;
        let ends = log.entries.get(from).zip(log.entries.back());
        (entries, ends.map_or(0, |(first, last)| last.offset + last.size_bytes - first.offset))
    }

    /// Submits one record and waits until it is durable.
    async fn write_durably(&self, record: RaftLogRecord) -> io::Result<()> {
        let (done, flushed) = oneshot::channel();
        self.submit(vec![record], move |result| {
            // The receiver is dropped only when the coordinator stops.
            let _ = done.send(result);
        });
        flushed.await.map_err(|_| io::Error::other("the Raft log has been closed"))?
    }
}

impl InMemoryLog {
    /// Returns a record of the commit position, if that position has changed since it was last
    /// written.
    fn take_committed(&mut self) -> Option<RaftLogRecord> {
        let dirty = std::mem::take(&mut self.committed_dirty);
        self.committed.filter(|_| dirty).map(|id| RaftLogRecord::Committed(encode(&id)))
    }
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<RaftLogEntry>, io::Error> {
        let start = match range.start_bound() {
            Bound::Included(i) => *i,
            Bound::Excluded(i) => i.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(i) => i.saturating_add(1),
            Bound::Excluded(i) => *i,
            Bound::Unbounded => u64::MAX,
        };
        let log = self.0.log.read();
        Ok(log.entries.range(log.positions(start, end)).map(|slot| slot.entry.clone()).collect())
    }

    async fn read_vote(&mut self) -> Result<Option<RaftVote>, io::Error> {
        Ok(self.0.log.read().vote)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<RaftLogEntry>, io::Error> {
        let log = self.0.log.read();
        let mut bytes = 0;
        let within = |slot: &&CachedEntry| {
            let first = bytes == 0;
            bytes += slot.size_bytes;
            first || bytes <= BATCH_BYTES
        };
        let slots = log.entries.range(log.positions(start, end)).take_while(within);
        Ok(slots.map(|slot| slot.entry.clone()).collect())
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, io::Error> {
        let log = self.0.log.read();
        Ok(LogState { last_purged_log_id: log.purged, last_log_id: log.last_log_id() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &RaftVote) -> Result<(), io::Error> {
        self.write_durably(RaftLogRecord::Vote(encode(vote))).await?;
        self.0.log.write().vote = Some(*vote);
        self.0.advance_durable_position(DurablePosition::from_vote_and_log(Some(*vote), None));
        Ok(())
    }

    /// The commit position is only a hint that speeds up catching up after a restart. It is written
    /// with the next append, to avoid an extra flush.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        let mut log = self.0.log.write();
        log.committed_dirty |= log.committed != committed;
        log.committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.0.log.read().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = RaftLogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut records = Vec::new();
        let held = {
            let mut log = self.0.log.write();
            records.extend(log.take_committed());
            for entry in entries {
                let index = entry.index();
                // An empty log may start at any index, because openraft has checked what precedes
                // it.
                let due = log.last_log_id().map_or(index, |id| id.index() + 1);
                if index != due {
                    let text = format!("found entry {index} where entry {due} was expected");
                    return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
                }
                let bytes = encode(&entry);
                log.push(entry, bytes.len() as u64 + ENTRY_OVERHEAD);
                records.push(RaftLogRecord::Entry { index, bytes });
            }
            // Entries appended under a vote match the log of that vote's leader.
            DurablePosition::from_vote_and_log(log.vote, log.last_log_id())
        };
        let shared = self.0.clone();
        self.submit(records, move |result| {
            if result.is_ok() {
                shared.advance_durable_position(held);
            }
            callback.io_completed(result);
        });
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        {
            let mut log = self.0.log.write();
            let keep = log.positions(0, last.map_or(0, |id| id.index() + 1)).end;
            log.entries.truncate(keep);
        }
        self.write_durably(RaftLogRecord::TruncateAfter { index: last.map(|id| id.index()) }).await
    }

    /// Does not wait for the flush. If a power failure loses the purge record, the log only keeps
    /// entries that a durable snapshot already contains.
    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        {
            let mut log = self.0.log.write();
            if log.purged >= Some(upto) {
                return Ok(());
            }
            let gone = log.positions(0, upto.index() + 1).end;
            log.entries.drain(..gone);
            log.purged = Some(upto);
        }
        let record = RaftLogRecord::Purge { index: upto.index(), bytes: encode(&upto) };
        self.submit(vec![record], drop);
        Ok(())
    }
}
