//! The options, recovery result and error types of the Raft write-ahead log. The error messages are
//! written for the operator who must act on them.

use std::io;
use std::path::PathBuf;

use bytes::Bytes;

#[derive(Clone, Debug)]
pub struct WalOptions {
    /// Size of a segment file in bytes. A write batch that does not fit gets a larger segment.
    pub segment_bytes: u64,
    /// Mixed into every checksum, so that data from another log or crafted by a client is never
    /// mistaken for records. Random in production, and fixed in simulations.
    pub salt: u64,
}

impl Default for WalOptions {
    fn default() -> Self {
        Self { segment_bytes: 64 * 1024 * 1024, salt: 0 }
    }
}

/// The contents of the Raft log that were recovered when it was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveredLog {
    /// The newest vote.
    pub vote: Option<Bytes>,
    /// The most recently recorded commit position.
    pub committed: Option<Bytes>,
    /// The index and encoded log id up to which entries were purged.
    pub purged: Option<(u64, Bytes)>,
    /// The entries after the purged index, in order and without gaps.
    pub entries: Vec<(u64, Bytes)>,
    /// Number of bytes of an unfinished write that were discarded from the end. They contained no
    /// acknowledged record.
    pub discarded_bytes: u64,
    /// True if no log existed and an empty one was created. Never true with
    /// [`super::wal::LogExistenceRequirement::Required`].
    pub created: bool,
}

impl RecoveredLog {
    /// True if recovery discarded more than the end marker of a cleanly closed log.
    pub fn discarded_torn_write(&self) -> bool {
        self.discarded_bytes > super::frame::GROUP_HEADER_BYTES as u64
    }
}

/// The reason why the Raft log could not be opened. Starting with an empty log is never a valid
/// workaround, because the coordinator might vote twice in one term.
#[derive(Debug, thiserror::Error)]
pub enum WalOpenError {
    /// Acknowledged records are damaged or missing.
    #[error(
        "the Raft log is corrupt: {file} at byte {offset}: {what}. This coordinator must not vote \
         with it. Keep the directory for analysis, remove the coordinator from the cluster, and \
         add it again with an empty data directory under a new coordinator id"
    )]
    Corrupt {
        /// The damaged file.
        file: PathBuf,
        /// Byte offset of the damage in the file.
        offset: u64,
        /// Describes what was found and what was expected.
        what: String,
    },
    /// The log was written in a newer format than this release supports.
    #[error(
        "{file} has Raft log format {found}, but this release reads only formats up to {known}: \
         upgrade Regent first"
    )]
    Version {
        file: PathBuf,
        /// The file's format version.
        found: u32,
        /// The newest format that this version reads.
        known: u32,
    },
    /// A log that must exist is missing. Creating an empty one would forget how this coordinator
    /// voted.
    #[error(
        "there is no log in {dir}, although this coordinator had a Raft log, which also recorded \
         its votes. If its file system is not mounted, or it was moved, bring it back and start \
         again. If it is lost: keep the directory for analysis, remove the coordinator from the \
         cluster, and add it again with an empty data directory under a new coordinator id"
    )]
    Missing {
        /// The directory in which the log was expected.
        dir: PathBuf,
    },
    /// Another process has the directory open.
    #[error("{dir} is in use by another process")]
    Locked { dir: PathBuf },
    /// A file system operation failed.
    #[error("cannot {doing} {path}")]
    Io {
        /// The operation that failed, as a verb.
        doing: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// The reason why an append to the Raft log failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum WalError {
    /// The disk is full. Nothing of the append is durable or visible, and it may be retried.
    #[error("no disk space left for the Raft log: {0}")]
    Full(String),
    /// The records are invalid, for example because of a gap or a repeated index. Nothing was
    /// written.
    #[error("the Raft log rejected the write: {0}")]
    Invalid(String),
    /// The disk has failed, and its contents are unknown. The log refuses all further writes.
    #[error("the Raft log has failed: {0}")]
    Fatal(String),
}
