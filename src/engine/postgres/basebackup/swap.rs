//! Replaces the data directory with a complete clone.

use std::fs;
use std::path::Path;

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

use super::layout::{CloneLayout, remove_tree};
use super::owned;
use super::paths::{CLONE_SUBDIR, OUTDATED_SUBDIR, io_error_at, is_non_data_entry};
use crate::error::DiskError;
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::durable::{self, FileOwner};
use crate::postgres::pgdata::marker;

/// Replaces the data directory with the clone. If `keep` is true, the old directory may have data
/// that the source lacks, and is kept unless the clone was built inside it.
pub(super) fn swap(
    options: &PostgresOptions,
    layout: &CloneLayout,
    keep: bool,
    owner: FileOwner,
) -> Result<(), DiskError> {
    if layout.is_inside_data_dir {
        return swap_contents(options, owner);
    }
    let dir = &options.data_dir;
    let parent = durable::parent(dir);
    if durable::list_dir(dir)?.is_empty() {
        // An empty directory is replaced by the rename itself.
        fs::rename(&layout.staging_dir, dir).map_err(io_error_at("replace", dir))?;
        return durable::sync_dir(parent);
    }
    let old = owned::recorded_dirs(options, owned::OLD_DATA_INFIX)?;
    let kept = owned::next_old_data_path(options)?;
    owned::claim(options, &kept, owner)?;
    let exchanged = renameat_with(CWD, &layout.staging_dir, CWD, dir, RenameFlags::EXCHANGE);
    let outdated = fall_back_to_renames(exchanged, &layout.staging_dir, dir, &kept)?;
    // A rename onto itself does nothing.
    fs::rename(outdated, &kept).map_err(io_error_at("keep", &kept))?;
    durable::sync_dir(parent)?;
    let gone = if keep { old.into_iter().filter(|it| *it != kept).collect() } else { vec![kept] };
    gone.iter().try_for_each(|dir| owned::remove_cluster(options, dir, owner))
}

/// Falls back to two renames if the atomic exchange is unsupported, as on some network and FUSE
/// file systems. Returns the new location of the old directory.
///
/// After an interruption between the two renames, the data directory is missing and is cloned
/// again.
fn fall_back_to_renames<'p>(
    exchanged: Result<(), Errno>,
    new: &'p Path,
    dir: &Path,
    aside: &'p Path,
) -> Result<&'p Path, DiskError> {
    match exchanged {
        Ok(()) => Ok(new),
        Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => {
            fs::rename(dir, aside).map_err(io_error_at("move", dir))?;
            fs::rename(new, dir).map_err(io_error_at("replace", dir))?;
            Ok(aside)
        }
        Err(error) => Err(io_error_at("replace", dir)(error.into())),
    }
}

/// Moves the entries of `from` into `to`, except non-data entries and those listed in `stay`.
///
/// `PG_VERSION` is in neither directory during the move, so neither half can be mistaken for a
/// cluster.
pub(crate) fn move_all(from: &Path, to: &Path, stay: &[String]) -> Result<(), DiskError> {
    let moves = |name: &String| !is_non_data_entry(name) && !stay.contains(name);
    let rename = |path: &Path, target: &Path| match fs::rename(path, target) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(io_error_at("move", path)(error))
        }
        _ => Ok(()),
    };
    let hidden = format!("PG_VERSION{}", regent_files::TEMP_SUFFIX);
    let sync = || durable::sync_dir(to).and_then(|()| durable::sync_dir(from));
    rename(&from.join("PG_VERSION"), &to.join(&hidden))?;
    sync()?;
    for name in durable::list_dir(from)?.into_iter().filter(moves) {
        rename(&from.join(&name), &to.join(&name))?;
    }
    sync()?;
    rename(&to.join(hidden), &to.join("PG_VERSION"))?;
    durable::sync_dir(to)
}

/// Moves the data from a mount point into its subdirectory `to`. A relative `pg_wal` symlink is
/// made absolute first, because the move would break it.
pub(crate) fn move_into_subdir(dir: &Path, to: &Path, owner: FileOwner) -> Result<(), DiskError> {
    let link = dir.join("pg_wal");
    if fs::read_link(&link).is_ok_and(|it| it.is_relative())
        && let Ok(target) = link.canonicalize()
    {
        let new = dir.join("regent.link");
        durable::remove(&new)?;
        let linked =
            std::os::unix::fs::symlink(target, &new).and_then(|()| fs::rename(&new, &link));
        linked.map_err(io_error_at("link", &link))?;
    }
    durable::make_dir(to, owner)?;
    move_all(dir, to, &[])
}

/// Swaps the files when the data directory itself cannot be renamed. The old files are removed
/// immediately, because other instances would copy them. After an interruption, the marker file
/// forces a new clone.
fn swap_contents(options: &PostgresOptions, owner: FileOwner) -> Result<(), DiskError> {
    let dir = &options.data_dir;
    let old = dir.join(OUTDATED_SUBDIR);
    marker::begin(options, "clone", owner)?;
    durable::make_dir(&old, owner)?;
    let stay = owned::unrecognized_entries(options, dir, Some(&dir.join(CLONE_SUBDIR)))?;
    move_all(dir, &old, &stay)?;
    move_all(&dir.join(CLONE_SUBDIR), dir, &stay)?;
    remove_tree(&dir.join(CLONE_SUBDIR))?;
    remove_tree(&old)
}

/// Moves the outdated database directories into the new clone, which then needs to fetch only the
/// differences.
pub(super) fn move_databases_to_clone(
    options: &PostgresOptions,
    new: &Path,
    owner: FileOwner,
) -> Result<(), DiskError> {
    let (from, to) = (options.data_dir.join("base"), new.join("base"));
    marker::begin(options, "clone", owner)?;
    durable::make_dir(&to, owner)?;
    for name in durable::list_dir(&from)?.into_iter().filter(|it| it.parse::<u32>().is_ok()) {
        // A database that cannot be moved is restored in full.
        let _ = fs::rename(from.join(&name), to.join(&name));
    }
    Ok(())
}

/// Deletes the outdated data to free space for the new clone. Afterwards the directory no longer
/// holds a usable cluster.
pub(super) fn discard_old_data(
    options: &PostgresOptions,
    owner: FileOwner,
) -> Result<(), DiskError> {
    let dir = &options.data_dir;
    marker::begin(options, "clone", owner)?;
    let mut stay = owned::unrecognized_entries(options, dir, None)?;
    // Keep Regent's marker file. Otherwise the next attempt would see only unrecognized files and
    // refuse to use the directory.
    if stay.iter().any(|name| !is_non_data_entry(name)) {
        stay.push(marker::GENERATION_FILE.to_owned());
    }
    for name in durable::list_dir(dir)?
        .into_iter()
        .filter(|name| !stay.contains(name) && name != CLONE_SUBDIR)
    {
        owned::remove_known(dir, &name)?;
    }
    durable::sync_dir(dir)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_copy_takes_the_place_of_the_data_without_an_exchange() {
        let base = std::env::temp_dir().join(format!("regent-swap-{}", std::process::id()));
        let [new, dir, aside] = ["new", "data", "aside"].map(|name| base.join(name));
        fs::create_dir_all(new.join("copied")).unwrap();
        fs::create_dir_all(dir.join("outdated")).unwrap();
        assert!(fall_back_to_renames(Err(Errno::IO), &new, &dir, &aside).is_err());
        assert_eq!(fall_back_to_renames(Err(Errno::INVAL), &new, &dir, &aside).unwrap(), aside);
        assert!(dir.join("copied").is_dir() && aside.join("outdated").is_dir());
        fs::remove_dir_all(base).unwrap();
    }
}
