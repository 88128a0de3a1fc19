//! The cgroups of a fencer: one for itself, and one beside it for what it starts (protocol.md E1).
//!
//! Limits and freezes of the agent's unit can then be told apart from those of the database. A kill
//! that hits only the agent's own cgroup, and none below it, does not end the database.
//!
//! ```text
//! .../regent-agent.service          the agent, and its fencer if nothing else can be had
//!     └── regent-fencer-<pid>
//!         ├── fencer                the fencer
//!         └── database              what it starts
//! ```
//! Only in the second version's hierarchy, and only where it may be written (as root, or
//! `Delegate=yes` in the unit). No proof rests on it: that is the namespace's part.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::disk;

const BASE_CGROUP_PREFIX: &str = "regent-fencer-";
const FENCER_CGROUP: &str = "fencer";
const DATABASE_CGROUP: &str = "database";
/// Moves the process that writes 0 to it.
const PROCS_FILE: &str = "cgroup.procs";

/// Moves this process, and with it all that it starts, into a new one.
pub(crate) fn enter_fencer_cgroup() -> io::Result<PathBuf> {
    let parent = outside_fencer_cgroups(current_cgroup_dir()?);
    remove_stale_cgroups(&parent);
    let base = parent.join(format!("{BASE_CGROUP_PREFIX}{}", std::process::id()));
    create_if_missing(&base)?;
    create_if_missing(&base.join(DATABASE_CGROUP))?;
    let mine = base.join(FENCER_CGROUP);
    create_if_missing(&mine)?;
    fs::write(mine.join(PROCS_FILE), "0")?;
    Ok(mine)
}

/// Moves this process from the fencer's into that beside it; nothing where the fencer has none.
pub(crate) fn enter_database_cgroup() -> io::Result<()> {
    let mine = current_cgroup_dir()?;
    let base =
        mine.parent().filter(|base| is_fencer_base_cgroup(base) && mine.ends_with(FENCER_CGROUP));
    match base {
        Some(base) => {
            let database = base.join(DATABASE_CGROUP);
            // An empty one may have been swept.
            create_if_missing(&database)?;
            fs::write(database.join(PROCS_FILE), "0")
        }
        None => Ok(()),
    }
}

fn create_if_missing(dir: &Path) -> io::Result<()> {
    match fs::create_dir(dir) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

fn is_fencer_base_cgroup(dir: &Path) -> bool {
    dir.file_name().is_some_and(|name| name.to_string_lossy().starts_with(BASE_CGROUP_PREFIX))
}

/// Not inside another fencer's.
fn outside_fencer_cgroups(mut dir: PathBuf) -> PathBuf {
    while let Some(base) = dir.ancestors().find(|one| is_fencer_base_cgroup(one)) {
        dir = base.parent().unwrap_or(Path::new("/")).to_owned();
    }
    dir
}

/// Removes the cgroups of fencers that are gone. The kernel keeps each that still has a process.
fn remove_stale_cgroups(parent: &Path) {
    let Ok(all) = fs::read_dir(parent) else { return };
    for base in all.flatten().map(|entry| entry.path()).filter(|path| is_fencer_base_cgroup(path)) {
        let alive = base
            .file_name()
            .and_then(|name| name.to_str()?.strip_prefix(BASE_CGROUP_PREFIX))
            .is_some_and(|pid| disk::read_proc_stat(pid).is_ok_and(|stat| stat.state != 'Z'));
        // One that is being made at this moment is empty, too: its maker lives.
        if !alive {
            let _ = fs::remove_dir(base.join(DATABASE_CGROUP));
            let _ = fs::remove_dir(base.join(FENCER_CGROUP));
            let _ = fs::remove_dir(&base);
        }
    }
}

/// The directory of this process's cgroup.
fn current_cgroup_dir() -> io::Result<PathBuf> {
    let missing = || io::Error::other("cgroup v2 is not available");
    let mounts = fs::read_to_string("/proc/self/mountinfo")?;
    let groups = fs::read_to_string("/proc/self/cgroup")?;
    find_cgroup_dir(&mounts, &groups).ok_or_else(missing)
}

fn find_cgroup_dir(mounts: &str, groups: &str) -> Option<PathBuf> {
    let inside = groups.lines().find_map(|line| line.strip_prefix("0::"))?;
    mounts.lines().find_map(|line| {
        let (mount, kind) = line.split_once(" - ")?;
        if kind.split(' ').next() != Some("cgroup2") {
            return None;
        }
        let mut fields = mount.split(' ').skip(3);
        let (root, point) = (fields.next()?, fields.next()?);
        let below = Path::new(inside).strip_prefix(root).ok()?;
        Some(Path::new(point).join(below))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_directory_is_found_whatever_part_of_the_hierarchy_is_mounted() {
        let groups = "4:memory:/x\n0::/system.slice/a.service\n";
        let whole = "30 24 0:26 / /sys/fs/cgroup rw,nosuid - cgroup2 cgroup2 rw";
        let both = format!("29 24 0:25 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu\n{whole}");
        let found = Some(PathBuf::from("/sys/fs/cgroup/system.slice/a.service"));
        assert_eq!(find_cgroup_dir(whole, groups), found);
        assert_eq!(find_cgroup_dir(&both, groups), found);
        let part = "30 24 0:26 /system.slice /sys/fs/cgroup rw - cgroup2 cgroup2 rw";
        assert_eq!(find_cgroup_dir(part, groups), Some(PathBuf::from("/sys/fs/cgroup/a.service")));
        assert_eq!(find_cgroup_dir("29 24 0:25 / /cpu rw - cgroup cgroup rw,cpu", groups), None);
        assert_eq!(find_cgroup_dir(whole, "4:memory:/x\n"), None);
    }

    #[test]
    fn a_launch_from_within_a_fencers_own_makes_its_beside_it() {
        let within = PathBuf::from("/cg/a.service/regent-fencer-7/fencer");
        assert_eq!(outside_fencer_cgroups(within), PathBuf::from("/cg/a.service"));
        assert_eq!(outside_fencer_cgroups(PathBuf::from("/cg/a")), PathBuf::from("/cg/a"));
    }
}
