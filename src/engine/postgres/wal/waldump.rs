//! Reads the WAL on disk with `pg_waldump`, to find where a record ends, where the WAL ends, and
//! which transactions committed.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::time::Duration;

use regent_core::role::{Lsn, Position};

use super::interrupted_promotion;
use super::pg_wal::{PAGE_HEADER_BYTES, end_of_record, segment_names, segment_number};
use super::timeline_history::{self, TimelineHistory};
use crate::error::DiskError;
use crate::facts::{Cluster, ControlFileState, LostTransaction, LostTransactions, ShutdownWalEnd};
use crate::postgres::pgdata::durable;
use crate::postgres::programs::{FinishedProgram, PostgresPrograms};
use crate::postgres::task;

/// Time limit for one `pg_waldump` run. It allows for gigabytes of WAL, so a longer run indicates a
/// hung disk.
const SCAN_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum number of lost commits that are listed individually.
const MAX_LISTED: usize = 1000;

/// The messages that `pg_waldump` prints after the last record, and when it finds no record at all.
const END_OF_WAL_MESSAGE: &str = "error in WAL record at";
const NO_RECORD_MESSAGE: &str = "could not find a valid record";

/// A WAL record parsed from one line of `pg_waldump` output.
struct WaldumpRecord<'a> {
    bytes: u64,
    xid: u32,
    lsn: Lsn,
    description: &'a str,
}

fn parse_record(line: &str) -> Option<WaldumpRecord<'_>> {
    let after = |key: &str| line.split_once(key).map(|(_, rest)| rest.trim_start());
    let word = |text: &'static str| {
        after(text).map(|rest| rest.split([',', ' ']).next().unwrap_or_default())
    };
    // The length field looks like `len (rec/tot): 114/ 114`.
    let bytes = after("len (rec/tot):")?.split_once('/')?.1.trim_start();
    Some(WaldumpRecord {
        bytes: bytes.split(',').next()?.trim().parse().ok()?,
        xid: word(" tx:")?.parse().ok()?,
        lsn: word(" lsn:")?.parse().ok()?,
        description: after(" desc:")?,
    })
}

/// A range of WAL on one timeline. If `to` is `None`, the range extends to the last record.
struct WalRange {
    timeline: u32,
    from: Lsn,
    to: Option<Lsn>,
    segment_bytes: u64,
}

impl WalRange {
    fn segment(&self, at: Lsn) -> String {
        format!("{:08X}{}", self.timeline, segment_number(at, self.segment_bytes))
    }

    /// Returns the names of the first and last segment files of the range.
    fn first_and_last_segment(&self, dir: &Path) -> Result<(String, String), DiskError> {
        let first = self.segment(self.from);
        let last = match self.to {
            Some(to) => self.segment(Lsn(to.0.saturating_sub(1))),
            None => {
                let mut names = durable::list_dir(&dir.join("pg_wal"))?;
                names.retain(|name| name.len() == 24 && name.get(..8) == first.get(..8));
                names.pop().unwrap_or_default()
            }
        };
        let last = last.max(first.clone());
        Ok((first, last))
    }
}

async fn run_waldump(
    dir: &Path,
    programs: &PostgresPrograms,
    range: &WalRange,
    more: &[&str],
    line: impl FnMut(&str),
) -> Result<FinishedProgram, DiskError> {
    let wal = dir.join("pg_wal");
    let (from, to) = (range.from.to_string(), range.to.map(|to| to.to_string()));
    // Pass the segment names explicitly. Given only a directory, `pg_waldump` reads the segment
    // size from the first file that it finds, which may be an empty preallocated segment.
    let (first, last) = range.first_and_last_segment(dir)?;
    let mut args: Vec<&OsStr> = vec!["-p".as_ref(), wal.as_os_str()];
    args.extend(["-s", &from].map(OsStr::new));
    args.extend(to.iter().flat_map(|to| ["-e", to.as_str()]).map(OsStr::new));
    args.extend(more.iter().map(OsStr::new));
    args.extend([&first, &last].map(OsStr::new));
    programs.run_lines("pg_waldump", &args, &[], SCAN_TIMEOUT, line).await
}

/// True if nothing was ever written to the first segment of the range.
fn is_blank(dir: &Path, range: &WalRange) -> Result<bool, DiskError> {
    let path = dir.join("pg_wal").join(range.segment(range.from));
    let mut head = [0; PAGE_HEADER_BYTES as usize];
    let read = File::open(&path).and_then(|mut file| file.read_exact(&mut head));
    read.map_err(|source| DiskError::Io { what: "read", path, source })?;
    Ok(head.iter().all(|byte| *byte == 0))
}

/// Returns the end LSN and timeline of the shutdown checkpoint, or `None` if the server was not
/// cleanly shut down as a primary.
pub(crate) async fn clean_stop(
    dir: &Path,
    programs: &PostgresPrograms,
    cluster: &Cluster,
) -> Result<Option<ShutdownWalEnd>, DiskError> {
    if cluster.state != ControlFileState::ShutDown {
        return Ok(None);
    }
    let mut end = None;
    let range = WalRange {
        timeline: cluster.timeline,
        from: cluster.checkpoint,
        to: None,
        segment_bytes: cluster.segment_bytes,
    };
    let ended = run_waldump(dir, programs, &range, &["-n", "1"], |line| {
        if let Some(r) = parse_record(line)
            && r.description.starts_with("CHECKPOINT_SHUTDOWN")
            && r.lsn == cluster.checkpoint
        {
            end = Some(end_of_record(r.lsn, r.bytes, cluster.segment_bytes));
        }
    })
    .await?;
    match end {
        Some(end) => Ok(Some(ShutdownWalEnd { end, timeline: cluster.timeline })),
        None => Err(ended.failure("pg_waldump")),
    }
}

/// Whether the record before `end` is a shutdown checkpoint.
pub(crate) async fn is_end_of_shutdown(
    dir: &Path,
    programs: &PostgresPrograms,
    end: Position,
    segment_bytes: u64,
) -> Result<bool, DiskError> {
    /// Enough bytes to cover a shutdown checkpoint record and a page header.
    const SEARCH_BYTES: u64 = 256;
    let (Position { timeline, end, .. }, mut is_found) = (end, false);
    let before = end.0.saturating_sub(SEARCH_BYTES);
    // Search the last segment first, because `pg_waldump` finds no record in the unused rest of a
    // switched segment.
    for from in
        BTreeSet::from([before, before.max(end.0 - end.0 % segment_bytes)]).into_iter().rev()
    {
        let range = WalRange { timeline, from: Lsn(from), to: Some(end), segment_bytes };
        // `pg_waldump` would wait for a segment that is missing.
        if !is_found && from < end.0 && dir.join("pg_wal").join(range.segment(range.from)).exists()
        {
            let is_it = |r: WaldumpRecord<'_>| {
                r.description.starts_with("CHECKPOINT_SHUTDOWN")
                    && end_of_record(r.lsn, r.bytes, segment_bytes) == end
            };
            run_waldump(dir, programs, &range, &[], |line| {
                is_found |= parse_record(line).is_some_and(is_it)
            })
            .await?;
        }
    }
    Ok(is_found)
}

/// Returns the end LSN of the last complete WAL record in the data directory, and the history of
/// its timeline.
pub(crate) async fn end_of_wal(
    dir: &Path,
    programs: &PostgresPrograms,
    cluster: &Cluster,
) -> Result<(Lsn, TimelineHistory), DiskError> {
    let (data_dir, found) = (dir.to_owned(), cluster.clone());
    let timeline =
        task::run_blocking(move || interrupted_promotion::newest_used_timeline(&data_dir, &found))
            .await?;
    let line = timeline_history::read_history(dir, timeline)?;
    // If the timeline is newer than the last checkpoint, start reading where it forks from its
    // parent.
    let switch = line.ancestors.last().map_or(Lsn(0), |a| a.end);
    let from = if timeline == cluster.timeline { cluster.checkpoint } else { switch };
    let segment_bytes = cluster.segment_bytes;
    let range = WalRange { timeline, from, to: None, segment_bytes };
    let mut end = from;
    let may_be_empty = timeline != cluster.timeline;
    // The segment is blank if the timeline forks exactly at a segment boundary and nothing was
    // written afterwards.
    if !(may_be_empty && is_blank(dir, &range)?) {
        let ended = run_waldump(dir, programs, &range, &[], |line| {
            if let Some(r) = parse_record(line) {
                end = end.max(end_of_record(r.lsn, r.bytes, segment_bytes));
            }
        })
        .await?;
        // `pg_waldump` always exits with an error after the last record. Finding no record at all
        // is a real failure, unless nothing was written since the timeline switch.
        let nothing = may_be_empty && ended.stderr.contains(NO_RECORD_MESSAGE);
        if end == from && !nothing {
            return Err(ended.failure("pg_waldump"));
        }
    }
    let end = end.max(cluster.min_recovery_end);
    // A process crash can leave WAL written but not flushed. Sync it, so that the reported LSN is
    // durable.
    for name in segment_names(&line, from, end, cluster.segment_bytes) {
        let path = dir.join("pg_wal").join(name);
        if let Ok(file) = File::open(&path) {
            file.sync_all().map_err(|source| DiskError::Io { what: "sync", path, source })?;
        }
    }
    Ok((end, line))
}

/// Returns the timeline and LSN of the first complete record at or after `from` on the history
/// `line`, or `None` if there is none.
pub(crate) async fn first_record(
    dir: &Path,
    programs: &PostgresPrograms,
    line: &TimelineHistory,
    from: Lsn,
    segment_bytes: u64,
) -> Result<Option<(u32, Lsn)>, DiskError> {
    for (timeline, from, to) in line.ranges_by_timeline(from, Lsn(u64::MAX)) {
        let range = WalRange { timeline, from, to: None, segment_bytes };
        // `pg_waldump` would wait for a segment that is missing.
        if !dir.join("pg_wal").join(range.segment(from)).exists() {
            continue;
        }
        let mut first = None;
        run_waldump(dir, programs, &range, &["-n", "1"], |text| {
            first = first.or(parse_record(text).map(|it| it.lsn));
        })
        .await?;
        if let Some(at) = first.filter(|at| *at < to) {
            return Ok(Some((timeline, at)));
        }
    }
    Ok(None)
}

/// Counts the commits between `from` and `to` on the history `line`, excluding transactions that
/// wrote to the relation file `canary`. Before PostgreSQL 15, `pg_waldump` cannot filter by
/// relation, so those transactions are counted too.
pub(crate) async fn count_commits(
    dir: &Path,
    programs: &PostgresPrograms,
    line: &TimelineHistory,
    (from, to): (Lsn, Lsn),
    segment_bytes: u64,
    canary: Option<&str>,
) -> Result<LostTransactions, DiskError> {
    let mut lost = LostTransactions { from, to, ..Default::default() };
    for (timeline, begin, end) in line.ranges_by_timeline(from, to) {
        let range = WalRange { timeline, from: begin, to: Some(end), segment_bytes };
        let mut own = BTreeSet::new();
        if let Some(file) = canary.filter(|_| programs.version >= 15) {
            let only = ["-r", "Heap", "-R", file];
            run_waldump(dir, programs, &range, &only, |text| {
                own.extend(parse_record(text).map(|r| r.xid))
            })
            .await?;
        }
        let ended = run_waldump(dir, programs, &range, &["-r", "Transaction"], |text| {
            let Some(r) = parse_record(text).filter(|r| !own.contains(&r.xid)) else { return };
            if r.xid == 0 || !r.description.starts_with("COMMIT") || r.lsn < begin || r.lsn >= end {
                return;
            }
            lost.count += 1;
            if lost.listed.len() < MAX_LISTED {
                let rest = r
                    .description
                    .trim_start_matches("COMMIT_PREPARED")
                    .trim_start_matches("COMMIT");
                let time = rest.split(';').next().unwrap_or_default().trim().to_owned();
                lost.listed.push(LostTransaction { xid: r.xid, at: r.lsn, time });
            }
        })
        .await?;
        // If segments were already removed, their commits cannot be counted, so the result is
        // marked incomplete.
        let whole = ended.ok
            || [END_OF_WAL_MESSAGE, NO_RECORD_MESSAGE].iter().any(|m| ended.stderr.contains(m));
        lost.cut_short |= !whole;
    }
    Ok(lost)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::postgres::wal::pg_wal::next_record_start;

    #[test]
    fn a_line_of_the_dump_is_read() {
        let text = "rmgr: Transaction len (rec/tot):     34/    34, tx:        731, \
            lsn: 0/030001A8, prev 0/03000160, desc: COMMIT 2026-11-21 19:00:00.123456 UTC";
        let r = parse_record(text).unwrap();
        assert_eq!((r.bytes, r.xid, r.lsn), (34, 731, Lsn(0x0300_01A8)));
        assert!(r.description.starts_with("COMMIT 2026"));
    }

    #[test]
    fn a_record_that_crosses_a_page_is_longer_by_the_header() {
        let segment = 16 << 20;
        assert_eq!(end_of_record(Lsn(0x28), 114, segment), Lsn(0x28 + 120));
        assert_eq!(end_of_record(Lsn(8192 - 16), 34, segment), Lsn(8192 + 24 + 24));
        assert_eq!(end_of_record(Lsn(segment - 8), 24, segment), Lsn(segment + 40 + 16));
        assert_eq!(end_of_record(Lsn(8192 - 120), 114, segment), Lsn(8192));
        for (end, next) in [(segment, segment + 40), (8192, 8192 + 24), (8200, 8200)] {
            assert_eq!(next_record_start(Lsn(end), segment), Lsn(next));
        }
    }

    #[test]
    fn segments_are_named_as_the_server_names_them() {
        let line = TimelineHistory::parse(2, "1\t0/5000000\tx\n");
        assert_eq!(
            segment_names(&line, Lsn(0x4ff_ffff), Lsn(0x600_0001), 16 << 20),
            ["000000010000000000000004", "000000020000000000000005", "000000020000000000000006"]
        );
    }
}
