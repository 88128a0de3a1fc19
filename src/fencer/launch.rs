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
use crate::options::{Options, Stage};

/// Longest time the init may take to be ready: it reads one file and binds one socket.
pub(crate) const READY_WITHIN: Duration = Duration::from_secs(10);

/// What the launch stage prints, and the init before it: one line of JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Report {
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
pub(crate) fn print(report: &Report) {
    let mut out = io::stdout().lock();
    let _ = out.write_all(&crate::wire::line(report)).and_then(|()| out.flush());
}

/// Lets go of the pipe to the process that started this stage. The pipe has served, and a stage
/// that stays must not keep it open.
pub(crate) fn let_go_of_stdout() {
    if let Ok(null) = File::options().write(true).open("/dev/null") {
        let _ = rustix::stdio::dup2_stdout(null);
    }
}

/// Starts the keeper, and hands on what it reports.
pub(crate) fn run(options: &Options) -> Result<(), LaunchError> {
    let begun = || {
        let step = |step| move |source| LaunchError::Step { step, source };
        disk::make_dir(&options.state_dir).map_err(step("state directory"))?;
        let mut keeper = options.at(Stage::Keep);
        keeper.state_dir = options.state_dir.canonicalize().map_err(step("state directory"))?;
        // Longer than the keeper's own bound, so that its reason is heard.
        hear(&mut begin(&keeper, Stdio::null())?, READY_WITHIN + Duration::from_secs(1))
    };
    tell(begun())
}

/// Prints what became of a start.
pub(crate) fn tell(report: Result<Report, LaunchError>) -> Result<(), LaunchError> {
    let report = match report {
        Ok(report) => report,
        Err(LaunchError::Step { step, source }) => {
            Report::Failed { why: format!("{step}: {source}") }
        }
        Err(error) => Report::Failed { why: error.to_string() },
    };
    print(&report);
    match report {
        Report::Ready { .. } => Ok(()),
        Report::AlreadyRunning => Err(LaunchError::Init("another one is running".into())),
        Report::Failed { why } => Err(LaunchError::Init(why)),
    }
}

/// Starts another stage of this program, which writes what people should know to the log.
pub(crate) fn begin(stage: &Options, stdin: Stdio) -> Result<Child, LaunchError> {
    let step = |step| move |source| LaunchError::Step { step, source };
    let log = OpenOptions::new()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(stage.state_dir.join(disk::LOG_FILE))
        .map_err(step("log file"))?;
    Command::new("/proc/self/exe")
        .arg0("regent")
        .args(stage.args())
        .current_dir("/")
        .stdin(stdin)
        .stdout(Stdio::piped())
        .stderr(log)
        .spawn()
        .map_err(step("start of the next stage"))
}

/// What a stage reports. One that is not ready by then is ended: nothing was started by it yet.
pub(crate) fn hear(child: &mut Child, within: Duration) -> Result<Report, LaunchError> {
    let stdout = child.stdout.take().expect("it was asked for");
    let report = read_report(stdout, within);
    if !matches!(report, Ok(Report::Ready { .. })) {
        // Killed, for one that is stuck.
        let _ = child.kill();
        let _ = child.wait();
    }
    report.map_err(|source| LaunchError::Step { step: "report of the next stage", source })
}

/// One report from a stage, within `within`.
pub(crate) fn read_report(stdout: ChildStdout, within: Duration) -> io::Result<Report> {
    let timeout = crate::clock::timespec(u64::try_from(within.as_micros()).unwrap_or(u64::MAX));
    let mut ready = [PollFd::from_borrowed_fd(stdout.as_fd(), PollFlags::IN)];
    if poll(&mut ready, Some(&timeout))? == 0 {
        return Err(io::ErrorKind::TimedOut.into());
    }
    let mut line = String::new();
    // A report is one small write, so the whole line is there when its first byte is.
    BufReader::new(stdout.take(64 * 1024)).read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}
