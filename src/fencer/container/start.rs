//! The startup steps of a fencer that is PID 1 of a container. The fencer checks that no other
//! process shares its PID namespace, waits until the previous fencer's processes have exited, and
//! starts the supervisor process.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::sys::signalfd::SignalFd;
use nix::unistd::{Pid, getpid, gettid};
use regent_core::id::Nonce;
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{PTracer, set_ptracer};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::launch::STARTUP_TIMEOUT;
use crate::options::{FencerOptions, FencerStage};
use crate::{disk, wire};

/// Interval between attempts to lock the state directory.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The first message from the fencer's init process to its supervisor process. The supervisor
/// replies with the reason why it cannot trace the init process, or with `null` on success.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SupervisorHandshake {
    pub(super) fencer: Nonce,
    /// Id of the thread in the init process that the supervisor should trace.
    pub(super) thread: i32,
}

/// True if the signal with this number asks the container to stop. SIGINT counts because
/// PostgreSQL's container images use it as their stop signal.
pub(crate) fn is_stop_signal(number: u32) -> bool {
    [Signal::SIGTERM, Signal::SIGINT, Signal::SIGQUIT].iter().any(|it| *it as u32 == number)
}

/// True if the PID namespace contains no process other than the caller and PID 1.
pub(super) fn is_namespace_empty() -> bool {
    kill(Pid::from_raw(-1), None) == Err(Errno::ESRCH)
}

/// Checks that this process is PID 1, that `/proc` belongs to its PID namespace, and that the
/// namespace has no other process. Fencing kills the whole namespace, so it would also kill any
/// unrelated process there.
pub(crate) fn check_dedicated_namespace() -> io::Result<()> {
    let why = if getpid().as_raw() != 1 {
        "the fencer is not process 1: make it the container's command, and turn shareProcessNamespace off"
    } else if disk::read_proc_stat("self")?.pid != 1 {
        "/proc belongs to another PID namespace"
    } else if !is_namespace_empty() {
        "other processes run in this PID namespace, and fencing would kill them too"
    } else {
        return Ok(());
    };
    Err(io::Error::other(why))
}

/// Waits for the lock on the state directory, and fails if the container receives a stop signal
/// first.
///
/// Every process that the fencer starts inherits this lock, so the lock becomes free only after the
/// last of them has exited. The inherited fencer lock rule (F7) uses this as proof that the
/// previous fencer's server has stopped.
pub(crate) fn await_lock(dir: &Path, signals: &SignalFd) -> io::Result<File> {
    disk::create_state_dir(dir)?;
    let mut has_logged = false;
    loop {
        if let Some(lock) = disk::try_lock_dir(dir)? {
            fcntl_setfd(&lock, FdFlags::empty())?;
            return Ok(lock);
        }
        if !std::mem::replace(&mut has_logged, true) {
            eprintln!(
                "processes of another fencer are still using {}; waiting for them to exit",
                dir.display()
            );
        }
        if signals.read_signal()?.is_some_and(|it| is_stop_signal(it.ssi_signo)) {
            return Err(io::Error::other(
                "the container is stopping, and another fencer holds the lock",
            ));
        }
        std::thread::sleep(LOCK_RETRY_INTERVAL);
    }
}

/// Starts the supervisor process. Returns the socket connected to it and, if the supervisor cannot
/// trace this process, the reason.
///
/// Call this before `harden_process` marks this process as not dumpable, because that prevents
/// tracing.
pub(crate) fn spawn_supervisor(
    options: &FencerOptions,
    fencer: Nonce,
) -> io::Result<(UnixStream, Option<String>)> {
    let (mut line, other) = UnixStream::pair()?;
    let supervisor = Command::new("/proc/self/exe")
        .arg0("regent")
        .args(options.with_stage(FencerStage::Trace).to_args())
        .stdin(OwnedFd::from(other))
        .spawn()?;
    // The Yama security module lets a child trace its parent only with this explicit permission.
    // The call fails on kernels without Yama, where it is not needed.
    let _ = set_ptracer(PTracer::ProcessID(rustix::process::Pid::from_child(&supervisor)));
    line.write_all(&wire::encode_line(&SupervisorHandshake {
        fencer,
        thread: spawn_idle_thread()?,
    }))?;
    line.set_read_timeout(Some(STARTUP_TIMEOUT))?;
    let refusal = read_json_line(&line)?;
    let _ = set_ptracer(PTracer::None);
    Ok((line, refusal))
}

/// Starts a thread that only sleeps, for the supervisor to trace, and returns its thread id.
///
/// A traced thread stops at every SIGCONT until its tracer resumes it, and the fencer's main loop
/// must not depend on that. Tracing an idle thread is enough, because a SIGKILL for any thread
/// kills the whole process.
fn spawn_idle_thread() -> io::Result<i32> {
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::Builder::new().name("traced".to_owned()).spawn(move || {
        let _ = sender.send(gettid().as_raw());
        loop {
            std::thread::park();
        }
    })?;
    receiver.recv().map_err(io::Error::other)
}

/// Reads and parses one line of JSON. The peer must send nothing more until it gets a reply,
/// because any data buffered after the line is discarded.
pub(super) fn read_json_line<T: DeserializeOwned>(line: &UnixStream) -> io::Result<T> {
    let mut text = String::new();
    let bounded = io::Read::take(line, wire::MAX_LINE_BYTES as u64);
    if BufReader::new(bounded).read_line(&mut text)? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(serde_json::from_str(&text)?)
}
