//! Test fixture that simulates a service in ticks of 50 ms, with the state machine, the Raft
//! leader's decisions and three instances that take the steps returned by [`next`]. After every
//! tick, it checks that epochs increase and that at most one instance accepts clients under the
//! newest epoch. That instance must have every write that was ever acknowledged.

mod agents;

use std::collections::BTreeMap;

use crate::agent::agent_state::DirectiveOutcome;
use crate::agent::tests::{does, standby};
use crate::agent::{AgentState, AgentStep, DataDirState, InstanceSnapshot, StartupRole, next_step};
use crate::authz::{AccessRole, Principal};
use crate::command::{
    ClusterCommand, CommandEntry, Expect, Renewal, RenewalWithReport, RoleCommand,
    ServiceSpecCommand, SessionCommand, StateCommand,
};
use crate::decide::LeaderDecision;
use crate::decide::facts::LeaderObservations;
use crate::decide::moves::MoveDecider;
use crate::decide::roles::{LeaderView, RoleDecider, predicted_primary};
use crate::id::{
    Epoch, Incarnation, InstanceName, Locality, Nonce, RenewalNumber, Revision, ServiceName,
    SessionId,
};
use crate::lease::skew::SkewVerdict;
use crate::reply::{RenewalOutcome, Reply};
use crate::role::observe::{
    InstanceStatusReport, LoginProbeResult, PeerReachability, ServerRunState, WalReceiverStatus,
    WalSenderStatus,
};
use crate::role::{
    AgentStartReport, DataDirectoryIdentity, DesiredRole, FenceAckKind, FenceKind, FencerGuarantee,
    LeaseHolderInstant, Lsn, MachineBoot, Position, PrimaryRenewalReport, PrimaryStopInstant,
    Receipt, WalFlushWatermark,
};
use crate::spec::{EngineKind, InstanceSpec, Policy, ReplicationMode, ServiceSpec, TopologyKind};
use crate::state::ReplicatedState;
use crate::state::role::row::{RoleOperation, ServiceRole};
use crate::state::version::FEATURE_LEVEL;
use crate::time::{ClockReading, Micros, WallMs};
use crate::timing::RaftTimingProfile;

pub const TICK: u64 = 50;

pub fn name(text: &str) -> InstanceName {
    text.parse().unwrap()
}

pub fn service() -> ServiceName {
    "s".parse().unwrap()
}

pub fn at(ms: u64) -> ClockReading {
    ClockReading::at_us(ms * 1_000)
}

pub fn spec(mode: ReplicationMode) -> ServiceSpec {
    let instance = |(at, name): (usize, &str)| InstanceSpec {
        name: self::name(name),
        locality: Locality { region: "r".into(), zone: format!("z{at}"), host: format!("h{at}") },
        address: format!("{name}:5432"),
        priority: 1,
    };
    ServiceSpec {
        name: service(),
        description: String::new(),
        engine: EngineKind::Postgres,
        topology: TopologyKind::ActivePassive,
        instances: ["a", "b", "c"].into_iter().enumerate().map(instance).collect(),
        partitions: Vec::new(),
        policy: Policy { failover_cooldown_ms: 0, ..Policy::default_for(mode) },
    }
}

/// One instance with its agent.
pub struct Sim {
    pub state_file: AgentState,
    pub world: InstanceSnapshot,
    pub wal: Position,
    /// Its host is cut off: no message leaves or reaches it. What runs goes on.
    pub cut: bool,
    /// Nothing arrives of what is streamed to it.
    pub starves: bool,
    /// As a primary, it has completed no login for a minute.
    pub hangs: bool,
    was_kept_down: bool,
    session: SessionId,
    number: u64,
}

pub struct Bench {
    pub state: ReplicatedState,
    pub facts: LeaderObservations,
    pub agents: BTreeMap<&'static str, Sim>,
    pub now: u64,
    /// Everything that was proposed, by its variant's name.
    pub proposed: Vec<String>,
    pub lines: Vec<String>,
    pub roles: RoleDecider,
    pub touched: super::super::ChangedServices,
    pub moves: MoveDecider,
    /// What the holder promises in its renewals.
    pub promises: crate::role::WitnessGuarantees,
    /// The pause that the primary's renewals name.
    pub pause: Option<Revision>,
    /// The run of each fencer, from the next new session on.
    pub run: Nonce,
    /// The feature level that agents state from then on.
    pub level: Option<u32>,
    acked: u64,
    may_lose: bool,
    forked_at: u64,
    highest: Epoch,
}

impl Bench {
    /// Three instances whose agents have started, and no primary yet.
    pub fn new(spec: ServiceSpec) -> Self {
        Self::new_at(spec, FEATURE_LEVEL)
    }

    fn new_at(spec: ServiceSpec, level: u32) -> Self {
        let mut bench = Self::declared(spec, level);
        for (who, disk) in [("a", 1), ("b", 2), ("c", 3)] {
            bench.start(who, disk);
        }
        bench
    }

    /// A service without agents.
    pub fn declared(spec: ServiceSpec, level: u32) -> Self {
        let mut bench = Self {
            state: ReplicatedState::default(),
            facts: LeaderObservations::default(),
            agents: BTreeMap::new(),
            now: 1_000,
            proposed: Vec::new(),
            lines: Vec::new(),
            roles: RoleDecider::default(),
            touched: Default::default(),
            moves: MoveDecider::default(),
            promises: Default::default(),
            pause: None,
            run: Nonce(0),
            level: None,
            acked: 0,
            may_lose: false,
            forked_at: 0,
            highest: Epoch::NONE,
        };
        let incarnation = Incarnation { counter: 1, id: 7 };
        let (cluster, timing) = ("lab".into(), RaftTimingProfile::LAN);
        bench.apply(StateCommand::Cluster(ClusterCommand::Bootstrap {
            incarnation,
            cluster,
            timing,
        }));
        bench.apply(StateCommand::Cluster(ClusterCommand::RaiseFeatureLevel { to: level }));
        bench.put(spec);
        bench
    }

    /// With `a` as primary, all streaming, no operation under way.
    pub fn established(spec: ServiceSpec) -> Self {
        Self::established_at(spec, FEATURE_LEVEL)
    }

    /// The same in a cluster that has come no further than to this level.
    pub fn established_at(spec: ServiceSpec, level: u32) -> Self {
        let mut bench = Self::new_at(spec, level);
        bench.quiesce();
        assert_eq!(bench.holder(), "a");
        bench.proposed.clear();
        bench.lines.clear();
        bench
    }

    pub fn put(&mut self, spec: ServiceSpec) {
        self.apply(StateCommand::Spec(ServiceSpecCommand::Put {
            spec: Box::new(spec),
            expect: Expect::Any,
            settings: None,
        }));
    }

    /// The TTL of a new session: the default, or the policy's if that is longer.
    pub fn session_ttl_ms(&self) -> u64 {
        self.state.services().get(&service()).map_or(0, |it| it.spec.policy.ttl_ms).max(3_000)
    }

    /// Asks for a start with a new session, and adds no agent to the bench.
    pub fn present(&mut self, who: &str, disk: u64, nonce: Nonce) -> (Reply, SessionId, Position) {
        let by = Principal::new(AccessRole::Agent, format!("s/{who}"));
        let open = StateCommand::Session(SessionCommand::Open {
            ttl_ms: self.session_ttl_ms(),
            renew_interval_ms: 300,
            fence_budget_ms: 250,
            nonce,
            label: who.into(),
        });
        let Reply::SessionOpened { session, .. } = self.apply_as(&by, open) else { panic!() };
        let wal = Position { epoch: Epoch::NONE, end: Lsn(100), timeline: 1 };
        let data = DataDirectoryIdentity {
            system: 1,
            generation: disk,
            epoch: Epoch::NONE,
            position: Some(wal),
            out_of_recovery: who == "a",
        };
        let start = AgentStartReport {
            session,
            nonce,
            boot: 0,
            disk,
            seen: Default::default(),
            data: Some(data),
            fencer: FencerGuarantee::Armed,
            run: Nonce(0),
        };
        let (start, instance) = (Box::new(start), name(who));
        let reply = self.apply_as(
            &by,
            StateCommand::Role(
                service(),
                RoleCommand::AcceptStart { instance, start, level: None },
            ),
        );
        (reply, session, wal)
    }

    pub fn start(&mut self, who: &'static str, disk: u64) {
        let (reply, session, wal) = self.present(who, disk, Nonce(disk));
        assert!(matches!(reply, Reply::StartAccepted { .. }), "{reply:?}");
        let on_disk = if who == "a" { StartupRole::Primary } else { StartupRole::Standby(None) };
        let world = InstanceSnapshot {
            me: name(who),
            run: ServerRunState::Down,
            is_responsive: false,
            has_receiver: false,
            has_replayed_all: false,
            data: DataDirState::Present(on_disk),
            written_epoch: Epoch::NONE,
            ..standby()
        };
        let agent_state = AgentState { boot: 1, disk, ..AgentState::default() };
        let sim = Sim {
            state_file: agent_state,
            world,
            wal,
            cut: false,
            starves: false,
            hangs: false,
            was_kept_down: false,
            session,
            number: 0,
        };
        self.agents.insert(who, sim);
    }

    pub fn apply_as(&mut self, by: &Principal, command: StateCommand) -> Reply {
        let entry = CommandEntry::encode_for_feature_level(
            self.state.feature_level(),
            WallMs(self.now),
            by.clone(),
            None,
            &command,
        )
        .encode();
        let applied = self.state.apply(self.state.revision().next(), &entry);
        self.touched.record_changes(&applied);
        // `apply` has checked the rows that it touched. Each tick has three renewals, and a check of all rows
        // after each of them would take a third of the tests' time.
        if !matches!(command, StateCommand::Session(SessionCommand::Renew { .. })) {
            self.state.check_invariants().unwrap();
        }
        applied.reply
    }

    pub fn apply(&mut self, command: StateCommand) -> Reply {
        self.apply_as(&Principal::new(AccessRole::Client, "ann"), command)
    }

    pub fn role(&self) -> &ServiceRole {
        &self.state.roles()[&service()]
    }

    pub fn holder(&self) -> &str {
        self.role().holder.as_ref().map_or("", |name| name.as_str())
    }

    pub fn operation(&self) -> &RoleOperation {
        &self.state.operations()[&(service(), self.role().operation.unwrap())]
    }

    pub fn fence(&self) -> Revision {
        self.role().fence.as_ref().unwrap().fence
    }

    pub fn switchover(&mut self, to: Option<&str>) {
        let kind = FenceKind::Switchover { to: to.map(name) };
        self.open_fence(kind);
    }

    pub fn open_fence(&mut self, kind: FenceKind) {
        let (seen, reason) = (self.role().epoch, "because".to_owned());
        let reply = self.apply(StateCommand::Role(
            service(),
            RoleCommand::OpenFence { kind, seen, reason: reason.into() },
        ));
        assert!(matches!(reply, Reply::Done { .. }), "{reply:?}");
    }

    /// A receipt as the agent would send it, from a test that drives no agents.
    pub fn receipt(&mut self, who: &str, proof: FenceAckKind, end: Option<u64>, is_proven: bool) {
        let row = &self.role().instances[&name(who)];
        let epoch = self.role().epoch;
        let receipt = Receipt {
            instance: name(who),
            fence: self.fence(),
            proof,
            position: end.map(|end| Position { epoch, end: Lsn(end), timeline: 1 }),
            boot: row.boot,
            nonce: row.nonce,
            generation: row.disk,
            is_proven,
        };
        let by = Principal::new(AccessRole::Agent, format!("s/{who}"));
        let command = self.ends(who, receipt);
        let reply = self.apply_as(&by, command);
        assert!(matches!(reply, Reply::Done { .. } | Reply::Unchanged { .. }), "{reply:?}");
    }

    pub fn decide(&mut self) -> LeaderDecision {
        let view = LeaderView {
            state: &self.state,
            facts: &self.facts,
            term: Some(1),
            skew: SkewVerdict::Agrees,
            now: at(self.now),
            wall: WallMs(self.now),
        };
        let mut decision = self.roles.decide_incrementally(&view, self.touched.take());
        decision.commands.extend(self.moves.decide(&view).commands);
        for command in &decision.commands {
            let text = format!("{command:?}");
            // The variant inside the family is the last word before the fields.
            let head = text.split(" {").next().unwrap();
            self.proposed.push(head.rsplit([' ', '(']).next().unwrap().to_owned());
        }
        self.lines.extend(decision.report.iter().map(ToString::to_string));
        decision
    }

    /// Decides for `ms` without agents: `fresh` say again what they said last.
    pub fn decide_for(&mut self, fresh: &[&str], ms: u64) {
        let until = self.now + ms;
        while self.now < until {
            self.now += TICK;
            for who in fresh {
                self.says(who, |_| {});
            }
            self.decide_and_apply();
        }
    }

    /// What an agent says now, other than before.
    pub fn says(&mut self, who: &str, change: impl FnOnce(&mut InstanceStatusReport)) {
        let fact = self.facts.latest_report(&service(), &name(who)).unwrap();
        let mut observation = fact.observation.clone();
        change(&mut observation);
        self.facts.record_observation(&service(), &name(who), observation, Micros(0), at(self.now));
    }

    /// The proposals since the last call.
    pub fn proposals(&mut self) -> Vec<String> {
        std::mem::take(&mut self.proposed)
    }

    pub fn decide_and_apply(&mut self) {
        for command in self.decide().commands {
            let text = format!("{command:?}");
            let reply = self.apply_as(&Principal::cluster_identity(), command);
            assert!(!matches!(reply, Reply::Rejected(_)), "{text}: {reply:?}");
        }
    }

    pub fn run(&mut self, ms: u64) {
        let until = self.now + ms;
        while self.now < until {
            self.tick();
        }
    }

    /// Until nothing is proposed and no agent does anything for a second.
    pub fn quiesce(&mut self) {
        for _ in 0..600 {
            let before = (self.proposed.len(), self.state.roles()[&service()].changed);
            self.run(1_000);
            if before == (self.proposed.len(), self.role().changed) && self.now > 4_000 {
                return;
            }
        }
        panic!("it never comes to rest: {:#?}", self.lines);
    }

    pub fn tick(&mut self) {
        self.now += TICK;
        for who in ["a", "b", "c"] {
            self.hear(who);
            self.renew(who);
            for _ in 0..3 {
                self.step(who);
            }
        }
        self.stream();
        for who in ["a", "b", "c"] {
            self.report(who);
        }
        self.decide_and_apply();
        self.check();
    }

    /// The log is replaced by one that may know only of lower epochs.
    pub fn forget_epochs(&mut self) {
        self.highest = Epoch::NONE;
    }

    /// The test expects that commits are lost.
    pub fn allow_loss(&mut self) {
        self.may_lose = true;
    }

    fn check(&mut self) {
        let epoch = self.role().epoch;
        assert!(epoch >= self.highest, "S3: {epoch} after {}", self.highest);
        self.highest = epoch;
        let open: Vec<_> = self
            .agents
            .iter()
            .filter(|(_, sim)| {
                sim.world.run == ServerRunState::Primary && sim.world.accepts_clients
            })
            .filter(|(_, sim)| sim.state_file.led == epoch)
            .collect();
        assert!(open.len() <= 1, "S1: two are open under {epoch}");
        for (who, sim) in open {
            assert!(self.may_lose || sim.wal.end.0 >= self.acked, "S2: {who} lacks {}", self.acked);
        }
    }

    /// The instances that are open to clients under the newest epoch.
    pub fn open(&self) -> Vec<&'static str> {
        let open = self.agents.iter().filter(|(_, sim)| {
            sim.world.run == ServerRunState::Primary
                && sim.world.accepts_clients
                && sim.state_file.led == self.role().epoch
        });
        open.map(|(name, _)| *name).collect()
    }

    /// The standbys that stream from the holder.
    pub fn streaming(&self) -> Vec<&'static str> {
        let all = ["a", "b", "c"].into_iter();
        all.filter(|who| self.is_streaming(who).is_some()).collect()
    }
}

fn static_name(who: &str) -> &'static str {
    ["a", "b", "c"].into_iter().find(|name| *name == who).unwrap()
}
