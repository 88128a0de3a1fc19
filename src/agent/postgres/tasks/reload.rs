//! Sends SIGHUP to the postmaster, but only after it has installed its handler, because until then
//! the signal would kill it.

use std::io;
use std::time::Duration;

use regent_engine::procfs;
use regent_fencer::wire::{ServerSignal, SignalTarget};

use crate::guard::FencerHandle;

/// How long to wait for the SIGHUP handler. PostgreSQL installs it as soon as its libraries are
/// loaded.
const HANDLER_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// SIGHUP in the signal masks of `/proc/PID/status`.
const SIGHUP_BIT: u64 = 1;

/// Makes the server reload its configuration.
pub(crate) async fn send_sighup(guard: &FencerHandle) -> io::Result<()> {
    // Otherwise the signal could queue behind a server start in the fencer, and kill the new
    // process.
    if guard.status().running.is_none() {
        return Err(io::Error::other("PostgreSQL does not run"));
    }
    if let Some(pid) = guard.postmaster_pid().await {
        await_handler(pid).await?;
    }
    guard
        .signal_server_process(SignalTarget::Postmaster, ServerSignal::Reload)
        .await
        .map_err(io::Error::other)
}

/// Waits until the process handles SIGHUP. An unreadable `/proc` status does not delay the reload,
/// because the agent may just be out of file descriptors.
async fn await_handler(pid: i32) -> io::Result<()> {
    let deadline = tokio::time::Instant::now() + HANDLER_TIMEOUT;
    while has_handler(pid) == Some(false) {
        if tokio::time::Instant::now() >= deadline {
            return Err(io::Error::other(
                "PostgreSQL is still starting and cannot handle signals yet",
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn has_handler(pid: i32) -> Option<bool> {
    let status = std::fs::read_to_string(procfs::process_file_path(pid, "status")).ok()?;
    let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:"))?;
    Some(u64::from_str_radix(caught.trim(), 16).ok()? & SIGHUP_BIT != 0)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::Read as _;
    use std::process::{Command, Stdio};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_process_with_a_handler_may_get_the_signal() {
        for (script, is_ready) in [("echo; read a", false), ("trap : HUP; echo; read a", true)] {
            // Under `nohup` a shell could not trap the signal.
            let mut shell = Command::new("env");
            shell.args(["--default-signal=HUP", "sh", "-c", script]);
            let mut child = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
            assert_eq!(await_handler(child.id().cast_signed()).await.is_ok(), is_ready);
            child.wait().unwrap();
        }
    }
}
