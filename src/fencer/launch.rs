//! The launch stage: starts the keeper, reports the init's pid as the host sees it, and ends.
//! Keeper and init are then no children of the agent, so they do not have to end with it.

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

/// Longest time the init may take to be ready: it reads one file and binds one socket.
pub(crate) const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);

/// What the launch stage prints, and the init before it: one line of JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum StartupReport {
    /// The init is ready; its pid on the host.
    Ready { pid: i32 },
    /// Another fencer lives on this state directory.
    AlreadyRunning,
    /// It could not begin.
    Failed { why: String },
}

/// Why there is no init.
#[derive(Debug, thiserror::Error)]
pub enum LaunchError {
    /// A system call failed.
    #[error("{step}")]
    Step {
        /// What was being done.
        step: &'static str,
        /// Why it failed.
        #[source]
        source: io::Error,
    },
    /// The init said why.
    #[error("Regent's watchdog process (the fencer) failed to initialize: {0}")]
    Init(String),
}

/// Prints a report for the process that started this stage. If that is gone, this stage goes on.
pub(crate) fn print_report(report: &StartupReport) {
    let mut out = io::stdout().lock();
    let _ = out.write_all(&crate::wire::encode_line(report)).and_then(|()| out.flush());
}

/// Lets go of the pipe to the process that started this stage. The pipe has served, and a stage
/// that stays must not keep it open.
pub(crate) fn detach_stdout() {
    if let Ok(null) = File::options().write(true).open("/dev/null") {
        let _ = rustix::stdio::dup2_stdout(null);
    }
}

/// Starts the keeper, and hands on what it reports.
pub(crate) fn run(options: &FencerOptions) -> Result<(), LaunchError> {
    let begun = || {
        let step = |step| move |source| LaunchError::Step { step, source };
        disk::create_state_dir(&options.state_dir).map_err(step("state directory"))?;
        let mut supervisor = options.with_stage(FencerStage::Keep);
        supervisor.state_dir = options.state_dir.canonicalize().map_err(step("state directory"))?;
        // Longer than the keeper's own bound, so that its reason is heard.
        await_startup(
            &mut spawn_stage(&supervisor, Stdio::null())?,
            STARTUP_TIMEOUT + Duration::from_secs(1),
        )
    };
    report_startup(begun())
}

/// Prints what became of a start.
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

/// Starts another stage of this program, which writes what people should know to the log.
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

/// What a stage reports. One that is not ready by then is ended: nothing was started by it yet.
pub(crate) fn await_startup(
    child: &mut Child,
    within: Duration,
) -> Result<StartupReport, LaunchError> {
    let stdout = child.stdout.take().expect("it was asked for");
    let report = read_report(stdout, within);
    if !matches!(report, Ok(StartupReport::Ready { .. })) {
        // Killed, for one that is stuck.
        let _ = child.kill();
        let _ = child.wait();
    }
    report.map_err(|source| LaunchError::Step { step: "report of the next stage", source })
}

/// One report from a stage, within `within`.
pub(crate) fn read_report(stdout: ChildStdout, within: Duration) -> io::Result<StartupReport> {
    let timeout =
        crate::clock::micros_to_timespec(u64::try_from(within.as_micros()).unwrap_or(u64::MAX));
    let mut ready = [PollFd::from_borrowed_fd(stdout.as_fd(), PollFlags::IN)];
    if poll(&mut ready, Some(&timeout))? == 0 {
        return Err(io::ErrorKind::TimedOut.into());
    }
    let mut line = String::new();
    // A report is one small write, so the whole line is there when its first byte is.
    BufReader::new(stdout.take(64 * 1024)).read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}
