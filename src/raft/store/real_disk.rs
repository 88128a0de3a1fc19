//! Implements [`Vfs`] with the operating system's file system.
//!
//! Writes are not buffered in the process, and `sync_data` is a real `fdatasync`. Files are
//! accessible only to their owner regardless of the umask, because the Raft log contains all of the
//! cluster's data.

use std::any::Any;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::io::Errno;

use super::spare_descriptors::{open_retrying_forever, open_with_retries};
use super::vfs::{OpenMode, VFile, Vfs};

/// Permissions of new files: read and write for the owner only.
const FILE_MODE: u32 = 0o600;
/// Permissions of new directories: access for the owner only.
const DIR_MODE: u32 = 0o700;

/// The real file system, as opposed to the simulated disk.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

impl RealDisk {
    /// Restricts a directory to its owner. [`Vfs::create_dir_all`] already does so, but an older
    /// release may have created the directory with wider permissions.
    ///
    /// # Errors
    /// An I/O error.
    pub fn restrict_to_owner(&self, dir: &Path) -> io::Result<()> {
        if fs::metadata(dir)?.permissions().mode() & 0o077 != 0 {
            fs::set_permissions(dir, fs::Permissions::from_mode(DIR_MODE))?;
        }
        Ok(())
    }
}

impl Vfs for RealDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn VFile>> {
        let create = mode == OpenMode::Create;
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(create).truncate(create).mode(FILE_MODE);
        let file = open_with_retries(|| options.open(path))?;
        Ok(Box::new(RealFile(file)))
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        open_with_retries(|| fs::read(path))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in open_with_retries(|| fs::read_dir(dir))? {
            // Regent never creates a file name that is not UTF-8.
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        open_retrying_forever(|| File::open(dir))?.sync_all()
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        let mut missing = Vec::new();
        let mut at = Some(dir);
        while let Some(path) = at.filter(|p| !p.as_os_str().is_empty() && !p.exists()) {
            missing.push(path);
            at = path.parent();
        }
        fs::DirBuilder::new().recursive(true).mode(DIR_MODE).create(dir)?;
        // A new directory is durable only after its parent is synced.
        for path in missing.into_iter().rev() {
            let parent = path.parent().filter(|p| !p.as_os_str().is_empty());
            self.sync_dir(parent.unwrap_or(Path::new(".")))?;
        }
        Ok(())
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        let stat = statvfs(dir)?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Any + Send>> {
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(false).mode(FILE_MODE);
        let file = open_with_retries(|| options.open(path))?;
        match file.try_lock() {
            Ok(()) => Ok(Box::new(file)),
            Err(TryLockError::WouldBlock) => Err(io::ErrorKind::WouldBlock.into()),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }
}

struct RealFile(File);

impl VFile for RealFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut done = 0;
        while done < buf.len() {
            match self.0.read_at(&mut buf[done..], offset + done as u64) {
                Ok(0) => break,
                Ok(got) => done += got,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(e),
            }
        }
        Ok(done)
    }

    fn write_all_at(&mut self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(buf, offset)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn allocate(&mut self, len: u64) -> io::Result<()> {
        match fallocate(&self.0, FallocateFlags::empty(), 0, len) {
            Ok(()) => Ok(()),
            // Not every file system supports `fallocate`, so fall back to writing zeros.
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => {
                const STEP: u64 = 1024 * 1024;
                let zeros = vec![0u8; STEP.min(len) as usize];
                let mut at = 0;
                while at < len {
                    let step = STEP.min(len - at) as usize;
                    self.0.write_all_at(&zeros[..step], at)?;
                    at += step as u64;
                }
                Ok(())
            }
            Err(errno) => Err(errno.into()),
        }
    }

    fn sync_data(&mut self) -> io::Result<()> {
        self.0.sync_data()
    }
}
