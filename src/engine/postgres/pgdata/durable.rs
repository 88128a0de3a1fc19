//! File operations that survive a power failure. A file is written under a temporary name, synced
//! and renamed, and then its directory is synced.
//!
//! When this process runs as root, the files that it writes are owned by PostgreSQL's user.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;

use regent_files::{AtomicWrite, FlushScope};

use crate::error::DiskError;

/// The uid and gid that own written files. `None` if this process already runs as that user.
pub(crate) type FileOwner = Option<(u32, u32)>;

fn io_error<'a>(what: &'static str, path: &'a Path) -> impl Fn(io::Error) -> DiskError + 'a {
    move |source| DiskError::Io { what, path: path.to_owned(), source }
}

/// Returns the parent directory of `path`, or `/` if it has none.
pub(crate) fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or_else(|| Path::new("/"))
}

/// Syncs a directory, so that its entries survive a power failure.
pub(crate) fn sync_dir(dir: &Path) -> Result<(), DiskError> {
    File::open(dir).and_then(|d| d.sync_all()).map_err(io_error("sync", dir))
}

/// Renames a file or directory, and syncs the directory that now contains it.
pub(crate) fn rename(from: &Path, to: &Path) -> Result<(), DiskError> {
    fs::rename(from, to).map_err(io_error("rename", from))?;
    sync_dir(parent(to))
}

/// Atomically and durably replaces a file, which only its owner can read. After an error or a power
/// failure, the file has either the old or the new content.
pub(crate) fn write(path: &Path, text: &str, owner: FileOwner) -> Result<(), DiskError> {
    write_atomic(path, text, owner)?;
    sync_dir(parent(path))
}

/// Like [`write`], but with the permissions and the owner that `how` specifies.
pub(crate) fn write_with(how: AtomicWrite, path: &Path, text: &str) -> Result<(), DiskError> {
    how.replace(path, &encode(text)).map_err(io_error("write", path))
}

/// Atomically replaces a file without syncing its directory. Until [`sync`] is called, a power
/// failure may restore the old content.
pub(crate) fn write_atomic(path: &Path, text: &str, owner: FileOwner) -> Result<(), DiskError> {
    replace(path, &encode(text), owner, FlushScope::Content)
}

/// Atomically replaces a file without any fsync, so the file may be empty after a power failure.
pub(crate) fn write_unsynced(path: &Path, text: &str, owner: FileOwner) -> Result<(), DiskError> {
    replace(path, &encode(text), owner, FlushScope::Nothing)
}

/// Atomically replaces a file with `bytes`. Only its owner can read it.
pub(crate) fn replace(
    path: &Path,
    bytes: &[u8],
    owner: FileOwner,
    flush: FlushScope,
) -> Result<(), DiskError> {
    AtomicWrite { owner, flush, ..AtomicWrite::PRIVATE }
        .replace(path, bytes)
        .map_err(io_error("write", path))
}

/// Syncs a file and its directory, which makes an earlier [`write_atomic`] or [`write_unsynced`]
/// durable.
pub(crate) fn sync(path: &Path) -> Result<(), DiskError> {
    File::open(path).and_then(|file| file.sync_all()).map_err(io_error("sync", path))?;
    sync_dir(parent(path))
}

/// Durably replaces a file, unless it already has this content.
pub(crate) fn write_if_changed(path: &Path, text: &str, owner: FileOwner) -> Result<(), DiskError> {
    match fs::read(path) {
        Ok(now) if now == encode(text) => Ok(()),
        _ => write(path, text, owner),
    }
}

/// First of the 256 code points, at the end of Unicode's private use area, that represent bytes
/// that are not valid UTF-8.
const RAW_BYTE_BASE: u32 = 0x10_FF00;

/// Converts bytes to text losslessly, because a configuration file may be in Latin-1. Bytes that
/// are not UTF-8 become private use characters, which [`encode`] converts back.
fn decode(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        let foreign = |byte: &u8| char::from_u32(RAW_BYTE_BASE + u32::from(*byte));
        for char in chunk.valid().chars() {
            // Escape private use characters that are really in the file, so that they are not
            // mistaken for raw bytes later.
            match u32::from(char) < RAW_BYTE_BASE {
                true => text.push(char),
                false => {
                    text.extend(char.encode_utf8(&mut [0; 4]).as_bytes().iter().filter_map(foreign))
                }
            }
        }
        text.extend(chunk.invalid().iter().filter_map(foreign));
    }
    text
}

fn encode(text: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len());
    for char in text.chars() {
        match u32::from(char).checked_sub(RAW_BYTE_BASE).and_then(|byte| u8::try_from(byte).ok()) {
            Some(byte) => bytes.push(byte),
            None => bytes.extend_from_slice(char.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    bytes
}

/// Reads a file as text. Returns `None` if it does not exist.
pub(crate) fn read(path: &Path) -> Result<Option<String>, DiskError> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(decode(&bytes))),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(io_error("read", path)(e)),
    }
}

/// Removes a file, if it is there.
pub(crate) fn remove(path: &Path) -> Result<(), DiskError> {
    match fs::remove_file(path) {
        Ok(()) => sync_dir(parent(path)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(e) => Err(io_error("remove", path)(e)),
    }
}

/// Creates a directory and its missing parents with mode 700.
pub(crate) fn make_dir(dir: &Path, owner: FileOwner) -> Result<(), DiskError> {
    if dir.is_dir() {
        return Ok(());
    }
    if let Some(above) = dir.parent().filter(|it| !it.as_os_str().is_empty()) {
        make_dir(above, owner)?;
    }
    // With `recursive`, a directory that another thread has just made is no error.
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(io_error("create", dir))?;
    chown_root_dir(dir, owner)?;
    sync_dir(parent(dir))
}

/// Transfers a directory owned by root to `owner`. Symbolic links are not followed, because that
/// user may have created them.
pub(crate) fn chown_root_dir(dir: &Path, owner: FileOwner) -> Result<(), DiskError> {
    let is_roots = || fs::symlink_metadata(dir).is_ok_and(|it| it.is_dir() && it.uid() == 0);
    let Some((uid, gid)) = owner.filter(|_| is_roots()) else { return Ok(()) };
    std::os::unix::fs::lchown(dir, Some(uid), Some(gid))
        .map_err(io_error("change the owner of", dir))
}

/// Returns the target of a symbolic link, resolving a relative target against the link's directory.
pub(crate) fn link_target(link: &Path) -> Option<std::path::PathBuf> {
    let target = fs::read_link(link).ok()?;
    if target.is_absolute() {
        return Some(target.components().collect());
    }
    let whole = parent(link).join(target);
    Some(whole.canonicalize().unwrap_or(whole))
}

/// Returns the sorted entry names of a directory, or an empty list if it does not exist.
pub(crate) fn list_dir(dir: &Path) -> Result<Vec<String>, DiskError> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(e) => return Err(io_error("list", dir)(e)),
    };
    let mut names = Vec::new();
    for entry in entries {
        let entry = entry.map_err(io_error("list", dir))?;
        names.push(entry.file_name().to_string_lossy().into_owned());
    }
    names.sort();
    Ok(names)
}

/// Copies a file, syncs the copy, and returns its size in bytes.
pub(crate) fn copy(from: &Path, to: &Path, owner: FileOwner) -> Result<u64, DiskError> {
    let put = || {
        let bytes = fs::copy(from, to)?;
        let file = File::open(to)?;
        if let Some((uid, gid)) = owner {
            std::os::unix::fs::fchown(&file, Some(uid), Some(gid))?;
        }
        file.sync_all()?;
        Ok(bytes)
    };
    put().map_err(io_error("copy", from))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_directory_that_is_made_belongs_to_the_owner() {
        let top = std::env::temp_dir().join(format!("regent-nested-{}", std::process::id()));
        // Only root can give a directory away.
        let me = rustix::process::geteuid();
        let owner = me.is_root().then_some((54_321, 54_321));
        make_dir(&top.join("engine/adopted"), owner).expect("three directories");
        let found = ["", "engine", "engine/adopted"]
            .map(|it| fs::metadata(top.join(it)).map(|it| (it.uid(), it.mode() & 0o777)).ok());
        fs::remove_dir_all(top).expect("they are this test's");
        assert_eq!(found, [Some((owner.map_or(me.as_raw(), |it| it.0), 0o700)); 3]);
    }

    #[test]
    fn every_byte_of_a_configuration_survives_reading_and_writing() {
        let latin1 = b"# Gr\xf6\xdfe\nshared_buffers = 1GB\n";
        let all: Vec<u8> = (0..=u8::MAX).collect();
        for bytes in [&latin1[..], "# Größe \u{10fff6}\n".as_bytes(), &all] {
            assert_eq!(encode(&decode(bytes)), bytes);
        }
        assert!(decode(latin1).contains("shared_buffers = 1GB"));
    }
}
