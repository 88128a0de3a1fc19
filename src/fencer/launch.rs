//! The launch stage: starts the supervisor process, prints the host PID of the fencer's init
//! process, and exits. Because this intermediate process exits, the supervisor and the init process
//! are not children of the agent and can outlive it.
//!
//! This module also has the functions that the stages use to start the next stage and to read its
//! startup report.

use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, poll};
use serde::{Deserialize, Serialize};

use crate::disk;
use crate::options::{FencerOptions, FencerStage};

/// Maximum time for the fencer's init process to report that it is ready. This is generous: startup
/// only reads one file and binds one socket.
pub(crate) const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of starting a fencer. Each stage prints it on stdout as one line of JSON, so that it
/// passes from the init process through the supervisor and the launch stage to the agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum StartupReport {
    /// The fencer's init process is ready. `pid` is its PID on the host.
    Ready { pid: i32 },
    /// Another fencer is already running with this state directory.
    AlreadyRunning,
    /// The fencer could not start. `why` is the error message.
    Failed { why: String },
}

/// The reason why the fencer's init process could not be started.
#[derive(Debug, thiserror::Error)]
pub enum LaunchError {
    /// A system call failed.
    #[error("{step}")]
    Step {
        /// Short description of the step that failed.
        step: &'static str,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// A later stage of the fencer reported a startup failure, with this message.
    #[error("Regent's watchdog process (the fencer) failed to initialize: {0}")]
    Init(String),
}

/// Prints a startup report on stdout for the process that started this stage. Write errors are
/// ignored, so this stage continues even if that process has exited.
pub(crate) fn print_report(report: &StartupReport) {
    let mut out = io::stdout().lock();
    let _ = out.write_all(&crate::wire::encode_line(report)).and_then(|()| out.flush());
}

/// Redirects stdout to `/dev/null`, which closes the pipe to the process that started this stage. A
/// long-running stage calls this after printing its startup report, so that it does not hold the
/// pipe open.
pub(crate) fn detach_stdout() {
    if let Ok(null) = File::options().write(true).open("/dev/null") {
        let _ = rustix::stdio::dup2_stdout(null);
    }
}

/// Runs the launch stage: starts the supervisor process and forwards its startup report to stdout.
pub(crate) fn run(options: &FencerOptions) -> Result<(), LaunchError> {
    let begun = || {
        let step = |step| move |source| LaunchError::Step { step, source };
        disk::create_state_dir(&options.state_dir).map_err(step("state directory"))?;
        let mut supervisor = options.with_stage(FencerStage::Keep);
        supervisor.state_dir = options.state_dir.canonicalize().map_err(step("state directory"))?;
        // Wait longer than the supervisor's own timeout, so that its more specific error message
        // arrives first.
        await_startup(
            &mut spawn_stage(&supervisor, Stdio::null())?,
            STARTUP_TIMEOUT + Duration::from_secs(1),
        )
    };
    report_startup(begun())
}

/// Prints the result of a startup attempt as a report on stdout. Returns an error unless the fencer
/// is ready.
pub(crate) fn report_startup(
    report: Result<StartupReport, LaunchError>,
) -> Result<(), LaunchError> {
    let report = match report {
        Ok(report) => report,
        Err(LaunchError::Step { step, source }) => {
            StartupReport::Failed { why: format!("{step}: {source}") }
        }
        Err(error) => StartupReport::Failed { why: error.to_string() },
    };
    print_report(&report);
    match report {
        StartupReport::Ready { .. } => Ok(()),
        StartupReport::AlreadyRunning => Err(LaunchError::Init("another one is running".into())),
        StartupReport::Failed { why } => Err(LaunchError::Init(why)),
    }
}

/// Starts another stage of the fencer by executing the current binary again. The child's stdout is
/// a pipe for its startup report, and its stderr is appended to the fencer's log file.
pub(crate) fn spawn_stage(stage: &FencerOptions, stdin: Stdio) -> Result<Child, LaunchError> {
    let step = |step| move |source| LaunchError::Step { step, source };
    let log = OpenOptions::new()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(stage.state_dir.join(disk::LOG_FILE))
        .map_err(step("log file"))?;
    Command::new("/proc/self/exe")
        .arg0("regent")
        .args(stage.to_args())
        .current_dir("/")
        .stdin(stdin)
        .stdout(Stdio::piped())
        .stderr(log)
        .spawn()
        .map_err(step("start of the next stage"))
}

/// Waits up to `within` for the startup report of a child stage. Kills the child unless it reports
/// that it is ready. That is safe because the child has not started a managed program yet.
pub(crate) fn await_startup(
    child: &mut Child,
    within: Duration,
) -> Result<StartupReport, LaunchError> {
    let stdout = child.stdout.take().expect("it was asked for");
    let report = read_report(stdout, within);
    if !matches!(report, Ok(StartupReport::Ready { .. })) {
        // Kill the child before waiting for it, in case it is stuck and would never exit.
        let _ = child.kill();
        let _ = child.wait();
    }
    report.map_err(|source| LaunchError::Step { step: "report of the next stage", source })
}

/// Reads one startup report from the stdout of a child stage. Fails with `TimedOut` if nothing
/// arrives before `within` has elapsed.
pub(crate) fn read_report(stdout: ChildStdout, within: Duration) -> io::Result<StartupReport> {
    let timeout =
        crate::clock::micros_to_timespec(u64::try_from(within.as_micros()).unwrap_or(u64::MAX));
    let mut ready = [PollFd::from_borrowed_fd(stdout.as_fd(), PollFlags::IN)];
    if poll(&mut ready, Some(&timeout))? == 0 {
        return Err(io::ErrorKind::TimedOut.into());
    }
    let mut line = String::new();
    // This read does not block: a report is sent in one small write, so the whole line is available
    // as soon as its first byte is.
    BufReader::new(stdout.take(64 * 1024)).read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}
