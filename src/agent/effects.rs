//! Carries out the effects of the machine. Only the write of the notebook blocks.

use std::time::Duration;

use regent_core::agent::machine::{Effect, Event, Job};
use regent_core::id::Revision;
use regent_core::role::observe::{Observation, Versions};
use regent_engine::ServerProcess;
use regent_rpc::client::{AgentSender, SessionLease};
use tokio::time::Instant;

use crate::notices;
use crate::report::Report;
use crate::run::Agent;

/// The agent repeats the count of a rewind for so long, so that it outlasts a time without a leader.
const REPORT_LOSS_FOR: std::time::Duration = std::time::Duration::from_secs(3_600);

impl Agent {
    /// Returns the answer, for an effect that needs one at once.
    pub(crate) fn carry_out(&mut self, effect: Effect) -> Option<Event> {
        match effect {
            Effect::Store(book) => {
                return Some(Event::Stored(
                    self.notes.store(*book).map_err(|error| error.to_string()),
                ));
            }
            Effect::Turn => return Some(Event::Tick),
            Effect::Sleep(time) => self.wake = Some(Instant::now() + Duration::from_micros(time.0)),
            Effect::Exit => self.wake = None,
            Effect::Log(notice) => notices::log(notice),

            Effect::Hello(start) => {
                let (session, answer) = self.link.opened.take()?;
                self.link.session = Some(session);
                let _ = answer.send(*start);
            }
            Effect::Ask(number, ask) => self.send(|sender| sender.ask(number, ask).is_ok()),
            Effect::Observe { seen, with_renewal } => self.observe(*seen, with_renewal),
            Effect::Carry(report) => self.session()?.carry(report.map(|report| *report)),
            Effect::Granted(mark) => self.session()?.granted(mark),
            Effect::Pace(pace) => self.session()?.set_pace(pace),
            Effect::CutLink(time) => {
                self.link.sender = None;
                self.cut.send_replace(Instant::now() + Duration::from_micros(time.0));
            }

            Effect::Arm(arm) => self.guard.post_arm(arm),
            Effect::Disarm(None) => self.guard.disarm(),
            Effect::Disarm(Some(pause)) => self.guard.disarm_for(pause),

            Effect::Begin(job) => self.begin(*job),
            Effect::Abort => self.step.take()?.abort(),
            Effect::Inspect => {
                let (found, reports) = (self.server.inspect(), self.reports.clone());
                regent_tasks::spawn(async move {
                    let _ = reports.send(Report::Inspected(found.await));
                });
            }
            Effect::Reload(id) => self.reload(id),
            Effect::EndStream(pid) => self.end_stream(pid),
            Effect::KillPostmaster => self.kill_postmaster(),

            Effect::Reconfigure => {
                self.status.page.lock().roster.take(self.machine.instruction()?);
                self.aim_probes();
                self.server.postgres()?.reconfigure(&self.machine);
            }
            Effect::Look => self.look.notify_one(),
            Effect::LookAtNeighbours => self.sights.hurry(),
            Effect::Certify(set) => _ = self.server.postgres()?.tasks.canary.send_replace(set),
            Effect::Nudge(is_wanted) => {
                _ = self.server.postgres()?.tasks.nudge.send_replace(is_wanted)
            }
            Effect::Checkpoint(operation) => match self.server.postgres() {
                Some(postgres) => _ = postgres.tasks.prepare.send_replace(operation),
                None => _ = self.reports.send(Report::Prepared(operation?)),
            },
            Effect::Tempo { tempo, commits_seldom } => self.beat.set(tempo, commits_seldom),
        }
        None
    }

    fn session(&self) -> Option<&SessionLease> {
        self.link.session.as_ref()
    }

    fn send(&mut self, send: impl FnOnce(&AgentSender) -> bool) {
        if !self.link.sender.as_ref().is_some_and(send) {
            (self.link.sender, self.link.is_broken) = (None, true);
        }
    }

    fn observe(&mut self, mut seen: Observation, with_renewal: bool) {
        seen.sights = self.sights.now();
        let trial_age_ms = self.tried_at.map(|at| regent_fencer::clock::now().since(at).as_ms());
        seen.gauges = regent_core::role::observe::Gauges { trial_age_ms, ..self.gauges };
        if let Some(postgres) = self.server.postgres() {
            seen.lacks_site_slot = postgres.tools.member.lacks_slot();
            seen.discarded = postgres.tools.engine.discarded(REPORT_LOSS_FOR);
            seen.ended_at_fork = postgres.tools.engine.ended_at_fork();
        }
        let agent = regent_rpc::release::version().to_owned();
        seen.versions = Versions { agent, fencer: self.guard.version() };
        seen.check.clone_from(&self.check);
        let mut page = self.status.page.lock();
        page.roster.saw(&seen.sights);
        seen.restorable.clone_from(&page.restorable);
        drop(page);
        if let Some(session) = self.session().filter(|_| with_renewal) {
            session.send_along();
        }
        self.send(|sender| sender.observe(seen).is_ok());
    }

    fn begin(&mut self, job: Job) {
        // The loop ends the agent now, and its next start takes this step.
        if self.replaces_fencer() {
            self.step = None;
            return;
        }
        let (id, reports, step) =
            (job.id, self.reports.clone(), self.server.step(job, &self.machine));
        self.step = Some(regent_tasks::spawn(async move {
            let _ = reports.send(Report::Done(id, step.await.map_err(|error| error.to_string())));
        }));
    }

    fn reload(&self, id: Revision) {
        let (guard, reports) = (self.guard.clone(), self.reports.clone());
        regent_tasks::spawn(async move {
            if let Err(error) = guard.reload().await {
                tracing::warn!(
                    %error,
                    "cannot make PostgreSQL reload its configuration; trying again"
                );
                let _ = reports.send(Report::NotReloaded(id));
            }
        });
    }

    fn end_stream(&self, pid: i32) {
        let guard = self.guard.clone();
        regent_tasks::spawn(async move {
            if let Err(error) = guard.terminate(pid).await {
                tracing::warn!(
                    %error,
                    pid,
                    "cannot disconnect a WAL receiver that Regent does not manage; trying again"
                );
            }
        });
    }

    fn kill_postmaster(&self) {
        let guard = self.guard.clone();
        regent_tasks::spawn(async move {
            let pid = guard.postmaster_pid().await;
            let kill = regent_tasks::spawn_blocking(move || guard.namespace().kill(pid?).ok());
            if !matches!(kill.await, Ok(Some(()))) {
                tracing::warn!("cannot kill the postmaster for the drill");
            }
        });
    }
}
