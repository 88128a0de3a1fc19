//! The trait behind which a database is controlled, and the one through which it reaches processes.
//!
//! Signatures here know nothing of PostgreSQL beyond roles, positions and names. Every operation
//! has a deadline of its own or takes one, so that an agent is never stuck behind a hung server.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use regent_core::id::Epoch;
use regent_core::role::Position;

use crate::checks::{Pending, Replay, Review};
use crate::error::{ChangeError, CommitError, DiskError, RebuildError, SqlError};
use crate::facts::{
    Cause, CleanStop, Copied, Discovery, GenerationId, HistoryFile, Login, LostTransactions,
    Lowered, LoweredSession, Observation, Override, Relation, SourceLine, Switch,
};
use crate::orders::{Secrets, Source, StartAs, StartCommand, SyncNames, Upstream};
use crate::postgres::DeclaredSettings;

/// Control over the server's processes: the fencer owns them, and the agent passes the calls on.
#[async_trait]
pub trait Postmaster: Send + Sync {
    /// Makes the server read its settings again (SIGHUP to the postmaster).
    async fn reload(&self) -> io::Result<()>;
    /// Ends one process of the server (SIGTERM); `pid` is what the server itself calls it. One that
    /// is gone already is no error.
    async fn terminate(&self, pid: i32) -> io::Result<()>;
    /// Every process whose parent is the postmaster: also those that are logging in and stand in no
    /// list of the server's own.
    async fn children(&self) -> io::Result<Vec<Child>>;
}

/// A process of the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Child {
    /// What the server itself calls it.
    pub pid: i32,
    /// What it calls itself.
    pub title: String,
}

/// The right to restart a standby while no other one does; it ends when this is dropped.
pub type Turn = Box<dyn std::any::Any + Send + Sync>;

/// What an agent can do to its database. All of it may be repeated.
#[async_trait]
pub trait Engine: Send + Sync {
    /// Returns when nothing of an operation that was given up (its future dropped) can change the
    /// disk any more. A disk that hangs makes this wait as long.
    async fn settled(&self);

    /// What lies in the data directory, and whether the programs for it are here.
    ///
    /// # Errors
    /// Names what is missing or cannot be read.
    async fn check(&self) -> Result<Discovery, DiskError>;

    /// Makes the first copy of a new cluster and writes `secrets` to the passfile. The server is
    /// not started.
    ///
    /// # Errors
    /// When the directory is not empty, or a program fails.
    async fn init(&self, secrets: &Secrets) -> Result<GenerationId, RebuildError>;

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
    async fn close_on_disk(&self) -> Result<(), DiskError>;

    /// Adds to a start what the configuration here lacks for it: a standby needs some settings at least as
    /// high as its primary's. Reads the files that [`Engine::prepare_start`] wrote.
    async fn fit_start(&self, start: &StartAs, command: StartCommand) -> StartCommand;

    /// What a start, a reload or a role change would find wrong with the configuration. Cheap while
    /// nothing has changed, unless `anew`.
    ///
    /// # Errors
    /// When the server's programs cannot be asked.
    async fn review(&self, anew: bool) -> Result<Review, DiskError>;

    /// What PostgreSQL would refuse of these settings: the name of a parameter or `access[N]`, and why.
    /// Changes nothing.
    ///
    /// # Errors
    /// When its programs cannot be asked.
    async fn judge_settings(
        &self,
        wanted: &DeclaredSettings,
    ) -> Result<Vec<(String, String)>, DiskError>;

    /// Puts the settings of the service's declaration in force, as far as that needs no restart. Returns
    /// what PostgreSQL refuses; the present ones stay in force then. `postmaster`: of the server that runs.
    ///
    /// # Errors
    /// When they cannot be written, or the server cannot be told.
    async fn declare(
        &self,
        wanted: DeclaredSettings,
        postmaster: Option<&dyn Postmaster>,
    ) -> Result<Vec<(String, String)>, ChangeError>;

    /// The settings of the running server that wait for a restart.
    ///
    /// # Errors
    /// No answer within `within`.
    async fn pending(&self, within: Duration) -> Result<Vec<Pending>, SqlError>;

    /// Whether a standby replays what it receives, and if not, why.
    ///
    /// # Errors
    /// No answer within `within`.
    async fn replay(&self, within: Duration) -> Result<Replay, SqlError>;

    /// Waits until no other standby of `source` restarts, and until this standby has replayed that `source`
    /// has lowered its settings.
    ///
    /// # Errors
    /// When that takes longer than `within`, or `source` does not answer.
    async fn turn_to_restart(&self, source: &Source, within: Duration) -> Result<Turn, SqlError>;

    /// Removes the record of how the server was started: an operator could repeat the start with
    /// it. Call this once the server runs.
    ///
    /// # Errors
    /// When a file cannot be removed.
    async fn after_start(&self) -> Result<(), DiskError>;

    /// Opens a new session and asks something: whether clients could get in.
    ///
    /// # Errors
    /// No session or no answer within `within`. [`SqlError::answer`] tells a server that refuses the
    /// agent from one that is not there.
    async fn probe(&self, within: Duration) -> Result<Login, SqlError>;

    /// Whether the server lets clients in: asked without a session of Regent's.
    ///
    /// # Errors
    /// No answer within `within`.
    async fn is_open(&self, within: Duration) -> Result<bool, SqlError>;

    /// Returns when the server of another instance answers at `address` (`host:port`). The question
    /// opens no session and leaves no line in that server's log. It has no time limit: the caller
    /// sets one.
    ///
    /// # Errors
    /// The connection's.
    async fn knock(&self, address: &str) -> io::Result<()>;

    /// The server's facts, over a connection that stays open.
    ///
    /// # Errors
    /// No answer within `within`, or a role that may not see what it must.
    async fn observe(&self, within: Duration) -> Result<Observation, SqlError>;

    /// A small transaction of Regent's own that returned under the present set, and how long it
    /// took. A warning is a failure. One that timed out goes on waiting; until it ends no other is
    /// started.
    ///
    /// # Errors
    /// Anything but an acknowledged commit.
    async fn canary(&self, within: Duration) -> Result<Duration, CommitError>;

    /// What the canary that has not returned waits for, as the server says; `None`: none waits there.
    ///
    /// # Errors
    /// No answer within `within`.
    async fn waits(&self, within: Duration) -> Result<Option<Cause>, SqlError>;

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

    /// Writes the epoch into the WAL, by a synchronous commit under the names that are on disk: the server
    /// is made to read them, unless it is known to have.
    ///
    /// # Errors
    /// Anything but an acknowledged commit.
    async fn write_epoch(
        &self,
        epoch: Epoch,
        postmaster: &dyn Postmaster,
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
        postmaster: &dyn Postmaster,
        within: Duration,
    ) -> Result<Switch, ChangeError>;

    /// The histories that this instance knows.
    ///
    /// # Errors
    /// When a file cannot be read.
    async fn read_history(&self) -> Result<Vec<HistoryFile>, DiskError>;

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
        postmaster: &dyn Postmaster,
        within: Duration,
    ) -> Result<Duration, ChangeError>;

    /// Replays all that was received, without regard for queries, and says how far that reaches.
    ///
    /// # Errors
    /// When the server still has an upstream, or is not done in time.
    async fn recruit(
        &self,
        postmaster: &dyn Postmaster,
        within: Duration,
    ) -> Result<Position, ChangeError>;

    /// D16: whether `upstream` has all WAL of this running standby, or is its upstream already. A stream from
    /// another instance ends first.
    ///
    /// # Errors
    /// When one of the two servers does not answer, or `upstream` is a standby that has less so far.
    async fn may_follow(
        &self,
        upstream: &Upstream,
        postmaster: &dyn Postmaster,
        within: Duration,
    ) -> Result<bool, ChangeError>;

    /// Follows `upstream` from now on. [`Self::may_follow`] comes first.
    ///
    /// # Errors
    /// When a file cannot be written or the server not be told.
    async fn follow(
        &self,
        upstream: &Upstream,
        postmaster: &dyn Postmaster,
    ) -> Result<(), ChangeError>;

    /// Helps a standby that follows `upstream` and gets no stream. It takes the upstream's present addresses,
    /// and reads the archive if `line` says that the upstream has removed the WAL that it needs.
    ///
    /// # Errors
    /// When the server does not answer, or a file cannot be written.
    async fn restream(
        &self,
        upstream: &Upstream,
        line: &SourceLine,
        postmaster: &dyn Postmaster,
    ) -> Result<(), ChangeError>;

    /// Opens the sessions that a change of roles needs and that are not open: clients may take all other
    /// connections. Costs nothing where all are.
    ///
    /// # Errors
    /// When the server refuses one.
    async fn stay_connected(&self, within: Duration) -> Result<(), SqlError>;

    /// Keeps one usable slot for each of `instances`, and drops those that Regent made for others, once
    /// they are not used. On a standby they keep no WAL.
    ///
    /// # Errors
    /// When the server refuses.
    async fn ensure_slots(&self, instances: &[String], within: Duration)
    -> Result<(), ChangeError>;

    /// Standby: gives `upstream`, a primary, the slots that people made here while this was the primary,
    /// each at its position, and drops here what is there. Returns those that still keep WAL here.
    ///
    /// # Errors
    /// When one of the two does not answer, or `upstream` is no primary yet.
    async fn hand_over_slots(
        &self,
        upstream: &Source,
        within: Duration,
    ) -> Result<Vec<String>, ChangeError>;

    /// Standby: takes the copies of the logical slots of `upstream`, a primary, one step further, where
    /// PostgreSQL does not do that itself. Returns those that have no copy yet.
    ///
    /// # Errors
    /// When one of the two does not answer, or refuses.
    async fn copy_logical_slots(
        &self,
        upstream: &Source,
        within: Duration,
    ) -> Result<Vec<String>, ChangeError>;

    /// Standby: why the slot that `upstream` has for the instance `me` is of no use; `None`: it is.
    ///
    /// # Errors
    /// When `upstream` does not answer.
    async fn slot_defect(
        &self,
        upstream: &Source,
        me: &str,
        within: Duration,
    ) -> Result<Option<String>, ChangeError>;

    /// Puts a set in force and returns once no other can acknowledge a commit and a transaction
    /// begun after that has returned (on a standby: once they are on disk, and the server was told
    /// to read them; [`Engine::write_epoch`] sees that it did).
    ///
    /// # Errors
    /// When that is not certain in time; what is on disk stays.
    async fn set_sync_names(
        &self,
        names: &SyncNames,
        postmaster: &dyn Postmaster,
        within: Duration,
    ) -> Result<Duration, ChangeError>;

    /// Lets clients in, those of `refused` roles and databases left out, and returns once that is so.
    ///
    /// # Errors
    /// When that is not so in time.
    async fn open_clients(
        &self,
        refused: &[Override],
        postmaster: &dyn Postmaster,
        within: Duration,
    ) -> Result<(), ChangeError>;

    /// On a standby that must not be read: lets clients log in, and has the server refuse what they ask, and
    /// returns once that is so.
    ///
    /// # Errors
    /// When that is not so in time.
    async fn greet_clients(
        &self,
        postmaster: &dyn Postmaster,
        within: Duration,
    ) -> Result<(), ChangeError>;

    /// Sessions of clients whose commits wait for less than the names ask for, as far as that can be
    /// seen. `postmaster` is the first process as this host numbers it.
    ///
    /// # Errors
    /// No answer within `within`.
    async fn lowered(&self, postmaster: Option<i32>, within: Duration)
    -> Result<Lowered, SqlError>;

    /// With clients let in: refuses these roles and databases and no others, and ends their sessions
    /// and the ones that are named.
    ///
    /// # Errors
    /// When that was not done in time.
    async fn shut_out(
        &self,
        refused: &[Override],
        sessions: &[LoweredSession],
        postmaster: &dyn Postmaster,
        within: Duration,
    ) -> Result<(), ChangeError>;

    /// Keeps clients out, ends their sessions, and returns once that is so.
    ///
    /// # Errors
    /// When that is not so in time.
    async fn close_clients(
        &self,
        postmaster: &dyn Postmaster,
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

    /// What `source`, a primary, writes.
    ///
    /// # Errors
    /// It cannot be reached within `within`, or is no primary yet.
    async fn source_line(&self, source: &Source, within: Duration) -> Result<SourceLine, SqlError>;

    /// How this directory relates to that line. Only for a server that is down.
    ///
    /// # Errors
    /// When the control file or the WAL cannot be read.
    async fn compare(&self, source: &SourceLine) -> Result<Relation, DiskError>;

    /// Whether this directory has WAL that the timeline `timeline` of the source, with its history,
    /// does not have. Only for a server that is down.
    ///
    /// # Errors
    /// When the control file or the WAL cannot be read.
    async fn needs_rewind(&self, timeline: u32, history: &str) -> Result<bool, DiskError>;

    /// Keeps a copy of what only this instance has, says which commits that were, and makes the
    /// directory a copy of `source` that can follow it. Only for a server that is down.
    ///
    /// # Errors
    /// When it is not possible; unless the error came before any write, the directory is
    /// quarantined then and needs a clone.
    async fn rewind(
        &self,
        source: &Source,
        timeline: u32,
        history: &str,
    ) -> Result<(GenerationId, LostTransactions), RebuildError>;

    /// Before a clone from a standby: lets `primary` begin a new WAL segment, if it still writes in the
    /// segment of its promotion (D16). A rewind and a clone from the primary do that by themselves.
    ///
    /// # Errors
    /// When `primary` does not answer, or is no primary yet.
    async fn leave_fork(&self, primary: &Source) -> Result<(), RebuildError>;

    /// Copies `source` anew. The old directory is kept if it may have data that the source lacks, the
    /// newest only. `discard`: an operator allows its removal before the copy, if the disk has no room for
    /// both.
    ///
    /// # Errors
    /// When there is no room, or a program fails. The old directory is untouched then, unless it had to go
    /// first.
    async fn clone_from(
        &self,
        source: &Source,
        discard: bool,
        progress: &(dyn Fn(Copied) + Sync),
    ) -> Result<GenerationId, RebuildError>;

    /// Makes the directories of tablespaces that `source` has and this host has not: a standby cannot replay
    /// their creation without them. Returns those that cannot be made.
    ///
    /// # Errors
    /// When `source` does not answer within `within`.
    async fn make_tablespaces(
        &self,
        source: &Source,
        within: Duration,
    ) -> Result<Vec<PathBuf>, SqlError>;
}
