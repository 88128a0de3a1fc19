//! Lists the segment files in `pg_wal`, and computes the positions of WAL pages and records.

use std::path::Path;

use regent_core::role::Lsn;

use super::timeline_history::TimelineHistory;
use crate::error::DiskError;
use crate::postgres::pgdata::durable::{self, FileOwner};

pub(crate) const PAGE_BYTES: u64 = 8192;

pub(crate) const PAGE_HEADER_BYTES: u64 = 24;

pub(crate) const LONG_PAGE_HEADER_BYTES: u64 = 40;

/// Returns the end LSN of a record of length `bytes` that starts at `at`, aligned as PostgreSQL
/// aligns it. The length excludes any page headers that the record crosses.
pub(crate) fn end_of_record(at: Lsn, bytes: u64, segment_bytes: u64) -> Lsn {
    let mut left = bytes.next_multiple_of(8);
    let mut position = at.0;
    loop {
        let left_in_page = PAGE_BYTES - position % PAGE_BYTES;
        if left <= left_in_page {
            return Lsn(position + left);
        }
        left -= left_in_page;
        position += left_in_page;
        position += if position.is_multiple_of(segment_bytes) {
            LONG_PAGE_HEADER_BYTES
        } else {
            PAGE_HEADER_BYTES
        };
    }
}

/// Returns the start LSN of the record that follows `end`, skipping the page header if `end` is on
/// a page boundary.
pub(crate) fn next_record_start(end: Lsn, segment_bytes: u64) -> Lsn {
    match end.0 {
        at if at.is_multiple_of(segment_bytes) => Lsn(at + LONG_PAGE_HEADER_BYTES),
        at if at.is_multiple_of(PAGE_BYTES) => Lsn(at + PAGE_HEADER_BYTES),
        _ => end,
    }
}

/// Returns the timeline and file name of each segment in `pg_wal`.
pub(crate) fn list_segments(dir: &Path) -> Result<Vec<(u32, String)>, DiskError> {
    let names = durable::list_dir(&dir.join("pg_wal"))?.into_iter().filter(|name| name.len() == 24);
    let timeline = |name: &str| u32::from_str_radix(name.get(..8)?, 16).ok();
    Ok(names.filter_map(|name| Some((timeline(&name)?, name))).collect())
}

/// Returns the newest timeline among the segment files, including preallocated ones, but no less
/// than `at_least`.
pub(crate) fn newest_timeline(dir: &Path, at_least: u32) -> Result<u32, DiskError> {
    Ok(list_segments(dir)?.into_iter().map(|(timeline, _)| timeline).fold(at_least, u32::max))
}

/// After a promotion, keeps the previous timeline's segment under its normal name if that timeline
/// spans only one segment.
///
/// With archiving on, PostgreSQL renames the last segment of the previous timeline to `.partial`.
/// If the timeline also began in that segment, a WAL sender needs the normal name to serve standbys
/// that are on an even older timeline.
pub(crate) fn keep_single_segment_timeline(
    dir: &Path,
    line: &TimelineHistory,
    owner: FileOwner,
) -> Result<(), DiskError> {
    let [.., older, former] = &line.ancestors[..] else { return Ok(()) };
    let wal = dir.join("pg_wal");
    for name in durable::list_dir(&wal)? {
        let Some(plain) = name.strip_suffix(".partial") else { continue };
        let bytes = wal.join(&name).metadata().map_or(0, |file| file.len());
        if bytes > 0
            && plain == format!("{:08X}{}", former.timeline, segment_number(older.end, bytes))
        {
            // Mark the segment as archived. The archive gets it as `.partial`, and must not also
            // get it as a complete segment.
            durable::write(&wal.join(format!("archive_status/{plain}.done")), "", owner)?;
            durable::copy(&wal.join(&name), &wal.join(plain), owner)?;
        }
    }
    Ok(())
}

/// Returns the file name of the segment that contains `at`, without the timeline prefix.
pub(crate) fn segment_number(at: Lsn, segment_bytes: u64) -> String {
    let (per_id, number) = ((1u64 << 32) / segment_bytes, at.0 / segment_bytes);
    format!("{:08X}{:08X}", number / per_id, number % per_id)
}

/// Returns the names of the segment files that contain `from..to` on the timeline history `line`,
/// oldest first.
pub(crate) fn segment_names(
    line: &TimelineHistory,
    from: Lsn,
    to: Lsn,
    segment_bytes: u64,
) -> Vec<String> {
    let mut names = Vec::new();
    for (timeline, begin, end) in line.ranges_by_timeline(from, to) {
        for number in begin.0 / segment_bytes..=(end.0 - 1) / segment_bytes {
            let at = Lsn(number * segment_bytes);
            names.push(format!("{timeline:08X}{}", segment_number(at, segment_bytes)));
        }
    }
    names
}
