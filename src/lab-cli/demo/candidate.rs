//! A client of the election demo: a child process that runs `regent election campaign --hold` and
//! prints its events as JSON.

use std::process::Stdio;
use std::time::{Duration, Instant};

use regent_core::id::{Epoch, Revision};
use regent_lab::Lab;
use regent_lab::process::{Process, ProcessSignal};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use crate::error::{CliError, CliResult, ErrorContext as _};
use crate::lab::LabIdentity;

/// A child process that campaigns in an election, with a reader for its output.
pub struct CandidateProcess {
    name: &'static str,
    process: Process,
    lines: Lines<BufReader<ChildStdout>>,
    /// Kills the process when dropped, so that the demo leaves no process behind.
    _child: Child,
}

/// An event that the client process printed.
pub struct CandidateEvent {
    /// Time at which the demo read the event.
    pub at: Instant,
    /// Epoch given in the event, or a zero epoch if the event has none.
    pub epoch: Epoch,
}

impl CandidateProcess {
    /// Starts a client process that campaigns in `election`.
    pub fn start(lab: &Lab, name: &'static str, election: &str, ttl: Duration) -> CliResult<Self> {
        let identity = LabIdentity::Client.cert_and_key(lab);
        let what = || format!("cannot start the {name} client");
        let mut child = Command::new(&lab.binary)
            .env_remove("REGENT_CONFIG")
            .args(["--endpoints", &lab.endpoints().join(","), "-o", "json"])
            .arg("--cert")
            .arg(identity.cert)
            .arg("--key")
            .arg(identity.key)
            .arg("--ca")
            .arg(lab.certificates().ca)
            .args(["--trust-domain", &lab.trust_domain])
            .args(["election", "campaign", election, "--hold", "--value", name, "--label", name])
            .args(["--ttl", &format!("{}ms", ttl.as_millis())])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .or_internal(what)?;
        let pid = child.id().ok_or_else(|| CliError::internal(what()))?;
        let process = Process::identify(pid).or_internal(what)?;
        let stdout = child.stdout.take().expect("it was asked for");
        Ok(Self { name, process, lines: BufReader::new(stdout).lines(), _child: child })
    }

    pub fn pid(&self) -> u32 {
        self.process.pid
    }

    /// Waits until the client prints `event`. Fails if the client exits first or the timeout
    /// passes.
    pub async fn wait_for_event(
        &mut self,
        event: &str,
        within: Duration,
    ) -> CliResult<CandidateEvent> {
        let wait = async {
            loop {
                let Some(line) = self.read_line().await? else {
                    return Err(CliError::internal(format!(
                        "the {} client exited before it reported {event:?}",
                        self.name
                    )));
                };
                let at = Instant::now();
                let parsed: Value = serde_json::from_str(&line).or_internal(|| {
                    format!("the {} client printed an unexpected line: {line:?}", self.name)
                })?;
                if parsed["event"] == event {
                    return Ok(CandidateEvent { at, epoch: parse_epoch(&parsed) });
                }
            }
        };
        match tokio::time::timeout(within, wait).await {
            Ok(parsed) => parsed,
            Err(_) => {
                Err(CliError::internal(format!("the client did not report {event:?} in time")))
            }
        }
    }

    /// True if the client prints nothing for `time` and is still running afterwards. A client that
    /// lost its lease would print an event.
    pub async fn stays_quiet_for(&mut self, time: Duration) -> bool {
        tokio::time::timeout(time, self.read_line()).await.is_err() && self.process.is_alive()
    }

    /// Sends SIGKILL to the client.
    pub fn kill(&self) -> CliResult {
        self.signal(ProcessSignal::Kill)
    }

    /// Sends SIGTERM to the client.
    pub fn terminate(&self) -> CliResult {
        self.signal(ProcessSignal::Terminate)
    }

    fn signal(&self, fault: ProcessSignal) -> CliResult {
        match self.process.signal(fault) {
            Ok(true) => Ok(()),
            Ok(false) => {
                Err(CliError::internal(format!("the {} client has already exited", self.name)))
            }
            Err(error) => Err(CliError::internal("cannot signal a client").caused_by(error)),
        }
    }

    async fn read_line(&mut self) -> CliResult<Option<String>> {
        let name = self.name;
        self.lines
            .next_line()
            .await
            .or_internal(|| format!("cannot read the output of the {name} client"))
    }
}

fn parse_epoch(parsed: &Value) -> Epoch {
    let part = |name: &str| parsed["epoch"][name].as_u64().unwrap_or(0);
    Epoch { incarnation: part("incarnation"), revision: Revision(part("revision")) }
}
