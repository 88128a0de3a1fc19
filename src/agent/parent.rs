//! `regent agent --container`: the first process of a container, which keeps an agent running.
//!
//! A kubelet restarts a container after 10 s or more, and a lease lasts 3 s. So this parent restarts the
//! agent itself. It never talks to the nodes, the fencer or PostgreSQL.

use std::ffi::OsString;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, kill_process, wait};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

/// Between two looks at the program and the configuration.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Between two checks of files that the check refuses.
const CHECK_RETRY_DELAY: Duration = Duration::from_secs(30);
/// An agent that exits sooner has failed to start.
const MIN_UPTIME: Duration = Duration::from_secs(2);
/// Each failed start in a row adds this to the pause.
const RESTART_DELAY_STEP: Duration = Duration::from_millis(100);
/// After so many failed starts, which take about 10 s, the container exits and so shows the failure.
const MAX_FAILED_STARTS: u32 = 15;

/// The agent to run.
#[derive(Clone, Debug)]
pub struct AgentSupervisor {
    /// The program. A new file under this name is an upgrade.
    pub program: PathBuf,
    /// The agent's arguments.
    pub args: Vec<OsString>,
    /// The configuration that the arguments name.
    pub config: PathBuf,
}

/// The inode and the time of the program, and the content of the configuration.
type FileFingerprint = Option<(u64, i64, Vec<u8>)>;

/// The facts of an agent's exit.
#[derive(Clone, Copy, Debug, Default)]
struct AgentExit {
    is_success: bool,
    /// The container stops.
    is_container_stopping: bool,
    /// The agent exited for an upgrade, or SIGUSR1 came before its handler. PostgreSQL may still run.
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

/// One process of the agent. Only this parent reaps it, so its pid names no other process.
struct AgentProcess {
    pid: Pid,
    started_at: Instant,
    fingerprint: FileFingerprint,
    /// The running `--check`, and the files that it judges.
    check: Option<(Pid, FileFingerprint)>,
    next_check_at: Instant,
    is_replaced: bool,
}

impl AgentSupervisor {
    /// Runs agents until the container stops. Returns whether the last one has ended in order.
    ///
    /// # Errors
    /// The program cannot be started, or signals cannot be handled.
    pub async fn run(&self) -> io::Result<bool> {
        let mut exits = signal(SignalKind::child())?;
        // An image chooses its stop signal, and images of PostgreSQL use all three.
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
                    // The signal is repeated, because an agent that has restarted does not know of it.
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

    /// Reaps all children, also orphans. Returns the status of the agent, if it has exited.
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
