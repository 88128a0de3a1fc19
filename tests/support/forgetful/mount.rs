//! Mounts a [`Disk`] at a local directory. Unmounting must never wait for the processes that use
//! the disk, because a test may have frozen them. The unmount of the `fuser` crate fails while a
//! file is open, so this module does its own mounting and unmounting.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use fuser::{Config, Session, SessionACL};
use nix::mount::{MsFlags, mount};
use nix::unistd::{getgid, getuid};
use parking_lot::Mutex;

use crate::calls::Calls;
use crate::disk::{Cable, Disk};
use crate::unmount::{SOURCE, detach, mount_point, source_at};

/// A mounted disk, open to all users as far as owners and modes allow.
///
/// Clones share the mount. The last one unmounts it lazily when dropped, also when a test panics.
/// A process that is killed leaves a dead mount: see [`unmount_leftover`](crate::unmount_leftover).
#[derive(Clone)]
pub struct Mount {
    /// Where.
    pub path: PathBuf,
    shared: Arc<Shared>,
}

struct Shared {
    disk: Disk,
    point: PathBuf,
    /// None only after a failed [`Mount::power_on`].
    connection: Mutex<Option<Connection>>,
    removes_directory: bool,
}

/// One entry in the kernel's table of mounts.
struct Connection {
    point: PathBuf,
    /// Unique on this machine, so that a drop never removes a later mount at the same path.
    source: String,
    cable: Cable,
}

impl Mount {
    /// Mounts `disk` at `path` and gives it power. The directory is made if it is missing, and is
    /// removed after the unmount if it is empty.
    ///
    /// # Panics
    /// When it cannot be mounted.
    pub fn at(disk: &Disk, path: &Path) -> Self {
        fs::create_dir_all(path).expect("a directory to mount on");
        Self::new(disk, path, true)
            .expect("cannot mount: needs root, or REGENT_NO_FUSE=1 to go without this test")
    }

    /// Mounts `disk` over the existing directory `path` and gives it power. The old content of the
    /// directory is hidden, and is back unchanged after the unmount.
    ///
    /// # Errors
    /// A disk is mounted there already, or the kernel refuses.
    pub fn over(disk: &Disk, path: &Path) -> io::Result<Self> {
        Self::new(disk, path, false)
    }

    fn new(disk: &Disk, path: &Path, removes_directory: bool) -> io::Result<Self> {
        let point = mount_point(path)?;
        let connection = Mutex::new(Some(Connection::open(disk, &point)?));
        let shared = Shared { disk: disk.clone(), point, connection, removes_directory };
        Ok(Self { path: path.to_owned(), shared: Arc::new(shared) })
    }

    /// The disk, with its switches and counters.
    pub fn disk(&self) -> &Disk {
        &self.shared.disk
    }

    /// Gives the disk power again after [`Disk::cut_power`], with a new mount at the same path.
    /// Files and working directories from before stay dead. No process may use the path meanwhile,
    /// because the directory below shows for an instant.
    ///
    /// # Errors
    /// The kernel refuses. Nothing is mounted then.
    pub fn power_on(&self) -> io::Result<()> {
        let mut connection = self.shared.connection.lock();
        *connection = None;
        *connection = Some(Connection::open(&self.shared.disk, &self.shared.point)?);
        Ok(())
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        *self.connection.get_mut() = None;
        if self.removes_directory {
            let _ = fs::remove_dir(&self.point);
        }
    }
}

impl Connection {
    fn open(disk: &Disk, point: &Path) -> io::Result<Self> {
        static MOUNT_COUNT: AtomicU64 = AtomicU64::new(0);
        if source_at(point)?.is_some_and(|source| source.starts_with(SOURCE)) {
            let why = format!("a disk is mounted at {} already", point.display());
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, why));
        }
        let number = MOUNT_COUNT.fetch_add(1, Ordering::Relaxed);
        let source = format!("{SOURCE}-{}-{number}", std::process::id());
        let fuse = OpenOptions::new().read(true).write(true).open("/dev/fuse")?;
        let (fd, uid, gid) = (fuse.as_raw_fd(), getuid(), getgid());
        let options = format!(
            "fd={fd},rootmode=40000,user_id={uid},group_id={gid},allow_other,default_permissions"
        );
        let flags = MsFlags::MS_NODEV | MsFlags::MS_NOSUID | MsFlags::MS_NOATIME;
        mount(Some(source.as_str()), point, Some("fuse"), flags, Some(options.as_str()))?;
        let connection = Self { point: point.to_owned(), source, cable: disk.power_up() };
        let calls = Calls::new(connection.cable.clone());
        // The thread ends by itself when the unmount closes the connection.
        Session::from_fd(calls, fuse.into(), SessionACL::All, Config::default())?.spawn()?;
        Ok(connection)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.cable.unplug();
        let outcome = source_at(&self.point).and_then(|source| match source {
            Some(source) if source == self.source => detach(&self.point),
            _ => Ok(()),
        });
        if let Err(error) = outcome {
            eprintln!("cannot unmount {}: {error}", self.point.display());
        }
    }
}

/// Whether this machine was said to have no FUSE.
///
/// # Panics
/// When it was not said and there is none.
pub fn go_without() -> bool {
    if std::env::var_os("REGENT_NO_FUSE").is_some_and(|value| value == "1") {
        eprintln!("REGENT_NO_FUSE=1: power cuts under a real file system are not tested here");
        return true;
    }
    assert!(
        Path::new("/dev/fuse").exists(),
        "/dev/fuse is missing: load the module fuse, or set REGENT_NO_FUSE=1 to go without"
    );
    false
}
