//! Where the parts of a copy go: data directory, WAL, tablespaces.
//!
//! The copy is made beside the data directory, and takes its name at the end. A mount point cannot be
//! renamed, so there the copy is made inside, and its files are moved up. WAL and tablespaces outside of the
//! data directory keep their disks: a copy gets new directories there, with a number in their names, and the
//! links lead to these.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};

use super::super::durable::{self, Owner};
use super::super::options::Options;
use super::super::own_files;
use super::origin::{Origin, Space};
use super::{beside, failed};
use crate::error::{DiskError, RebuildError};

/// Between the name of a directory and the number of the copy.
const NUMBER: &str = ".regent-";
/// In a data directory that is a mount point: the copy while it is made, and what was there before.
pub(super) const INSIDE: &str = "regent.copy";
pub(super) const OUTDATED: &str = "regent.outdated";
/// What a file system has of itself in its first directory.
const LOST: &str = "lost+found";
/// Directories that copies were given outside of the data directory: they are this instance's to remove.
const RECORD: &str = "directories";

/// The directories of one copy.
#[derive(Debug, Default)]
pub(super) struct Layout {
    pub new: PathBuf,
    /// The data directory stays, and gets other files.
    pub inside: bool,
    pub wal: Option<PathBuf>,
    /// Where the source has a tablespace, and where this copy has it.
    pub spaces: Vec<(PathBuf, PathBuf)>,
}

/// Names in a data directory that are no data.
pub(in super::super) fn is_nothing(name: &str) -> bool {
    [INSIDE, OUTDATED, LOST].contains(&name)
}

/// Whether a directory cannot be renamed, because a file system is mounted there.
pub(super) fn is_mount(dir: &Path) -> bool {
    let seen = statx(CWD, dir, AtFlags::empty(), StatxFlags::BASIC_STATS);
    seen.is_ok_and(|seen| seen.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

/// Whether a new directory can be made beside `dir`, on the same disk.
pub(in super::super) fn has_room_beside(dir: &Path, owner: Owner) -> bool {
    let probe = beside(dir, ".regent-probe");
    let made = !is_mount(dir) && durable::make_dir(&probe, owner).is_ok();
    if made {
        let _ = fs::remove_dir(&probe);
    }
    made
}

/// A directory without the number of a copy.
fn plain(dir: &Path) -> PathBuf {
    let name = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
    match name.rsplit_once(NUMBER) {
        Some((first, number)) if !first.is_empty() && number.parse::<u32>().is_ok() => {
            dir.with_file_name(first)
        }
        _ => dir.to_owned(),
    }
}

/// The first of `dir`, `dir.regent-1`, ... that has no files.
fn unused(dir: &Path) -> Result<PathBuf, DiskError> {
    let plain = plain(dir);
    let is_free = |dir: &Path| match fs::read_dir(dir) {
        Ok(mut entries) => Ok(entries.next().is_none() && !is_mount(dir)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(true),
        Err(error) => Err(failed("list", dir)(error)),
    };
    let mut dir = plain.clone();
    for number in 1u32.. {
        if is_free(&dir)? {
            break;
        }
        dir = beside(&plain, &format!("{NUMBER}{number}"));
    }
    Ok(dir)
}

fn record(options: &Options) -> PathBuf {
    options.state_dir.join(RECORD)
}

fn recorded(options: &Options) -> Result<Vec<PathBuf>, DiskError> {
    let text = durable::read(&record(options))?.unwrap_or_default();
    Ok(text.lines().map(PathBuf::from).collect())
}

fn note(options: &Options, all: &[PathBuf], owner: Owner) -> Result<(), DiskError> {
    let line = |dir: &PathBuf| format!("{}\n", dir.display());
    durable::make_dir(&options.state_dir, owner)?;
    durable::write_if_other(&record(options), &all.iter().map(line).collect::<String>(), owner)
}

/// Where the WAL of a new data directory goes, if that is outside of it.
fn wal_dir(options: &Options) -> Result<Option<PathBuf>, DiskError> {
    let Some(dir) = own_files::wal_link(options)?.or_else(|| options.wal_dir.clone()) else {
        return Ok(None);
    };
    let dir = plain(&dir);
    unused(&if is_mount(&dir) { dir.join("wal") } else { dir }).map(Some)
}

/// The same for a new cluster: makes the directory, and records it.
pub(in super::super) fn first_wal_dir(
    options: &Options,
    owner: Owner,
) -> Result<Option<PathBuf>, DiskError> {
    let Some(dir) = wal_dir(options)? else { return Ok(None) };
    let mut outside = recorded(options)?;
    outside.push(dir.clone());
    note(options, &outside, owner)?;
    durable::make_dir(&dir, owner)?;
    Ok(Some(dir))
}

impl Layout {
    /// Chooses and makes the directories. Those outside are recorded before they are made.
    pub(super) fn make(
        options: &Options,
        origin: &Origin,
        owner: Owner,
    ) -> Result<Self, RebuildError> {
        let dir = &options.data_dir;
        let inside = dir.is_dir() && !has_room_beside(dir, owner);
        let new = if inside { dir.join(INSIDE) } else { beside(dir, ".regent-copy") };
        let mut layout = Self { new, inside, ..Self::default() };
        let mut outside = recorded(options)?;
        // WAL that this data directory links to belongs to this instance alone.
        outside.extend(own_files::wal_link(options)?);
        layout.wal = wal_dir(options)?;
        for Space { name, at, .. } in &origin.spaces {
            let here = options.tablespaces.get(&plain(at)).cloned().unwrap_or_else(|| at.clone());
            let parent = durable::parent(&here);
            if !parent.is_dir() {
                return Err(RebuildError::NoPlace { space: name.clone(), dir: parent.to_owned() });
            }
            layout.spaces.push((at.clone(), unused(&here)?));
        }
        let mine = layout.wal.iter().chain(layout.spaces.iter().map(|(_, here)| here));
        outside.extend(mine.cloned());
        outside.sort();
        outside.dedup();
        note(options, &outside, owner)?;
        for (_, here) in &layout.spaces {
            durable::make_dir(here, owner)?;
        }
        if let Some(wal) = &layout.wal {
            durable::make_dir(wal, owner)?;
        }
        if inside {
            fit_mount(dir, owner)?;
        }
        remove_tree(&layout.new)?;
        durable::make_dir(&layout.new, owner)?;
        Ok(layout)
    }

    /// All directories that the copy fills.
    pub(super) fn dirs(&self) -> Vec<PathBuf> {
        let spaces = self.spaces.iter().map(|(_, here)| here.clone());
        [self.new.clone()].into_iter().chain(self.wal.clone()).chain(spaces).collect()
    }
}

/// PostgreSQL wants its directory for itself. A new file system belongs to root, and all may read it.
fn fit_mount(dir: &Path, owner: Owner) -> Result<(), DiskError> {
    use std::os::unix::fs::PermissionsExt;
    let meta = fs::metadata(dir).map_err(failed("look at", dir))?;
    if meta.permissions().mode() & 0o027 != 0 {
        let private = fs::Permissions::from_mode(0o700);
        fs::set_permissions(dir, private).map_err(failed("change the mode of", dir))?;
    }
    match owner {
        Some((uid, gid)) => std::os::unix::fs::chown(dir, Some(uid), Some(gid))
            .map_err(failed("change the owner of", dir)),
        None => Ok(()),
    }
}

pub(in super::super) fn remove_tree(dir: &Path) -> Result<(), DiskError> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(failed("remove", dir)(error)),
        _ => Ok(()),
    }
}

/// Where the links of a data directory lead: its WAL and its tablespaces.
fn links(dir: &Path) -> Vec<PathBuf> {
    let spaces = dir.join("pg_tblspc");
    let names = durable::names(&spaces).unwrap_or_default();
    let links = names.into_iter().map(|name| spaces.join(name)).chain([dir.join("pg_wal")]);
    links.filter_map(|link| fs::read_link(link).ok()).collect()
}

/// Removes the directories outside that copies were given and no copy here links to any more. A tablespace
/// that PostgreSQL made is left: on a host with several instances it may be another one's.
pub(super) fn tidy(options: &Options, owner: Owner) -> Result<(), DiskError> {
    let dir = &options.data_dir;
    let parent = durable::parent(dir);
    let base = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let mut homes = vec![dir.clone(), dir.join(OUTDATED), dir.join(INSIDE)];
    let kept = durable::names(parent).unwrap_or_default().into_iter();
    homes.extend(kept.filter(|name| name.starts_with(&base)).map(|name| parent.join(name)));
    let live: Vec<PathBuf> = homes.iter().flat_map(|home| links(home)).collect();
    let (stay, go): (Vec<_>, Vec<_>) =
        recorded(options)?.into_iter().partition(|dir| live.contains(dir));
    for dir in go {
        clear(&dir, &live)?;
    }
    note(options, &stay, owner)
}

/// Removes a cluster that lies beside the data directory, and the WAL that it links to. The WAL of the other
/// clusters there stays, also if it lies below that one.
pub(in super::super) fn remove_beside(options: &Options, dir: &Path) -> Result<(), DiskError> {
    let parent = durable::parent(&options.data_dir);
    let others =
        durable::names(parent)?.into_iter().map(|name| parent.join(name)).filter(|it| it != dir);
    let live: Vec<PathBuf> = others.flat_map(|home| links(&home)).collect();
    if let Some(wal) = fs::read_link(dir.join("pg_wal")).ok().filter(|wal| !live.contains(wal)) {
        clear(&wal, &live)?;
    }
    remove_tree(dir)
}

/// Removes a directory; of a mount point, only what is inside. `live` directories below it stay.
fn clear(dir: &Path, live: &[PathBuf]) -> Result<(), DiskError> {
    if !is_mount(dir) && !live.iter().any(|live| live.starts_with(dir)) {
        return remove_tree(dir);
    }
    for name in durable::names(dir)?.into_iter().filter(|name| name != LOST) {
        let path = dir.join(name);
        if live.iter().any(|live| live.starts_with(&path)) {
            continue;
        }
        let gone = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        gone.map_err(failed("remove", &path))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_of_a_copy_has_a_number_and_the_next_copy_does_not_add_another() {
        let of = |path: &str| plain(Path::new(path)).display().to_string();
        assert_eq!(of("/disk2/ts.regent-3"), "/disk2/ts");
        assert_eq!(of("/disk2/ts"), "/disk2/ts");
        assert_eq!(of("/disk2/ts.regent-x"), "/disk2/ts.regent-x");
    }

    #[test]
    fn what_no_copy_links_to_is_removed_and_nothing_else() {
        let dir = std::env::temp_dir().join(format!("regent-layout-{}", rand::random::<u64>()));
        let options = Options::new(dir.join("data"), 5432);
        let (old, new, own) = (dir.join("ts.regent-1"), dir.join("ts.regent-2"), dir.join("ts"));
        for made in [&old, &new, &own, &options.state_dir, &options.data_dir.join("pg_tblspc")] {
            fs::create_dir_all(made).expect("a directory");
        }
        std::os::unix::fs::symlink(&new, options.data_dir.join("pg_tblspc/1")).expect("a link");
        note(&options, &[old.clone(), new.clone()], None).expect("a record");
        tidy(&options, None).expect("tidy");
        let left = [old.exists(), new.exists(), own.exists()];
        let known = recorded(&options);
        fs::remove_dir_all(&dir).expect("it is there");
        assert_eq!((left, known.expect("a record")), ([false, true, true], vec![new]));
    }
}
