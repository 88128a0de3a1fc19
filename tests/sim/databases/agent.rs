//! The simulated I/O layer of an agent. It drives the real agent state machine and applies the
//! resulting effects to the models.

use std::collections::BTreeMap;

use regent_core::agent::machine::{
    AgentEffect, AgentEvent, AgentFacts, AgentMachine, AgentNotice, AgentSetup, FencerFacts,
    ServerExitRecord, SessionFacts,
};
use regent_core::agent::{AgentState, LocalInstanceState, RenewalReports, idle_polling};
use regent_core::authz::{AccessRole, Principal};
use regent_core::command::StateCommand;
use regent_core::id::{Epoch, Nonce, RenewalNumber, Revision, SessionId};
use regent_core::lease::HolderClock;
use regent_core::lease::holder::EpochStatus;
use regent_core::mutant::{Mutant, is_rule_disabled};
use regent_core::role::observe::{InstanceStatusReport, PeerReachability};
use regent_core::role::{
    AgentStartReport, DesiredRole, FencerGuarantee, LeaseHolderInstant, MachineBoot,
    PrimaryStopInstant,
};
use regent_core::time::{ClockReading, Micros};

use super::background_probes::found;
use super::cutovers::Part;
use super::host::{FENCE_BUDGET_MS, Status};
use super::net::End;
use super::plan::{index_of, instance_name};
use super::steps::OnReturn;
use super::world::{Place, World};
use crate::agents::machine::{MS, SECOND, Time};

const REPORT_EVERY: Micros = Micros::from_ms(200);
/// Probes run as seldom as those of a calm agent.
pub(super) const PROBE_EVERY: Time = idle_polling::idle_report_interval(REPORT_EVERY).0;

/// An open session.
pub struct Open {
    pub(super) clock: HolderClock,
    pub(super) id: SessionId,
    pub(super) ttl_ms: u64,
    /// The renewal whose acknowledgement extended it last.
    pub(super) extended: u64,
    /// Since when no renewal was answered.
    pub(super) unanswered: Option<Time>,
    /// What its renewals say.
    pub(super) reports: RenewalReports,
}

impl Open {
    /// Whether the session holds nothing any more: it ended, or its right ran out for good (C1).
    pub(super) fn is_over(&mut self, mark: Revision, now: ClockReading) -> bool {
        let epoch = Epoch { incarnation: 1, revision: mark };
        self.clock.session_end_reason().is_some()
            || mark.0 > 0 && self.clock.epoch_status(now, epoch) == EpochStatus::Over
    }
}

/// The last probe of a neighbour.
pub struct Tried {
    pub(super) answered: Option<Time>,
    pub(super) refused: bool,
    pub(super) tried: Time,
}

/// One start of an agent.
pub struct Agent {
    pub life: u64,
    pub machine: AgentMachine,
    /// Its loop does nothing until then: it waits for a disk, or the whole process stands still.
    pub frozen_until: Time,
    /// Its page does not answer until then, either.
    pub silent_until: Time,
    /// The last answer of its fencer.
    pub fencer: Status,
    pub commits: BTreeMap<u64, OnReturn>,
    pub(super) nonce: Nonce,
    pub(super) node: usize,
    pub(super) session: Option<Open>,
    /// The session that waits for the machine's hello.
    pub(super) opened: Option<Open>,
    /// The start that the machine presented last.
    pub(super) hello: Option<Box<AgentStartReport>>,
    pub(super) stream: Option<u64>,
    pub(super) sights: BTreeMap<usize, Tried>,
    pub(super) is_polling: bool,
    pub(super) canary: Option<Revision>,
    pub(super) certifying: bool,
    /// Counts the orders to begin or end nudges. While it is odd, the agent makes them.
    pub(super) nudges: u64,
    pub(super) checkpoint: Option<Revision>,
    pub(super) renewals: u64,
    pub(super) linking: u64,
    /// The session that is being opened.
    pub(super) opening: u64,
    pub(super) cutover: Part,
    /// For how long it stays down after a deliberate stop.
    pub(super) down_for: Time,
    /// When the machine wants its next tick, and when the next timer fires.
    wake: Time,
    timer: Time,
}

impl Agent {
    /// Shows what the agent waits for.
    pub fn description(&self) -> String {
        let session = self.session.as_ref().map(|open| {
            let (void, due) = (open.clock.session_end_reason(), open.clock.next_renewal_at());
            (open.id, void, due, open.clock.valid_until(), open.extended)
        });
        let (stream, mark, step) =
            (self.stream, self.machine.lease_grant_revision(), self.machine.running_step());
        let (page, frozen) = (&self.machine.local_status().summary, self.frozen_until);
        format!(
            "session {session:?} stream {stream:?} mark {mark:?} {step:?} {page:?} frozen until {frozen}"
        )
    }
}

impl World {
    pub(super) fn agent(&mut self, i: usize) -> &mut Agent {
        self.hosts[i].agent.as_mut().expect("only an agent that lives does anything")
    }

    pub fn agent_place(&self, i: usize) -> Place {
        Place::Agent(i, self.hosts[i].agent.as_ref().map_or(0, |agent| agent.life))
    }

    /// An agent starts.
    pub fn born(&mut self, i: usize) {
        if self.hosts[i].agent.is_some() || !self.hosts[i].up {
            return;
        }
        let (life, disk, fresh) =
            (self.fresh(), self.fresh(), self.random.between(1, u64::MAX - 1));
        let book = self.hosts[i].book.clone();
        let mut book = book.unwrap_or_else(|| AgentState { disk, ..AgentState::default() });
        let nonce = book.begin_start(Nonce(fresh));
        self.hosts[i].book = Some(book.clone());
        self.launch_fencer(i);
        let host = &self.hosts[i];
        let mut local = LocalInstanceState::new(instance_name(host.name));
        local.record_data_directory(found(&host.dir));
        match host.runs_fenced() {
            true => local.record_server_adopted(),
            false => local.is_exit_proven = host.is_proven(),
        }
        if let Some((asked, seen)) = self.observe_server(i) {
            local.record_poll(asked, seen, asked);
        }
        let (now, status) = (host.machine.read(self.now), host.status());
        let facts = AgentFacts {
            now,
            fencer: self.fencer_facts(i, status, nonce),
            ..AgentFacts::default()
        };
        let setup = AgentSetup {
            nonce,
            fence_budget_ms: FENCE_BUDGET_MS,
            report_interval: REPORT_EVERY,
            host_id: None,
        };
        self.hosts[i].agent = Some(Agent {
            life,
            machine: AgentMachine::new(setup, book, local, facts),
            frozen_until: 0,
            silent_until: 0,
            fencer: status,
            commits: BTreeMap::new(),
            nonce,
            node: self.random.index(self.coord.nodes.len()),
            session: None,
            opened: None,
            hello: None,
            stream: None,
            sights: BTreeMap::new(),
            is_polling: false,
            canary: None,
            certifying: false,
            nudges: 0,
            checkpoint: None,
            renewals: 0,
            linking: 0,
            opening: 0,
            cutover: Part::default(),
            down_for: 0,
            wake: 0,
            timer: Time::MAX,
        });
        self.say(|| format!("{i}: an agent starts, {nonce:?}"));
        let place = self.agent_place(i);
        self.later(MS, place, move |world| world.drive(i, AgentEvent::Tick));
        self.later(2 * MS, place, move |world| world.observes(i));
        self.later(3 * MS, place, move |world| world.probes(i));
        self.link_after(i, MS);
    }

    /// An agent ends; what runs goes on running under the fencer. Its sockets close.
    pub fn die(&mut self, i: usize) {
        if self.hosts[i].agent.is_some() {
            let wait = self.random.between(20 * MS, 3 * SECOND);
            self.die_for(i, wait);
        }
    }

    /// The same, and the next agent starts after `wait`.
    pub fn die_for(&mut self, i: usize, wait: Time) {
        if self.hosts[i].agent.take().is_none() {
            return;
        }
        for id in self.streams_of(End::Instance(i)) {
            self.later(2 * MS, Place::World, move |world| world.end_stream(id));
        }
        self.later(wait, Place::Host(i), move |world| world.born(i));
    }

    /// Gives the machine an event, and then the answers to its effects. No effect may call this.
    pub fn drive(&mut self, i: usize, event: AgentEvent) {
        let mut next = Some(event);
        while let Some(event) = next.take() {
            let facts = self.facts(i);
            for effect in self.agent(i).machine.handle_event(event, facts) {
                next = self.carry_out(i, effect);
            }
        }
        self.direct_worker(i);
        if self.agent(i).machine.may_exit() {
            let (place, wait) = (self.agent_place(i), self.agent(i).down_for);
            self.later(MS, place, move |world| world.die_for(i, wait));
        }
    }

    fn facts(&mut self, i: usize) -> AgentFacts {
        let (real, now) = (self.now, self.hosts[i].machine.read(self.now));
        let (status, nonce) = (self.agent(i).fencer, self.agent(i).nonce);
        let fencer = self.fencer_facts(i, status, nonce);
        let agent = self.agent(i);
        let grant = agent.machine.lease_grant_revision();
        let session = agent.session.as_mut().map(|open| {
            SessionFacts::read(
                &mut open.clock,
                &open.reports,
                RenewalNumber(open.extended),
                grant,
                now,
            )
        });
        let upstream = agent.machine.instruction().and_then(|description| description.upstream());
        let answered = upstream.and_then(|one| agent.sights.get(&index_of(&one.name))?.answered);
        let upstream_answered_ms = answered.map(|at| (real - at) / MS);
        AgentFacts { now, session, fencer, is_disk_stalled: false, upstream_answered_ms }
    }

    /// The deadline is that of the fencer's last answer, `status`. Each start of the agent takes the fencer
    /// for a new run, so that a restarted agent is a stranger to the lease (E2), except in the profile
    /// `maintenance`.
    fn fencer_facts(&self, i: usize, status: Status, start: Nonce) -> FencerFacts {
        let host = &self.hosts[i];
        let is_same_run = self.options.profile == super::Profile::Maintenance;
        let run = if is_same_run { Nonce(host.boot << 32 | host.fencer.life) } else { start };
        let last_end = host.fencer.receipt.as_ref().map(|receipt| ServerExitRecord {
            sequence: receipt.sequence,
            written_by: if receipt.fencer == Nonce(host.fencer.life) { run } else { Nonce(0) },
            at: PrimaryStopInstant {
                boot: MachineBoot(receipt.boot_id.parse().unwrap_or(0)),
                at: LeaseHolderInstant(receipt.ended_at.boottime_us),
            },
        });
        FencerFacts {
            run,
            boot: MachineBoot(host.boot),
            is_armed: self.plan.armed() == FencerGuarantee::Armed,
            is_busy: host.runs_fenced(),
            // Any instant before the present one tells two runs of the server apart.
            started_at: host
                .server
                .as_ref()
                .filter(|it| it.fenced)
                .map(|it| ClockReading::at_us(it.run)),
            runs_without_deadline: status.unbounded,
            deadline_number: status.lease.number,
            deadline: status.lease.until,
            pause: status.lease.pause,
            last_end,
            ..FencerFacts::default()
        }
    }

    fn carry_out(&mut self, i: usize, effect: AgentEffect) -> Option<AgentEvent> {
        let place = self.agent_place(i);
        match effect {
            AgentEffect::Store(book) => return Some(self.store(i, *book)),
            AgentEffect::Turn => return Some(AgentEvent::Tick),
            AgentEffect::Sleep(time) => self.sleep(i, time.0),
            AgentEffect::Log(notice) => self.notice(i, &notice),
            AgentEffect::Hello(start) => self.hello(i, start),
            AgentEffect::Ask(number, ask) => {
                let stream = self.agent(i).stream?;
                self.ask(stream, number, ask);
            }
            AgentEffect::Observe { observation, with_renewal } => {
                self.send_observation(i, *observation, with_renewal)
            }
            AgentEffect::Carry(report) => {
                self.agent(i).session.as_mut()?.reports.set_next_report(report.map(|it| *it))
            }
            AgentEffect::Granted(revision) => {
                self.agent(i)
                    .session
                    .as_mut()?
                    .clock
                    .record_grant(Epoch { incarnation: 1, revision });
                self.plan_renewal(i);
            }
            AgentEffect::SetRenewalSchedule(schedule) => {
                if self.agent(i).session.as_mut()?.clock.set_renewal_rate(schedule) {
                    self.plan_renewal(i);
                }
            }
            AgentEffect::Arm(arm) => self.post_arm(i, arm),
            AgentEffect::Disarm(pause) => self.post_disarm(i, pause),
            AgentEffect::Begin(job) => self.later(0, place, move |world| world.deed(i, *job)),
            AgentEffect::Inspect => self.later(MS / 2, place, move |world| {
                world.drive(i, AgentEvent::Inspected(found(&world.hosts[i].dir)));
            }),
            AgentEffect::PollServer => self.poll_server(i),
            AgentEffect::ProbePeers => {
                self.later(MS, place, move |world| world.probe_neighbours(i))
            }
            AgentEffect::Certify(set) => self.certify(i, set),
            AgentEffect::Nudge(is_requested) => self.want_nudges(i, is_requested),
            AgentEffect::Checkpoint(operation) => self.want_checkpoint(i, operation),
            // The models of steps and probes ask the machine for its state.
            AgentEffect::Abort | AgentEffect::Reconfigure | AgentEffect::SetPollMode { .. } => {}
            // The host shuts down. A primary has stopped by now, and a standby keeps what it has flushed.
            AgentEffect::Exit => self.later(0, Place::Host(i), move |world| world.power_off(i)),
            AgentEffect::CutLink(_)
            | AgentEffect::KillPostmaster
            | AgentEffect::Reload(_)
            | AgentEffect::EndStream(_) => unreachable!("no profile causes {effect:?}"),
        }
        None
    }

    fn store(&mut self, i: usize, book: AgentState) -> AgentEvent {
        self.judge_agent_state(i, &book);
        let promises =
            book.directive.as_ref().is_some_and(|it| it.order.fence_to_acknowledge().is_some());
        if !is_rule_disabled(Mutant::PromiseSynced) || !promises {
            self.hosts[i].book = Some(book);
        }
        AgentEvent::Stored(Ok(()))
    }

    fn sleep(&mut self, i: usize, time: Time) {
        let wake = self.now + time;
        self.agent(i).wake = wake;
        if wake < self.agent(i).timer {
            self.set_tick(i);
        }
    }

    /// Timers fire late.
    fn set_tick(&mut self, i: usize) {
        let (now, late, place) =
            (self.now, self.random.between(5 * MS, 35 * MS), self.agent_place(i));
        let agent = self.agent(i);
        let timer = agent.wake;
        agent.timer = timer;
        self.later(timer - now + late, place, move |world| {
            let now = world.now;
            let agent = world.agent(i);
            if agent.timer != timer {
                return;
            }
            agent.timer = Time::MAX;
            if agent.wake > now { world.set_tick(i) } else { world.drive(i, AgentEvent::Tick) }
        });
    }

    fn notice(&mut self, i: usize, notice: &AgentNotice) {
        if !matches!(notice, AgentNotice::StepChosen(_)) {
            self.say(|| format!("{i}: {notice:?}"));
        }
        let stats = &mut self.check.stats;
        match notice {
            AgentNotice::StaleDirective { .. } => stats.stale += 1,
            AgentNotice::StaleCutoverOrder => stats.cutovers.late_orders += 1,
            AgentNotice::Paused(_) => stats.paused += 1,
            AgentNotice::Grace => stats.graces += 1,
            AgentNotice::Directed(directive)
                if matches!(directive.order, DesiredRole::Detach { .. }) =>
            {
                self.after_detach(i);
            }
            _ => {}
        }
    }

    fn send_observation(&mut self, i: usize, mut seen: InstanceStatusReport, with_renewal: bool) {
        let (now, read) = (self.now, self.hosts[i].machine.read(self.now));
        let agent = self.agent(i);
        let Some(stream) = agent.stream else { return };
        let sight = |(other, it): (&usize, &Tried)| PeerReachability {
            instance: instance_name(*other),
            last_answer_age_ms: it.answered.map(|at| (now - at) / MS),
            refused: it.refused,
            last_attempt_age_ms: (now - it.tried) / MS,
        };
        seen.peer_probes = agent.sights.iter().map(sight).collect();
        if with_renewal
            && agent.session.as_mut().is_some_and(|open| open.clock.piggyback_renewal(read))
        {
            self.plan_renewal(i);
        }
        self.observe(stream, seen);
    }

    /// An operator sends a command.
    pub fn person(&mut self, command: &StateCommand) {
        let leader = self.coord.leader;
        let by = Principal::new(AccessRole::Operator, "ann");
        self.propose(leader, by, command, Box::new(|_, _| {}));
    }
}
