//! The agent's side: launches or finds a fencer, asks it, and ends it when it does not answer.
//!
//! Every call blocks, but not for longer than its bound: call it from a thread that may wait. If a
//! call fails with [`ClientError::Silent`], the heartbeat has stopped. Then
//! [`Fencer::kill_namespace`] is the sure way to end PostgreSQL.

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
    AgentId, Containment, FencerDeadline, FencerEvent, FencerRefusal, FencerReply, FencerRequest,
    FencerStatus, ServerSignal, SignalTarget, StartCommand, StopMode,
};

/// Default bound on one answer.
pub const DEFAULT_REPLY_TIMEOUT: Duration = Duration::from_millis(250);
/// Pause between two looks at a fencer that is ending something.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Decides, after the bound on an answer has passed, whether the client waits for one more step.
#[derive(Clone)]
pub struct TimeoutExtension(Arc<dyn Fn(Duration) -> bool + Send + Sync>);

impl TimeoutExtension {
    /// The client asks again after this time.
    pub const RECHECK_INTERVAL: Duration = Duration::from_millis(20);

    /// `lasts` gets the time for which the fencer has been silent.
    pub fn new(keep_waiting: impl Fn(Duration) -> bool + Send + Sync + 'static) -> Self {
        Self(Arc::new(keep_waiting))
    }

    fn should_keep_waiting(&self, silent: Duration) -> bool {
        (self.0)(silent)
    }
}

impl std::fmt::Debug for TimeoutExtension {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Patience")
    }
}

/// How to launch a fencer.
#[derive(Clone, Debug)]
pub struct LaunchOptions {
    /// The program that holds the fencer; normally this very one.
    pub program: PathBuf,
    /// Its options; the stage is set by the launch.
    pub options: FencerOptions,
    /// The agent that commands it.
    pub agent: AgentId,
}

/// Why the fencer did not do what was asked.
#[derive(Debug, thiserror::Error)]
pub enum FencerClientError {
    /// There is no fencer on this state directory.
    #[error("no fencer answers on {path}")]
    Absent {
        /// Its socket.
        path: PathBuf,
        /// What connecting said.
        #[source]
        source: io::Error,
    },
    /// Launch: one lives there already. Attach to it.
    #[error("Regent's watchdog process (the fencer) is already running with this state directory")]
    AlreadyRunning,
    /// Launch: it could not begin.
    #[error("the fencer did not start: {0}")]
    NotLaunched(String),
    /// It did not answer in time: its heartbeat has stopped.
    #[error("Regent's watchdog process (the fencer) did not answer within {0:?}")]
    Silent(Duration),
    /// The connection ended.
    #[error("the connection to Regent's watchdog process (the fencer) was closed")]
    Lost(#[source] io::Error),
    /// It answered what it should not.
    #[error("unexpected answer from the fencer: {0}")]
    Strange(String),
    /// It refused; nothing has changed.
    #[error("the fencer refused the request")]
    Refused(#[from] FencerRefusal),
    /// A system call on this side failed.
    #[error("{step}")]
    Step {
        /// What was being done.
        step: &'static str,
        /// Why it failed.
        #[source]
        source: io::Error,
    },
}

/// A fencer this agent commands.
#[derive(Debug)]
pub struct FencerClient {
    state_dir: PathBuf,
    agent: AgentId,
    /// `None` for a fencer in another container.
    pid: Option<Pid>,
    container: Option<FencerContainer>,
    pidfd: OwnedFd,
    connection: Option<FencerConnection>,
    reply_timeout: Duration,
    timeout_extension: Option<TimeoutExtension>,
    fence_budget: Option<Duration>,
    /// Last status heard, for the receipt the agent writes itself when the fencer is silent.
    last_status: Option<FencerStatus>,
}

impl FencerClient {
    /// Starts a fencer and says hello to it.
    ///
    /// # Errors
    /// [`ClientError::AlreadyRunning`] if one lives there, or one whose namespace has not ended;
    /// [`ClientError::NotLaunched`] with the reason.
    pub fn launch(launch: &LaunchOptions) -> Result<Self, FencerClientError> {
        let args: Vec<OsString> = launch.options.with_stage(crate::FencerStage::Launch).to_args();
        let mut command = Command::new(&launch.program);
        command.args(args).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child =
            crate::capability::with_inheritance(|| command.spawn()).map_err(|source| {
                FencerClientError::Step { step: "cannot start the fencer's launcher", source }
            })?;
        let stdout = child.stdout.take().expect("it was asked for");
        // Longer than the launcher's own bound, so that its reason is heard.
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
                // Nothing runs under it yet, so a slow first answer does no harm.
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

    /// Finds the fencer that lives on `state_dir`. Works for one that is frozen too: that
    /// shows at the first request, and [`Fencer::kill_namespace`] still ends it.
    ///
    /// # Errors
    /// [`ClientError::Absent`] if no fencer listens there.
    pub fn attach(state_dir: &Path, agent: AgentId) -> Result<Self, FencerClientError> {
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

    fn new(state_dir: &Path, agent: AgentId, pid: Option<Pid>, pidfd: OwnedFd) -> Self {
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

    /// The kernel has kept which process began to listen, so no file has to be believed.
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
        // The listener still lives, so the number was still its own when the pidfd was opened.
        connection.check_alive()?;
        Ok((pid, pidfd))
    }

    /// Finds a fencer by its record, if it has been frozen for so long that its queue is full.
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
        // It exists after the opening, so the number was its own at the opening.
        if !record.is_process_alive().map_err(step("cannot read the fencer's process record"))? {
            return Err(unknown());
        }
        Ok((pid, pidfd))
    }

    /// Sends hello; its answer is read with the first request, so that a frozen fencer can be
    /// attached to.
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

    /// Changes the bound on one answer; the agent's is its fence budget.
    pub fn set_reply_timeout(&mut self, within: Duration) {
        self.reply_timeout = within;
    }

    /// Lets `patience` extend the bound on each answer.
    pub fn set_timeout_extension(&mut self, extension: TimeoutExtension) {
        if let Some(connection) = &mut self.connection {
            connection.timeout_extension = Some(extension.clone());
        }
        self.timeout_extension = Some(extension);
    }

    /// Sets how long after a deadline everything must have ended. The kernel's deadline lies in the
    /// middle of that time. It follows a new value from the next question on. If this is never
    /// called: 250 ms.
    pub fn set_fence_budget(&mut self, budget: Duration) {
        self.fence_budget = Some(budget);
        // The fencer hears of it in the next greeting, so the next call has to connect anew.
        self.connection = None;
    }

    /// Pid of the init as this process sees it. For a fencer in another container it is 1, as
    /// [`Container::proc`] shows it.
    pub fn pid(&self) -> i32 {
        self.pid.map_or(1, |pid| pid.as_raw_nonzero().get())
    }

    /// The state directory.
    pub fn state_dir(&self) -> &Path {
        &self.state_dir
    }

    /// The last status heard, without asking.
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
        // If a line failed in the middle of an answer, it is not used again: its later answers
        // would be taken for those to other requests. The next call connects anew.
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

    /// The heartbeat: answered from the fencer's main loop, or not at all.
    ///
    /// # Errors
    /// [`ClientError`]; `Silent` means frozen, `Absent` or `Lost` gone, `Refused` superseded.
    pub fn status(&mut self) -> Result<FencerStatus, FencerClientError> {
        self.request_status(&FencerRequest::Status)
    }

    /// Raises the deadline. The status says what is in force, which is the older deadline if that is
    /// later.
    ///
    /// # Errors
    /// As [`Fencer::status`]; refused when it fired or the numbers are older.
    pub fn arm(&mut self, arm: &FencerDeadline) -> Result<FencerStatus, FencerClientError> {
        self.request_status(&FencerRequest::Arm(*arm))
    }

    /// Takes the deadline away, for a committed pause.
    ///
    /// # Errors
    /// As [`Fencer::status`]; refused when it fired or the pause is older.
    pub fn disarm(&mut self, pause: Revision) -> Result<FencerStatus, FencerClientError> {
        self.request_status(&FencerRequest::Disarm { pause })
    }

    /// Starts a program; the status holds its pid as seen inside.
    ///
    /// # Errors
    /// As [`Fencer::status`]; refused when one runs, the last receipt is not named, the lease is not
    /// above what fired, or the program does not start.
    pub fn start(&mut self, command: &StartCommand) -> Result<FencerStatus, FencerClientError> {
        self.request_status(&FencerRequest::Start(command.clone()))
    }

    /// Asks for a stop, without waiting for it.
    ///
    /// # Errors
    /// As [`Fencer::status`]; refused when nothing runs.
    pub fn request_stop(
        &mut self,
        mode: StopMode,
        kill_after: Duration,
    ) -> Result<FencerStatus, FencerClientError> {
        let kill_after_ms = u64::try_from(kill_after.as_millis()).unwrap_or(u64::MAX);
        self.request_status(&FencerRequest::Stop { mode, kill_after_ms })
    }

    /// Stops what runs and waits for the receipt. Everything left is killed after `kill_after`.
    ///
    /// # Errors
    /// As [`Fencer::request_stop`]; `Silent` if no receipt came within `kill_after` and 5 s more.
    pub fn stop(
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

    /// Sends a signal to one process.
    ///
    /// # Errors
    /// As [`Fencer::status`]; refused when nothing runs, or it is not for that process.
    pub fn signal(
        &mut self,
        target: SignalTarget,
        notice: ServerSignal,
    ) -> Result<FencerStatus, FencerClientError> {
        self.request_status(&FencerRequest::Signal { target, notice })
    }

    /// Ends the fencer.
    ///
    /// # Errors
    /// As [`Fencer::status`]; refused while anything runs.
    pub fn quit(&mut self) -> Result<(), FencerClientError> {
        self.send_request(&FencerRequest::Quit).map(drop)
    }

    /// A second connection, on which the fencer tells of ends as they happen.
    ///
    /// # Errors
    /// As [`Fencer::status`].
    pub fn watch(&self) -> Result<FencerEventStream, FencerClientError> {
        let connection = FencerConnection::connect(&self.state_dir.join(disk::SOCKET_FILE))?;
        let mut connection = self.send_hello(connection, true)?;
        connection.finish_handshake(Instant::now() + self.reply_timeout, self.reply_timeout)?;
        Ok(FencerEventStream { connection })
    }

    /// Ends everything through the init's pidfd, whether it runs or is frozen, and writes the
    /// receipt. The proof is that the end of pid 1 was seen. Without a namespace this first kills
    /// all descendants that can be found, and the receipt says weak. Epoch and number are burnt, as
    /// when a deadline fires.
    ///
    /// # Errors
    /// [`EndError`]: then it is not known that everything ended. A container needs [`Self::kill`].
    pub fn kill_namespace(&mut self, within: Duration) -> Result<StopRecord, TerminationError> {
        if self.container.is_some() {
            return Err(TerminationError::Signal(io::ErrorKind::Unsupported.into()));
        }
        self.connection = None;
        let seen = self.last_status.as_ref();
        termination::kill_and_record(&self.state_dir, self.pid(), &self.pidfd, seen, within)
    }

    /// Whether the fencer's process has ended. With [`Protection::Namespace`] this means that all it
    /// started has ended too.
    pub fn has_exited(&self) -> bool {
        termination::wait_for_exit(&self.pidfd, Duration::ZERO).unwrap_or(false)
    }

    /// Host pid of the process that is `inside` to the namespace; `None` if there is none. For a fencer in
    /// another container it is the pid in [`Container::proc`], which is the same number.
    ///
    /// # Errors
    /// When `/proc` cannot be read.
    pub fn host_pid(&self, inside: i32) -> io::Result<Option<i32>> {
        if self.container.is_some() {
            return Ok(Some(inside));
        }
        let weak = matches!(
            self.last_status.as_ref().map(|seen| &seen.protection),
            Some(Containment::Weak { .. })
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

/// Events of one fencer, in order.
#[derive(Debug)]
pub struct FencerEventStream {
    connection: FencerConnection,
}

impl FencerEventStream {
    /// The next event; `None` if none came within `within`.
    ///
    /// # Errors
    /// [`ClientError::Lost`] when the connection ended: the fencer is gone, or another agent took
    /// over; `attach` tells which.
    pub fn next_event(
        &mut self,
        within: Duration,
    ) -> Result<Option<FencerEvent>, FencerClientError> {
        self.connection.read_event(Instant::now() + within)
    }
}
