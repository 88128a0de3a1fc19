//! The write-ahead log: votes, entries and marks in one sequence of files, one write and one
//! fdatasync for each group.
//!
//! It must never say "durable" before the disk did, and never go on after the disk failed. After a
//! failed fdatasync it is not known what is on the disk, and a second try may answer "fine"
//! although the data is gone. Votes and entries share one sequence, so that their order is
//! physical.
//!
//! The last bytes of each segment are kept free of entries, so that a purge mark can be written
//! when the disk is full: purging is what makes room.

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
    self, HEADER_BYTES, NEW_SEGMENT_FILE, PREALLOCATED_SEGMENT_FILE, SegmentHeader,
    SegmentPreallocation, ZeroedFile,
};
use super::vfs::{VFile, Vfs, is_resource_exhausted};
use regent_core::mutant::{Mutant, leaves_out};

pub use super::outcome::{RecoveredLog, WalError, WalOpenError, WalOptions};

const LOCK_NAME: &str = "wal.lock";
/// The reserve of a segment for other things than entries: enough for thousands of marks.
const RESERVE_BYTES: u64 = 64 * 1024;

/// Whether a log has to be there already.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogPresence {
    /// An empty one is made if there is none: this directory never had a log.
    Optional,
    /// Without one nothing is made or touched: an empty log would be a node that votes again.
    Required,
}

/// What a group changes once it is durable.
struct UnsyncedGroup {
    bytes: u64,
    cursor: LogCursor,
    state: SegmentPreamble,
    max_index: Option<u64>,
    has_purge: bool,
    only_votes: bool,
}

/// What the head of each new segment repeats, so that older segments can go.
#[derive(Clone, Default)]
struct SegmentPreamble {
    vote: Option<Bytes>,
    committed: Option<Bytes>,
    purged: Option<(u64, Bytes)>,
}

/// The log. One owner writes; it never blocks on anything but the disk.
pub struct Wal {
    vfs: Arc<dyn Vfs>,
    dir: PathBuf,
    options: WalOptions,
    file: Box<dyn VFile>,
    header: SegmentHeader,
    capacity: u64,
    position: u64,
    /// Bytes of all groups synced since the log was opened.
    written: u64,
    next_group: u64,
    /// A failed write may have left something up to here; it is zeroed before the next one.
    dirty_until: u64,
    cursor: LogCursor,
    state: SegmentPreamble,
    closed_segments: VecDeque<ClosedSegment>,
    max_index: Option<u64>,
    preallocated: Option<ZeroedFile>,
    is_preallocating: bool,
    pending: Option<UnsyncedGroup>,
    fatal_error: Option<String>,
    warning: Option<String>,
    buffer: Vec<u8>,
    _lock: Box<dyn Any + Send>,
}

impl Wal {
    /// Opens the log in `dir`, or makes an empty one if there is none. Everything that it returns
    /// is durable, even if it was not before. A process that was killed may have left an unsynced
    /// vote in the page cache. Once another node is told of that vote, it is a promise.
    pub fn open(
        vfs: Arc<dyn Vfs>,
        dir: &Path,
        options: WalOptions,
    ) -> Result<(Self, RecoveredLog), WalOpenError> {
        Self::open_as(vfs, dir, options, LogPresence::Optional)
    }

    /// [`Wal::open`], which refuses with [`OpenError::Missing`] if a log is required and not there.
    pub fn open_as(
        vfs: Arc<dyn Vfs>,
        dir: &Path,
        options: WalOptions,
        presence: LogPresence,
    ) -> Result<(Self, RecoveredLog), WalOpenError> {
        let there = segment::exists_in(&*vfs, dir).map_err(|e| io_error("list", dir, e))?;
        if presence == LogPresence::Required && !there {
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
            None if presence == LogPresence::Required => {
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
            // In this order: a mark, or a continuation, says that all before it was synced.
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

    /// Writes the last group once more, as it was read, and syncs it. A process that was killed may
    /// have left it in the page cache; one whose sync failed may have left it there marked clean,
    /// and a sync alone would then write nothing.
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

    /// Makes all records durable: one write, one fdatasync. All or nothing, in one group.
    pub fn append(&mut self, records: &[RaftLogRecord]) -> Result<(), WalError> {
        self.write_group(records)?;
        self.sync_group()
    }

    /// The first half of [`Wal::append`]: writes, and promises nothing yet.
    pub fn write_group(&mut self, records: &[RaftLogRecord]) -> Result<(), WalError> {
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

    /// The second half of [`Wal::append`]: waits for the disk. Without a written group it does
    /// nothing.
    pub fn sync_group(&mut self) -> Result<(), WalError> {
        if let Some(failed) = &self.fatal_error {
            return Err(WalError::Fatal(failed.clone()));
        }
        let Some(pending) = self.pending.take() else {
            return Ok(());
        };
        let skip = sabotage::is(Sabotage::AckBeforeSync)
            || (leaves_out(Mutant::LogSynced) && !pending.only_votes)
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

    /// The last durable entry, or the purge mark if that is higher.
    pub fn last_index(&self) -> Option<u64> {
        self.cursor.last
    }

    /// Bytes of all groups made durable since the log was opened.
    pub fn written_bytes(&self) -> u64 {
        self.written
    }

    /// What is wrong but does not stop the log, such as an old file that cannot be removed.
    pub fn warning(&self) -> Option<&str> {
        self.warning.as_deref()
    }

    /// The next segment, to be zeroed ahead of need; `None` while it is too early or under way.
    /// Give the outcome to [`Wal::prepared`].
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

    /// Takes what became of a preparation. A failure costs nothing but speed.
    pub fn finish_preallocation(&mut self, outcome: io::Result<ZeroedFile>) {
        self.is_preallocating = false;
        self.preallocated = outcome.ok();
    }

    /// Leaves a durable mark that all groups before it were synced, so that damage to the very last
    /// one is told from a torn write. For an orderly end; nothing depends on it.
    pub fn close(mut self) -> io::Result<()> {
        if self.fatal_error.is_some() || self.pending.is_some() {
            return Ok(());
        }
        self.wipe_tail()
    }

    /// Checks the records against the order of entries and works out what they change.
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
        // The fill is 1 to 32 bytes and ends at a multiple of 32.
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

    /// Makes sure that a group of `bytes` fits, in a new segment if need be.
    fn ensure_space(
        &mut self,
        bytes: u64,
        has_entries: bool,
        purges: bool,
    ) -> Result<(), WalError> {
        // 64 bytes stay free for the mark behind the last group.
        let end = self.position + bytes + 2 * GROUP_HEADER_BYTES as u64;
        let reserve = RESERVE_BYTES.min(self.capacity / 16);
        if end + reserve <= self.capacity {
            return Ok(());
        }
        // Marks may use the reserve when there is no space for a segment; the second half of it
        // is for purge marks alone, because they make space.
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

    /// Goes on in a new segment that has room for a group of `bytes`.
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
            _ => ZeroedFile::create_now(&*self.vfs, &self.dir, required_bytes),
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
        // Only now, with the next file durable: otherwise a crash would look like its loss.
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
        // The log goes on in the new file in any case: the old one must not get another group.
        match sealed {
            Err(error) if !is_resource_exhausted(&error) => {
                return Err(
                    self.mark_failed(&format!("cannot close the previous segment: {error}"))
                );
            }
            // Full, although it was allocated: the next start closes it.
            _ => {}
        }
        self.drop_purged_segments();
        Ok(())
    }

    /// Zeroes what lies behind the end, leaves a mark there, and syncs.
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

    /// Removes the segments whose entries are all purged, oldest first, each durably before the
    /// next: a gap would look like a lost file.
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

/// Writes the continuation of a segment whose successor is durable, where its groups end.
fn seal_segment(
    file: &mut dyn VFile,
    salt: u64,
    capacity: u64,
    position: u64,
    next_group: u64,
) -> io::Result<()> {
    // `make_room` leaves room for it. A file that this log did not write may have none.
    if position + GROUP_HEADER_BYTES as u64 > capacity {
        return Ok(());
    }
    file.write_all_at(&GroupHeader::continued(next_group).encode(salt), position)?;
    file.sync_data()
}

/// The first bytes of a segment: header, and a group with the state so far.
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

/// Makes the first segment of a new log.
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
        let mut fresh = ZeroedFile::create_now(vfs, dir, bytes)?;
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
