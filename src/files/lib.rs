//! regent-files: replaces a file atomically. A reader finds the old content or the new one, never a part.
//!
//! The content goes into a temporary file beside the target, and a rename puts that file in place. Errors are
//! the system's own, with their codes. The Raft log has its own file system layer, which tests can crash.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, fchown};
use std::path::Path;

use tempfile::NamedTempFile;

/// The ending of a temporary file. A crash can leave one behind.
pub const TEMP_SUFFIX: &str = ".regent-new";

/// How much of a replacement survives a power cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flush {
    /// The file may be old, new or empty.
    Nothing,
    /// The file is old or new.
    Content,
    /// The file is new.
    ContentAndName,
}

/// How a file is written.
#[derive(Clone, Copy, Debug)]
pub struct AtomicWrite {
    /// Permissions, before the umask.
    pub mode: u32,
    /// User and group; `None`: those of this process.
    pub owner: Option<(u32, u32)>,
    /// What is on the disk when the call returns.
    pub flush: Flush,
    /// Whether several writers may write the file at once. Each then gets a temporary name of its own.
    /// Otherwise the name is fixed, so the next write removes what a crash has left.
    pub has_concurrent_writers: bool,
}

impl AtomicWrite {
    /// For its owner alone, durable, with one writer.
    pub const PRIVATE: Self = Self {
        mode: 0o600,
        owner: None,
        flush: Flush::ContentAndName,
        has_concurrent_writers: false,
    };
    /// The same for a file that the umask alone protects.
    pub const PUBLIC: Self = Self { mode: 0o666, ..Self::PRIVATE };

    /// Makes `bytes` the content of `path`.
    ///
    /// # Errors
    /// The system's. The file is then the old one or the new one.
    pub fn replace(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        self.write_temporary(path, bytes)?.persist(path)?;
        self.sync_directory_entry(path)
    }

    /// Like [`Self::replace`], but never overwrites a file, even in a race.
    ///
    /// # Errors
    /// The system's; [`io::ErrorKind::AlreadyExists`] if the name is taken.
    pub fn create(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        self.write_temporary(path, bytes)?.persist_noclobber(path)?;
        self.sync_directory_entry(path)
    }

    fn write_temporary(&self, path: &Path, bytes: &[u8]) -> io::Result<NamedTempFile> {
        let open = |temporary: &Path| {
            if !self.has_concurrent_writers {
                // A leftover must not pass its mode on. If it cannot be removed, the next line says why.
                let _ = fs::remove_file(temporary);
            }
            OpenOptions::new().write(true).create_new(true).mode(self.mode).open(temporary)
        };
        let mut temporary = tempfile::Builder::new()
            .prefix(path.file_name().ok_or(io::ErrorKind::InvalidInput)?)
            .rand_bytes(if self.has_concurrent_writers { 6 } else { 0 })
            .suffix(TEMP_SUFFIX)
            .make_in(directory_of(path), open)?;
        // Through the plain file, because the errors of `NamedTempFile` lose the system's code.
        let file = temporary.as_file_mut();
        if let Some((uid, gid)) = self.owner {
            fchown(&*file, Some(uid), Some(gid))?;
        }
        file.write_all(bytes)?;
        if self.flush != Flush::Nothing {
            file.sync_all()?;
        }
        Ok(temporary)
    }

    fn sync_directory_entry(&self, path: &Path) -> io::Result<()> {
        if self.flush == Flush::ContentAndName { sync_directory_of(path) } else { Ok(()) }
    }
}

/// Gives a complete file the name `to`, durably. For content that is streamed, or that exists already.
///
/// # Errors
/// The system's.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_directory_of(to)
}

/// Makes the name of a file durable.
///
/// # Errors
/// The system's.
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
            flush: Flush::Nothing,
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
