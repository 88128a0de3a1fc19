//! The start of process 1: it checks that the container is its own, waits for its predecessor, and starts
//! the keeper.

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

/// Pause between two tries of the lock.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The init's first message to its keeper. The answer is the reason why the trace failed, if it did.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SupervisorHandshake {
    pub(super) fencer: Nonce,
    /// The thread of the init that the keeper traces.
    pub(super) thread: i32,
}

/// Whether this signal asks a container to stop. Images of PostgreSQL name SIGINT for that.
pub(crate) fn is_stop_signal(number: u32) -> bool {
    [Signal::SIGTERM, Signal::SIGINT, Signal::SIGQUIT].iter().any(|it| *it as u32 == number)
}

/// Whether the namespace has no process but the caller and process 1.
pub(super) fn is_namespace_empty() -> bool {
    kill(Pid::from_raw(-1), None) == Err(Errno::ESRCH)
}

/// A fence kills the whole PID namespace, so that must hold nothing else.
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

/// Waits for the lock of the state directory. Every process that the fencer starts inherits the lock, so it
/// is free only when the last of them has ended (F7).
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

/// Starts the keeper. Returns the line to it, and why it cannot trace this process, if it cannot. Call this
/// while the process is still dumpable.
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
    // Yama lets a child trace its parent only with this. Without Yama the call fails.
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

/// Starts a thread that only sleeps. A traced thread stops at each SIGCONT until its tracer resumes it, and
/// the loop must not depend on that. SIGKILL for one thread ends the whole process.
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

/// Reads one line of JSON. The peer must send nothing more before it has an answer.
pub(super) fn read_json_line<T: DeserializeOwned>(line: &UnixStream) -> io::Result<T> {
    let mut text = String::new();
    let bounded = io::Read::take(line, wire::MAX_LINE_BYTES as u64);
    if BufReader::new(bounded).read_line(&mut text)? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(serde_json::from_str(&text)?)
}
