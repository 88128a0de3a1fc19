//! The supervisor process inside a container (the `trace` stage). It lets the kernel
//! enforce the fencer deadline rule (F1), and it performs the kills for the verified process
//! termination rule (F6).
//!
//! The kernel ignores a SIGKILL sent to PID 1 from inside its own namespace, but it does deliver
//! the SIGKILL caused by `PTRACE_O_EXITKILL`. The supervisor therefore traces the fencer's init
//! process (PID 1), so that the whole container dies when the supervisor dies.
//!
//! The supervisor also kills the managed processes on behalf of the init process. `kill(-1)` spares
//! PID 1 and the caller, which are exactly the two processes that must survive.
//!
//! The main thread is the tracer, and it never accesses a disk or standard output. The kernel kills
//! the init process as soon as that thread exits, even if the thread that copies the log is stuck
//! on a stalled disk.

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

/// A special request that makes the supervisor kill every process in the container except itself
/// and PID 1. The supervisor replies with the same value if it found any process to kill.
pub(crate) const KILL_ALL: TimerRequest = TimerRequest { sequence: u64::MAX, deadline_us: 1 };
/// The supervisor's reply to `KILL_ALL` if it found no process to kill, not even a zombie.
pub(crate) const NO_PROCESSES_LEFT: TimerRequest =
    TimerRequest { sequence: u64::MAX, deadline_us: 0 };

/// Runs the container's supervisor process: serves timer and kill requests from the init process
/// until the init process closes the socket.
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
    // Requests must be handled in order. The init process extends the kernel deadline right after
    // it requests a kill, and that extension is safe only once the kill has been carried out.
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

/// Starts tracing the given thread of the init process, and returns a timer whose expiry kills the
/// supervisor and therefore the init process too. If the kernel refuses the timer or the trace,
/// returns a message for the operator.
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
