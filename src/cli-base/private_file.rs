//! Writes files that only their owner can read, regardless of the umask. Coordinators give backups
//! and the audit log to only a few roles, so local copies must not be world-readable.

use std::fs::{self, File, OpenOptions, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

const OWNER_ONLY: u32 = 0o600;

/// Creates or truncates `path`. A regular file gets owner-only permissions even if it already
/// existed, while anything else, such as a pipe, keeps its permissions.
///
/// # Errors
/// Returns any I/O error.
pub fn create(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    let file = options.write(true).create(true).truncate(true).mode(OWNER_ONLY).open(path)?;
    if file.metadata()?.is_file() {
        file.set_permissions(Permissions::from_mode(OWNER_ONLY))?;
    }
    Ok(file)
}

/// Returns the temporary path to which `path` is written until it is complete.
pub fn unfinished_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".unfinished");
    PathBuf::from(name)
}

/// Like `create`, but also locks the file, so that two commands cannot write it at once. The lock
/// is released when the process exits.
///
/// # Errors
/// Fails on an I/O error, or if another command holds the lock.
pub fn create_locked(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    let file = options.write(true).create(true).truncate(false).mode(OWNER_ONLY).open(path)?;
    // Ignore other errors, so that file systems without locking remain usable.
    let is_held = matches!(file.try_lock(), Err(TryLockError::WouldBlock));
    // The other command may have renamed the file between the open and the lock.
    let inode = file.metadata()?.ino();
    if is_held || !fs::metadata(path).is_ok_and(|named| named.ino() == inode) {
        return Err(io::Error::other("another command is writing this file"));
    }
    file.set_len(0)?;
    file.set_permissions(Permissions::from_mode(OWNER_ONLY))?;
    Ok(file)
}

/// A file that is written under a temporary name and renamed when complete. Until then, an existing
/// file at the final path is untouched.
#[derive(Debug)]
pub struct StagedFile {
    file: File,
    path: PathBuf,
    /// Path of the temporary file. `None` if the file is written in place or is already complete.
    temp_path: Option<PathBuf>,
}

impl StagedFile {
    /// Creates the temporary file next to `path`.
    ///
    /// # Errors
    /// Fails on an I/O error, or if another command is writing `path`.
    fn create_next_to(path: &Path) -> io::Result<Self> {
        let beside = unfinished_path(path);
        Ok(Self { file: create_locked(&beside)?, path: path.to_owned(), temp_path: Some(beside) })
    }

    /// Starts writing `path` through a temporary file. Pipes, symbolic links, and files in a
    /// directory that allows no new files are written in place instead.
    ///
    /// # Errors
    /// Fails on an I/O error, or if another command is writing `path`.
    pub fn for_path(path: &Path) -> io::Result<Self> {
        let in_place = || Ok(Self { file: create(path)?, path: path.to_owned(), temp_path: None });
        let earlier = fs::symlink_metadata(path).ok();
        match &earlier {
            Some(earlier) if !earlier.is_file() => return in_place(),
            // Check for write permission, because a rename would replace even a write-protected
            // file.
            Some(_) => drop(OpenOptions::new().write(true).open(path)?),
            None => {}
        }
        let closed = [io::ErrorKind::PermissionDenied, io::ErrorKind::ReadOnlyFilesystem];
        let staged = match Self::create_next_to(path) {
            Err(error) if closed.contains(&error.kind()) => return in_place(),
            staged => staged?,
        };
        if let Some(earlier) = earlier {
            // Ignore failure, because only root can preserve a different owner.
            drop(fchown(&staged.file, Some(earlier.uid()), Some(earlier.gid())));
        }
        Ok(staged)
    }

    /// The file to write to.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Syncs the temporary file and renames it to the final path.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub fn finish(mut self) -> io::Result<()> {
        let Some(beside) = &self.temp_path else { return Ok(()) };
        self.file.sync_all()?;
        // The temporary file is now complete, so keep it if a later step fails.
        let beside = beside.clone();
        self.temp_path = None;
        match fs::rename(&beside, &self.path) {
            // The target is a mount point, as in a container, so copy the contents instead of
            // renaming.
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                let mut target = create(&self.path)?;
                io::copy(&mut File::open(&beside)?, &mut target)?;
                target.sync_all()?;
                return fs::remove_file(&beside);
            }
            renamed => renamed?,
        }
        match regent_files::sync_directory_of(&self.path) {
            // A directory without read permission cannot be opened for syncing.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
            synced => synced,
        }
    }
}

impl Drop for StagedFile {
    fn drop(&mut self) {
        if let Some(beside) = &self.temp_path {
            drop(fs::remove_file(beside));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn a_staged_file_replaces_the_earlier_file_only_when_it_is_finished() -> io::Result<()> {
        let dir = std::env::temp_dir().join(format!("regent-draft-{}", std::process::id()));
        fs::create_dir_all(&dir)?;
        let (path, link) = (dir.join("audit"), dir.join("link"));
        let staged = |path: &Path, text: &str| {
            let staged = StagedFile::for_path(path)?;
            staged.file().write_all(text.as_bytes()).map(|()| staged)
        };
        staged(&path, "first")?.finish()?;
        drop(staged(&path, "half")?);
        assert_eq!(fs::read_to_string(&path)?, "first");
        assert_eq!(fs::read_dir(&dir)?.count(), 1);
        staged(&path, "second")?.finish()?;
        assert_eq!(fs::read_to_string(&path)?, "second");
        assert_eq!(fs::metadata(&path)?.mode() & 0o777, OWNER_ONLY);

        std::os::unix::fs::symlink(&path, &link)?;
        staged(&link, "third")?.finish()?;
        assert_eq!((fs::read_to_string(&path)?.as_str(), link.is_symlink()), ("third", true));
        fs::remove_dir_all(&dir)
    }

    #[test]
    fn a_second_staged_file_is_refused_but_one_left_by_a_killed_command_is_replaced()
    -> io::Result<()> {
        let path = std::env::temp_dir().join(format!("regent-drafts-{}", std::process::id()));
        fs::write(unfinished_path(&path), "left by a command that was killed")?;
        let first = StagedFile::create_next_to(&path)?;
        first.file().write_all(b"first")?;
        for second in [StagedFile::create_next_to(&path), StagedFile::for_path(&path)] {
            assert!(second.is_err_and(|error| error.to_string().contains("another command")));
        }
        first.finish()?;
        assert_eq!(fs::read_to_string(&path)?, "first");
        fs::remove_file(&path)
    }

    #[test]
    fn others_may_not_read_it_even_where_they_could_before() {
        let path = std::env::temp_dir().join(format!("regent-private-{}", std::process::id()));
        fs::write(&path, "old").expect("written");
        fs::set_permissions(&path, Permissions::from_mode(0o644)).expect("changed");
        let file = create(&path).expect("made");
        let found = file.metadata().expect("there");
        fs::remove_file(&path).expect("removed");
        assert_eq!((found.permissions().mode() & 0o777, found.len()), (0o600, 0));
    }
}
