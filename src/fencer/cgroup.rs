//! Moves the fencer and the database into separate cgroups below the agent's.
//!
//! Resource limits and freezes can then be applied to the agent and to the database separately. A
//! kill that affects only the agent's own cgroup, and none below it, leaves the database running.
//!
//! ```text
//! .../regent-agent.service          the agent (and the fencer, if no cgroup can be created)
//!     └── regent-fencer-<pid>
//!         ├── fencer                the fencer
//!         └── database              the processes that the fencer starts
//! ```
//!
//! This requires cgroup v2 and write access to it, either as root or through `Delegate=yes` in the
//! systemd unit. No safety guarantee depends on these cgroups: process containment (E1) comes from
//! the PID namespace.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::disk;

const BASE_CGROUP_PREFIX: &str = "regent-fencer-";
const FENCER_CGROUP: &str = "fencer";
const DATABASE_CGROUP: &str = "database";
/// The cgroup file that lists member processes. A process joins the cgroup by writing 0 to it.
const PROCS_FILE: &str = "cgroup.procs";

/// Creates the cgroups for this fencer, and moves the current process into the `fencer` cgroup,
/// which its children inherit. Returns the path of that cgroup.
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

/// Moves the current process from the `fencer` cgroup into its sibling `database` cgroup. Does
/// nothing if the fencer has no cgroup of its own.
pub(crate) fn enter_database_cgroup() -> io::Result<()> {
    let mine = current_cgroup_dir()?;
    let base =
        mine.parent().filter(|base| is_fencer_base_cgroup(base) && mine.ends_with(FENCER_CGROUP));
    match base {
        Some(base) => {
            let database = base.join(DATABASE_CGROUP);
            // The cleanup of stale cgroups may have removed this one while it was empty.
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

/// Returns `dir`, or its nearest ancestor that is outside every fencer's cgroups, so that one
/// fencer's cgroups are never nested in another's.
fn outside_fencer_cgroups(mut dir: PathBuf) -> PathBuf {
    while let Some(base) = dir.ancestors().find(|one| is_fencer_base_cgroup(one)) {
        dir = base.parent().unwrap_or(Path::new("/")).to_owned();
    }
    dir
}

/// Removes the cgroups of fencers that have exited. The kernel refuses to remove a cgroup that
/// still contains a process.
fn remove_stale_cgroups(parent: &Path) {
    let Ok(all) = fs::read_dir(parent) else { return };
    for base in all.flatten().map(|entry| entry.path()).filter(|path| is_fencer_base_cgroup(path)) {
        let alive = base
            .file_name()
            .and_then(|name| name.to_str()?.strip_prefix(BASE_CGROUP_PREFIX))
            .is_some_and(|pid| disk::read_proc_stat(pid).is_ok_and(|stat| stat.state != 'Z'));
        // A cgroup that another fencer is still setting up is empty too, so remove it only if its
        // creator has exited.
        if !alive {
            let _ = fs::remove_dir(base.join(DATABASE_CGROUP));
            let _ = fs::remove_dir(base.join(FENCER_CGROUP));
            let _ = fs::remove_dir(&base);
        }
    }
}

/// Returns the directory of the current process's cgroup.
fn current_cgroup_dir() -> io::Result<PathBuf> {
    let missing = || io::Error::other("cgroup v2 is not available");
    let mounts = fs::read_to_string("/proc/self/mountinfo")?;
    let groups = fs::read_to_string("/proc/self/cgroup")?;
    find_cgroup_dir(&mounts, &groups).ok_or_else(missing)
}

/// Finds the cgroup v2 directory of a process, given the contents of its `mountinfo` and `cgroup`
/// files in `/proc`.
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
