//! The agent's handle to its driver process. It provides typed calls, enforces their deadlines, and
//! restarts the driver.
//!
//! Calls that modify the server must never overlap. A background task therefore holds a lock until
//! the driver has answered or exited, even if the caller stops waiting. A call that is cancelled
//! before it gets the lock is never sent.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout, timeout_at};

use crate::process::DriverProcess;
use crate::wire::{
    DriverCall, DriverHelloRequest, DriverHelloResponse, DriverObservation, PingResponse,
    PingResult, ReplicationPosition, ServerStartCommand, SyncResponse,
};

/// Grace period after a call's timeout (`within`), after which the driver is killed. No call takes
/// longer than its timeout plus this period.
pub const TIMEOUT_GRACE: Duration = Duration::from_secs(1);
/// Time allowed for the driver to start and answer `hello`. It is generous because an interpreter
/// starts slowly on a loaded host.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// Lower bound of the restart backoff. The first restart is immediate, and the delay then doubles
/// up to `MAX_BACKOFF`.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// A driver process that runs for this long resets the restart backoff.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(30);

/// The reason why a call to the driver failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The driver has answered with an error.
    #[error("{0}")]
    Answered(String),
    /// The driver is missing, has crashed, hangs or breaks the protocol. The call may have taken effect.
    #[error("the driver {0}")]
    Broken(String),
    /// The time ran out before the call was sent.
    #[error("the driver is still starting, or is busy with an earlier call")]
    NotSent,
}

impl CallError {
    /// Returns true if the driver itself replied with this error. Other errors give no information
    /// about the server.
    pub fn is_driver_reply(&self) -> bool {
        matches!(self, Self::Answered(_))
    }

    fn timed_out() -> Self {
        Self::Broken(TIMEOUT_MESSAGE.into())
    }
}

const TIMEOUT_MESSAGE: &str = "did not answer in time";

/// Handle to a supervised driver. The process starts on the first call, and is killed when the last
/// clone of the handle is dropped.
///
/// Each call's timeout (`within`) includes the time spent waiting for the driver to start and for
/// earlier modifying calls.
#[derive(Clone)]
pub struct Driver(Arc<DriverState>);

struct DriverState {
    command: Vec<String>,
    hello: DriverHelloRequest,
    user: Option<(u32, u32)>,
    mutation_lock: Arc<tokio::sync::Mutex<()>>,
    current: Mutex<Option<DriverRun>>,
}

/// The most recently started driver process, with its `hello` result and restart backoff.
#[derive(Clone)]
struct DriverRun {
    process: Arc<DriverProcess>,
    greeting: watch::Receiver<Option<Result<DriverHelloResponse, CallError>>>,
    began_at: std::time::Instant,
    /// Delay before the next restart if this process exits soon after starting.
    backoff: Duration,
}

impl fmt::Debug for Driver {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.debug_tuple("Driver").field(&self.0.command.first()).finish()
    }
}

impl Driver {
    /// Creates the handle without starting the driver. `user` is the user id and group id under
    /// which the driver runs.
    pub fn new(command: Vec<String>, hello: DriverHelloRequest, user: Option<(u32, u32)>) -> Self {
        Self(Arc::new(DriverState {
            command,
            hello,
            user,
            mutation_lock: Arc::default(),
            current: Mutex::default(),
        }))
    }

    /// Returns the current driver process's response to `hello`.
    pub async fn hello_response(&self, within: Duration) -> Result<DriverHelloResponse, CallError> {
        timeout(within, self.ensure_started().wait_for_greeting())
            .await
            .map_err(|_| CallError::NotSent)?
    }

    /// Creates the data directory if it is missing, and returns the server's command, which is not empty.
    pub async fn prepare_server_start(
        &self,
        within: Duration,
    ) -> Result<ServerStartCommand, CallError> {
        let start: ServerStartCommand = self.call(DriverCall::Prepare {}, within).await?;
        if start.command.is_empty() {
            return Err(CallError::Broken("returned an empty command".into()));
        }
        Ok(start)
    }

    /// Returns the server's current state without modifying it. If the server does not respond, the
    /// driver replies with an error.
    pub async fn observe(&self, within: Duration) -> Result<DriverObservation, CallError> {
        self.call(DriverCall::Observe {}, within).await
    }

    /// Asks whether the server at `host:port` answers.
    pub async fn ping(&self, address: &str, within: Duration) -> Result<PingResult, CallError> {
        let call = DriverCall::Ping { address: address.into() };
        self.call(call, within).await.map(|it: PingResponse| it.pong)
    }

    /// Stops replication, and returns once the position can no longer move.
    pub async fn detach_from_upstream(
        &self,
        within: Duration,
    ) -> Result<DriverObservation, CallError> {
        self.call(DriverCall::Detach {}, within).await
    }

    /// Begins to replicate from `host:port`. With `discard`, the driver first keeps a copy of the data.
    pub async fn follow(
        &self,
        upstream: &str,
        discard: bool,
        within: Duration,
    ) -> Result<(), CallError> {
        let call = DriverCall::Follow { upstream: upstream.into(), discard, redundant: false };
        self.exchange(call, within).await.map(drop)
    }

    /// Like [`Self::follow`] with `discard`, but for data that contains no lost writes, so the
    /// driver may later delete the copy that it saves.
    pub async fn follow_discarding_redundant(
        &self,
        upstream: &str,
        within: Duration,
    ) -> Result<(), CallError> {
        let call = DriverCall::Follow { upstream: upstream.into(), discard: true, redundant: true };
        self.exchange(call, within).await.map(drop)
    }

    /// Makes the server writable. Returns its new replication history, with the fork position in
    /// `end`.
    ///
    /// The driver refuses unless the server is on the history of `at_least` and has reached that
    /// position.
    pub async fn promote(
        &self,
        at_least: Option<&ReplicationPosition>,
        within: Duration,
    ) -> Result<ReplicationPosition, CallError> {
        self.call(DriverCall::Promote { at_least: at_least.cloned() }, within).await
    }

    /// Allows client connections if `open` is true. Otherwise rejects new connections and
    /// terminates existing sessions.
    pub async fn set_client_access(&self, open: bool, within: Duration) -> Result<(), CallError> {
        self.exchange(DriverCall::Admit { open }, within).await.map(drop)
    }

    /// Writes a marker to the replication stream and waits until `standbys` standbys have it.
    /// Returns the number that received it in time.
    pub async fn wait_for_standby_acks(
        &self,
        standbys: u32,
        within: Duration,
    ) -> Result<u32, CallError> {
        self.call(DriverCall::Sync { standbys }, within).await.map(|it: SyncResponse| it.standbys)
    }

    /// Kills the driver process and waits for it to exit. The next call starts a new process
    /// without a backoff.
    pub async fn stop(&self) {
        let Some(run) = self.0.current.lock().clone() else { return };
        run.process.kill("was stopped".into());
        run.process.wait_for_exit().await;
        self.0.current.lock().take_if(|it| Arc::ptr_eq(&it.process, &run.process));
    }

    pub(crate) async fn call<T: DeserializeOwned>(
        &self,
        call: DriverCall,
        within: Duration,
    ) -> Result<T, CallError> {
        let (process, value) = self.exchange(call, within).await?;
        decode(&process, value)
    }

    async fn exchange(
        &self,
        call: DriverCall,
        within: Duration,
    ) -> Result<(Arc<DriverProcess>, Value), CallError> {
        let deadline = Instant::now() + within;
        let ready = async {
            let turn = if call.is_mutating() {
                Some(self.0.mutation_lock.clone().lock_owned().await)
            } else {
                None
            };
            let mut run = self.ensure_started();
            match run.wait_for_greeting().await {
                Ok(_) => Ok((turn, run.process)),
                // Report a failed `hello` as a broken driver, so that bad settings are not mistaken
                // for an unresponsive server.
                Err(CallError::Answered(why)) => {
                    Err(CallError::Broken(format!("refuses to start: {why}")))
                }
                Err(error) => Err(error),
            }
        };
        let (turn, process) =
            timeout_at(deadline, ready).await.map_err(|_| CallError::NotSent)??;
        // If a slow driver start used up over half the timeout, the remainder could make a healthy
        // server seem unresponsive.
        if !call.is_mutating() && deadline - Instant::now() < within / 2 {
            return Err(CallError::NotSent);
        }
        let (result_tx, result_rx) = oneshot::channel();
        regent_tasks::spawn(async move {
            let answer = call_or_kill(&process, &call, deadline).await;
            drop(turn);
            let _ = result_tx.send(answer.map(|value| (process, value)));
        });
        let answer = timeout_at(deadline + TIMEOUT_GRACE, result_rx).await;
        answer.ok().and_then(Result::ok).ok_or_else(CallError::timed_out)?
    }

    /// Returns the current driver process. Starts a new one if none is running and the backoff has
    /// elapsed.
    fn ensure_started(&self) -> DriverRun {
        let mut newest = self.0.current.lock();
        let mut backoff = Duration::ZERO;
        if let Some(run) = &*newest {
            let Some(end) = run.process.exit_reason() else { return run.clone() };
            let pause = if end.at - run.began_at < BACKOFF_RESET_AFTER {
                run.backoff
            } else {
                Duration::ZERO
            };
            if end.at.elapsed() < pause {
                return run.clone();
            }
            tracing::warn!(why = end.why, "the driver has exited; restarting it");
            backoff = (pause * 2).clamp(MIN_BACKOFF, MAX_BACKOFF);
        }
        let began_at = std::time::Instant::now();
        let process = Arc::new(DriverProcess::start(self.0.command.clone(), self.0.user));
        let (result_tx, greeting) = watch::channel(None);
        let (own, hello) = (process.clone(), self.0.hello.clone());
        regent_tasks::spawn(async move {
            let greeting = greet(&own, hello).await;
            if let Err(error) = &greeting {
                own.kill(format!("failed in hello: {error}"));
            }
            result_tx.send_replace(Some(greeting));
        });
        newest.insert(DriverRun { process, greeting, began_at, backoff }).clone()
    }
}

impl DriverRun {
    async fn wait_for_greeting(&mut self) -> Result<DriverHelloResponse, CallError> {
        let greeting = self.greeting.wait_for(Option::is_some).await;
        greeting.ok().and_then(|it| it.clone()).ok_or(CallError::NotSent)?
    }
}

async fn greet(
    process: &DriverProcess,
    hello: DriverHelloRequest,
) -> Result<DriverHelloResponse, CallError> {
    let versions = hello.versions.clone();
    let value =
        call_or_kill(process, &DriverCall::Hello(hello), Instant::now() + HELLO_TIMEOUT).await?;
    let greeting: DriverHelloResponse = decode(process, value)?;
    if !versions.contains(&greeting.version) {
        let why = format!(
            "uses protocol version {}, but the agent supports only {versions:?}",
            greeting.version
        );
        return Err(CallError::Broken(why));
    }
    Ok(greeting)
}

/// Sends a call and waits for the response. If the driver misses the deadline and its grace period,
/// kills the driver and waits for it to exit.
async fn call_or_kill(
    process: &DriverProcess,
    call: &DriverCall,
    deadline: Instant,
) -> Result<Value, CallError> {
    let answer = process.send(call, deadline - Instant::now());
    if let Ok(Ok(answer)) = timeout_at(deadline + TIMEOUT_GRACE, answer).await {
        return answer.map_err(CallError::Answered);
    }
    process.kill(TIMEOUT_MESSAGE.into());
    Err(CallError::Broken(process.wait_for_exit().await))
}

fn decode<T: DeserializeOwned>(process: &DriverProcess, value: Value) -> Result<T, CallError> {
    serde_json::from_value(value).map_err(|error| {
        let why = format!("gave a malformed answer: {error}");
        process.kill(why.clone());
        CallError::Broken(why)
    })
}
