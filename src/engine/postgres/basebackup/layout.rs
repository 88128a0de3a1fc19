//! Chooses where a clone puts its data directory, WAL and tablespaces.
//!
//! The clone is built next to the data directory and renamed at the end. A mount point cannot be
//! renamed, so there the clone is built in a subdirectory and its files are moved up. WAL and
//! tablespaces outside the data directory stay on their disks: the clone gets new numbered
//! directories there, and its symlinks point to them.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, AtFlags, CWD, StatxAttributes, StatxFlags, statx};

use super::origin::{CloneSourceInfo, SourceTablespace};
use super::owned;
use super::paths::{
    CLONE_SUBDIR, LOST_AND_FOUND, OUTDATED_SUBDIR, cutover_base_path, io_error_at, is_mount,
    is_wal_entry, sibling_path,
};
use crate::error::{DiskError, RebuildError};
use crate::postgres::config::host_files;
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::durable::{self, FileOwner};
use crate::postgres::pgdata::pg_control;

/// Separator between a directory's name and the number of the clone.
const CLONE_NUMBER_SEPARATOR: &str = ".regent-";
/// File in the state directory that lists the directories given to clones outside the data
/// directory. This instance may remove them.
const DIRECTORY_LIST_FILE: &str = "directories";

/// The target directories of one clone.
#[derive(Debug, Default)]
pub(crate) struct CloneLayout {
    pub staging_dir: PathBuf,
    /// True if the clone is built inside the data directory, because that directory cannot be
    /// renamed.
    pub is_inside_data_dir: bool,
    pub wal: Option<PathBuf>,
    /// For each tablespace, its path on the source and its path in this clone.
    pub tablespaces: Vec<(PathBuf, PathBuf)>,
}

/// Returns true if a new directory can be created next to `dir`, on the same file system.
pub(crate) fn can_create_sibling(dir: &Path, owner: FileOwner) -> bool {
    let probe = sibling_path(dir, ".regent-probe");
    let made = !is_mount(dir) && durable::make_dir(&probe, owner).is_ok();
    if made {
        let _ = fs::remove_dir(&probe);
    }
    made
}

/// Returns the reason why the kernel would refuse to rename an existing directory, or `None` if no
/// obstacle is known.
pub(crate) fn rename_blocker(dir: &Path) -> Option<String> {
    let stat_path = |path| statx(CWD, path, AtFlags::empty(), StatxFlags::BASIC_STATS).ok();
    let parent = durable::parent(dir);
    let (own, above, me) = (stat_path(dir)?, stat_path(parent)?, rustix::process::geteuid());
    let is_fixed = (own.stx_attributes | above.stx_attributes)
        .intersects(StatxAttributes::IMMUTABLE | StatxAttributes::APPEND);
    let is_sticky = above.stx_mode & 0o1000 != 0;
    let why = if is_mount(dir) {
        "it is a mount point".to_owned()
    } else if is_fixed {
        "it or its parent is immutable or append-only (chattr)".to_owned()
    } else if rustix::fs::access(parent, Access::WRITE_OK).is_err()
        || is_sticky && !me.is_root() && ![own.stx_uid, above.stx_uid].contains(&me.as_raw())
    {
        format!("give the agent's user write access to {}", parent.display())
    } else {
        return None;
    };
    Some(format!("{} cannot be renamed: {why}", dir.display()))
}

/// Returns the path without its clone number suffix.
fn without_clone_number(dir: &Path) -> PathBuf {
    let name = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
    match name.rsplit_once(CLONE_NUMBER_SEPARATOR) {
        Some((first, number)) if !first.is_empty() && number.parse::<u32>().is_ok() => {
            dir.with_file_name(first)
        }
        _ => dir.to_owned(),
    }
}

/// Returns the first of `dir`, `dir.regent-1`, ... that is missing or empty.
fn first_unused_dir(dir: &Path) -> Result<PathBuf, DiskError> {
    let plain = without_clone_number(dir);
    let is_free = |dir: &Path| match fs::read_dir(dir) {
        Ok(mut entries) => Ok(entries.next().is_none() && !is_mount(dir)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(true),
        Err(error) => Err(io_error_at("list", dir)(error)),
    };
    let mut dir = plain.clone();
    for number in 1u32.. {
        if is_free(&dir)? {
            break;
        }
        dir = sibling_path(&plain, &format!("{CLONE_NUMBER_SEPARATOR}{number}"));
    }
    Ok(dir)
}

/// Guesses the tablespaces of a source that cannot report them, from the host's configured mappings
/// and from earlier clones. `pg_basebackup` puts any other tablespace at the same path as on the
/// source.
pub(super) fn known_tablespaces(options: &PostgresOptions) -> Vec<SourceTablespace> {
    let dir = options.data_dir.join("pg_tblspc");
    let linked = durable::list_dir(&dir).unwrap_or_default().into_iter();
    let linked = linked
        .filter_map(|name| Some(without_clone_number(&durable::link_target(&dir.join(name))?)));
    let unmapped = linked
        .filter(|here| !options.tablespaces.values().any(|it| without_clone_number(it) == *here));
    let all =
        std::collections::BTreeSet::from_iter(unmapped.chain(options.tablespaces.keys().cloned()));
    let space = |location: PathBuf| SourceTablespace {
        id: String::new(),
        name: location.display().to_string(),
        location,
        bytes: 0,
    };
    all.into_iter().map(space).collect()
}

fn directory_list_path(options: &PostgresOptions) -> PathBuf {
    options.state_dir.join(DIRECTORY_LIST_FILE)
}

fn recorded_dirs(options: &PostgresOptions) -> Result<Vec<PathBuf>, DiskError> {
    let text = durable::read(&directory_list_path(options))?.unwrap_or_default();
    Ok(text.lines().map(PathBuf::from).collect())
}

fn save_recorded_dirs(
    options: &PostgresOptions,
    all: &[PathBuf],
    owner: FileOwner,
) -> Result<(), DiskError> {
    let line = |dir: &PathBuf| format!("{}\n", dir.display());
    durable::make_dir(&options.state_dir, owner)?;
    durable::write_if_changed(
        &directory_list_path(options),
        &all.iter().map(line).collect::<String>(),
        owner,
    )
}

/// Returns the WAL directory for a new data directory, or `None` if the WAL stays inside the data
/// directory.
fn wal_dir(options: &PostgresOptions) -> Result<Option<PathBuf>, DiskError> {
    let Some(dir) = host_files::wal_link_target(options)?.or_else(|| options.wal_dir.clone())
    else {
        return Ok(None);
    };
    let dir = without_clone_number(&dir);
    first_unused_dir(&if is_mount(&dir) { dir.join("wal") } else { dir }).map(Some)
}

/// Creates and records the separate WAL directory for a new cluster. Returns `None` if the WAL
/// stays inside the data directory.
pub(crate) fn create_initial_wal_dir(
    options: &PostgresOptions,
    owner: FileOwner,
) -> Result<Option<PathBuf>, DiskError> {
    let Some(dir) = wal_dir(options)? else { return Ok(None) };
    let mut outside = recorded_dirs(options)?;
    outside.push(dir.clone());
    save_recorded_dirs(options, &outside, owner)?;
    durable::make_dir(&dir, owner)?;
    Ok(Some(dir))
}

impl CloneLayout {
    /// Chooses and creates the clone's directories. Those outside the data directory are recorded
    /// before they are created. If `reuses` is true, the files of an earlier attempt are kept.
    pub(super) fn create(
        options: &PostgresOptions,
        origin: &CloneSourceInfo,
        reuses: bool,
        owner: FileOwner,
    ) -> Result<Self, RebuildError> {
        let dir = &options.data_dir;
        let is_inside_data_dir =
            dir.is_dir() && (rename_blocker(dir).is_some() || !can_create_sibling(dir, owner));
        let staging_dir = if is_inside_data_dir {
            dir.join(CLONE_SUBDIR)
        } else {
            sibling_path(dir, ".regent-copy")
        };
        let mut layout = Self { staging_dir, is_inside_data_dir, ..Self::default() };
        super::watch::kill_writers(&layout.staging_dir)?;
        if !reuses {
            remove_tree(&layout.staging_dir)?;
        }
        let mut outside = recorded_dirs(options)?;
        // The WAL directory that this data directory links to belongs only to this instance, so
        // record it for later removal.
        outside.extend(host_files::wal_link_target(options)?);
        layout.wal = wal_dir(options)?;
        for SourceTablespace { name, location, .. } in &origin.tablespaces {
            let here = options
                .tablespaces
                .get(&without_clone_number(location))
                .cloned()
                .unwrap_or_else(|| location.clone());
            let parent = durable::parent(&here);
            if !parent.is_dir() {
                return Err(RebuildError::NoPlace { space: name.clone(), dir: parent.to_owned() });
            }
            layout.tablespaces.push((location.clone(), first_unused_dir(&here)?));
        }
        let mine = layout.wal.iter().chain(layout.tablespaces.iter().map(|(_, here)| here));
        outside.extend(mine.cloned());
        outside.sort();
        outside.dedup();
        save_recorded_dirs(options, &outside, owner)?;
        for (_, here) in &layout.tablespaces {
            durable::make_dir(here, owner)?;
        }
        if let Some(wal) = &layout.wal {
            durable::make_dir(wal, owner)?;
        }
        if is_inside_data_dir {
            fix_mount_permissions(dir, owner)?;
        }
        durable::make_dir(&layout.staging_dir, owner)?;
        Ok(layout)
    }

    /// Returns the directories that the clone fills, except a separate WAL directory.
    pub(super) fn dirs(&self) -> Vec<PathBuf> {
        let spaces = self.tablespaces.iter().map(|(_, here)| here.clone());
        [self.staging_dir.clone()].into_iter().chain(spaces).collect()
    }
}

/// Sets the owner and mode that PostgreSQL requires on a data directory. The root of a new file
/// system belongs to root and is world-readable.
pub(crate) fn fix_mount_permissions(dir: &Path, owner: FileOwner) -> Result<(), DiskError> {
    use std::os::unix::fs::PermissionsExt;
    let meta = fs::metadata(dir).map_err(io_error_at("inspect", dir))?;
    if meta.permissions().mode() & 0o027 != 0 {
        let private = fs::Permissions::from_mode(0o700);
        fs::set_permissions(dir, private).map_err(io_error_at("change the mode of", dir))?;
    }
    fix_lost_and_found(dir, owner);
    match owner {
        Some((uid, gid)) => std::os::unix::fs::chown(dir, Some(uid), Some(gid))
            .map_err(io_error_at("change the owner of", dir)),
        None => Ok(()),
    }
}

/// Makes `lost+found` readable by PostgreSQL. `mkfs` restricts it to root, and a base backup fails
/// on an unreadable directory. If the agent cannot change the owner, it removes the empty
/// directory, which `fsck` recreates.
pub(crate) fn fix_lost_and_found(dir: &Path, owner: FileOwner) {
    let lost = dir.join(LOST_AND_FOUND);
    let uid = owner.map_or(rustix::process::geteuid().as_raw(), |(uid, _)| uid);
    if !fs::symlink_metadata(&lost).is_ok_and(|it| it.is_dir() && it.uid() != uid) {
        return;
    }
    let given = std::os::unix::fs::lchown(&lost, Some(uid), None);
    if let Err(error) = given.or_else(|_| fs::remove_dir(&lost)) {
        tracing::warn!(
            %error,
            dir = %lost.display(),
            "PostgreSQL cannot read this directory, so backups and clones will fail until you \
             empty it"
        );
    }
}

pub(crate) fn remove_tree(dir: &Path) -> Result<(), DiskError> {
    match super::removal::remove_dir(dir) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(io_error_at("remove", dir)(error)),
        _ => Ok(()),
    }
}

/// Returns the targets of a data directory's WAL and tablespace symlinks.
fn link_targets(dir: &Path) -> Vec<PathBuf> {
    let spaces = dir.join("pg_tblspc");
    let names = durable::list_dir(&spaces).unwrap_or_default();
    let links = names.into_iter().map(|name| spaces.join(name)).chain([dir.join("pg_wal")]);
    links
        .filter_map(|link| durable::link_target(&link))
        .map(|target| canonical_path(&target))
        .collect()
}

fn canonical_path(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}

/// Returns the symlink targets of all clusters in and next to the data directory, including copies
/// that operators have put there.
fn all_link_targets(options: &PostgresOptions, except: Option<&Path>) -> Vec<PathBuf> {
    let (dir, parent) = (&options.data_dir, durable::parent(&options.data_dir));
    let mut homes = vec![dir.clone(), dir.join(OUTDATED_SUBDIR), dir.join(CLONE_SUBDIR)];
    for parent in [parent, durable::parent(&cutover_base_path(dir))] {
        homes.extend(
            durable::list_dir(parent).unwrap_or_default().into_iter().map(|name| parent.join(name)),
        );
    }
    homes
        .iter()
        .filter(|home| Some(home.as_path()) != except)
        .flat_map(|home| link_targets(home))
        .collect()
}

/// Clears the recorded WAL and tablespace directories that no local cluster links to any more. A
/// tablespace directory that PostgreSQL created is left alone, because it may belong to another
/// instance on this host.
pub(crate) fn remove_unlinked_dirs(
    options: &PostgresOptions,
    owner: FileOwner,
) -> Result<(), DiskError> {
    let live = all_link_targets(options, None);
    let (stay, go): (Vec<_>, Vec<_>) =
        recorded_dirs(options)?.into_iter().partition(|dir| live.contains(&canonical_path(dir)));
    let version = pg_control::data_version(&options.data_dir).ok().flatten();
    go.iter().try_for_each(|dir| clear(dir, version))?;
    save_recorded_dirs(options, &stay, owner)
}

/// Removes a recorded cluster next to the data directory, and its WAL directory if no other cluster
/// links to that.
pub(crate) fn remove_sibling_cluster(
    options: &PostgresOptions,
    dir: &Path,
    owner: FileOwner,
) -> Result<(), DiskError> {
    let live = all_link_targets(options, Some(dir));
    if let Some(wal) =
        durable::link_target(&dir.join("pg_wal")).filter(|it| !live.contains(&canonical_path(it)))
    {
        clear(&wal, None)?;
    }
    owned::remove_cluster(options, dir, owner)
}

/// Removes the WAL files in a directory and the tablespace data of the given major version. Then
/// removes the directory if it is empty.
fn clear(dir: &Path, version: Option<u32>) -> Result<(), DiskError> {
    let space = version.map(|version| format!("PG_{version}_"));
    let is_ours =
        |name: &String| is_wal_entry(name) || space.as_ref().is_some_and(|it| name.starts_with(it));
    for name in durable::list_dir(dir)?.into_iter().filter(is_ours) {
        owned::remove_entry(&dir.join(name))?;
    }
    // A mount point stays, and so does a directory with other files.
    let _ = fs::remove_dir(dir);
    Ok(())
}

/// Removes the leftovers of an interrupted clone from a data directory, because other instances
/// would copy them.
pub(crate) fn remove_unfinished(dir: &Path) -> Result<(), DiskError> {
    [CLONE_SUBDIR, OUTDATED_SUBDIR].iter().try_for_each(|name| remove_tree(&dir.join(name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_of_a_copy_has_a_number_and_the_next_copy_does_not_add_another() {
        let of = |path: &str| without_clone_number(Path::new(path)).display().to_string();
        assert_eq!(of("/disk2/ts.regent-3"), "/disk2/ts");
        assert_eq!(of("/disk2/ts"), "/disk2/ts");
        assert_eq!(of("/disk2/ts.regent-x"), "/disk2/ts.regent-x");
    }

    #[test]
    fn a_directory_of_outdated_wal_keeps_what_is_no_wal_and_a_relative_link_counts() {
        let dir = std::env::temp_dir().join(format!("regent-layout-{}", rand::random::<u64>()));
        let options = PostgresOptions::new(dir.join("data"), 5432);
        let (old, live, segment) = (dir.join("old"), dir.join("live"), "000000010000000000000002");
        for made in [&old.join("archive"), &live, &options.data_dir] {
            fs::create_dir_all(made).expect("a directory");
        }
        let files = [old.join(segment), old.join("archive").join(segment), live.join(segment)];
        files.iter().for_each(|file| fs::write(file, "").expect("a file"));
        std::os::unix::fs::symlink("../live/", options.data_dir.join("pg_wal")).expect("a link");
        save_recorded_dirs(&options, &[old, live], None).expect("a record");
        remove_unlinked_dirs(&options, None).expect("tidy");
        let left = files.map(|file| file.exists());
        fs::remove_dir_all(&dir).expect("it is there");
        assert_eq!(left, [false, true, true]);
    }

    #[test]
    fn what_no_copy_links_to_is_removed_and_nothing_else() {
        let dir = std::env::temp_dir().join(format!("regent-layout-{}", rand::random::<u64>()));
        let options = PostgresOptions::new(dir.join("data"), 5432);
        let (old, new, own) = (dir.join("ts.regent-1"), dir.join("ts.regent-2"), dir.join("ts"));
        for made in [&old, &new, &own, &options.state_dir, &options.data_dir.join("pg_tblspc")] {
            fs::create_dir_all(made).expect("a directory");
        }
        std::os::unix::fs::symlink(&new, options.data_dir.join("pg_tblspc/1")).expect("a link");
        save_recorded_dirs(&options, &[old.clone(), new.clone()], None).expect("a record");
        remove_unlinked_dirs(&options, None).expect("tidy");
        let left = [old.exists(), new.exists(), own.exists()];
        let known = recorded_dirs(&options);
        fs::remove_dir_all(&dir).expect("it is there");
        assert_eq!((left, known.expect("a record")), ([false, true, true], vec![new]));
    }
}
