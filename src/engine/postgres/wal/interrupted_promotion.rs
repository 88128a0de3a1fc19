//! Recognizes and cleans up what a crash during promotion leaves in `pg_wal`, for the interrupted
//! promotion rule (D17).
//!
//! PostgreSQL leaves recovery in steps, and can crash after any of them:
//!
//! 1. It copies the last segment, up to the last record, to a file of the new timeline.
//! 2. It removes `standby.signal`.
//! 3. It writes the history file of the new timeline.
//! 4. It writes the first record of the new timeline.
//! 5. It records the new timeline in the control file.
//! 6. It marks the cluster as in production, and accepts writes.
//!
//! From step 5 on, the server restarts as a primary on the new timeline (see `is_promoted`). Before
//! that, the directory is still a standby (see `Cluster::is_standby`), and the new timeline is
//! *unused*: it contains no transaction. A server that chose it as its recovery target could follow
//! no other timeline, and could not be promoted under the same grant. Comparisons therefore ignore
//! an unused timeline, and it is removed before the server starts.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek as _, SeekFrom, Take};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use regent_core::role::Lsn;

use super::pg_wal::{self, PAGE_BYTES};
use super::timeline_history;
use crate::error::DiskError;
use crate::facts::{Cluster, ControlFileState};
use crate::postgres::pgdata::durable;

/// Chunk size for comparing files. Every WAL segment size is a multiple of it.
const BLOCK_BYTES: usize = 8192;
/// Offset of the page's own LSN within a WAL page header.
const PAGE_ADDRESS_OFFSET: u64 = 8;
/// A promotion writes fewer WAL bytes than this before it records its timeline in the control file.
const PROMOTION_BYTES: u64 = 256;

/// Returns the LSN at which `timeline` forks from its parent, or `None` if its history file is
/// missing.
fn fork_lsn(dir: &Path, timeline: u32) -> Result<Option<Lsn>, DiskError> {
    Ok(timeline_history::read_history(dir, timeline)?.ancestors.last().map(|parent| parent.end))
}

/// True if a promotion crashed after recording the new timeline in the control file, but before
/// marking the cluster as in production.
pub(crate) fn is_promoted(dir: &Path, cluster: &Cluster) -> Result<bool, DiskError> {
    let timeline = cluster.min_recovery_timeline;
    if cluster.standby_signal
        || cluster.state != ControlFileState::InArchiveRecovery
        || timeline <= cluster.timeline
        || pg_wal::newest_timeline(dir, timeline)? > timeline
    {
        return Ok(false);
    }
    let written =
        fork_lsn(dir, timeline)?.and_then(|at| cluster.min_recovery_end.0.checked_sub(at.0));
    Ok(written.is_some_and(|bytes| bytes < PROMOTION_BYTES))
}

/// A timeline left by an interrupted promotion: it is not in the control file, and has at most one
/// WAL record of its own.
struct UnusedTimeline {
    timeline: u32,
    /// The timeline's first segment, followed by any empty preallocated segments.
    segments: Vec<SegmentFile>,
    /// Offset in the first segment at which the timeline forks from its parent. `None` if its
    /// history file is missing.
    fork_offset: Option<u64>,
}

struct SegmentFile {
    path: PathBuf,
    /// LSN of the segment's first byte.
    start_lsn: u64,
}

impl SegmentFile {
    fn new(dir: &Path, name: &str, size: u64) -> Option<Self> {
        let part = |at: usize| u64::from_str_radix(name.get(at..at + 8)?, 16).ok();
        Some(Self {
            path: dir.join("pg_wal").join(name),
            start_lsn: (part(8)? << 32) + part(16)? * size,
        })
    }

    /// Returns a reader from offset `from` up to the first page whose header has the wrong address,
    /// which is where PostgreSQL stops reading too. The rest need not be zeros, because a promotion
    /// fills it with copies of the last page.
    fn read_valid_pages(&self, from: u64) -> io::Result<Take<File>> {
        let mut file = File::open(&self.path)?;
        let (mut end, size, mut address) =
            (from - from % PAGE_BYTES, file.metadata()?.len(), [0; 8]);
        while end + PAGE_BYTES <= size {
            file.read_exact_at(&mut address, end + PAGE_ADDRESS_OFFSET)?;
            if u64::from_ne_bytes(address) != self.start_lsn + end {
                break;
            }
            end += PAGE_BYTES;
        }
        file.seek(SeekFrom::Start(from))?;
        Ok(file.take(end.saturating_sub(from)))
    }

    /// True if at most one record follows the offset `from`. The first record of a timeline is
    /// never a commit.
    fn has_at_most_one_record(&self, from: u64, size: u64) -> io::Result<bool> {
        let (first, mut length) = (pg_wal::next_record_start(Lsn(from), size), [0; 4]);
        if self.read_valid_pages(first.0)?.read(&mut length)? == 0 {
            return Ok(true);
        }
        let end = pg_wal::end_of_record(first, u32::from_ne_bytes(length).into(), size).0;
        Ok(end - from < PROMOTION_BYTES
            && is_zero_padded_prefix(self.read_valid_pages(end)?, io::empty())?)
    }
}

impl UnusedTimeline {
    /// Confirms from the segment contents that the timeline is unused, so that a missing history
    /// file cannot cause WAL to be discarded. `older` lists the files of the same first segment on
    /// older timelines.
    fn is_confirmed_unused(&self, older: &[PathBuf], size: u64) -> io::Result<bool> {
        let Some((first, later)) = self.segments.split_first() else { return Ok(false) };
        if let Some(shared) = self.fork_offset
            && !first.has_at_most_one_record(shared, size)?
        {
            return Ok(false);
        }
        for segment in later {
            if segment.read_valid_pages(0)?.limit() > 0 {
                return Ok(false);
            }
        }
        let copied = || {
            Ok::<_, io::Error>(first.read_valid_pages(0)?.take(self.fork_offset.unwrap_or(size)))
        };
        // If the timeline forks exactly at a segment boundary, nothing was copied from the parent.
        let mut is_copy = is_zero_padded_prefix(copied()?, io::empty())?;
        for path in older {
            is_copy = is_copy || is_zero_padded_prefix(copied()?, File::open(path)?)?;
        }
        Ok(is_copy)
    }
}

/// Returns the newest timeline if an interrupted promotion left it unused, and `None` otherwise.
fn find_unused_timeline(
    dir: &Path,
    cluster: &Cluster,
) -> Result<Option<UnusedTimeline>, DiskError> {
    let (mut files, size) = (pg_wal::list_segments(dir)?, cluster.segment_bytes);
    files.sort();
    let timeline = files.last().map_or(0, |(timeline, _)| *timeline);
    if timeline <= cluster.known_timeline() {
        return Ok(None);
    }
    let all = files.iter().filter_map(|(of, name)| Some((*of, SegmentFile::new(dir, name, size)?)));
    let (own, older): (Vec<_>, Vec<_>) = all.partition(|(of, _)| *of == timeline);
    let Some(begin) = own.first().map(|(_, first)| first.start_lsn) else { return Ok(None) };
    let fork_offset = fork_lsn(dir, timeline)?.map(|at| at.0.wrapping_sub(begin));
    if fork_offset.is_some_and(|fork_offset| fork_offset >= size) {
        return Ok(None);
    }
    let older = older.into_iter().filter(|(_, it)| it.start_lsn == begin).map(|(_, it)| it.path);
    let found = UnusedTimeline {
        timeline,
        segments: own.into_iter().map(|(_, it)| it).collect(),
        fork_offset,
    };
    let is_true = found.is_confirmed_unused(&older.collect::<Vec<_>>(), size);
    let failed =
        |source| DiskError::Io { what: "compare files in", path: dir.join("pg_wal"), source };
    Ok(is_true.map_err(failed)?.then_some(found))
}

/// True if `copy` consists of a prefix of `original` followed only by zeros.
fn is_zero_padded_prefix(copy: impl Read, original: impl Read) -> io::Result<bool> {
    let (mut copy, mut original) = (BufReader::new(copy), original.chain(io::repeat(0)));
    let (mut here, mut there) = (Vec::with_capacity(BLOCK_BYTES), [0; BLOCK_BYTES]);
    let mut has_parted = false;
    loop {
        here.clear();
        if copy.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut here)? == 0 {
            return Ok(true);
        }
        original.read_exact(&mut there)?;
        let same = match has_parted {
            true => 0,
            false if here[..] == there[..here.len()] => here.len(),
            false => here.iter().zip(there).take_while(|(a, b)| **a == *b).count(),
        };
        has_parted = same < here.len();
        if here[same..] != [0; BLOCK_BYTES][same..here.len()] {
            return Ok(false);
        }
    }
}

/// Returns the newest timeline that has WAL of its own in this directory or is recorded in the
/// control file.
pub(crate) fn newest_used_timeline(dir: &Path, cluster: &Cluster) -> Result<u32, DiskError> {
    let unbegun = find_unused_timeline(dir, cluster)?.map(|it| it.timeline);
    let timelines = pg_wal::list_segments(dir)?.into_iter().map(|(timeline, _)| timeline);
    Ok(timelines.filter(|it| Some(*it) != unbegun).fold(cluster.known_timeline(), u32::max))
}

/// Removes the unused timeline left by an interrupted promotion, if there is one. No server may be
/// running on the directory.
pub(crate) fn remove_unused_timeline(dir: &Path, cluster: &Cluster) -> Result<(), DiskError> {
    let Some(UnusedTimeline { timeline, segments, fork_offset }) =
        find_unused_timeline(dir, cluster)?
    else {
        return Ok(());
    };
    tracing::info!(
        timeline,
        "an interrupted promotion left a timeline without transactions; removing the timeline"
    );
    // Undo the promotion steps in reverse order, so that a crash here leaves a state that is still
    // recognized as an interrupted promotion.
    if let (Some(fork_offset), Some(SegmentFile { path, .. })) = (fork_offset, segments.first()) {
        let blank = || {
            let mut file = File::options().write(true).open(path)?;
            file.seek(SeekFrom::Start(fork_offset))?;
            let bytes = PROMOTION_BYTES.min(cluster.segment_bytes - fork_offset);
            io::copy(&mut io::repeat(0).take(bytes), &mut file)?;
            file.sync_all()
        };
        blank().map_err(|source| DiskError::Io { what: "write", path: path.clone(), source })?;
    }
    timeline_history::remove(dir, timeline)?;
    segments.iter().rev().try_for_each(|segment| durable::remove(&segment.path))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_copy_adds_nothing_only_if_zeros_follow_what_it_shares() {
        let original: Vec<u8> =
            (0..3 * BLOCK_BYTES).map(|at| u8::try_from(at % 251).unwrap()).collect();
        for shared in [0, 1, BLOCK_BYTES - 1, BLOCK_BYTES, BLOCK_BYTES + 40, 3 * BLOCK_BYTES - 2] {
            let mut copy = original[..shared].to_vec();
            copy.resize(original.len(), 0);
            assert!(is_zero_padded_prefix(&copy[..], &original[..]).unwrap(), "{shared}");
            assert_eq!(
                is_zero_padded_prefix(&copy[..], io::empty()).unwrap(),
                shared <= 1,
                "{shared}"
            );
            for own in [shared, original.len() - 1] {
                let mut written = copy.clone();
                written[own] = 255;
                assert!(
                    !is_zero_padded_prefix(&written[..], &original[..]).unwrap(),
                    "{shared} {own}"
                );
            }
        }
    }
}
