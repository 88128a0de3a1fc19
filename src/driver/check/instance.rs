//! Runs one driver and its server in a temporary directory, for `regent driver check`. The server
//! is killed when the instance is dropped.

use std::fs::{self, File, Permissions};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use rustix::net::{self, AddressFamily, SocketFlags, SocketType};
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, kill_process, kill_process_group, waitid,
};
use serde_json::Value;
use tempfile::TempDir;

use crate::handle::{CallError, Driver};
use crate::process::{kill_group, thread_bound_command};
use crate::wire::{
    CheckReadResponse, DriverCall, DriverHelloRequest, DriverObservation, PROTOCOL_VERSION,
    ServerState,
};

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Number of final log lines that the error message quotes when a server exits unexpectedly.
const QUOTED_LINES: usize = 5;

/// Result of a driver check. The error is a message for the driver's author.
pub(super) type CheckResult<T = ()> = Result<T, String>;

/// A driver and its server on the loopback interface. This type starts and stops the server, as the
/// agent does in production.
pub struct TestInstance {
    pub driver: Driver,
    pub hello: DriverHelloRequest,
    /// The server's `host:port`.
    pub address: String,
    timeout: Duration,
    server: Option<Child>,
    dir: TempDir,
    _reservation: OwnedFd,
}

/// Reserves a free port by binding it without listening. The kernel then assigns it to no other
/// program while the server is not listening, but a server that sets `SO_REUSEADDR` can still use
/// it.
fn reserve_port() -> io::Result<(OwnedFd, SocketAddrV4)> {
    let fd = net::socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    net::bind(&fd, &SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0))?;
    net::sockopt::set_socket_reuseaddr(&fd, true)?;
    let address = net::getsockname(&fd)?.try_into()?;
    Ok((fd, address))
}

impl TestInstance {
    /// Creates the instance without starting any process. Each driver call and each wait is limited
    /// to `timeout`.
    pub fn new(
        name: &str,
        command: &[String],
        settings: &Value,
        timeout: Duration,
    ) -> io::Result<Self> {
        let private = Permissions::from_mode(0o700);
        let dir =
            tempfile::Builder::new().prefix("regent-driver-").permissions(private).tempdir()?;
        let (reservation, address) = reserve_port()?;
        let hello = DriverHelloRequest {
            versions: vec![PROTOCOL_VERSION],
            service: "check".into(),
            instance: name.into(),
            data_dir: dir.path().join("data"),
            run_dir: dir.path().join("run"),
            listen_host: address.ip().to_string(),
            port: address.port(),
            settings: settings.clone(),
        };
        fs::DirBuilder::new().mode(0o700).create(&hello.run_dir)?;
        let driver = Driver::new(command.to_vec(), hello.clone(), None);
        let address = address.to_string();
        Ok(Self { driver, hello, address, timeout, server: None, dir, _reservation: reservation })
    }

    /// Returns a function that formats a call error with the names of the call and this instance.
    pub(super) fn error_context(&self, call: &'static str) -> impl FnOnce(CallError) -> String {
        move |error| format!("{call} on {}: {error}", self.hello.instance)
    }

    /// Starts the server, killing any running one first. Returns the first observation that shows
    /// it as a standby or primary.
    pub async fn start(&mut self) -> CheckResult<DriverObservation> {
        self.kill();
        let start = self
            .driver
            .prepare_server_start(self.timeout)
            .await
            .map_err(self.error_context("prepare"))?;
        let spawned = File::create(self.dir.path().join("log")).and_then(|log| {
            let mut command = thread_bound_command(&start.command);
            command.envs(&start.env).current_dir(self.dir.path());
            command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()
        });
        self.server = Some(spawned.map_err(|error| format!("cannot start the server: {error}"))?);
        self.wait_until("start", |it| {
            matches!(it.state, ServerState::Standby | ServerState::Primary)
        })
        .await
    }

    pub fn kill(&mut self) {
        self.server.take().as_mut().and_then(kill_group);
    }

    fn pid(&self) -> Option<Pid> {
        self.server.as_ref().map(Pid::from_child)
    }

    /// Stops the server's process group with SIGSTOP.
    pub async fn freeze(&self) {
        let is_sent = self.pid().is_some_and(|it| kill_process_group(it, Signal::STOP).is_ok());
        while is_sent && !self.is_in_state(WaitIdOptions::STOPPED | WaitIdOptions::EXITED) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub fn thaw(&self) {
        let _ = self.pid().map(|it| kill_process_group(it, Signal::CONT));
    }

    /// Returns true if the server process is in one of `states`. It is not reaped, so that its pid
    /// stays valid for killing its process group.
    fn is_in_state(&self, states: WaitIdOptions) -> bool {
        let options = states | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        self.pid().is_some_and(|it| matches!(waitid(WaitId::Pid(it), options), Ok(Some(_))))
    }

    /// Sends SIGTERM, and waits for the server's exit.
    pub async fn terminate(&mut self) -> CheckResult {
        let _ = self.pid().map(|it| kill_process(it, Signal::TERM));
        let began_at = Instant::now();
        while !self.is_in_state(WaitIdOptions::EXITED) {
            if began_at.elapsed() > self.timeout {
                return Err(format!(
                    "the server is still running {:?} after SIGTERM",
                    self.timeout
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.kill();
        Ok(())
    }

    /// Polls the server until its observation satisfies `holds`. `what` completes the error message
    /// after the words "did not".
    pub async fn wait_until(
        &self,
        what: &str,
        holds: impl Fn(&DriverObservation) -> bool,
    ) -> CheckResult<DriverObservation> {
        self.wait_within(self.timeout, what, holds).await
    }

    /// Like [`Self::wait_until`], with its own time limit. Only an observation that starts after the
    /// limit fails the wait, because a slow call may return an earlier state.
    pub(super) async fn wait_within(
        &self,
        limit: Duration,
        what: &str,
        holds: impl Fn(&DriverObservation) -> bool,
    ) -> CheckResult<DriverObservation> {
        let (name, began_at) = (&self.hello.instance, Instant::now());
        loop {
            let is_last = began_at.elapsed() > limit;
            let last = match self.driver.observe(self.timeout).await {
                Ok(seen)
                    if seen.position.is_some()
                        && (seen.is_empty || seen.state == ServerState::Loading) =>
                {
                    return Err(format!("{name} reports a position while it is empty or loading"));
                }
                Ok(seen) if holds(&seen) => return Ok(seen),
                Ok(seen) => serde_json::json!(seen).to_string(),
                Err(CallError::Answered(why)) => why,
                Err(error) => return Err(self.error_context("observe")(error)),
            };
            if self.is_in_state(WaitIdOptions::EXITED) {
                let log = fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
                let lines: Vec<_> = log.lines().collect();
                let tail = lines[lines.len().saturating_sub(QUOTED_LINES)..].join(" | ");
                return Err(format!("the server of {name} has exited: {tail}"));
            }
            if is_last {
                return Err(format!(
                    "{name} did not {what} within {limit:?}; the last observe returned: {last}"
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub async fn observe(&self) -> CheckResult<DriverObservation> {
        self.wait_until("answer", |it| it.state != ServerState::Busy).await
    }

    pub async fn set_client_access(&self, open: bool) -> CheckResult {
        self.driver
            .set_client_access(open, self.timeout)
            .await
            .map_err(self.error_context("admit"))?;
        if self.observe().await?.is_open != open {
            return Err(format!(
                "observe on {} does not report is_open = \
                {open} after admit",
                self.hello.instance
            ));
        }
        Ok(())
    }

    /// Makes this server a standby of `primary`, waits until both report the replication stream,
    /// and then allows client connections.
    pub async fn join_as_standby(&self, primary: &Self, discard: bool) -> CheckResult {
        let followed = self.driver.follow(&primary.address, discard, self.timeout).await;
        followed.map_err(self.error_context("follow"))?;
        self.wait_until("stream", |it| primary.is_upstream_of(it)).await?;
        let name = &self.hello.instance;
        let is_listed = |it: &DriverObservation| it.streams.iter().any(|it| it.instance == *name);
        primary.wait_until(&format!("list the stream of {name}"), is_listed).await?;
        self.set_client_access(true).await
    }

    /// Returns true if `standby` is streaming from this instance.
    pub(super) fn is_upstream_of(&self, standby: &DriverObservation) -> bool {
        standby.state == ServerState::Standby
            && standby.upstream.as_ref().is_some_and(|it| it.streams && it.address == self.address)
    }

    /// Writes a key as a client.
    pub async fn write(&self, key: &str) -> Result<(), CallError> {
        self.set_value(key, Some(&value_of(key))).await
    }

    /// Sets a key as a client, or deletes it if `value` is `None`.
    pub(super) async fn set_value(&self, key: &str, value: Option<&str>) -> Result<(), CallError> {
        let call = DriverCall::CheckWrite { key: key.into(), value: value.map(str::to_owned) };
        self.driver.call::<Value>(call, self.timeout).await.map(drop)
    }

    /// Whether a client reads the value that [`Self::write`] gives this key.
    pub async fn has_key(&self, key: &str) -> Result<bool, CallError> {
        Ok(self.read_value(key).await? == Some(value_of(key)))
    }

    pub(super) async fn read_value(&self, key: &str) -> Result<Option<String>, CallError> {
        let found: CheckReadResponse =
            self.driver.call(DriverCall::CheckRead { key: key.into() }, self.timeout).await?;
        Ok(found.value)
    }
}

fn value_of(key: &str) -> String {
    format!("value-of-{key}")
}

impl Drop for TestInstance {
    fn drop(&mut self) {
        self.kill();
    }
}
