//! The engine's errors, with one enum for each family of operations. No message contains a
//! connection string.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use regent_core::role::Lsn;

/// An error that concerns the data directory, its files or the PostgreSQL programs.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// A file could not be read or written.
    #[error("cannot {what} {}", path.display())]
    Io {
        /// The action that failed.
        what: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// A standby that the agent did not start is running on the data directory.
    #[error(
        "PostgreSQL (pid {0}) was started without Regent and may still be replicating; stop it"
    )]
    ForeignStandby(i32),
    /// Another server is listening on the port to which the agent connects.
    #[error(
        "postgres.port: another server already uses port {0} on 127.0.0.1, where the agent \
         connects; give this instance its own port"
    )]
    PortInUse(u16),
    /// A program of the server is missing.
    #[error(
        "{program} was not found in {}; install the PostgreSQL server package",
        places.join(", ")
    )]
    NoProgram {
        program: String,
        /// The directories that were searched.
        places: Vec<String>,
    },
    /// The programs have an unsupported or unrecognized version.
    #[error("version {0:?} is not supported; Regent needs PostgreSQL 13 or newer")]
    Version(String),
    /// The programs are newer than the tested versions, and the configuration does not allow them.
    #[error(
        "PostgreSQL {version} in {} is newer than the versions that this release is tested with; \
         install version {} or older, or set postgres.allow_untested_version = {version} in the \
         agent's config file",
        bin.display(),
        regent_core::spec::TESTED_POSTGRES_VERSIONS.end()
    )]
    Untested {
        /// The programs' major version.
        version: u32,
        /// The directory that contains the programs.
        bin: PathBuf,
    },
    /// The data directory and the programs have different major versions.
    #[error("the data directory is from PostgreSQL {data}, but the programs in {} are version \
        {programs}; install the data directory's version, or set postgres.bin_dir \
        to its programs", bin.display())]
    OtherVersion {
        /// Version of the data.
        data: u32,
        /// Version of the programs.
        programs: u32,
        /// Where the programs are.
        bin: PathBuf,
    },
    /// The operating system user that should run PostgreSQL does not exist.
    #[error("operating system user {0:?} does not exist")]
    NoUser(String),
    /// A file cannot be parsed.
    #[error("cannot parse {what} in {}", path.display())]
    Unreadable {
        /// The item that could not be parsed.
        what: String,
        path: PathBuf,
    },
    /// A start as a primary was requested, but the data directory has not been promoted.
    #[error("this instance has not completed a promotion, so it can only start as a standby")]
    NotPromoted,
    /// An earlier promotion of this instance already created this timeline, and a timeline number
    /// must not be reused.
    #[error(
        "an earlier promotion of this instance already created timeline {0}; the coordinators \
         must order a new promotion"
    )]
    TimelineMade(u32),
    /// The requested timeline is implausibly high, which means that some instance reported a wrong
    /// number.
    #[error(
        "refusing to promote this instance onto timeline {least}: that number is implausibly far \
         ahead of its current timeline {own}"
    )]
    TimelineFar {
        /// This instance's newest timeline.
        own: u32,
        /// The timeline that the promotion was asked to create.
        least: u32,
    },
    /// A program failed.
    #[error("{program} failed ({status}): {last_lines}")]
    Program {
        program: String,
        /// The program's exit status.
        status: String,
        /// The last lines of the program's output.
        last_lines: String,
    },
    /// A program did not end in time.
    #[error("{program} did not finish within {after:?}")]
    ProgramTimedOut {
        program: String,
        /// The timeout that expired.
        after: Duration,
    },
    /// An interrupted rewind left the data directory unusable, so the instance must be cloned.
    #[error(
        "an interrupted {0} left the data directory unusable; the instance must be cloned again"
    )]
    Quarantined(String),
    /// The cluster was never adopted, or Regent released it.
    #[error(
        "{} is not managed by Regent, so PostgreSQL is not started; run `regent agent adopt` first",
        .0.display()
    )]
    NotAdopted(PathBuf),
    /// A configuration value is invalid.
    #[error("{0}")]
    Setting(String),
}

/// An error while connecting to a server or running a query.
#[derive(Debug, thiserror::Error)]
pub enum SqlError {
    /// A request to a host of an external primary (one that Regent does not manage) failed.
    #[error("request to the source server failed: {0}")]
    Source(std::io::Error),
    /// No session could be opened.
    #[error("cannot connect to PostgreSQL")]
    Connect(#[source] tokio_postgres::Error),
    /// A statement failed.
    #[error("cannot {what}")]
    Statement {
        /// The action that failed.
        what: &'static str,
        #[source]
        source: tokio_postgres::Error,
    },
    /// The server did not respond in time.
    #[error("timed out while trying to {0}")]
    TimedOut(&'static str),
    /// The server hides values from the agent's role: it lacks `pg_monitor`.
    #[error(
        "PostgreSQL did not return an expected value ({0}); grant pg_monitor to the agent's role"
    )]
    Hidden(&'static str),
    /// The source of a comparison or a copy is still in recovery.
    #[error("the source server is still in recovery, and is not a primary yet")]
    NoPrimaryYet,
    /// The agent has logged in to the server of another data directory.
    #[error(
        "postgres.port is in use by another PostgreSQL server, whose data directory is {}",
        .0.display()
    )]
    OtherServer(PathBuf),
    /// The server responds, but the agent cannot read its password.
    #[error("PostgreSQL is responding, but the agent cannot read its password to log in")]
    NoPassword(#[source] DiskError),
    /// The password or another file could not be read.
    #[error(transparent)]
    Disk(#[from] DiskError),
}

/// Why a commit that must be synchronous was not acknowledged. It may still be in the database.
#[derive(Debug, thiserror::Error)]
pub enum SyncCommitError {
    /// The commit returned with a warning: its wait was cancelled, so it is not acknowledged.
    #[error("the commit returned with a warning ({code}): {message}")]
    Warned {
        /// SQLSTATE.
        code: String,
        /// The text of the server's warning.
        message: String,
    },
    /// The commit did not return in time, and is still waiting in the server.
    #[error("the commit did not complete in time")]
    TimedOut,
    /// An earlier commit is still waiting, so no new one was started.
    #[error("an earlier commit by the agent is still waiting, so no new commit was started")]
    StillWaiting,
    /// The connection or the statement failed.
    #[error(transparent)]
    Sql(#[from] SqlError),
}

/// An error while changing a running server: promoting, detaching or following, or changing
/// synchronous standbys, client access or slots.
#[derive(Debug, thiserror::Error)]
pub enum ServerChangeError {
    /// A file could not be written.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The server did not answer, or refused.
    #[error(transparent)]
    Sql(#[from] SqlError),
    /// A commit that was part of the change failed.
    #[error(transparent)]
    Commit(#[from] SyncCommitError),
    /// The server could not be reloaded, or one of its processes not be ended.
    #[error("cannot send a signal to PostgreSQL")]
    Signal(#[source] io::Error),
    /// The change did not take effect in time. Anything already written to disk remains.
    #[error("timed out waiting for {0}")]
    TimedOut(&'static str),
    /// The server is not in recovery.
    #[error("the server is not in recovery")]
    NotInRecovery,
    /// The server is in recovery.
    #[error("the server is in recovery")]
    InRecovery,
    /// The promotion was refused, because clients could log in before the epoch is written.
    #[error(
        "cannot promote this instance yet: Regent must block client logins during a promotion, \
         and they are still allowed"
    )]
    ClientsOpen,
    /// The server paused replay because some settings are too low, and would exit if it were
    /// resumed. It must be restarted with higher settings.
    #[error("WAL replay cannot continue until PostgreSQL is restarted with higher settings: {0}")]
    SettingsTooLow(String),
    /// The timeline history of the new upstream could not be retrieved.
    #[error("cannot get the timeline history from the upstream server: {0}")]
    Upstream(io::Error),
    /// The server has ended its replay before the end of the WAL on its disk.
    #[error(
        "WAL replay stopped at {replayed}, but the disk has more WAL at {record} on timeline \
         {timeline}, which a promotion would lose. Check PostgreSQL's log for the cause, and \
         restart this instance"
    )]
    NotReplayed {
        /// Where replay has ended.
        replayed: Lsn,
        /// The first record after that.
        record: Lsn,
        /// The timeline of that record.
        timeline: u32,
    },
    /// The server still follows an upstream.
    #[error(
        "cannot continue while the standby is still configured to stream from an upstream server; \
         Regent must stop its replication first"
    )]
    NotDetached,
}

/// An error while initializing, adopting, rewinding or cloning a data directory.
#[derive(Debug, thiserror::Error)]
pub enum RebuildError {
    /// A file operation or a program failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The directory is not empty.
    #[error("{} is not empty", .0.display())]
    NotEmpty(PathBuf),
    /// The directory has content that Regent does not recognise as its own.
    #[error("refusing to replace the data directory, because {} {why}", dir.display())]
    NotOurs {
        /// The data directory.
        dir: PathBuf,
        /// What the directory contains, and what an operator can do about it.
        why: String,
    },
    /// A server appears to be running on the data directory.
    #[error("{} may be in use by process {pid}, according to postmaster.pid", path.display())]
    InUse {
        /// The data directory.
        path: PathBuf,
        /// The process id in `postmaster.pid`.
        pid: i32,
    },
    /// The cluster cannot be adopted, for the listed reasons.
    #[error("{}", .0.join("; "))]
    CannotAdopt(Vec<String>),
    /// `pg_rewind` cannot be used, because neither `wal_log_hints` nor data checksums are enabled,
    /// or the timelines have no common ancestor.
    #[error("pg_rewind cannot be used: {0}; the instance must be cloned instead")]
    CannotRewind(String),
    /// A disk has too little free space for the clone.
    #[error(
        "not enough disk space in {}: the clone needs {needs_mib} MiB and {free_mib} MiB are \
         free. Even without the old data, {lacks_mib} MiB more are needed; free up space or use a \
         larger disk", dir.display()
    )]
    InsufficientSpace {
        /// A directory on the disk that is too full.
        dir: PathBuf,
        /// Space that the clone needs on that disk.
        needs_mib: u64,
        free_mib: u64,
        /// Space that would still be missing after deleting the old data.
        lacks_mib: u64,
    },
    /// The clone fits only if the old data is deleted first, and that may be the only copy besides
    /// the source.
    #[error(
        "the clone needs {needs_mib} MiB, but only {free_mib} MiB are free. This instance's \
         existing data in {} would have to be deleted first, and no other standby has the data; \
         free up space, or allow the deletion with `regent reinit SERVICE INSTANCE --discard`", dir.display()
    )]
    LastCopy {
        /// The data directory.
        dir: PathBuf,
        /// Space that the clone needs.
        needs_mib: u64,
        free_mib: u64,
    },
    /// A tablespace of the source has no directory on this host.
    #[error(
        "tablespace {space} has no directory on this host: create {}, or specify another \
         directory in postgres.tablespaces", dir.display()
    )]
    NoPlace {
        /// The name of the tablespace.
        space: String,
        /// The directory that is missing.
        dir: PathBuf,
    },
    /// The clone received no data for too long.
    #[error(
        "the clone was aborted because it made no progress for {after:?} after copying {} MiB",
        bytes >> 20
    )]
    Stalled {
        /// Number of bytes copied before the stall.
        bytes: u64,
        /// How long no data arrived.
        after: Duration,
    },
    /// The primary could not be made to leave the WAL segment in which its timeline began, which
    /// the timeline divergence rule (D16) requires.
    #[error("cannot make the primary switch to a new WAL segment")]
    NoNewSegment(#[source] io::Error),
    /// The source did not answer.
    #[error(transparent)]
    Sql(#[from] SqlError),
}
