//! The Raft write-ahead log. Votes, entries and other records share one ordered sequence of segment
//! files, with one write and one fdatasync per batch (called a *group*).
//!
//! Records are reported as durable only after the sync succeeds. A failed fdatasync stops the log
//! permanently, because a retry may report success although the data is lost. The end of each
//! segment is kept free of entries, so that a purge record, which frees space, can still be written
//! on a full disk.

use std::any::Any;
use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::cursor::LogCursor;
use super::frame::{self, GROUP_HEADER_BYTES, GroupHeader};
use super::record::{self, MAX_RECORD_BYTES, RaftLogRecord};
use super::recover::{self, ClosedSegment, UnsealedSegment, io_error};
use super::sabotage::{self, Sabotage};
use super::segment::{
    self, HEADER_BYTES, NEW_SEGMENT_FILE, PREALLOCATED_SEGMENT_FILE, PreallocatedSegmentFile,
    SegmentHeader, SegmentPreallocation,
};
use super::vfs::{VFile, Vfs, is_resource_exhausted};
use regent_core::mutant::{Mutant, is_rule_disabled};

pub use super::outcome::{RecoveredLog, WalError, WalOpenError, WalOptions};

const LOCK_NAME: &str = "wal.lock";
/// Space at the end of a segment that is reserved for records other than entries. It is enough for
/// thousands of them.
const RESERVE_BYTES: u64 = 64 * 1024;

/// Specifies whether the Raft log must already exist when it is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogExistenceRequirement {
    /// Create an empty log if there is none. For a directory that has never had a log.
    Optional,
    /// Fail without changing anything if there is no log, because an empty log would let the
    /// coordinator vote twice.
    Required,
}

/// The changes to the log's state that take effect once a written batch is synced.
struct UnsyncedGroup {
    bytes: u64,
    cursor: LogCursor,
    state: SegmentPreamble,
    max_index: Option<u64>,
    has_purge: bool,
    only_votes: bool,
}

/// The vote, commit position and purge position that each new segment repeats, so that older
/// segments can be deleted.
#[derive(Clone, Default)]
struct SegmentPreamble {
    vote: Option<Bytes>,
    committed: Option<Bytes>,
    purged: Option<(u64, Bytes)>,
}

/// The Raft write-ahead log. It has a single writer, and blocks only on the disk.
pub struct Wal {
    vfs: Arc<dyn Vfs>,
    dir: PathBuf,
    options: WalOptions,
    file: Box<dyn VFile>,
    header: SegmentHeader,
    capacity: u64,
    position: u64,
    /// Total size of the batches synced since the log was opened, in bytes.
    written: u64,
    next_group: u64,
    /// File offset up to which a failed write may have left data. That range is zeroed before the
    /// next write.
    dirty_until: u64,
    cursor: LogCursor,
    state: SegmentPreamble,
    closed_segments: VecDeque<ClosedSegment>,
    max_index: Option<u64>,
    preallocated: Option<PreallocatedSegmentFile>,
    is_preallocating: bool,
    pending: Option<UnsyncedGroup>,
    fatal_error: Option<String>,
    warning: Option<String>,
    buffer: Vec<u8>,
    _lock: Box<dyn Any + Send>,
}

impl Wal {
    /// Opens the log in `dir`, or creates an empty one. The recovered data is synced before it is
    /// returned, because a killed process may have left an unsynced vote in the page cache, which
    /// must be durable before other coordinators learn of it.
    pub fn open(
        vfs: Arc<dyn Vfs>,
        dir: &Path,
        options: WalOptions,
    ) -> Result<(Self, RecoveredLog), WalOpenError> {
        Self::open_with_requirement(vfs, dir, options, LogExistenceRequirement::Optional)
    }

    /// Like [`Wal::open`], but fails with [`WalOpenError::Missing`] if the log is required and does
    /// not exist.
    pub fn open_with_requirement(
        vfs: Arc<dyn Vfs>,
        dir: &Path,
        options: WalOptions,
        presence: LogExistenceRequirement,
    ) -> Result<(Self, RecoveredLog), WalOpenError> {
        let there = segment::exists_in(&*vfs, dir).map_err(|e| io_error("list", dir, e))?;
        if presence == LogExistenceRequirement::Required && !there {
            return Err(WalOpenError::Missing { dir: dir.to_path_buf() });
        }
        vfs.create_dir_all(dir).map_err(|e| io_error("make", dir, e))?;
        let lock = vfs.lock(&dir.join(LOCK_NAME)).map_err(|e| match e.kind() {
            io::ErrorKind::WouldBlock => WalOpenError::Locked { dir: dir.to_path_buf() },
            _ => io_error("lock", dir, e),
        })?;
        for leftover in [NEW_SEGMENT_FILE, PREALLOCATED_SEGMENT_FILE] {
            let path = dir.join(leftover);
            match vfs.remove(&path) {
                Err(e) if e.kind() != io::ErrorKind::NotFound => {
                    return Err(io_error("remove", &path, e));
                }
                _ => {}
            }
        }
        let (found, created) = match recover::read_log(&*vfs, dir)? {
            Some(found) => (found, false),
            None if presence == LogExistenceRequirement::Required => {
                return Err(WalOpenError::Missing { dir: dir.to_path_buf() });
            }
            None => {
                create_first_segment(&*vfs, dir, &options)?;
                let found = recover::read_log(&*vfs, dir)?;
                (found.expect("the first segment was just made"), true)
            }
        };
        let mut recovered = found.recovered;
        recovered.created = created;
        let mut wal = Self {
            state: SegmentPreamble {
                vote: recovered.vote.clone(),
                committed: recovered.committed.clone(),
                purged: recovered.purged.clone(),
            },
            vfs,
            dir: dir.to_path_buf(),
            options,
            file: found.file,
            header: found.header,
            capacity: found.capacity,
            position: found.position,
            written: 0,
            next_group: found.next_group,
            dirty_until: found.dirty_until,
            cursor: found.cursor,
            closed_segments: found.closed.into(),
            max_index: found.max_index,
            preallocated: None,
            is_preallocating: false,
            pending: None,
            fatal_error: None,
            warning: None,
            buffer: Vec::new(),
            _lock: lock,
        };
        if !sabotage::is(Sabotage::RecoveredNotSynced) {
            // The sync must come first, because an end marker or continuation marker states that
            // everything before it was synced.
            if !sabotage::is(Sabotage::MarkedBeforeSynced) {
                wal.resync(found.last_group_offset)
                    .map_err(|e| io_error("sync", &found.path, e))?;
            }
            if let Some(UnsealedSegment { mut file, salt, capacity, position, next_group }) =
                found.unsealed
            {
                seal_segment(&mut *file, salt, capacity, position, next_group)
                    .map_err(|e| io_error("close the previous segment", &found.path, e))?;
            }
            wal.wipe_tail().map_err(|e| io_error("write", &found.path, e))?;
            wal.vfs.sync_dir(&wal.dir).map_err(|e| io_error("sync", &wal.dir, e))?;
        }
        wal.drop_purged_segments();
        Ok((wal, recovered))
    }

    /// Rewrites the last batch and syncs it. A sync alone is not enough, because an earlier failed
    /// sync may have left the batch in the page cache marked as clean.
    fn resync(&mut self, from: u64) -> io::Result<()> {
        const STEP: u64 = 1024 * 1024;
        let mut at = from;
        while at < self.position {
            let mut bytes = vec![0u8; STEP.min(self.position - at) as usize];
            if self.file.read_at(&mut bytes, at)? != bytes.len() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            self.file.write_all_at(&bytes, at)?;
            at += bytes.len() as u64;
        }
        self.file.sync_data()
    }

    /// Appends the records atomically and durably, as one batch with one write and one fdatasync.
    pub fn append(&mut self, records: &[RaftLogRecord]) -> Result<(), WalError> {
        self.write_batch(records)?;
        self.sync_batch()
    }

    /// Writes a batch without syncing it. This is the first half of [`Wal::append`].
    pub fn write_batch(&mut self, records: &[RaftLogRecord]) -> Result<(), WalError> {
        if let Some(failed) = &self.fatal_error {
            return Err(WalError::Fatal(failed.clone()));
        }
        if self.pending.is_some() {
            return Err(
                self.mark_failed("a write batch was written before the previous one was synced")
            );
        }
        let pending = self.plan_group(records)?;
        if self.dirty_until > self.position {
            self.wipe_tail()
                .map_err(|e| self.classify_io_error("clean up after a failed write", &e))?;
        }
        let has_entries = records.iter().any(|r| matches!(r, RaftLogRecord::Entry { .. }));
        self.ensure_space(pending.bytes, has_entries, pending.has_purge)?;
        self.encode(records);
        debug_assert_eq!(self.buffer.len() as u64, pending.bytes);
        if let Err(error) = self.file.write_all_at(&self.buffer, self.position) {
            self.dirty_until = self.position + pending.bytes;
            return Err(self.classify_io_error("write to the Raft log", &error));
        }
        self.pending = Some(pending);
        Ok(())
    }

    /// Syncs the batch that was written last, if there is one. This is the second half of
    /// [`Wal::append`].
    pub fn sync_batch(&mut self) -> Result<(), WalError> {
        if let Some(failed) = &self.fatal_error {
            return Err(WalError::Fatal(failed.clone()));
        }
        let Some(pending) = self.pending.take() else {
            return Ok(());
        };
        let skip = sabotage::is(Sabotage::AckBeforeSync)
            || (is_rule_disabled(Mutant::LogSynced) && !pending.only_votes)
            || (sabotage::is(Sabotage::VoteNotSynced) && pending.only_votes);
        if !skip && let Err(error) = self.file.sync_data() {
            return Err(self.mark_failed(&format!("cannot sync the Raft log: {error}")));
        }
        self.position += pending.bytes;
        self.written += pending.bytes;
        self.next_group += 1;
        self.cursor = pending.cursor;
        self.state = pending.state;
        self.max_index = self.max_index.max(pending.max_index);
        if pending.has_purge {
            self.drop_purged_segments();
        }
        Ok(())
    }

    /// Returns the index of the last durable entry, or the purged index if that is higher.
    pub fn last_index(&self) -> Option<u64> {
        self.cursor.last
    }

    /// Returns the number of bytes made durable since the log was opened.
    pub fn written_bytes(&self) -> u64 {
        self.written
    }

    /// Describes a problem that does not block writes, such as an old segment that cannot be
    /// removed.
    pub fn warning(&self) -> Option<&str> {
        self.warning.as_deref()
    }

    /// Returns a job that zeroes the next segment in advance, or `None` if none is needed yet or
    /// one is already running. Pass its result to [`Wal::finish_preallocation`].
    pub fn start_preallocation(&mut self) -> Option<SegmentPreallocation> {
        let early = self.position < self.capacity / 2;
        if early
            || self.preallocated.is_some()
            || self.is_preallocating
            || self.fatal_error.is_some()
        {
            return None;
        }
        self.is_preallocating = true;
        Some(SegmentPreallocation::new(self.vfs.clone(), &self.dir, self.options.segment_bytes))
    }

    /// Stores the result of preallocating the next segment. A failure only makes later writes
    /// slower.
    pub fn finish_preallocation(&mut self, outcome: io::Result<PreallocatedSegmentFile>) {
        self.is_preallocating = false;
        self.preallocated = outcome.ok();
    }

    /// Closes the log with a durable end marker, so that later corruption of the last batch can be
    /// told from a torn write. The log also recovers without this call.
    pub fn close(mut self) -> io::Result<()> {
        if self.fatal_error.is_some() || self.pending.is_some() {
            return Ok(());
        }
        self.wipe_tail()
    }

    /// Validates the size and order of the records, and computes the log's state after them.
    fn plan_group(&self, records: &[RaftLogRecord]) -> Result<UnsyncedGroup, WalError> {
        let mut cursor = self.cursor;
        let mut state = self.state.clone();
        let mut max_index = None;
        let mut body = 0usize;
        for record in records {
            let bytes = record::payload_bytes(record);
            if bytes > MAX_RECORD_BYTES {
                return Err(WalError::Invalid(format!(
                    "a record of {bytes} bytes is above the limit of {MAX_RECORD_BYTES}"
                )));
            }
            body = body.saturating_add(record::RECORD_HEADER_BYTES + bytes);
            cursor.advance(record).map_err(WalError::Invalid)?;
            match record {
                RaftLogRecord::Entry { index, .. } => max_index = max_index.max(Some(*index)),
                RaftLogRecord::Vote(bytes) => state.vote = Some(bytes.clone()),
                RaftLogRecord::Committed(bytes) => state.committed = Some(bytes.clone()),
                RaftLogRecord::Purge { index, bytes } if cursor.purged == Some(*index) => {
                    state.purged = Some((*index, bytes.clone()));
                }
                RaftLogRecord::Purge { .. } | RaftLogRecord::TruncateAfter { .. } => {}
            }
        }
        if body > frame::MAX_BODY_BYTES || u32::try_from(records.len()).is_err() {
            return Err(WalError::Invalid(format!(
                "a write batch of {body} bytes is above the limit of {}",
                frame::MAX_BODY_BYTES
            )));
        }
        // Add 1 to 32 bytes of padding, to end at a multiple of 32.
        let bytes = ((GROUP_HEADER_BYTES + body) / GROUP_HEADER_BYTES + 1) * GROUP_HEADER_BYTES;
        Ok(UnsyncedGroup {
            bytes: bytes as u64,
            cursor,
            state,
            max_index,
            has_purge: records.iter().any(|r| matches!(r, RaftLogRecord::Purge { .. })),
            only_votes: records.iter().all(|r| matches!(r, RaftLogRecord::Vote(_))),
        })
    }

    fn encode(&mut self, records: &[RaftLogRecord]) {
        self.buffer.clear();
        self.buffer.resize(GROUP_HEADER_BYTES, 0);
        for record in records {
            record::encode_record(record, &mut self.buffer);
        }
        let count = u32::try_from(records.len()).expect("checked in plan");
        frame::seal_group(
            &mut self.buffer,
            self.next_group,
            count,
            self.header.salt,
            self.position,
        );
    }

    /// Ensures that a batch of `bytes` fits, by starting a new segment if necessary.
    fn ensure_space(
        &mut self,
        bytes: u64,
        has_entries: bool,
        purges: bool,
    ) -> Result<(), WalError> {
        // Keep 64 bytes free for the marker after the last batch.
        let end = self.position + bytes + 2 * GROUP_HEADER_BYTES as u64;
        let reserve = RESERVE_BYTES.min(self.capacity / 16);
        if end + reserve <= self.capacity {
            return Ok(());
        }
        // If there is no space for a new segment, records other than entries may use the reserve.
        // Its second half is only for purge records, because they free space.
        let own_reserve = match (has_entries, purges) {
            (true, _) => reserve,
            (false, false) => reserve / 2,
            (false, true) => 0,
        };
        match self.roll_segment(bytes) {
            Err(WalError::Full(_)) if end + own_reserve <= self.capacity => Ok(()),
            outcome => outcome,
        }
    }

    /// Switches to a new segment that is large enough for a batch of `bytes`.
    fn roll_segment(&mut self, bytes: u64) -> Result<(), WalError> {
        let number = self.header.number + 1;
        let header = SegmentHeader {
            number,
            first_group: self.next_group,
            salt: segment::derive_salt(self.options.salt, number),
            bytes: 0,
        };
        let head = encode_segment_start(&header, self.cursor.last, &self.state);
        let least = head.len() as u64 + bytes + 4 * GROUP_HEADER_BYTES as u64;
        let required_bytes = self.options.segment_bytes.max(least + RESERVE_BYTES.min(least / 8));
        let fresh = match self.preallocated.take() {
            Some(ahead) if ahead.bytes >= required_bytes => Ok(ahead),
            _ => PreallocatedSegmentFile::create_now(&*self.vfs, &self.dir, required_bytes),
        };
        let mut fresh =
            fresh.map_err(|e| self.classify_io_error("create the next Raft log segment", &e))?;
        let header = SegmentHeader { bytes: fresh.bytes, ..header };
        let head = encode_segment_start(&header, self.cursor.last, &self.state);
        let path = self.dir.join(segment::file_name(number));
        if let Err(error) = fresh.file.write_all_at(&head, 0) {
            let _ = self.vfs.remove(&fresh.path);
            return Err(self.classify_io_error("write the next Raft log segment", &error));
        }
        if let Err(error) = fresh.file.sync_data() {
            return Err(self.mark_failed(&format!("cannot sync the next segment: {error}")));
        }
        if let Err(error) = self.vfs.rename(&fresh.path, &path) {
            let _ = self.vfs.remove(&fresh.path);
            return Err(self.classify_io_error("rename the next Raft log segment", &error));
        }
        if let Err(error) = sync_dir(&*self.vfs, &self.dir) {
            return Err(self.mark_failed(&format!("cannot sync {}: {error}", self.dir.display())));
        }
        // Write the continuation marker only now that the next file is durable. Otherwise a crash
        // would look like the loss of that file.
        let sealed = seal_segment(
            &mut *self.file,
            self.header.salt,
            self.capacity,
            self.position,
            self.next_group,
        );
        self.closed_segments.push_back(ClosedSegment {
            number: self.header.number,
            max_index: self.max_index.take(),
        });
        self.file = fresh.file;
        self.capacity = fresh.bytes;
        self.header = header;
        self.position = head.len() as u64;
        self.dirty_until = self.position;
        self.next_group += 1;
        // The log has switched to the new file even if this failed, because the old file must not
        // get another batch.
        match sealed {
            Err(error) if !is_resource_exhausted(&error) => {
                return Err(
                    self.mark_failed(&format!("cannot close the previous segment: {error}"))
                );
            }
            // The disk is full although the space was allocated. The next start writes the marker.
            _ => {}
        }
        self.drop_purged_segments();
        Ok(())
    }

    /// Zeroes any leftover data after the log's end, writes an end marker, and syncs.
    fn wipe_tail(&mut self) -> io::Result<()> {
        let mark_end = self.position + GROUP_HEADER_BYTES as u64;
        if mark_end <= self.capacity {
            const STEP: u64 = 1024 * 1024;
            let mut bytes = GroupHeader::mark(self.next_group).encode(self.header.salt).to_vec();
            let mut at = self.position;
            loop {
                let end = self.dirty_until.min(at + STEP);
                bytes.resize(bytes.len().max(end.saturating_sub(at) as usize), 0);
                self.file.write_all_at(&bytes, at)?;
                at += bytes.len() as u64;
                if at >= self.dirty_until {
                    break;
                }
                bytes.clear();
            }
        }
        self.file.sync_data()?;
        self.dirty_until = self.position;
        Ok(())
    }

    /// Removes the segments whose entries are all purged, oldest first. Each removal is synced
    /// before the next, because a gap would look like a lost file.
    fn drop_purged_segments(&mut self) {
        let Some(purged) = self.cursor.purged else {
            return;
        };
        self.warning = None;
        while let Some(oldest) = self.closed_segments.front().copied() {
            if oldest.max_index > Some(purged) {
                return;
            }
            let path = self.dir.join(segment::file_name(oldest.number));
            let removed = match self.vfs.remove(&path) {
                Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
                other => other,
            };
            if let Err(error) = removed.and_then(|()| self.vfs.sync_dir(&self.dir)) {
                self.warning = Some(format!("cannot remove {}: {error}", path.display()));
                return;
            }
            self.closed_segments.pop_front();
        }
    }

    fn classify_io_error(&mut self, doing: &str, error: &io::Error) -> WalError {
        if is_resource_exhausted(error) {
            WalError::Full(format!("cannot {doing}: {error}"))
        } else {
            self.mark_failed(&format!("cannot {doing}: {error}"))
        }
    }

    fn mark_failed(&mut self, what: &str) -> WalError {
        self.fatal_error = Some(what.to_string());
        WalError::Fatal(what.to_string())
    }
}

/// Writes the continuation marker at the end of a segment whose successor is already durable.
fn seal_segment(
    file: &mut dyn VFile,
    salt: u64,
    capacity: u64,
    position: u64,
    next_group: u64,
) -> io::Result<()> {
    // `ensure_space` leaves space for the marker, but a file written by something else may have
    // none.
    if position + GROUP_HEADER_BYTES as u64 > capacity {
        return Ok(());
    }
    file.write_all_at(&GroupHeader::continued(next_group).encode(salt), position)?;
    file.sync_data()
}

/// Encodes the start of a segment: its header, and a first batch that repeats the log's current
/// state.
fn encode_segment_start(
    header: &SegmentHeader,
    last: Option<u64>,
    state: &SegmentPreamble,
) -> Vec<u8> {
    let mut group = vec![0u8; GROUP_HEADER_BYTES];
    record::encode_position(last, &mut group);
    let mut count = 1;
    let records = [
        state.vote.clone().map(RaftLogRecord::Vote),
        state.committed.clone().map(RaftLogRecord::Committed),
        state.purged.clone().map(|(index, bytes)| RaftLogRecord::Purge { index, bytes }),
    ];
    for record in records.into_iter().flatten() {
        record::encode_record(&record, &mut group);
        count += 1;
    }
    frame::seal_group(&mut group, header.first_group, count, header.salt, HEADER_BYTES);
    let mut out = header.encode();
    out.extend_from_slice(&group);
    out
}

/// Creates the first segment of a new log.
fn create_first_segment(
    vfs: &dyn Vfs,
    dir: &Path,
    options: &WalOptions,
) -> Result<(), WalOpenError> {
    let bytes = options.segment_bytes.max(4 * HEADER_BYTES);
    let salt = segment::derive_salt(options.salt, 1);
    let header = SegmentHeader { number: 1, first_group: 1, salt, bytes };
    let head = encode_segment_start(&header, None, &SegmentPreamble::default());
    let path = dir.join(segment::file_name(1));
    let make = || -> io::Result<()> {
        let mut fresh = PreallocatedSegmentFile::create_now(vfs, dir, bytes)?;
        fresh.file.write_all_at(&head, 0)?;
        fresh.file.sync_data()?;
        vfs.rename(&fresh.path, &path)?;
        sync_dir(vfs, dir)
    };
    make().map_err(|e| io_error("make", &path, e))
}

fn sync_dir(vfs: &dyn Vfs, dir: &Path) -> io::Result<()> {
    if sabotage::is(Sabotage::DirNotSynced) {
        return Ok(());
    }
    vfs.sync_dir(dir)
}
