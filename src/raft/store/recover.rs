//! Reads the Raft log at startup, and decides whether invalid data in it was ever acknowledged.
//!
//! An unacknowledged write that a power failure interrupted is discarded. Any other damage, and any
//! doubtful case, prevents startup, because a coordinator that forgets a vote can help to elect two
//! leaders in one term. [`super::frame`] explains how the cases are told apart.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::cursor::{LogCursor, index_text};
use super::frame::{self, DecodedHeader, GROUP_HEADER_BYTES, GroupHeader, GroupKind};
use super::outcome::{RecoveredLog, WalOpenError};
use super::record::{self, RaftLogRecord, StoredRecord};
use super::sabotage::{self, Sabotage};
use super::segment::{self, HEADER_BYTES, SegmentHeader, SegmentHeaderError};
use super::vfs::{OpenMode, VFile, Vfs};

/// Number of bytes read at a time when scanning past the log's end. It is a multiple of the batch
/// header size.
const TAIL_STEP_BYTES: usize = 256 * 1024;

/// A segment that is no longer written to.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClosedSegment {
    pub number: u64,
    /// The highest entry index in the segment, even if that entry was truncated later.
    pub max_index: Option<u64>,
}

/// The result of reading a log directory: the recovered records, and the position at which writing
/// continues.
pub(super) struct ScannedLog {
    pub recovered: RecoveredLog,
    pub cursor: LogCursor,
    pub closed: Vec<ClosedSegment>,
    /// The open file of the last segment.
    pub file: Box<dyn VFile>,
    pub path: PathBuf,
    pub header: SegmentHeader,
    pub max_index: Option<u64>,
    pub capacity: u64,
    /// File offset at which the next write batch starts.
    pub position: u64,
    /// Sequence number of the next write batch.
    pub next_group: u64,
    /// File offset of the last write batch. Only this batch may be unsynced, because each batch is
    /// written after its predecessor was synced.
    pub last_group_offset: u64,
    /// File offset at which the non-zero data ends.
    pub dirty_until: u64,
    /// The second-to-last segment, if a crash prevented its continuation marker from being written.
    pub unsealed: Option<UnsealedSegment>,
}

/// A segment that has a successor but no continuation marker.
pub(super) struct UnsealedSegment {
    pub file: Box<dyn VFile>,
    pub salt: u64,
    pub capacity: u64,
    /// File offset at which the segment's write batches end.
    pub position: u64,
    /// Sequence number of the first write batch in the next segment.
    pub next_group: u64,
}

/// Reads the log in `dir`. Returns `None` if there is no log.
pub(super) fn read_log(vfs: &dyn Vfs, dir: &Path) -> Result<Option<ScannedLog>, WalOpenError> {
    let names = vfs.list(dir).map_err(|e| io_error("list", dir, e))?;
    let mut numbers: Vec<u64> = names.iter().filter_map(|n| segment::parse_file_name(n)).collect();
    numbers.sort_unstable();
    let mut segments = Vec::with_capacity(numbers.len());
    for number in numbers {
        segments.push(OpenSegment::open(vfs, dir, number)?);
    }
    for pair in segments.windows(2) {
        if pair[1].header.number != pair[0].header.number + 1 {
            return Err(WalOpenError::Corrupt {
                file: dir.join(segment::file_name(pair[0].header.number + 1)),
                offset: 0,
                what: format!(
                    "the file is missing, although {} exists",
                    segment::file_name(pair[1].header.number)
                ),
            });
        }
    }
    let Some(mut last) = segments.pop() else {
        return Ok(None);
    };
    let mut replay = LogReplay::default();
    let mut closed = Vec::with_capacity(segments.len());
    let mut expected = segments.first().unwrap_or(&last).header.first_group;
    let successors: Vec<u64> = segments
        .iter()
        .skip(1)
        .chain(std::iter::once(&last))
        .map(|segment| segment.header.first_group)
        .collect();
    let mut unsealed = None;
    for (mut segment, successor) in segments.into_iter().zip(successors) {
        segment.check_first_group(expected)?;
        let end = segment.read_groups(&mut replay, Some(successor))?;
        expected = end.next_group;
        let sealed = segment.is_sealed(&end)?;
        unsealed = (!sealed).then(|| UnsealedSegment {
            salt: segment.header.salt,
            capacity: segment.reader.file_bytes,
            position: end.position,
            next_group: end.next_group,
            file: segment.reader.file,
        });
        closed.push(ClosedSegment {
            number: segment.header.number,
            max_index: replay.segment_max_index.take(),
        });
    }
    last.check_first_group(expected)?;
    let end = last.read_groups(&mut replay, None)?;
    let max_index = replay.segment_max_index.take();
    let cursor = replay.cursor;
    let recovered = replay
        .finish(end.dirty_until.saturating_sub(end.position))
        .map_err(|what| last.corrupt(HEADER_BYTES, what))?;
    Ok(Some(ScannedLog {
        recovered,
        cursor,
        closed,
        header: last.header,
        max_index,
        capacity: last.reader.file_bytes,
        position: end.position,
        next_group: end.next_group,
        last_group_offset: end.last_group_offset,
        dirty_until: end.dirty_until,
        unsealed,
        path: last.path,
        file: last.reader.file,
    }))
}

/// Wraps an I/O error with the operation and path that failed.
pub(super) fn io_error(doing: &'static str, path: &Path, source: io::Error) -> WalOpenError {
    WalOpenError::Io { doing, path: path.to_path_buf(), source }
}

/// Rebuilds the log's contents record by record.
#[derive(Default)]
struct LogReplay {
    cursor: LogCursor,
    started: bool,
    /// Entries up to this index were in segments that no longer exist, so a purge record must
    /// include them.
    absent_until: Option<u64>,
    recovered: RecoveredLog,
    segment_max_index: Option<u64>,
}

impl LogReplay {
    fn apply_record(&mut self, stored: StoredRecord) -> Result<(), String> {
        let record = match stored {
            StoredRecord::Position(last) => {
                if !self.started {
                    self.started = true;
                    self.cursor.last = last;
                    self.absent_until = last;
                } else if self.cursor.last != last {
                    return Err(format!(
                        "this segment continues after entry {}, but the one before it ends \
                         with {}",
                        index_text(last),
                        index_text(self.cursor.last)
                    ));
                }
                return Ok(());
            }
            StoredRecord::Record(record) => record,
        };
        self.cursor.advance(&record)?;
        match record {
            RaftLogRecord::Entry { index, bytes } => {
                self.segment_max_index = self.segment_max_index.max(Some(index));
                self.recovered.entries.push((index, bytes));
            }
            RaftLogRecord::TruncateAfter { index } => {
                let entries = &mut self.recovered.entries;
                let keep = entries.partition_point(|(at, _)| Some(*at) <= index);
                entries.truncate(keep);
                self.absent_until = self.absent_until.min(index);
            }
            RaftLogRecord::Vote(bytes) => self.recovered.vote = Some(bytes),
            RaftLogRecord::Committed(bytes) => self.recovered.committed = Some(bytes),
            RaftLogRecord::Purge { index, bytes } => {
                let old = self.recovered.purged.as_ref().map(|(index, _)| *index);
                if old <= Some(index) {
                    self.recovered.purged = Some((index, bytes));
                }
            }
        }
        Ok(())
    }

    fn finish(mut self, cut_bytes: u64) -> Result<RecoveredLog, String> {
        let purged = self.recovered.purged.as_ref().map(|(index, _)| *index);
        if self.absent_until > purged {
            return Err(format!(
                "entries up to {} are missing, but only those up to {} were purged: an \
                 older file of the log is gone",
                index_text(self.absent_until),
                index_text(purged)
            ));
        }
        let entries = &mut self.recovered.entries;
        let gone = entries.partition_point(|(at, _)| Some(*at) <= purged);
        entries.drain(..gone);
        self.recovered.discarded_bytes = cut_bytes;
        Ok(self.recovered)
    }
}

/// The position at which a segment's write batches end.
struct SegmentEnd {
    position: u64,
    next_group: u64,
    last_group_offset: u64,
    dirty_until: u64,
}

struct OpenSegment {
    path: PathBuf,
    header: SegmentHeader,
    reader: ChunkedReader,
}

impl OpenSegment {
    fn open(vfs: &dyn Vfs, dir: &Path, number: u64) -> Result<Self, WalOpenError> {
        let path = dir.join(segment::file_name(number));
        let (header, reader) = open_header(vfs, &path)?;
        if header.bytes > reader.file_bytes {
            return Err(WalOpenError::Corrupt {
                file: path,
                offset: reader.file_bytes,
                what: format!("the file is truncated; it had {} bytes", header.bytes),
            });
        }
        if header.number != number {
            return Err(WalOpenError::Corrupt {
                file: path,
                offset: 16,
                what: format!("the header says that this is segment {}", header.number),
            });
        }
        Ok(Self { path, header, reader })
    }

    fn check_first_group(&self, expected: u64) -> Result<(), WalOpenError> {
        if self.header.first_group != expected {
            return Err(self.corrupt(
                24,
                format!(
                    "the segment starts with write batch {}, but {expected} was expected",
                    self.header.first_group
                ),
            ));
        }
        Ok(())
    }

    fn corrupt(&self, offset: u64, what: String) -> WalOpenError {
        WalOpenError::Corrupt { file: self.path.clone(), offset, what }
    }

    /// Replays write batches up to batch number `until`, which is the first of the next segment, or
    /// to the end of the log if `until` is `None`.
    fn read_groups(
        &mut self,
        replay: &mut LogReplay,
        until: Option<u64>,
    ) -> Result<SegmentEnd, WalOpenError> {
        let mut position = HEADER_BYTES;
        let mut last_group_offset = position;
        let mut group = self.header.first_group;
        while until != Some(group) {
            match self.read_group(position, group, replay)? {
                Some(next) => {
                    last_group_offset = position;
                    position = next;
                    group += 1;
                }
                None => {
                    if let Some(until) = until {
                        return Err(self.corrupt(
                            position,
                            format!(
                                "write batch {group} is missing, although it was acknowledged \
                                 (the next segment starts with batch {until})"
                            ),
                        ));
                    }
                    if group == self.header.first_group {
                        return Err(self.corrupt(
                            position,
                            "the first write batch is missing, although it was synced before the \
                             segment got its file name"
                                .to_string(),
                        ));
                    }
                    let dirty_until = self.check_tail(position, group)?;
                    return Ok(SegmentEnd {
                        position,
                        next_group: group,
                        last_group_offset,
                        dirty_until,
                    });
                }
            }
        }
        Ok(SegmentEnd { position, next_group: group, last_group_offset, dirty_until: position })
    }

    /// True if the segment's write batches are followed by a continuation marker.
    fn is_sealed(&mut self, end: &SegmentEnd) -> Result<bool, WalOpenError> {
        let bytes = self.read_bytes(end.position, GROUP_HEADER_BYTES as u64)?;
        let seal = DecodedHeader::Intact(GroupHeader::continued(end.next_group));
        Ok(GroupHeader::decode(&bytes, self.header.salt) == seal)
    }

    /// Replays the write batch at offset `at`, and returns the offset after it. Returns `None` if
    /// the log appears to end here.
    fn read_group(
        &mut self,
        at: u64,
        group: u64,
        replay: &mut LogReplay,
    ) -> Result<Option<u64>, WalOpenError> {
        let bytes = self.read_bytes(at, GROUP_HEADER_BYTES as u64)?;
        let head = match GroupHeader::decode(&bytes, self.header.salt) {
            DecodedHeader::Intact(head) => head,
            DecodedHeader::Absent | DecodedHeader::Partial => return Ok(None),
            DecodedHeader::Damaged => {
                return Err(self.corrupt(
                    at,
                    format!("the header of write batch {group} was written and is damaged"),
                ));
            }
        };
        if head.group != group {
            return Err(self.corrupt(
                at,
                format!("found write batch {}, but batch {group} was expected", head.group),
            ));
        }
        match head.kind {
            GroupKind::Group => {}
            GroupKind::Mark => return Ok(None),
            GroupKind::Continued => {
                let next = segment::file_name(self.header.number + 1);
                return Err(self.corrupt(
                    at,
                    format!(
                        "the log continues in {next} with write batch {group}, but that file is \
                         gone"
                    ),
                ));
            }
        }
        let start = at + GROUP_HEADER_BYTES as u64;
        let end = start + u64::from(head.body_bytes);
        if end > self.reader.file_bytes {
            return Err(self.corrupt(
                at,
                format!(
                    "write batch {group} extends past the end of the file: the file is truncated"
                ),
            ));
        }
        let body = self.read_bytes(start, u64::from(head.body_bytes))?;
        if frame::body_crc(self.header.salt, group, &body) != head.body_crc {
            let torn = frame::may_be_torn(&head, &body, start);
            if torn && !sabotage::is(Sabotage::TornTailAccepted) {
                return Ok(None);
            }
            if !torn && !sabotage::is(Sabotage::CrcIgnored) {
                return Err(self.corrupt(
                    at,
                    format!(
                        "write batch {group} ({} records) was written completely, but its \
                         checksum is wrong",
                        head.records
                    ),
                ));
            }
        }
        record::decode_records(&body, head.records, |stored| replay.apply_record(stored))
            .map_err(|what| self.corrupt(at, format!("write batch {group}: {what}")))?;
        Ok(Some(end))
    }

    /// Scans the rest of the file for a later batch, which would prove that batch `group` was
    /// acknowledged and is damaged. Returns the offset at which the non-zero data ends.
    fn check_tail(&mut self, from: u64, group: u64) -> Result<u64, WalOpenError> {
        // Reuse one buffer, because the page faults of a new buffer would cost more than the read.
        let mut buffer = vec![0u8; TAIL_STEP_BYTES];
        let mut dirty_until = from;
        let mut at = from;
        while at < self.reader.file_bytes {
            let step = (buffer.len() as u64).min(self.reader.file_bytes - at) as usize;
            let bytes = &mut buffer[..step];
            let read = self.reader.file.read_at(bytes, at);
            let got = read.map_err(|e| io_error("read", &self.path, e))?;
            let bytes = &bytes[..got];
            if got == 0 {
                break;
            }
            // Fast path: the tail is usually most of the file, and nearly always all zeros.
            let slots = if frame::is_zero(bytes) { &[] } else { bytes };
            for (nth, slot) in slots.chunks(GROUP_HEADER_BYTES).enumerate() {
                let offset = at + (nth * GROUP_HEADER_BYTES) as u64;
                if !frame::is_zero(slot) {
                    dirty_until = offset + slot.len() as u64;
                }
                if GroupHeader::has_magic(slot)
                    && let DecodedHeader::Intact(head) = GroupHeader::decode(slot, self.header.salt)
                    && head.group > group
                {
                    return Err(self.corrupt(
                        from,
                        format!(
                            "write batch {group} is damaged, although it was acknowledged (batch \
                             {} at byte {offset} was started after it)",
                            head.group
                        ),
                    ));
                }
            }
            at += got as u64;
        }
        Ok(dirty_until)
    }

    fn read_bytes(&mut self, at: u64, bytes: u64) -> Result<Bytes, WalOpenError> {
        self.reader.read_bytes(at, bytes).map_err(|e| io_error("read", &self.path, e))
    }
}

fn open_header(vfs: &dyn Vfs, path: &Path) -> Result<(SegmentHeader, ChunkedReader), WalOpenError> {
    let file = vfs.open(path, OpenMode::Existing).map_err(|e| io_error("open", path, e))?;
    let mut reader = ChunkedReader::new(file).map_err(|e| io_error("read", path, e))?;
    let bytes = reader.read_bytes(0, HEADER_BYTES).map_err(|e| io_error("read", path, e))?;
    match SegmentHeader::decode(&bytes) {
        Ok(header) => Ok((header, reader)),
        Err(SegmentHeaderError::Version(found)) => Err(WalOpenError::Version {
            file: path.to_path_buf(),
            found,
            known: segment::SEGMENT_FORMAT_VERSION,
        }),
        Err(SegmentHeaderError::Damaged(what)) => Err(WalOpenError::Corrupt {
            file: path.to_path_buf(),
            offset: 0,
            what: what.to_string(),
        }),
    }
}

/// Reads a file in large chunks and returns slices of them without copying. An entry therefore
/// keeps only its chunk in memory, and not the whole segment.
struct ChunkedReader {
    file: Box<dyn VFile>,
    file_bytes: u64,
    chunk: Bytes,
    chunk_offset: u64,
}

impl ChunkedReader {
    const CHUNK_BYTES: u64 = 1024 * 1024;

    fn new(file: Box<dyn VFile>) -> io::Result<Self> {
        Ok(Self { file_bytes: file.len()?, file, chunk: Bytes::new(), chunk_offset: 0 })
    }

    /// Returns `bytes` bytes from offset `at`, or fewer at the end of the file.
    fn read_bytes(&mut self, at: u64, bytes: u64) -> io::Result<Bytes> {
        let bytes = bytes.min(self.file_bytes.saturating_sub(at));
        let chunk_end = self.chunk_offset + self.chunk.len() as u64;
        if at < self.chunk_offset || at + bytes > chunk_end {
            let want = bytes.max(Self::CHUNK_BYTES).min(self.file_bytes.saturating_sub(at));
            let mut chunk = vec![0u8; want as usize];
            let got = self.file.read_at(&mut chunk, at)?;
            if got as u64 != want {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            self.chunk = Bytes::from(chunk);
            self.chunk_offset = at;
        }
        let start = (at - self.chunk_offset) as usize;
        Ok(self.chunk.slice(start..start + bytes as usize))
    }
}
