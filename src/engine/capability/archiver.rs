//! The capability to maintain and inspect a service's WAL archive and base backups.

use async_trait::async_trait;
use regent_core::role::observe::RestorableRanges;

use crate::error::{DiskError, SqlError};
use crate::facts::TimelineHistoryFile;

/// The result of scanning the archive.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ArchiveScan {
    /// The times to which the service can be restored.
    pub restorable: RestorableRanges,
    /// The first segment that the archive lacks after its newest backup.
    pub gap: Option<String>,
    /// True if a restore, an upgrade or a rollback has replaced the data, and no usable backup has
    /// been taken since.
    pub lacks_backup: bool,
    /// A description of any damage to the newest backup.
    pub damage: Option<String>,
    /// Describes the parts of the archive that cannot be read. When it is set, `gap` is not
    /// reported, because those parts might fill the gap.
    pub unreadable: Option<String>,
    /// Describes WAL that another server has written to the archive, unless an operator has
    /// acknowledged it.
    pub foreign: Option<String>,
    /// True if the database has recorded that it has an archive, so that no other host will start a
    /// new one.
    pub is_recorded: bool,
}

/// Operations on a service's WAL archive and base backups.
#[async_trait]
pub trait Archiver: Send + Sync {
    /// Prepares the archive for this primary, and returns how many segments from former primaries
    /// were missing.
    ///
    /// A standby marks every segment as archived, even one that its primary failed to archive in
    /// time. Without that segment, no backup from before the failover could be recovered past it.
    ///
    /// # Errors
    /// The backup program fails.
    async fn prepare_archive(&self) -> Result<usize, DiskError>;

    /// Archives the WAL that exists only in the old data directory that a restore replaced on this
    /// host. Returns the number of segments.
    ///
    /// # Errors
    /// The backup program fails, or the old data cannot be read.
    async fn archive_kept(&self) -> Result<usize, DiskError>;

    /// Fills the gaps in the archive that this primary can fill, and reports what the archive can
    /// restore.
    ///
    /// # Errors
    /// The backup program fails.
    async fn scan_archive(&self) -> Result<ArchiveScan, DiskError>;

    /// True if the archive already has the timeline that the next promotion is likely to use. This
    /// is much faster than a full scan.
    async fn has_next_timeline(&self) -> bool;

    /// Takes a base backup that expires no other backup.
    ///
    /// # Errors
    /// When the backup program fails.
    async fn back_up(&self) -> Result<(), DiskError>;

    /// Returns an opaque value that changes with each backup that this host takes.
    async fn last_backup(&self) -> String;

    /// On a former primary, archives the remaining unarchived segments that belong to the current
    /// timeline history, `present`. Returns their number.
    ///
    /// # Errors
    /// The backup program fails.
    async fn archive_leftovers(&self, present: &TimelineHistoryFile) -> Result<usize, DiskError>;

    /// Returns the reason why WAL archiving is failing, or `None` if it works.
    ///
    /// # Errors
    /// The server does not respond.
    async fn archive_trouble(&self) -> Result<Option<String>, SqlError>;

    /// True if the running server passes its completed WAL files to an archiver.
    ///
    /// # Errors
    /// The server does not respond.
    async fn is_archiving(&self) -> Result<bool, SqlError>;

    /// Returns the names of the completed WAL files that have not been archived, oldest first. It
    /// also works while the server is stopped.
    ///
    /// # Errors
    /// The data directory cannot be read.
    async fn unarchived_wal_files(&self) -> Result<Vec<String>, DiskError>;

    /// After a clean shutdown of the primary, returns the reason why the archive of `[backup]` cannot
    /// restore all of its commits. Returns `None` if it can, or if there is no `[backup]`.
    ///
    /// # Errors
    /// The archive cannot be listed completely, or has a timeline whose writer is unknown.
    async fn final_restore_obstacle(&self) -> Result<Option<String>, DiskError>;

    /// True if the standby is restoring WAL from the archive. If `streams` is true, it no longer
    /// needs the archive, and its access is turned off.
    ///
    /// # Errors
    /// The marker file cannot be removed.
    async fn reads_archive(&self, streams: bool) -> Result<bool, DiskError>;
}
