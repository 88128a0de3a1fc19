//! The trace stage: the keeper inside a container (F1, F6).
//!
//! The kernel drops a SIGKILL for process 1 that comes from inside its namespace, but not the one of
//! `PTRACE_O_EXITKILL`. So the keeper traces the init, and the keeper's end is the end of the container.
//!
//! The keeper also kills for the init. `kill(-1)` spares process 1 and the caller, which are exactly the two
//! processes that must stay.
//!
//! The main thread is the tracer, and never touches a disk or standard output. The kernel ends the init when
//! that thread exits, even if the log's thread hangs in a stalled disk.

use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;

use nix::errno::Errno;
use nix::sys::ptrace;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::{Pid, getppid};

use super::start::{self, SupervisorHandshake};
use super::{access, log};
use crate::options::FencerOptions;
use crate::privileges::{self, MemoryLockScope};
use crate::supervisor::{KillTimer, TimerRequest};
use crate::wire;

/// Asks the keeper to kill all other processes. As an answer: there were some.
pub(crate) const KILL_ALL: TimerRequest = TimerRequest { sequence: u64::MAX, deadline_us: 1 };
/// The other answer: there was no process, not even a zombie.
pub(crate) const NO_PROCESSES_LEFT: TimerRequest =
    TimerRequest { sequence: u64::MAX, deadline_us: 0 };

/// Serves the init until that closes the line.
pub(crate) fn run(options: &FencerOptions) -> io::Result<()> {
    if getppid().as_raw() != 1 || !start::is_namespace_empty() {
        return Err(io::Error::other(
            "this internal helper must be the only child process of a \
            container's fencer; do not start it manually",
        ));
    }
    SigSet::all().thread_block()?;
    let _ = rustix::thread::set_name(c"regent-keeper");
    let mut line = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let SupervisorHandshake { fencer, thread } = start::read_json_line(&line)?;
    let mut deadline = options.weak_reason.clone().map_or_else(|| trace_init_process(thread), Err);
    privileges::harden_process(MemoryLockScope::Touched);
    privileges::retain_capabilities(privileges::init_capabilities())?;
    access::serve(&options.state_dir, fencer)?;
    options.log_file.as_deref().map(log::spawn_copy_thread).transpose()?;
    line.write_all(&wire::encode_line(&deadline.as_ref().err()))?;
    let mut bytes = [0; TimerRequest::ENCODED_BYTES];
    // The order matters: the init asks for a later deadline right behind a kill.
    while line.read_exact(&mut bytes).is_ok() {
        let mut request = TimerRequest::decode(bytes);
        if request == KILL_ALL {
            match kill(Pid::from_raw(-1), Signal::SIGKILL) {
                Err(Errno::ESRCH) => request = NO_PROCESSES_LEFT,
                other => other?,
            }
        } else if let Ok(deadline) = &mut deadline {
            deadline.set(request.deadline_us)?;
        }
        line.write_all(&request.encode())?;
    }
    Ok(())
}

/// A timer whose end is the end of the init, or why the kernel refuses one.
fn trace_init_process(thread: i32) -> Result<KillTimer, String> {
    let deadline =
        KillTimer::new().map_err(|error| format!("the kernel refuses a timer ({error})"))?;
    ptrace::seize(Pid::from_raw(thread), ptrace::Options::PTRACE_O_EXITKILL).map_err(|error| {
        let scope = std::fs::read_to_string("/proc/sys/kernel/yama/ptrace_scope");
        let fix = match scope.as_deref().map(str::trim) {
            Ok("2" | "3") => "set kernel.yama.ptrace_scope to 0 or 1",
            _ => "allow ptrace in the container's seccomp, AppArmor or SELinux profile",
        };
        format!("the kernel refuses to trace process 1 ({}): {fix}", error.desc())
    })?;
    Ok(deadline)
}
