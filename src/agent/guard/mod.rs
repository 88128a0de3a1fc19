//! The agent's hold on its fencer: a thread that asks it, one that hears it, and the end of the
//! namespace when it does not answer any more (protocol.md E1, E2).
//!
//! The fencer's client blocks, so it has a thread of its own. Callers wait for its answer with a
//! bound.

mod launch;

use std::sync::{Arc, mpsc as channel};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use regent_core::agent::machine::{FencerFacts, ServerEnd};
use regent_core::id::Revision;
use regent_core::role::observe::Guarded;
use regent_core::time::Reading;
use regent_fencer::options::WatchdogOptions;
use regent_fencer::receipt::{ExitStatus, Proof, Reason};
use regent_fencer::wire::{Event, Notice, Phase, Refusal, StopMode, Target};
use regent_fencer::{Arm, ClientError, Fencer, Receipt, StartCommand, Status};
use tokio::sync::{mpsc, oneshot};

pub(crate) use self::launch::{GuardOptions, guard_options};
use self::launch::{differs, fed_by, find_or_launch, warn_of_differences};
use crate::fences::{By, Fences};
use crate::lapse::Lapse;
use crate::pod_fencer::{self, FencerMode, Namespace};
use crate::silence::Silence;

/// How long the end of everything may take to be seen before it is reported as not seen.
const END_WITHIN: Duration = Duration::from_secs(10);
/// Pause of the listening thread between two looks whether it is still wanted.
const LISTEN: Duration = Duration::from_secs(60);

/// Why the fencer did not do what was asked.
#[derive(Debug, thiserror::Error)]
pub enum GuardError {
    /// The fencer said no, or is not there.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// It did not answer and everything was ended.
    #[error(
        "Regent's watchdog process (the fencer) did not answer, so the agent sent SIGKILL to it \
         and the server: {0}"
    )]
    Ended(String),
    /// It took a first deadline, and the kernel does not hold one behind it yet (A3).
    #[error(
        "the kernel's timer that kills the server when its lease expires is not set yet, because \
         the parent of Regent's watchdog process (the fencer) is suspended or gets no CPU time"
    )]
    NotKept,
    /// The fencer's container does not run, or waits for an earlier pod.
    #[error(
        "no container of this pod is running Regent's watchdog process (the fencer); see the log \
         of PostgreSQL's container"
    )]
    NoContainer(#[source] ClientError),
    /// The thread that asks it is gone: the agent ends.
    #[error("the agent is shutting down")]
    Gone,
}

type Job = Box<dyn FnOnce(&mut Fencer) + Send>;

/// Pause between two looks at a stop that is under way.
const LOOK_AGAIN: Duration = Duration::from_millis(2);
/// A stop is over this long after everything was to be killed, or the fencer does not work.
const STOPPED_WITHIN: Duration = Duration::from_secs(5);

/// The postmaster by its pid inside and its start, and its pid on the host.
type Known = ((i32, Reading), Option<i32>);

/// What the fencer says without being asked.
#[derive(Clone, Debug)]
pub enum News {
    /// No process of the server is left.
    Stopped(ServerEnd),
    /// The postmaster itself is gone, and not in order; what it left is being ended.
    Crashed {
        /// When that was seen.
        at: Reading,
    },
    /// The fencer's container was told to stop, and waits for the agent.
    ContainerStops,
    /// The fencer itself is gone.
    Lost,
}

/// A running fencer.
#[derive(Clone)]
pub struct Guard {
    jobs: channel::Sender<Job>,
    status: Arc<Mutex<Status>>,
    postmaster: Arc<Mutex<Option<Known>>>,
    pid: i32,
    namespace: Namespace,
    fences: Fences,
    watchdog: Option<WatchdogOptions>,
    is_outdated: bool,
    silence: Silence,
}

impl Guard {
    /// Finds the fencer that a former start of the agent left, or launches one.
    ///
    /// # Errors
    /// The client's, when it is neither there nor can be launched.
    pub fn open(
        options: &GuardOptions,
        news: mpsc::UnboundedSender<News>,
    ) -> Result<Self, GuardError> {
        let silence = Silence::default();
        let mut fencer = match options.mode {
            FencerMode::Launch => find_or_launch(options, &silence)?,
            FencerMode::Container => pod_fencer::attach(options, &silence)?,
        };
        fencer.set_patience(silence.patience());
        fencer.set_answer_within(options.answer_within);
        fencer.set_fence_budget(options.answer_within);
        let status = Arc::new(Mutex::new(fencer.status()?));
        silence.confirmed(status.lock().lease.until);
        let (pid, namespace) = (fencer.pid(), Namespace(fencer.container().cloned()));
        let fences = Fences::open(&options.state_dir, options.answer_within);
        let watchdog = fed_by(pid);
        warn_of_differences(&status.lock(), pid, options);
        // An idle one that is still here cannot be replaced. Another attempt would repeat for ever.
        let is_outdated = options.mode == FencerMode::Launch && {
            let status = status.lock();
            status.phase != Phase::Idle && differs(&status, pid, options)
        };
        listen(&fencer, news, Lapse { fences: fences.clone(), status: Arc::clone(&status) })?;
        let (jobs, inbox) = channel::channel::<Job>();
        let duties = silence.clone();
        std::thread::Builder::new()
            .name("fencer".to_owned())
            .spawn(move || {
                while let Ok(job) = inbox.recv() {
                    job(&mut fencer);
                    duties.confirmed(fencer.last_status().and_then(|it| it.lease.until));
                }
            })
            .map_err(|source| ClientError::Step {
                step: "cannot start the thread that talks to the fencer",
                source,
            })?;
        Ok(Self {
            jobs,
            status,
            postmaster: Arc::default(),
            pid,
            namespace,
            fences,
            watchdog,
            is_outdated,
            silence,
        })
    }

    async fn ask<T: Send + 'static>(
        &self,
        ask: impl FnOnce(&mut Fencer) -> Result<T, ClientError> + Send + 'static,
    ) -> Result<T, GuardError> {
        let (tx, rx) = oneshot::channel();
        let status = Arc::clone(&self.status);
        let job = move |fencer: &mut Fencer| {
            let answer = match ask(fencer) {
                // No heartbeat: what it guards must not outlive that (E1).
                Err(ClientError::Silent(_)) => Err(end(fencer)),
                other => other.map_err(GuardError::from),
            };
            if let Some(seen) = fencer.last_status() {
                *status.lock() = seen.clone();
            }
            let _ = tx.send(answer);
        };
        self.jobs.send(Box::new(job)).map_err(|_| GuardError::Gone)?;
        rx.await.map_err(|_| GuardError::Gone)?
    }

    /// The deadline before a promotion. Nothing may be promoted after an error.
    ///
    /// # Errors
    /// [`GuardError`].
    pub async fn arm(&self, arm: Arm) -> Result<(), GuardError> {
        let status = self.ask(move |fencer| fencer.arm(&arm)).await?;
        match status.kernel {
            Some(kernel) if kernel.is_late => Err(GuardError::NotKept),
            _ => Ok(()),
        }
    }

    /// A later deadline, without waiting for the answer. What is posted is done in the order of the
    /// calls: a deadline never overtakes a disarming that came before it, nor the other way round.
    pub fn post_arm(&self, arm: Arm) {
        let pending = self.silence.arm(arm.until);
        self.post("extend its deadline", move |fencer| {
            let _pending = pending;
            fencer.arm(&arm).map(drop)
        });
    }

    /// No deadline: clients are shut out. Posted, as [`Self::post_arm`].
    pub fn disarm(&self) {
        self.post("clear its deadline", |fencer| {
            let pause = fencer.status()?.lease.pause;
            fencer.disarm(pause).map(drop)
        });
    }

    /// No deadline while people keep Regent's hands off (E5). Posted, as [`Self::post_arm`].
    pub fn disarm_for(&self, pause: Revision) {
        self.post("clear its deadline", move |fencer| fencer.disarm(pause).map(drop));
    }

    fn post(
        &self,
        what: &'static str,
        ask: impl FnOnce(&mut Fencer) -> Result<(), ClientError> + Send + 'static,
    ) {
        let status = Arc::clone(&self.status);
        let job = move |fencer: &mut Fencer| {
            match ask(fencer) {
                Ok(()) => {}
                // No heartbeat: what it guards must not outlive that (E1).
                Err(ClientError::Silent(_)) => drop(end(fencer)),
                Err(error) => tracing::warn!(%error, "the fencer did not {what}"),
            }
            if let Some(seen) = fencer.last_status() {
                *status.lock() = seen.clone();
            }
        };
        // Without the thread there is no agent any more.
        let _ = self.jobs.send(Box::new(job));
    }

    /// Asks whether it is there: the heartbeat.
    ///
    /// # Errors
    /// [`GuardError`].
    pub async fn look(&self) -> Result<Status, GuardError> {
        self.ask(Fencer::status).await
    }

    /// Starts the program. The last receipt is acknowledged, and its number given back: an end with
    /// a higher one is that of this run.
    ///
    /// # Errors
    /// [`GuardError`].
    pub async fn start(&self, mut command: StartCommand) -> Result<u64, GuardError> {
        self.ask(move |fencer| {
            let status = fencer.status()?;
            command.acknowledges = status.receipt.map_or(0, |receipt| receipt.sequence);
            match fencer.start(&command) {
                Err(ClientError::Refused(Refusal::Running)) => Ok(command.acknowledges),
                other => other.map(|_| command.acknowledges),
            }
        })
        .await
    }

    /// Stops it, and ends what is left after `kill_after`. Returns when nothing runs, with whether
    /// that is proven.
    ///
    /// # Errors
    /// [`GuardError`].
    pub async fn stop(&self, mode: StopMode, kill_after: Duration) -> Result<bool, GuardError> {
        let ordered = Instant::now();
        let sequence = |status: &Status| status.receipt.as_ref().map_or(0, |it| it.sequence);
        let urgent = (mode == StopMode::Kill).then(|| self.silence.kill());
        let first = self.look().await?;
        let before = sequence(&first);
        match self.ask(move |fencer| fencer.request_stop(mode, kill_after)).await {
            // Nothing runs. The last receipt tells how everything ended; without one, the end is
            // not proven.
            Err(GuardError::Client(ClientError::Refused(Refusal::NotRunning))) => {
                return Ok(is_proof(&self.look().await?));
            }
            other => drop(other?),
        }
        // From here on the fencer may wait for the disk, which has to take its receipt.
        drop(urgent);
        // In small questions: deadlines and signals must get through however long it takes.
        let within = kill_after + STOPPED_WITHIN;
        let until = Instant::now() + within;
        loop {
            let now = self.look().await?;
            if sequence(&now) > before {
                if mode == StopMode::Kill {
                    self.fences.took(ordered.elapsed(), By::Agent, "the agent's request");
                }
                return Ok(is_proof(&now));
            }
            if Instant::now() > until {
                return self.ask(move |_| Err(ClientError::Silent(within))).await;
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    }

    /// Ends the fencer, under which nothing runs.
    ///
    /// # Errors
    /// [`GuardError`].
    pub async fn quit(&self) -> Result<(), GuardError> {
        self.ask(Fencer::quit).await
    }

    /// A signal to the postmaster or one of its processes.
    ///
    /// # Errors
    /// [`GuardError`].
    pub async fn signal(&self, target: Target, notice: Notice) -> Result<(), GuardError> {
        self.ask(move |fencer| fencer.signal(target, notice).map(drop)).await
    }

    /// The postmaster's pid in [`Self::namespace`]. Looked for once: that reads all of `/proc`, and
    /// reloads and deadlines wait behind it.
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
            self.ask(move |fencer| Ok(fencer.host_pid(inside).ok().flatten())).await.ok()?;
        *self.postmaster.lock() = Some((which, found)).filter(|_| found.is_some());
        found
    }

    /// What it said last.
    pub fn status(&self) -> Status {
        self.status.lock().clone()
    }

    /// The PID namespace in which the agent sees the server.
    pub fn namespace(&self) -> Namespace {
        self.namespace.clone()
    }

    /// Its pid in [`Self::namespace`].
    pub fn pid(&self) -> i32 {
        self.pid
    }

    /// Release and commit of its program; empty before release 0.3.0.
    pub fn version(&self) -> String {
        self.status.lock().version.clone()
    }

    /// Whether a start of the agent would replace it now: it guards nothing, and is not what this agent
    /// would launch.
    pub fn can_be_replaced(&self) -> bool {
        self.is_outdated && !self.is_running()
    }

    /// The watchdog that it feeds.
    pub fn watchdog(&self) -> Option<&WatchdogOptions> {
        self.watchdog.as_ref()
    }

    /// Its last answer, for the agent's machine.
    pub fn facts(&self) -> FencerFacts {
        let facts = self.status.lock().facts();
        let guard = Guarded {
            slowest_fence_ms: self.fences.slowest_ms(),
            fence_budget_ms: self.fences.budget_ms(),
            watchdog_ms: self.watchdog().map_or(0, |watchdog| watchdog.timeout_ms),
            ..facts.guard
        };
        FencerFacts { is_slow: self.fences.are_slow(), guard, ..facts }
    }

    /// Whether anything runs under it, as far as it said last.
    pub fn is_running(&self) -> bool {
        !matches!(self.status.lock().phase, Phase::Idle)
    }
}

pub(crate) fn end(fencer: &mut Fencer) -> GuardError {
    tracing::error!(
        "Regent's watchdog process (the fencer) does not answer; killing it and PostgreSQL"
    );
    match fencer.kill(END_WITHIN) {
        Ok(()) => GuardError::Ended("all of their processes have exited".to_owned()),
        Err(error) => GuardError::Ended(error.to_string()),
    }
}

fn listen(
    fencer: &Fencer,
    news: mpsc::UnboundedSender<News>,
    lapse: Lapse,
) -> Result<(), GuardError> {
    let mut events = fencer.watch()?;
    let body = move || {
        loop {
            if news.is_closed() {
                return;
            }
            match events.next(LISTEN) {
                Ok(Some(Event::Exited { exit, at, .. })) if exit != ExitStatus::Code(0) => {
                    let _ = news.send(News::Crashed { at });
                }
                Ok(Some(Event::ContainerStops)) => drop(news.send(News::ContainerStops)),
                Ok(None) | Ok(Some(Event::Fired { .. } | Event::Exited { .. })) => {}
                Ok(Some(Event::Stopped { receipt })) => {
                    lapse.measure(&receipt);
                    let _ = news.send(stopped(&receipt));
                }
                Err(_) => {
                    lapse.explain();
                    let _ = news.send(News::Lost);
                    return;
                }
            }
        }
    };
    std::thread::Builder::new().name("fencer-news".to_owned()).spawn(body).map(drop).map_err(
        |source| {
            ClientError::Step {
                step: "cannot start the thread that receives the fencer's events",
                source,
            }
            .into()
        },
    )
}

/// Whether the last end is proven: the receipt's word, if it is of this boot of this machine.
pub fn is_proof(status: &Status) -> bool {
    status.receipt.as_ref().is_some_and(|receipt| receipt.proves_end(&status.boot_id))
}

/// What a receipt means for the agent.
fn stopped(receipt: &Receipt) -> News {
    News::Stopped(ServerEnd {
        is_proven: receipt.proof == Proof::Namespace,
        is_in_order: receipt.reason == Reason::PostmasterExit
            && receipt.exit == Some(ExitStatus::Code(0)),
        is_fired: matches!(receipt.reason, Reason::Deadline | Reason::NamespaceKilled),
        sequence: receipt.sequence,
    })
}

#[cfg(test)]
mod tests {
    use regent_core::id::{Epoch, Nonce, RenewalNumber};
    use regent_core::time::Reading;
    use regent_fencer::Protection;

    use super::*;

    #[test]
    fn an_end_is_as_proven_as_its_receipt_says_and_no_more() {
        // A fencer that could prove it, and a receipt that does not.
        let mut receipt = Receipt {
            sequence: 1,
            boot_id: String::new(),
            fencer: Nonce(1),
            epoch: Epoch::NONE,
            number: RenewalNumber(0),
            reason: Reason::Stop(StopMode::Kill),
            exit: None,
            protection: Protection::Namespace,
            proof: Proof::Weak,
            started_at: None,
            killed_at: Reading::at_us(1),
            ended_at: Reading::at_us(2),
        };
        assert!(!receipt.proves_end(""));
        receipt.proof = Proof::EndOfInit;
        assert!(!receipt.proves_end(""), "the end of that init is yet to be seen");
        receipt.proof = Proof::Namespace;
        assert!(receipt.proves_end(""));
        assert!(!receipt.proves_end("another"), "of an image of this disk, or before a power cut");
    }
}
