//! Reads local files for a support bundle, without blocking on a pipe or a device.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};

/// Reads a configuration file or a secret file.
pub fn read_text(path: &Path) -> io::Result<String> {
    regent_rpc::text::read_bytes_limited(open_regular(path, OFlags::empty())?)
        .and_then(regent_rpc::text::decode)
}

/// Returns the paths in a directory in sorted order, except those of subdirectories.
pub fn list_directory(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(directory)?.map(|entry| entry.map(|it| it.path()));
    let mut paths = entries.collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| !path.is_dir());
    paths.sort();
    Ok(paths)
}

pub fn open_regular(path: &Path, flags: OFlags) -> io::Result<File> {
    let flags = flags | OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    if !file.metadata()?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    Ok(file)
}
