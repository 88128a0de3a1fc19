//! Starts background processes that outlive this program, and reads the end of their logs.

use std::ffi::OsString;
use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::process::Process;

/// How many lines of a log an error message quotes.
const QUOTED_LINES: usize = 5;

/// Starts `binary` in the background, with its output appended to `log`, and returns the identity
/// of the process.
///
/// # Errors
/// Returns any I/O error. A missing program is not reported here: the shell writes that error to
/// `log`.
pub fn spawn_detached(
    binary: &Path,
    words: &[OsString],
    home: &Path,
    log: &Path,
) -> io::Result<Process> {
    let log = OpenOptions::new().create(true).append(true).open(log)?;
    let errors = log.try_clone()?;
    // Start through a shell that closes inherited file descriptors, such as the pipe of a test or
    // build tool, which a long-running server must not keep open. Regent's own descriptors are
    // close-on-exec. The shell then execs the program, so the pid stays the same.
    let child = Command::new("/bin/sh")
        .arg("-c")
        .arg("exec 3>&- 4>&- 5>&- 6>&- 7>&- 8>&- 9>&-; exec \"$0\" \"$@\"")
        .arg(binary)
        .args(words)
        .current_dir(home)
        // The server must not inherit the client's configuration.
        .env_remove("REGENT_CONFIG")
        .stdin(Stdio::null())
        .stdout(log)
        .stderr(errors)
        // Use a separate process group, so that Ctrl-C in the caller's terminal does not reach the
        // server.
        .process_group(0)
        .spawn()?;
    Process::identify(child.id())
}

/// Returns the last lines of a log file, joined into one line for an error message.
pub fn log_tail(log: &Path) -> String {
    let text = fs::read(log).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    let text = text.unwrap_or_default();
    let lines: Vec<&str> =
        text.lines().rev().filter(|line| !line.trim().is_empty()).take(QUOTED_LINES).collect();
    if lines.is_empty() {
        return format!("its log is empty ({})", log.display());
    }
    lines.into_iter().rev().collect::<Vec<_>>().join(" | ")
}
