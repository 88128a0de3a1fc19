//! The files of `pg_wal`, and the arithmetic of their pages and records.

use std::path::Path;

use regent_core::role::Lsn;

use super::timeline_history::Line;
use crate::error::DiskError;
use crate::postgres::pgdata::durable;

pub(crate) const PAGE: u64 = 8192;

pub(crate) const PAGE_HEADER: u64 = 24;

pub(crate) const LONG_HEADER: u64 = 40;

/// Where a record of `bytes` that begins at `at` ends, rounded up as the server does. Page headers
/// that it crosses are not part of its length.
pub(crate) fn end_of_record(at: Lsn, bytes: u64, segment_bytes: u64) -> Lsn {
    let mut left = bytes.next_multiple_of(8);
    let mut position = at.0;
    loop {
        let room = PAGE - position % PAGE;
        if left <= room {
            return Lsn(position + left);
        }
        left -= room;
        position += room;
        position += if position.is_multiple_of(segment_bytes) { LONG_HEADER } else { PAGE_HEADER };
    }
}

/// Where the record begins that follows the end of another one: behind the header, if a page begins there.
pub(crate) fn record_from(end: Lsn, segment_bytes: u64) -> Lsn {
    match end.0 {
        at if at.is_multiple_of(segment_bytes) => Lsn(at + LONG_HEADER),
        at if at.is_multiple_of(PAGE) => Lsn(at + PAGE_HEADER),
        _ => end,
    }
}

/// The segments in the WAL directory: timeline and name.
pub(crate) fn files(dir: &Path) -> Result<Vec<(u32, String)>, DiskError> {
    let names = durable::names(&dir.join("pg_wal"))?.into_iter().filter(|name| name.len() == 24);
    let timeline = |name: &str| u32::from_str_radix(name.get(..8)?, 16).ok();
    Ok(names.filter_map(|name| Some((timeline(&name)?, name))).collect())
}

/// The newest timeline that has WAL here. Segments prepared for later carry it too.
pub(crate) fn newest_timeline(dir: &Path, at_least: u32) -> Result<u32, DiskError> {
    Ok(files(dir)?.into_iter().map(|(timeline, _)| timeline).fold(at_least, u32::max))
}

/// The name of the segment that holds `at`, without its timeline.
pub(crate) fn segment_number(at: Lsn, segment_bytes: u64) -> String {
    let (per_id, number) = ((1u64 << 32) / segment_bytes, at.0 / segment_bytes);
    format!("{:08X}{:08X}", number / per_id, number % per_id)
}

/// The files that hold `from..to` on `line`, oldest first.
pub(crate) fn segments(line: &Line, from: Lsn, to: Lsn, segment_bytes: u64) -> Vec<String> {
    let mut names = Vec::new();
    for (timeline, begin, end) in line.pieces(from, to) {
        for number in begin.0 / segment_bytes..=(end.0 - 1) / segment_bytes {
            let at = Lsn(number * segment_bytes);
            names.push(format!("{timeline:08X}{}", segment_number(at, segment_bytes)));
        }
    }
    names
}
