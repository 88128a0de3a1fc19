//! The agent's handle to its fencer, the process that kills the server when the lease expires.
//!
//! The fencer's client blocks, so one thread sends the requests and another receives events. If the
//! fencer stops answering, the agent kills it together with its PID namespace. See the process
//! containment (E1) and agent takeover (E2) rules.

pub(crate) mod container;
pub(crate) mod fence_timing;
pub(crate) mod fencer_timeout;
pub(crate) mod hang_up;
mod launch;
pub(crate) mod stop_monitor;

use std::sync::{Arc, mpsc as channel};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use regent_core::agent::machine::{FencerFacts, ServerExitKind};
use regent_core::id::Revision;
use regent_core::role::observe::FencerSummary;
use regent_core::time::ClockReading;
use regent_fencer::options::WatchdogOptions;
use regent_fencer::receipt::{ProgramExit, TerminationProof, TerminationReason};
use regent_fencer::wire::{
    FencerEvent, FencerPhase, FencerRefusal, ServerSignal, SignalTarget, StopMode,
};
use regent_fencer::{
    FencerClient, FencerClientError, FencerDeadline, FencerStatus, StartCommand, StopRecord,
};
use tokio::sync::{mpsc, oneshot};

pub(crate) use self::launch::{FencerHandleOptions, fencer_options};
use self::launch::{find_or_launch, is_outdated_fencer, warn_of_differences, watchdog_of};
use crate::guard::container::{FencerMode, PidNamespace};
use crate::guard::fence_timing::{FenceTimingSource, FenceTimings};
use crate::guard::fencer_timeout::FencerRequestTracker;
use crate::guard::stop_monitor::StopMonitor;

/// How long to wait for the fencer and the server to exit before reporting that their exit was not
/// observed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the event thread checks whether the agent is still listening.
const EVENT_WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The reason why a request to the fencer failed.
#[derive(Debug, thiserror::Error)]
pub enum FencerRequestError {
    /// The fencer refused the request, or is not running.
    #[error(transparent)]
    Client(#[from] FencerClientError),
    /// The fencer did not answer, so the agent killed it and the server.
    #[error(
        "Regent's watchdog process (the fencer) did not answer, so the agent sent SIGKILL to it \
         and the server: {0}"
    )]
    Ended(String),
    /// The fencer accepted a first deadline, but the kernel timer that backs it is not set yet. See
    /// the fencer liveness assumption (A3).
    #[error(
        "the kernel's timer that kills the server when its lease expires is not set yet, because \
         the parent of Regent's watchdog process (the fencer) is suspended or gets no CPU time"
    )]
    NotKept,
    /// The fencer's container is not running, or is waiting for an earlier pod.
    #[error(
        "no container of this pod is running Regent's watchdog process (the fencer); see the log \
         of PostgreSQL's container"
    )]
    NoContainer(#[source] FencerClientError),
    /// The request thread has exited, because the agent is shutting down.
    #[error("the agent is shutting down")]
    Gone,
}

type FencerJob = Box<dyn FnOnce(&mut FencerClient) + Send>;

/// Poll interval while the server is stopping.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// If the server has not stopped this long after the kill was due, the fencer counts as broken.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// A cached pid lookup: the postmaster's pid inside the fencer's namespace and its start time,
/// mapped to its pid on the host.
type CachedPostmasterPid = ((i32, ClockReading), Option<i32>);

/// An event that the fencer sends without being asked.
#[derive(Clone, Debug)]
pub enum FencerNotification {
    /// No process of the server is left.
    Stopped(ServerExitKind),
    /// The postmaster has exited abnormally, and its remaining processes are being killed.
    Crashed {
        /// When the fencer observed the exit.
        at: ClockReading,
    },
    /// The fencer's container was asked to stop, and is waiting for the agent.
    ContainerStops,
    /// The fencer itself has exited.
    Lost,
}

/// A cloneable handle to the running fencer.
#[derive(Clone)]
pub struct FencerHandle {
    jobs: channel::Sender<FencerJob>,
    status: Arc<Mutex<FencerStatus>>,
    postmaster: Arc<Mutex<Option<CachedPostmasterPid>>>,
    pid: i32,
    namespace: PidNamespace,
    fence_timings: FenceTimings,
    watchdog: Option<WatchdogOptions>,
    is_outdated: bool,
    request_tracker: FencerRequestTracker,
}

impl FencerHandle {
    /// Attaches to the fencer that an earlier agent process left running, or launches a new one.
    ///
    /// # Errors
    /// No fencer is running, and none can be launched.
    pub fn attach_or_launch(
        options: &FencerHandleOptions,
        news: mpsc::UnboundedSender<FencerNotification>,
    ) -> Result<Self, FencerRequestError> {
        let request_tracker = FencerRequestTracker::default();
        let mut fencer = match options.mode {
            FencerMode::Launch => find_or_launch(options, &request_tracker)?,
            FencerMode::Container => container::attach(options, &request_tracker)?,
        };
        fencer.set_timeout_extension(request_tracker.wait_policy());
        fencer.set_reply_timeout(options.fence_budget);
        fencer.set_fence_budget(options.fence_budget);
        let status = Arc::new(Mutex::new(fencer.status()?));
        request_tracker.set_confirmed_deadline(status.lock().lease.until);
        let (pid, namespace) = (fencer.pid(), PidNamespace(fencer.container().cloned()));
        let fence_timings = FenceTimings::open(&options.state_dir, options.fence_budget);
        let watchdog = watchdog_of(pid);
        warn_of_differences(&status.lock(), pid, options);
        // If an outdated fencer is idle and still here, replacing it has just failed. Marking it as
        // outdated would restart the agent forever.
        let is_outdated = options.mode == FencerMode::Launch && {
            let status = status.lock();
            status.phase != FencerPhase::Idle && is_outdated_fencer(&status, pid, options)
        };
        spawn_event_thread(
            &fencer,
            news,
            StopMonitor { timings: fence_timings.clone(), status: Arc::clone(&status) },
        )?;
        let (jobs, inbox) = channel::channel::<FencerJob>();
        let duties = request_tracker.clone();
        std::thread::Builder::new()
            .name("fencer".to_owned())
            .spawn(move || {
                while let Ok(job) = inbox.recv() {
                    job(&mut fencer);
                    duties
                        .set_confirmed_deadline(fencer.last_status().and_then(|it| it.lease.until));
                }
            })
            .map_err(|source| FencerClientError::Step {
                step: "cannot start the thread that talks to the fencer",
                source,
            })?;
        Ok(Self {
            jobs,
            status,
            postmaster: Arc::default(),
            pid,
            namespace,
            fence_timings,
            watchdog,
            is_outdated,
            request_tracker,
        })
    }

    async fn request<T: Send + 'static>(
        &self,
        ask: impl FnOnce(&mut FencerClient) -> Result<T, FencerClientError> + Send + 'static,
    ) -> Result<T, FencerRequestError> {
        let (tx, rx) = oneshot::channel();
        let status = Arc::clone(&self.status);
        let job = move |fencer: &mut FencerClient| {
            let answer = match ask(fencer) {
                // The fencer is unresponsive. Kill it and the server, which must not run
                // unsupervised under process containment (E1).
                Err(FencerClientError::Silent(_)) => Err(kill_unresponsive_fencer(fencer)),
                other => other.map_err(FencerRequestError::from),
            };
            if let Some(seen) = fencer.last_status() {
                *status.lock() = seen.clone();
            }
            let _ = tx.send(answer);
        };
        self.jobs.send(Box::new(job)).map_err(|_| FencerRequestError::Gone)?;
        rx.await.map_err(|_| FencerRequestError::Gone)?
    }

    /// Sets the fencer's deadline before a promotion. After an error, the server must not be
    /// promoted.
    ///
    /// # Errors
    /// [`FencerRequestError`].
    pub async fn arm(&self, arm: FencerDeadline) -> Result<(), FencerRequestError> {
        let status = self.request(move |fencer| fencer.arm_lease_deadline(&arm)).await?;
        match status.kernel {
            Some(kernel) if kernel.is_late => Err(FencerRequestError::NotKept),
            _ => Ok(()),
        }
    }

    /// Queues a later deadline without waiting for the answer. Queued requests run in call order,
    /// so setting and clearing the deadline never overtake each other.
    pub fn queue_deadline(&self, arm: FencerDeadline) {
        let pending = self.request_tracker.track_deadline(arm.until);
        self.queue_request("extend its deadline", move |fencer| {
            let _pending = pending;
            fencer.arm_lease_deadline(&arm).map(drop)
        });
    }

    /// Clears the deadline, once clients are locked out. The request is queued, as in
    /// [`Self::queue_deadline`].
    pub fn disarm(&self) {
        self.queue_request("clear its deadline", |fencer| {
            let pause = fencer.status()?.lease.pause;
            fencer.disarm_lease_deadline(pause).map(drop)
        });
    }

    /// Clears the deadline for a maintenance pause (E5). The request is queued, as in
    /// [`Self::queue_deadline`].
    pub fn disarm_for_pause(&self, pause: Revision) {
        self.queue_request("clear its deadline", move |fencer| {
            fencer.disarm_lease_deadline(pause).map(drop)
        });
    }

    fn queue_request(
        &self,
        what: &'static str,
        ask: impl FnOnce(&mut FencerClient) -> Result<(), FencerClientError> + Send + 'static,
    ) {
        let status = Arc::clone(&self.status);
        let job = move |fencer: &mut FencerClient| {
            match ask(fencer) {
                Ok(()) => {}
                // The fencer is unresponsive. Kill it and the server, which must not run
                // unsupervised under process containment (E1).
                Err(FencerClientError::Silent(_)) => drop(kill_unresponsive_fencer(fencer)),
                Err(error) => tracing::warn!(%error, "the fencer did not {what}"),
            }
            if let Some(seen) = fencer.last_status() {
                *status.lock() = seen.clone();
            }
        };
        // Sending fails only if the request thread has exited, and then the agent is exiting too.
        let _ = self.jobs.send(Box::new(job));
    }

    /// Fetches the fencer's current status. This request also serves as the heartbeat.
    ///
    /// # Errors
    /// [`FencerRequestError`].
    pub async fn refresh_status(&self) -> Result<FencerStatus, FencerRequestError> {
        self.request(FencerClient::status).await
    }

    /// Starts the server. Confirms the fencer's last fence acknowledgement and returns its sequence
    /// number, so a higher number later means that this run has ended.
    ///
    /// # Errors
    /// [`FencerRequestError`].
    pub async fn start_server(&self, mut command: StartCommand) -> Result<u64, FencerRequestError> {
        self.request(move |fencer| {
            let status = fencer.status()?;
            command.acknowledges = status.receipt.map_or(0, |receipt| receipt.sequence);
            match fencer.start_program(&command) {
                Err(FencerClientError::Refused(FencerRefusal::Running)) => Ok(command.acknowledges),
                other => other.map(|_| command.acknowledges),
            }
        })
        .await
    }

    /// Stops the server, and kills its remaining processes after `kill_after`. Returns once nothing
    /// runs, with true if that is proven.
    ///
    /// # Errors
    /// [`FencerRequestError`].
    pub async fn stop_server(
        &self,
        mode: StopMode,
        kill_after: Duration,
    ) -> Result<bool, FencerRequestError> {
        let ordered = Instant::now();
        let sequence = |status: &FencerStatus| status.receipt.as_ref().map_or(0, |it| it.sequence);
        let urgent = (mode == StopMode::Kill).then(|| self.request_tracker.track_kill());
        let first = self.refresh_status().await?;
        let before = sequence(&first);
        match self.request(move |fencer| fencer.request_stop(mode, kill_after)).await {
            // Nothing is running. Only the fencer's last fence acknowledgement can prove that all
            // processes have exited.
            Err(FencerRequestError::Client(FencerClientError::Refused(
                FencerRefusal::NotRunning,
            ))) => {
                return Ok(is_stop_proven(&self.refresh_status().await?));
            }
            other => drop(other?),
        }
        // From here on the fencer may be slow, because it must write its fence acknowledgement to
        // disk.
        drop(urgent);
        // Poll with short requests, so that deadlines and signals get through however long the stop
        // takes.
        let within = kill_after + KILL_TIMEOUT;
        let until = Instant::now() + within;
        loop {
            let now = self.refresh_status().await?;
            if sequence(&now) > before {
                if mode == StopMode::Kill {
                    self.fence_timings.record(
                        ordered.elapsed(),
                        FenceTimingSource::Agent,
                        "the agent's request",
                    );
                }
                return Ok(is_stop_proven(&now));
            }
            if Instant::now() > until {
                return self.request(move |_| Err(FencerClientError::Silent(within))).await;
            }
            tokio::time::sleep(STOP_POLL_INTERVAL).await;
        }
    }

    /// Makes the fencer exit. No server may be running under it.
    ///
    /// # Errors
    /// [`FencerRequestError`].
    pub async fn quit(&self) -> Result<(), FencerRequestError> {
        self.request(FencerClient::quit).await
    }

    /// Sends a signal to the postmaster or one of its children.
    ///
    /// # Errors
    /// [`FencerRequestError`].
    pub async fn signal_server_process(
        &self,
        target: SignalTarget,
        notice: ServerSignal,
    ) -> Result<(), FencerRequestError> {
        self.request(move |fencer| fencer.signal(target, notice).map(drop)).await
    }

    /// Returns the postmaster's pid in [`Self::pid_namespace`]. The result is cached, because the
    /// lookup scans all of `/proc` and delays queued reloads and deadlines.
    pub async fn postmaster_pid(&self) -> Option<i32> {
        let running = self.status.lock().running?;
        let which = (running.pid, running.since);
        if let Some((of, pid)) = &*self.postmaster.lock()
            && *of == which
        {
            return *pid;
        }
        let inside = running.pid;
        let found =
            self.request(move |fencer| Ok(fencer.host_pid(inside).ok().flatten())).await.ok()?;
        *self.postmaster.lock() = found.is_some().then_some((which, found));
        found
    }

    /// Returns the fencer's last reported status, without sending a request.
    pub fn status(&self) -> FencerStatus {
        self.status.lock().clone()
    }

    /// The PID namespace in which the agent sees the server.
    pub fn pid_namespace(&self) -> PidNamespace {
        self.namespace.clone()
    }

    /// True if the fencer is the first process of another container.
    pub fn is_in_container(&self) -> bool {
        self.namespace.0.is_some()
    }

    /// Returns the fencer's pid in [`Self::pid_namespace`].
    pub fn pid(&self) -> i32 {
        self.pid
    }

    /// Returns the release and commit of the fencer's binary. Empty before release 0.3.0.
    pub fn version(&self) -> String {
        self.status.lock().version.clone()
    }

    /// True if restarting the agent would replace the fencer now, because the fencer is outdated
    /// and runs no server.
    pub fn can_be_replaced(&self) -> bool {
        self.is_outdated && !self.is_server_running()
    }

    /// Returns the watchdog device that the fencer feeds, if any.
    pub fn watchdog(&self) -> Option<&WatchdogOptions> {
        self.watchdog.as_ref()
    }

    /// Returns the fencer's last reported status and timings, for the agent's state machine.
    pub fn status_and_timings(&self) -> FencerFacts {
        let facts = self.status.lock().to_fencer_facts();
        let guard = FencerSummary {
            slowest_fence_ms: self.fence_timings.slowest_ms(),
            fence_budget_ms: self.fence_timings.budget_ms(),
            watchdog_ms: self.watchdog().map_or(0, |watchdog| watchdog.timeout_ms),
            ..facts.guard
        };
        FencerFacts { is_slow: self.fence_timings.has_exceeded_budget(), guard, ..facts }
    }

    /// True if a server is running under the fencer, according to its last reported status.
    pub fn is_server_running(&self) -> bool {
        !matches!(self.status.lock().phase, FencerPhase::Idle)
    }
}

pub(crate) fn kill_unresponsive_fencer(fencer: &mut FencerClient) -> FencerRequestError {
    tracing::error!(
        "Regent's watchdog process (the fencer) does not answer; killing it and PostgreSQL"
    );
    match fencer.kill(EXIT_TIMEOUT) {
        Ok(()) => FencerRequestError::Ended("all of their processes have exited".to_owned()),
        Err(error) => FencerRequestError::Ended(error.to_string()),
    }
}

fn spawn_event_thread(
    fencer: &FencerClient,
    news: mpsc::UnboundedSender<FencerNotification>,
    lapse: StopMonitor,
) -> Result<(), FencerRequestError> {
    let mut events = fencer.watch_events()?;
    let body = move || {
        loop {
            if news.is_closed() {
                return;
            }
            match events.next_event(EVENT_WAIT_TIMEOUT) {
                Ok(Some(FencerEvent::Exited { exit, at, .. })) if exit != ProgramExit::Code(0) => {
                    let _ = news.send(FencerNotification::Crashed { at });
                }
                Ok(Some(FencerEvent::ContainerStops)) => {
                    drop(news.send(FencerNotification::ContainerStops))
                }
                Ok(None) | Ok(Some(FencerEvent::Fired { .. } | FencerEvent::Exited { .. })) => {}
                Ok(Some(FencerEvent::Stopped { receipt })) => {
                    lapse.measure(&receipt);
                    let _ = news.send(stopped_notification(&receipt));
                }
                Err(_) => {
                    lapse.log_kernel_kill();
                    let _ = news.send(FencerNotification::Lost);
                    return;
                }
            }
        }
    };
    std::thread::Builder::new().name("fencer-news".to_owned()).spawn(body).map(drop).map_err(
        |source| {
            FencerClientError::Step {
                step: "cannot start the thread that receives the fencer's events",
                source,
            }
            .into()
        },
    )
}

/// True if the fencer's last fence acknowledgement proves that the server has stopped. It counts
/// only if it comes from the current boot of this host.
pub fn is_stop_proven(status: &FencerStatus) -> bool {
    status.receipt.as_ref().is_some_and(|receipt| receipt.proves_termination(&status.boot_id))
}

/// Converts the fencer's fence acknowledgement to a notification that the server has stopped.
fn stopped_notification(receipt: &StopRecord) -> FencerNotification {
    FencerNotification::Stopped(ServerExitKind {
        is_proven: receipt.proof == TerminationProof::Namespace,
        is_clean_exit: receipt.reason == TerminationReason::PostmasterExit
            && receipt.exit == Some(ProgramExit::Code(0)),
        is_killed_at_deadline: matches!(
            receipt.reason,
            TerminationReason::Deadline | TerminationReason::NamespaceKilled
        ),
        sequence: receipt.sequence,
    })
}

#[cfg(test)]
mod tests {
    use regent_core::id::{Epoch, Nonce, RenewalNumber};
    use regent_core::time::ClockReading;
    use regent_fencer::ProcessContainment;

    use super::*;

    #[test]
    fn an_end_is_as_proven_as_its_receipt_says_and_no_more() {
        // A fencer that could prove it, and a receipt that does not.
        let mut receipt = StopRecord {
            sequence: 1,
            boot_id: String::new(),
            fencer: Nonce(1),
            epoch: Epoch::NONE,
            number: RenewalNumber(0),
            reason: TerminationReason::Stop(StopMode::Kill),
            exit: None,
            protection: ProcessContainment::Namespace,
            proof: TerminationProof::Weak,
            started_at: None,
            killed_at: ClockReading::at_us(1),
            ended_at: ClockReading::at_us(2),
        };
        assert!(!receipt.proves_termination(""));
        receipt.proof = TerminationProof::EndOfInit;
        assert!(!receipt.proves_termination(""), "the end of that init is yet to be seen");
        receipt.proof = TerminationProof::Namespace;
        assert!(receipt.proves_termination(""));
        assert!(
            !receipt.proves_termination("another"),
            "of an image of this disk, or before a power cut"
        );
    }
}
