//! D17: what an interrupted promotion leaves in the WAL directory.
//!
//! PostgreSQL leaves recovery in steps, and a crash can come after each one:
//!
//! 1. It copies the last segment, up to the last record, to a file of the new timeline.
//! 2. It removes `standby.signal`.
//! 3. It writes the history of the new timeline.
//! 4. It writes the first record of the new timeline.
//! 5. It names the new timeline in the control file.
//! 6. It marks the cluster as in production, and takes writes.
//!
//! From step 5 on, the server starts as a primary on the new timeline ([`is_promoted`]). Before, the
//! directory is a standby ([`Cluster::is_standby`]), and the new timeline is *unbegun*: it holds no
//! transaction. A server that took it as its target could follow no other timeline, and could not be promoted
//! under the same grant. So comparisons ignore it, and a start removes it.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek as _, SeekFrom, Take};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use regent_core::role::Lsn;

use super::pg_wal::{self, PAGE};
use super::timeline_history;
use crate::error::DiskError;
use crate::facts::{Cluster, ClusterState};
use crate::postgres::pgdata::durable;

/// Each size of a segment is a multiple of this.
const BLOCK: usize = 8192;
/// Where the header of a page has the page's position.
const ADDRESS_AT: u64 = 8;
/// A promotion writes less WAL than this before it names its timeline in the control file.
const PROMOTION_BYTES: u64 = 256;

/// Where a timeline leaves its parent, if its history is here.
fn switch(dir: &Path, timeline: u32) -> Result<Option<Lsn>, DiskError> {
    Ok(timeline_history::line(dir, timeline)?.ancestors.last().map(|parent| parent.end))
}

/// Whether a promotion was interrupted between steps 5 and 6.
pub(crate) fn is_promoted(dir: &Path, cluster: &Cluster) -> Result<bool, DiskError> {
    let timeline = cluster.min_recovery_timeline;
    if cluster.standby_signal
        || cluster.state != ClusterState::InArchiveRecovery
        || timeline <= cluster.timeline
        || pg_wal::newest_timeline(dir, timeline)? > timeline
    {
        return Ok(false);
    }
    let written =
        switch(dir, timeline)?.and_then(|at| cluster.min_recovery_end.0.checked_sub(at.0));
    Ok(written.is_some_and(|bytes| bytes < PROMOTION_BYTES))
}

/// A timeline that the control file does not name, with at most one record of its own.
struct Unbegun {
    timeline: u32,
    /// Its first segment, and empty ones that were prepared for later.
    segments: Vec<Segment>,
    /// The offset at which it leaves its parent, if its history is here.
    shared: Option<u64>,
}

struct Segment {
    path: PathBuf,
    /// The position of its first byte.
    begin: u64,
}

impl Segment {
    fn new(dir: &Path, name: &str, size: u64) -> Option<Self> {
        let part = |at: usize| u64::from_str_radix(name.get(at..at + 8)?, 16).ok();
        Some(Self {
            path: dir.join("pg_wal").join(name),
            begin: (part(8)? << 32) + part(16)? * size,
        })
    }

    /// Its pages from `from` on, up to the first one that carries another address than its own. No
    /// server reads further. The rest need not be zeros: a promotion fills it with copies of the last page.
    fn read(&self, from: u64) -> io::Result<Take<File>> {
        let mut file = File::open(&self.path)?;
        let (mut end, size, mut address) = (from - from % PAGE, file.metadata()?.len(), [0; 8]);
        while end + PAGE <= size {
            file.read_exact_at(&mut address, end + ADDRESS_AT)?;
            if u64::from_ne_bytes(address) != self.begin + end {
                break;
            }
            end += PAGE;
        }
        file.seek(SeekFrom::Start(from))?;
        Ok(file.take(end.saturating_sub(from)))
    }

    /// Whether at most one record follows the offset `from`. A timeline's first record is no commit.
    fn has_one_record(&self, from: u64, size: u64) -> io::Result<bool> {
        let (first, mut length) = (pg_wal::record_from(Lsn(from), size), [0; 4]);
        if self.read(first.0)?.read(&mut length)? == 0 {
            return Ok(true);
        }
        let end = pg_wal::end_of_record(first, u32::from_ne_bytes(length).into(), size).0;
        Ok(end - from < PROMOTION_BYTES && adds_nothing(self.read(end)?, io::empty())?)
    }
}

impl Unbegun {
    /// The bytes decide, so that no WAL is lost with a history file. `older` are the first segment's files of
    /// older timelines.
    fn is_true(&self, older: &[PathBuf], size: u64) -> io::Result<bool> {
        let Some((first, later)) = self.segments.split_first() else { return Ok(false) };
        if let Some(shared) = self.shared
            && !first.has_one_record(shared, size)?
        {
            return Ok(false);
        }
        for segment in later {
            if segment.read(0)?.limit() > 0 {
                return Ok(false);
            }
        }
        let copied = || Ok::<_, io::Error>(first.read(0)?.take(self.shared.unwrap_or(size)));
        // A switch at the very beginning of a segment has nothing to copy.
        let mut is_copy = adds_nothing(copied()?, io::empty())?;
        for path in older {
            is_copy = is_copy || adds_nothing(copied()?, File::open(path)?)?;
        }
        Ok(is_copy)
    }
}

/// The newest timeline, if it is unbegun.
fn find(dir: &Path, cluster: &Cluster) -> Result<Option<Unbegun>, DiskError> {
    let (mut files, size) = (pg_wal::files(dir)?, cluster.segment_bytes);
    files.sort();
    let timeline = files.last().map_or(0, |(timeline, _)| *timeline);
    if timeline <= cluster.known_timeline() {
        return Ok(None);
    }
    let all = files.iter().filter_map(|(of, name)| Some((*of, Segment::new(dir, name, size)?)));
    let (own, older): (Vec<_>, Vec<_>) = all.partition(|(of, _)| *of == timeline);
    let Some(begin) = own.first().map(|(_, first)| first.begin) else { return Ok(None) };
    let shared = switch(dir, timeline)?.map(|at| at.0.wrapping_sub(begin));
    if shared.is_some_and(|shared| shared >= size) {
        return Ok(None);
    }
    let older = older.into_iter().filter(|(_, it)| it.begin == begin).map(|(_, it)| it.path);
    let found = Unbegun { timeline, segments: own.into_iter().map(|(_, it)| it).collect(), shared };
    let is_true = found.is_true(&older.collect::<Vec<_>>(), size);
    let failed =
        |source| DiskError::Io { what: "compare files in", path: dir.join("pg_wal"), source };
    Ok(is_true.map_err(failed)?.then_some(found))
}

/// Whether `copy` is a beginning of `original`, followed by zeros.
fn adds_nothing(copy: impl Read, original: impl Read) -> io::Result<bool> {
    let (mut copy, mut original) = (BufReader::new(copy), original.chain(io::repeat(0)));
    let (mut here, mut there) = (Vec::with_capacity(BLOCK), [0; BLOCK]);
    let mut has_parted = false;
    loop {
        here.clear();
        if copy.by_ref().take(BLOCK as u64).read_to_end(&mut here)? == 0 {
            return Ok(true);
        }
        original.read_exact(&mut there)?;
        let same = match has_parted {
            true => 0,
            false if here[..] == there[..here.len()] => here.len(),
            false => here.iter().zip(there).take_while(|(a, b)| **a == *b).count(),
        };
        has_parted = same < here.len();
        if here[same..] != [0; BLOCK][same..here.len()] {
            return Ok(false);
        }
    }
}

/// The newest timeline that has WAL of its own here, or that the control file names.
pub(crate) fn newest_begun(dir: &Path, cluster: &Cluster) -> Result<u32, DiskError> {
    let unbegun = find(dir, cluster)?.map(|it| it.timeline);
    let timelines = pg_wal::files(dir)?.into_iter().map(|(timeline, _)| timeline);
    Ok(timelines.filter(|it| Some(*it) != unbegun).fold(cluster.known_timeline(), u32::max))
}

/// Removes an unbegun timeline. No server may run on the directory.
pub(crate) fn remove(dir: &Path, cluster: &Cluster) -> Result<(), DiskError> {
    let Some(Unbegun { timeline, segments, shared }) = find(dir, cluster)? else { return Ok(()) };
    tracing::info!(
        timeline,
        "an interrupted promotion left a timeline without transactions; removing the timeline"
    );
    // The steps of the promotion in reverse, so that `find` knows what a crash leaves of this.
    if let (Some(shared), Some(Segment { path, .. })) = (shared, segments.first()) {
        let blank = || {
            let mut file = File::options().write(true).open(path)?;
            file.seek(SeekFrom::Start(shared))?;
            let bytes = PROMOTION_BYTES.min(cluster.segment_bytes - shared);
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
        let original: Vec<u8> = (0..3 * BLOCK).map(|at| u8::try_from(at % 251).unwrap()).collect();
        for shared in [0, 1, BLOCK - 1, BLOCK, BLOCK + 40, 3 * BLOCK - 2] {
            let mut copy = original[..shared].to_vec();
            copy.resize(original.len(), 0);
            assert!(adds_nothing(&copy[..], &original[..]).unwrap(), "{shared}");
            assert_eq!(adds_nothing(&copy[..], io::empty()).unwrap(), shared <= 1, "{shared}");
            for own in [shared, original.len() - 1] {
                let mut written = copy.clone();
                written[own] = 255;
                assert!(!adds_nothing(&written[..], &original[..]).unwrap(), "{shared} {own}");
            }
        }
    }
}
