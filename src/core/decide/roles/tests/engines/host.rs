//! The real agent's machine over a fake engine, a fake fencer, and a link without delay.

use super::super::bench::{Bench, at, name, service};
use crate::agent::instruct::{Rows, instruction};
use crate::agent::machine::{
    Effect, Event, Facts, Glimpse, Job, Machine, Sense, ServerEnd, SessionFacts, Setup,
};
use crate::agent::messages::Ask;
use crate::agent::{Done, Found, Local, Notebook, SeenReceiver, Step};
use crate::authz::{Principal, Role};
use crate::command::{Command, FullRenewal, Lapsed, Renewal, RoleCommand, SessionCommand};
use crate::id::{InstanceName, Nonce, RenewalNumber, SessionId};
use crate::lease::holder::Standing;
use crate::reply::{RenewalOutcome, Reply};
use crate::role::lineage::{HistoryName, Holding};
use crate::role::observe::{Sender, Sight};
use crate::role::{HolderInstant, HolderReport, Lsn, StopInstant};
use crate::spec::Engine;
use crate::state::version::FEATURE_LEVEL;
use crate::time::{Micros, Reading};

#[derive(Clone, Debug, Default)]
pub struct Data {
    pub history: Option<u64>,
    /// The time of each write.
    pub writes: Vec<u64>,
}

#[derive(Clone, Debug, Default)]
pub struct Server {
    pub data: Data,
    pub is_primary: bool,
    pub is_open: bool,
    pub upstream: Option<InstanceName>,
    deadline: Option<Reading>,
}

pub struct Host {
    pub machine: Machine,
    pub server: Option<Server>,
    /// The data of the next start.
    pub snapshot: Data,
    /// Until then it reaches neither nodes nor other hosts.
    pub cut_until: u64,
    /// Until then its driver answers nothing.
    pub slow_until: u64,
    /// Until then steps end, but no look at the server returns.
    pub blind_until: u64,
    /// Until then its server runs a long command, and its driver says so.
    pub busy_until: u64,
    /// The result of each promotion, which then leaves the server a standby.
    pub failed_promotion: Option<Result<Done, String>>,
    /// What the last promotion was told of earlier ones.
    pub failed_grant_count: u32,
    pub sights: Vec<Sight>,
    facts: Facts,
    job: Option<Job>,
    carries: Option<HolderReport>,
    session: SessionId,
    /// The last renewal that the log took, and its time.
    renewed: (RenewalNumber, u64),
    ended_at: u64,
}

impl Data {
    fn holding(&self) -> Holding {
        let end = Lsn(self.writes.len() as u64);
        let unplaced = if self.writes.is_empty() { Holding::Empty } else { Holding::Unplaced };
        self.history.map_or(unplaced, |it| Holding::At(HistoryName(it), end))
    }
}

impl Host {
    pub fn new(who: &str, disk: u64, engine: Engine) -> Self {
        let (mut local, mut facts) = (Local::new(name(who)), Facts::default());
        (local.engine, facts.fencer.is_armed) = (engine, true);
        let system = u64::from(engine == Engine::Driver);
        local.discovered(Found::Cluster { system, generation: disk, is_standby: true });
        let report_every = Micros::from_ms(200);
        let setup = Setup { nonce: Nonce(1), fence_budget_ms: 250, report_every, host: None };
        Self {
            machine: Machine::new(setup, Notebook { disk, ..Notebook::default() }, local, facts),
            server: None,
            snapshot: Data::default(),
            cut_until: 0,
            slow_until: 0,
            blind_until: 0,
            busy_until: 0,
            failed_promotion: None,
            failed_grant_count: 0,
            sights: Vec::new(),
            facts,
            job: None,
            carries: None,
            session: SessionId(0),
            renewed: Default::default(),
            ended_at: 0,
        }
    }

    pub fn writes(&self) -> bool {
        self.server.as_ref().is_some_and(|it| it.is_primary && it.is_open)
    }

    fn principal(&self) -> Principal {
        Principal::new(Role::Agent, format!("s/{}", self.machine.me()))
    }

    pub fn crash(&mut self, bench: &mut Bench) {
        if self.server.take().is_some() {
            self.ended_at = bench.now;
            let end = ServerEnd {
                is_proven: true,
                is_in_order: false,
                is_fired: false,
                sequence: bench.now,
            };
            self.on(bench, Event::ServerEnded(end));
        }
    }

    pub fn tick(&mut self, bench: &mut Bench, senders: Vec<Sender>, streams: bool) {
        let now = at(bench.now);
        if self.server.as_ref().and_then(|it| it.deadline).is_some_and(|it| !now.is_before(it)) {
            self.crash(bench);
        }
        let answers = bench.now >= self.slow_until;
        if let Some(job) = self.job.take_if(|job| answers || job.step == Step::Kill) {
            let promotes = matches!(job.step, Step::Promote(_));
            if promotes {
                self.failed_grant_count = job.input.failed_grant_count;
            }
            let result = match self.failed_promotion.clone().filter(|_| promotes) {
                Some(result) => result,
                None => self.take(&job, bench.now).ok_or_else(|| "no server".to_owned()),
            };
            self.on(bench, Event::StepEnded(job.id, result));
        }
        if bench.now < self.busy_until {
            let (why, tried) = ("the server is busy".to_owned(), Micros(0));
            self.on(bench, Event::Sensed(Sense::LoginFailed { why, works: true, tried }));
        } else if std::mem::take(&mut self.busy_until) > 0 {
            self.on(bench, Event::Sensed(Sense::LoggedIn { took: Micros(0) }));
        }
        let sees = answers && bench.now >= self.blind_until.max(self.busy_until);
        if let Some(server) = self.server.clone().filter(|_| sees) {
            let receiver = |it| SeenReceiver {
                address: format!("{it}:5432"),
                streams,
                silent_ms: 0,
                head: Lsn(0),
            };
            let glimpse = match self.machine.local().engine {
                Engine::Exec => Glimpse::Healthy,
                _ => Glimpse::Server {
                    is_primary: server.is_primary,
                    is_open: server.is_open,
                    holding: server.data.holding(),
                    receiver: server.upstream.map(receiver),
                    senders,
                },
            };
            self.on(bench, Event::Sensed(Sense::Glimpsed(now, Box::new(glimpse))));
        }
        self.link(bench);
        self.on(bench, Event::Tick);
    }

    fn link(&mut self, bench: &mut Bench) {
        let is_open = bench.state.sessions().contains_key(&self.session);
        if is_open && bench.now > self.renewed.1 + 3_300 {
            let lapsed = vec![Lapsed { session: self.session, seen: self.renewed.0 }];
            bench.apply_as(
                &Principal::cluster(),
                Command::Session(SessionCommand::Expire { lapsed }),
            );
        }
        self.facts.session.take_if(|_| bench.now >= self.renewed.1 + 2_700);
        if bench.now < self.cut_until {
            return;
        }
        if !is_open {
            let open = SessionCommand::Open {
                ttl_ms: 3_000,
                renew_interval_ms: 300,
                fence_budget_ms: 250,
                nonce: Nonce(1),
                label: String::new(),
            };
            let Reply::SessionOpened { session, .. } =
                bench.apply_as(&self.principal(), Command::Session(open))
            else {
                panic!()
            };
            (self.session, self.renewed, self.carries) =
                (session, (RenewalNumber(0), bench.now), None);
            self.on(bench, Event::SessionOpened(session));
            self.on(bench, Event::Attached);
        }
        if self.machine.leads() || bench.now >= self.renewed.1 + 1_000 {
            self.renew(bench);
        }
        let mut told =
            instruction(&Rows::of(&bench.state, &service()), self.machine.me(), self.session)
                .unwrap();
        told.at.1 = bench.role().changed;
        if self.machine.instruction() != Some(&told) {
            self.on(bench, Event::Instructed(Box::new(told)));
        }
    }

    fn renew(&mut self, bench: &mut Bench) {
        let (acked, grant, until) = (self.renewed.0, self.machine.grant(), at(bench.now + 2_700));
        let (number, sent) = (RenewalNumber(acked.0 + 1), HolderInstant(bench.now * 1_000));
        let renewal =
            Renewal { session: self.session, nonce: Nonce(1), number, acked, known_grant: grant };
        let report = self.carries.clone().map(|it| Box::new(HolderReport { sent, ..it }));
        let command = Command::renew(&[FullRenewal { renewal, report }], FEATURE_LEVEL);
        let Reply::Renewed { outcomes, .. } = bench.apply_as(&Principal::cluster(), command) else {
            panic!()
        };
        if matches!(outcomes[0], RenewalOutcome::Extended { .. }) {
            self.renewed = (number, bench.now);
            self.facts.session = Some(SessionFacts {
                ttl_ms: 3_000,
                is_weak_committed: false,
                id: self.session,
                grant,
                standing: Standing::Held,
                deadline: Some((number, until)),
                heard_until: Some(until),
                if_renewed: until,
                renewed_at: Some(at(bench.now)),
                promised: None,
                committed_pause: None,
                is_hold_committed: false,
                is_settled: true,
                void: None,
            });
        }
    }

    fn take(&mut self, job: &Job, now: u64) -> Option<Done> {
        let (after, deadline) = (now, job.arm.map(|it| it.until));
        let position = |it: &Server| self.machine.notebook().lineage.position(it.data.holding());
        Some(match (&job.step, &mut self.server) {
            // F2: the fencer refuses a start whose deadline has passed.
            (Step::StartPrimary, _) if deadline.is_some_and(|it| !at(now).is_before(it)) => {
                return None;
            }
            (Step::StartStandby(None), None) => {
                self.server = Some(Server { data: self.snapshot.clone(), ..Server::default() });
                Done::StartedStandby { after, upstream: None }
            }
            (Step::StartPrimary, None) => {
                self.server =
                    Some(Server { is_primary: true, is_open: true, deadline, ..Server::default() });
                Done::StartedPrimary { after }
            }
            (Step::Kill | Step::ShutDown, server) => {
                let clean =
                    server.take().filter(|_| job.step == Step::ShutDown).as_ref().map(position);
                self.ended_at = now;
                Done::Stopped { is_proven: true, clean, is_closed: true }
            }
            (_, None) => return None,
            (Step::Detach, Some(server)) => {
                server.upstream = None;
                Done::Detached(Some(position(server)))
            }
            (Step::Follow(from), Some(server)) => {
                Done::Follows(server.upstream.insert(from.clone()).clone())
            }
            (Step::Promote(_), Some(server)) => {
                (server.is_primary, server.deadline, server.data.history) =
                    (true, deadline, Some(now));
                Done::Promoted(0)
            }
            (Step::Open, Some(server)) => {
                server.is_open = true;
                Done::Opened(Vec::new())
            }
            (Step::Close | Step::ShutReaders, Some(server)) => {
                // A program cannot be closed.
                server.is_open = self.machine.local().engine == Engine::Exec;
                Done::Closed
            }
            (step, _) => panic!("no such engine can do {step:?}"),
        })
    }

    fn on(&mut self, bench: &mut Bench, event: Event) {
        self.facts.now = at(bench.now);
        let mut events = std::collections::VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            for effect in self.machine.on(event, self.facts) {
                match effect {
                    Effect::Store(_) => events.push_front(Event::Stored(Ok(()))),
                    Effect::Turn => events.push_front(Event::Tick),
                    other => events.extend(self.carry_out(bench, other)),
                }
            }
        }
    }

    fn carry_out(&mut self, bench: &mut Bench, effect: Effect) -> Option<Event> {
        match effect {
            Effect::Begin(job) => self.job = Some(*job),
            Effect::Abort => self.job = None,
            Effect::Arm(arm) => self.server.as_mut()?.deadline = Some(arm.until),
            Effect::Carry(report) => self.carries = report.map(|it| *it),
            Effect::Checkpoint(id) => return Some(Event::Sensed(Sense::Checkpointed(id?))),
            Effect::Inspect => {
                let Local { system, generation, .. } = *self.machine.local();
                return Some(Event::Inspected(Found::Cluster {
                    system,
                    generation,
                    is_standby: true,
                }));
            }
            _ if bench.now < self.cut_until => {}
            Effect::Hello(start) => return self.ask(bench, Ask::Start(start)),
            Effect::Ask(_, ask) => return self.ask(bench, ask),
            Effect::Observe { mut seen, .. } => {
                seen.sights.clone_from(&self.sights);
                bench.facts.observed(
                    &service(),
                    self.machine.me(),
                    *seen,
                    Micros(0),
                    at(bench.now),
                );
            }
            _ => {}
        }
        None
    }

    fn ask(&mut self, bench: &mut Bench, ask: Ask) -> Option<Event> {
        let (instance, level, mut said) = (self.machine.me().clone(), Some(FEATURE_LEVEL), None);
        let command = match ask {
            Ask::Start(start) => RoleCommand::AcceptStart { instance, start, level },
            Ask::Receipt(receipt, _) => {
                said = Some((receipt.fence, receipt.proof));
                let ended = StopInstant {
                    boot: self.facts.fencer.boot,
                    at: HolderInstant(self.ended_at * 1_000),
                };
                let has_ended = self.server.is_none() && bench.holder() == instance.as_str();
                RoleCommand::RecordReceipt { receipt, stopped: has_ended.then_some(ended) }
            }
            Ask::History(epoch, history) => RoleCommand::RecordHistory { epoch, history },
            Ask::Promoted { epoch, timeline, switch } => {
                RoleCommand::RecordPromotion { epoch, timeline, switch }
            }
            other => panic!("no such engine asks for {other:?}"),
        };
        match bench.apply_as(&self.principal(), Command::Role(service(), command)) {
            Reply::StartAccepted { boot, lease_revision: mark, .. } => {
                Some(Event::StartAccepted { boot, mark })
            }
            Reply::Rejected(_) => None,
            _ => said.map(|_| Event::AskCommitted { receipt: said }),
        }
    }
}
