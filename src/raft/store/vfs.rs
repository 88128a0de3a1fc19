//! The file system interface of the store, with each call's guarantees in a power failure.
//!
//! The store must not use `std::fs` directly. Tests enumerate crash states with a simulated disk
//! behind this trait, and would miss any call that bypasses it.

use std::any::Any;
use std::io;
use std::path::Path;

/// How to open a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// The file must already exist.
    Existing,
    /// The file is created, or truncated if it exists. Its name is durable only after
    /// [`Vfs::sync_dir`].
    Create,
}

/// A real or simulated file system.
pub trait Vfs: Send + Sync + 'static {
    /// Opens a file for reading and writing.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn VFile>>;

    /// Reads a whole file; `NotFound` when it does not exist.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;

    /// Returns the sorted file names in a directory, or `NotFound` if it does not exist.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Renames within one directory, replacing the target. Atomic; durable after
    /// [`Vfs::sync_dir`].
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file; durable after [`Vfs::sync_dir`].
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Makes a directory's entries durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Durably creates a directory and its parents.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;

    /// Returns the free space of the file system that contains `dir`, in bytes.
    fn free_bytes(&self, dir: &Path) -> io::Result<u64>;

    /// Locks the file `path` exclusively until the returned guard is dropped. Fails with
    /// `WouldBlock` if another process has the lock.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn Any + Send>>;
}

/// An open file. Writes are visible to reads immediately, but a power failure may keep any subset
/// of the sectors written since the last [`VFile::sync_data`].
pub trait VFile: Send {
    /// Reads into `buf` from `offset`, and returns the number of bytes read. That number is less
    /// than `buf.len()` only at the end of the file.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Writes all of `buf` at `offset`. After an error any part of it may have been written.
    fn write_all_at(&mut self, buf: &[u8], offset: u64) -> io::Result<()>;

    /// Returns the file's length in bytes.
    fn len(&self) -> io::Result<u64>;

    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Extends the file with zeros to `len` bytes and reserves the space, so that later writes
    /// within it do not run out of space. Durable after [`VFile::sync_data`].
    fn allocate(&mut self, len: u64) -> io::Result<()>;

    /// Makes the file's data and length durable, like `fdatasync`. A failure must never be retried,
    /// because the kernel may have dropped the pages and marked them clean.
    fn sync_data(&mut self) -> io::Result<()>;
}

/// True if the error means a shortage of disk space, quota, file descriptors or memory. A later
/// retry may succeed, so such an error must not stop the coordinator.
pub fn is_resource_exhausted(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        || matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_exhaustion_is_distinguished_from_other_io_errors() {
        for code in [libc::ENOSPC, libc::EDQUOT, libc::EMFILE, libc::ENFILE, libc::ENOMEM] {
            assert!(is_resource_exhausted(&io::Error::from_raw_os_error(code)), "{code}");
        }
        for code in [libc::EIO, libc::EROFS, libc::ENOENT, libc::EACCES] {
            assert!(!is_resource_exhausted(&io::Error::from_raw_os_error(code)), "{code}");
        }
    }
}
