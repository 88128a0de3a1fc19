//! The identity of a disk: its cluster, its node, its own id, and how often it was started.
//!
//! An identity must never be invented beside data that is already there. The count of starts must
//! be durable before any other node is told of it: it reveals a disk that went back in time
//! (protocol.md B).

use std::io;
use std::path::{Path, PathBuf};

use regent_core::id::NodeId;

use super::vfs::{OpenMode, Vfs};
use super::{LOG_DIR, SNAPSHOT_DIR, segment, snapshot};

/// What the disk says about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskIdentity {
    /// The cluster's name.
    pub cluster: String,
    /// The node id, never given to another disk.
    pub node: NodeId,
    /// Random, made once with the directory.
    pub disk: u64,
    /// Starts so far, this one included. It is durable before any other node is told of it.
    pub boots: u64,
    /// How far its log has come.
    pub log: LogCreationState,
}

/// How far the log of a directory has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogCreationState {
    /// None was made yet.
    None,
    /// A restore is writing a new life here. Until it is done nothing may start: what lies here is
    /// less than was restored, and beside it a new empty cluster would begin.
    Making,
    /// It was made: from then on, a start that finds none has forgotten its votes.
    Made,
}

impl DiskIdentity {
    /// The identity of a directory that never started.
    pub fn new(cluster: &str, node: NodeId, disk: u64) -> Self {
        Self { cluster: cluster.to_string(), node, disk, boots: 0, log: LogCreationState::None }
    }
}

/// Why the identity could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum DiskIdentityError {
    /// The directory belongs to another node or another cluster.
    #[error(
        "{path} belongs to {found}, but this coordinator is configured as {expected}; check \
        that it uses the right data directory and configuration file"
    )]
    Foreign {
        /// The identity file.
        path: PathBuf,
        /// What it says.
        found: String,
        /// What was configured.
        expected: String,
    },
    /// Damaged, or log and identity are not both there.
    #[error("{path}: {what}")]
    Corrupt {
        /// The identity file.
        path: PathBuf,
        /// What is wrong and what to do.
        what: String,
    },
    /// The disk did not answer.
    #[error("cannot {doing} {path}")]
    Io {
        /// What was tried.
        doing: &'static str,
        /// On what.
        path: PathBuf,
        /// What the disk said.
        #[source]
        source: io::Error,
    },
}

/// Name of the file in the data directory.
pub const IDENTITY_FILE: &str = "identity";
const HEADER_LINE: &str = "regent node identity 1";

/// What to do with a disk that cannot be trusted.
const REPLACE_COORDINATOR_HINT: &str = "Keep the directory for analysis, remove the coordinator from the \
                          cluster, and add it again with an empty data directory under a new \
                          coordinator id";

/// Reads the identity in the data directory `dir` and counts this start. Makes one with
/// `fresh_disk` if the directory is new. `log` is where the log and the snapshots lie.
///
/// Two kinds of directories are refused. A log or a snapshot without an identity holds the data of
/// an unknown node. An identity that had a log and lost it belongs to a node that has forgotten how
/// it voted: a snapshot holds no votes.
///
/// Call it once per start, while no other process uses the directory.
///
/// # Errors
/// [`IdentityError`]; nothing may start then.
pub fn open_identity(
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

/// Reads the identity in `dir`, counting nothing; `None` when there is none.
///
/// # Errors
/// When it cannot be read, or is damaged.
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

/// Refuses an identity of another cluster or node, and one whose restore was interrupted.
///
/// # Errors
/// [`IdentityError::Foreign`], [`IdentityError::Corrupt`].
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

/// What lies below the directory of log and snapshots. Locks and half-made files do not count: a
/// directory that lost everything else still holds them.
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

/// Writes the identity so that a power cut leaves the old or the new one, never half of it.
///
/// # Errors
/// What the disk said; the caller must not go on then.
pub fn write_identity(
    vfs: &dyn Vfs,
    dir: &Path,
    identity: &DiskIdentity,
) -> Result<(), DiskIdentityError> {
    replace_atomically(vfs, dir, IDENTITY_FILE, encode(identity).as_bytes())
}

/// Writes the file `name` in `dir`: a power cut leaves the old one (or none) or this one.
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

/// Text, so that it can be read at 3 a.m.; the checksum keeps it from being edited in passing.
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
