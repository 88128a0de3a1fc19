//! The archive.

use async_trait::async_trait;
use regent_core::role::observe::RestorableRanges;

use crate::error::{DiskError, SqlError};
use crate::facts::HistoryFile;

/// What a look at the archive has found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ArchiveScan {
    /// The times to which the service can be restored.
    pub restorable: RestorableRanges,
    /// The first segment that the archive lacks after its newest backup.
    pub gap: Option<String>,
    /// A restore, an upgrade or the way back has replaced the data, and no backup has followed that a restore
    /// would choose.
    pub lacks_backup: bool,
    /// The damage of the newest backup.
    pub damage: Option<String>,
    /// The parts of the archive that cannot be read. They may fill a gap, so none is reported.
    pub unreadable: Option<String>,
    /// What another server has written into the archive, unless an operator has acknowledged it.
    pub foreign: Option<String>,
    /// The data has recorded that it has an archive, so no other host will begin one.
    pub is_recorded: bool,
}

/// The archive of a service's log.
#[async_trait]
pub trait Archiver: Send + Sync {
    /// Makes the archive ready for this primary, and returns how many segments of former primaries it lacked.
    ///
    /// A standby marks each segment as archived, also one that its primary had no time to archive. Without
    /// that segment no backup from before the failover reaches beyond it.
    ///
    /// # Errors
    /// When the backup program fails.
    async fn prepare_archive(&self) -> Result<usize, DiskError>;

    /// Archives the WAL that is only in the data that a restore has replaced on this host. Returns the number
    /// of segments.
    ///
    /// # Errors
    /// When the backup program fails, or the kept data cannot be read.
    async fn archive_kept(&self) -> Result<usize, DiskError>;

    /// On a primary: closes the gaps that it can, and says what the archive can restore.
    ///
    /// # Errors
    /// When the backup program fails.
    async fn scan_archive(&self) -> Result<ArchiveScan, DiskError>;

    /// Whether the archive has a timeline that the next promotion is likely to take. It is much faster than a
    /// survey.
    async fn has_next_timeline(&self) -> bool;

    /// Takes a base backup that expires no other backup.
    ///
    /// # Errors
    /// When the backup program fails.
    async fn back_up(&self) -> Result<(), DiskError>;

    /// A text that changes with each backup that this host takes.
    async fn last_backup(&self) -> String;

    /// On a former primary: archives the segments of the present history that its archiver had no time for.
    /// Returns their number.
    ///
    /// # Errors
    /// When the backup program fails.
    async fn archive_leftovers(&self, present: &HistoryFile) -> Result<usize, DiskError>;

    /// Why the server's WAL does not reach the archive; `None`: it does.
    ///
    /// # Errors
    /// When the server does not answer.
    async fn archive_trouble(&self) -> Result<Option<String>, SqlError>;

    /// Whether the standby reads the archive. One that `streams` needs it no more, and is kept from it.
    ///
    /// # Errors
    /// When the marker cannot be removed.
    async fn reads_archive(&self, streams: bool) -> Result<bool, DiskError>;
}
