//! The capability to check a server's health without changing its data.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use regent_core::spec::HealthCheckQuery;

use crate::checks::PeerLoginFailure;
use crate::checks::{DatabaseHealth, WalReplayState};
use crate::error::{DiskError, SqlError};
use crate::facts::{CommitWaitCause, SuccessfulLogin, SyncCommitBypassScan};
use crate::orders::CopySourceServer;

/// The TLS certificate that a server presents to clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServedCertificate {
    /// The configured certificate file.
    pub file: PathBuf,
    /// The certificate that clients get, in DER.
    pub certificate: Vec<u8>,
    /// True if the file contains a different certificate, even after a reload.
    pub is_stale: bool,
    pub(crate) started: String,
    pub(crate) stamps: Vec<Option<(u64, i64, i64)>>,
}

/// An open session with the server of another instance.
#[async_trait]
pub trait PeerPingSession: Send + Sync {
    /// True if the server responds. The ping starts no process, writes no log line and has no
    /// timeout.
    async fn responds(&self) -> bool;
}

/// Checks of whether a server works for the application.
#[async_trait]
pub trait HealthProbes: Send + Sync {
    /// Tests whether clients can log in, by opening a new session and running a query.
    ///
    /// # Errors
    /// The login or the query fails, or takes longer than `within`. [`SqlError::login_rejection`]
    /// distinguishes a server that refuses the agent from one that is down.
    async fn probe(&self, within: Duration) -> Result<SuccessfulLogin, SqlError>;

    /// True if the server has begun to shut down, so that it refuses logins but still serves open
    /// sessions. The check opens no session, but can block on the disk.
    async fn is_stopping(&self) -> bool;

    /// Waits until another instance's server responds at `address` (`host:port`). It opens no
    /// session and writes nothing to that server's log. The caller must apply a timeout.
    ///
    /// # Errors
    /// The connection fails.
    async fn knock(&self, address: &str) -> io::Result<()>;

    /// Opens a session for pings at `address`.
    ///
    /// # Errors
    /// No session within `within`.
    async fn open_ping(
        &self,
        address: &str,
        within: Duration,
    ) -> Result<Box<dyn PeerPingSession>, SqlError>;

    /// Returns what the agent's pending test commit (the canary) is waiting for, or `None` if none
    /// is waiting.
    ///
    /// # Errors
    /// The server does not respond within `within`.
    async fn waits(&self, within: Duration) -> Result<Option<CommitWaitCause>, SqlError>;

    /// Returns the server's explanation for slow logins, or `None` if it shows none.
    ///
    /// # Errors
    /// The server does not respond in time.
    async fn why_logins_wait(&self, within: Duration) -> Result<Option<String>, SqlError>;

    /// Tests the WAL disk with a durable write, and returns the free space for the database in
    /// bytes. It blocks for as long as the disk does. Call it only while the server runs.
    ///
    /// # Errors
    /// The write fails.
    async fn touch_disk(&self) -> Result<u64, DiskError>;

    /// Returns whether a standby is replaying WAL, and if not, why.
    ///
    /// # Errors
    /// The server does not respond within `within`.
    async fn replay(&self, within: Duration) -> Result<WalReplayState, SqlError>;

    /// True if this is a delayed standby whose replay is currently waiting for the delay.
    async fn waits_for_delay(&self, within: Duration) -> bool;

    /// Returns an opaque value that changes when [`Self::health`] should run again.
    ///
    /// # Errors
    /// The server does not respond.
    async fn health_inputs(&self) -> Result<String, SqlError>;

    /// Logs in to each database that takes connections, and tries the libraries that a login would load.
    ///
    /// # Errors
    /// When the server does not answer the agent.
    async fn health(&self) -> Result<DatabaseHealth, SqlError>;

    /// Runs the service's health check as a client of `own`, the instance's declared address.
    /// Returns the reason if it fails.
    async fn fails(&self, check: &HealthCheckQuery, own: &CopySourceServer) -> Option<String>;

    /// Tests the login that this instance would use to follow `peer`. Returns the reason for a
    /// failure, unless the other server is merely down.
    async fn try_peer(&self, peer: &CopySourceServer) -> Option<PeerLoginFailure>;

    /// Finds the client sessions that have lowered `synchronous_commit`, as far as that can be
    /// detected. `postmaster` is the postmaster's process id as seen from this host.
    ///
    /// # Errors
    /// The server does not respond within `within`.
    async fn lowered(
        &self,
        postmaster: Option<i32>,
        within: Duration,
    ) -> Result<SyncCommitBypassScan, SqlError>;
}
