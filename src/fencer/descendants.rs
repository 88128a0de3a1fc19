//! The fallback for killing a server without a PID namespace: finds the descendants of a process in
//! `/proc`, and kills them by pid.
//!
//! The caller repeats this until none are left. It finds every process only while the root process
//! is alive and adopts orphans (`PR_SET_CHILD_SUBREAPER`), and a process that forks faster than the
//! scan can still escape. The result therefore counts only as
//! [`crate::receipt::TerminationProof::Weak`], and
//! a PID namespace is preferred.

use std::collections::BTreeMap;
use std::io;

use rustix::process::{Pid, Signal, kill_process};

use crate::disk;

/// Returns the pids of all living descendants of `root`, as shown in `/proc`. Zombies are omitted.
pub(crate) fn find_descendants(root: i32) -> io::Result<Vec<i32>> {
    let mut children: BTreeMap<i32, Vec<(i32, char)>> = BTreeMap::new();
    for entry in std::fs::read_dir("/proc")? {
        let name = entry?.file_name();
        let Some(pid) = name.to_str().filter(|n| n.bytes().all(|b| b.is_ascii_digit())) else {
            continue;
        };
        // Skip a process that has exited since the directory was read. It no longer has children.
        let Ok(stat) = disk::read_proc_stat(pid) else { continue };
        children.entry(stat.parent_pid).or_default().push((stat.pid, stat.state));
    }
    let (mut found, mut open) = (Vec::new(), vec![root]);
    while let Some(parent) = open.pop() {
        for (pid, state) in children.remove(&parent).unwrap_or_default() {
            open.push(pid);
            if state != 'Z' {
                found.push(pid);
            }
        }
    }
    Ok(found)
}

/// Sends `SIGKILL` to every descendant of `root` found in one scan, and returns their pids. An
/// empty result means that none were left.
pub(crate) fn kill_descendants_once(root: i32) -> io::Result<Vec<i32>> {
    let found = find_descendants(root)?;
    for pid in &found {
        if let Some(pid) = Pid::from_raw(*pid) {
            // Errors can be ignored. `ESRCH` means that the process has already exited. After
            // `EPERM`, the next scan finds the process again, and the caller eventually gives up.
            let _ = kill_process(pid, Signal::KILL);
        }
    }
    Ok(found)
}
