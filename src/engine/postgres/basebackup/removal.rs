//! Removes a cluster's files gradually, so that other I/O on the disk is not blocked.
//!
//! A file system frees, and may trim, all blocks of removed files in one journal commit. For
//! gigabytes that takes seconds, during which every commit of a primary or a coordinator on the
//! same disk waits.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use rustix::fs::{
    AtFlags, CWD, Dir, FileType, Mode, OFlags, fstat, fsync, ftruncate, openat, statat, unlinkat,
};

/// Number of bytes freed per journal commit.
const TRUNCATE_STEP_BYTES: u64 = 64 << 20;
/// Flags for opening files safely, because PostgreSQL's OS user may have replaced a file with a
/// symlink or a pipe.
const SAFE_OPEN_FLAGS: OFlags = OFlags::NOFOLLOW.union(OFlags::NONBLOCK).union(OFlags::CLOEXEC);

/// Works like [`std::fs::remove_dir_all`], but frees large files in steps.
pub(super) fn remove_dir(dir: &Path) -> io::Result<()> {
    if let Ok(top) = openat(CWD, dir, SAFE_OPEN_FLAGS | OFlags::DIRECTORY, Mode::empty()) {
        // Errors are ignored, because `remove_dir_all` below hits the same problem and reports it.
        let _ = remove_large_files(&top);
    }
    std::fs::remove_dir_all(dir)
}

fn remove_large_files(dir: &OwnedFd) -> io::Result<()> {
    for entry in Dir::read_from(dir)? {
        let entry = entry?;
        let (name, dir) = (entry.file_name(), dir.as_fd());
        let stat = statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
        match FileType::from_raw_mode(stat.st_mode) {
            FileType::Directory if name != c"." && name != c".." => {
                remove_large_files(&openat(
                    dir,
                    name,
                    SAFE_OPEN_FLAGS | OFlags::DIRECTORY,
                    Mode::empty(),
                )?)?;
            }
            FileType::RegularFile if stat.st_size.unsigned_abs() > TRUNCATE_STEP_BYTES => {
                let file = openat(dir, name, SAFE_OPEN_FLAGS | OFlags::WRONLY, Mode::empty())?;
                unlinkat(dir, name, AtFlags::empty())?;
                shrink(&file)?;
            }
            _ => {}
        }
    }
    Ok(())
}

/// Truncates a file in steps, but only if no hard link to it remains. After `pg_upgrade --link`,
/// two clusters share their files.
fn shrink(file: &OwnedFd) -> io::Result<()> {
    let stat = fstat(file)?;
    let mut bytes = if stat.st_nlink == 0 { stat.st_size.unsigned_abs() } else { 0 };
    while bytes > 0 {
        bytes = bytes.saturating_sub(TRUNCATE_STEP_BYTES);
        ftruncate(file, bytes)?;
        fsync(file)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs::{self, File};
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_removal_shortens_no_file_that_has_another_name() {
        let home = std::env::temp_dir().join(format!("regent-remove-{}", rand::random::<u64>()));
        let (old, new) = (home.join("old/base"), home.join("new"));
        let files = [old.join("own"), new.join("shared"), new.join("linked")].map(|path| {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            let file = File::create(path).unwrap();
            file.set_len(2 * TRUNCATE_STEP_BYTES + 1).unwrap();
            file
        });
        fs::hard_link(new.join("shared"), old.join("shared")).unwrap();
        symlink(new.join("linked"), old.join("file")).unwrap();
        symlink(&new, old.join("directory")).unwrap();
        remove_dir(&home.join("old")).unwrap();
        assert_eq!(
            files.map(|it| it.metadata().unwrap().len()),
            [0, 2 * TRUNCATE_STEP_BYTES + 1, 2 * TRUNCATE_STEP_BYTES + 1]
        );
        assert!(!old.exists() && new.join("shared").exists() && new.join("linked").exists());
        fs::remove_dir_all(home).unwrap();
    }
}
