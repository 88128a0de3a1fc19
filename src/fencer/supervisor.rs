//! The supervisor process (the `keep` stage). It creates the PID namespace, starts the fencer's
//! init process as PID 1 in that namespace, and remains its parent. The supervisor owns a kernel
//! timer that stops PostgreSQL even if both the agent and the fencer stall, which removes the need
//! for the fencer liveness assumption (A3).
//!
//! ```text
//!  launch ──> supervisor ──unshare(CLONE_NEWPID), fork──> init (PID 1) ──> postgres
//!               │ timer on CLOCK_BOOTTIME                  │ PR_SET_PDEATHSIG = SIGKILL
//!               └ on expiry: SIGKILL to the supervisor     └ its exit ends the namespace
//! ```
//!
//! When the timer expires, the kernel kills the supervisor. That kills the init process, which in
//! turn kills everything else in the namespace. None of these processes has to be scheduled for
//! this to work: they may all be stopped, traced, or in a frozen cgroup.
//!
//! Only the process that owns such a timer can change it. The init process therefore sends a
//! request, and the supervisor replies once the timer is set. If the timer cannot be set, the
//! supervisor sends no reply and the previous deadline stays in force.
//!
//! Because PostgreSQL dies with the supervisor, the supervisor does nothing except serve these
//! requests. Once the init process is ready, the supervisor allocates no memory and keeps only the
//! capability to lock its pages in memory.
//!
//! Without a PID namespace, no supervisor stays behind. Killing the init process would then leave
//! its descendants running, and would only make them impossible to find.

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

/// The value of a deadline, in a request to the supervisor process, that means "no deadline".
pub(crate) const NO_DEADLINE: u64 = u64::MAX;

/// A request from the fencer's init process to set the supervisor's kernel timer. The supervisor
/// confirms the request by sending the same bytes back once the timer is set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TimerRequest {
    /// Sequence number, incremented for each request, so that the init process can match a
    /// confirmation to its request.
    pub(crate) sequence: u64,
    /// The deadline as an absolute CLOCK_BOOTTIME value in microseconds, or `NO_DEADLINE` to clear
    /// the timer.
    pub(crate) deadline_us: u64,
}

impl TimerRequest {
    /// Length of one encoded request in bytes.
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

/// A kernel timer on CLOCK_BOOTTIME that sends SIGKILL to this process when it expires.
pub(crate) struct KillTimer(Timer);

impl KillTimer {
    pub(crate) fn new() -> io::Result<Self> {
        let kill = SigevNotify::SigevSignal { signal: Signal::SIGKILL, si_value: 0 };
        let timer = Timer::new(ClockId::CLOCK_BOOTTIME, SigEvent::new(kill))?;
        Ok(Self(timer))
    }

    /// Sets the timer to expire at `until_us` (absolute CLOCK_BOOTTIME, in microseconds), or clears
    /// it if the value is `NO_DEADLINE`. A deadline in the past kills this process immediately.
    pub(crate) fn set(&mut self, until_us: u64) -> nix::Result<()> {
        // The kernel treats an expiry time of zero as "clear the timer", so a real deadline must be
        // at least 1.
        let until_us = if until_us == NO_DEADLINE { 0 } else { until_us.max(1) };
        let until = TimeSpec::from_duration(Duration::from_micros(
            regent_faults::to_kernel_boottime_us(until_us),
        ));
        self.0.set(Expiration::OneShot(until), TimerSetTimeFlags::TFD_TIMER_ABSTIME)
    }
}

/// State of the supervisor process: the kernel timer, and the socket on which the init process
/// sends requests to change that timer.
struct FencerSupervisor {
    timer: KillTimer,
    init_socket: UnixStream,
}

/// Runs the supervisor stage: starts the fencer's init process and reports the result on stdout. If
/// a PID namespace and a kernel timer could be created, it then serves timer requests and returns
/// only after the init process has exited.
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
        // The init process has closed its socket, so it is exiting. The wait can take a while,
        // because the kernel first kills every other process in the namespace.
        let _ = init.wait();
    }
    Ok(())
}

fn start_init(
    options: &FencerOptions,
) -> Result<(StartupReport, Child, Option<FencerSupervisor>), LaunchError> {
    let step = |step| move |source: io::Error| LaunchError::Step { step, source };
    // Block all signals, so that a terminal hangup or the stop of a systemd unit cannot kill the
    // supervisor, and PostgreSQL with it.
    SigSet::all().thread_block().map_err(|e| step("signal mask")(e.into()))?;
    rustix::process::setsid().map_err(|e| step("own session")(e.into()))?;
    let _ = rustix::thread::set_name(c"regent-keeper");
    let mut init = options.with_stage(FencerStage::Init);
    if init.weak_reason.is_none() {
        // After `unshare`, the next child of this process becomes PID 1 of a new PID namespace.
        if let Err(error) = unshare(CloneFlags::CLONE_NEWPID) {
            init.weak_reason = Some(format!("no PID namespace: {}", error.desc()));
        }
    }
    if let Err(error) = cgroup::enter_fencer_cgroup() {
        // Not fatal: the fencer and the database then share the agent's resource limits. No fencing
        // proof depends on the cgroup.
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
    // Harden this process only after the fork. The init process saves the `oom_score_adj` that it
    // inherits and restores it for the managed program, so it must inherit the original value.
    privileges::harden_process(MemoryLockScope::Touched);
    if let Err(error) = privileges::retain_capabilities(CapabilitySet::IPC_LOCK) {
        let _ = child.kill();
        let _ = child.wait();
        return Err(step("giving up capabilities")(error));
    }
    let report = match await_startup(&mut child, STARTUP_TIMEOUT)? {
        // Report the PID returned by the fork, which identifies the init process on the host,
        // instead of the PID that the init process read for itself.
        StartupReport::Ready { .. } => {
            StartupReport::Ready { pid: i32::try_from(child.id()).unwrap_or(0) }
        }
        other => other,
    };
    Ok((report, child, supervisor))
}

impl FencerSupervisor {
    /// Creates the kernel timer and a socket pair. Returns the supervisor together with the socket
    /// end that must be passed to the init process.
    fn new() -> io::Result<(Self, UnixStream)> {
        let timer = KillTimer::new()?;
        let (init_socket, other) = UnixStream::pair()?;
        Ok((Self { timer, init_socket }, other))
    }

    /// Applies each timer request from the init process, until the init process closes the socket.
    fn serve(&mut self) {
        let mut request = [0; TimerRequest::ENCODED_BYTES];
        while self.init_socket.read_exact(&mut request).is_ok() {
            // Confirm a request only if the timer was really set, because the init process relies
            // on the confirmation.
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
