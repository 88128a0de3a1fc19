//! Writing files so that a reader sees the old content or the new one, never half of it.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use regent_files::AtomicWrite;

use super::PkiError;

/// Mode of a key.
pub(super) const KEY_FILE_MODE: u32 = 0o600;
/// Mode of a certificate.
pub(super) const CERT_FILE_MODE: u32 = 0o644;

pub(super) fn make_dir(dir: &Path) -> Result<(), PkiError> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(|source| PkiError::File {
        what: "make",
        path: dir.to_owned(),
        source,
    })
}

pub(super) fn read_text(path: &Path) -> Result<String, PkiError> {
    std::fs::read_to_string(path).map_err(|source| PkiError::File {
        what: "read",
        path: path.to_owned(),
        source,
    })
}

/// Two commands may work in one directory at the same time.
fn atomic(mode: u32) -> AtomicWrite {
    AtomicWrite { mode, has_concurrent_writers: true, ..AtomicWrite::PRIVATE }
}

fn write_error(path: &Path, source: io::Error) -> PkiError {
    PkiError::File { what: "write", path: path.to_owned(), source }
}

/// Writes a file that must not exist yet.
pub(super) fn write_new(path: &Path, text: &str, mode: u32) -> Result<(), PkiError> {
    atomic(mode).create(path, text.as_bytes()).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => PkiError::Exists { path: path.to_owned() },
        _ => write_error(path, error),
    })
}

/// Writes a file, replacing the one that is there.
pub(super) fn write_over(path: &Path, text: &str, mode: u32) -> Result<(), PkiError> {
    atomic(mode).replace(path, text.as_bytes()).map_err(|error| write_error(path, error))
}

/// Gives a file another name, replacing what had it.
pub(super) fn move_over(from: &Path, to: &Path) -> Result<(), PkiError> {
    regent_files::rename(from, to).map_err(|error| write_error(to, error))
}
