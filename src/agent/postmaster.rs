//! What `/proc` shows of the postmaster. Unlike a login, a look there starts no process and writes no log.

use std::fs::read_to_string;

use regent_engine::procfs;

/// One look.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PostmasterSnapshot {
    /// The postmaster waits for connections. A frozen one does not, nor one that waits for a disk or a pipe.
    pub is_listening: bool,
    /// Each login that hangs leaves one more child.
    pub child_count: usize,
}

/// `None`: `/proc` does not show the process.
pub(crate) fn inspect_postmaster(pid: i32) -> Option<PostmasterSnapshot> {
    let place = read_to_string(procfs::path(pid, "wchan")).unwrap_or_default();
    let is_listening = match place.trim() {
        // The process runs, or the kernel does not name the function in which it sleeps.
        "" | "0" => {
            let stat = read_to_string(procfs::path(pid, "stat")).ok()?;
            stat.rsplit_once(") ")?.1.starts_with('S')
        }
        place => place.contains("poll") || place.contains("select"),
    };
    Some(PostmasterSnapshot { is_listening, child_count: crate::children::pids(pid).len() })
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
