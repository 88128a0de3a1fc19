//! Runs closures and programs, such as `ip` and `nft`, inside Linux network namespaces.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::sched::{CloneFlags, setns};

use super::{NetworkError, system_error};

/// Directory in which `ip netns` keeps named namespaces.
const NETNS_DIR: &str = "/run/netns";
/// Where Debian puts programs for administrators. These directories are not on every user's PATH.
const SBIN_DIRS: [&str; 2] = ["/usr/sbin", "/sbin"];

/// Runs `work` on a thread inside the named network namespace. Sockets and processes that it
/// creates stay in that namespace. If `name` is `None`, `work` runs on the calling thread.
///
/// # Errors
/// Fails if the namespace does not exist or cannot be entered.
pub fn in_namespace<T: Send>(name: Option<&str>, work: impl FnOnce() -> T + Send) -> io::Result<T> {
    let Some(name) = name else { return Ok(work()) };
    let space = File::open(Path::new(NETNS_DIR).join(name))?;
    // This runs in its own thread, because the caller's thread must never be left in the namespace.
    let done = std::thread::scope(|scope| {
        let inside = scope.spawn(move || {
            setns(&space, CloneFlags::CLONE_NEWNET)?;
            Ok(work())
        });
        inside.join()
    });
    done.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Returns the names of all named network namespaces on this host.
pub(super) fn list_namespaces() -> io::Result<Vec<String>> {
    match fs::read_dir(NETNS_DIR) {
        Ok(entries) => {
            entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
        }
        // The directory exists only after the first namespace has been created.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

/// Finds an executable on `PATH` or in the `sbin` directories.
pub(super) fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let on_path = std::env::split_paths(&path);
    let all = on_path.chain(SBIN_DIRS.iter().map(PathBuf::from));
    all.map(|dir| dir.join(name)).find(|file| file.is_file())
}

/// Runs a batch of `ip` commands, one per line, in the given namespace or else in the caller's.
pub(super) fn ip(what: &str, space: Option<&str>, lines: &str) -> Result<(), NetworkError> {
    run(what, space, "ip", &["-batch", "-"], lines).map(|_| ())
}

/// Runs one `ip` command in the caller's namespace, and returns its output.
pub(super) fn ip_output(what: &str, words: &[&str]) -> Result<String, NetworkError> {
    run(what, None, "ip", words, "")
}

/// Runs `nft` in a namespace with the commands of a script.
pub(super) fn nft(what: &str, space: &str, script: &str) -> Result<String, NetworkError> {
    run(what, Some(space), "nft", &["-n", "-f", "-"], script)
}

/// Runs a program in a namespace, and returns its standard output.
pub(super) fn run(
    what: &str,
    space: Option<&str>,
    name: &'static str,
    words: &[&str],
    input: &str,
) -> Result<String, NetworkError> {
    let path =
        find_program(name).ok_or(NetworkError::NoProgram { program: name, package: name })?;
    let call = || {
        let mut child = Command::new(path)
            .args(words)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        // Stdin is closed at the end of this statement, because the program waits for end of input.
        // A broken pipe is ignored: a failing program stops reading and reports its own error.
        let written =
            child.stdin.take().map_or(Ok(()), |mut stdin| stdin.write_all(input.as_bytes()));
        written.or_else(|error| match error.kind() {
            io::ErrorKind::BrokenPipe => Ok(()),
            _ => Err(error),
        })?;
        child.wait_with_output()
    };
    let output = in_namespace(space, call)
        .and_then(|done| done)
        .map_err(|source| system_error(what, source))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let said = String::from_utf8_lossy(&output.stderr).trim().replace('\n', " | ");
    Err(NetworkError::Refused { what: what.to_owned(), said })
}
