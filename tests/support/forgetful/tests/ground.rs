//! Shared helpers for the file system tests: they create fresh mounts, write synced files and wait
//! for conditions.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use regent_forgetful::{Disk, Mount, go_without};

/// A condition that is false for this long stays false, even on a busy machine.
const PATIENCE: Duration = Duration::from_secs(20);
/// A user and group other than root. It needs no account.
pub const USER: u32 = 54_321;

/// A path that no other test uses. It has a space, which the kernel's table of mounts escapes.
pub fn fresh_path() -> PathBuf {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let number = COUNT.fetch_add(1, Ordering::Relaxed);
    std::env::temp_dir().join(format!("regent-forgetful {}-{number}", std::process::id()))
}

/// An empty disk, or none if this machine goes without FUSE.
pub fn mounted() -> Option<Mount> {
    (!go_without()).then(|| Mount::at(&Disk::default(), &fresh_path()))
}

pub fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Makes a file whose content and name are durable.
pub fn durable(path: &Path, content: &[u8]) -> File {
    let mut file = File::create_new(path).unwrap();
    file.write_all(content).unwrap();
    file.sync_all().unwrap();
    sync(path.parent().unwrap()).unwrap();
    file
}

pub fn cycle_power(mount: &Mount) {
    mount.disk().cut_power();
    mount.power_on().unwrap();
}

pub fn errno<T>(outcome: io::Result<T>) -> Option<i32> {
    outcome.err().and_then(|error| error.raw_os_error())
}

pub fn until(what: &str, is_so: impl Fn() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !is_so() {
        assert!(Instant::now() < deadline, "waited in vain for {what}");
        std::thread::sleep(Duration::from_millis(1));
    }
}
