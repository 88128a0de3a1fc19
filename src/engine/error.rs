//! Why an operation failed; one enum for each family. No text here holds a connection string.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use regent_core::role::Lsn;

/// A data directory, its files, the server's programs.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// A file could not be read or written.
    #[error("cannot {what} {}", path.display())]
    Io {
        /// What was tried.
        what: &'static str,
        /// On which file.
        path: PathBuf,
        /// Why not.
        #[source]
        source: io::Error,
    },
    /// A standby runs on the directory that the agent did not start.
    #[error(
        "PostgreSQL (pid {0}) was started without Regent and may still be replicating; stop it"
    )]
    ForeignStandby(i32),
    /// Another program listens where the agent logs in.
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
        /// Its name.
        program: String,
        /// Where it was looked for.
        places: Vec<String>,
    },
    /// The programs are of a version that Regent does not know.
    #[error("version {0:?} is not supported; Regent needs PostgreSQL 13 or newer")]
    Version(String),
    /// The programs are newer than the tested versions, and the configuration does not allow them.
    #[error(
        "PostgreSQL {version} in {} is newer than the versions that this release is tested with; \
         install version {} or older, or set postgres.allow_untested_version = {version} in the \
         agent's config file",
        bin.display(),
        regent_core::spec::TESTED_POSTGRES.end()
    )]
    Untested {
        /// Their major version.
        version: u32,
        /// Where they are.
        bin: PathBuf,
    },
    /// The data directory and the programs do not fit together.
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
    /// A user to run as does not exist.
    #[error("operating system user {0:?} does not exist")]
    NoUser(String),
    /// A file does not have the form it must have.
    #[error("cannot parse {what} in {}", path.display())]
    Unreadable {
        /// What was looked for.
        what: String,
        /// In which file.
        path: PathBuf,
    },
    /// A start as a primary was asked for, and the directory has not left recovery.
    #[error("this instance has not completed a promotion, so it can only start as a standby")]
    NotPromoted,
    /// A promotion was begun here before, and its number may not be taken twice.
    #[error(
        "an earlier promotion of this instance already created timeline {0}; the coordinators \
         must order a new promotion"
    )]
    TimelineMade(u32),
    /// The timeline to begin is so high that no instance can have come near it: a report was wrong.
    #[error(
        "refusing to promote this instance onto timeline {least}: that number is implausibly far \
         ahead of its current timeline {own}"
    )]
    TimelineFar {
        /// The newest one here.
        own: u32,
        /// The one to begin.
        least: u32,
    },
    /// A program failed.
    #[error("{program} failed ({status}): {last_lines}")]
    Program {
        /// Its name.
        program: String,
        /// How it ended.
        status: String,
        /// The end of what it said.
        last_lines: String,
    },
    /// A program did not end in time.
    #[error("{program} did not finish within {after:?}")]
    ProgramTimedOut {
        /// Its name.
        program: String,
        /// The limit.
        after: Duration,
    },
    /// A rewind was interrupted here: only a clone may follow.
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
    /// A setting of the caller makes no sense.
    #[error("{0}")]
    Setting(String),
}

/// A connection to the server and a question to it.
#[derive(Debug, thiserror::Error)]
pub enum SqlError {
    /// A host of an outside primary has failed a question.
    #[error("request to the source server failed: {0}")]
    Source(std::io::Error),
    /// No session could be opened.
    #[error("cannot connect to PostgreSQL")]
    Connect(#[source] tokio_postgres::Error),
    /// A statement failed.
    #[error("cannot {what}")]
    Statement {
        /// What was tried.
        what: &'static str,
        /// Why not.
        #[source]
        source: tokio_postgres::Error,
    },
    /// No answer in time.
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
    /// The server answers, and the agent has no password to log in with.
    #[error("PostgreSQL is responding, but the agent cannot read its password to log in")]
    NoPassword(#[source] DiskError),
    /// The password or another file could not be read.
    #[error(transparent)]
    Disk(#[from] DiskError),
}

/// Why a commit that must be synchronous was not acknowledged. It may still be in the database.
#[derive(Debug, thiserror::Error)]
pub enum CommitError {
    /// The commit returned with a warning: its wait was cancelled, so it is not acknowledged.
    #[error("the commit returned with a warning ({code}): {message}")]
    Warned {
        /// SQLSTATE.
        code: String,
        /// The server's words.
        message: String,
    },
    /// It did not return in time; it goes on waiting.
    #[error("the commit did not complete in time")]
    TimedOut,
    /// An earlier one still waits, and no second one is started.
    #[error("an earlier commit by the agent is still waiting, so no new commit was started")]
    StillWaiting,
    /// It failed.
    #[error(transparent)]
    Sql(#[from] SqlError),
}

/// A change of a running server: promote, detach, follow, names, clients, slots.
#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    /// A file could not be written.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The server did not answer, or refused.
    #[error(transparent)]
    Sql(#[from] SqlError),
    /// A commit that was part of the change failed.
    #[error(transparent)]
    Commit(#[from] CommitError),
    /// The server could not be reloaded, or one of its processes not be ended.
    #[error("cannot send a signal to PostgreSQL")]
    Signal(#[source] io::Error),
    /// It did not happen in time. What is on disk stays.
    #[error("timed out waiting for {0}")]
    TimedOut(&'static str),
    /// The server is not in recovery.
    #[error("the server is not in recovery")]
    NotInRecovery,
    /// The server is in recovery.
    #[error("the server is in recovery")]
    InRecovery,
    /// Clients could get in before the epoch is written.
    #[error(
        "cannot promote this instance yet: Regent must block client logins during a promotion, \
         and they are still allowed"
    )]
    ClientsOpen,
    /// The server has paused replay, and would end if that was resumed: it must be started again, with
    /// higher settings.
    #[error("WAL replay cannot continue until PostgreSQL is restarted with higher settings: {0}")]
    SettingsTooLow(String),
    /// The next upstream did not say which WAL it has.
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

/// Init, adoption, rewind and clone.
#[derive(Debug, thiserror::Error)]
pub enum RebuildError {
    /// Files or programs.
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
        /// What is there, and what an operator can do.
        why: String,
    },
    /// A server runs on it, or seems to.
    #[error("{} may be in use by process {pid}, according to postmaster.pid", path.display())]
    InUse {
        /// The data directory.
        path: PathBuf,
        /// What `postmaster.pid` names.
        pid: i32,
    },
    /// It may not be adopted as it is.
    #[error("{}", .0.join("; "))]
    CannotAdopt(Vec<String>),
    /// No rewind is possible: neither hint bits are logged nor do pages have checksums, or the
    /// histories share nothing.
    #[error("pg_rewind cannot be used: {0}; the instance must be cloned instead")]
    CannotRewind(String),
    /// A disk has no room for the copy.
    #[error(
        "not enough disk space in {}: the clone needs {needs_mib} MiB and {free_mib} MiB are \
         free. Even without the old data, {lacks_mib} MiB more are needed; free up space or use a \
         larger disk", dir.display()
    )]
    InsufficientSpace {
        /// A directory on that disk.
        dir: PathBuf,
        /// What the copy needs there.
        needs_mib: u64,
        /// What is free.
        free_mib: u64,
        /// What is missing.
        lacks_mib: u64,
    },
    /// The copy fits only if the old one goes first, and that may be the last one beside the source.
    #[error(
        "the clone needs {needs_mib} MiB, but only {free_mib} MiB are free. This instance's \
         existing data in {} would have to be deleted first, and no other standby has the data; \
         free up space, or allow the deletion with `regent reinit SERVICE INSTANCE --discard`", dir.display()
    )]
    LastCopy {
        /// The data directory.
        dir: PathBuf,
        /// What the copy needs.
        needs_mib: u64,
        /// What is free.
        free_mib: u64,
    },
    /// A tablespace of the source has no place on this host.
    #[error(
        "tablespace {space} has no directory on this host: create {}, or specify another \
         directory in postgres.tablespaces", dir.display()
    )]
    NoPlace {
        /// Its name.
        space: String,
        /// The directory that is missing.
        dir: PathBuf,
    },
    /// No byte came for too long.
    #[error(
        "the clone was aborted because it made no progress for {after:?} after copying {} MiB",
        bytes >> 20
    )]
    Stalled {
        /// What had come.
        bytes: u64,
        /// For how long nothing came.
        after: Duration,
    },
    /// The primary could not be moved out of the segment of its fork (D16).
    #[error("cannot make the primary switch to a new WAL segment")]
    NoNewSegment(#[source] io::Error),
    /// The source did not answer.
    #[error(transparent)]
    Sql(#[from] SqlError),
}
