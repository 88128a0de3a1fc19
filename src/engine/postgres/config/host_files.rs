//! Preserves the host-specific files in the data directory: settings, access rules, user name maps
//! and certificates.
//!
//! A rewind or a clone brings the source's files, but hosts differ in memory, paths and
//! certificates. So the last valid files are saved in `state_dir/own` and restored afterwards. If
//! PostgreSQL then rejects them, the source's settings are used.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use super::{conf_files, trial_start};
use crate::error::DiskError;
use crate::postgres::instance::Postgres;
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::durable::{self, FileOwner};
use crate::postgres::pgdata::marker;
use crate::postgres::programs::PostgresPrograms;

pub(super) const SAVED_FILES_DIR: &str = "own";
/// File among the saved host files that records the target of the `pg_wal` symlink.
const WAL_LINK_FILE: &str = ".pg_wal";
const POSTGRESQL_CONF: &str = "postgresql.conf";
const AUTO_CONF: &str = "postgresql.auto.conf";
/// Files that belong to the database itself. Any other top-level file in the data directory is
/// host-specific.
pub(crate) const DATABASE_FILES: [&str; 11] = [
    "PG_VERSION",
    "backup_label",
    "backup_label.old",
    "backup_manifest",
    "current_logfiles",
    "postmaster.opts",
    "postmaster.pid",
    "recovery.signal",
    "standby.signal",
    "tablespace_map",
    "tablespace_map.old",
];
/// Directories that belong to the database or its log. Other directories may hold included
/// settings.
const DATABASE_DIRS: [&str; 5] = ["base", "global", "log", "lost+found", "pg_log"];
/// Maximum size of a host file. Settings and certificates are small, so a larger file is something
/// else.
pub(super) const MAX_BYTES: u64 = 1 << 20;
/// Maximum number of host files taken from one directory.
pub(super) const MAX_FILES: usize = 200;

pub(super) fn is_host_file(name: &str) -> bool {
    // The `pg_wal` symlink belongs to one data directory. Another directory that received it would
    // share the same WAL.
    !DATABASE_FILES.contains(&name)
        && name != "pg_wal"
        && !name.starts_with("regent.")
        && ![".tmp", regent_files::TEMP_SUFFIX].iter().any(|ending| name.ends_with(ending))
}

pub(super) fn is_host_dir(name: &str) -> bool {
    !DATABASE_DIRS.contains(&name)
        && !["pg_", "pgsql_tmp", "regent."].iter().any(|it| name.starts_with(it))
}

/// Lists the host-specific files at the top of `dir` and one level below, as paths relative to
/// `dir`.
pub(super) fn list(dir: &Path) -> Result<Vec<PathBuf>, DiskError> {
    let mut found = Vec::new();
    for name in durable::list_dir(dir)? {
        let Ok(meta) = fs::symlink_metadata(dir.join(&name)) else { continue };
        if meta.is_dir() {
            if !is_host_dir(&name) {
                continue;
            }
            let inside = durable::list_dir(&dir.join(&name))?;
            let files = inside.into_iter().map(|file| Path::new(&name).join(file));
            let files = files.filter(|file| is_small_file_or_link(&dir.join(file)));
            found.extend(files.take(MAX_FILES));
        } else if is_host_file(&name) && is_small_file_or_link(&dir.join(&name)) {
            found.push(name.into());
        }
    }
    Ok(found)
}

pub(super) fn is_small_file_or_link(path: &Path) -> bool {
    let is_file = |meta: &fs::Metadata| meta.is_file() && meta.len() <= MAX_BYTES;
    fs::symlink_metadata(path).is_ok_and(|meta| meta.is_symlink() || is_file(&meta))
}

/// Returns true if the agent has saved a copy of the entry `name` of `dir`. For a directory, every
/// file in it must have a copy.
pub(crate) fn has_saved_copy(options: &PostgresOptions, dir: &Path, name: &str) -> bool {
    let kept = options.state_dir.join(SAVED_FILES_DIR);
    let has_copy = |file: &Path| {
        is_small_file_or_link(&dir.join(file)) && fs::symlink_metadata(kept.join(file)).is_ok()
    };
    if !fs::symlink_metadata(dir.join(name)).is_ok_and(|meta| meta.is_dir()) {
        return has_copy(Path::new(name));
    }
    durable::list_dir(&dir.join(name))
        .is_ok_and(|files| files.iter().all(|file| has_copy(&Path::new(name).join(file))))
}

fn failed(what: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> DiskError {
    let path = path.to_owned();
    move |source| DiskError::Io { what, path, source }
}

/// Copies a file or a symlink, unless the destination is already identical.
fn copy(from: &Path, to: &Path, owner: FileOwner) -> Result<(), DiskError> {
    durable::make_dir(durable::parent(to), owner)?;
    if let Ok(target) = fs::read_link(from) {
        if fs::read_link(to).is_ok_and(|there| there == target) {
            return Ok(());
        }
        let _ = fs::remove_file(to);
        return symlink(target, to).map_err(failed("link", to));
    }
    let bytes = fs::read(from).map_err(failed("read", from))?;
    if !to.is_symlink() && fs::read(to).is_ok_and(|there| there == bytes) {
        return Ok(());
    }
    durable::replace(to, &bytes, owner, regent_files::FlushScope::Content)
}

/// Saves a copy of the host's current files. Call this only if PostgreSQL accepts them.
pub(crate) fn save(options: &PostgresOptions, owner: FileOwner) -> Result<(), DiskError> {
    let (dir, kept) = (&options.data_dir, options.state_dir.join(SAVED_FILES_DIR));
    // During an unfinished rewind, the directory may contain the source's files.
    if !dir.join(POSTGRESQL_CONF).is_file()
        || marker::interrupted(options)?.as_deref() == Some("rewind")
    {
        return Ok(());
    }
    durable::make_dir(&options.state_dir, owner)?;
    durable::make_dir(&kept, owner)?;
    let files = list(dir)?;
    for file in &files {
        copy(&dir.join(file), &kept.join(file), owner)?;
    }
    if let Some(target) = durable::link_target(&dir.join("pg_wal")) {
        durable::write_if_changed(&kept.join(WAL_LINK_FILE), &target.to_string_lossy(), owner)?;
    }
    for gone in list(&kept)?.into_iter().filter(|file| !files.contains(file)) {
        if gone != Path::new(WAL_LINK_FILE) {
            durable::remove(&kept.join(gone))?;
        }
    }
    Ok(())
}

/// Saves the host's files before a rewind or a clone, if PostgreSQL accepts them. Otherwise the
/// previously saved files are kept.
pub(crate) async fn save_if_valid(pg: &Postgres) -> Result<(), DiskError> {
    let (options, programs) = (&pg.options, pg.programs());
    if !options.data_dir.join(POSTGRESQL_CONF).is_file()
        || trial_start::configured_value(programs, &options.data_dir, None, "port").await?.is_err()
    {
        return Ok(());
    }
    pg.modify_files(|options, programs| save(options, programs.owner)).await
}

/// Copies the host's files into the state directory of a staged copy. The record of the instance's
/// WAL symlink is left out, because the staged copy's next clone would remove that WAL as outdated.
pub(crate) fn copy_for_staging(
    live: &PostgresOptions,
    staged: &PostgresOptions,
    owner: FileOwner,
) -> Result<(), DiskError> {
    let has_data = live.data_dir.join(POSTGRESQL_CONF).is_file();
    let from = if has_data { live.data_dir.clone() } else { live.state_dir.join(SAVED_FILES_DIR) };
    durable::make_dir(&staged.state_dir, owner)?;
    let files = list(&from)?.into_iter().filter(|file| file != Path::new(WAL_LINK_FILE));
    let to = staged.state_dir.join(SAVED_FILES_DIR);
    files.into_iter().try_for_each(|file| copy(&from.join(&file), &to.join(file), owner))
}

/// Returns true if one of the host's files has changed since it was copied for the staged copy.
pub(crate) fn has_changed_since_staging(
    live: &PostgresOptions,
    staged: &PostgresOptions,
) -> Result<bool, DiskError> {
    let (dir, lent) = (&live.data_dir, staged.state_dir.join(SAVED_FILES_DIR));
    let differs = |file: &PathBuf| fs::read(dir.join(file)).ok() != fs::read(lent.join(file)).ok();
    Ok(dir.join(POSTGRESQL_CONF).is_file() && list(dir)?.iter().any(differs))
}

/// Copies the host's files into a new cluster of another PostgreSQL version. The inner error
/// explains why that version rejects them.
pub(crate) async fn carry_over(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    dir: &Path,
) -> Result<Result<(), String>, DiskError> {
    let kept = options.state_dir.join(SAVED_FILES_DIR);
    for file in list(&kept)? {
        copy(&kept.join(&file), &dir.join(file), programs.owner)?;
    }
    Ok(trial_start::configured_value(programs, dir, None, "port").await?.map(drop))
}

/// Returns this host's current or last known WAL directory, if that is outside the data directory.
pub(crate) fn wal_link_target(options: &PostgresOptions) -> Result<Option<PathBuf>, DiskError> {
    if let Some(target) = durable::link_target(&options.data_dir.join("pg_wal")) {
        return Ok(Some(target));
    }
    let kept = durable::read(&options.state_dir.join(SAVED_FILES_DIR).join(WAL_LINK_FILE))?;
    Ok(kept.map(|text| PathBuf::from(text.trim())).filter(|path| path.is_absolute()))
}

/// Restores the host's saved files into `dir`, whose files came from another instance.
pub(crate) async fn restore_saved(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    dir: &Path,
) -> Result<(), DiskError> {
    let (kept, owner) = (options.state_dir.join(SAVED_FILES_DIR), programs.owner);
    let theirs = (durable::read(&dir.join(POSTGRESQL_CONF))?, durable::read(&dir.join(AUTO_CONF))?);
    if !kept.join(POSTGRESQL_CONF).is_file() {
        return write_source_config(dir, owner, &theirs.0.unwrap_or_default());
    }
    // The source's adopted rules must not replace `client_hba` on a host that has been using it.
    durable::remove(&dir.join(crate::postgres::names::ADOPTED_HBA_FILE))?;
    for file in list(&kept)?.iter().filter(|file| *file != Path::new(WAL_LINK_FILE)) {
        copy(&kept.join(file), &dir.join(file), owner)?;
    }
    let Err(why) = trial_start::configured_value(programs, dir, None, "port").await? else {
        return Ok(());
    };
    let (kept, settings) = (kept.display(), "using the primary's settings instead");
    tracing::error!(
        why,
        "PostgreSQL rejects this host's own settings; {settings}. The rejected \
        files are in {kept}"
    );
    durable::write(&dir.join(AUTO_CONF), &theirs.1.unwrap_or_default(), owner)?;
    write_source_config(dir, owner, &theirs.0.unwrap_or_default())
}

/// Writes the source's `postgresql.conf` without the includes that are missing on this host,
/// because they would prevent the server from starting.
fn write_source_config(dir: &Path, owner: FileOwner, theirs: &str) -> Result<(), DiskError> {
    let (text, absent) = conf_files::without_missing_includes(theirs, dir);
    for line in &absent {
        tracing::warn!(
            line,
            "an included file is missing on this host; leaving the include out of postgresql.conf"
        );
    }
    durable::write_if_changed(&dir.join(POSTGRESQL_CONF), &text, owner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hosts_files_are_distinguished_from_those_of_the_database() {
        for name in ["postgresql.conf", "postgresql.auto.conf", "pg_hba.conf", "server.key"] {
            assert!(is_host_file(name), "{name}");
        }
        for name in
            ["PG_VERSION", "pg_wal", "regent.conf", "standby.signal", "postgresql.auto.conf.tmp"]
        {
            assert!(!is_host_file(name), "{name}");
        }
        assert!(is_host_dir("conf.d") && !is_host_dir("pg_wal") && !is_host_dir("log"));
    }
}
