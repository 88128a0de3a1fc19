//! Writes certificate and key files atomically, so that a reader sees either the old or the new
//! content.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use regent_files::AtomicWrite;

use super::PkiError;

pub(super) const KEY_FILE_MODE: u32 = 0o600;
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

/// Returns atomic write options that tolerate two commands working in the same directory at once.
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

/// Renames a file, replacing any file at `to`.
pub(super) fn move_over(from: &Path, to: &Path) -> Result<(), PkiError> {
    regent_files::rename_durably(from, to).map_err(|error| write_error(to, error))
}
