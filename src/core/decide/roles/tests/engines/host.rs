//! A simulated host that runs the real agent state machine with a fake engine, a fake fencer and a
//! zero-latency connection to the coordinators.

use super::super::bench::{Bench, at, name, service};
use crate::agent::instruct::{InstructionSourceRows, build_instruction};
use crate::agent::machine::{
    AgentEffect, AgentEvent, AgentFacts, AgentMachine, AgentSetup, EnginePollResult, ProbeOutcome,
    ServerExitKind, SessionFacts, StepJob,
};
use crate::agent::messages::AgentLogRequest;
use crate::agent::{
    AgentState, AgentStep, DataDirContents, LocalInstanceState, StepResult, WalReceiverSnapshot,
};
use crate::authz::{AccessRole, Principal};
use crate::command::{
    ExpiredSession, Renewal, RenewalWithReport, RoleCommand, SessionCommand, StateCommand,
};
use crate::id::{InstanceName, Nonce, RenewalNumber, SessionId};
use crate::lease::holder::EpochStatus;
use crate::reply::{RenewalOutcome, Reply};
use crate::role::lineage::{DriverDataState, ReplicationHistoryHash};
use crate::role::observe::{PeerReachability, WalSenderStatus};
use crate::role::{LeaseHolderInstant, Lsn, PrimaryRenewalReport, PrimaryStopInstant};
use crate::spec::EngineKind;
use crate::state::version::FEATURE_LEVEL;
use crate::time::{ClockReading, Micros};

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
    deadline: Option<ClockReading>,
}

pub struct Host {
    pub machine: AgentMachine,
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
    pub failed_promotion: Option<Result<StepResult, String>>,
    /// What the last promotion was told of earlier ones.
    pub failed_grant_count: u32,
    pub sights: Vec<PeerReachability>,
    facts: AgentFacts,
    job: Option<StepJob>,
    carries: Option<PrimaryRenewalReport>,
    session: SessionId,
    /// The last renewal that the log took, and its time.
    renewed: (RenewalNumber, u64),
    ended_at: u64,
}

impl Data {
    fn holding(&self) -> DriverDataState {
        let end = Lsn(self.writes.len() as u64);
        let unplaced =
            if self.writes.is_empty() { DriverDataState::Empty } else { DriverDataState::Unplaced };
        self.history.map_or(unplaced, |it| DriverDataState::At(ReplicationHistoryHash(it), end))
    }
}

impl Host {
    pub fn new(who: &str, disk: u64, engine: EngineKind) -> Self {
        let (mut local, mut facts) = (LocalInstanceState::new(name(who)), AgentFacts::default());
        (local.engine, facts.fencer.is_armed) = (engine, true);
        let system_id = u64::from(engine == EngineKind::Driver);
        local.record_data_directory(DataDirContents::Cluster {
            system_id,
            generation: disk,
            is_standby: true,
        });
        let report_interval = Micros::from_ms(200);
        let setup =
            AgentSetup { nonce: Nonce(1), fence_budget_ms: 250, report_interval, host_id: None };
        Self {
            machine: AgentMachine::new(
                setup,
                AgentState { disk, ..AgentState::default() },
                local,
                facts,
            ),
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
        Principal::new(AccessRole::Agent, format!("s/{}", self.machine.instance_name()))
    }

    pub fn crash(&mut self, bench: &mut Bench) {
        if self.server.take().is_some() {
            self.ended_at = bench.now;
            let end = ServerExitKind {
                is_proven: true,
                is_clean_exit: false,
                is_killed_at_deadline: false,
                sequence: bench.now,
            };
            self.on(bench, AgentEvent::ServerEnded(end));
        }
    }

    pub fn tick(&mut self, bench: &mut Bench, senders: Vec<WalSenderStatus>, is_streaming: bool) {
        let now = at(bench.now);
        if self.server.as_ref().and_then(|it| it.deadline).is_some_and(|it| !now.is_before(it)) {
            self.crash(bench);
        }
        let answers = bench.now >= self.slow_until;
        if let Some(job) = self.job.take_if(|job| answers || job.step == AgentStep::Kill) {
            let promotes = matches!(job.step, AgentStep::Promote(_));
            if promotes {
                self.failed_grant_count = job.input.failed_grant_count;
            }
            let result = match self.failed_promotion.clone().filter(|_| promotes) {
                Some(result) => result,
                None => self.take(&job, bench.now).ok_or_else(|| "no server".to_owned()),
            };
            self.on(bench, AgentEvent::StepEnded(job.id, result));
        }
        if bench.now < self.busy_until {
            let (why, elapsed) = ("the server is busy".to_owned(), Micros(0));
            self.on(
                bench,
                AgentEvent::Probed(ProbeOutcome::LoginFailed {
                    why,
                    is_postmaster_active: true,
                    elapsed,
                }),
            );
        } else if std::mem::take(&mut self.busy_until) > 0 {
            self.on(bench, AgentEvent::Probed(ProbeOutcome::LoggedIn { took: Micros(0) }));
        }
        let sees = answers && bench.now >= self.blind_until.max(self.busy_until);
        if let Some(server) = self.server.clone().filter(|_| sees) {
            let receiver = |it| WalReceiverSnapshot {
                address: format!("{it}:5432"),
                is_streaming,
                silent_ms: 0,
                upstream_end_lsn: Lsn(0),
            };
            let glimpse = match self.machine.local_state().engine {
                EngineKind::Exec => EnginePollResult::Healthy,
                _ => EnginePollResult::Server {
                    is_primary: server.is_primary,
                    is_open: server.is_open,
                    holding: server.data.holding(),
                    receiver: server.upstream.map(receiver),
                    senders,
                },
            };
            self.on(bench, AgentEvent::Probed(ProbeOutcome::Glimpsed(now, Box::new(glimpse))));
        }
        self.link(bench);
        self.on(bench, AgentEvent::Tick);
    }

    fn link(&mut self, bench: &mut Bench) {
        let is_open = bench.state.sessions().contains_key(&self.session);
        if is_open && bench.now > self.renewed.1 + 3_300 {
            let lapsed = vec![ExpiredSession { session: self.session, seen: self.renewed.0 }];
            bench.apply_as(
                &Principal::cluster_identity(),
                StateCommand::Session(SessionCommand::Expire { lapsed }),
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
                bench.apply_as(&self.principal(), StateCommand::Session(open))
            else {
                panic!()
            };
            (self.session, self.renewed, self.carries) =
                (session, (RenewalNumber(0), bench.now), None);
            self.on(bench, AgentEvent::SessionOpened(session));
            self.on(bench, AgentEvent::Attached);
        }
        if self.machine.is_assigned_primary() || bench.now >= self.renewed.1 + 1_000 {
            self.renew(bench);
        }
        let mut instructed = build_instruction(
            &InstructionSourceRows::from_state(&bench.state, &service()),
            self.machine.instance_name(),
            self.session,
        )
        .unwrap();
        instructed.read_at.1 = bench.role().changed;
        if self.machine.instruction() != Some(&instructed) {
            self.on(bench, AgentEvent::Instructed(Box::new(instructed)));
        }
    }

    fn renew(&mut self, bench: &mut Bench) {
        let (acked, grant, until) =
            (self.renewed.0, self.machine.lease_grant_revision(), at(bench.now + 2_700));
        let (number, sent) = (RenewalNumber(acked.0 + 1), LeaseHolderInstant(bench.now * 1_000));
        let renewal =
            Renewal { session: self.session, nonce: Nonce(1), number, acked, known_grant: grant };
        let report = self.carries.clone().map(|it| Box::new(PrimaryRenewalReport { sent, ..it }));
        let command =
            StateCommand::from_renewals(&[RenewalWithReport { renewal, report }], FEATURE_LEVEL);
        let Reply::Renewed { outcomes, .. } =
            bench.apply_as(&Principal::cluster_identity(), command)
        else {
            panic!()
        };
        if matches!(outcomes[0], RenewalOutcome::Extended { .. }) {
            self.renewed = (number, bench.now);
            self.facts.session = Some(SessionFacts {
                ttl_ms: 3_000,
                is_weak_committed: false,
                id: self.session,
                grant,
                standing: EpochStatus::Held,
                deadline: Some((number, until)),
                heard_until: Some(until),
                expiry_if_renewed: until,
                renewed_at: Some(at(bench.now)),
                promised_limit: None,
                committed_pause: None,
                is_hold_committed: false,
                are_promises_settled: true,
                void_reason: None,
            });
        }
    }

    fn take(&mut self, job: &StepJob, now: u64) -> Option<StepResult> {
        let (after, deadline) = (now, job.fencer_deadline.map(|it| it.until));
        let position = |it: &Server| self.machine.agent_state().lineage.position(it.data.holding());
        Some(match (&job.step, &mut self.server) {
            // F2: the fencer refuses a start whose deadline has passed.
            (AgentStep::StartPrimary, _) if deadline.is_some_and(|it| !at(now).is_before(it)) => {
                return None;
            }
            (AgentStep::StartStandby(None), None) => {
                self.server = Some(Server { data: self.snapshot.clone(), ..Server::default() });
                StepResult::StartedStandby { after, upstream: None }
            }
            (AgentStep::StartPrimary, None) => {
                self.server =
                    Some(Server { is_primary: true, is_open: true, deadline, ..Server::default() });
                StepResult::StartedPrimary { after }
            }
            (AgentStep::Kill | AgentStep::ShutDown, server) => {
                let clean = server
                    .take()
                    .filter(|_| job.step == AgentStep::ShutDown)
                    .as_ref()
                    .map(position);
                self.ended_at = now;
                StepResult::Stopped { is_proven: true, clean, is_closed: true }
            }
            (_, None) => return None,
            (AgentStep::Detach, Some(server)) => {
                server.upstream = None;
                StepResult::Detached(Some(position(server)))
            }
            (AgentStep::Follow(from), Some(server)) => {
                StepResult::Follows(server.upstream.insert(from.clone()).clone())
            }
            (AgentStep::Promote(_), Some(server)) => {
                (server.is_primary, server.deadline, server.data.history) =
                    (true, deadline, Some(now));
                StepResult::Promoted(0)
            }
            (AgentStep::Open, Some(server)) => {
                server.is_open = true;
                StepResult::Opened(Vec::new())
            }
            (AgentStep::Close | AgentStep::ShutReaders, Some(server)) => {
                // A program cannot be closed.
                server.is_open = self.machine.local_state().engine == EngineKind::Exec;
                StepResult::Closed
            }
            (step, _) => panic!("no such engine can do {step:?}"),
        })
    }

    fn on(&mut self, bench: &mut Bench, event: AgentEvent) {
        self.facts.now = at(bench.now);
        let mut events = std::collections::VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            for effect in self.machine.handle_event(event, self.facts) {
                match effect {
                    AgentEffect::Store(_) => events.push_front(AgentEvent::Stored(Ok(()))),
                    AgentEffect::Turn => events.push_front(AgentEvent::Tick),
                    other => events.extend(self.carry_out(bench, other)),
                }
            }
        }
    }

    fn carry_out(&mut self, bench: &mut Bench, effect: AgentEffect) -> Option<AgentEvent> {
        match effect {
            AgentEffect::Begin(job) => self.job = Some(*job),
            AgentEffect::Abort => self.job = None,
            AgentEffect::Arm(arm) => self.server.as_mut()?.deadline = Some(arm.until),
            AgentEffect::Carry(report) => self.carries = report.map(|it| *it),
            AgentEffect::Checkpoint(id) => {
                return Some(AgentEvent::Probed(ProbeOutcome::Checkpointed(id?)));
            }
            AgentEffect::Inspect => {
                let LocalInstanceState { system_id, data_generation, .. } =
                    *self.machine.local_state();
                return Some(AgentEvent::Inspected(DataDirContents::Cluster {
                    system_id,
                    generation: data_generation,
                    is_standby: true,
                }));
            }
            _ if bench.now < self.cut_until => {}
            AgentEffect::Hello(start) => return self.ask(bench, AgentLogRequest::Start(start)),
            AgentEffect::Ask(_, ask) => return self.ask(bench, ask),
            AgentEffect::Observe { mut observation, .. } => {
                observation.peer_probes.clone_from(&self.sights);
                bench.facts.record_observation(
                    &service(),
                    self.machine.instance_name(),
                    *observation,
                    Micros(0),
                    at(bench.now),
                );
            }
            _ => {}
        }
        None
    }

    fn ask(&mut self, bench: &mut Bench, ask: AgentLogRequest) -> Option<AgentEvent> {
        let (instance, level, mut said) =
            (self.machine.instance_name().clone(), Some(FEATURE_LEVEL), None);
        let command = match ask {
            AgentLogRequest::Start(start) => RoleCommand::AcceptStart { instance, start, level },
            AgentLogRequest::Receipt(receipt, _) => {
                said = Some((receipt.fence, receipt.proof));
                let ended = PrimaryStopInstant {
                    boot: self.facts.fencer.boot,
                    at: LeaseHolderInstant(self.ended_at * 1_000),
                };
                let has_ended = self.server.is_none() && bench.holder() == instance.as_str();
                RoleCommand::RecordReceipt { receipt, stopped: has_ended.then_some(ended) }
            }
            AgentLogRequest::History(epoch, history) => {
                RoleCommand::RecordHistory { epoch, history }
            }
            AgentLogRequest::Promoted { epoch, timeline, switch } => {
                RoleCommand::RecordPromotion { epoch, timeline, switch }
            }
            other => panic!("no such engine asks for {other:?}"),
        };
        match bench.apply_as(&self.principal(), StateCommand::Role(service(), command)) {
            Reply::StartAccepted {
                boot: accepted_start_count,
                lease_revision: grant_revision,
                ..
            } => Some(AgentEvent::StartAccepted { accepted_start_count, grant_revision }),
            Reply::Rejected(_) => None,
            _ => said.map(|_| AgentEvent::AskCommitted { receipt: said }),
        }
    }
}
