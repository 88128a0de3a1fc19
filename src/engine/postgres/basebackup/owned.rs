//! Enforces the safe deletion rule (R8): Regent removes only directories that it has recorded, and
//! in them only files that it recognizes.
//!
//! A name alone proves nothing, because operators call their own copies `data.old-1` and put dumps
//! into a data directory. Unrecognized files are kept and logged.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use regent_core::agent::ownership::{self, DataDirectoryEvidence};
use serde::{Deserialize, Serialize};

use super::paths::{
    CUTOVERS_SUBDIR, LOST_AND_FOUND, bytes_below, cutover_base_path, io_error_at, is_mount,
    is_non_data_entry, is_wal_entry, sibling_path,
};
use crate::error::{DiskError, RebuildError};
use crate::postgres::config::host_files;
use crate::postgres::names::REGENT_CONF_FILE;
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::durable::{self, FileOwner};
use crate::postgres::pgdata::{marker, pg_control};
use crate::postgres::programs::PostgresPrograms;

/// Name infix of a directory with data that a clone has replaced. It stands between the data
/// directory's name and a number.
pub(super) const OLD_DATA_INFIX: &str = ".old-";
/// Name infix of the staged copy that a restore or upgrade builds.
pub(crate) const STAGED_COPY_INFIX: &str = ".staged-";
/// Name infix of a directory with data that a restore or upgrade has replaced.
pub(crate) const PRE_CUTOVER_INFIX: &str = ".before-";

const RECORD_FILE: &str = "beside";
const HEADER: &str = "# The directories that Regent has made beside the data directory.";
/// The entries that PostgreSQL keeps in a data directory, in addition to
/// [`host_files::DATABASE_FILES`].
const POSTGRES_ENTRIES: &str = "autoprewarm.blocks base global log pg_commit_ts pg_dynshmem \
    pg_hba.conf pg_ident.conf \
    pg_log pg_logical pg_multixact pg_notify pg_replslot pg_serial pg_snapshots pg_stat pg_stat_tmp \
    pg_subtrans pg_tblspc pg_twophase pg_upgrade_output.d pg_wal pg_xact postgresql.auto.conf \
    postgresql.auto.conf.tmp postgresql.conf";

/// The suffixes of Regent's own `regent.*` entries in a data directory.
const REGENT_ENTRY_SUFFIXES: &str = "conf copy generation hba last.conf link outdated";

/// The names of the directories that Regent has created next to the data directory.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct OwnedDirectories(BTreeSet<String>);

impl OwnedDirectories {
    fn text(&self) -> String {
        self.0.iter().fold(format!("{HEADER}\n"), |text, name| text + name + "\n")
    }

    fn parse(text: &str) -> Option<Self> {
        let mut lines = text.lines();
        (lines.next()? == HEADER).then(|| Self(lines.map(str::to_owned).collect()))
    }

    /// Reads the record. Earlier releases kept none, so without one, numbered directories that
    /// contain Regent's marker file are assumed to be Regent's.
    fn read(options: &PostgresOptions) -> Result<Self, DiskError> {
        if let Some(text) = durable::read(&options.state_dir.join(RECORD_FILE))? {
            return Ok(Self::parse(&text).unwrap_or_default());
        }
        let mut found = Self::default();
        for kind in [OLD_DATA_INFIX, STAGED_COPY_INFIX, PRE_CUTOVER_INFIX] {
            let marked =
                numbered_dirs(options, kind)?.into_iter().filter(|(_, dir)| has_regent_marker(dir));
            found.0.extend(marked.map(|(_, dir)| name(&dir)));
        }
        Ok(found)
    }

    fn write(&self, options: &PostgresOptions, owner: FileOwner) -> Result<(), DiskError> {
        durable::make_dir(&options.state_dir, owner)?;
        durable::write_if_changed(&options.state_dir.join(RECORD_FILE), &self.text(), owner)
    }
}

fn name(dir: &Path) -> String {
    dir.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn has_regent_marker(dir: &Path) -> bool {
    dir.join(marker::GENERATION_FILE).is_file() || dir.join(REGENT_CONF_FILE).is_file()
}

fn is_known_entry(name: &str) -> bool {
    POSTGRES_ENTRIES.split(' ').any(|it| it == name)
        || host_files::DATABASE_FILES.contains(&name)
        || REGENT_ENTRY_SUFFIXES.split(' ').any(|it| name.strip_prefix("regent.") == Some(it))
        || name.ends_with(regent_files::TEMP_SUFFIX)
        || name.trim_end_matches(|it: char| it.is_ascii_digit() || it == '.') == "core"
}

/// Lists the numbered directories of one kind next to the data directory, regardless of who created
/// them.
fn numbered_dirs(options: &PostgresOptions, kind: &str) -> Result<Vec<(u64, PathBuf)>, DiskError> {
    let (parent, stem) = (durable::parent(&options.data_dir), name(&options.data_dir) + kind);
    let one = |name: String| Some((name.strip_prefix(&stem)?.parse().ok()?, parent.join(&name)));
    Ok(durable::list_dir(parent)?.into_iter().filter_map(one).collect())
}

/// Returns an unused path for replaced data.
pub(super) fn next_old_data_path(options: &PostgresOptions) -> Result<PathBuf, DiskError> {
    let last = numbered_dirs(options, OLD_DATA_INFIX)?
        .into_iter()
        .map(|(number, _)| number)
        .max()
        .unwrap_or(0);
    Ok(sibling_path(&options.data_dir, &format!("{OLD_DATA_INFIX}{}", last.saturating_add(1))))
}

/// Creates the record, so that a directory that appears later is not mistaken for one from an
/// earlier release.
pub(crate) fn init_record(options: &PostgresOptions, owner: FileOwner) -> Result<(), DiskError> {
    OwnedDirectories::read(options)?.write(options, owner)
}

/// Returns the recorded directories of one kind. Some of them may not exist.
pub(crate) fn recorded_dirs(
    options: &PostgresOptions,
    kind: &str,
) -> Result<Vec<PathBuf>, DiskError> {
    let dir = if kind == OLD_DATA_INFIX {
        options.data_dir.clone()
    } else {
        cutover_base_path(&options.data_dir)
    };
    let (parent, stem) = (durable::parent(&dir), name(&dir) + kind);
    let names =
        OwnedDirectories::read(options)?.0.into_iter().filter(|name| name.starts_with(&stem));
    Ok(names.map(|name| parent.join(name)).collect())
}

/// Fails if `dir` exists and was not created by Regent.
pub(crate) fn ensure_path_available(
    options: &PostgresOptions,
    dir: &Path,
) -> Result<(), DiskError> {
    if fs::symlink_metadata(dir).is_err() || OwnedDirectories::read(options)?.0.contains(&name(dir))
    {
        return Ok(());
    }
    Err(DiskError::Setting(format!(
        "Regent needs the path {}, but it already exists and was not created by Regent: rename it",
        dir.display()
    )))
}

/// Records a directory as Regent's own. Call this before creating the directory.
pub(crate) fn claim(
    options: &PostgresOptions,
    dir: &Path,
    owner: FileOwner,
) -> Result<(), DiskError> {
    ensure_path_available(options, dir)?;
    let mut record = OwnedDirectories::read(options)?;
    record.0.insert(name(dir));
    record.write(options, owner)
}

/// Removes a directory from the record.
pub(crate) fn forget(
    options: &PostgresOptions,
    dir: &Path,
    owner: FileOwner,
) -> Result<(), DiskError> {
    let mut record = OwnedDirectories::read(options)?;
    record.0.remove(&name(dir));
    record.write(options, owner)
}

/// Returns the entries of a cluster directory that Regent does not recognize and must keep.
/// `present` is the directory that replaces it: an entry that also exists there with the same size
/// came with a clone, and need not be kept.
pub(super) fn unrecognized_entries(
    options: &PostgresOptions,
    dir: &Path,
    present: Option<&Path>,
) -> Result<Vec<String>, DiskError> {
    let size = |path: &Path| {
        let meta = fs::symlink_metadata(path).ok()?;
        Some(if meta.is_dir() { bytes_below(path) } else { meta.len() })
    };
    let has_twin =
        |name: &str| present.is_some_and(|other| size(&other.join(name)) == size(&dir.join(name)));
    let must_stay = |name: &String| {
        !is_known_entry(name)
            && (is_mount(&dir.join(name))
                || [LOST_AND_FOUND, CUTOVERS_SUBDIR].contains(&name.as_str()) && is_mount(dir)
                || !host_files::has_saved_copy(options, dir, name) && !has_twin(name))
    };
    Ok(durable::list_dir(dir)?.into_iter().filter(must_stay).collect())
}

/// Moves unrecognized files out of the data directory, because `pg_rewind` deletes files that its
/// source lacks. Returns the directory that now holds them. That directory is not recorded, so it
/// is never deleted if the rewind fails.
pub(crate) fn move_unrecognized_aside(
    options: &PostgresOptions,
    owner: FileOwner,
) -> Result<Option<PathBuf>, DiskError> {
    let dir = &options.data_dir;
    let files: Vec<_> = unrecognized_entries(options, dir, None)?
        .into_iter()
        .filter(|it| !is_non_data_entry(it))
        .collect();
    if files.is_empty() {
        return Ok(None);
    }
    let aside = next_old_data_path(options)?;
    durable::make_dir(&aside, owner)?;
    tracing::info!(
        aside = %aside.display(),
        files = files.join(", "),
        "pg_rewind would delete these files; moving them aside"
    );
    for name in files {
        if let Err(error) = fs::rename(dir.join(&name), aside.join(&name)) {
            restore_moved_files(options, &aside)?;
            return Err(io_error_at("move aside", &dir.join(name))(error));
        }
    }
    Ok(Some(aside))
}

/// Undoes [`move_unrecognized_aside`], except for files whose names the rewind has copied from its
/// source.
pub(crate) fn restore_moved_files(
    options: &PostgresOptions,
    aside: &Path,
) -> Result<(), DiskError> {
    for name in durable::list_dir(aside)? {
        let to = options.data_dir.join(&name);
        if fs::symlink_metadata(&to).is_err() {
            fs::rename(aside.join(name), &to).map_err(io_error_at("put back", &to))?;
        }
    }
    if fs::remove_dir(aside).is_err() {
        let aside = aside.display();
        tracing::warn!(
            %aside,
            "cannot move some of this host's files back after pg_rewind, because it copied files \
             with the same names from the primary; this host's versions remain in the directory \
             shown as `aside`"
        );
    }
    Ok(())
}

/// Removes a file, symlink or directory, without following symlinks.
pub(crate) fn remove_entry(path: &Path) -> Result<(), DiskError> {
    let is_dir = fs::symlink_metadata(path).is_ok_and(|meta| meta.is_dir());
    let gone = if is_dir { super::removal::remove_dir(path) } else { fs::remove_file(path) };
    gone.map_err(io_error_at("remove", path))
}

/// Removes an entry of a cluster directory. In subdirectories where operators tend to put files,
/// only PostgreSQL's own files are removed.
pub(super) fn remove_known(dir: &Path, name: &str) -> Result<(), DiskError> {
    let path = dir.join(name);
    let is_ours: fn(&str) -> bool = match name {
        _ if !fs::symlink_metadata(&path).is_ok_and(|meta| meta.is_dir()) => {
            return remove_entry(&path);
        }
        "base" => |name| name == "pgsql_tmp" || name.parse::<u32>().is_ok(),
        "log" | "pg_log" => |name| name.starts_with("postgresql-"),
        "pg_wal" => is_wal_entry,
        _ => return remove_entry(&path),
    };
    for name in durable::list_dir(&path)?.into_iter().filter(|name| is_ours(name)) {
        remove_entry(&path.join(name))?;
    }
    // The directory stays if it contains other files.
    let _ = fs::remove_dir(path);
    Ok(())
}

/// Removes a recorded cluster next to the data directory. If it contains unrecognized files, they
/// and the directory are left to the operator.
pub(super) fn remove_cluster(
    options: &PostgresOptions,
    dir: &Path,
    owner: FileOwner,
) -> Result<(), DiskError> {
    if fs::symlink_metadata(dir).is_ok_and(|meta| meta.is_dir()) {
        let files = unrecognized_entries(options, dir, Some(&options.data_dir))?;
        for name in durable::list_dir(dir)?.into_iter().filter(|name| !files.contains(name)) {
            remove_known(dir, &name)?;
        }
        let files = durable::list_dir(dir)?;
        if files.is_empty() {
            fs::remove_dir(dir).map_err(io_error_at("remove", dir))?;
        } else {
            let (dir, files) = (dir.display(), files.join(", "));
            tracing::warn!(
                %dir,
                files,
                "an outdated data directory contains files that Regent did not create; not \
                 deleting them"
            );
        }
    }
    forget(options, dir, owner)
}

/// Fails unless the data directory is empty, or Regent may replace it with data of the system
/// identifier `source`. `may_run` is true if the instance's own server may still be running there.
pub(crate) async fn ensure_replaceable(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    source: Option<u64>,
    may_run: bool,
) -> Result<(), RebuildError> {
    let dir = &options.data_dir;
    let names: Vec<_> =
        durable::list_dir(dir)?.into_iter().filter(|name| !is_non_data_entry(name)).collect();
    if names.is_empty() {
        return Ok(());
    }
    // In every PostgreSQL version, the control file begins with the system identifier.
    let control = tokio::fs::read(dir.join("global/pg_control")).await.unwrap_or_default();
    let content = DataDirectoryEvidence {
        has_regent_file: has_regent_marker(dir),
        is_half_rebuilt: marker::interrupted(options)?.is_some()
            && names.iter().any(|it| is_known_entry(it)),
        system_id: control.first_chunk().map(|it| u64::from_ne_bytes(*it)).filter(|it| *it != 0),
        permission_error: pg_control::permission_problem(dir, programs.owner)?,
        server_pid: pg_control::running_server(dir)?.filter(|_| !may_run).map(|it| it.pid),
    };
    let refused = |why| RebuildError::NotOurs { dir: dir.clone(), why };
    if options.state_dir.starts_with(dir) {
        return Err(refused("contains the agent's state_dir: move state_dir elsewhere".to_owned()));
    }
    ownership::check_replaceable(&content, source).map_err(refused)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn host(files: &[&str]) -> PostgresOptions {
        let home = std::env::temp_dir().join(format!("regent-owned-{}", rand::random::<u64>()));
        put(&home, files);
        PostgresOptions::new(home.join("data"), 5432)
    }

    fn put(home: &Path, files: &[&str]) {
        for file in files.iter().map(|file| home.join(file)) {
            fs::create_dir_all(durable::parent(&file)).unwrap();
            fs::write(file, "x").unwrap();
        }
    }

    #[test]
    fn a_name_like_regents_own_makes_no_directory_regents() {
        let options = host(&[
            "data.old-1/regent.generation",
            "data.old-2/PG_VERSION",
            "data.old-copy/regent.generation",
            "data.before-upgrade/regent.generation",
        ]);
        let home = durable::parent(&options.data_dir);
        init_record(&options, None).unwrap();
        put(home, &["data.old-3/regent.generation", "data.before-9/regent.generation"]);
        assert_eq!(recorded_dirs(&options, OLD_DATA_INFIX).unwrap(), [home.join("data.old-1")]);
        assert_eq!(recorded_dirs(&options, PRE_CUTOVER_INFIX).unwrap(), [] as [PathBuf; 0]);
        assert!(claim(&options, &home.join("data.before-9"), None).is_err());
        fs::remove_dir_all(home).unwrap();
    }

    #[test]
    fn the_removal_of_a_cluster_leaves_the_files_of_operators() {
        let options = host(&[
            "data.old-1/regent.generation",
            "data.old-1/base/1/2",
            "data.old-1/server.crt",
            "data.regent/own/server.crt",
            "data.old-1/cloned.txt",
            "data/cloned.txt",
            "data.old-1/pg_dump.sql",
            "data.old-1/backups/monday",
            "data.old-1/regent.notes",
            "data.old-1/log/incident.txt",
            "data.old-1/pg_wal/000000010000000000000002",
        ]);
        let (home, old) =
            (durable::parent(&options.data_dir), options.data_dir.with_extension("old-1"));
        remove_cluster(&options, &old, None).unwrap();
        let left: BTreeSet<_> = durable::list_dir(&old).unwrap().into_iter().collect();
        assert_eq!(
            left,
            ["backups", "log", "pg_dump.sql", "regent.notes"].map(str::to_owned).into()
        );
        assert_eq!(recorded_dirs(&options, OLD_DATA_INFIX).unwrap(), [] as [PathBuf; 0]);
        fs::remove_dir_all(home).unwrap();
    }

    #[test]
    fn formats_of_the_record_stay_readable() {
        let encode = |record: &OwnedDirectories| record.text().into_bytes();
        let decode = |bytes: &[u8]| {
            OwnedDirectories::parse(&String::from_utf8_lossy(bytes))
                .ok_or_else(|| "it has no header".to_owned())
        };
        let names = OwnedDirectories(["data.before-40", "data.old-1"].map(str::to_owned).into());
        regent_formats::Format::new(env!("CARGO_MANIFEST_DIR"), "beside", &encode, &decode)
            .check_cases(vec![("empty", OwnedDirectories::default()), ("names", names)]);
    }
}
