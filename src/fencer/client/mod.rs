//! The agent's client for the fencer, the process that kills PostgreSQL when the lease expires. The
//! client launches a fencer or attaches to a running one, sends it requests, and kills it if it
//! stops responding.
//!
//! Every call blocks, up to a timeout, so use the client only on a thread that may block. If a call
//! fails with `FencerClientError::Silent`, the fencer is no longer responding.
//! `FencerClient::kill_namespace` is then the reliable way to stop PostgreSQL.

mod connection;
mod container;
mod termination;

use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use regent_core::id::Revision;
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use self::connection::FencerConnection;
pub use self::termination::{ExitedFencer, TerminationError, await_fencer_exit};
use crate::container::access::FencerContainer;
use crate::disk;
use crate::launch::{STARTUP_TIMEOUT, StartupReport, read_report};
use crate::options::FencerOptions;
use crate::receipt::StopRecord;
use crate::wire::{
    AgentRunId, FencerDeadline, FencerEvent, FencerRefusal, FencerReply, FencerRequest,
    FencerStatus, ProcessContainment, ServerSignal, SignalTarget, StartCommand, StopMode,
};

/// Default time to wait for one reply from the fencer.
pub const DEFAULT_REPLY_TIMEOUT: Duration = Duration::from_millis(250);
/// Interval between status requests while the client waits for the fencer to finish stopping a
/// program.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A callback that decides whether the client keeps waiting for the fencer after the normal reply
/// timeout has elapsed.
#[derive(Clone)]
pub struct ReplyTimeoutExtension(Arc<dyn Fn(Duration) -> bool + Send + Sync>);

impl ReplyTimeoutExtension {
    /// The additional time that the client waits before it consults the callback again.
    pub const RECHECK_INTERVAL: Duration = Duration::from_millis(20);

    /// Wraps a callback that receives the time already spent waiting for the fencer's reply, and
    /// returns true to keep waiting.
    pub fn new(keep_waiting: impl Fn(Duration) -> bool + Send + Sync + 'static) -> Self {
        Self(Arc::new(keep_waiting))
    }

    fn should_keep_waiting(&self, silent: Duration) -> bool {
        (self.0)(silent)
    }
}

impl std::fmt::Debug for ReplyTimeoutExtension {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Patience")
    }
}

/// The parameters for launching a new fencer.
#[derive(Clone, Debug)]
pub struct LaunchOptions {
    /// The executable that contains the fencer, normally the agent's own binary.
    pub program: PathBuf,
    /// The fencer's command-line options. Their `stage` is ignored, because a launch always begins
    /// with the launch stage.
    pub options: FencerOptions,
    /// The identity of the agent that will control the fencer.
    pub agent: AgentRunId,
}

/// The reason why a request to the fencer, or an attempt to launch one, failed.
#[derive(Debug, thiserror::Error)]
pub enum FencerClientError {
    /// No fencer could be reached for this state directory.
    #[error("no fencer answers on {path}")]
    Absent {
        /// Path of the fencer's Unix socket.
        path: PathBuf,
        /// The error from the connection attempt.
        #[source]
        source: io::Error,
    },
    /// The launch failed because a fencer is already running with this state directory. Attach to
    /// that fencer instead.
    #[error("Regent's watchdog process (the fencer) is already running with this state directory")]
    AlreadyRunning,
    /// The fencer failed to start, for the given reason.
    #[error("the fencer did not start: {0}")]
    NotLaunched(String),
    /// The fencer did not respond within the given time, so it may be frozen.
    #[error("Regent's watchdog process (the fencer) did not answer within {0:?}")]
    Silent(Duration),
    /// The connection to the fencer was closed or failed.
    #[error("the connection to Regent's watchdog process (the fencer) was closed")]
    Lost(#[source] io::Error),
    /// The fencer sent an invalid or unexpected reply, or its process could not be identified.
    #[error("unexpected answer from the fencer: {0}")]
    Strange(String),
    /// The fencer refused the request and changed nothing.
    #[error("the fencer refused the request")]
    Refused(#[from] FencerRefusal),
    /// A system call failed in the client's own process.
    #[error("{step}")]
    Step {
        /// Short description of the step that failed.
        step: &'static str,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
}

/// A blocking client through which the agent controls one fencer process.
#[derive(Debug)]
pub struct FencerClient {
    state_dir: PathBuf,
    agent: AgentRunId,
    /// PID of the fencer's init process, or `None` if the fencer runs in another container.
    pid: Option<Pid>,
    container: Option<FencerContainer>,
    pidfd: OwnedFd,
    connection: Option<FencerConnection>,
    reply_timeout: Duration,
    timeout_extension: Option<ReplyTimeoutExtension>,
    fence_budget: Option<Duration>,
    /// The last status received from the fencer. If the agent has to kill an unresponsive fencer,
    /// it uses this status to write the stop record itself.
    last_status: Option<FencerStatus>,
}

impl FencerClient {
    /// Starts a new fencer, connects to it, and waits for its first status.
    ///
    /// # Errors
    /// `FencerClientError::AlreadyRunning` if a fencer is running with this state directory, or if
    /// the PID namespace of an earlier fencer still exists. `FencerClientError::NotLaunched`, with
    /// the reason, if the fencer fails to start.
    pub fn launch(launch: &LaunchOptions) -> Result<Self, FencerClientError> {
        let args: Vec<OsString> = launch.options.with_stage(crate::FencerStage::Launch).to_args();
        let mut command = Command::new(&launch.program);
        command.args(args).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child =
            crate::capability::with_inheritance(|| command.spawn()).map_err(|source| {
                FencerClientError::Step { step: "cannot start the fencer's launcher", source }
            })?;
        let stdout = child.stdout.take().expect("it was asked for");
        // Wait longer than the launcher's own timeout, so that its more specific error message
        // arrives first.
        let report = read_report(stdout, STARTUP_TIMEOUT + Duration::from_secs(2));
        if report.is_err() {
            let _ = child.kill();
        }
        let _ = child.wait();
        match report {
            Ok(StartupReport::Ready { pid }) => {
                let mut fencer = Self::attach(&launch.options.state_dir, launch.agent)?;
                if fencer.pid() != pid {
                    return Err(FencerClientError::Strange(format!("pid {pid} was launched")));
                }
                // Allow a long timeout for the first reply. No server runs under this fencer yet,
                // so the delay is harmless.
                fencer.reply_timeout = STARTUP_TIMEOUT;
                fencer.status()?;
                fencer.reply_timeout = DEFAULT_REPLY_TIMEOUT;
                Ok(fencer)
            }
            Ok(StartupReport::AlreadyRunning) => Err(FencerClientError::AlreadyRunning),
            Ok(StartupReport::Failed { why }) => Err(FencerClientError::NotLaunched(why)),
            Err(source) => Err(FencerClientError::Step {
                step: "cannot read the report of the fencer's launcher",
                source,
            }),
        }
    }

    /// Connects to the fencer that is running with `state_dir`. This also succeeds if the fencer is
    /// frozen: the first request then times out, and `FencerClient::kill_namespace` can still kill
    /// the fencer.
    ///
    /// # Errors
    /// `FencerClientError::Absent` if no fencer is listening on the socket in `state_dir`.
    pub fn attach(state_dir: &Path, agent: AgentRunId) -> Result<Self, FencerClientError> {
        let connection = match FencerConnection::connect(&state_dir.join(disk::SOCKET_FILE)) {
            Ok(connection) => Some(connection),
            Err(FencerClientError::Silent(_)) => None,
            Err(error) => return Err(error),
        };
        let (pid, pidfd) = match &connection {
            Some(connection) => Self::pidfd_from_socket(connection)?,
            None => Self::pidfd_from_record(state_dir)?,
        };
        let mut fencer = Self::new(state_dir, agent, Some(pid), pidfd);
        fencer.connection =
            connection.map(|connection| fencer.send_hello(connection, false)).transpose()?;
        Ok(fencer)
    }

    fn new(state_dir: &Path, agent: AgentRunId, pid: Option<Pid>, pidfd: OwnedFd) -> Self {
        Self {
            state_dir: state_dir.to_owned(),
            agent,
            pid,
            container: None,
            pidfd,
            connection: None,
            reply_timeout: DEFAULT_REPLY_TIMEOUT,
            timeout_extension: None,
            fence_budget: None,
            last_status: None,
        }
    }

    /// Returns the PID and a pidfd of the process that listens on the fencer's socket. The PID
    /// comes from the kernel's peer credentials, so no PID file has to be trusted.
    fn pidfd_from_socket(
        connection: &FencerConnection,
    ) -> Result<(Pid, OwnedFd), FencerClientError> {
        let step = |step| move |source| FencerClientError::Step { step, source };
        let peer = getsockopt(connection.stream(), PeerCredentials).map_err(|e| {
            step("cannot read the peer credentials of the fencer's socket")(e.into())
        })?;
        let pid = Pid::from_raw(peer.pid())
            .ok_or_else(|| FencerClientError::Strange("it is in another PID namespace".into()))?;
        let pidfd = pidfd_open(pid, PidfdFlags::empty())
            .map_err(|e| step("cannot open a pidfd for the fencer")(e.into()))?;
        // Guard against PID reuse: if the connection is still open, the fencer was alive when the
        // pidfd was opened, so the pidfd refers to the right process.
        connection.check_alive()?;
        Ok((pid, pidfd))
    }

    /// Returns the PID and a pidfd of the fencer from the process record in `state_dir`. This is
    /// the fallback for a fencer that has been frozen for so long that its socket's listen queue is
    /// full.
    fn pidfd_from_record(state_dir: &Path) -> Result<(Pid, OwnedFd), FencerClientError> {
        let step = |step| move |source| FencerClientError::Step { step, source };
        let unknown = || {
            FencerClientError::Strange(
                "it accepts no connections (its queue is full), and the state directory has no \
                 record of its process"
                    .into(),
            )
        };
        let record = disk::read_init_record(state_dir)
            .map_err(step("cannot read the fencer's process record"))?
            .ok_or_else(unknown)?;
        let pid = Pid::from_raw(record.pid).ok_or_else(unknown)?;
        let pidfd = pidfd_open(pid, PidfdFlags::empty())
            .map_err(|e| step("cannot open a pidfd for the fencer")(e.into()))?;
        // Guard against PID reuse: if the recorded process still exists now, the PID also belonged
        // to it when the pidfd was opened.
        if !record.is_process_alive().map_err(step("cannot read the fencer's process record"))? {
            return Err(unknown());
        }
        Ok((pid, pidfd))
    }

    /// Sends `FencerRequest::Hello` on a new connection without waiting for the reply, so that
    /// attaching to a frozen fencer does not block. The reply is read before the first real
    /// request.
    fn send_hello(
        &self,
        mut connection: FencerConnection,
        watch: bool,
    ) -> Result<FencerConnection, FencerClientError> {
        let fence_budget_ms =
            self.fence_budget.map(|it| u64::try_from(it.as_millis()).unwrap_or(u64::MAX));
        let hello = FencerRequest::Hello { agent: self.agent, watch, fence_budget_ms };
        connection.send(&hello, self.reply_timeout)?;
        connection.expect_hello_reply();
        connection.expected_fencer = self.container.as_ref().map(|it| it.fencer);
        connection.timeout_extension.clone_from(&self.timeout_extension);
        Ok(connection)
    }

    /// Sets the time to wait for each reply from the fencer. The agent sets it to the fence budget,
    /// the time allowed for killing the server after a lease deadline.
    pub fn set_reply_timeout(&mut self, within: Duration) {
        self.reply_timeout = within;
    }

    /// Installs a callback that can extend the wait for a reply beyond the normal timeout.
    pub fn set_timeout_extension(&mut self, extension: ReplyTimeoutExtension) {
        if let Some(connection) = &mut self.connection {
            connection.timeout_extension = Some(extension.clone());
        }
        self.timeout_extension = Some(extension);
    }

    /// Sets the fence budget: the time after a lease deadline by which all managed processes must
    /// have exited. The default is 250 ms.
    ///
    /// The kernel's backup deadline is half this budget after the lease deadline. The fencer learns
    /// the new value with the next request.
    pub fn set_fence_budget(&mut self, budget: Duration) {
        self.fence_budget = Some(budget);
        // The budget is sent only in `FencerRequest::Hello`, so drop the connection to make the
        // next call reconnect.
        self.connection = None;
    }

    /// Returns the PID of the fencer's init process as seen by the caller. For a fencer in another
    /// container it returns 1, which is the PID in that container's `/proc` (see
    /// `FencerContainer::open_proc_dir`).
    pub fn pid(&self) -> i32 {
        self.pid.map_or(1, |pid| pid.as_raw_nonzero().get())
    }

    /// Returns the directory that holds the fencer's socket, lock file and stop record.
    pub fn state_dir(&self) -> &Path {
        &self.state_dir
    }

    /// Returns the last status received from the fencer without sending a request, or `None` if
    /// none has been received yet.
    pub fn last_status(&self) -> Option<&FencerStatus> {
        self.last_status.as_ref()
    }

    fn send_request(
        &mut self,
        request: &FencerRequest,
    ) -> Result<Option<FencerStatus>, FencerClientError> {
        let until = Instant::now() + self.reply_timeout;
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => {
                let connection =
                    FencerConnection::connect(&self.state_dir.join(disk::SOCKET_FILE))?;
                self.send_hello(connection, false)?
            }
        };
        // Reuse the connection only after a complete reply or a refusal. After any other error, a
        // late reply could be mistaken for the reply to the next request, so the next call
        // reconnects.
        let answered = connection.round_trip(request, until, self.reply_timeout);
        let keep = matches!(answered, Ok(_) | Err(FencerClientError::Refused(_)));
        if keep {
            self.connection = Some(connection);
        }
        match answered? {
            FencerReply::Status(status) => {
                self.last_status = Some((*status).clone());
                Ok(Some(*status))
            }
            FencerReply::Quitting => Ok(None),
            FencerReply::Refused(refusal) => Err(refusal.into()),
        }
    }

    fn request_status(
        &mut self,
        request: &FencerRequest,
    ) -> Result<FencerStatus, FencerClientError> {
        let status = self.send_request(request)?;
        status.ok_or_else(|| {
            FencerClientError::Strange(
                "it is exiting, although the agent did not request that".into(),
            )
        })
    }

    /// Fetches the fencer's status. Only the fencer's main loop can reply, so this call also serves
    /// as a heartbeat.
    ///
    /// # Errors
    /// `FencerClientError::Silent` if the fencer is frozen, `Absent` or `Lost` if it has exited,
    /// and `Refused` if another agent has taken control of it.
    pub fn status(&mut self) -> Result<FencerStatus, FencerClientError> {
        self.request_status(&FencerRequest::Status)
    }

    /// Sets or extends the lease deadline. The returned status shows the deadline in force, which
    /// remains the previous deadline of the same epoch if that one is later.
    ///
    /// # Errors
    /// The same errors as `FencerClient::status`. The fencer also refuses if the deadline has
    /// already expired, or if the epoch and renewal number are out of date.
    pub fn arm_lease_deadline(
        &mut self,
        arm: &FencerDeadline,
    ) -> Result<FencerStatus, FencerClientError> {
        self.request_status(&FencerRequest::Arm(*arm))
    }

    /// Removes the lease deadline for a maintenance pause that the Raft log committed at revision
    /// `pause`.
    ///
    /// # Errors
    /// The same errors as `FencerClient::status`. The fencer also refuses if the deadline has
    /// already expired, or if it has applied a newer pause.
    pub fn disarm_lease_deadline(
        &mut self,
        pause: Revision,
    ) -> Result<FencerStatus, FencerClientError> {
        self.request_status(&FencerRequest::Disarm { pause })
    }

    /// Starts a program under the fencer. The returned status has the program's PID inside the
    /// fencer's PID namespace.
    ///
    /// # Errors
    /// The same errors as `FencerClient::status`. The fencer also refuses if a program is already
    /// running, if the command does not acknowledge the last stop record, if the lease is out of
    /// date or expired, or if the program fails to start.
    pub fn start_program(
        &mut self,
        command: &StartCommand,
    ) -> Result<FencerStatus, FencerClientError> {
        self.request_status(&FencerRequest::Start(command.clone()))
    }

    /// Asks the fencer to stop the program, and returns without waiting for the program to exit.
    /// Processes that remain after `kill_after` are killed.
    ///
    /// # Errors
    /// The same errors as `FencerClient::status`. The fencer also refuses if no program is running.
    pub fn request_stop(
        &mut self,
        mode: StopMode,
        kill_after: Duration,
    ) -> Result<FencerStatus, FencerClientError> {
        let kill_after_ms = u64::try_from(kill_after.as_millis()).unwrap_or(u64::MAX);
        self.request_status(&FencerRequest::Stop { mode, kill_after_ms })
    }

    /// Stops the running program, waits until all its processes have exited, and returns the stop
    /// record. Processes that remain after `kill_after` are killed.
    ///
    /// # Errors
    /// The same errors as `FencerClient::request_stop`, and `FencerClientError::Silent` if no stop
    /// record appears within `kill_after` plus 5 s.
    pub fn stop_program(
        &mut self,
        mode: StopMode,
        kill_after: Duration,
    ) -> Result<StopRecord, FencerClientError> {
        let before = self.status()?.receipt.map_or(0, |receipt| receipt.sequence);
        let within = kill_after + Duration::from_secs(5);
        let until = Instant::now() + within;
        let mut status = self.request_stop(mode, kill_after)?;
        loop {
            if let Some(receipt) = status.receipt.filter(|r| r.sequence > before) {
                return Ok(receipt);
            }
            if Instant::now() > until {
                return Err(FencerClientError::Silent(within));
            }
            std::thread::sleep(STOP_POLL_INTERVAL);
            status = self.status()?;
        }
    }

    /// Sends a signal to one managed process.
    ///
    /// # Errors
    /// The same errors as `FencerClient::status`. The fencer also refuses if no program is running,
    /// or if the signal is not allowed for the target or cannot be delivered.
    pub fn signal(
        &mut self,
        target: SignalTarget,
        notice: ServerSignal,
    ) -> Result<FencerStatus, FencerClientError> {
        self.request_status(&FencerRequest::Signal { target, notice })
    }

    /// Asks the fencer process to exit.
    ///
    /// # Errors
    /// The same errors as `FencerClient::status`. The fencer also refuses while a program is
    /// running.
    pub fn quit(&mut self) -> Result<(), FencerClientError> {
        self.send_request(&FencerRequest::Quit).map(drop)
    }

    /// Opens a second connection on which the fencer reports events, such as a lease expiry or the
    /// program's exit, as they happen.
    ///
    /// # Errors
    /// The same errors as `FencerClient::status`.
    pub fn watch_events(&self) -> Result<FencerEventStream, FencerClientError> {
        let connection = FencerConnection::connect(&self.state_dir.join(disk::SOCKET_FILE))?;
        let mut connection = self.send_hello(connection, true)?;
        connection.finish_handshake(Instant::now() + self.reply_timeout, self.reply_timeout)?;
        Ok(FencerEventStream { connection })
    }

    /// Kills the fencer and all managed processes, even if the fencer is frozen, and writes the
    /// stop record in its place.
    ///
    /// SIGKILL is sent through the pidfd of the fencer's init process. Observing the exit of that
    /// process proves that its whole PID namespace is gone. Without a namespace, this method first
    /// kills every descendant that it can find, and the record has only `ProcessContainment::Weak`.
    /// As after a lease expiry, the next fencer refuses any lease up to the epoch and renewal
    /// number in the record.
    ///
    /// # Errors
    /// After a `TerminationError`, managed processes may still be running. This method always
    /// fails for a fencer in a container; use `Self::kill` there.
    pub fn kill_namespace(&mut self, within: Duration) -> Result<StopRecord, TerminationError> {
        if self.container.is_some() {
            return Err(TerminationError::Signal(io::ErrorKind::Unsupported.into()));
        }
        self.connection = None;
        let seen = self.last_status.as_ref();
        termination::kill_and_record(&self.state_dir, self.pid(), &self.pidfd, seen, within)
    }

    /// True if the fencer process has exited. With `ProcessContainment::Namespace`, every process
    /// that the fencer started has then exited too.
    pub fn has_exited(&self) -> bool {
        termination::wait_for_exit(&self.pidfd, Duration::ZERO).unwrap_or(false)
    }

    /// Translates the PID `inside`, from the fencer's PID namespace, to a PID on the host. Returns
    /// `None` if no such process exists. For a fencer in another container the PID is returned
    /// unchanged, for use with `FencerContainer::open_proc_dir`.
    ///
    /// # Errors
    /// Fails if `/proc` cannot be read.
    pub fn host_pid(&self, inside: i32) -> io::Result<Option<i32>> {
        if self.container.is_some() {
            return Ok(Some(inside));
        }
        let weak = matches!(
            self.last_status.as_ref().map(|seen| &seen.protection),
            Some(ProcessContainment::Weak { .. })
        );
        for pid in crate::descendants::find_descendants(self.pid())? {
            let same = if weak { Some(pid) } else { termination::namespace_pid(pid) };
            if same == Some(inside) {
                return Ok(Some(pid));
            }
        }
        Ok(None)
    }
}

/// A connection that delivers the events of one fencer in the order in which they happened.
#[derive(Debug)]
pub struct FencerEventStream {
    connection: FencerConnection,
}

impl FencerEventStream {
    /// Waits for the next event. Returns `None` if no event arrives before `within` has elapsed.
    ///
    /// # Errors
    /// `FencerClientError::Lost` if the connection was closed, because the fencer exited or another
    /// agent took control. Attach to the fencer again to find out which.
    pub fn next_event(
        &mut self,
        within: Duration,
    ) -> Result<Option<FencerEvent>, FencerClientError> {
        self.connection.read_event(Instant::now() + within)
    }
}
