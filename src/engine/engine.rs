//! The trait through which an agent changes the role of a database, and the one through which an engine
//! reaches the server's processes. `capability` has everything that a role change does not need.
//!
//! Every operation has a deadline of its own or takes one, so that an agent is never stuck behind a hung
//! server.

use std::io;
use std::time::Duration;

use async_trait::async_trait;
use regent_core::id::Epoch;
use regent_core::role::Position;

use crate::error::{ChangeError, CommitError, DiskError, SqlError};
use crate::facts::{
    CleanStop, DataDirInspection, ServerObservation, SyncCommitOverride, TimelineSwitch,
};
use crate::orders::{SourceServer, StartAs, StartCommand, SyncNames, Upstream};

/// Control over the server's processes: the fencer owns them, and the agent passes the calls on.
#[async_trait]
pub trait ServerProcess: Send + Sync {
    /// Makes the server read its settings again (SIGHUP to the postmaster).
    async fn reload(&self) -> io::Result<()>;
    /// Ends one process of the server (SIGTERM); `pid` is what the server itself calls it. One that
    /// is gone already is no error.
    async fn terminate(&self, pid: i32) -> io::Result<()>;
    /// Every process whose parent is the postmaster: also those that are logging in and stand in no
    /// list of the server's own.
    async fn children(&self) -> io::Result<Vec<PostmasterChild>>;
}

/// A process of the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PostmasterChild {
    /// What the server itself calls it.
    pub pid: i32,
    /// What it calls itself.
    pub title: String,
}

/// The right to restart a standby while no other one does; it ends when this is dropped.
pub type StandbyRestartGuard = Box<dyn std::any::Any + Send + Sync>;

/// What a role change needs of a database. Every call may be repeated.
#[async_trait]
pub trait Engine: Send + Sync {
    /// Returns when nothing of an operation that was given up (its future dropped) can change the
    /// disk any more. A disk that hangs makes this wait as long.
    async fn wait_for_cancelled_writes(&self);

    /// What lies in the data directory, and whether the programs for it are here.
    ///
    /// # Errors
    /// Names what is missing or cannot be read.
    async fn check(&self) -> Result<DataDirInspection, DiskError>;

    /// Writes role and settings to disk, syncs them, and returns the command that starts the
    /// server. A server that is started in any other way lets no client in (protocol.md E3).
    ///
    /// # Errors
    /// When a file cannot be written or the directory is quarantined.
    async fn prepare_start(&self, start: &StartAs) -> Result<StartCommand, DiskError>;

    /// E3: makes the directory come up as a standby without an upstream. A receipt waits for this, so it
    /// reads no WAL, unlike [`Engine::prepare_start`].
    ///
    /// # Errors
    /// As for a start.
    async fn persist_detached_standby(&self) -> Result<(), DiskError>;

    /// Adds to a start what the configuration here lacks for it: a standby needs some settings at least as
    /// high as its primary's. Reads the files that [`Engine::prepare_start`] wrote.
    async fn apply_standby_minimums(&self, start: &StartAs, command: StartCommand) -> StartCommand;

    /// Removes the record of how the server was started: an operator could repeat the start with
    /// it. Call this once the server runs.
    ///
    /// # Errors
    /// When a file cannot be removed.
    async fn after_start(&self) -> Result<(), DiskError>;

    /// Whether the server lets clients in: asked without a session of Regent's.
    ///
    /// # Errors
    /// No answer within `within`.
    async fn accepts_clients(&self, within: Duration) -> Result<bool, SqlError>;

    /// The server's facts, over a connection that stays open.
    ///
    /// # Errors
    /// No answer within `within`, or a role that may not see what it must.
    async fn observe(&self, within: Duration) -> Result<ServerObservation, SqlError>;

    /// A small transaction of Regent's own that returned under the present set, and how long it
    /// took. A warning is a failure. One that timed out goes on waiting; until it ends no other is
    /// started.
    ///
    /// # Errors
    /// Anything but an acknowledged commit.
    async fn commit_canary(&self, within: Duration) -> Result<Duration, CommitError>;

    /// One commit that waits for the local disk, and for no standby.
    ///
    /// # Errors
    /// The commit has not returned.
    async fn commit_locally(&self, within: Duration) -> Result<(), ChangeError>;

    /// Writes the epoch into the WAL, by a synchronous commit under the names that are on disk: the server
    /// is made to read them, unless it is known to have.
    ///
    /// # Errors
    /// Anything but an acknowledged commit.
    async fn write_epoch(
        &self,
        epoch: Epoch,
        server: &dyn ServerProcess,
        within: Duration,
    ) -> Result<Duration, ChangeError>;

    /// Leaves recovery. Clients must be closed and the names set before. Its timeline will be
    /// `timeline` or a later one: lower ones may be another instance's.
    ///
    /// # Errors
    /// When it is not in recovery, clients are open, it is not out in time, or `timeline` was begun
    /// here before.
    async fn promote(
        &self,
        timeline: u32,
        server: &dyn ServerProcess,
        within: Duration,
    ) -> Result<TimelineSwitch, ChangeError>;

    /// Takes the means to receive WAL away, on disk only. Enough for a server that is down.
    ///
    /// # Errors
    /// When a file cannot be written.
    async fn erase_upstream(&self) -> Result<(), DiskError>;

    /// Takes the means away and ends the stream; returns when nothing can be received any more.
    ///
    /// # Errors
    /// When that is not certain in time; what is on disk stays erased.
    async fn detach(
        &self,
        server: &dyn ServerProcess,
        within: Duration,
    ) -> Result<Duration, ChangeError>;

    /// Replays all that was received, without regard for queries, and says how far that reaches.
    ///
    /// # Errors
    /// When the server still has an upstream, or is not done in time.
    async fn finish_replay(
        &self,
        server: &dyn ServerProcess,
        within: Duration,
    ) -> Result<Position, ChangeError>;

    /// Prepares [`Self::may_follow`] for these instances, and for no other. Without `begins` it only gives up
    /// the others. It does not wait, and nothing rests on it.
    fn expect_upstreams(&self, _sources: &[SourceServer], _begins: bool) {}

    /// D16: whether `upstream` has all WAL of this running standby, or is its upstream already. A stream from
    /// another instance ends first.
    ///
    /// # Errors
    /// When one of the two servers does not answer, or `upstream` is a standby that has less so far.
    async fn may_follow(
        &self,
        upstream: &Upstream,
        server: &dyn ServerProcess,
        within: Duration,
    ) -> Result<bool, ChangeError>;

    /// Follows `upstream` from now on. [`Self::may_follow`] comes first.
    ///
    /// # Errors
    /// When a file cannot be written or the server not be told.
    async fn follow(
        &self,
        upstream: &Upstream,
        server: &dyn ServerProcess,
    ) -> Result<(), ChangeError>;

    /// Opens the sessions that a change of roles needs and that are not open: clients may take all other
    /// connections. Costs nothing where all are.
    ///
    /// # Errors
    /// When the server refuses one.
    async fn ensure_sessions(&self, within: Duration) -> Result<(), SqlError>;

    /// Puts a set in force and returns once no other can acknowledge a commit and a transaction
    /// begun after that has returned (on a standby: once they are on disk, and the server was told
    /// to read them; [`Engine::write_epoch`] sees that it did).
    ///
    /// # Errors
    /// When that is not certain in time; what is on disk stays.
    async fn set_sync_names(
        &self,
        names: &SyncNames,
        server: &dyn ServerProcess,
        within: Duration,
    ) -> Result<Duration, ChangeError>;

    /// Lets clients in, those of `refused` roles and databases left out, and returns once that is so.
    ///
    /// # Errors
    /// When that is not so in time.
    async fn open_clients(
        &self,
        refused: &[SyncCommitOverride],
        server: &dyn ServerProcess,
        within: Duration,
    ) -> Result<(), ChangeError>;

    /// On a standby that must not be read: lets clients log in, and has the server refuse what they ask, and
    /// returns once that is so.
    ///
    /// # Errors
    /// When that is not so in time.
    async fn allow_logins_only(
        &self,
        server: &dyn ServerProcess,
        within: Duration,
    ) -> Result<(), ChangeError>;

    /// Keeps clients out, ends their sessions, and returns once that is so.
    ///
    /// # Errors
    /// When that is not so in time.
    async fn close_clients(
        &self,
        server: &dyn ServerProcess,
        within: Duration,
    ) -> Result<(), ChangeError>;

    /// Writes a checkpoint; before a planned stop, and at the source of a rewind.
    ///
    /// # Errors
    /// When it is not done within `within`.
    async fn checkpoint(&self, within: Duration) -> Result<(), SqlError>;

    /// Whether the server on this directory was stopped in order as a primary, and where its WAL
    /// ends then. Only for a server that is down.
    ///
    /// # Errors
    /// When the control file or the WAL cannot be read.
    async fn clean_stop(&self) -> Result<Option<CleanStop>, DiskError>;

    /// How far the WAL on this directory reaches. Only for a server that is down.
    ///
    /// # Errors
    /// When the control file or the WAL cannot be read.
    async fn wal_end(&self) -> Result<CleanStop, DiskError>;
}
