//! The keep stage: makes the PID namespace, starts the init in it, and then stays as its parent to
//! hold a deadline that the kernel keeps by itself (protocol.md A3).
//!
//! ```text
//!  launch ──> keeper ──unshare(CLONE_NEWPID), fork──> init = pid 1 of the namespace ──> postgres
//!               │ timer on CLOCK_BOOTTIME               │ PR_SET_PDEATHSIG = SIGKILL
//!               └ its signal: SIGKILL to the keeper     └ its end is the end of the namespace
//! ```
//!
//! At the deadline the kernel ends the keeper. With the keeper it ends the init, and with the init
//! everything else. None of these processes has to run for it: all may be stopped, traced, or in a
//! frozen cgroup.
//!
//! Only the process that owns such a timer can move it. So the init asks, and the keeper answers
//! once the timer is moved. If the timer cannot be moved, there is no answer, and the earlier
//! deadline stands.
//!
//! The end of the keeper is the end of PostgreSQL. So the keeper does one thing only: it serves the
//! init. It allocates nothing once the init is ready. The only capability that it then has is the
//! one to stay in memory.
//!
//! Without a namespace there is no keeper: its end would only hide the descendants of the init.

use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Stdio};
use std::time::Duration;

use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{SigEvent, SigSet, SigevNotify, Signal};
use nix::sys::time::TimeSpec;
use nix::sys::timer::{Expiration, Timer, TimerSetTimeFlags};
use nix::time::ClockId;
use rustix::thread::CapabilitySet;

use crate::launch::{
    LaunchError, STARTUP_TIMEOUT, StartupReport, await_startup, report_startup, spawn_stage,
};
use crate::options::{FencerOptions, FencerStage};
use crate::privileges::{self, MemoryLockScope};
use crate::{cgroup, launch};

/// Where an instant is asked for: no deadline.
pub(crate) const NO_DEADLINE: u64 = u64::MAX;

/// What the init asks for. The keeper sends the same bytes back when its timer is set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TimerRequest {
    /// Rises with each ask of one init, so that an answer says which one it is for.
    pub(crate) sequence: u64,
    /// CLOCK_BOOTTIME in microseconds, or [`NEVER`].
    pub(crate) deadline_us: u64,
}

impl TimerRequest {
    /// Length of one message in bytes.
    pub(crate) const ENCODED_BYTES: usize = 16;

    pub(crate) fn encode(self) -> [u8; Self::ENCODED_BYTES] {
        let mut bytes = [0; Self::ENCODED_BYTES];
        bytes[..8].copy_from_slice(&self.sequence.to_le_bytes());
        bytes[8..].copy_from_slice(&self.deadline_us.to_le_bytes());
        bytes
    }

    pub(crate) fn decode(bytes: [u8; Self::ENCODED_BYTES]) -> Self {
        let read = |half: &[u8]| half.iter().rev().fold(0, |high, low| high << 8 | u64::from(*low));
        Self { sequence: read(&bytes[..8]), deadline_us: read(&bytes[8..]) }
    }
}

/// A timer whose end is the end of this process.
pub(crate) struct KillTimer(Timer);

impl KillTimer {
    pub(crate) fn new() -> io::Result<Self> {
        let kill = SigevNotify::SigevSignal { signal: Signal::SIGKILL, si_value: 0 };
        let timer = Timer::new(ClockId::CLOCK_BOOTTIME, SigEvent::new(kill))?;
        Ok(Self(timer))
    }

    /// A deadline that is past ends this process at once.
    pub(crate) fn set(&mut self, until_us: u64) -> nix::Result<()> {
        // To the kernel, zero is none.
        let until_us = if until_us == NO_DEADLINE { 0 } else { until_us.max(1) };
        let until =
            TimeSpec::from_duration(Duration::from_micros(regent_faults::kernel_us(until_us)));
        self.0.set(Expiration::OneShot(until), TimerSetTimeFlags::TFD_TIMER_ABSTIME)
    }
}

/// The timer, and the line on which it is moved.
struct FencerSupervisor {
    timer: KillTimer,
    init_socket: UnixStream,
}

/// Starts the init; with a namespace, returns when that has ended.
pub(crate) fn run(options: &FencerOptions) -> Result<(), LaunchError> {
    let mut supervised = None;
    let report = start_init(options).map(|(report, init, supervisor)| {
        supervised = supervisor.map(|supervisor| (supervisor, init));
        report
    });
    report_startup(report)?;
    if let Some((mut supervisor, mut init)) = supervised {
        launch::detach_stdout();
        supervisor.serve();
        // The init has closed its files, so it ends. Its namespace ends first, which takes time.
        let _ = init.wait();
    }
    Ok(())
}

fn start_init(
    options: &FencerOptions,
) -> Result<(StartupReport, Child, Option<FencerSupervisor>), LaunchError> {
    let step = |step| move |source: io::Error| LaunchError::Step { step, source };
    // A terminal that hangs up or a unit that is stopped must not end it.
    SigSet::all().thread_block().map_err(|e| step("signal mask")(e.into()))?;
    rustix::process::setsid().map_err(|e| step("own session")(e.into()))?;
    let _ = rustix::thread::set_name(c"regent-keeper");
    let mut init = options.with_stage(FencerStage::Init);
    if init.weak_reason.is_none() {
        // From here on the next process this one starts is pid 1 of a new namespace.
        if let Err(error) = unshare(CloneFlags::CLONE_NEWPID) {
            init.weak_reason = Some(format!("no PID namespace: {}", error.desc()));
        }
    }
    if let Err(error) = cgroup::enter_fencer_cgroup() {
        // The agent's limits then hold for fencer and database, too. No proof relies on the cgroup.
        eprintln!("cannot create a cgroup for the fencer: {error}");
    }
    let (supervisor, stdin) = match init.weak_reason {
        Some(_) => (None, Stdio::null()),
        None => match FencerSupervisor::new() {
            Ok((supervisor, line)) => (Some(supervisor), OwnedFd::from(line).into()),
            Err(error) => {
                eprintln!("the kernel cannot enforce the fencer's deadline: {error}");
                (None, Stdio::null())
            }
        },
    };
    let mut child = spawn_stage(&init, stdin)?;
    // Only after the fork: the init notes the value that it finds, and gives it to the program.
    privileges::harden_process(MemoryLockScope::Touched);
    if let Err(error) = privileges::retain_capabilities(CapabilitySet::IPC_LOCK) {
        let _ = child.kill();
        let _ = child.wait();
        return Err(step("giving up capabilities")(error));
    }
    let report = match await_startup(&mut child, STARTUP_TIMEOUT)? {
        // The host knows the init by the pid that fork gave, not by the one that the init read of
        // itself.
        StartupReport::Ready { .. } => {
            StartupReport::Ready { pid: i32::try_from(child.id()).unwrap_or(0) }
        }
        other => other,
    };
    Ok((report, child, supervisor))
}

impl FencerSupervisor {
    /// The other end of the line is the init's.
    fn new() -> io::Result<(Self, UnixStream)> {
        let timer = KillTimer::new()?;
        let (init_socket, other) = UnixStream::pair()?;
        Ok((Self { timer, init_socket }, other))
    }

    /// Moves the timer as it is asked to, until the init closes its end.
    fn serve(&mut self) {
        let mut request = [0; TimerRequest::ENCODED_BYTES];
        while self.init_socket.read_exact(&mut request).is_ok() {
            // An ask is answered only if the timer was moved.
            let moved = self.timer.set(TimerRequest::decode(request).deadline_us).is_ok();
            if moved && self.init_socket.write_all(&request).is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ask_is_read_as_it_was_written() {
        for request in [
            TimerRequest { sequence: 0, deadline_us: 0 },
            TimerRequest { sequence: 1, deadline_us: NO_DEADLINE },
            TimerRequest { sequence: u64::MAX, deadline_us: 0 },
        ] {
            assert_eq!(TimerRequest::decode(request.encode()), request);
        }
    }

    #[test]
    fn the_timer_is_moved_and_taken_away_and_each_time_that_is_said() {
        let (mut supervisor, mut init) = FencerSupervisor::new().expect("a timer can be made");
        let far_us = crate::clock::now().boottime_us + 3_600_000_000;
        let asks = std::thread::spawn(move || {
            for request in [
                TimerRequest { sequence: 1, deadline_us: far_us },
                TimerRequest { sequence: 2, deadline_us: NO_DEADLINE },
            ] {
                init.write_all(&request.encode()).expect("it listens");
                let mut said = [0; TimerRequest::ENCODED_BYTES];
                init.read_exact(&mut said).expect("it answers");
                assert_eq!(TimerRequest::decode(said), request);
            }
        });
        supervisor.serve();
        asks.join().expect("it was answered");
        assert_eq!(supervisor.timer.0.get().expect("it can be read"), None);
    }
}
