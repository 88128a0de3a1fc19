//! The init as process 1 of a container: its start, and its way out (ADR 0039).

use std::io;

use nix::sys::signalfd::SignalFd;
use regent_core::time::Reading;

use super::kernel::Kernel;
use super::life::LifeStage;
use super::processes::Processes;
use super::{Init, InitError, NAME, random, read_signals};
use crate::container::{log, start, succession};
use crate::options::{Options, Stage};
use crate::rights;
use crate::wire::{Event, StopMode};

/// A container that stops waits so long for an agent that restarts. The rest of a lease is left for the
/// shutdown.
const AGENT_WITHIN_US: u64 = 1_000_000;

/// Runs the fencer until the container was told to stop, and has neither a program nor an agent.
pub(crate) fn run(options: &Options) -> Result<(), InitError> {
    let mut init = begin(options, read_signals()?)?;
    match &init.untraced {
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
    let ended = init.serve();
    if ended.is_ok() {
        std::thread::sleep(log::LAST_LINES_WITHIN);
    } else {
        // Only the exit ends the program now, so the error's message must not wait for a reader.
        let _ = rustix::io::ioctl_fionbio(io::stderr(), true);
    }
    // The keeper exits when its line closes, and that would turn this exit into a kill.
    std::mem::forget(init);
    ended
}

fn begin(options: &Options, signals: SignalFd) -> Result<Init<'_>, InitError> {
    let step = |step| move |source: io::Error| InitError::Step { step, source };
    let _ = rustix::thread::set_name(NAME);
    let dir = &options.state_dir;
    start::check_alone().map_err(step("the fencer needs a container of its own"))?;
    let lock = start::await_lock(dir, &signals).map_err(step("cannot lock the state directory"))?;
    let nonce = random().map_err(step("cannot get a random number"))?;
    succession::settle(dir, &lock, nonce)
        .map_err(step("cannot process the previous fencer's record"))?;
    let (line, untraced) = start::keeper(options, nonce)
        .map_err(step("cannot start the process that enforces the deadline"))?;
    let processes = Processes::of_container();
    rights::keep_only(rights::init_keeps()).map_err(step("cannot drop capabilities"))?;
    let kernel =
        Kernel::of_container(line).map_err(step("cannot set up the kernel's deadline timer"))?;
    let mut init = Init::new(options, nonce, processes, kernel, signals, lock)?;
    init.untraced = untraced;
    init.open_watchdog()?;
    Ok(init)
}

impl Init<'_> {
    pub(super) fn is_container(&self) -> bool {
        self.options.stage == Stage::Container
    }

    /// The agent hands the role over and stops the program, so the fencer only tells it.
    pub(super) fn container_signalled(&mut self, signal: u32) {
        if start::is_stop_signal(signal) && !std::mem::replace(&mut self.is_terminated, true) {
            self.tell(&Event::ContainerStops);
        }
    }

    /// Fails without a keeper. Stops the program in order if the container stops and no agent does that.
    pub(super) fn tend_container(&mut self, now: Reading) -> Result<(), InitError> {
        if self.kernel.line().is_none() {
            return Err(InitError::KeeperGone);
        }
        let runs = self.life.as_ref().is_some_and(|it| matches!(it.stage, LifeStage::Running));
        let is_left = runs && self.is_terminated && self.peers.all.is_empty();
        self.left_at = is_left.then(|| self.left_at.unwrap_or(now));
        if self.left_at.is_some_and(|at| now.boottime_us >= at.boottime_us + AGENT_WITHIN_US) {
            // The lease and the runtime's grace period bound this stop.
            let _ = self.stop(StopMode::Fast, u64::MAX, now);
        }
        Ok(())
    }
}
