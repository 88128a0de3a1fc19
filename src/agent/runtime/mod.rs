//! The agent's main loop, which waits for events, feeds them to [`AgentMachine`] and carries out
//! the resulting effects.
//!
//! The loop blocks only for the fsync of the agent state file. Anything that may hang, such as a
//! query, a step or a call to a coordinator, runs in a background task and reports back.

pub(crate) mod context;
pub(crate) mod effects;
pub(crate) mod events;
pub(crate) mod inputs;
pub(crate) mod notices;
pub(crate) mod refusals;

use std::sync::Arc;
use std::time::Duration;

use regent_core::agent::machine::{AgentEvent, AgentFacts, AgentMachine, ProbeOutcome};
use regent_core::role::AgentStartReport;
use regent_core::time::ClockReading;
use regent_rpc::client::{AgentSender, SessionLease};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::guard::{FencerHandle, FencerNotification};
use crate::link::CoordinatorLinkMessage;
use crate::peer_probe::PeerProbes;
use crate::postgres::steps::HostShutdown;
use crate::report::TaskReport;
use crate::runtime::refusals::StartRefusals;
use crate::server::ManagedServer;
use crate::start_error::StartError;
use crate::state::file::AgentStateFile;
use crate::status::StatusPublisher;
use crate::ticker::Ticker;

/// When the host shuts down, a standby that has not stopped cleanly after this time is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an exiting agent waits for its fencer to accept the last deadline.
const FENCER_EXIT_TIMEOUT: Duration = Duration::from_millis(500);

/// The agent's state machine, together with the handles needed to carry out its effects.
pub(crate) struct Agent {
    pub machine: AgentMachine,
    pub state_file: AgentStateFile,
    pub server: Box<dyn ManagedServer>,
    pub reports: mpsc::UnboundedSender<TaskReport>,
    pub guard: FencerHandle,
    pub peer_probes: PeerProbes,
    pub gauges: regent_core::role::observe::InstanceGauges,
    /// The last sample of the server's logical slots, and when it was taken. It is kept after the
    /// server has failed, so that the failover can report the slots that it leaves behind.
    pub logical_slots: Option<(ClockReading, regent_core::role::logical_slots::LogicalSlotSample)>,
    /// When the test logins to the other instances last ran.
    pub peer_logins_tested_at: Option<ClockReading>,
    pub status: StatusPublisher,
    pub ticker: Ticker,
    /// Requests an immediate query of the server's state.
    pub poll_now: Arc<Notify>,
    /// A drill keeps the agent disconnected from the coordinators until this time.
    pub disconnected_until: watch::Sender<Instant>,
    /// Passes [`AgentMachine::min_session_ttl_ms`] to the task that connects to the coordinators.
    pub least_ttl_ms: watch::Sender<u64>,
    pub link: CoordinatorLink,
    /// The address at which routers ask for this instance's role.
    pub health_check_address: String,
    /// The task that runs, or ran, the most recent step.
    pub step: Option<JoinHandle<()>>,
    /// When the state machine needs its next tick. `None` once it has terminated.
    pub next_tick_at: Option<Instant>,
}

/// The main loop's state of its connection to the coordinators.
#[derive(Default)]
pub(crate) struct CoordinatorLink {
    pub session: Option<SessionLease>,
    /// A newly opened session that is waiting for the state machine's hello message.
    pub pending_session: Option<(SessionLease, oneshot::Sender<AgentStartReport>)>,
    pub sender: Option<AgentSender>,
    /// True if a send failed and the state machine has not been notified yet.
    pub is_broken: bool,
    /// The reason for the last disconnection, kept so that a repeated reason is logged only once.
    pub disconnect_reason: String,
    pub refusals: StartRefusals,
}

impl Agent {
    /// Runs the main loop until the agent is asked to stop. The server keeps running under the
    /// fencer.
    ///
    /// # Errors
    /// [`StartError::FencerGone`], [`StartError::DataReplaced`], [`StartError::FencerOutdated`].
    pub async fn run(
        mut self,
        mut heard: mpsc::Receiver<CoordinatorLinkMessage>,
        mut news: mpsc::UnboundedReceiver<FencerNotification>,
        mut reports: mpsc::UnboundedReceiver<TaskReport>,
        stop: impl Future<Output = ()>,
        mut shutdown: tokio::signal::unix::Signal,
    ) -> Result<(), StartError> {
        let tick = tokio::time::sleep(Duration::ZERO);
        tokio::pin!(stop, tick);
        let mut is_stopping = false;
        while let Some(wake) = self.next_tick_at {
            tick.as_mut().reset(wake);
            let event = tokio::select! {
                () = &mut stop, if !is_stopping => {
                    is_stopping = true;
                    AgentEvent::AgentStops
                }
                Some(()) = shutdown.recv() => AgentEvent::HostStops,
                Some(heard) = heard.recv() => self.handle_link_message(heard),
                Some(news) = news.recv() => self.handle_fencer_event(news)?,
                Some(report) = reports.recv() => self.handle_task_report(report)?,
                () = self.peer_probes.wait_for_reachability_change() => {
                    AgentEvent::Probed(ProbeOutcome::NeighbourChanged)
                }
                () = &mut tick => AgentEvent::Tick,
            };
            if let (AgentEvent::HostStops, Some(postgres)) = (&event, self.server.postgres()) {
                let is_in_container = self.guard.is_in_container();
                postgres
                    .executor
                    .host_shutdown
                    .get_or_insert_with(|| HostShutdown::begin(is_in_container));
            }
            self.drive(event);
            if self.machine.may_exit() {
                self.leave_running().await;
                return Ok(());
            }
            let is_idle = self.step.as_ref().is_none_or(|it| it.is_finished());
            // Do not restart while stopping, because the new agent would not know about the
            // SIGTERM.
            if is_idle && !is_stopping && self.should_replace_fencer() {
                tracing::info!(
                    "Regent's watchdog process (the fencer) is outdated; restarting the \
                    agent to replace it"
                );
                return Err(StartError::FencerOutdated);
            }
            if let Some(news) =
                self.server.postgres().and_then(|it| it.update_site_tasks(&self.machine))
            {
                self.drive(news);
            }
            self.least_ttl_ms.send_replace(self.machine.min_session_ttl_ms());
            self.update_probed_peers();
            if let Some(postgres) = self.server.postgres() {
                postgres.update_task_inputs(&self.machine);
            }
            self.status.publish(&self.machine, &self.guard);
        }
        if let Some(session) = &self.link.session
            && self.machine.must_let_lease_expire()
        {
            session.abandon();
        }
        self.stop_all().await;
        Ok(())
    }

    /// True if the agent should restart now to replace an outdated fencer. An agent can switch
    /// fencers only at startup.
    pub(crate) fn should_replace_fencer(&self) -> bool {
        self.guard.can_be_replaced() && self.machine.may_replace_fencer()
    }

    pub(crate) fn update_probed_peers(&mut self) {
        let Some(knocker) = self.server.peer_prober() else { return };
        let neighbours = self.machine.peers_to_probe().into_iter();
        let neighbours = neighbours.map(|one| (one.name.clone(), one.address.clone()));
        self.peer_probes.set_peers(&knocker, &neighbours.collect(), &self.ticker);
    }

    /// Prepares to exit while the server keeps running under its fencer. The lease is left for the
    /// next agent process to inherit.
    async fn leave_running(&mut self) {
        if self.machine.is_assigned_primary() {
            // The fencer handles requests in order, so its answer proves that it has the last
            // deadline.
            let _ = tokio::time::timeout(FENCER_EXIT_TIMEOUT, self.guard.refresh_status()).await;
            self.link.session.iter().for_each(SessionLease::abandon);
        }
    }

    /// Feeds an event to the state machine, carries out the effects, and feeds their results back.
    fn drive(&mut self, event: AgentEvent) {
        let mut next = Some(event);
        while let Some(event) = next.take().filter(|_| self.next_tick_at.is_some()) {
            let facts = self.facts();
            for effect in self.machine.handle_event(event, facts) {
                next = self.execute_effect(effect);
            }
            if next.is_none() && std::mem::take(&mut self.link.is_broken) {
                next = Some(AgentEvent::Detached);
            }
        }
    }

    fn facts(&mut self) -> AgentFacts {
        let upstream = self.machine.instruction().and_then(|instruction| instruction.upstream());
        AgentFacts {
            session: self
                .link
                .session
                .as_ref()
                .map(|session| session.facts(self.machine.lease_grant_revision())),
            fencer: self.guard.status_and_timings(),
            is_disk_stalled: self.state_file.is_stalled(),
            upstream_answered_ms: upstream
                .and_then(|one| self.peer_probes.ms_since_last_answer(&one.name)),
            now: regent_fencer::clock::now(),
        }
    }

    /// Shuts down the server cleanly, and then stops the fencer.
    async fn stop_all(&mut self) {
        let stopped = self.server.stop(STOP_TIMEOUT);
        let stop = async {
            stopped.await?;
            self.guard.quit().await
        };
        match stop.await {
            Ok(()) => tracing::info!("the server and the fencer have stopped"),
            Err(error) => {
                tracing::warn!(
                    %error,
                    "the server or Regent's watchdog process (the fencer) did not stop cleanly"
                )
            }
        }
    }
}
