//! Locates the `/proc` that shows the server's processes.
//!
//! On a host, that is the agent's own `/proc`. In a pod, the server has a separate PID namespace,
//! and the agent reads that container's `/proc` through an open directory. A pid from there must
//! never be passed to a system call, because it would refer to a process in the agent's container.

use std::os::fd::{AsRawFd, OwnedFd};

use parking_lot::RwLock;

/// The `/proc` directory of the server's container, if any. It is global because an agent manages
/// only one server.
static CONTAINER: RwLock<Option<OwnedFd>> = RwLock::new(None);

/// From now on the server's processes are looked up in this `/proc` of another container.
pub fn use_container_proc_dir(proc: OwnedFd) {
    *CONTAINER.write() = Some(proc);
}

/// Whether the server runs in another container.
pub(crate) fn is_in_other_container() -> bool {
    CONTAINER.read().is_some()
}

/// The directory that lists the server's processes.
pub fn server_proc_root() -> String {
    match &*CONTAINER.read() {
        Some(proc) => format!("/proc/self/fd/{}", proc.as_raw_fd()),
        None => "/proc".to_owned(),
    }
}

/// The path of `file` in the directory of one of the server's processes.
pub fn process_file_path(pid: i32, file: &str) -> String {
    format!("{}/{pid}/{file}", server_proc_root())
}
