//! The identity of this coordinator process: its disk id, boot counter and nonce, and the lock that
//! keeps a second process out of the data directory.
//!
//! [`regent_raft::store::identity`] defines the on-disk format and its checks. The boot counter is
//! durable before anything else starts, so that peers can distinguish a restart from a disk that
//! was restored from an image or cloned.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use regent_core::id::{NodeId, Nonce};
use regent_raft::store::identity::{
    self as disk, LogCreationState, open_identity_for_boot, write_identity,
};
use regent_raft::store::quarantine;
use regent_raft::store::real_disk::RealDisk;
use regent_raft::store::vfs::Vfs as _;

use crate::config::RAFT_DIR;

/// Name of the lock file in the data directory.
pub const LOCK_FILE_NAME: &str = "lock";

/// Identifies this start of the coordinator, and holds the lock on its data directory.
#[derive(Debug)]
pub struct ProcessIdentity {
    /// Random id of the disk.
    pub disk: u64,
    /// The boot counter, which is 1 at the first start.
    pub boot: u64,
    /// A random value that is new at each start.
    pub nonce: Nonce,
    record: disk::DiskIdentity,
    dir: PathBuf,
    /// Held for the coordinator's lifetime, because two processes on one directory could vote
    /// twice.
    _lock: File,
}

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ProcessIdentityError {
    /// The lock file could not be used.
    #[error("cannot {action} {path}", path = .path.display())]
    Io {
        /// The action that failed, such as "lock".
        action: &'static str,
        /// Path of the lock file.
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// Another process holds the lock on the data directory.
    #[error("another process is using the data directory {dir}; stop it first", dir = .0.display())]
    InUse(PathBuf),
    /// The directory was written on another volume.
    #[error(
        "volume {volume} is a copy of volume {original}, so it may be missing Raft votes cast \
         since the copy; add a coordinator with a new id and an empty volume, and remove this one"
    )]
    Copy {
        /// The configured `volume_id`.
        volume: String,
        /// The volume id that is recorded in the data directory.
        original: String,
    },
    /// The data directory belongs to another coordinator, or is incomplete.
    #[error(transparent)]
    Disk(#[from] disk::DiskIdentityError),
}

/// Locks the data directory `dir`. The lock is held until the returned file is dropped.
///
/// # Errors
/// [`ProcessIdentityError::InUse`] if another process holds the lock.
pub fn lock_data_dir(dir: &Path) -> Result<File, ProcessIdentityError> {
    let path = dir.join(LOCK_FILE_NAME);
    let error = |action, source| ProcessIdentityError::Io { action, path: path.clone(), source };
    // Create the directory and its parents durably, so that a crash cannot lose the files written
    // into it.
    RealDisk.create_dir_all(dir).map_err(|source| error("create the directory of", source))?;
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .mode(0o600)
        .open(&path)
        .map_err(|source| error("open", source))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(fs::TryLockError::WouldBlock) => Err(ProcessIdentityError::InUse(dir.to_owned())),
        Err(fs::TryLockError::Error(source)) => Err(error("lock", source)),
    }
}

impl ProcessIdentity {
    /// Locks the data directory `dir`, and durably increments the boot counter.
    ///
    /// # Errors
    /// [`ProcessIdentityError`]. The coordinator must not start.
    pub fn open(dir: &Path, node: NodeId, cluster: &str) -> Result<Self, ProcessIdentityError> {
        let lock = lock_data_dir(dir)?;
        let log = dir.join(RAFT_DIR);
        let record = open_identity_for_boot(&RealDisk, dir, &log, cluster, node, random_nonzero())?;
        Ok(Self {
            disk: record.disk,
            boot: record.boots,
            nonce: Nonce(random_nonzero()),
            record,
            dir: dir.to_owned(),
            _lock: lock,
        })
    }

    /// Returns the reason if an earlier start has quarantined this disk.
    ///
    /// # Errors
    /// A disk error. The coordinator must not continue.
    pub fn quarantine_reason(&self) -> Result<Option<String>, ProcessIdentityError> {
        Ok(quarantine::read_reason(&RealDisk, &self.dir)?)
    }

    /// True if the Raft log is recorded as having been created.
    pub fn was_raft_log_created(&self) -> bool {
        self.record.log == LogCreationState::Made
    }

    /// Records that the Raft log exists, which must happen before the coordinator votes. From then
    /// on, a start without the log is refused.
    ///
    /// # Errors
    /// A disk error. The coordinator must not continue.
    pub fn mark_log_created(&mut self) -> Result<(), ProcessIdentityError> {
        if !self.was_raft_log_created() {
            self.record.log = LogCreationState::Made;
            write_identity(&RealDisk, &self.dir, &self.record)?;
        }
        Ok(())
    }
}

/// Records on disk that the data directory `dir` is quarantined, for all future starts.
///
/// # Errors
/// A disk error.
pub fn mark_quarantined(dir: &Path, why: &str) -> Result<(), ProcessIdentityError> {
    Ok(quarantine::mark(&RealDisk, dir, why)?)
}

/// A random number that is not 0 (0 means "none" in the protocol).
pub fn random_nonzero() -> u64 {
    loop {
        let number = rand::random::<u64>();
        if number != 0 {
            return number;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::TempDir;

    #[test]
    fn each_start_counts_one_more_on_the_same_disk() {
        let dir = TempDir::new("identity");
        let one = ProcessIdentity::open(dir.path(), NodeId(3), "c").unwrap();
        let (disk, nonce) = (one.disk, one.nonce);
        assert_eq!(one.boot, 1);
        drop(one);
        let two = ProcessIdentity::open(dir.path(), NodeId(3), "c").unwrap();
        assert_eq!((two.boot, two.disk), (2, disk));
        assert_ne!(two.nonce, nonce);
    }

    #[test]
    fn a_directory_in_use_or_of_another_node_is_refused() {
        let dir = TempDir::new("identity");
        let held = ProcessIdentity::open(dir.path(), NodeId(3), "c").unwrap();
        let second = ProcessIdentity::open(dir.path(), NodeId(3), "c");
        assert!(matches!(second, Err(ProcessIdentityError::InUse(_))));
        drop(held);
        let other = ProcessIdentity::open(dir.path(), NodeId(4), "c").unwrap_err();
        assert!(other.to_string().contains("belongs to coordinator 3"), "{other}");
    }

    #[test]
    fn a_node_that_lost_its_log_is_refused() {
        let dir = TempDir::new("identity");
        ProcessIdentity::open(dir.path(), NodeId(3), "c").unwrap().mark_log_created().unwrap();
        let error = ProcessIdentity::open(dir.path(), NodeId(3), "c").unwrap_err();
        assert!(error.to_string().contains("the Raft log is missing"), "{error}");
    }
}
