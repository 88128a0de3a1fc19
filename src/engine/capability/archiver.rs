//! The archive.

use async_trait::async_trait;

use crate::error::{DiskError, SqlError};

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
