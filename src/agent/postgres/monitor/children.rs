//! Lists the postmaster's child processes from `/proc`, which includes processes that PostgreSQL's
//! own views do not show yet.

use std::io;

use regent_engine::{PostmasterChild, procfs};
use tokio::net::unix::pipe::Receiver;

use crate::guard::container::PidNamespace;

/// Number of attempts to read the kernel's list of children before scanning all processes instead.
const MAX_LIST_ATTEMPTS: usize = 5;

/// Returns the children of `postmaster` (a pid in [`procfs`]), each with its pid in the server's
/// own PID namespace. No live child that existed before the call is missed.
pub fn list_children(postmaster: i32) -> io::Result<Vec<PostmasterChild>> {
    let pids = match (0..MAX_LIST_ATTEMPTS).find_map(|_| read_stable_list(postmaster)) {
        Some(pids) => pids,
        None => all_pids()?,
    };
    // Processes that have exited by now can safely be skipped.
    Ok(pids.into_iter().filter_map(|pid| read_child(postmaster, pid)).collect())
}

/// Returns a handle that becomes readable when a child of the postmaster exits. `inside` is the
/// child's pid in the server's PID namespace.
pub async fn watch_exit(namespace: PidNamespace, postmaster: i32, inside: i32) -> Option<Receiver> {
    let find = move || {
        let pid = read_stable_list(postmaster)?
            .into_iter()
            .find(|pid| read_child(postmaster, *pid).is_some_and(|it| it.pid == inside))?;
        namespace.pidfd(pid).ok()
    };
    let pidfd = regent_tasks::spawn_blocking(find).await.ok()??;
    // The handle is never read. A pipe receiver is the only safe type with which tokio can wait on
    // an arbitrary descriptor.
    Receiver::from_owned_fd_unchecked(pidfd).ok()
}

/// Returns the [`procfs`] pids of the postmaster's children without inspecting each one. The list
/// may miss a child if another one has just exited.
pub fn child_pids(postmaster: i32) -> Vec<i32> {
    let list = std::fs::read_to_string(procfs::process_file_path(
        postmaster,
        &format!("task/{postmaster}/children"),
    ));
    list.unwrap_or_default().split_whitespace().filter_map(|pid| pid.parse().ok()).collect()
}

/// Reads the kernel's list of children twice, and returns it only if both readings are equal. The
/// kernel can skip a process when another one exits during the read, but then the second reading
/// differs, so equal readings are complete.
fn read_stable_list(postmaster: i32) -> Option<Vec<i32>> {
    let list = || {
        let threads = std::fs::read_dir(procfs::process_file_path(postmaster, "task")).ok()?;
        let of = |thread: io::Result<std::fs::DirEntry>| {
            std::fs::read_to_string(thread.ok()?.path().join("children")).ok()
        };
        threads.map(of).collect::<Option<Vec<String>>>().map(|lists| lists.join(" "))
    };
    let (first, second) = (list()?, list()?);
    (first == second).then(|| first.split_whitespace().filter_map(|pid| pid.parse().ok()).collect())
}

fn all_pids() -> io::Result<Vec<i32>> {
    let names = std::fs::read_dir(procfs::server_proc_root())?
        .map(|entry| entry.map(|entry| entry.file_name()));
    let pids = names.map(|name| Ok(name?.to_str().and_then(|name| name.parse().ok())));
    pids.filter_map(Result::transpose).collect()
}

fn read_child(postmaster: i32, pid: i32) -> Option<PostmasterChild> {
    let status = std::fs::read_to_string(procfs::process_file_path(pid, "status")).ok()?;
    let field = |key: &str| status.lines().find_map(|line| line.strip_prefix(key));
    let parent = field("PPid:").and_then(|text| text.trim().parse::<i32>().ok());
    let is_dead = field("State:").is_some_and(|state| state.trim().starts_with('Z'));
    if parent != Some(postmaster) || is_dead {
        return None;
    }
    // The last pid in `NSpid` is the one in the process's own namespace.
    let inside = field("NSpid:").and_then(|pids| pids.split_whitespace().last()?.parse().ok());
    let words = std::fs::read(procfs::process_file_path(pid, "cmdline")).unwrap_or_default();
    let title = String::from_utf8_lossy(&words).replace('\0', " ").trim_end().to_owned();
    Some(PostmasterChild { pid: inside.unwrap_or(pid), title })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn the_end_of_a_child_wakes_its_watcher_and_its_life_does_not() {
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let mut end = None;
        // Other tests start processes meanwhile, and then the list is read again.
        for _ in 0..100 {
            let (me, pid) = (std::process::id().cast_signed(), child.id().cast_signed());
            end = end.or(watch_exit(PidNamespace::default(), me, pid).await);
        }
        let end = end.unwrap();
        let within =
            |ms| tokio::time::timeout(std::time::Duration::from_millis(ms), end.readable());
        assert!(within(50).await.is_err());
        child.kill().unwrap();
        assert!(within(30_000).await.is_ok());
        child.wait().unwrap();
    }

    #[test]
    fn a_child_is_found_by_its_parent_and_with_its_title() {
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let me = std::process::id().cast_signed();
        let pid = child.id().cast_signed();
        // It has its name a moment after its parent goes on.
        let title = format!("/proc/{pid}/cmdline");
        while std::fs::read(&title).unwrap().is_empty() {
            std::thread::yield_now();
        }
        let found = list_children(me).unwrap();
        let slowly = all_pids().unwrap().into_iter().filter_map(|pid| super::read_child(me, pid));
        assert!(slowly.into_iter().any(|it| it.pid == pid));
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(found.iter().any(|it| it.pid == pid && it.title == "sleep 60"), "{found:?}");
        assert!(list_children(pid).unwrap().is_empty());
    }
}
