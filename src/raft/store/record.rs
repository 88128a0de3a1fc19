//! The records of the Raft write-ahead log, and their encoding within a write batch.
//!
//! Records have no checksum of their own, because the batch's checksum covers them (see `frame`).
//! Decoding validates every length, and returns an error instead of panicking.

use bytes::Bytes;

/// One record in the Raft write-ahead log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RaftLogRecord {
    /// A Raft log entry. Its index must be one higher than that of the previous entry.
    Entry {
        index: u64,
        /// The encoded entry, which the store does not interpret.
        bytes: Bytes,
    },
    /// Discards all entries after `index`, or all entries if `index` is `None`.
    TruncateAfter {
        /// The last index that is kept.
        index: Option<u64>,
    },
    /// The coordinator's Raft vote. The newest such record is the valid one.
    Vote(Bytes),
    /// The last known commit position. It is only a hint, and the newest such record is the valid
    /// one.
    Committed(Bytes),
    /// States that a snapshot contains all entries up to `index`, so that they may be deleted.
    Purge {
        /// The last index that may be deleted.
        index: u64,
        /// The encoded log id, which the store does not interpret.
        bytes: Bytes,
    },
}

/// Size of a record's header: length, kind, three zero bytes, and index.
pub(super) const RECORD_HEADER_BYTES: usize = 16;

/// Maximum payload of one record. It is far above the entry size limit, and prevents length
/// overflows.
pub const MAX_RECORD_BYTES: usize = 256 * 1024 * 1024;

const ENTRY: u8 = 1;
const TRUNCATE_AFTER: u8 = 2;
const TRUNCATE_ALL: u8 = 3;
const VOTE: u8 = 4;
const COMMITTED: u8 = 5;
const PURGE: u8 = 6;
const POSITION: u8 = 7;
const POSITION_EMPTY: u8 = 8;

/// An item in a write batch: a caller's record, or the position that the log writes at the start of
/// each segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum StoredRecord {
    Record(RaftLogRecord),
    /// The index of the last entry before this segment, so that the segment can be read without its
    /// predecessors.
    Position(Option<u64>),
}

/// Appends the bytes of a record to `out`.
pub(super) fn encode_record(record: &RaftLogRecord, out: &mut Vec<u8>) {
    match record {
        RaftLogRecord::Entry { index, bytes } => write_record(out, ENTRY, *index, bytes),
        RaftLogRecord::TruncateAfter { index: Some(index) } => {
            write_record(out, TRUNCATE_AFTER, *index, &[])
        }
        RaftLogRecord::TruncateAfter { index: None } => write_record(out, TRUNCATE_ALL, 0, &[]),
        RaftLogRecord::Vote(bytes) => write_record(out, VOTE, 0, bytes),
        RaftLogRecord::Committed(bytes) => write_record(out, COMMITTED, 0, bytes),
        RaftLogRecord::Purge { index, bytes } => write_record(out, PURGE, *index, bytes),
    }
}

/// Appends the bytes of a segment's starting position to `out`.
pub(super) fn encode_position(last: Option<u64>, out: &mut Vec<u8>) {
    match last {
        Some(index) => write_record(out, POSITION, index, &[]),
        None => write_record(out, POSITION_EMPTY, 0, &[]),
    }
}

/// Returns the size of a record's payload.
pub(super) fn payload_bytes(record: &RaftLogRecord) -> usize {
    match record {
        RaftLogRecord::Entry { bytes, .. }
        | RaftLogRecord::Vote(bytes)
        | RaftLogRecord::Committed(bytes)
        | RaftLogRecord::Purge { bytes, .. } => bytes.len(),
        RaftLogRecord::TruncateAfter { .. } => 0,
    }
}

fn write_record(out: &mut Vec<u8>, kind: u8, index: u64, bytes: &[u8]) {
    let length = u32::try_from(bytes.len()).expect("checked against MAX_RECORD_BYTES");
    out.extend_from_slice(&length.to_le_bytes());
    out.extend_from_slice(&[kind, 0, 0, 0]);
    out.extend_from_slice(&index.to_le_bytes());
    out.extend_from_slice(bytes);
}

/// Decodes `count` records from a write batch's body, and passes them to `each`. The payloads share
/// the body's memory, and trailing padding is ignored.
pub(super) fn decode_records(
    body: &Bytes,
    count: u32,
    mut each: impl FnMut(StoredRecord) -> Result<(), String>,
) -> Result<(), String> {
    let mut at = 0usize;
    for _ in 0..count {
        let Some(head) = body.get(at..at + RECORD_HEADER_BYTES) else {
            return Err("a record's header extends past the end of its write batch".to_string());
        };
        let length = u32_at(head, 0) as usize;
        let index = u64_at(head, 8);
        if head[5..8] != [0, 0, 0] {
            return Err("a record's reserved bytes are not zero".to_string());
        }
        let start = at + RECORD_HEADER_BYTES;
        let end = start.saturating_add(length);
        if end > body.len() {
            return Err("a record extends past the end of its write batch".to_string());
        }
        let bytes = || body.slice(start..end);
        let stored = match head[4] {
            ENTRY => StoredRecord::Record(RaftLogRecord::Entry { index, bytes: bytes() }),
            TRUNCATE_AFTER => {
                StoredRecord::Record(RaftLogRecord::TruncateAfter { index: Some(index) })
            }
            TRUNCATE_ALL => StoredRecord::Record(RaftLogRecord::TruncateAfter { index: None }),
            VOTE => StoredRecord::Record(RaftLogRecord::Vote(bytes())),
            COMMITTED => StoredRecord::Record(RaftLogRecord::Committed(bytes())),
            PURGE => StoredRecord::Record(RaftLogRecord::Purge { index, bytes: bytes() }),
            POSITION => StoredRecord::Position(Some(index)),
            POSITION_EMPTY => StoredRecord::Position(None),
            kind => return Err(format!("unknown record type {kind}")),
        };
        each(stored)?;
        at = end;
    }
    Ok(())
}

/// Reads a little-endian number; the caller has checked the length.
pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

/// Reads a little-endian number; the caller has checked the length.
pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}
