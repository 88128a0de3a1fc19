//! Startup and shutdown of the fencer's init process when it is PID 1 of a container (ADR 0039).
//!
//! When the container receives a stop signal, the fencer notifies the agent, which hands over the
//! primary role and stops the server. If no agent is connected, the fencer stops the server itself.

use std::io;

use nix::sys::signalfd::SignalFd;
use regent_core::time::ClockReading;

use super::kernel_deadline::SupervisorLink;
use super::lifecycle::ProgramRunState;
use super::processes::ManagedProcesses;
use super::{InitError, InitProcess, PROCESS_NAME, open_signal_fd, random_nonce};
use crate::container::{log, predecessor, start};
use crate::options::{FencerOptions, FencerStage};
use crate::privileges;
use crate::wire::{FencerEvent, StopMode};

/// Microseconds that a stopping container waits for a restarting agent to reconnect before the
/// fencer stops the server itself. The wait is short, so that the rest of the lease is available
/// for a clean shutdown.
const AGENT_RECONNECT_TIMEOUT_US: u64 = 1_000_000;

/// Runs the fencer as PID 1 of a container. Returns once the container has received a stop signal,
/// no program is running, and the agent has disconnected or requested the exit.
pub(crate) fn run(options: &FencerOptions) -> Result<(), InitError> {
    let mut init = start_in_container(options, open_signal_fd()?)?;
    match &init.trace_failure {
        None => eprintln!(
            "the fencer is armed: the kernel kills the server if the fencer dies or its deadline \
             passes"
        ),
        Some(why) => {
            eprintln!(
                "the fencer is weak, so it cannot guarantee that the server stops if the \
                fencer itself fails: {why}"
            )
        }
    }
    let ended = init.run_main_loop();
    if ended.is_ok() {
        std::thread::sleep(log::FINAL_FLUSH_DELAY);
    } else {
        // Now only the exit of this process can kill the server. Make stderr non-blocking, so that
        // printing the error cannot delay that exit.
        let _ = rustix::io::ioctl_fionbio(io::stderr(), true);
    }
    // Keep the socket to the supervisor open. If it closed, the supervisor would exit, and the
    // kernel would kill this process before it could exit with its own status.
    std::mem::forget(init);
    ended
}

fn start_in_container(
    options: &FencerOptions,
    signals: SignalFd,
) -> Result<InitProcess<'_>, InitError> {
    let step = |step| move |source: io::Error| InitError::Step { step, source };
    let _ = rustix::thread::set_name(PROCESS_NAME);
    let dir = &options.state_dir;
    start::check_dedicated_namespace().map_err(step("the fencer needs a container of its own"))?;
    let lock = start::await_lock(dir, &signals).map_err(step("cannot lock the state directory"))?;
    let nonce = random_nonce().map_err(step("cannot get a random number"))?;
    predecessor::record_predecessor_exit(dir, &lock, nonce)
        .map_err(step("cannot process the previous fencer's record"))?;
    let (line, untraced) = start::spawn_supervisor(options, nonce)
        .map_err(step("cannot start the process that enforces the deadline"))?;
    let processes = ManagedProcesses::for_container();
    privileges::retain_capabilities(privileges::init_capabilities())
        .map_err(step("cannot drop capabilities"))?;
    let kernel = SupervisorLink::for_container(line)
        .map_err(step("cannot set up the kernel's deadline timer"))?;
    let mut init = InitProcess::new(options, nonce, processes, kernel, signals, lock)?;
    init.trace_failure = untraced;
    init.open_watchdog()?;
    Ok(init)
}

impl InitProcess<'_> {
    pub(super) fn is_container(&self) -> bool {
        self.options.stage == FencerStage::Container
    }

    /// Handles a signal sent to the container. On the first stop signal, the fencer only notifies
    /// the agent, because the agent is responsible for handing over the primary role and stopping
    /// the server.
    pub(super) fn handle_container_signal(&mut self, signal: u32) {
        if start::is_stop_signal(signal) && !std::mem::replace(&mut self.has_stop_signal, true) {
            self.broadcast_event(&FencerEvent::ContainerStops);
        }
    }

    /// Performs the container-specific checks of the main loop. Fails if the supervisor process is
    /// gone. Starts a fast shutdown of the server if the container is stopping and no agent has
    /// been connected for `AGENT_RECONNECT_TIMEOUT_US`.
    pub(super) fn check_container(&mut self, now: ClockReading) -> Result<(), InitError> {
        if self.supervisor.socket_fd().is_none() {
            return Err(InitError::SupervisorGone);
        }
        let runs = self
            .current_run
            .as_ref()
            .is_some_and(|it| matches!(it.state, ProgramRunState::Running));
        let is_left = runs && self.has_stop_signal && self.peers.connections.is_empty();
        self.unattended_since = is_left.then(|| self.unattended_since.unwrap_or(now));
        if self
            .unattended_since
            .is_some_and(|at| now.boottime_us >= at.boottime_us + AGENT_RECONNECT_TIMEOUT_US)
        {
            // No kill timeout is needed, because the lease deadline and the container runtime's
            // grace period already limit this shutdown.
            let _ = self.stop_program(StopMode::Fast, u64::MAX, now);
        }
        Ok(())
    }
}
