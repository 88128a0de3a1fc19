//! Manages one driver process: starts it without privileges, serves its pipes, and kills it.
//!
//! Pending calls fail only after the process has exited. Otherwise a replacement driver could act
//! on the server while the old one still runs. A dedicated thread spawns the process, because Linux
//! ties capabilities and the parent-death signal to threads.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process_group};
use rustix::thread::{CapabilitySet, capabilities, set_capabilities, set_no_new_privs};
use serde_json::json;
use tokio::sync::oneshot;

use crate::wire::{CallResult, DriverCall, parse_answer};

/// Maximum size of one response line from the driver. A typical `observe` response has a few
/// hundred bytes.
const MAX_ANSWER_BYTES: u64 = 1 << 20;
/// Maximum length of a logged stderr line. Longer lines are split into several entries in the
/// agent's log.
const MAX_LOG_BYTES: u64 = 4_096;
/// Number of bytes of a malformed line that are quoted in the error message.
const QUOTED_BYTES: usize = 80;
/// Maximum wait for stderr to close, because a descendant outside the driver's process group may
/// keep it open.
const STDERR_WAIT: Duration = Duration::from_millis(100);

/// Builds a command that runs in its own process group, and is killed when the spawning thread
/// exits.
pub(crate) fn thread_bound_command(words: &[String]) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig=KILL", "--"]).args(words).process_group(0);
    command
}

/// Kills a child and its process group. The child must not have been reaped yet, or its pid could
/// belong to another process.
pub(crate) fn kill_group(child: &mut Child) -> Option<std::process::ExitStatus> {
    // Ignore errors: either call fails if the process has already exited.
    let _ = kill_process_group(Pid::from_child(child), Signal::KILL);
    let _ = child.kill();
    child.wait().ok()
}

/// Why and when a driver process exited.
#[derive(Clone)]
pub(crate) struct ProcessExit {
    pub why: String,
    pub at: Instant,
}

#[derive(Default)]
struct CallTable {
    last_id: u64,
    pending: BTreeMap<u64, oneshot::Sender<CallResult>>,
    exit: Option<ProcessExit>,
}

/// State shared by the threads that serve one driver process.
struct DriverProcessState {
    calls: Mutex<CallTable>,
    /// Channel for kill requests, each with its reason. Only the first reason is reported.
    kill_requests: mpsc::Sender<String>,
}

/// A driver process. Dropping it kills the process.
pub(crate) struct DriverProcess {
    shared: Arc<DriverProcessState>,
    requests: mpsc::Sender<String>,
}

impl DriverProcess {
    /// Starts the driver. If that fails, the returned value behaves like a process that has already
    /// exited.
    pub fn start(words: Vec<String>, user: Option<(u32, u32)>) -> Self {
        let (kill_requests, killed) = mpsc::channel();
        let (requests, lines) = mpsc::channel();
        let shared = Arc::new(DriverProcessState { calls: Mutex::default(), kill_requests });
        let own = shared.clone();
        let parent = spawn_thread(move || {
            own.finish(spawn(&words, user).and_then(|child| own.supervise(child, lines, &killed)));
        });
        if let Err(error) = parent {
            shared.finish(Err(error));
        }
        Self { shared, requests }
    }

    /// Sends a call. The receiver fails once the process has ended.
    pub fn send(&self, call: &DriverCall, within: Duration) -> oneshot::Receiver<CallResult> {
        let (id, answer) = self.register_call();
        match serde_json::to_value(call) {
            Ok(mut request) => {
                request["id"] = json!(id);
                request["within_ms"] = json!(within.as_millis().max(1) as u64);
                let _ = self.requests.send(format!("{request}\n"));
            }
            Err(error) => {
                self.kill(format!("did not accept the call on its standard input: {error}"))
            }
        }
        answer
    }

    fn register_call(&self) -> (u64, oneshot::Receiver<CallResult>) {
        let (tell, answer) = oneshot::channel();
        let mut calls = self.shared.calls.lock();
        calls.last_id += 1;
        let id = calls.last_id;
        if calls.exit.is_none() {
            calls.pending.insert(id, tell);
        }
        (id, answer)
    }

    /// Requests that the process be killed. `why` must complete a sentence that starts with "the
    /// driver".
    pub fn kill(&self, why: String) {
        let _ = self.shared.kill_requests.send(why);
    }

    pub fn exit_reason(&self) -> Option<ProcessExit> {
        self.shared.calls.lock().exit.clone()
    }

    /// Waits until the process is gone, and returns the reason.
    pub async fn wait_for_exit(&self) -> String {
        loop {
            if let Some(end) = self.exit_reason() {
                return end.why;
            }
            // Register a call without sending it: its receiver fails when the process exits.
            let _ = self.register_call().1.await;
        }
    }
}

impl Drop for DriverProcess {
    fn drop(&mut self) {
        self.kill("is no longer needed".into());
    }
}

fn spawn_thread(work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    thread::Builder::new().name("driver".into()).spawn(work).map(drop)
}

/// Permanently drops the calling thread's capabilities, then starts the driver.
fn spawn(words: &[String], user: Option<(u32, u32)>) -> io::Result<Child> {
    let mut command = thread_bound_command(words);
    // Otherwise the driver could send notifications to systemd in the agent's name.
    command.env_remove("NOTIFY_SOCKET");
    let mut kept = CapabilitySet::empty();
    if let Some((uid, gid)) = user {
        command.uid(uid).gid(gid);
        if uid != 0 {
            // The child loses these capabilities when it switches user. This thread then needs KILL
            // to signal it.
            kept = CapabilitySet::SETUID | CapabilitySet::SETGID | CapabilitySet::KILL;
        }
    }
    let mut sets = capabilities(None)?;
    sets.permitted &= kept;
    sets.effective &= kept;
    sets.inheritable = CapabilitySet::empty();
    set_capabilities(None, sets)?;
    // Otherwise a driver running as root would regain all capabilities on exec.
    set_no_new_privs(true)?;
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.spawn().map_err(|error| io::Error::other(format!("cannot run setpriv: {error}")))
}

/// Copies the driver's stderr to the agent's log, and returns the last non-empty line.
fn forward_stderr(stderr: impl Read) -> Option<String> {
    let (mut stderr, mut last) = (BufReader::new(stderr), None);
    while let Some(line) = read_line(&mut stderr, MAX_LOG_BYTES) {
        let line = String::from_utf8_lossy(line.trim_ascii_end()).into_owned();
        if !line.is_empty() {
            tracing::info!(line, "log output from the driver");
            last = Some(line);
        }
    }
    last
}

fn read_line(from: &mut impl BufRead, max_bytes: u64) -> Option<Vec<u8>> {
    let mut line = Vec::new();
    (from.take(max_bytes).read_until(b'\n', &mut line).ok()? > 0).then_some(line)
}

impl DriverProcessState {
    /// Serves the child's pipes until a kill is requested or its output ends, then kills the child.
    /// Returns the reason.
    fn supervise(
        self: &Arc<Self>,
        mut child: Child,
        lines: mpsc::Receiver<String>,
        killed: &mpsc::Receiver<String>,
    ) -> io::Result<String> {
        let mut stdin = child.stdin.take().expect("stdin is piped");
        let stdout = child.stdout.take().expect("stdout is piped");
        let stderr = child.stderr.take().expect("stderr is piped");
        let (own, (tell, last_line)) = (self.clone(), mpsc::channel());
        let write = move || drop(lines.iter().try_for_each(|it| stdin.write_all(it.as_bytes())));
        let why = spawn_thread(write)
            .and_then(|()| {
                spawn_thread(move || drop(own.kill_requests.send(own.read_answers(stdout))))
            })
            .and_then(|()| spawn_thread(move || drop(tell.send(forward_stderr(stderr)))))
            .map(|()| killed.recv().unwrap_or_default());
        let status = kill_group(&mut child);
        let mut why = why?;
        if let Some(code) = status.and_then(|it| it.code()) {
            why += &format!(" (exit code {code})");
        }
        if let Ok(Some(line)) = last_line.recv_timeout(STDERR_WAIT) {
            why += &format!("; its last log line: {line}");
        }
        Ok(why)
    }

    /// Delivers each response to its pending call until stdout closes or the driver violates the
    /// protocol. Returns the reason for stopping.
    fn read_answers(&self, stdout: impl Read) -> String {
        let mut stdout = BufReader::new(stdout);
        while let Some(line) = read_line(&mut stdout, MAX_ANSWER_BYTES) {
            let Some((id, answer)) = parse_answer(&line) else {
                let quoted = String::from_utf8_lossy(&line[..line.len().min(QUOTED_BYTES)]);
                return format!(
                    "printed a line that is not a valid answer: {:?}",
                    quoted.trim_end()
                );
            };
            let Some(call) = self.calls.lock().pending.remove(&id) else {
                return format!("answered with the id {id}, which matches no pending call");
            };
            let _ = call.send(answer);
        }
        "has exited".into()
    }

    fn finish(&self, why: io::Result<String>) {
        let why = why.unwrap_or_else(|error| format!("cannot start: {error}"));
        let mut calls = self.calls.lock();
        calls.exit = Some(ProcessExit { why, at: Instant::now() });
        calls.pending.clear();
    }
}
