//! Reads the postmaster's state from `/proc`. Unlike a login, this forks no backend and writes
//! nothing to the server log.

use std::fs::read_to_string;

use regent_engine::procfs;

/// The postmaster's state at one moment, as `/proc` shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PostmasterSnapshot {
    /// True if the postmaster is waiting for connections. False if it is frozen, or blocked on a
    /// disk or a pipe.
    pub is_listening: bool,
    /// Number of child processes. Each hanging login adds one.
    pub child_count: usize,
}

/// Reads the postmaster's current state. Returns `None` if `/proc` does not show the process.
pub(crate) fn inspect_postmaster(pid: i32) -> Option<PostmasterSnapshot> {
    let place = read_to_string(procfs::process_file_path(pid, "wchan")).unwrap_or_default();
    let is_listening = match place.trim() {
        // The process is running, or the kernel does not reveal the function in which it sleeps.
        "" | "0" => {
            let stat = read_to_string(procfs::process_file_path(pid, "stat")).ok()?;
            stat.rsplit_once(") ")?.1.starts_with('S')
        }
        place => place.contains("poll") || place.contains("select"),
    };
    Some(PostmasterSnapshot {
        is_listening,
        child_count: crate::postgres::monitor::children::child_pids(pid).len(),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::process::Command;
    use std::time::Duration;

    use rustix::process::{Pid, Signal, kill_process};

    use super::*;

    #[test]
    fn a_process_listens_while_it_waits_in_select_and_not_while_it_is_frozen() {
        let waits = ["-e", "select(undef, undef, undef, 600)"];
        let mut child = Command::new("perl").args(waits).spawn().unwrap();
        let pid = child.id().cast_signed();
        let comes_to = |is_listening| {
            (0..3_000).any(|_| {
                std::thread::sleep(Duration::from_millis(10));
                inspect_postmaster(pid) == Some(PostmasterSnapshot { is_listening, child_count: 0 })
            })
        };
        let listened = comes_to(true);
        kill_process(Pid::from_raw(pid).unwrap(), Signal::STOP).unwrap();
        let froze = comes_to(false);
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!((listened, froze, inspect_postmaster(pid)), (true, true, None));
    }
}
