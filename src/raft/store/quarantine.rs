//! The marker file that stops a coordinator from voting after its disk was found to be rolled back.
//!
//! The marker is stored on disk so that a restart cannot end the quarantine. The rollback might not
//! be detected again, because each start increases the boot counter, and the coordinators that know
//! the disk's earlier state may be down.

use std::io;
use std::path::Path;

use super::identity::{DiskIdentityError, io_error, replace_atomically};
use super::vfs::Vfs;

/// Name of the quarantine marker file in the data directory.
pub const QUARANTINE_FILE: &str = "quarantined";
/// Maximum length of the reason that is taken from the marker file. Regent never writes a longer
/// one.
const MAX_REASON_BYTES: usize = 64 * 1024;

/// Returns the reason why the data directory `dir` is quarantined, or `None` if it is not. A marker
/// file with garbled contents still counts.
///
/// # Errors
/// An I/O error, in which case the quarantine status is unknown.
pub fn read_reason(vfs: &dyn Vfs, dir: &Path) -> Result<Option<String>, DiskIdentityError> {
    let path = dir.join(QUARANTINE_FILE);
    match vfs.read(&path) {
        Ok(bytes) => {
            let bytes = &bytes[..bytes.len().min(MAX_REASON_BYTES)];
            Ok(Some(String::from_utf8_lossy(bytes).trim_end().to_owned()))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io_error("read", &path)(error)),
    }
}

/// Durably marks `dir` as quarantined for the reason `why`.
///
/// # Errors
/// An I/O error.
pub fn mark(vfs: &dyn Vfs, dir: &Path, why: &str) -> Result<(), DiskIdentityError> {
    replace_atomically(vfs, dir, QUARANTINE_FILE, format!("{why}\n").as_bytes())
}

/// Durably removes the quarantine marker, when a new cluster incarnation starts in this directory.
///
/// # Errors
/// An I/O error.
pub fn lift(vfs: &dyn Vfs, dir: &Path) -> Result<(), DiskIdentityError> {
    let path = dir.join(QUARANTINE_FILE);
    match vfs.remove(&path) {
        Ok(()) => vfs.sync_dir(dir).map_err(io_error("write", &path)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(io_error("remove", &path)(error)),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::store::sim_disk::SimDisk;

    #[test]
    fn a_mark_outlives_a_power_cut_and_so_does_its_end() {
        let dir = Path::new("/data");
        let disk = SimDisk::new();
        disk.create_dir_all(dir).unwrap();
        disk.sync_dir(dir).unwrap();
        assert_eq!(read_reason(&disk, dir).unwrap(), None);
        mark(&disk, dir, "it went back").unwrap();
        for seed in 0..20 {
            let crashed = disk.fork();
            crashed.crash(seed);
            assert_eq!(read_reason(&crashed, dir).unwrap().as_deref(), Some("it went back"));
        }
        lift(&disk, dir).unwrap();
        lift(&disk, dir).unwrap();
        for seed in 0..20 {
            let crashed = disk.fork();
            crashed.crash(seed);
            assert_eq!(read_reason(&crashed, dir).unwrap(), None);
        }
    }
}
