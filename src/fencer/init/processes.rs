//! Process management for the fencer's init process: starting the managed program, reaping exited
//! children, killing all managed processes, and detecting that none remains.
//!
//! In a dedicated PID namespace, `kill(-1)` reaches exactly the managed processes. Without one, the
//! fencer has to search `/proc` for its descendants, which is less reliable.

use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use rustix::event::{PollFd, PollFlags, poll};

use crate::descendants;
use crate::disk;
use crate::exec::ExecRequest;
use crate::options::{FencerOptions, FencerStage};
use crate::privileges;
use crate::receipt::ProgramExit;
use crate::wire::{ProcessContainment, StartCommand};

/// Maximum time in microseconds to wait for the result of the program's `exec`, which normally
/// takes a few milliseconds. The fencer cannot reply to the agent meanwhile, so this stays below
/// the agent's shortest reply timeout, the minimum fence budget. A failure after this time appears
/// as an exit with code 127 or 1.
const EXEC_TIMEOUT_US: u64 = 150_000;

/// Starts, reaps and kills the processes that the fencer manages. A value is created only after a
/// check that killing all processes cannot affect any process that this fencer did not start.
#[derive(Clone, Debug)]
pub(super) struct ManagedProcesses {
    protection: ProcessContainment,
    /// The fencer's original `oom_score_adj`, which is restored for the managed program so that it
    /// does not inherit the fencer's exemption from the OOM killer. `None` if the value could not
    /// be read.
    oom_score_adj: Option<String>,
}

/// The result of reaping all child processes that have exited so far.
#[derive(Debug, Default)]
pub(super) struct ReapedChildren {
    pub(super) exits: Vec<(Pid, ProgramExit)>,
    /// True if no child process remains, not even a zombie.
    pub(super) no_children_left: bool,
}

impl ManagedProcesses {
    /// Determines how the fencer can safely kill all managed processes.
    ///
    /// `kill(-1)` is used only if this process is PID 1, its PID namespace is nested inside the one
    /// that `/proc` shows, and the namespace is otherwise empty. Anywhere else, that call could
    /// kill every process on the machine. If a check fails or `weak` gives a reason, the fencer
    /// searches for its descendants instead.
    ///
    /// This also hardens the process, and saves the previous `oom_score_adj` for the managed
    /// program.
    pub(super) fn new(weak: Option<&str>) -> io::Result<Self> {
        let reason = match weak {
            Some(reason) => Some(reason.to_owned()),
            None => find_namespace_problem()?,
        };
        let protection = match reason {
            None => ProcessContainment::Namespace,
            Some(reason) => {
                let own = nix::unistd::getpid().as_raw();
                if own == 1 || disk::read_proc_stat("self")?.pid != own {
                    // Without a namespace, the fencer finds its descendants in `/proc` and kills
                    // them by PID. If the fencer is PID 1, or `/proc` belongs to another PID
                    // namespace, those PIDs could refer to unrelated processes.
                    return Err(io::Error::other(format!(
                        "{reason}, and the fencer cannot safely \
                        kill processes by PID, because it is PID 1 or /proc belongs to another PID \
                        namespace"
                    )));
                }
                // Become a subreaper, so that the program's orphans are reparented to this process,
                // where they can be found, killed and reaped.
                rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
                ProcessContainment::Weak { reason }
            }
        };
        Ok(Self {
            protection,
            oom_score_adj: privileges::harden_process(privileges::MemoryLockScope::All),
        })
    }

    /// Sets up process management for a fencer that is PID 1 of a container. The caller must have
    /// checked that the container has no unrelated processes. This also hardens the process (see
    /// `harden_process`).
    pub(super) fn for_container() -> Self {
        Self {
            protection: ProcessContainment::Namespace,
            oom_score_adj: privileges::harden_process(privileges::MemoryLockScope::All),
        }
    }

    pub(super) fn protection(&self) -> &ProcessContainment {
        &self.protection
    }

    /// Starts the managed program through the exec stage, and returns its PID inside the fencer's
    /// PID namespace. Waits for the result of the `exec` for at most `EXEC_TIMEOUT_US` or `left_us`
    /// (the time until the lease deadline), whichever is shorter.
    pub(super) fn spawn(
        &self,
        options: &FencerOptions,
        command: StartCommand,
        left_us: u64,
    ) -> Result<Pid, String> {
        let mut stage = options.with_stage(FencerStage::Exec);
        stage.weak_reason = match &self.protection {
            ProcessContainment::Weak { reason } => Some(reason.clone()),
            ProcessContainment::Namespace => None,
        };
        let mut child = Command::new("/proc/self/exe")
            .arg0("regent")
            .args(stage.to_args())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .map_err(|e| format!("fork: {e}"))?;
        let pid = Pid::from_raw(i32::try_from(child.id()).map_err(|e| e.to_string())?);
        let mut stdin = child.stdin.take().expect("it was asked for");
        // This write cannot block, because `MAX_LINE_BYTES` keeps a start command smaller than the
        // pipe's capacity.
        let handover = ExecRequest { command, oom_score_adj: self.oom_score_adj.clone() };
        let written = stdin.write_all(&crate::wire::encode_line(&handover));
        drop(stdin);
        let mut stdout = child.stdout.take().expect("it was asked for");
        let mut ready = [PollFd::from_borrowed_fd(stdout.as_fd(), PollFlags::IN)];
        let timeout = crate::clock::micros_to_timespec(EXEC_TIMEOUT_US.min(left_us));
        if poll(&mut ready, Some(&timeout)).unwrap_or(0) == 0 {
            return Ok(pid);
        }
        let mut why = String::new();
        // This read does not block: `poll` has reported either a short error message or end of
        // file, which means that the `exec` succeeded.
        let mut bytes = [0; 512];
        if let Ok(count) = stdout.read(&mut bytes) {
            why.push_str(String::from_utf8_lossy(&bytes[..count]).trim());
        }
        match (why.is_empty(), written) {
            (true, Ok(())) => Ok(pid),
            (true, Err(e)) => Err(format!("exec stage: {e}")),
            (false, _) => Err(why),
        }
    }

    /// Reaps every child process that has exited, including adopted orphans, without blocking.
    pub(super) fn reap(&self) -> ReapedChildren {
        let mut reaped = ReapedChildren::default();
        loop {
            match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::Exited(pid, code)) => {
                    reaped.exits.push((pid, ProgramExit::Code(code)));
                }
                Ok(WaitStatus::Signaled(pid, signal, _)) => {
                    reaped.exits.push((pid, ProgramExit::Signal(signal as i32)));
                }
                Ok(WaitStatus::StillAlive) => return reaped,
                Ok(_) | Err(Errno::EINTR) => {}
                Err(_) => {
                    reaped.no_children_left = true;
                    return reaped;
                }
            }
        }
    }

    /// Sends one round of SIGKILL to all managed processes. Returns `true` if no process was left
    /// to kill. Call this repeatedly until then, and reap child processes between the calls.
    pub(super) fn kill_all(&self) -> bool {
        match self.protection {
            // A PID of -1 sends the signal to every process in the caller's PID namespace except
            // the caller.
            ProcessContainment::Namespace => {
                kill(Pid::from_raw(-1), Signal::SIGKILL) == Err(Errno::ESRCH)
            }
            ProcessContainment::Weak { .. } => {
                let found = descendants::kill_descendants_once(nix::unistd::getpid().as_raw());
                found.is_ok_and(|found| found.is_empty())
            }
        }
    }
}

/// Checks that this process is PID 1 of a new, otherwise empty PID namespace. Returns the reason if
/// it is not, or `None` if it is.
fn find_namespace_problem() -> io::Result<Option<String>> {
    if nix::unistd::getpid().as_raw() != 1 {
        return Ok(Some("not pid 1".into()));
    }
    // `/proc` is still the host's, so `NSpid` lists one PID for each namespace from the host's down
    // to this one. A single entry means that this process is the init of the machine or of a
    // container, not of a namespace created for the fencer.
    let status = std::fs::read_to_string("/proc/self/status")?;
    let pids = status.lines().find_map(|line| line.strip_prefix("NSpid:")).unwrap_or_default();
    let pids: Vec<&str> = pids.split_whitespace().collect();
    if pids.len() < 2 || pids.last() != Some(&"1") {
        return Ok(Some("the fencer is PID 1 of a namespace that was not created for it".into()));
    }
    match kill(Pid::from_raw(-1), None) {
        Err(Errno::ESRCH) => Ok(None),
        _ => Ok(Some("other processes are in the fencer's PID namespace".into())),
    }
}

/// Returns the host PID and the start time of this process, read from `/proc`.
pub(super) fn own_stat() -> io::Result<disk::ProcStat> {
    disk::read_proc_stat("self")
}
