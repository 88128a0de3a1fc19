//! The exec stage: a short-lived process that drops all of the fencer's privileges and then
//! replaces itself with the managed program (normally PostgreSQL). These steps must happen between
//! `fork` and `exec`, and safe Rust can run code at that point only as a separate program.
//!
//! The fencer sends the start command on stdin and reads the result from stdout. A successful
//! `exec` closes stdout without output. After a failure, stdout carries one line with the reason.

use std::ffi::OsString;
use std::fs::OpenOptions;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use nix::sys::signal::{SigSet, SigmaskHow, sigprocmask};
use rustix::process::{Signal, getppid, set_parent_process_death_signal, setsid};
use serde::{Deserialize, Serialize};

use crate::cgroup;
use crate::options::FencerOptions;
use crate::privileges;
use crate::wire::StartCommand;

/// The message that the fencer's init process writes to the stdin of the exec stage, describing the
/// program to start.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ExecRequest {
    pub(crate) command: StartCommand,
    /// The `oom_score_adj` that the fencer had before it exempted itself from the OOM killer. The
    /// exec stage restores this value, so that the program does not inherit the exemption. `None`
    /// if the value could not be read.
    pub(crate) oom_score_adj: Option<String>,
}

/// The reason why the exec stage could not start the managed program.
#[derive(Debug, thiserror::Error)]
pub enum ExecError {
    /// Stdin could not be read, or did not contain a valid start command.
    #[error("no start command on stdin")]
    Command(#[source] io::Error),
    /// A preparation step failed, or the `exec` call itself failed.
    #[error("{step}")]
    Step {
        /// Short description of the step that failed.
        step: &'static str,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
}

/// Replaces this process with the program described on stdin. Returns only on failure, after
/// writing the reason to stdout for the fencer's init process.
pub(crate) fn run(options: &FencerOptions) -> Result<(), ExecError> {
    let mut result_pipe = io::stdout()
        .as_fd()
        .try_clone_to_owned()
        .map(std::fs::File::from)
        .map_err(|source| ExecError::Step { step: "way back", source })?;
    let Err(error) = prepare_and_exec(options) else { return Ok(()) };
    let source = std::error::Error::source(&error).map(ToString::to_string).unwrap_or_default();
    // The write error is ignored because the init process may have stopped waiting for this
    // message. In that case it learns of the failure from the exit code.
    let _ = writeln!(result_pipe, "{error}: {source}");
    Err(error)
}

fn prepare_and_exec(options: &FencerOptions) -> Result<(), ExecError> {
    let mut text = Vec::new();
    io::stdin().lock().read_to_end(&mut text).map_err(ExecError::Command)?;
    let ExecRequest { command, oom_score_adj } =
        serde_json::from_slice(&text).map_err(|e| ExecError::Command(e.into()))?;
    let step = |step| move |source| ExecError::Step { step, source };
    if let Some(value) = oom_score_adj {
        privileges::restore_oom_score(&value);
    }
    // Move to the database's cgroup before dropping privileges. If the move fails, the program
    // stays in the fencer's cgroup.
    let _ = cgroup::enter_database_cgroup();
    setsid().map_err(|e| step("own session")(e.into()))?;
    if let Some(user) = &options.user {
        privileges::become_user(user).map_err(step("change of user"))?;
    }
    privileges::drop_all_capabilities().map_err(step("giving up capabilities"))?;
    if options.weak_reason.is_some() {
        die_with_parent().map_err(step("death signal"))?;
    }
    let log = OpenOptions::new()
        .append(true)
        .create(true)
        // Only the owner may read the server log, because it contains SQL statements and data
        // values.
        .mode(0o600)
        .open(OsString::from(&command.log))
        .map_err(step("log file"))?;
    let null = std::fs::File::open("/dev/null").map_err(step("/dev/null"))?;
    let mut program = Command::new(OsString::from(&command.program));
    program
        .args(command.args.iter().map(OsString::from))
        .env_clear()
        .envs(command.env.iter().map(|(k, v)| (OsString::from(k), OsString::from(v))))
        .current_dir(OsString::from(&command.dir))
        .stdin(null)
        .stdout(log.try_clone().map_err(step("log file"))?)
        .stderr(log);
    reset_ignored_signals().map_err(step("signals"))?;
    // The init process blocks all signals, and a signal mask survives `exec`. Clear the mask so
    // that the program can receive signals.
    sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::empty()), None)
        .map_err(|e| step("signal mask")(e.into()))?;
    Err(step("exec")(program.exec()))
}

/// Ensures that the program does not inherit ignored signals.
///
/// A process started in the background or by `nohup` ignores some signals, and they stay ignored
/// across `exec`. However, `exec` resets every signal that has a handler to its default action, so
/// this function installs a dummy handler for each ignored signal.
fn reset_ignored_signals() -> io::Result<()> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);
    let handler = Arc::new(AtomicBool::new(false));
    // Skip the signals for which `signal_hook` forbids a handler, such as SIGKILL and SIGSEGV. None
    // of them is a signal that a program handles as a command.
    let allows_handler = |signal: &i32| !signal_hook::consts::FORBIDDEN.contains(signal);
    for signal in (1..32).filter(allows_handler).filter(|signal| ignored & 1 << (signal - 1) != 0) {
        signal_hook::flag::register(signal, Arc::clone(&handler))?;
    }
    Ok(())
}

/// Asks the kernel to kill this process when its parent, the fencer's init process, exits. Fails if
/// the parent has already exited.
///
/// This is a fallback for a fencer without a PID namespace, and it is not a full guarantee: child
/// processes do not inherit the setting, so busy PostgreSQL backends keep running.
fn die_with_parent() -> io::Result<()> {
    let parent = getppid();
    set_parent_process_death_signal(Some(Signal::KILL))?;
    if getppid() != parent || parent.is_none_or(|p| p.as_raw_nonzero().get() == 1) {
        return Err(io::Error::other("the fencer is gone"));
    }
    Ok(())
}
