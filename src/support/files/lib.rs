//! Replaces files atomically, so that a reader sees either the old content or the new, never a
//! partial write.
//!
//! This crate is internal to Regent, so its API can change in any release.
//!
//! The content is written to a temporary file in the target's directory, which is then renamed. I/O
//! errors are returned unchanged, with their OS error codes. The Raft log does not use this crate:
//! it has its own file system layer, in which tests can simulate crashes.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, fchown};
use std::path::Path;

use tempfile::NamedTempFile;

/// File name suffix of temporary files. A crash can leave such a file behind.
pub const TEMP_SUFFIX: &str = ".regent-new";

/// How much of a file replacement is flushed to disk, and so survives a power failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlushScope {
    /// No fsync. After a power failure, the file may be old, new or empty.
    Nothing,
    /// The content is fsynced. After a power failure, the file is either the old or the new
    /// version.
    Content,
    /// The content and the directory are fsynced, so the new version survives a power failure.
    ContentAndName,
}

/// Options for writing a file atomically.
#[derive(Clone, Copy, Debug)]
pub struct AtomicWrite {
    /// Permissions, before the umask.
    pub mode: u32,
    /// User id and group id of the file. `None` uses those of this process.
    pub owner: Option<(u32, u32)>,
    /// What must be durable on disk when the write returns.
    pub flush: FlushScope,
    /// True if several writers may write the file concurrently, so that each needs a unique
    /// temporary name. Otherwise the temporary name is fixed, and the next write removes any
    /// leftover from a crash.
    pub has_concurrent_writers: bool,
}

impl AtomicWrite {
    /// Options for a durable file that has a single writer and that only its owner can access.
    pub const PRIVATE: Self = Self {
        mode: 0o600,
        owner: None,
        flush: FlushScope::ContentAndName,
        has_concurrent_writers: false,
    };
    /// Options for a durable file that has a single writer and whose permissions are restricted
    /// only by the umask.
    pub const PUBLIC: Self = Self { mode: 0o666, ..Self::PRIVATE };

    /// Atomically replaces the content of `path` with `bytes`.
    ///
    /// # Errors
    /// Returns any I/O error. The file then has either its old or its new content.
    pub fn replace(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        self.write_temporary(path, bytes)?.persist(path)?;
        self.sync_directory_entry(path)
    }

    /// Like [`Self::replace`], but never overwrites a file, even in a race.
    ///
    /// # Errors
    /// Returns any I/O error, including [`io::ErrorKind::AlreadyExists`] if the file exists.
    pub fn create(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        self.write_temporary(path, bytes)?.persist_noclobber(path)?;
        self.sync_directory_entry(path)
    }

    fn write_temporary(&self, path: &Path, bytes: &[u8]) -> io::Result<NamedTempFile> {
        let open = |temporary: &Path| {
            if !self.has_concurrent_writers {
                // Remove any leftover file, so that its permissions are not reused. If that fails,
                // the open below reports an error.
                let _ = fs::remove_file(temporary);
            }
            OpenOptions::new().write(true).create_new(true).mode(self.mode).open(temporary)
        };
        let mut temporary = tempfile::Builder::new()
            .prefix(path.file_name().ok_or(io::ErrorKind::InvalidInput)?)
            .rand_bytes(if self.has_concurrent_writers { 6 } else { 0 })
            .suffix(TEMP_SUFFIX)
            .make_in(directory_of(path), open)?;
        // Write through the underlying `File`, because the errors of `NamedTempFile` lose the OS
        // error code.
        let file = temporary.as_file_mut();
        if let Some((uid, gid)) = self.owner {
            fchown(&*file, Some(uid), Some(gid))?;
        }
        file.write_all(bytes)?;
        if self.flush != FlushScope::Nothing {
            file.sync_all()?;
        }
        Ok(temporary)
    }

    fn sync_directory_entry(&self, path: &Path) -> io::Result<()> {
        if self.flush == FlushScope::ContentAndName { sync_directory_of(path) } else { Ok(()) }
    }
}

/// Renames a complete file and fsyncs the target directory. Use it for content that was streamed to
/// a file, or that already exists.
///
/// # Errors
/// Returns any I/O error.
pub fn rename_durably(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_directory_of(to)
}

/// Fsyncs the directory that contains `path`, so that the file's name survives a power failure.
///
/// # Errors
/// Returns any I/O error.
pub fn sync_directory_of(path: &Path) -> io::Result<()> {
    File::open(directory_of(path))?.sync_all()
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_leftover_of_a_crash_goes_and_does_not_pass_its_mode_on() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let (path, left) = (dir.path().join("key"), dir.path().join("key.regent-new"));
        fs::write(&left, "half")?;
        fs::set_permissions(&left, fs::Permissions::from_mode(0o666))?;
        AtomicWrite::PRIVATE.replace(&path, b"whole")?;
        assert_eq!(fs::read(&path)?, b"whole");
        assert_eq!(fs::metadata(&path)?.permissions().mode() & 0o777, 0o600);
        assert!(!left.exists());
        Ok(())
    }

    #[test]
    fn a_refused_write_keeps_the_old_file_the_error_code_and_no_temporary_file() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("key");
        AtomicWrite::PRIVATE.create(&path, b"first")?;
        let taken = AtomicWrite::PRIVATE.create(&path, b"second").expect_err("the name is taken");
        assert_eq!(taken.kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read(&path)?, b"first");
        assert_eq!(fs::read_dir(dir.path())?.count(), 1);
        let absent =
            AtomicWrite::PRIVATE.replace(&dir.path().join("no/key"), b"").expect_err("no parent");
        assert!(absent.raw_os_error().is_some(), "{absent:?}");
        Ok(())
    }

    #[test]
    fn writers_of_a_shared_file_never_mix_their_content() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = &dir.path().join("shared");
        let shared = AtomicWrite {
            flush: FlushScope::Nothing,
            has_concurrent_writers: true,
            ..AtomicWrite::PUBLIC
        };
        let write = move |byte: u8| {
            for _ in 0..200 {
                shared.replace(path, &[byte; 9_000]).expect("written");
                let found = fs::read(path).expect("there");
                assert!(found == [0; 9_000] || found == [1; 9_000]);
            }
        };
        std::thread::scope(|scope| {
            scope.spawn(move || write(0));
            scope.spawn(move || write(1));
        });
        Ok(())
    }
}
