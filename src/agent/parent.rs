//! `regent agent --container`: the first process of a container, which keeps an agent running.
//!
//! A kubelet takes 10 s or more to restart a container, but a lease lasts 3 s, so this parent
//! process restarts the agent itself. It never talks to the coordinators, the fencer or PostgreSQL.

use std::ffi::OsString;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, kill_process, wait};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

/// Interval between checks for a changed binary or configuration.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before `--check` is run again after the new binary or configuration has failed it.
const CHECK_RETRY_DELAY: Duration = Duration::from_secs(30);
/// An agent that exits sooner than this counts as a failed start.
const MIN_UPTIME: Duration = Duration::from_secs(2);
/// Each consecutive failed start adds this much to the restart delay.
const RESTART_DELAY_STEP: Duration = Duration::from_millis(100);
/// After this many failed starts, which take about 10 s, the container exits to make the failure
/// visible.
const MAX_FAILED_STARTS: u32 = 15;

/// Runs the agent as a child process, and restarts it when it exits or its files change.
#[derive(Clone, Debug)]
pub struct AgentSupervisor {
    /// Path of the agent binary. Replacing the file triggers an upgrade.
    pub program: PathBuf,
    /// The agent's arguments.
    pub args: Vec<OsString>,
    /// Path of the configuration file that `args` refers to.
    pub config: PathBuf,
}

/// The inode and modification time of the binary, and the content of the configuration. `None` if
/// either file is unreadable.
type FileFingerprint = Option<(u64, i64, Vec<u8>)>;

/// The circumstances of an agent's exit, which determine whether it is restarted.
#[derive(Clone, Copy, Debug, Default)]
struct AgentExit {
    is_success: bool,
    /// True if the container is stopping.
    is_container_stopping: bool,
    /// True if the agent exited for an upgrade, or SIGUSR1 arrived before its handler was
    /// installed. PostgreSQL may still be running.
    is_interrupted: bool,
    failed_start_count: u32,
}

#[derive(Debug, PartialEq, Eq)]
enum ExitAction {
    Restart(Duration),
    End { is_success: bool },
}

fn action_after_exit(exit: AgentExit) -> ExitAction {
    if exit.failed_start_count >= MAX_FAILED_STARTS {
        ExitAction::End { is_success: false }
    } else if exit.is_container_stopping && !exit.is_interrupted {
        ExitAction::End { is_success: exit.is_success }
    } else {
        ExitAction::Restart(RESTART_DELAY_STEP * exit.failed_start_count)
    }
}

/// A running agent process. Only this parent reaps it, so its pid cannot be reused unnoticed.
struct AgentProcess {
    pid: Pid,
    started_at: Instant,
    fingerprint: FileFingerprint,
    /// The pid of the running `--check`, and the fingerprint of the files that it validates.
    check: Option<(Pid, FileFingerprint)>,
    next_check_at: Instant,
    is_replaced: bool,
}

impl AgentSupervisor {
    /// Runs the agent, restarting it as needed, until the container stops. Returns true if the last
    /// agent exited successfully.
    ///
    /// # Errors
    /// The binary cannot be started, or the signal handlers cannot be installed.
    pub async fn run(&self) -> io::Result<bool> {
        let mut exits = signal(SignalKind::child())?;
        // A container image chooses its stop signal, and PostgreSQL images use all three of these.
        let mut term = signal(SignalKind::terminate())?;
        let mut int = signal(SignalKind::interrupt())?;
        let mut quit = signal(SignalKind::quit())?;
        let (mut child, mut is_container_stopping, mut failed_start_count) =
            (self.start()?, false, 0);
        loop {
            is_container_stopping |= tokio::select! {
                _ = term.recv() => true,
                _ = int.recv() => true,
                _ = quit.recv() => true,
                _ = exits.recv() => false,
                () = sleep(POLL_INTERVAL) => false,
            };
            let Some(status) = self.reap(&mut child, is_container_stopping) else {
                if is_container_stopping {
                    // Send the signal on every iteration, because a restarted agent has not
                    // received it.
                    kill_process(child.pid, Signal::USR1)?;
                } else {
                    self.check_changed_files(&mut child);
                }
                continue;
            };
            let has_started = child.is_replaced || child.started_at.elapsed() >= MIN_UPTIME;
            failed_start_count = if has_started { 0 } else { failed_start_count + 1 };
            let (code, signal) = (status.exit_status(), status.terminating_signal());
            let is_interrupted = child.is_replaced || signal == Some(Signal::USR1.as_raw());
            let is_success = code == Some(0);
            match action_after_exit(AgentExit {
                is_success,
                is_container_stopping,
                is_interrupted,
                failed_start_count,
            }) {
                ExitAction::End { is_success } => return Ok(is_success),
                ExitAction::Restart(pause) => {
                    if !is_interrupted {
                        tracing::warn!(code, signal, "the agent has exited; starting it again");
                    }
                    sleep(pause).await;
                    child = self.start()?;
                }
            }
        }
    }

    /// Reaps all exited children, including orphans. Returns the agent's exit status if it has
    /// exited.
    fn reap(
        &self,
        child: &mut AgentProcess,
        is_leaving: bool,
    ) -> Option<rustix::process::WaitStatus> {
        while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
            if pid == child.pid {
                return Some(status);
            }
            let Some((_, judged)) = child.check.take_if(|(check, _)| *check == pid) else {
                continue;
            };
            if status.exit_status() != Some(0) {
                tracing::error!(
                    "the new agent binary or configuration failed its check; the current agent \
                     keeps running"
                );
                child.next_check_at = Instant::now() + CHECK_RETRY_DELAY;
            } else if !is_leaving && judged == self.fingerprint() {
                tracing::info!(
                    "the agent binary or its configuration has changed; restarting the agent"
                );
                child.is_replaced = kill_process(child.pid, Signal::TERM).is_ok();
            }
        }
        None
    }

    fn check_changed_files(&self, child: &mut AgentProcess) {
        if child.is_replaced || child.check.is_some() || Instant::now() < child.next_check_at {
            return;
        }
        let inputs = self.fingerprint();
        if inputs == child.fingerprint {
            return;
        }
        match self.spawn(&["--check"]) {
            Ok(pid) => child.check = Some((pid, inputs)),
            Err(error) => {
                tracing::error!(
                    %error,
                    "cannot run the new agent binary; the current agent keeps running"
                );
                child.next_check_at = Instant::now() + CHECK_RETRY_DELAY;
            }
        }
    }

    fn start(&self) -> io::Result<AgentProcess> {
        let (fingerprint, now) = (self.fingerprint(), Instant::now());
        let pid = self.spawn(&[])?;
        Ok(AgentProcess {
            pid,
            started_at: now,
            fingerprint,
            check: None,
            next_check_at: now,
            is_replaced: false,
        })
    }

    fn spawn(&self, more: &[&str]) -> io::Result<Pid> {
        let spawn = || Command::new(&self.program).args(&self.args).args(more).spawn();
        Ok(Pid::from_child(&regent_fencer::capability::with_inheritance(spawn)?))
    }

    fn fingerprint(&self) -> FileFingerprint {
        let program = self.program.metadata().ok()?;
        Some((program.ino(), program.mtime(), std::fs::read(&self.config).ok()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_is_restarted_at_once_and_one_that_never_starts_ends_the_container() {
        let failed = |failed_start_count| {
            action_after_exit(AgentExit { failed_start_count, ..AgentExit::default() })
        };
        assert_eq!(failed(0), ExitAction::Restart(Duration::ZERO));
        assert_eq!(failed(3), ExitAction::Restart(3 * RESTART_DELAY_STEP));
        assert_eq!(failed(MAX_FAILED_STARTS), ExitAction::End { is_success: false });
    }

    #[test]
    fn a_container_that_stops_during_an_upgrade_gets_an_agent_to_stop_postgres() {
        let left =
            AgentExit { is_success: true, is_container_stopping: true, ..AgentExit::default() };
        assert_eq!(action_after_exit(left), ExitAction::End { is_success: true });
        assert_eq!(
            action_after_exit(AgentExit { is_success: false, ..left }),
            ExitAction::End { is_success: false }
        );
        assert_eq!(
            action_after_exit(AgentExit { is_interrupted: true, ..left }),
            ExitAction::Restart(Duration::ZERO)
        );
    }
}
