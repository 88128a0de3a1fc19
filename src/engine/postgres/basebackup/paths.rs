//! Path names and file system helpers for the directories that a clone uses.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};

use crate::error::DiskError;
use crate::postgres::wal::disk_probe;

/// Subdirectory in which a clone is built when the data directory is a mount point.
pub(crate) const CLONE_SUBDIR: &str = "regent.copy";

/// Subdirectory that holds the old files during the swap when the data directory is a mount point.
pub(crate) const OUTDATED_SUBDIR: &str = "regent.outdated";

/// Subdirectory for the data of restores and upgrades when the data directory is a mount point.
pub(crate) const CUTOVERS_SUBDIR: &str = "regent.cutovers";

/// The directory that `mkfs` creates at the root of a file system.
pub(crate) const LOST_AND_FOUND: &str = "lost+found";

/// Returns true for entries of a data directory that are not part of the cluster's data.
pub(crate) fn is_non_data_entry(name: &str) -> bool {
    [CLONE_SUBDIR, OUTDATED_SUBDIR, CUTOVERS_SUBDIR, LOST_AND_FOUND].contains(&name)
}

/// Returns true if `dir` is a mount point, and therefore cannot be renamed.
pub(crate) fn is_mount(dir: &Path) -> bool {
    let seen = statx(CWD, dir, AtFlags::empty(), StatxFlags::BASIC_STATS);
    seen.is_ok_and(|seen| seen.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

/// Returns the path next to which a restore or upgrade keeps its staged and its replaced data, on
/// the data's file system.
///
/// Inside a mount point, this path is below a directory called `pgsql_tmp`. Base backups,
/// pgBackRest, Barman and the source of a rewind skip every directory of that name, and PostgreSQL
/// empties only those of its tablespaces.
pub(crate) fn cutover_base_path(data_dir: &Path) -> PathBuf {
    match is_mount(data_dir) {
        true => data_dir.join(CUTOVERS_SUBDIR).join("pgsql_tmp/data"),
        false => data_dir.to_owned(),
    }
}

pub(crate) fn is_wal_entry(name: &str) -> bool {
    let digits = name.bytes().take_while(|it| matches!(it, b'0'..=b'9' | b'A'..=b'F')).count();
    let ending = name[digits..].trim_end_matches(regent_files::TEMP_SUFFIX);
    digits == 24 && (["", ".partial"].contains(&ending) || ending.ends_with(".backup"))
        || digits == 8 && ending == ".history"
        || [
            "archive_status",
            "summaries",
            "RECOVERYXLOG",
            "RECOVERYHISTORY",
            disk_probe::PROBE_FILE,
        ]
        .contains(&name)
        || name.starts_with("xlogtemp.")
}

pub(crate) fn sibling_path(dir: &Path, ending: &str) -> PathBuf {
    let mut name = dir.file_name().unwrap_or_default().to_owned();
    name.push(ending);
    dir.with_file_name(name)
}

pub(crate) fn io_error_at(
    what: &'static str,
    path: &Path,
) -> impl FnOnce(std::io::Error) -> DiskError {
    let path = path.to_owned();
    move |source| DiskError::Io { what, path, source }
}

/// Returns the disk usage of all files below `dir`, in bytes. Symlinks are not followed, and files
/// that vanish meanwhile count as zero.
pub(crate) fn bytes_below(dir: &Path) -> u64 {
    let Ok(entries) = fs::read_dir(dir) else { return 0 };
    entries
        .flatten()
        .map(|entry| match entry.metadata() {
            Ok(meta) if meta.is_dir() => bytes_below(&entry.path()),
            Ok(meta) => meta.blocks() * 512,
            Err(_) => 0,
        })
        .sum()
}
