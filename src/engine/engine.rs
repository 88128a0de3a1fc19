//! Defines `Engine`, through which an agent changes a database's role, and `ServerProcess`, through
//! which an engine reaches the server's processes. Operations that a role change does not need are
//! in `capability`.
//!
//! Every operation has its own deadline or takes one, so that a hung server never blocks the agent.

use std::io;
use std::time::Duration;

use async_trait::async_trait;
use regent_core::id::Epoch;
use regent_core::role::Position;

use crate::error::{DiskError, ServerChangeError, SqlError, SyncCommitError};
use crate::facts::{
    DataDirInspection, ServerObservation, ShutdownWalEnd, SyncCommitOverride, TimelineSwitch,
};
use crate::orders::{CopySourceServer, ServerStartRole, StartCommand, SyncStandbyNames, Upstream};

/// Control over the server's processes. The agent forwards these calls to the fencer, which owns
/// the processes.
#[async_trait]
pub trait ServerProcess: Send + Sync {
    /// Makes the server read its settings again (SIGHUP to the postmaster).
    async fn reload(&self) -> io::Result<()>;
    /// Sends SIGTERM to one server process. `pid` is in the server's PID namespace. It is not an
    /// error if the process has already exited.
    async fn terminate(&self, pid: i32) -> io::Result<()>;
    /// Lists all children of the postmaster, including backends that are still logging in and do
    /// not yet appear in the server's own views.
    async fn children(&self) -> io::Result<Vec<PostmasterChild>>;
}

/// A child process of the postmaster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PostmasterChild {
    /// The process id in the server's PID namespace.
    pub pid: i32,
    /// The process title, as `ps` shows it.
    pub title: String,
}

/// A lock that lets only one standby restart at a time. Dropping it releases the lock.
pub type StandbyRestartGuard = Box<dyn std::any::Any + Send + Sync>;

/// The database operations that a role change needs. Every call is safe to repeat.
#[async_trait]
pub trait Engine: Send + Sync {
    /// Waits until no cancelled operation (one whose future was dropped) can still change the disk.
    /// If the disk hangs, so does this call.
    async fn wait_for_cancelled_writes(&self);

    /// Inspects the data directory, and checks that matching PostgreSQL programs are installed.
    ///
    /// # Errors
    /// Identifies what is missing or unreadable.
    async fn check(&self) -> Result<DataDirInspection, DiskError>;

    /// Durably writes the role and settings, and returns the command that starts the server. Under
    /// the manual start lockout rule (E3), a server that is started in any other way admits no
    /// clients.
    ///
    /// # Errors
    /// A file cannot be written, or the directory is quarantined.
    async fn prepare_start(&self, start: &ServerStartRole) -> Result<StartCommand, DiskError>;

    /// Configures the directory to start as a standby without an upstream, for the manual start
    /// lockout rule (E3). Unlike [`Engine::prepare_start`], it reads no WAL, because a fence
    /// acknowledgement waits for it.
    ///
    /// # Errors
    /// A file cannot be written, or the directory is quarantined.
    async fn persist_detached_standby(&self) -> Result<(), DiskError>;

    /// Adjusts the start command so that a standby has the settings that must be at least as high
    /// as its primary's. Reads the files that [`Engine::prepare_start`] wrote.
    async fn apply_standby_minimums(
        &self,
        start: &ServerStartRole,
        command: StartCommand,
    ) -> StartCommand;

    /// Removes the record of how the server was started: an operator could repeat the start with
    /// it. Call this once the server runs.
    ///
    /// # Errors
    /// When a file cannot be removed.
    async fn after_start(&self) -> Result<(), DiskError>;

    /// True if the server accepts client connections. The check uses none of Regent's own sessions.
    ///
    /// # Errors
    /// The server does not respond within `within`.
    async fn accepts_clients(&self, within: Duration) -> Result<bool, SqlError>;

    /// Reads the server's current state over a persistent connection.
    ///
    /// # Errors
    /// The server does not respond within `within`, or the agent's role lacks the privileges to see
    /// the state.
    async fn observe(&self, within: Duration) -> Result<ServerObservation, SqlError>;

    /// Commits a small test transaction under the current synchronous standbys, and returns how
    /// long it took. A warning counts as a failure. A commit that timed out keeps waiting in the
    /// server, and no other is started until it ends.
    ///
    /// # Errors
    /// Any outcome other than an acknowledged commit.
    async fn commit_canary(&self, within: Duration) -> Result<Duration, SyncCommitError>;

    /// One commit that waits for the local disk, and for no standby.
    ///
    /// # Errors
    /// The commit has not returned.
    async fn commit_locally(&self, within: Duration) -> Result<(), ServerChangeError>;

    /// Writes the epoch into the WAL with a synchronous commit. The server is first made to load
    /// the `synchronous_standby_names` that is on disk, unless it is known to have done so.
    ///
    /// # Errors
    /// Any outcome other than an acknowledged commit.
    async fn write_epoch(
        &self,
        epoch: Epoch,
        server: &dyn ServerProcess,
        within: Duration,
    ) -> Result<Duration, ServerChangeError>;

    /// Promotes the standby. Clients must already be locked out, and `synchronous_standby_names`
    /// must be set. The new timeline is at least `timeline`, because lower numbers may belong to
    /// another instance.
    ///
    /// # Errors
    /// The server is not in recovery, still admits clients, does not finish in time, or has already
    /// begun `timeline`.
    async fn promote(
        &self,
        timeline: u32,
        server: &dyn ServerProcess,
        within: Duration,
    ) -> Result<TimelineSwitch, ServerChangeError>;

    /// Removes the upstream from the configuration on disk only, which is sufficient for a stopped
    /// server.
    ///
    /// # Errors
    /// A file cannot be written.
    async fn erase_upstream(&self) -> Result<(), DiskError>;

    /// Removes the upstream and stops streaming. Returns when the standby can no longer receive
    /// WAL.
    ///
    /// # Errors
    /// That cannot be confirmed in time. The upstream stays removed on disk.
    async fn detach(
        &self,
        server: &dyn ServerProcess,
        within: Duration,
    ) -> Result<Duration, ServerChangeError>;

    /// Replays all received WAL, regardless of running queries, and returns the final position.
    ///
    /// # Errors
    /// The server still has an upstream, or does not finish in time.
    async fn finish_replay(
        &self,
        server: &dyn ServerProcess,
        within: Duration,
    ) -> Result<Position, ServerChangeError>;

    /// Logs in to the given instances in advance to speed up [`Self::may_follow`], and drops such
    /// logins to any others. If `begins` is false, it starts no new login. This is only an
    /// optimization, and does not block.
    fn expect_upstreams(&self, _sources: &[CopySourceServer], _begins: bool) {}

    /// True if `upstream` has all of this running standby's WAL or is already its upstream, as the
    /// timeline divergence rule (D16) requires. Any stream from another instance is stopped first.
    ///
    /// # Errors
    /// Either server does not respond, or `upstream` is a standby that is still behind.
    async fn may_follow(
        &self,
        upstream: &Upstream,
        server: &dyn ServerProcess,
        within: Duration,
    ) -> Result<bool, ServerChangeError>;

    /// Starts to stream from `upstream`. Call [`Self::may_follow`] first.
    ///
    /// # Errors
    /// A file cannot be written, or the server cannot be reloaded.
    async fn follow(
        &self,
        upstream: &Upstream,
        server: &dyn ServerProcess,
    ) -> Result<(), ServerChangeError>;

    /// Opens any missing session that a role change needs, because clients may later take all free
    /// connections. Does nothing if all are open.
    ///
    /// # Errors
    /// The server refuses a session.
    async fn ensure_sessions(&self, within: Duration) -> Result<(), SqlError>;

    /// Sets `synchronous_standby_names`. On a primary, it returns once no previous set can
    /// acknowledge a commit and a later transaction has completed. On a standby, it returns once
    /// the setting is on disk and a reload was requested, and [`Engine::write_epoch`] later
    /// verifies the reload.
    ///
    /// # Errors
    /// The change cannot be confirmed in time. The setting stays on disk.
    async fn set_sync_names(
        &self,
        names: &SyncStandbyNames,
        server: &dyn ServerProcess,
        within: Duration,
    ) -> Result<Duration, ServerChangeError>;

    /// Admits clients, except for the roles and databases in `refused`, and waits until that is in
    /// effect.
    ///
    /// # Errors
    /// The change does not take effect in time.
    async fn open_clients(
        &self,
        refused: &[SyncCommitOverride],
        server: &dyn ServerProcess,
        within: Duration,
    ) -> Result<(), ServerChangeError>;

    /// Lets clients log in to a standby that must not be read, but makes the server refuse their
    /// queries. Waits until that is in effect.
    ///
    /// # Errors
    /// The change does not take effect in time.
    async fn allow_logins_only(
        &self,
        server: &dyn ServerProcess,
        within: Duration,
    ) -> Result<(), ServerChangeError>;

    /// Rejects new client connections, terminates existing client sessions, and waits until both
    /// are done.
    ///
    /// # Errors
    /// The change does not take effect in time.
    async fn close_clients(
        &self,
        server: &dyn ServerProcess,
        within: Duration,
    ) -> Result<(), ServerChangeError>;

    /// Runs a checkpoint. Used before a planned stop, and on the source of a rewind.
    ///
    /// # Errors
    /// The checkpoint does not finish within `within`.
    async fn checkpoint(&self, within: Duration) -> Result<(), SqlError>;

    /// Returns the end of the WAL if the server was shut down cleanly as a primary, and `None`
    /// otherwise. The server must be stopped.
    ///
    /// # Errors
    /// The control file or the WAL cannot be read.
    async fn clean_stop(&self) -> Result<Option<ShutdownWalEnd>, DiskError>;

    /// Returns the end of the WAL in the data directory. The server must be stopped.
    ///
    /// # Errors
    /// The control file or the WAL cannot be read.
    async fn wal_end(&self) -> Result<ShutdownWalEnd, DiskError>;
}
