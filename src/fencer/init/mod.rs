//! The init: the fencer proper. One thread, one loop: deadlines first, then processes, then peers.
//!
//! It never waits for a peer or for a lock. For a program it waits only until the exec has worked,
//! and for the keeper until a deadline is confirmed, both for a small part of a second. It waits
//! for a disk only to write a receipt, and then no process is left that it could have to kill.

pub(crate) mod container;
mod kernel_deadline;
mod lifecycle;
mod peers;
mod processes;
mod serve;

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};

use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use regent_core::id::Nonce;
use regent_core::time::ClockReading;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, timerfd_create, timerfd_settime,
};

use self::kernel_deadline::SupervisorLink;
use self::lifecycle::{KERNEL_KILL_TIMEOUT_US, ProgramRun, ProgramRunState};
use self::peers::AgentConnections;
use self::processes::ManagedProcesses;
use crate::launch::{StartupReport, detach_stdout, print_report};
use crate::lease::FencerLease;
use crate::options::FencerOptions;
use crate::receipt::{self, StopRecord, StopRecordError};
use crate::watchdog::Watchdog;
use crate::wire::{AgentId, Containment};
use crate::{clock, disk, privileges};

/// The name of the process.
const PROCESS_NAME: &std::ffi::CStr = c"regent-fencer";
/// Longest sleep. poll counts CLOCK_MONOTONIC, which may be slewed against the raw clock by 500 ppm:
/// looking again this often keeps that below a millisecond.
const MAX_SLEEP_US: u64 = 1_000_000;
/// Pause between two rounds of killing: the dying need the processor to die.
const KILL_RETRY_INTERVAL_US: u64 = 1_000;
/// Why the init could not begin, or ended.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    /// A system call failed.
    #[error("{step}")]
    Step {
        /// What was being done.
        step: &'static str,
        /// Why it failed.
        #[source]
        source: io::Error,
    },
    /// Another fencer lives on this state directory.
    #[error("Regent's watchdog process (the fencer) is already running with this state directory")]
    AlreadyRunning,
    /// The last receipt says nothing, so it is not known what ran before.
    #[error(
        "the record of the last server stop (the file `receipt` in the state directory) is \
         unreadable or damaged"
    )]
    Receipt(#[from] StopRecordError),
    /// A process could not be killed. The kernel ends it when this process ends.
    #[error("a process could not be killed")]
    Unkillable,
    /// The fencer of a container cannot kill without its keeper, except by its own end.
    #[error(
        "the helper process that enforces the deadline of Regent's watchdog process (the fencer) \
         has exited or is not responding"
    )]
    SupervisorGone,
}

struct InitProcess<'a> {
    options: &'a FencerOptions,
    boot_id: String,
    nonce: Nonce,
    lease: FencerLease,
    agent: Option<AgentId>,
    processes: ManagedProcesses,
    peers: AgentConnections,
    current_run: Option<ProgramRun>,
    last_stop_record: Option<StopRecord>,
    watchdog: Option<Watchdog>,
    should_quit: bool,
    /// It got SIGTERM, and no agent has come since. In a container no agent takes that back.
    has_stop_signal: bool,
    /// Since when the program of a container that stops has had no agent.
    unattended_since: Option<ClockReading>,
    /// Why the keeper of a container holds no deadline.
    trace_failure: Option<String>,
    signals: SignalFd,
    timer: OwnedFd,
    supervisor: SupervisorLink,
    _lock: File,
}

/// Runs the fencer until it is told to quit, or has got SIGTERM and has neither a program nor an agent.
pub(crate) fn run(options: &FencerOptions) -> Result<(), InitError> {
    let begun = InitProcess::start_on_host(options);
    match &begun {
        Ok((_, pid)) => print_report(&StartupReport::Ready { pid: *pid }),
        Err(InitError::AlreadyRunning) => print_report(&StartupReport::AlreadyRunning),
        Err(error) => {
            let source = std::error::Error::source(error).map(ToString::to_string);
            let why = format!("{error}: {}", source.unwrap_or_default());
            print_report(&StartupReport::Failed { why });
        }
    }
    let (mut init, _) = begun?;
    detach_stdout();
    init.run_main_loop()
}

impl<'a> InitProcess<'a> {
    fn start_on_host(options: &'a FencerOptions) -> Result<(Self, i32), InitError> {
        let step = |step| move |source: io::Error| InitError::Step { step, source };
        let signals = open_signal_fd()?;
        rustix::process::setsid().map_err(|e| step("own session")(e.into()))?;
        let _ = rustix::thread::set_name(PROCESS_NAME);
        let lock = disk::try_lock_dir(&options.state_dir)
            .map_err(step("lock"))?
            .ok_or(InitError::AlreadyRunning)?;
        let before =
            disk::read_init_record(&options.state_dir).map_err(step("record of the last init"))?;
        if before.is_some_and(|record| record.is_process_alive().unwrap_or(true)) {
            // Its lock is free already, but its namespace has not ended yet.
            return Err(InitError::AlreadyRunning);
        }
        let own = processes::own_stat().map_err(step("own pid"))?;
        let processes =
            ManagedProcesses::new(options.weak_reason.as_deref()).map_err(step("namespace"))?;
        privileges::retain_capabilities(privileges::init_capabilities())
            .map_err(step("giving up capabilities"))?;
        let kernel = SupervisorLink::from_stdin().map_err(step("deadline in the kernel"))?;
        let nonce = random_nonce().map_err(step("random number"))?;
        let mut init = Self::new(options, nonce, processes, kernel, signals, lock)?;
        let record = disk::InitRecord {
            pid: own.pid,
            start_ticks: own.start_ticks,
            boot_id: init.boot_id.clone(),
            fencer: nonce,
            protection: init.processes.protection().clone(),
        };
        disk::write_init_record(&options.state_dir, &record).map_err(step("own record"))?;
        init.open_watchdog()?;
        Ok((init, own.pid))
    }

    /// The last step of a start: an open watchdog must be fed.
    fn open_watchdog(&mut self) -> Result<(), InitError> {
        let opened = self.options.watchdog.as_ref().map(Watchdog::open).transpose();
        self.watchdog = opened.map_err(|source| InitError::Step { step: "watchdog", source })?;
        Ok(())
    }

    fn new(
        options: &'a FencerOptions,
        nonce: Nonce,
        processes: ManagedProcesses,
        supervisor: SupervisorLink,
        signals: SignalFd,
        lock: File,
    ) -> Result<Self, InitError> {
        let step = |step| move |source: io::Error| InitError::Step { step, source };
        let boot_id = clock::boot_id().map_err(step("boot id"))?;
        let last_stop_record = receipt::read_stop_record(&options.state_dir)?;
        let timer = timerfd_create(
            TimerfdClockId::Boottime,
            TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK,
        )
        .map_err(|e| step("timer")(e.into()))?;
        let has_own_namespace = *processes.protection() == Containment::Namespace;
        let peers =
            AgentConnections::bind(&options.state_dir.join(disk::SOCKET_FILE), has_own_namespace)
                .map_err(step("socket"))?;
        Ok(Self {
            options,
            boot_id,
            nonce,
            lease: FencerLease::from_stop_record(last_stop_record.as_ref()),
            agent: None,
            processes,
            peers,
            current_run: None,
            last_stop_record,
            watchdog: None,
            should_quit: false,
            has_stop_signal: false,
            unattended_since: None,
            trace_failure: None,
            signals,
            timer,
            supervisor,
            _lock: lock,
        })
    }

    fn run_main_loop(&mut self) -> Result<(), InitError> {
        loop {
            // Twice, so that what the first round ended is proven and written without a sleep.
            self.advance_lifecycle(clock::now())?;
            self.advance_lifecycle(clock::now())?;
            if self.is_container() {
                self.check_container(clock::now())?;
            }
            // At a shutdown of the host, systemd waits for each process that it has signalled.
            let is_left = self.has_stop_signal && self.peers.connections.is_empty();
            if (self.should_quit || is_left) && self.current_run.is_none() {
                for peer in &mut self.peers.connections {
                    peer.flush();
                }
                if let Some(watchdog) = self.watchdog.take() {
                    watchdog.close();
                }
                let _ = std::fs::remove_file(self.options.state_dir.join(disk::SOCKET_FILE));
                return Ok(());
            }
            self.wait_for_events();
            while let Ok(Some(signal)) = self.signals.read_signal() {
                if self.is_container() {
                    self.handle_container_signal(signal.ssi_signo);
                }
                self.has_stop_signal |= signal.ssi_signo == Signal::SIGTERM as u32;
            }
            // Before anything a peer asks: a renewal that was read late revives nothing.
            self.check_deadline(clock::now());
            self.peers.accept();
            self.serve_peers();
        }
    }

    /// Sleeps until something can have happened. The timer counts a suspend, poll's timeout is for
    /// the raw clock and everything else.
    fn wait_for_events(&mut self) {
        let now = clock::now();
        let mut wait_us = self.sleep_duration_us(now);
        if let Some(watchdog) = &mut self.watchdog {
            wait_us =
                wait_us.min(watchdog.feed_if_due(&self.lease, self.current_run.is_some(), now));
        }
        let last = self.kernel_deadline_us();
        self.supervisor.request_deadline(last);
        let until = self.lease.view().until.map_or(0, |until| until.boottime_us.max(1));
        let until = regent_faults::kernel_us(until);
        let spec = Itimerspec {
            it_interval: clock::micros_to_timespec(0),
            it_value: clock::micros_to_timespec(until),
        };
        let _ = timerfd_settime(&self.timer, TimerfdTimerFlags::ABSTIME, &spec);
        let mut fds = vec![
            PollFd::from_borrowed_fd(self.signals.as_fd(), PollFlags::IN),
            PollFd::from_borrowed_fd(self.timer.as_fd(), PollFlags::IN),
            PollFd::from_borrowed_fd(self.peers.listener.as_fd(), PollFlags::IN),
        ];
        fds.extend(
            self.supervisor.socket_fd().map(|it| PollFd::from_borrowed_fd(it, PollFlags::IN)),
        );
        for peer in &self.peers.connections {
            let mut flags = PollFlags::IN;
            flags.set(PollFlags::OUT, peer.has_pending_output());
            fds.push(PollFd::from_borrowed_fd(peer.stream.as_fd(), flags));
        }
        // EINTR cannot be, signals are blocked; of any other error the next round knows more.
        let _ = poll(&mut fds, Some(&clock::micros_to_timespec(wait_us)));
    }

    /// When the kernel is to end everything, on CLOCK_BOOTTIME in microseconds, should this process not.
    fn kernel_deadline_us(&mut self) -> Option<u64> {
        let run = self.current_run.as_ref()?;
        match &run.state {
            ProgramRunState::Ended { .. } => None,
            // All have their SIGKILL: what is left is the kernel's work, and the receipt. The keeper of a
            // container sends it before it reads this deadline.
            ProgramRunState::Killing { since, .. } if run.is_kill_sent => {
                Some(since.boottime_us.saturating_add(KERNEL_KILL_TIMEOUT_US))
            }
            _ => self.supervisor.kernel_deadline_for(self.lease.view().until),
        }
    }

    fn sleep_duration_us(&self, now: ClockReading) -> u64 {
        if self.peers.connections.iter().any(peers::AgentConnection::has_buffered_lines) {
            return 0;
        }
        let deadline = self.lease.remaining_us(now).unwrap_or(MAX_SLEEP_US);
        let run = match self.current_run.as_ref().map(|run| &run.state) {
            None | Some(ProgramRunState::Running) => MAX_SLEEP_US,
            Some(ProgramRunState::Stopping { kill_at_us, .. }) => {
                kill_at_us.saturating_sub(now.boottime_us)
            }
            Some(ProgramRunState::Killing { .. }) => KILL_RETRY_INTERVAL_US,
            Some(ProgramRunState::Ended { retry_at_us, .. }) => {
                retry_at_us.saturating_sub(now.boottime_us)
            }
        };
        deadline.min(run).min(MAX_SLEEP_US)
    }
}

/// Signals are read, not obeyed: a terminal that hangs up or a unit that is stopped must not take the fencer
/// away from what it fences.
fn open_signal_fd() -> Result<SignalFd, InitError> {
    let step = |step| move |error: nix::Error| InitError::Step { step, source: error.into() };
    SigSet::all().thread_block().map_err(step("signal mask"))?;
    SignalFd::with_flags(&SigSet::all(), SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)
        .map_err(step("signals"))
}

fn random_nonce() -> io::Result<Nonce> {
    let mut bytes = [0; 8];
    rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())?;
    Ok(Nonce(u64::from_le_bytes(bytes)))
}
