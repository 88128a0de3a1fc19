//! The shell of the agent's loop: it waits for events, and drives [`Machine`] with them.
//!
//! It must never wait in the loop for anything but the notebook's fsync. Whatever may hang, such as a server,
//! a step or a node, runs beside the loop and reports back.

use std::sync::Arc;
use std::time::Duration;

use regent_core::agent::machine::{Event, Facts, Machine, Sense};
use regent_core::role::AgentStart;
use regent_core::time::Reading;
use regent_rpc::client::{AgentSender, SessionLease};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::beat::Beat;
use crate::guard::{Guard, News};
use crate::link::Heard;
use crate::notes::Notes;
use crate::peer_probe::Sights;
use crate::refusals::Refusals;
use crate::report::Report;
use crate::server::Server;
use crate::start_error::StartError;
use crate::status::Status;

/// After this time the orderly stop of a standby, at the shutdown of its host, ends in a kill.
const STOP_WITHIN: Duration = Duration::from_secs(30);
/// An agent that exits waits at most this long for its fencer to take the last deadline.
const FENCER_WITHIN: Duration = Duration::from_millis(500);

/// The machine, and the means to carry out its effects.
pub(crate) struct Agent {
    pub machine: Machine,
    pub notes: Notes,
    pub server: Box<dyn Server>,
    pub reports: mpsc::UnboundedSender<Report>,
    pub guard: Guard,
    pub sights: Sights,
    pub gauges: regent_core::role::observe::Gauges,
    /// When the logins to the other instances were tried last.
    pub tried_at: Option<Reading>,
    pub status: Status,
    pub beat: Beat,
    /// Asks for a query of the server's state now.
    pub look: Arc<Notify>,
    /// A drill keeps the link down until then.
    pub cut: watch::Sender<Instant>,
    /// Tells the link [`Machine::least_ttl_ms`].
    pub least_ttl_ms: watch::Sender<u64>,
    pub link: Link,
    /// The address at which routers ask for this instance's role.
    pub check: String,
    /// The task of the last step.
    pub step: Option<JoinHandle<()>>,
    /// When the machine wants its next tick; `None`: it has ended.
    pub wake: Option<Instant>,
}

/// The loop's handles on the link to the nodes.
#[derive(Default)]
pub(crate) struct Link {
    pub session: Option<SessionLease>,
    /// The session that waits for the machine's hello.
    pub opened: Option<(SessionLease, oneshot::Sender<AgentStart>)>,
    pub sender: Option<AgentSender>,
    /// A message could not be sent, and the machine does not know that yet.
    pub is_broken: bool,
    /// Why the agent was last detached. The log names each reason once.
    pub detached_for: String,
    pub refusals: Refusals,
}

impl Agent {
    /// Runs until told to end. The server goes on under the fencer.
    ///
    /// # Errors
    /// [`StartError::FencerGone`], [`StartError::DataReplaced`], [`StartError::FencerOutdated`].
    pub async fn run(
        mut self,
        mut heard: mpsc::Receiver<Heard>,
        mut news: mpsc::UnboundedReceiver<News>,
        mut reports: mpsc::UnboundedReceiver<Report>,
        stop: impl Future<Output = ()>,
        mut shutdown: tokio::signal::unix::Signal,
    ) -> Result<(), StartError> {
        let tick = tokio::time::sleep(Duration::ZERO);
        tokio::pin!(stop, tick);
        let mut is_stopping = false;
        while let Some(wake) = self.wake {
            tick.as_mut().reset(wake);
            let event = tokio::select! {
                () = &mut stop, if !is_stopping => {
                    is_stopping = true;
                    Event::AgentStops
                }
                Some(()) = shutdown.recv() => {
                    if let Some(postgres) = self.server.postgres() {
                        postgres.tools.host_stops = true;
                    }
                    Event::HostStops
                }
                Some(heard) = heard.recv() => self.heard(heard),
                Some(news) = news.recv() => self.news(news)?,
                Some(report) = reports.recv() => self.reported(report)?,
                () = self.sights.news() => Event::Sensed(Sense::NeighbourChanged),
                () = &mut tick => Event::Tick,
            };
            self.drive(event);
            if self.machine.may_exit() {
                self.leave_running().await;
                return Ok(());
            }
            let is_idle = self.step.as_ref().is_none_or(|it| it.is_finished());
            // A new start would forget a SIGTERM.
            if is_idle && !is_stopping && self.replaces_fencer() {
                tracing::info!(
                    "Regent's watchdog process (the fencer) is outdated; restarting the \
                    agent to replace it"
                );
                return Err(StartError::FencerOutdated);
            }
            if let Some(news) =
                self.server.postgres().and_then(|it| it.look_after_site(&self.machine))
            {
                self.drive(news);
            }
            self.least_ttl_ms.send_replace(self.machine.least_ttl_ms());
            self.aim_probes();
            if let Some(postgres) = self.server.postgres() {
                postgres.look_after(&self.machine);
            }
            self.status.publish(&self.machine, &self.guard);
        }
        if let Some(session) = &self.link.session
            && self.machine.must_let_lease_lapse()
        {
            session.abandon();
        }
        self.stop_all().await;
        Ok(())
    }

    /// Whether the agent starts again now, because only its start binds another fencer.
    pub(crate) fn replaces_fencer(&self) -> bool {
        self.guard.can_be_replaced() && self.machine.may_replace_fencer()
    }

    pub(crate) fn aim_probes(&mut self) {
        let Some(knocker) = self.server.knocker() else { return };
        let neighbours = self.machine.neighbours().into_iter();
        let neighbours = neighbours.map(|one| (one.name.clone(), one.address.clone()));
        self.sights.aim(&knocker, &neighbours.collect(), &self.beat);
    }

    /// Leaves the server to its fencer, and the lease to the next start of the agent.
    async fn leave_running(&mut self) {
        if self.machine.leads() {
            // The fencer answers in order, so it has the last deadline when it answers this.
            let _ = tokio::time::timeout(FENCER_WITHIN, self.guard.look()).await;
            self.link.session.iter().for_each(SessionLease::abandon);
        }
    }

    /// Gives the machine an event, and then the answers to its effects.
    fn drive(&mut self, event: Event) {
        let mut next = Some(event);
        while let Some(event) = next.take().filter(|_| self.wake.is_some()) {
            let facts = self.facts();
            for effect in self.machine.on(event, facts) {
                next = self.carry_out(effect);
            }
            if next.is_none() && std::mem::take(&mut self.link.is_broken) {
                next = Some(Event::Detached);
            }
        }
    }

    fn facts(&mut self) -> Facts {
        let upstream = self.machine.instruction().and_then(|told| told.upstream());
        Facts {
            session: self.link.session.as_ref().map(|session| session.facts(self.machine.grant())),
            fencer: self.guard.facts(),
            is_disk_stalled: self.notes.is_stalled(),
            upstream_answered_ms: upstream.and_then(|one| self.sights.answered_ms(&one.name)),
            now: regent_fencer::clock::now(),
        }
    }

    /// Stops the server in order, and then the fencer.
    async fn stop_all(&mut self) {
        let stopped = self.server.stop(STOP_WITHIN);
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
