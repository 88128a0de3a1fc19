//! The capability to replicate from an external primary, which Regent does not manage, until Regent
//! takes over.

use std::time::Duration;

use async_trait::async_trait;
use regent_core::agent::outside::ExternalHostStatus;
use regent_core::role::Position;

use crate::engine::ServerProcess;
use crate::error::{DiskError, ServerChangeError};
use crate::orders::{CopySourceServer, ExternalPrimarySource};

/// Operations on a standby of an external primary. It lacks Regent's database roles until it has
/// replayed the takeover.
#[async_trait]
pub trait ExternalStandbyOperations: Send + Sync {
    /// Sets the external primary, so that later operations use its credentials for its hosts.
    fn set_external_source(&self, source: Option<ExternalPrimarySource>);

    /// True if the data is a copy of an external primary and has not replayed a takeover.
    fn is_external_copy(&self) -> bool;

    /// Records that the data is, or will be, a copy of an external primary. Returns a short
    /// checksum of the passwords that Regent's roles will get.
    ///
    /// # Errors
    /// The directory has other data, or the host lacks the socket or a password.
    async fn become_copy(&self) -> Result<u32, DiskError>;

    /// Probes one host of the external primary for its role and state.
    async fn ask_source(&self, host: &CopySourceServer, within: Duration) -> ExternalHostStatus;

    /// True if `host` reports that it has removed the WAL at `from`.
    async fn lacks_wal(&self, host: &CopySourceServer, from: Position) -> bool;

    /// True if the last record before `end`, the end of the copy's WAL, is a shutdown checkpoint.
    ///
    /// # Errors
    /// The control file cannot be read.
    async fn ends_with_shutdown(&self, end: Position) -> Result<bool, DiskError>;

    /// Changes to Regent's own roles, if the copy has replayed the takeover.
    ///
    /// # Errors
    /// When the server does not answer, or a file cannot be written.
    async fn end_copy(&self, server: &dyn ServerProcess) -> Result<(), ServerChangeError>;
}
