//! The files in the fencer's state directory.
//!
//! A lock file ensures that only one fencer uses the directory, and other files are replaced
//! atomically. The directory also records the identity of the fencer's init process (process 1 of
//! its PID namespace). A later fencer or agent can use that record to prove that this process, and
//! therefore its database server, has exited.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

use regent_core::id::Nonce;
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};

use crate::wire::ProcessContainment;

/// Name of the Unix socket through which the agent controls the fencer.
pub(crate) const SOCKET_FILE: &str = "socket";
/// Name of the fencer's log file.
pub(crate) const LOG_FILE: &str = "fencer.log";
const INIT_FILE: &str = "init.json";
const LOCK_FILE: &str = "lock";

/// Identifies the fencer's init process (process 1 of its PID namespace) as seen from the host, so
/// that its exit can be verified later.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InitRecord {
    /// The pid in the host's PID namespace.
    pub(crate) pid: i32,
    /// The process's start time, in clock ticks since boot. Together with the pid and the boot id,
    /// it identifies the process even if the pid is reused.
    pub(crate) start_ticks: u64,
    /// The kernel's id of the boot in which the process started.
    pub(crate) boot_id: String,
    /// The random id of this run of the fencer.
    pub(crate) fencer: Nonce,
    /// Whether the exit of this process guarantees that the database server has exited too.
    pub(crate) protection: ProcessContainment,
}

/// Creates the state directory if it is missing, accessible only to its owner.
pub(crate) fn create_state_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// Atomically replaces the file `name` in `dir` with `bytes`, and syncs it to disk. There must be
/// only one writer at a time. Readers see either the old or the new content.
///
/// # Errors
/// Returns the I/O error. The file then has either its old or its new content.
pub fn replace_file(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    regent_files::AtomicWrite::PRIVATE.replace(&dir.join(name), bytes)
}

/// Takes the exclusive lock on the state directory `dir`, and holds it until the returned file is
/// closed. Returns `None` if another process holds the lock.
pub(crate) fn try_lock_dir(dir: &Path) -> io::Result<Option<File>> {
    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(dir.join(LOCK_FILE))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(Some(file)),
        Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

pub(crate) fn write_init_record(dir: &Path, record: &InitRecord) -> io::Result<()> {
    replace_file(dir, INIT_FILE, &crate::wire::encode_line(record))
}

pub(crate) fn remove_init_record(dir: &Path) -> io::Result<()> {
    std::fs::remove_file(dir.join(INIT_FILE))
}

/// Reads the record of the last init process that used the state directory `dir`. Returns `None` if
/// there is no record.
pub(crate) fn read_init_record(dir: &Path) -> io::Result<Option<InitRecord>> {
    match std::fs::read(dir.join(INIT_FILE)) {
        Ok(bytes) => serde_json::from_slice(&bytes).map(Some).map_err(io::Error::from),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

impl InitRecord {
    /// Returns true if the recorded init process still exists.
    ///
    /// An init process exists until the last process in its PID namespace has exited, which can be
    /// long after its own files and locks were closed. So this check proves that the server has
    /// stopped, whereas a free lock does not.
    pub(crate) fn is_process_alive(&self) -> io::Result<bool> {
        if crate::clock::boot_id()? != self.boot_id {
            return Ok(false);
        }
        match read_proc_stat(&self.pid.to_string()) {
            // A zombie counts as exited, because the kernel makes init a zombie only after its
            // namespace is empty.
            Ok(stat) => Ok(stat.start_ticks == self.start_ticks && stat.state != 'Z'),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            // The process exited between opening and reading its `stat` file.
            Err(error) if error.raw_os_error() == Some(rustix::io::Errno::SRCH.raw_os_error()) => {
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }
}

/// The fields that the fencer needs from `/proc/<pid>/stat`. The pids are those of the host's PID
/// namespace.
pub(crate) struct ProcStat {
    pub(crate) pid: i32,
    pub(crate) state: char,
    pub(crate) parent_pid: i32,
    pub(crate) start_ticks: u64,
}

/// Reads `/proc/<which>/stat`, where `which` is a pid or `self`.
pub(crate) fn read_proc_stat(which: &str) -> io::Result<ProcStat> {
    let text = std::fs::read_to_string(format!("/proc/{which}/stat"))?;
    parse_stat(&text).ok_or_else(|| io::Error::from(io::ErrorKind::InvalidData))
}

/// Parses the contents of `/proc/<pid>/stat`. The command name is in parentheses and may itself
/// contain parentheses and spaces, so fields are counted from the last closing parenthesis.
fn parse_stat(text: &str) -> Option<ProcStat> {
    let (front, back) = text.rsplit_once(") ")?;
    let mut fields = back.split(' ');
    Some(ProcStat {
        pid: front.split(' ').next()?.parse().ok()?,
        state: fields.next()?.chars().next()?,
        parent_pid: fields.next()?.parse().ok()?,
        // The start time is field 22. Two fields precede the closing parenthesis and two were read
        // above, so skip 17 more.
        start_ticks: fields.nth(17)?.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_process_with_brackets_in_its_name_is_read_right() {
        let text = "77 (a) b) (c) S 5 77 77 0 -1 4194304 1 0 0 0 0 0 0 0 20 0 1 0 4242 1 2 3";
        let stat = parse_stat(text).unwrap();
        assert_eq!((stat.pid, stat.state, stat.parent_pid), (77, 'S', 5));
        assert_eq!(stat.start_ticks, 4242);
    }

    #[test]
    fn this_process_exists_and_another_start_of_its_pid_does_not() {
        let me = read_proc_stat("self").unwrap();
        assert_eq!(u32::try_from(me.pid).unwrap(), std::process::id());
        let mut record = InitRecord {
            pid: me.pid,
            start_ticks: me.start_ticks,
            boot_id: crate::clock::boot_id().unwrap(),
            fencer: Nonce(1),
            protection: ProcessContainment::Namespace,
        };
        assert!(record.is_process_alive().unwrap());
        record.start_ticks += 1;
        assert!(!record.is_process_alive().unwrap());
    }
}
