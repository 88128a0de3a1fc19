//! Executes the effects that the agent's state machine requests. Only writing the agent state file
//! blocks the main loop.

use std::time::Duration;

use regent_core::agent::machine::{AgentEffect, AgentEvent, StepJob};
use regent_core::id::Revision;
use regent_core::role::observe::{InstanceStatusReport, InstanceVersions};
use regent_engine::ServerProcess;
use regent_rpc::client::{AgentSender, SessionLease};
use tokio::time::Instant;

use crate::report::TaskReport;
use crate::runtime::Agent;
use crate::runtime::notices;

/// How long the agent keeps reporting what a rewind discarded, so that the report survives a period
/// without a Raft leader.
const LOSS_REPORT_PERIOD: std::time::Duration = std::time::Duration::from_secs(3_600);

impl Agent {
    /// Executes one effect, and returns the resulting event if the state machine needs it
    /// immediately.
    pub(crate) fn execute_effect(&mut self, effect: AgentEffect) -> Option<AgentEvent> {
        match effect {
            AgentEffect::Store(book) => {
                return Some(AgentEvent::Stored(
                    self.state_file.store(*book).map_err(|error| error.to_string()),
                ));
            }
            AgentEffect::Turn => return Some(AgentEvent::Tick),
            AgentEffect::Sleep(time) => {
                self.next_tick_at = Some(Instant::now() + Duration::from_micros(time.0))
            }
            AgentEffect::Exit => self.next_tick_at = None,
            AgentEffect::Log(notice) => notices::log(notice),

            AgentEffect::Hello(start) => {
                let (session, answer) = self.link.pending_session.take()?;
                self.link.session = Some(session);
                let _ = answer.send(*start);
            }
            AgentEffect::Ask(number, ask) => self.send(|sender| sender.ask(number, ask).is_ok()),
            AgentEffect::Observe { observation, with_renewal } => {
                self.send_observation(*observation, with_renewal)
            }
            AgentEffect::Carry(report) => self.session()?.set_report(report.map(|report| *report)),
            AgentEffect::Granted(mark) => self.session()?.granted(mark),
            AgentEffect::SetRenewalSchedule(rate) => self.session()?.set_renewal_rate(rate),
            AgentEffect::CutLink(time) => {
                self.link.sender = None;
                self.disconnected_until
                    .send_replace(Instant::now() + Duration::from_micros(time.0));
            }

            AgentEffect::Arm(arm) => self.guard.queue_deadline(arm),
            AgentEffect::Disarm(None) => self.guard.disarm(),
            AgentEffect::Disarm(Some(pause)) => self.guard.disarm_for_pause(pause),

            AgentEffect::Begin(job) => self.start_step(*job),
            AgentEffect::Abort => self.step.take()?.abort(),
            AgentEffect::Inspect => {
                let (found, reports) = (self.server.inspect(), self.reports.clone());
                regent_tasks::spawn(async move {
                    let _ = reports.send(TaskReport::Inspected(found.await));
                });
            }
            AgentEffect::Reload(id) => self.reload(id),
            AgentEffect::EndStream(pid) => self.end_stream(pid),
            AgentEffect::KillPostmaster => self.kill_postmaster(),

            AgentEffect::Reconfigure => {
                self.status.page.lock().roster.apply_instruction(self.machine.instruction()?);
                self.update_probed_peers();
                self.server.postgres()?.reconfigure(&self.machine);
            }
            AgentEffect::PollServer => self.poll_now.notify_one(),
            AgentEffect::ProbePeers => self.peer_probes.probe_now(),
            AgentEffect::Certify(set) => {
                _ = self.server.postgres()?.tasks.test_commits.send_replace(set)
            }
            AgentEffect::Nudge(is_requested) => {
                _ = self.server.postgres()?.tasks.async_commits.send_replace(is_requested)
            }
            AgentEffect::Checkpoint(operation) => match self.server.postgres() {
                Some(postgres) => _ = postgres.tasks.prepare_switchover.send_replace(operation),
                None => _ = self.reports.send(TaskReport::Prepared(operation?)),
            },
            AgentEffect::SetPollMode { poll_mode, allows_rare_commits } => {
                self.ticker.set_poll_mode(poll_mode, allows_rare_commits)
            }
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

    fn send_observation(&mut self, mut seen: InstanceStatusReport, with_renewal: bool) {
        seen.peer_probes = self.peer_probes.latest_results();
        let self_test_age_ms =
            self.peer_logins_tested_at.map(|at| regent_fencer::clock::now().since(at).as_ms());
        seen.gauges =
            regent_core::role::observe::InstanceGauges { self_test_age_ms, ..self.gauges };
        seen.logical_slots = self.logical_slots.clone().map(|(at, mut sample)| {
            sample.age_ms = regent_fencer::clock::now().since(at).as_ms();
            sample
        });
        if let Some(postgres) = self.server.postgres() {
            seen.lacks_site_slot = postgres.executor.member.lacks_slot();
            seen.discarded = postgres.executor.engine.discarded(LOSS_REPORT_PERIOD);
            seen.ended_at_fork = postgres.executor.engine.ended_at_fork();
        }
        let agent = regent_rpc::release::version().to_owned();
        seen.versions = InstanceVersions { agent, fencer: self.guard.version() };
        seen.health_check_address.clone_from(&self.health_check_address);
        let mut page = self.status.page.lock();
        page.roster.apply_probe_results(&seen.peer_probes);
        seen.restore_windows.clone_from(&page.restorable);
        drop(page);
        if let Some(session) = self.session().filter(|_| with_renewal) {
            session.piggyback_renewal();
        }
        self.send(|sender| sender.observe(seen).is_ok());
    }

    fn start_step(&mut self, job: StepJob) {
        // The agent is about to exit to replace its fencer, and will run this step after it
        // restarts.
        if self.should_replace_fencer() {
            self.step = None;
            return;
        }
        let (id, reports, step) =
            (job.id, self.reports.clone(), self.server.step(job, &self.machine));
        self.step = Some(regent_tasks::spawn(async move {
            let _ =
                reports.send(TaskReport::Done(id, step.await.map_err(|error| error.to_string())));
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
                let _ = reports.send(TaskReport::NotReloaded(id));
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
            let kill = regent_tasks::spawn_blocking(move || guard.pid_namespace().kill(pid?).ok());
            if !matches!(kill.await, Ok(Some(()))) {
                tracing::warn!("cannot kill the postmaster for the drill");
            }
        });
    }
}
