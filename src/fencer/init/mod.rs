//! The fencer's main process, called the init process because it normally runs as PID 1 of its own
//! PID namespace. It starts the database server and kills it when the lease expires. A
//! single-threaded loop first checks the deadline, then handles child processes, and then serves
//! the agent's connections.
//!
//! The loop avoids blocking, so that it cannot miss a deadline. It never waits for a client or a
//! lock. It waits a fraction of a second at most for a program's `exec` to succeed, or for the
//! supervisor process to confirm a kernel deadline. It waits for the disk only to write a stop
//! record, when no process is left that it might have to kill.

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
use crate::wire::{AgentRunId, ProcessContainment};
use crate::{clock, disk, privileges};

/// The process name that tools such as `ps` show for the fencer.
const PROCESS_NAME: &std::ffi::CStr = c"regent-fencer";
/// Maximum time in microseconds that the main loop sleeps. The timeout of `poll` uses
/// CLOCK_MONOTONIC, which can be slewed by 500 ppm relative to CLOCK_MONOTONIC_RAW. Waking at least
/// this often keeps the resulting error below one millisecond.
const MAX_SLEEP_US: u64 = 1_000_000;
/// Microseconds to sleep between rounds of SIGKILL, so that the killed processes get CPU time to
/// exit.
const KILL_RETRY_INTERVAL_US: u64 = 1_000;
/// The reason why the fencer's init process failed to start or had to exit.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    /// A system call failed.
    #[error("{step}")]
    Step {
        /// Short description of the step that failed.
        step: &'static str,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// Another fencer is already running with this state directory.
    #[error("Regent's watchdog process (the fencer) is already running with this state directory")]
    AlreadyRunning,
    /// The last stop record is unreadable or damaged, so the fencer cannot know how the previous
    /// server stopped.
    #[error(
        "the record of the last server stop (the file `receipt` in the state directory) is \
         unreadable or damaged"
    )]
    Receipt(#[from] StopRecordError),
    /// A managed process could not be killed in time. The init process exits, so that the kernel
    /// kills everything in the PID namespace.
    #[error("a process could not be killed")]
    Unkillable,
    /// The supervisor process in the container has exited or is not responding. Without it, the
    /// fencer can kill the managed processes only by exiting itself.
    #[error(
        "the helper process that enforces the deadline of Regent's watchdog process (the fencer) \
         has exited or is not responding"
    )]
    SupervisorGone,
}

/// The state of the fencer's main loop: the lease, the managed program and the agent's connections.
struct InitProcess<'a> {
    options: &'a FencerOptions,
    boot_id: String,
    nonce: Nonce,
    lease: FencerLease,
    agent: Option<AgentRunId>,
    processes: ManagedProcesses,
    peers: AgentConnections,
    current_run: Option<ProgramRun>,
    last_stop_record: Option<StopRecord>,
    watchdog: Option<Watchdog>,
    should_quit: bool,
    /// True if the fencer has received SIGTERM (in a container, any stop signal). On a host, the
    /// flag is cleared when a new agent connects. In a container, it is never cleared.
    has_stop_signal: bool,
    /// The time since which a stopping container has had a running program but no connected agent.
    /// `None` in any other situation.
    unattended_since: Option<ClockReading>,
    /// In a container, the reason why the supervisor process cannot trace the fencer, and therefore
    /// cannot enforce a kernel deadline. `None` if tracing works, and always on a host.
    trace_failure: Option<String>,
    signals: SignalFd,
    timer: OwnedFd,
    supervisor: SupervisorLink,
    _lock: File,
}

/// Runs the fencer's init process on a host. Returns once no program is running and either an agent
/// has requested the exit, or SIGTERM has arrived and no agent is connected.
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
            // The previous fencer has released its lock, but processes in its PID namespace may
            // still be running.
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

    /// Opens the watchdog device, if one is configured. This must be the last step of startup,
    /// because opening the device starts its countdown and only the main loop feeds it.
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
        let has_own_namespace = *processes.protection() == ProcessContainment::Namespace;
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
            // Advance twice, so that when the first call finds that all processes have exited, the
            // second writes the stop record without sleeping in between.
            self.advance_lifecycle(clock::now())?;
            self.advance_lifecycle(clock::now())?;
            if self.is_container() {
                self.check_container(clock::now())?;
            }
            // Exit after SIGTERM once no agent is connected and no program is running. Otherwise
            // the fencer would delay a host shutdown, because systemd waits for every process that
            // it has signalled.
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
            // Check the deadline before reading any request, so that a renewal which is read too
            // late cannot revive an expired lease.
            self.check_deadline(clock::now());
            self.peers.accept();
            self.serve_peers();
        }
    }

    /// Feeds the watchdog, updates the kernel's backup deadline, and sleeps until a signal, a
    /// socket or a timeout needs attention.
    ///
    /// The timerfd tracks the lease deadline on CLOCK_BOOTTIME, which keeps counting during a
    /// suspend. The timeout of `poll` covers the deadline on CLOCK_MONOTONIC_RAW and all other
    /// timeouts.
    fn wait_for_events(&mut self) {
        let now = clock::now();
        let mut wait_us = self.sleep_duration_us(now);
        if let Some(watchdog) = &mut self.watchdog {
            wait_us =
                wait_us.min(watchdog.feed_if_due(&self.lease, self.current_run.is_some(), now));
        }
        let last = self.kernel_deadline_us();
        self.supervisor.request_deadline(last);
        let until = self.lease.status().until.map_or(0, |until| until.boottime_us.max(1));
        let until = regent_faults::to_kernel_boottime_us(until);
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
        // The result can be ignored. EINTR cannot occur because all signals are blocked, and after
        // any other error the next iteration checks everything again.
        let _ = poll(&mut fds, Some(&clock::micros_to_timespec(wait_us)));
    }

    /// Returns the time (CLOCK_BOOTTIME, in microseconds) at which the kernel should kill all
    /// managed processes if the fencer has not done so. `None` means that no kernel deadline is
    /// needed.
    fn kernel_deadline_us(&mut self) -> Option<u64> {
        let run = self.current_run.as_ref()?;
        match &run.state {
            ProgramRunState::Ended { .. } => None,
            // Every process has been sent SIGKILL, so it is safe to allow extra time for the
            // processes to exit and for the stop record to be written. In a container, the
            // supervisor sends the SIGKILL before it reads this later deadline.
            ProgramRunState::Killing { since, .. } if run.is_kill_sent => {
                Some(since.boottime_us.saturating_add(KERNEL_KILL_TIMEOUT_US))
            }
            _ => self.supervisor.kernel_deadline_for(self.lease.status().until),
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

/// Blocks all signals and returns a signalfd from which the main loop reads them. Otherwise a
/// terminal hangup or the stop of a systemd unit could kill the fencer while it is responsible for
/// a running server.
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
