//! The shell of the agent's loop: it waits for events, and drives [`Machine`] with them.
//!
//! It must never wait in the loop for anything but the notebook's fsync. Whatever may hang, such as a server,
//! a step or a node, runs beside the loop and reports back.

use std::sync::Arc;
use std::time::Duration;

use regent_core::agent::machine::{AgentEvent, AgentFacts, AgentMachine, ProbeOutcome};
use regent_core::role::AgentStart;
use regent_core::time::ClockReading;
use regent_rpc::client::{AgentSender, SessionLease};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::guard::{FencerHandle, FencerNotification};
use crate::link::LinkMessage;
use crate::peer_probe::PeerProbes;
use crate::refusals::StartRefusals;
use crate::report::TaskReport;
use crate::server::ManagedServer;
use crate::start_error::StartError;
use crate::state_file::AgentStateFile;
use crate::status::StatusPublisher;
use crate::ticker::Ticker;

/// After this time the orderly stop of a standby, at the shutdown of its host, ends in a kill.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// An agent that exits waits at most this long for its fencer to take the last deadline.
const FENCER_EXIT_TIMEOUT: Duration = Duration::from_millis(500);

/// The machine, and the means to carry out its effects.
pub(crate) struct Agent {
    pub machine: AgentMachine,
    pub state_file: AgentStateFile,
    pub server: Box<dyn ManagedServer>,
    pub reports: mpsc::UnboundedSender<TaskReport>,
    pub guard: FencerHandle,
    pub peer_probes: PeerProbes,
    pub gauges: regent_core::role::observe::InstanceGauges,
    /// When the logins to the other instances were tried last.
    pub peer_logins_tested_at: Option<ClockReading>,
    pub status: StatusPublisher,
    pub ticker: Ticker,
    /// Asks for a query of the server's state now.
    pub poll_now: Arc<Notify>,
    /// A drill keeps the link down until then.
    pub disconnected_until: watch::Sender<Instant>,
    /// Tells the link [`Machine::least_ttl_ms`].
    pub least_ttl_ms: watch::Sender<u64>,
    pub link: CoordinatorLink,
    /// The address at which routers ask for this instance's role.
    pub health_check_address: String,
    /// The task of the last step.
    pub step: Option<JoinHandle<()>>,
    /// When the machine wants its next tick; `None`: it has ended.
    pub next_tick_at: Option<Instant>,
}

/// The loop's handles on the link to the nodes.
#[derive(Default)]
pub(crate) struct CoordinatorLink {
    pub session: Option<SessionLease>,
    /// The session that waits for the machine's hello.
    pub pending_session: Option<(SessionLease, oneshot::Sender<AgentStart>)>,
    pub sender: Option<AgentSender>,
    /// A message could not be sent, and the machine does not know that yet.
    pub is_broken: bool,
    /// Why the agent was last detached. The log names each reason once.
    pub disconnect_reason: String,
    pub refusals: StartRefusals,
}

impl Agent {
    /// Runs until told to end. The server goes on under the fencer.
    ///
    /// # Errors
    /// [`StartError::FencerGone`], [`StartError::DataReplaced`], [`StartError::FencerOutdated`].
    pub async fn run(
        mut self,
        mut heard: mpsc::Receiver<LinkMessage>,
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
                Some(()) = shutdown.recv() => {
                    if let Some(postgres) = self.server.postgres() {
                        postgres.executor.is_host_stopping = true;
                    }
                    AgentEvent::HostStops
                }
                Some(heard) = heard.recv() => self.handle_link_message(heard),
                Some(news) = news.recv() => self.handle_fencer_event(news)?,
                Some(report) = reports.recv() => self.handle_task_report(report)?,
                () = self.peer_probes.changed() => AgentEvent::Probed(ProbeOutcome::NeighbourChanged),
                () = &mut tick => AgentEvent::Tick,
            };
            self.drive(event);
            if self.machine.may_exit() {
                self.leave_running().await;
                return Ok(());
            }
            let is_idle = self.step.as_ref().is_none_or(|it| it.is_finished());
            // A new start would forget a SIGTERM.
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

    /// Whether the agent starts again now, because only its start binds another fencer.
    pub(crate) fn should_replace_fencer(&self) -> bool {
        self.guard.can_be_replaced() && self.machine.may_replace_fencer()
    }

    pub(crate) fn update_probed_peers(&mut self) {
        let Some(knocker) = self.server.peer_prober() else { return };
        let neighbours = self.machine.peers_to_probe().into_iter();
        let neighbours = neighbours.map(|one| (one.name.clone(), one.address.clone()));
        self.peer_probes.set_peers(&knocker, &neighbours.collect(), &self.ticker);
    }

    /// Leaves the server to its fencer, and the lease to the next start of the agent.
    async fn leave_running(&mut self) {
        if self.machine.is_assigned_primary() {
            // The fencer answers in order, so it has the last deadline when it answers this.
            let _ = tokio::time::timeout(FENCER_EXIT_TIMEOUT, self.guard.refresh_status()).await;
            self.link.session.iter().for_each(SessionLease::abandon);
        }
    }

    /// Gives the machine an event, and then the answers to its effects.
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
            session: self.link.session.as_ref().map(|session| session.facts(self.machine.grant())),
            fencer: self.guard.facts(),
            is_disk_stalled: self.state_file.is_stalled(),
            upstream_answered_ms: upstream.and_then(|one| self.peer_probes.answered_ms(&one.name)),
            now: regent_fencer::clock::now(),
        }
    }

    /// Stops the server in order, and then the fencer.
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
