//! The files of `pg_wal`, and the arithmetic of their pages and records.

use std::path::Path;

use regent_core::role::Lsn;

use super::timeline_history::TimelineHistory;
use crate::error::DiskError;
use crate::postgres::pgdata::durable::{self, FileOwner};

pub(crate) const PAGE_BYTES: u64 = 8192;

pub(crate) const PAGE_HEADER_BYTES: u64 = 24;

pub(crate) const LONG_PAGE_HEADER_BYTES: u64 = 40;

/// Where a record of `bytes` that begins at `at` ends, rounded up as the server does. Page headers
/// that it crosses are not part of its length.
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

/// Where the record begins that follows the end of another one: behind the header, if a page begins there.
pub(crate) fn next_record_start(end: Lsn, segment_bytes: u64) -> Lsn {
    match end.0 {
        at if at.is_multiple_of(segment_bytes) => Lsn(at + LONG_PAGE_HEADER_BYTES),
        at if at.is_multiple_of(PAGE_BYTES) => Lsn(at + PAGE_HEADER_BYTES),
        _ => end,
    }
}

/// The segments in the WAL directory: timeline and name.
pub(crate) fn list_segments(dir: &Path) -> Result<Vec<(u32, String)>, DiskError> {
    let names = durable::list_dir(&dir.join("pg_wal"))?.into_iter().filter(|name| name.len() == 24);
    let timeline = |name: &str| u32::from_str_radix(name.get(..8)?, 16).ok();
    Ok(names.filter_map(|name| Some((timeline(&name)?, name))).collect())
}

/// The newest timeline that has WAL here. Segments prepared for later carry it too.
pub(crate) fn newest_timeline(dir: &Path, at_least: u32) -> Result<u32, DiskError> {
    Ok(list_segments(dir)?.into_iter().map(|(timeline, _)| timeline).fold(at_least, u32::max))
}

/// Keeps the only segment of the former timeline under its plain name, after a promotion.
///
/// With an archive, PostgreSQL renames the last segment of that timeline to `.partial`. If the timeline also
/// began in it, a WAL sender needs the plain name for each standby on a still older timeline.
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
            // The archive has the file as `.partial`, and must not get it as a whole segment.
            durable::write(&wal.join(format!("archive_status/{plain}.done")), "", owner)?;
            durable::copy(&wal.join(&name), &wal.join(plain), owner)?;
        }
    }
    Ok(())
}

/// The name of the segment that holds `at`, without its timeline.
pub(crate) fn segment_number(at: Lsn, segment_bytes: u64) -> String {
    let (per_id, number) = ((1u64 << 32) / segment_bytes, at.0 / segment_bytes);
    format!("{:08X}{:08X}", number / per_id, number % per_id)
}

/// The files that hold `from..to` on `line`, oldest first.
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
