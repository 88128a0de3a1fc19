//! The identity file of a coordinator's data directory: its cluster, coordinator id, disk id and
//! boot counter.
//!
//! A new identity is never created next to existing data. The boot counter is made durable before
//! other coordinators learn of it, because they use it to detect a disk that was rolled back.

use std::io;
use std::path::{Path, PathBuf};

use regent_core::id::NodeId;

use super::vfs::{OpenMode, Vfs};
use super::{LOG_DIR, SNAPSHOT_DIR, segment, snapshot};

/// The contents of a data directory's identity file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskIdentity {
    /// The cluster's name.
    pub cluster: String,
    /// The coordinator id, which is never reused for another disk.
    pub node: NodeId,
    /// A random id that is generated once, when the directory is created.
    pub disk: u64,
    /// Number of starts, including the current one. It is durable before any other coordinator
    /// learns of it.
    pub boots: u64,
    /// Whether the directory's Raft log has been created.
    pub log: LogCreationState,
}

/// Records whether a data directory's Raft log has been created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogCreationState {
    /// No log has been created yet.
    None,
    /// A restore is writing to this directory. The coordinator must not start yet, because it would
    /// use incomplete data or form a new, empty cluster.
    Making,
    /// The log has been created. If it is missing at a later start, the coordinator has lost its
    /// votes.
    Made,
}

impl DiskIdentity {
    /// Returns the identity of a directory that has never been used.
    pub fn new(cluster: &str, node: NodeId, disk: u64) -> Self {
        Self { cluster: cluster.to_string(), node, disk, boots: 0, log: LogCreationState::None }
    }
}

/// An error while reading or writing the identity file.
#[derive(Debug, thiserror::Error)]
pub enum DiskIdentityError {
    /// The directory belongs to another coordinator or another cluster.
    #[error(
        "{path} belongs to {found}, but this coordinator is configured as {expected}; check \
        that it uses the right data directory and configuration file"
    )]
    Foreign {
        /// The identity file.
        path: PathBuf,
        /// The owner according to the identity file.
        found: String,
        /// The owner according to the configuration.
        expected: String,
    },
    /// The identity file is damaged, or only one of the log and the identity file exists.
    #[error("{path}: {what}")]
    Corrupt {
        /// The identity file.
        path: PathBuf,
        /// Describes the problem and how to fix it.
        what: String,
    },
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

/// Name of the identity file in the data directory.
pub const IDENTITY_FILE: &str = "identity";
const HEADER_LINE: &str = "regent node identity 1";

/// Advice for the operator when a data directory cannot be trusted.
const REPLACE_COORDINATOR_HINT: &str = "Keep the directory for analysis, remove the coordinator from the \
                          cluster, and add it again with an empty data directory under a new \
                          coordinator id";

/// Reads the identity in the data directory `dir` and increments its boot counter. A new directory
/// gets an identity with the disk id `fresh_disk`. `log` is the directory that contains the log and
/// the snapshots.
///
/// A log or snapshot without an identity is refused, because its owner is unknown. An identity
/// whose log is missing is also refused, because the coordinator's votes were stored only in the
/// log.
///
/// Call this once per start, while no other process uses the directory.
///
/// # Errors
/// [`DiskIdentityError`], in which case the coordinator must not start.
pub fn open_identity_for_boot(
    vfs: &dyn Vfs,
    dir: &Path,
    log: &Path,
    cluster: &str,
    node: NodeId,
    fresh_disk: u64,
) -> Result<DiskIdentity, DiskIdentityError> {
    vfs.create_dir_all(dir).map_err(io_error("make", dir))?;
    let parts = ExistingData::find(vfs, log)?;
    let mut identity = match read_identity(vfs, dir)? {
        Some(identity) => identity,
        None if parts.has_log || parts.has_snapshots => {
            return Err(corrupt(
                &dir.join(IDENTITY_FILE),
                format!(
                    "the file is missing, but {} contains a Raft log or snapshot, so the owner of \
                     this data is unknown. Restore the file, or start with an empty directory \
                     under a new coordinator id",
                    log.display()
                ),
            ));
        }
        None => DiskIdentity::new(cluster, node, fresh_disk),
    };
    check_owner(&identity, &dir.join(IDENTITY_FILE), cluster, node)?;
    if identity.log == LogCreationState::Made && !parts.has_log {
        return Err(corrupt(
            log,
            format!(
                "the Raft log is missing, although this coordinator had one, which also recorded \
                 its votes. If it was moved, put it back; if its file system is not mounted, \
                 mount it. Otherwise: {REPLACE_COORDINATOR_HINT}"
            ),
        ));
    }
    identity.boots += 1;
    write_identity(vfs, dir, &identity)?;
    Ok(identity)
}

/// Reads the identity in `dir` without incrementing the boot counter. Returns `None` if there is no
/// identity file.
///
/// # Errors
/// Fails if the file is unreadable or damaged.
pub fn read_identity(vfs: &dyn Vfs, dir: &Path) -> Result<Option<DiskIdentity>, DiskIdentityError> {
    let path = dir.join(IDENTITY_FILE);
    match vfs.read(&path) {
        Ok(bytes) => decode(&bytes)
            .map(Some)
            .map_err(|what| corrupt(&path, format!("{what}. {REPLACE_COORDINATOR_HINT}"))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io_error("read", &path)(error)),
    }
}

/// Refuses an identity that belongs to another cluster or coordinator, or whose restore was
/// interrupted.
///
/// # Errors
/// [`DiskIdentityError::Foreign`] or [`DiskIdentityError::Corrupt`], respectively.
pub fn check_owner(
    identity: &DiskIdentity,
    path: &Path,
    cluster: &str,
    node: NodeId,
) -> Result<(), DiskIdentityError> {
    if identity.log == LogCreationState::Making {
        let what = "a restore into this directory was interrupted, and nothing in it was ever used. \
                    Empty the directory and restore again";
        return Err(corrupt(path, what.to_string()));
    }
    if identity.cluster == cluster && identity.node == node {
        return Ok(());
    }
    Err(DiskIdentityError::Foreign {
        path: path.to_path_buf(),
        found: format!("coordinator {} of cluster {:?}", identity.node.0, identity.cluster),
        expected: format!("coordinator {} of cluster {cluster:?}", node.0),
    })
}

/// Whether a directory contains a Raft log and snapshots. Lock files and temporary files do not
/// count, because they can remain when everything else is lost.
struct ExistingData {
    has_log: bool,
    has_snapshots: bool,
}

impl ExistingData {
    fn find(vfs: &dyn Vfs, log: &Path) -> Result<Self, DiskIdentityError> {
        let (segments, snapshots) = (log.join(LOG_DIR), log.join(SNAPSHOT_DIR));
        Ok(Self {
            has_log: segment::exists_in(vfs, &segments).map_err(io_error("list", &segments))?,
            has_snapshots: snapshot::exists_in(vfs, &snapshots)
                .map_err(io_error("list", &snapshots))?,
        })
    }
}

fn corrupt(path: &Path, what: String) -> DiskIdentityError {
    DiskIdentityError::Corrupt { path: path.to_path_buf(), what }
}

/// Writes the identity file atomically and durably.
///
/// # Errors
/// An I/O error, after which the caller must not continue.
pub fn write_identity(
    vfs: &dyn Vfs,
    dir: &Path,
    identity: &DiskIdentity,
) -> Result<(), DiskIdentityError> {
    replace_atomically(vfs, dir, IDENTITY_FILE, encode(identity).as_bytes())
}

/// Replaces the file `name` in `dir`, so that a power failure leaves either the previous state or
/// the complete new file.
pub(super) fn replace_atomically(
    vfs: &dyn Vfs,
    dir: &Path,
    name: &str,
    bytes: &[u8],
) -> Result<(), DiskIdentityError> {
    let path = dir.join(name);
    let temporary = dir.join(format!("{name}.tmp"));
    let work = || -> io::Result<()> {
        let mut file = vfs.open(&temporary, OpenMode::Create)?;
        file.write_all_at(bytes, 0)?;
        file.sync_data()?;
        vfs.rename(&temporary, &path)?;
        vfs.sync_dir(dir)
    };
    work().map_err(io_error("write", &path))
}

pub(super) fn io_error<'a>(
    doing: &'static str,
    path: &'a Path,
) -> impl Fn(io::Error) -> DiskIdentityError + 'a {
    move |source| DiskIdentityError::Io { doing, path: path.to_path_buf(), source }
}

/// Encodes the identity as text that an operator can read. The checksum prevents casual editing.
fn encode(identity: &DiskIdentity) -> String {
    let DiskIdentity { cluster, node, disk, boots, log } = identity;
    let log = match log {
        LogCreationState::None => "none",
        LogCreationState::Making => "making",
        LogCreationState::Made => "made",
    };
    let body = format!(
        "{HEADER_LINE}\ncluster {cluster}\nnode {}\ndisk {disk:016x}\nboots {boots}\nlog {log}\n",
        node.0
    );
    let crc = crc32c::crc32c(body.as_bytes());
    format!("{body}crc32c {crc:08x}\n")
}

fn decode(bytes: &[u8]) -> Result<DiskIdentity, String> {
    let text = std::str::from_utf8(bytes).map_err(|_| "it is not a text file".to_string())?;
    let (body, crc) = text.split_once("crc32c ").ok_or("the checksum is missing")?;
    if crc.trim_end() != format!("{:08x}", crc32c::crc32c(body.as_bytes())) {
        return Err("the checksum is wrong".to_string());
    }
    let mut lines = body.lines();
    if lines.next() != Some(HEADER_LINE) {
        return Err("it was written by a release that this one does not support".to_string());
    }
    let mut field = |name: &str| -> Result<String, String> {
        lines
            .next()
            .and_then(|line| line.strip_prefix(name)?.strip_prefix(' '))
            .map(str::to_string)
            .ok_or(format!("the line {name:?} is missing"))
    };
    let number = |name: &str, text: &str| {
        text.parse::<u64>().map_err(|_| format!("{name} is not a number: {text:?}"))
    };
    let cluster = field("cluster")?;
    let node = NodeId(number("node", &field("node")?)?);
    let disk = u64::from_str_radix(&field("disk")?, 16)
        .ok()
        .filter(|disk| *disk != 0)
        .ok_or("the disk id is not a hexadecimal number")?;
    let boots = number("boots", &field("boots")?)?;
    let log = match field("log")?.as_str() {
        "none" => LogCreationState::None,
        "making" => LogCreationState::Making,
        "made" => LogCreationState::Made,
        other => {
            return Err(format!("the line \"log\" must be none, making or made, but is {other:?}"));
        }
    };
    Ok(DiskIdentity { cluster, node, disk, boots, log })
}
