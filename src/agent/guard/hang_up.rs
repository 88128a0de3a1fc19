//! Closes the client connections of server processes that were killed but have not exited.
//!
//! A process that is blocked on a stalled disk dies only when the disk responds, which may be
//! never. Its client would wait just as long, although another instance may already be primary. The
//! agent therefore duplicates the process's sockets (`pidfd_getfd`) and shuts them down, which ends
//! the connections at both ends.

use std::os::fd::RawFd;
use std::sync::Once;
use std::time::Duration;

use regent_engine::procfs;
use rustix::io::Errno;
use rustix::net::{Shutdown, shutdown};
use rustix::process::{PidfdGetfdFlags, pidfd_getfd};

use crate::guard::container::PidNamespace;

/// How long to wait for killed processes before closing their connections. On a healthy host they
/// exit within tens of milliseconds.
const EXIT_WAIT: Duration = Duration::from_millis(150);

/// Waits for `killing` to finish, and meanwhile closes the connections of any surviving descendants
/// of the process `fencer`.
pub async fn disconnect_survivors<T>(
    namespace: PidNamespace,
    fencer: i32,
    killing: impl Future<Output = T>,
) -> T {
    tokio::pin!(killing);
    loop {
        if let Ok(done) = tokio::time::timeout(EXIT_WAIT, &mut killing).await {
            return done;
        }
        let namespace = namespace.clone();
        let hung_up = regent_tasks::spawn_blocking(move || {
            let is_supervisor = |pid: &i32| {
                std::fs::read(procfs::process_file_path(*pid, "comm"))
                    .is_ok_and(|it| it == b"regent-keeper\n")
            };
            descendants(fencer)
                .into_iter()
                .filter(|pid| !is_supervisor(pid))
                .map(|pid| shut_down_sockets(&namespace, pid))
                .sum::<u32>()
        });
        if let Ok(count @ 1..) = hung_up.await {
            tracing::warn!(
                count,
                "killed PostgreSQL processes have not exited, probably because the disk stalls; \
                 closed their connections so that clients do not keep waiting"
            );
        }
    }
}

fn descendants(pid: i32) -> Vec<i32> {
    let mut found = Vec::new();
    let mut next = vec![pid];
    while let Some(parent) = next.pop() {
        let tasks = std::fs::read_dir(procfs::process_file_path(parent, "task"))
            .into_iter()
            .flatten()
            .flatten();
        let lists =
            tasks.filter_map(|task| std::fs::read_to_string(task.path().join("children")).ok());
        let children = lists.flat_map(|list| {
            list.split_whitespace().filter_map(|pid| pid.parse().ok()).collect::<Vec<i32>>()
        });
        for child in children {
            found.push(child);
            next.push(child);
        }
    }
    found
}

/// Shuts down the connections of one process, and returns their number.
fn shut_down_sockets(namespace: &PidNamespace, pid: i32) -> u32 {
    static WARN_ONCE: Once = Once::new();
    // Open the pidfd before listing the files, so that a reused pid cannot lead to another
    // process's sockets being closed.
    let Ok(process) = namespace.pidfd(pid) else { return 0 };
    let files =
        std::fs::read_dir(procfs::process_file_path(pid, "fd")).into_iter().flatten().flatten();
    let sockets = files.filter_map(|file| {
        let target = std::fs::read_link(file.path()).ok()?;
        target.to_str()?.starts_with("socket:").then_some(())?;
        file.file_name().to_str()?.parse::<RawFd>().ok()
    });
    let ended = sockets.filter(|socket| {
        // `shutdown` fails on a socket that is not connected, so such a socket does not count.
        let copy = pidfd_getfd(&process, *socket, PidfdGetfdFlags::empty());
        if matches!(copy, Err(Errno::PERM | Errno::NOSYS)) {
            WARN_ONCE.call_once(|| {
                tracing::warn!(
                    "the kernel refuses pidfd_getfd, the system call with which the agent closes \
                     another process's connections, so clients of killed PostgreSQL processes stay \
                     connected until those processes exit"
                );
            });
        }
        copy.is_ok_and(|copy| shutdown(copy, Shutdown::Both).is_ok())
    });
    u32::try_from(ended.count()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::Read as _;
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixStream;
    use std::process::{Command, Stdio};

    use super::*;

    #[tokio::test]
    async fn the_client_of_a_process_that_does_not_die_hears_the_end() {
        let (mut client, server) = UnixStream::pair().unwrap();
        let server = Stdio::from(OwnedFd::from(server));
        // The child never reads its input, so it does not notice the end of the connection itself.
        let mut child = Command::new("sleep").arg("60").stdin(server).spawn().unwrap();
        let hears = tokio::task::spawn_blocking(move || client.read(&mut [0]).unwrap());
        let me = std::process::id().cast_signed();
        let heard = disconnect_survivors(PidNamespace::default(), me, hears).await.unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(heard, 0, "the end of the connection");
    }
}
