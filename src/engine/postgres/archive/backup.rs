//! Describes a base backup as the backup program lists it, and parses WAL segment file names.

use regent_core::backup::BackupType;
use regent_core::role::Lsn;
use regent_core::time::WallMs;

use crate::postgres::wal::timeline_history::TimelineHistory;

/// Whether a backup may expire older backups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RetentionMode {
    /// An operator or a schedule asked for the backup, so the backup program applies its retention policy.
    Apply,
    /// The same, but the program must delete no WAL. See [`is_wal_out_of_order`].
    KeepWal,
    /// Regent takes the backup automatically, so retention is skipped. Otherwise an intermittently
    /// failing archive could trigger so many backups that all older ones expire.
    Skip,
}

/// A base backup in the archive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArchivedBackup {
    /// The backup program's identifier for the backup.
    pub id: String,
    /// System identifier of the backed-up cluster.
    pub system: u64,
    /// PostgreSQL major version of the backed-up cluster.
    pub version: u32,
    /// Time at which the backup finished.
    pub finished_at: WallMs,
    /// Size of the restored data directory, in bytes.
    pub bytes: u64,
    /// Number of tablespaces outside the data directory.
    pub tablespace_count: u32,
    pub kind: BackupType,
    /// The backup that a differential or incremental backup builds on.
    pub parent: Option<String>,
    /// What this backup has added to the repository, in bytes, if the backup program lists it.
    pub stored_bytes: Option<u64>,
    /// Time at which the backup started, if the backup program lists it.
    pub(crate) started_at: Option<WallMs>,
    /// The full backup with which this backup's chain begins. For a full backup, that is itself.
    pub(crate) full_id: String,
    /// Time at which that full backup finished. Some files of this backup may be as old as that.
    pub(crate) full_finished_at: WallMs,
    /// Damage that the backup program found in the backup or in one that it depends on, such as a
    /// wrong page checksum.
    pub damage: Option<String>,
    /// The warnings for the operator, if this process has just taken the backup.
    pub warnings: Vec<String>,
    pub(crate) first_segment: String,
    pub(crate) start: Lsn,
    pub(crate) stop: Lsn,
}

/// A `chain` line of the backup program's listing.
#[derive(Clone, Debug)]
pub(super) struct ChainLink {
    pub kind: BackupType,
    pub parent: Option<String>,
    pub stored_bytes: u64,
    pub started_at: WallMs,
}

impl ArchivedBackup {
    /// Returns a message that describes the backup's damage, or `None` if no damage is known.
    pub fn damage_description(&self) -> Option<String> {
        self.damage.as_ref().map(|damage| format!("backup {} is damaged: {damage}", self.id))
    }

    /// Returns true if WAL replay from this backup can follow the timeline history `line` of the
    /// cluster `system`.
    pub(in crate::postgres) fn is_on_history(&self, system: u64, line: &TimelineHistory) -> bool {
        let timeline = timeline_of(&self.first_segment);
        let mut ancestors = line.ancestors.iter();
        self.system == system
            && (timeline == Some(line.timeline)
                || ancestors.any(|it| Some(it.timeline) == timeline && self.stop <= it.end))
    }

    /// Infers the WAL segment size from the backup's start LSN and the name of its first segment.
    /// Several sizes fit only at the beginning of each 4 GiB of WAL, so `likely` is tried first.
    pub(crate) fn segment_bytes(&self, likely: Option<u64>) -> Option<u64> {
        let fits = |size: &u64| segment_of(&self.first_segment, *size) == Some(self.start.0 / size);
        likely.into_iter().chain(SEGMENT_SIZES_MIB.map(|mib| mib << 20)).find(fits)
    }
}

/// Returns true if one of these backups is on a higher timeline than a later backup, or than the next
/// one, which will be on `timeline`. That happens when a restore is rolled back. pgBackRest deletes
/// all WAL whose name sorts before the oldest backup that it keeps, so it would then delete the WAL
/// of the newer backups too.
pub(super) fn is_wal_out_of_order<'b>(
    backups: impl Iterator<Item = &'b ArchivedBackup>,
    timeline: u32,
) -> bool {
    let mut all =
        Vec::from_iter(backups.map(|it| (it.finished_at, timeline_of(&it.first_segment))));
    all.sort_unstable();
    !all.into_iter().map(|(_, timeline)| timeline).chain([Some(timeline)]).is_sorted()
}

/// Possible WAL segment sizes in MiB, with the common ones first.
pub(crate) const SEGMENT_SIZES_MIB: [u64; 11] = [16, 4, 64, 1, 2, 8, 32, 128, 256, 512, 1024];

/// Parses the segment number from a WAL file name. Returns `None` if the name is not that of a
/// segment.
pub(in crate::postgres) fn segment_of(name: &str, segment_bytes: u64) -> Option<u64> {
    let part = |at: usize| u64::from_str_radix(name.get(at..at + 8)?, 16).ok();
    (name.len() == 24).then_some(part(8)? * ((1 << 32) / segment_bytes) + part(16)?)
}

pub(crate) fn timeline_of(name: &str) -> Option<u32> {
    u32::from_str_radix(name.get(..8)?, 16).ok()
}
