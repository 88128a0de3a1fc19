//! The agent's handle of its driver: typed calls, their deadlines, and restarts.
//!
//! Two changing calls must never overlap. So a task holds the turn until the driver has answered or is gone,
//! whether or not the caller still waits. A call that is dropped before its turn is never sent.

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
    DriverCall, DriverObservation, Greeting, Hello, PingResponse, PingResult, ReplicationPosition,
    ServerStartCommand, SyncResponse,
};

/// A driver that overruns `within` by this much is killed. No call takes longer than the sum of the two.
pub const TIMEOUT_GRACE: Duration = Duration::from_secs(1);
/// The time for a start and `hello`. An interpreter starts slowly on a loaded host.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// The first restart is immediate. The pause before further ones doubles between these bounds.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// A process that has lived so long resets the backoff.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(30);

/// Why a call has no result.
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
    /// Whether the driver itself has answered. Other errors say nothing about the server.
    pub fn is_driver_reply(&self) -> bool {
        matches!(self, Self::Answered(_))
    }

    fn timed_out() -> Self {
        Self::Broken(TIMEOUT_MESSAGE.into())
    }
}

const TIMEOUT_MESSAGE: &str = "did not answer in time";

/// A supervised driver. Its process starts with the first call, and ends with the last clone.
///
/// The `within` of each call includes the wait for a start and for earlier changing calls.
#[derive(Clone)]
pub struct Driver(Arc<DriverState>);

struct DriverState {
    command: Vec<String>,
    hello: Hello,
    user: Option<(u32, u32)>,
    mutation_lock: Arc<tokio::sync::Mutex<()>>,
    current: Mutex<Option<DriverRun>>,
}

/// The newest process.
#[derive(Clone)]
struct DriverRun {
    process: Arc<DriverProcess>,
    greeting: watch::Receiver<Option<Result<Greeting, CallError>>>,
    began_at: std::time::Instant,
    /// The pause after this process, if it ends early.
    backoff: Duration,
}

impl fmt::Debug for Driver {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.debug_tuple("Driver").field(&self.0.command.first()).finish()
    }
}

impl Driver {
    /// `user` is the user id and the group id under which the driver runs.
    pub fn new(command: Vec<String>, hello: Hello, user: Option<(u32, u32)>) -> Self {
        Self(Arc::new(DriverState {
            command,
            hello,
            user,
            mutation_lock: Arc::default(),
            current: Mutex::default(),
        }))
    }

    /// The present process's answer to `hello`.
    pub async fn greeting(&self, within: Duration) -> Result<Greeting, CallError> {
        timeout(within, self.ensure_started().wait_for_greeting())
            .await
            .map_err(|_| CallError::NotSent)?
    }

    /// Creates the data directory if it is missing, and returns the server's command, which is not empty.
    pub async fn prepare(&self, within: Duration) -> Result<ServerStartCommand, CallError> {
        let start: ServerStartCommand = self.call(DriverCall::Prepare {}, within).await?;
        if start.command.is_empty() {
            return Err(CallError::Broken("returned an empty command".into()));
        }
        Ok(start)
    }

    /// Changes nothing. A server that does not respond gives an answered error.
    pub async fn observe(&self, within: Duration) -> Result<DriverObservation, CallError> {
        self.call(DriverCall::Observe {}, within).await
    }

    /// Asks whether the server at `host:port` answers.
    pub async fn ping(&self, address: &str, within: Duration) -> Result<PingResult, CallError> {
        let call = DriverCall::Ping { address: address.into() };
        self.call(call, within).await.map(|it: PingResponse| it.pong)
    }

    /// Stops replication, and returns once the position can no longer move.
    pub async fn detach(&self, within: Duration) -> Result<DriverObservation, CallError> {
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

    /// [`Self::follow`] with `discard`, for data that holds no lost write. The driver may delete its copy
    /// later.
    pub async fn follow_redundant(
        &self,
        upstream: &str,
        within: Duration,
    ) -> Result<(), CallError> {
        let call = DriverCall::Follow { upstream: upstream.into(), discard: true, redundant: true };
        self.exchange(call, within).await.map(drop)
    }

    /// Makes the server writable, and returns its new history with the fork as `end`.
    ///
    /// The driver refuses unless the server has the history of `at_least`, and at least its end.
    pub async fn promote(
        &self,
        at_least: Option<&ReplicationPosition>,
        within: Duration,
    ) -> Result<ReplicationPosition, CallError> {
        self.call(DriverCall::Promote { at_least: at_least.cloned() }, within).await
    }

    /// Admits clients, or refuses them and ends their sessions.
    pub async fn admit(&self, open: bool, within: Duration) -> Result<(), CallError> {
        self.exchange(DriverCall::Admit { open }, within).await.map(drop)
    }

    /// Sends a mark down the stream, waits for `standbys` to have it, and returns how many have it in time.
    pub async fn sync(&self, standbys: u32, within: Duration) -> Result<u32, CallError> {
        self.call(DriverCall::Sync { standbys }, within).await.map(|it: SyncResponse| it.standbys)
    }

    /// Kills the process and waits for its end. The next call starts a new one without a backoff.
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
                // Bad settings must not look like a server that does not respond.
                Err(CallError::Answered(why)) => {
                    Err(CallError::Broken(format!("refuses to start: {why}")))
                }
                Err(error) => Err(error),
            }
        };
        let (turn, process) =
            timeout_at(deadline, ready).await.map_err(|_| CallError::NotSent)??;
        // After a slow start of the driver, the rest of the time would make a healthy server look silent.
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

    /// Returns the newest process, after a restart if one is due.
    fn ensure_started(&self) -> DriverRun {
        let mut newest = self.0.current.lock();
        let mut backoff = Duration::ZERO;
        if let Some(run) = &*newest {
            let Some(end) = run.process.exit() else { return run.clone() };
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
    async fn wait_for_greeting(&mut self) -> Result<Greeting, CallError> {
        let greeting = self.greeting.wait_for(Option::is_some).await;
        greeting.ok().and_then(|it| it.clone()).ok_or(CallError::NotSent)?
    }
}

async fn greet(process: &DriverProcess, hello: Hello) -> Result<Greeting, CallError> {
    let versions = hello.versions.clone();
    let value =
        call_or_kill(process, &DriverCall::Hello(hello), Instant::now() + HELLO_TIMEOUT).await?;
    let greeting: Greeting = decode(process, value)?;
    if !versions.contains(&greeting.version) {
        let why = format!(
            "uses protocol version {}, but the agent supports only {versions:?}",
            greeting.version
        );
        return Err(CallError::Broken(why));
    }
    Ok(greeting)
}

/// Returns when the process has answered or is gone.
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
