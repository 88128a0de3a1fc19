//! Identifies and signals the lab's processes, without ever signalling an unrelated process that
//! has reused a pid.
//!
//! A process is identified by its pid, the kernel's boot id, and its start time in
//! `/proc/<pid>/stat`. Signals go through a pidfd that is opened *before* the start time is
//! compared. The process may exit between the comparison and the signal, but no other process can
//! take its place.

use std::fs;
use std::io;
use std::time::{Duration, Instant};

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Serialize};

/// Identifies one process uniquely, even across pid reuse and reboots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    pub pid: u32,
    /// Start time of the process, in clock ticks since boot (field 22 of `/proc/<pid>/stat`).
    pub start_ticks: u64,
    /// The kernel's boot id when the process started.
    pub boot_id: String,
}

/// Whether a process is running, suspended or dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProcessState {
    /// The process is running or sleeping.
    Running,
    /// The process is suspended by a signal (SIGSTOP).
    Frozen,
    /// The process and all its threads have exited. It may still be a zombie.
    Dead,
}

/// Signals that the lab sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProcessSignal {
    /// SIGTERM: shut down gracefully.
    Terminate,
    /// SIGKILL: exit immediately.
    Kill,
    /// SIGSTOP: suspend the process. Its connections stay open.
    Freeze,
    /// SIGCONT: resume a suspended process.
    Thaw,
    /// SIGQUIT: PostgreSQL's immediate shutdown, which still lets it clean up.
    Quit,
}

impl Process {
    /// Identifies the process that currently has `pid`.
    ///
    /// # Errors
    /// Fails if there is no such process, or if `/proc` cannot be read.
    pub fn identify(pid: u32) -> io::Result<Self> {
        let stat = read_stat(pid)?;
        Ok(Self { pid, start_ticks: stat.start_ticks, boot_id: boot_id()? })
    }

    /// Returns whether the process is running, suspended or dead.
    pub fn state(&self) -> ProcessState {
        let Ok(stat) = read_stat(self.pid) else { return ProcessState::Dead };
        if stat.start_ticks != self.start_ticks || boot_id().ok().as_ref() != Some(&self.boot_id) {
            return ProcessState::Dead;
        }
        match stat.state {
            // The main thread becomes a zombie as soon as it exits. Other threads that are still
            // exiting keep the process's files open, including its ports and its lock on the data
            // directory.
            'Z' if stat.threads > 1 => ProcessState::Running,
            'Z' | 'X' | 'x' => ProcessState::Dead,
            'T' | 't' => ProcessState::Frozen,
            _ => ProcessState::Running,
        }
    }

    /// Returns true if the process is running or suspended.
    pub fn is_alive(&self) -> bool {
        self.state() != ProcessState::Dead
    }

    /// Sends a signal to exactly this process. Returns `Ok(false)` if it has already exited.
    ///
    /// # Errors
    /// Fails if the operating system refuses, for example because another user owns the process.
    pub fn signal(&self, fault: ProcessSignal) -> io::Result<bool> {
        let Some(pid) = i32::try_from(self.pid).ok().and_then(Pid::from_raw) else {
            return Ok(false);
        };
        let descriptor = match pidfd_open(pid, PidfdFlags::empty()) {
            Ok(descriptor) => descriptor,
            Err(rustix::io::Errno::SRCH) => return Ok(false),
            Err(error) => return Err(error.into()),
        };
        if !self.is_alive() {
            return Ok(false);
        }
        let signal = match fault {
            ProcessSignal::Terminate => Signal::TERM,
            ProcessSignal::Kill => Signal::KILL,
            ProcessSignal::Freeze => Signal::STOP,
            ProcessSignal::Thaw => Signal::CONT,
            ProcessSignal::Quit => Signal::QUIT,
        };
        match pidfd_send_signal(&descriptor, signal) {
            Ok(()) => Ok(true),
            Err(rustix::io::Errno::SRCH) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Sends SIGTERM, then SIGKILL if the process has not exited after `grace`, and waits for it to
    /// exit. A suspended process is resumed so that it can handle SIGTERM.
    ///
    /// # Errors
    /// Fails if a signal is refused, or if the process survives SIGKILL for five seconds because it
    /// is stuck in the kernel.
    pub async fn terminate(&self, grace: Duration) -> io::Result<()> {
        // Send SIGTERM before SIGCONT. Otherwise a suspended process could do more work before it
        // sees SIGTERM.
        self.signal(ProcessSignal::Terminate)?;
        self.signal(ProcessSignal::Thaw)?;
        if self.wait_for_exit(grace).await {
            return Ok(());
        }
        self.signal(ProcessSignal::Kill)?;
        if self.wait_for_exit(Duration::from_secs(5)).await {
            return Ok(());
        }
        let text = format!("process {} survived SIGKILL: it is stuck in the kernel", self.pid);
        Err(io::Error::new(io::ErrorKind::TimedOut, text))
    }

    /// Waits at most `within` for the process to exit, and returns true if it did.
    pub async fn wait_for_exit(&self, within: Duration) -> bool {
        let deadline = Instant::now() + within;
        while self.is_alive() {
            if Instant::now() >= deadline {
                return false;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        true
    }

    /// Returns the process's memory and CPU usage, or `None` if it has exited.
    pub fn usage(&self) -> Option<ResourceUsage> {
        if !self.is_alive() {
            return None;
        }
        let stat = read_stat(self.pid).ok()?;
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid)).ok()?;
        let rss_kib = status
            .lines()
            .find_map(|line| line.strip_prefix("VmRSS:"))
            .and_then(|rest| rest.split_whitespace().next()?.parse().ok())?;
        Some(ResourceUsage { rss_kib, cpu_ms: stat.cpu_ticks * 1_000 / TICKS_PER_SECOND })
    }
}

/// Memory and CPU usage of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct ResourceUsage {
    /// Resident memory in KiB.
    pub rss_kib: u64,
    /// User plus system CPU time since the process started, in milliseconds.
    pub cpu_ms: u64,
}

/// The kernel's `USER_HZ`. It is part of the user-space ABI, and is 100 on every Linux platform
/// that Regent supports.
const TICKS_PER_SECOND: u64 = 100;

struct ProcStatFields {
    state: char,
    cpu_ticks: u64,
    threads: u64,
    start_ticks: u64,
}

fn read_stat(pid: u32) -> io::Result<ProcStatFields> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    parse_stat(&text).ok_or_else(|| {
        io::Error::new(io::ErrorKind::InvalidData, "unexpected format of /proc/<pid>/stat")
    })
}

/// Parses `/proc/<pid>/stat`. The process name (field 2) may contain spaces and parentheses, so
/// parsing starts after the *last* closing parenthesis.
fn parse_stat(text: &str) -> Option<ProcStatFields> {
    let (_, rest) = text.rsplit_once(") ")?;
    let fields: Vec<&str> = rest.split_ascii_whitespace().collect();
    // `fields[0]` is field 3 of proc(5): utime and stime are 14 and 15, num_threads is 20,
    // starttime is 22.
    let number = |field: usize| fields.get(field - 3)?.parse::<u64>().ok();
    Some(ProcStatFields {
        state: fields.first()?.chars().next()?,
        cpu_ticks: number(14)? + number(15)?,
        threads: number(20)?,
        start_ticks: number(22)?,
    })
}

fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Command, Stdio};

    fn sleeper() -> std::process::Child {
        Command::new("sleep").arg("60").stdin(Stdio::null()).spawn().expect("sleep exists")
    }

    #[test]
    fn a_process_name_with_brackets_and_spaces_does_not_shift_the_fields() {
        let text = "7 (a) b (c) S 1 7 7 0 -1 4 0 0 0 0 11 22 0 0 20 0 1 0 333 0 0";
        let stat = parse_stat(text).expect("the form of proc(5)");
        assert_eq!((stat.state, stat.cpu_ticks, stat.start_ticks), ('S', 33, 333));
        assert!(parse_stat("").is_none());
    }

    #[tokio::test]
    async fn a_frozen_process_is_ended_too() {
        let mut child = sleeper();
        let process = Process::identify(child.id()).expect("it runs");
        assert_eq!(process.signal(ProcessSignal::Freeze).ok(), Some(true));
        let deadline = Instant::now() + Duration::from_secs(5);
        while process.state() != ProcessState::Frozen && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert_eq!(process.state(), ProcessState::Frozen);
        // The zombie is not collected yet, and must still count as gone.
        process.terminate(Duration::from_secs(5)).await.expect("it ends");
        assert_eq!(process.state(), ProcessState::Dead);
        child.wait().expect("collected");
    }

    #[test]
    fn a_process_whose_first_thread_has_ended_is_alive_while_another_one_runs() {
        // The number of exit(2), which ends one thread, where Linux runs on these.
        let number = if cfg!(target_arch = "x86_64") { 60 } else { 93 };
        let program = format!(
            "import ctypes, threading, time\n\
             threading.Thread(target=lambda: time.sleep(60)).start()\n\
             ctypes.CDLL(None).syscall({number}, 0)"
        );
        let mut child = Command::new("python3")
            .args(["-c", &program])
            .stdin(Stdio::null())
            .spawn()
            .expect("python3 exists");
        let process = Process::identify(child.id()).expect("it runs");
        let deadline = Instant::now() + Duration::from_secs(10);
        while read_stat(child.id()).is_ok_and(|stat| stat.state != 'Z') {
            assert!(Instant::now() < deadline, "its first thread does not end");
            std::thread::sleep(Duration::from_millis(5));
        }
        assert_eq!(process.state(), ProcessState::Running, "its files are open still");
        child.kill().expect("ours");
        child.wait().expect("collected");
        assert_eq!(process.state(), ProcessState::Dead);
    }

    #[test]
    fn a_process_that_took_over_the_pid_is_never_signalled() {
        let mut child = sleeper();
        let real = Process::identify(child.id()).expect("it runs");
        let former = Process { start_ticks: real.start_ticks - 1, ..real.clone() };
        let other_boot = Process { boot_id: "another".into(), ..real.clone() };
        for stranger in [former, other_boot] {
            assert_eq!(stranger.state(), ProcessState::Dead);
            assert_eq!(stranger.signal(ProcessSignal::Kill).ok(), Some(false));
        }
        assert_eq!(real.state(), ProcessState::Running, "the innocent one lives");
        child.kill().expect("ours");
        child.wait().expect("collected");
    }
}
