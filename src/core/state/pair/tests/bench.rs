//! Test fixture for the active-active pair `shop`. Its two halves (sites) are `eu` and `us`, and
//! its partitions are `emea` and `amer`.

use crate::authz::{AccessRole, Principal};
use crate::command::{ClusterCommand, CommandEntry, Expect, ServiceSpecCommand, StateCommand};
use crate::decide::facts::LeaderObservations;
use crate::decide::pairs::PairDecider;
use crate::decide::roles::LeaderView;
use crate::id::{Incarnation, Locality, ServiceName};
use crate::lease::skew::SkewVerdict;
use crate::reply::Reply;
use crate::site::{
    PairSide, SiteDirective, SiteRecordedState, SiteReplicationState, SiteReport, SiteReportItem,
    SubscriptionState,
};
use crate::spec::{
    EngineKind, InstanceSpec, PairSpec, PartitionSpec, Policy, ReplicationMode, ServiceSpec,
    TopologyKind,
};
use crate::state::ReplicatedState;
use crate::state::pair::PairChange;
use crate::state::pair::row::PairRow;
use crate::state::version::FEATURE_LEVEL;
use crate::time::{ClockReading, WallMs};
use crate::timing::RaftTimingProfile;

pub const HEARD: crate::site::AppliedPosition =
    crate::site::AppliedPosition { position: crate::role::Lsn(70), timeline: 1 };
pub const EU: PairSide = PairSide::First;
pub const US: PairSide = PairSide::Second;
pub const HOLD_MS: u64 = 10_000;
pub const INSTANCES: [&str; 3] = ["a", "b", "c"];

pub fn name<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().unwrap()
}

pub fn site(side: PairSide) -> ServiceName {
    name(["eu", "us"][side])
}

pub fn person(name: &str) -> Principal {
    Principal::new(AccessRole::Admin, name)
}

pub fn agent(side: PairSide, instance: &str) -> Principal {
    Principal::new(AccessRole::Agent, format!("{}/{instance}", site(side)))
}

/// A service that is fit as a site.
pub fn service(site: &str) -> ServiceSpec {
    let instance = |it: &str| InstanceSpec {
        name: name(it),
        locality: Locality { region: site.into(), zone: it.into(), host: it.into() },
        address: format!("{}-{it}:5432", site.replace('/', "-")),
        priority: 1,
    };
    let mut policy = Policy::default_for(ReplicationMode::Quorum);
    policy.placement.hold_limit_ms = HOLD_MS;
    ServiceSpec {
        name: name(site),
        description: String::new(),
        engine: EngineKind::Postgres,
        topology: TopologyKind::ActivePassive,
        instances: INSTANCES.map(instance).into(),
        partitions: Vec::new(),
        policy,
    }
}

pub fn partition(called: &str, value: u32, home: PairSide) -> PartitionSpec {
    PartitionSpec { name: name(called), value, home: site(home) }
}

pub fn shop() -> PairSpec {
    PairSpec {
        name: name("shop"),
        description: String::new(),
        sites: PairSide::BOTH.map(site),
        database: "shop".into(),
        column: "part".into(),
        shared: Vec::new(),
        local: Vec::new(),
        partitions: vec![partition("emea", 1, EU), partition("amer", 2, US)],
        drain_ms: 500,
        routers_ms: 200,
    }
}

#[track_caller]
pub fn done(reply: Reply) {
    assert!(
        matches!(reply, Reply::Done { .. } | Reply::Granted { .. } | Reply::StartAccepted { .. }),
        "{reply:?}"
    );
}

#[track_caller]
pub fn unchanged(reply: Reply) {
    assert!(matches!(reply, Reply::Unchanged { .. }), "{reply:?}");
}

#[track_caller]
pub fn refused(reply: Reply, words: &str) {
    assert!(
        matches!(&reply, Reply::Rejected(why) if why.to_string().contains(words)),
        "{words}: {reply:?}"
    );
}

pub struct Bench {
    pub state: ReplicatedState,
    /// Milliseconds, on every clock.
    pub now: u64,
    pub leader: PairDecider,
}

impl Bench {
    /// The two services, without primaries and without a pair.
    pub fn at_level(level: u32) -> Self {
        let mut bench =
            Self { state: ReplicatedState::default(), now: 1_000, leader: PairDecider::default() };
        let incarnation = Incarnation { counter: 1, id: 7 };
        done(bench.apply(StateCommand::Cluster(ClusterCommand::Bootstrap {
            incarnation,
            cluster: "lab".into(),
            timing: RaftTimingProfile::LAN,
        })));
        done(bench.apply(StateCommand::Cluster(ClusterCommand::RaiseFeatureLevel { to: level })));
        done(bench.put(service("eu")));
        done(bench.put(service("us")));
        bench
    }

    pub fn undeclared() -> Self {
        Self::at_level(FEATURE_LEVEL)
    }

    /// Both sites have a primary, and the log waits for their records.
    pub fn surveying() -> Self {
        Self::surveying_at(FEATURE_LEVEL)
    }

    fn surveying_at(level: u32) -> Self {
        let mut bench = Self::at_level(level);
        done(bench.declare(shop()));
        PairSide::BOTH.into_iter().for_each(|side| bench.adopt(side));
        bench
    }

    /// Each partition is open at its home, and both streams flow.
    pub fn steady() -> Self {
        Self::steady_at(FEATURE_LEVEL)
    }

    pub fn steady_at(level: u32) -> Self {
        let mut bench = Self::surveying_at(level);
        for side in PairSide::BOTH {
            done(bench.report(
                side,
                SiteReportItem::Inventoried(SiteRecordedState {
                    is_whole: true,
                    ..SiteRecordedState::default()
                }),
            ));
        }
        for side in PairSide::BOTH {
            done(bench.report(side, SiteReportItem::Confirmed));
            bench.flows(side);
        }
        bench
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
        self.state.check_invariants().unwrap();
        applied.reply
    }

    pub fn apply(&mut self, command: StateCommand) -> Reply {
        self.apply_as(&person("ann"), command)
    }

    pub fn put(&mut self, spec: ServiceSpec) -> Reply {
        self.apply(StateCommand::Spec(ServiceSpecCommand::Put {
            spec: Box::new(spec),
            expect: Expect::Any,
            settings: None,
        }))
    }

    pub fn declare(&mut self, spec: PairSpec) -> Reply {
        let pair = spec.name.clone();
        let change = Box::new(PairChange::Declare { spec, expect: Expect::Any });
        self.apply(StateCommand::Pair(pair, change))
    }

    pub fn change_as(&mut self, by: &Principal, change: PairChange) -> Reply {
        self.apply_as(by, StateCommand::Pair(name("shop"), Box::new(change)))
    }

    pub fn change(&mut self, change: PairChange) -> Reply {
        self.change_as(&person("ann"), change)
    }

    pub fn pair(&self) -> &PairRow {
        &self.state.pairs()["shop"]
    }

    pub fn order(&self, side: PairSide) -> SiteDirective {
        self.state.site_primary_instruction(&site(side)).unwrap()
    }

    /// The partitions whose gates the order of a site opens.
    pub fn open(&self, side: PairSide) -> Vec<String> {
        let open = self.order(side).gates.into_iter().filter(|gate| gate.is_open);
        open.map(|gate| gate.name.to_string()).collect()
    }

    pub fn owner(&self, partition: &str) -> PairSide {
        self.pair().grants[partition].owner
    }

    /// The report with which the present primary would answer the present order.
    pub fn answer(&self, side: PairSide, fact: SiteReportItem) -> SiteReport {
        SiteReport { role: self.role(side).epoch, order: self.order(side).epoch, fact }
    }

    pub fn send(&mut self, side: PairSide, instance: &str, report: SiteReport) -> Reply {
        self.change_as(&agent(side, instance), PairChange::Report(report))
    }

    pub fn report(&mut self, side: PairSide, fact: SiteReportItem) -> Reply {
        let holder = self.role(side).holder.unwrap();
        self.send(side, holder.as_str(), self.answer(side, fact))
    }

    pub fn flows(&mut self, side: PairSide) {
        let source = self.role(side.other()).epoch;
        done(self.report(side, SiteReportItem::Stream(SiteReplicationState::Flows { source })));
    }

    /// Reports the refill that a site is ordered to do. Returns the partitions that the order named.
    pub fn refill(&mut self, side: PairSide) -> Option<Vec<u32>> {
        let SubscriptionState::Refill { id, values, .. } = self.order(side).subscription else {
            panic!("no refill is ordered")
        };
        done(self.report(side, SiteReportItem::Refilled { id, row_count: 7 }));
        values
    }

    pub fn ask_to_move(&mut self, partition: &str, to: PairSide) -> Reply {
        self.change(PairChange::Move {
            partition: name(partition),
            to: site(to),
            reason: "a test".into(),
        })
    }

    /// A hand-over of `emea` to `us` that waits for both receipts.
    pub fn shutting() -> Self {
        let mut bench = Self::steady();
        done(bench.ask_to_move("emea", US));
        done(bench.report(EU, SiteReportItem::Ready));
        bench
    }

    /// The leader looks after `ms`. Returns how many commands it proposed; they are all applied.
    pub fn lead_after(&mut self, ms: u64) -> usize {
        self.now += ms;
        let view = LeaderView {
            state: &self.state,
            facts: &LeaderObservations::default(),
            term: Some(1),
            skew: SkewVerdict::Agrees,
            now: ClockReading::at_us(self.now * 1_000),
            wall: WallMs(self.now),
        };
        let commands = self.leader.decide(&view).commands;
        let count = commands.len();
        commands.into_iter().for_each(|it| done(self.apply_as(&Principal::cluster_identity(), it)));
        count
    }

    /// A new life of the cluster, in which no site has a primary yet.
    pub fn restore(&mut self) {
        let incarnation = Incarnation { counter: self.state.incarnation().counter + 1, id: 7 };
        done(self.apply(StateCommand::Cluster(ClusterCommand::BeginIncarnation {
            incarnation,
            reason: "a test".into(),
            hold_ms: None,
        })));
    }
}
