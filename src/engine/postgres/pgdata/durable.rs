//! Files that outlive a power cut: written beside, synced, renamed, and the directory synced.
//!
//! When this process is root, what it writes belongs to the server's user.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;

use regent_files::{AtomicWrite, Flush};

use crate::error::DiskError;

/// The user and group that own written files; none when this process already is that user.
pub(crate) type FileOwner = Option<(u32, u32)>;

fn io_error<'a>(what: &'static str, path: &'a Path) -> impl Fn(io::Error) -> DiskError + 'a {
    move |source| DiskError::Io { what, path: path.to_owned(), source }
}

/// The directory a path is in.
pub(crate) fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or_else(|| Path::new("/"))
}

/// Makes the names in a directory survive.
pub(crate) fn sync_dir(dir: &Path) -> Result<(), DiskError> {
    File::open(dir).and_then(|d| d.sync_all()).map_err(io_error("sync", dir))
}

/// Replaces a file's whole content, readable by its owner alone; the new one is there when this
/// returns. After an error or a power cut the file is the old one or the new one.
pub(crate) fn write(path: &Path, text: &str, owner: FileOwner) -> Result<(), DiskError> {
    write_atomic(path, text, owner)?;
    sync_dir(parent(path))
}

/// As [`write`], but which of the two it is after a power cut is open until [`sync`].
pub(crate) fn write_atomic(path: &Path, text: &str, owner: FileOwner) -> Result<(), DiskError> {
    replace(path, &encode(text), owner, Flush::Content)
}

/// As [`write_whole`] without a flush: after a power cut it may be empty, too.
pub(crate) fn write_unsynced(path: &Path, text: &str, owner: FileOwner) -> Result<(), DiskError> {
    replace(path, &encode(text), owner, Flush::Nothing)
}

/// Replaces a file by these bytes, readable by its owner alone.
pub(crate) fn replace(
    path: &Path,
    bytes: &[u8],
    owner: FileOwner,
    flush: Flush,
) -> Result<(), DiskError> {
    AtomicWrite { owner, flush, ..AtomicWrite::PRIVATE }
        .replace(path, bytes)
        .map_err(io_error("write", path))
}

/// Makes what [`write_whole`] or [`write_unsynced`] put there survive.
pub(crate) fn sync(path: &Path) -> Result<(), DiskError> {
    File::open(path).and_then(|file| file.sync_all()).map_err(io_error("sync", path))?;
    sync_dir(parent(path))
}

/// As [`write`], unless the file has that content already.
pub(crate) fn write_if_changed(path: &Path, text: &str, owner: FileOwner) -> Result<(), DiskError> {
    match fs::read(path) {
        Ok(now) if now == encode(text) => Ok(()),
        _ => write(path, text, owner),
    }
}

/// Stands for the byte 0 of a text that is not UTF-8: the last private characters of Unicode.
const RAW_BYTE_BASE: u32 = 0x10_FF00;

/// Bytes as text. A configuration may be in Latin-1, and must keep each byte when it is written
/// back: bytes that are not UTF-8 become private characters, which [`encode`] turns back.
fn decode(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        let foreign = |byte: &u8| char::from_u32(RAW_BYTE_BASE + u32::from(*byte));
        for char in chunk.valid().chars() {
            // A private character of the file itself must not be taken for a byte later.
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

/// The text of a file; none when there is no such file.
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

/// Makes a directory and its missing parents, each for its owner alone.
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

/// Gives a directory of root to `owner`. It follows no link, because that user may have made the link.
pub(crate) fn chown_root_dir(dir: &Path, owner: FileOwner) -> Result<(), DiskError> {
    let is_roots = || fs::symlink_metadata(dir).is_ok_and(|it| it.is_dir() && it.uid() == 0);
    let Some((uid, gid)) = owner.filter(|_| is_roots()) else { return Ok(()) };
    std::os::unix::fs::lchown(dir, Some(uid), Some(gid))
        .map_err(io_error("change the owner of", dir))
}

/// Where a link leads. A relative link counts from its own directory.
pub(crate) fn link_target(link: &Path) -> Option<std::path::PathBuf> {
    let target = fs::read_link(link).ok()?;
    if target.is_absolute() {
        return Some(target.components().collect());
    }
    let whole = parent(link).join(target);
    Some(whole.canonicalize().unwrap_or(whole))
}

/// The names in a directory; none when there is no such directory.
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

/// Copies a file, synced.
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
