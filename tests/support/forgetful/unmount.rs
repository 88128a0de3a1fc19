//! Finds and removes mounts of the simulated file system. It must never unmount any other file
//! system.

use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, umount2};

/// How the source of each mount begins in the kernel's table.
pub const SOURCE: &str = "regent-forgetful";

/// Unmounts what a killed process left at `path`, and returns whether there was such a mount.
///
/// The unmount is lazy, and every call that still uses the mount fails. A mount of another file
/// system stays. A mount whose process still runs is removed too.
///
/// # Errors
/// The kernel's table of mounts cannot be read, or the kernel refuses.
pub fn unmount_leftover(path: &Path) -> io::Result<bool> {
    let path = match mount_point(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        other => other?,
    };
    let mut was_mounted = false;
    while source_at(&path)?.is_some_and(|source| source.starts_with(SOURCE)) {
        detach(&path)?;
        was_mounted = true;
    }
    Ok(was_mounted)
}

/// `path` as the kernel's table shows it. It also works for a dead mount, which answers no call.
pub(crate) fn mount_point(path: &Path) -> io::Result<PathBuf> {
    let path = std::path::absolute(path)?;
    match (std::fs::read_link(&path), path.parent(), path.file_name()) {
        (Err(_), Some(parent), Some(name)) => Ok(parent.canonicalize()?.join(name)),
        _ => path.canonicalize(),
    }
}

/// The source of the topmost mount at a mount point.
pub(crate) fn source_at(path: &Path) -> io::Result<Option<String>> {
    let escaped = path.as_os_str().as_bytes().iter().flat_map(|&byte| match byte {
        b' ' | b'\t' | b'\n' | b'\\' => format!("\\{byte:03o}").into_bytes(),
        _ => vec![byte],
    });
    let escaped: Vec<u8> = escaped.collect();
    let table = std::fs::read("/proc/thread-self/mounts")?;
    Ok(table.rsplit(|&byte| byte == b'\n').find_map(|line| {
        let mut fields = line.split(|&byte| byte == b' ');
        let source = fields.next()?;
        (fields.next()? == escaped).then(|| String::from_utf8_lossy(source).into_owned())
    }))
}

/// Removes the topmost mount at `path`, even if it is in use.
pub(crate) fn detach(path: &Path) -> io::Result<()> {
    // The force closes the FUSE connection. Without it, an open file or a copy of the mount in
    // another namespace would keep the serving thread alive.
    Ok(umount2(path, MntFlags::MNT_DETACH | MntFlags::MNT_FORCE)?)
}
