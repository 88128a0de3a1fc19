//! The `/proc` that shows the server's processes.
//!
//! On a host that is the agent's own. In a pod the server has a PID namespace that the agent cannot see, and
//! the agent reads that container's `/proc` through an open directory. A pid from there must never be given
//! to a system call: it would name a process of the agent's container.

use std::os::fd::{AsRawFd, OwnedFd};

use parking_lot::RwLock;

/// An agent has one server, so this holds for the whole process, as a mount would.
static CONTAINER: RwLock<Option<OwnedFd>> = RwLock::new(None);

/// From now on the server's processes are looked up in this `/proc` of another container.
pub fn use_container(proc: OwnedFd) {
    *CONTAINER.write() = Some(proc);
}

/// Whether the server runs in another container.
pub(crate) fn is_in_other_container() -> bool {
    CONTAINER.read().is_some()
}

/// The directory that lists the server's processes.
pub fn root() -> String {
    match &*CONTAINER.read() {
        Some(proc) => format!("/proc/self/fd/{}", proc.as_raw_fd()),
        None => "/proc".to_owned(),
    }
}

/// The path of `file` in the directory of one of the server's processes.
pub fn path(pid: i32, file: &str) -> String {
    format!("{}/{pid}/{file}", root())
}
