//! One base backup, as the backup program lists it.

use regent_core::role::Lsn;
use regent_core::time::WallMs;

use crate::postgres::wal::timeline_history::TimelineHistory;

/// Whether a backup may expire older backups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetentionMode {
    /// An operator or a schedule asked for the backup, so the backup program applies its retention policy.
    Apply,
    /// Regent takes the backup on its own. A flapping archive would otherwise expire all older backups.
    Skip,
}

/// One base backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArchivedBackup {
    /// The backup program's name for it.
    pub id: String,
    /// Its system identifier.
    pub system: u64,
    /// Its major version.
    pub version: u32,
    /// When it was complete.
    pub finished_at: WallMs,
    /// Its size after a restore.
    pub bytes: u64,
    /// How many tablespaces it has outside of the data directory.
    pub tablespace_count: u32,
    /// The damage that the backup program has found in it, such as a wrong page checksum.
    pub damage: Option<String>,
    /// The warnings of the backup program, if this process has just taken the backup.
    pub warnings: Vec<String>,
    pub(crate) first_segment: String,
    pub(crate) start: Lsn,
    pub(crate) stop: Lsn,
}

impl ArchivedBackup {
    /// A sentence about its damage; `None`: none is known.
    pub fn damage_text(&self) -> Option<String> {
        self.damage.as_ref().map(|damage| format!("backup {} is damaged: {damage}", self.id))
    }

    /// Whether replay from this backup can follow that line.
    pub(in crate::postgres) fn is_on_history(&self, system: u64, line: &TimelineHistory) -> bool {
        let timeline = timeline_of(&self.first_segment);
        let mut ancestors = line.ancestors.iter();
        self.system == system
            && (timeline == Some(line.timeline)
                || ancestors.any(|it| Some(it.timeline) == timeline && self.stop <= it.end))
    }

    /// The name of its first segment tells the size. Only at the beginning of each 4 GiB do several sizes
    /// fit.
    pub(crate) fn segment_bytes(&self, likely: Option<u64>) -> Option<u64> {
        let fits = |size: &u64| segment_of(&self.first_segment, *size) == Some(self.start.0 / size);
        likely.into_iter().chain(SEGMENT_SIZES_MIB.map(|mib| mib << 20)).find(fits)
    }
}

/// Sizes of a segment in MiB, the usual ones first.
pub(crate) const SEGMENT_SIZES_MIB: [u64; 11] = [16, 4, 64, 1, 2, 8, 32, 128, 256, 512, 1024];

/// The number of the segment in a file of this name.
pub(in crate::postgres) fn segment_of(name: &str, segment_bytes: u64) -> Option<u64> {
    let part = |at: usize| u64::from_str_radix(name.get(at..at + 8)?, 16).ok();
    (name.len() == 24).then_some(part(8)? * ((1 << 32) / segment_bytes) + part(16)?)
}

pub(crate) fn timeline_of(name: &str) -> Option<u32> {
    u32::from_str_radix(name.get(..8)?, 16).ok()
}
