//! Questions to a server that change nothing in it.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use regent_core::spec::HealthCheckQuery;

use crate::checks::PeerFault;
use crate::checks::{DatabaseHealth, WalReplayState};
use crate::error::{DiskError, SqlError};
use crate::facts::{CommitWaitCause, LoweredSessionScan, SuccessfulLogin};
use crate::orders::SourceServer;

/// What a server serves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServedCertificate {
    /// The file that it is to serve.
    pub file: PathBuf,
    /// The certificate that clients get, in DER.
    pub certificate: Vec<u8>,
    /// The file has another certificate, and a reload did not change that.
    pub is_stale: bool,
    pub(crate) started: String,
    pub(crate) stamps: Vec<Option<(u64, i64, i64)>>,
}

/// An open session with the server of another instance.
#[async_trait]
pub trait Ping: Send + Sync {
    /// Whether the server answers. The question starts no process and leaves no line in any log. It has no
    /// time limit.
    async fn responds(&self) -> bool;
}

/// Facts about a server that say whether it works for the application.
#[async_trait]
pub trait Probes: Send + Sync {
    /// Opens a new session and asks something: whether clients could get in.
    ///
    /// # Errors
    /// No session or no answer within `within`. [`SqlError::answer`] tells a server that refuses the
    /// agent from one that is not there.
    async fn probe(&self, within: Duration) -> Result<SuccessfulLogin, SqlError>;

    /// Whether the server has begun to shut down, and so refuses logins. It answers its open sessions
    /// meanwhile. The question opens no session, and takes as long as the disk does.
    async fn is_stopping(&self) -> bool;

    /// Returns when the server of another instance answers at `address` (`host:port`). The question
    /// opens no session and leaves no line in that server's log. It has no time limit: the caller
    /// sets one.
    ///
    /// # Errors
    /// The connection's.
    async fn knock(&self, address: &str) -> io::Result<()>;

    /// Opens a session for pings at `address`.
    ///
    /// # Errors
    /// No session within `within`.
    async fn open_ping(&self, address: &str, within: Duration) -> Result<Box<dyn Ping>, SqlError>;

    /// What the canary that has not returned waits for, as the server says; `None`: none waits there.
    ///
    /// # Errors
    /// No answer within `within`.
    async fn waits(&self, within: Duration) -> Result<Option<CommitWaitCause>, SqlError>;

    /// What the server itself says of slow logins; `None`: nothing.
    ///
    /// # Errors
    /// When it does not answer in time.
    async fn why_logins_wait(&self, within: Duration) -> Result<Option<String>, SqlError>;

    /// Writes to the disk of the WAL, and returns when that is there, with the room that is left for the
    /// database, bytes. Takes as long as the disk does. Only while the server runs.
    ///
    /// # Errors
    /// The disk's.
    async fn touch_disk(&self) -> Result<u64, DiskError>;

    /// Whether a standby replays what it receives, and if not, why.
    ///
    /// # Errors
    /// No answer within `within`.
    async fn replay(&self, within: Duration) -> Result<WalReplayState, SqlError>;

    /// Whether this is such a standby, and its replay waits for the delay now.
    async fn waits_for_delay(&self, within: Duration) -> bool;

    /// A text that changes when [`Self::health`] is worth another run.
    ///
    /// # Errors
    /// When the server does not answer.
    async fn health_inputs(&self) -> Result<String, SqlError>;

    /// Logs in to each database that takes connections, and tries the libraries that a login would load.
    ///
    /// # Errors
    /// When the server does not answer the agent.
    async fn health(&self) -> Result<DatabaseHealth, SqlError>;

    /// Runs the service's check as a client that connects to `own`, the declared address. Returns why it
    /// fails.
    async fn fails(&self, check: &HealthCheckQuery, own: &SourceServer) -> Option<String>;

    /// Logs in to another instance as this one does before it follows that instance. Returns why that fails,
    /// unless the other server is only down.
    async fn try_peer(&self, peer: &SourceServer) -> Option<PeerFault>;

    /// Sessions of clients whose commits wait for less than the names ask for, as far as that can be
    /// seen. `postmaster` is the first process as this host numbers it.
    ///
    /// # Errors
    /// No answer within `within`.
    async fn lowered(
        &self,
        postmaster: Option<i32>,
        within: Duration,
    ) -> Result<LoweredSessionScan, SqlError>;
}
