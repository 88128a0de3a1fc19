//! Reads a log back, and decides the one hard question: was what is broken ever acknowledged?
//!
//! If not, it is the rest of a write that a power cut interrupted, and is cut off. If it was, the
//! node must not go on: a vote may be among it, and a node that forgets a vote can help to elect
//! two leaders in one term. When in doubt this file refuses. How the two are told apart is in
//! [`super::frame`].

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

/// How much of the tail is looked at in one go; a multiple of the size of a head.
const TAIL_STEP_BYTES: usize = 256 * 1024;

/// A segment before the last one.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClosedSegment {
    /// Its number.
    pub number: u64,
    /// The highest entry in it, even if it was truncated later.
    pub max_index: Option<u64>,
}

/// What was found in the directory of a log.
pub(super) struct ScannedLog {
    pub recovered: RecoveredLog,
    pub cursor: LogCursor,
    pub closed: Vec<ClosedSegment>,
    /// The last segment, open.
    pub file: Box<dyn VFile>,
    pub path: PathBuf,
    pub header: SegmentHeader,
    pub max_index: Option<u64>,
    pub capacity: u64,
    /// Where the next group goes.
    pub position: u64,
    /// Its number.
    pub next_group: u64,
    /// Where the last group begins: the only one that may not be on the disk, because each is
    /// written after the one before it was synced.
    pub last_group_offset: u64,
    /// Up to where there is something else than zeros.
    pub dirty_until: u64,
    /// The segment before the last one, if its continuation is not there: a crash came between.
    pub unsealed: Option<UnsealedSegment>,
}

/// A segment that has a successor and does not say so.
pub(super) struct UnsealedSegment {
    pub file: Box<dyn VFile>,
    pub salt: u64,
    pub capacity: u64,
    /// Where its groups end.
    pub position: u64,
    /// The group that its successor begins with.
    pub next_group: u64,
}

/// Reads the log in `dir`; `None` if there is none.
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

/// Wraps an error of the disk.
pub(super) fn io_error(doing: &'static str, path: &Path, source: io::Error) -> WalOpenError {
    WalOpenError::Io { doing, path: path.to_path_buf(), source }
}

/// State that is rebuilt record by record.
#[derive(Default)]
struct LogReplay {
    cursor: LogCursor,
    started: bool,
    /// Entries up to here were in segments that are gone: a purge mark must cover them.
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

/// Where the groups of a segment end.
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

    /// Reads groups until `until` (in a segment that has a successor) or until the log ends.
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

    /// Whether the segment says where its groups end that the log goes on in the next one.
    fn is_sealed(&mut self, end: &SegmentEnd) -> Result<bool, WalOpenError> {
        let bytes = self.read_bytes(end.position, GROUP_HEADER_BYTES as u64)?;
        let seal = DecodedHeader::Intact(GroupHeader::continued(end.next_group));
        Ok(GroupHeader::decode(&bytes, self.header.salt) == seal)
    }

    /// Reads one group; `None` when the log ends before it, as far as this place can tell.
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

    /// Looks behind the end for the proof that it is not the end; returns up to where there is
    /// something else than zeros.
    fn check_tail(&mut self, from: u64, group: u64) -> Result<u64, WalOpenError> {
        // One buffer for all: a fresh one for each step costs more in page faults than the reading.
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
            // Zero nearly always, and far the longest part of most files.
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
        Err(SegmentHeaderError::Version(found)) => {
            Err(WalOpenError::Version { file: path.to_path_buf(), found, known: segment::FORMAT })
        }
        Err(SegmentHeaderError::Damaged(what)) => Err(WalOpenError::Corrupt {
            file: path.to_path_buf(),
            offset: 0,
            what: what.to_string(),
        }),
    }
}

/// Reads a file in large chunks and hands out slices of them: entries keep a chunk alive, not the
/// whole segment, and nothing is copied.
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

    /// The bytes at `at`; fewer than asked for only at the end of the file.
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
