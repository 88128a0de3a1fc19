//! A copy of a primary that Regent does not manage (protocol.md O).

use std::time::Duration;

use async_trait::async_trait;
use regent_core::agent::outside::SourceHostStatus;
use regent_core::role::Position;

use crate::engine::ServerProcess;
use crate::error::{ChangeError, DiskError};
use crate::orders::{ExternalPrimarySource, SourceServer};

/// Follows an outside primary. Such a copy lacks Regent's roles until it has replayed the takeover.
#[async_trait]
pub trait ExternalFollower: Send + Sync {
    /// From now on each operation reaches these hosts with the source's login.
    fn set_external_source(&self, source: Option<ExternalPrimarySource>);

    /// Whether the data is a copy of an outside primary, and has not replayed a takeover.
    fn is_external_copy(&self) -> bool;

    /// Records that the data is such a copy, or will be one. Returns a short checksum of the passwords that
    /// Regent's roles will get.
    ///
    /// # Errors
    /// The directory has other data, or the host lacks the socket or a password.
    async fn become_copy(&self) -> Result<u32, DiskError>;

    /// Asks one listed host what it is.
    async fn ask_source(&self, host: &SourceServer, within: Duration) -> SourceHostStatus;

    /// Whether this host says that it has removed the WAL at `from`.
    async fn lacks_wal(&self, host: &SourceServer, from: Position) -> bool;

    /// Whether the record before this end of the copy's WAL is a shutdown checkpoint.
    ///
    /// # Errors
    /// When the control file cannot be read.
    async fn ends_with_shutdown(&self, end: Position) -> Result<bool, DiskError>;

    /// Changes to Regent's own roles, if the copy has replayed the takeover.
    ///
    /// # Errors
    /// When the server does not answer, or a file cannot be written.
    async fn end_copy(&self, server: &dyn ServerProcess) -> Result<(), ChangeError>;
}
