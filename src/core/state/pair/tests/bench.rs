//! The pair `shop` of the sites `eu` and `us`, with the partitions `emea` and `amer`.

use crate::authz::{Principal, Role};
use crate::command::{ClusterCommand, Command, Entry, Expect, SpecCommand};
use crate::decide::facts::Facts;
use crate::decide::pairs::Pairs;
use crate::decide::roles::View;
use crate::id::{Incarnation, Locality, ServiceName};
use crate::lease::skew::SkewVerdict;
use crate::reply::Reply;
use crate::site::{Fact, Hearing, Side, SiteOrder, SiteReport, Stream, Survey};
use crate::spec::{
    Engine, InstanceSpec, Mode, PairSpec, PartitionSpec, Policy, ServiceSpec, TopologyKind,
};
use crate::state::State;
use crate::state::pair::PairChange;
use crate::state::pair::row::Pair;
use crate::state::version::FEATURE_LEVEL;
use crate::time::{Reading, WallMs};
use crate::timing::Timing;

pub const HEARD: crate::site::Heard =
    crate::site::Heard { position: crate::role::Lsn(70), timeline: 1 };
pub const EU: Side = Side::First;
pub const US: Side = Side::Second;
pub const HOLD_MS: u64 = 10_000;
pub const INSTANCES: [&str; 3] = ["a", "b", "c"];

pub fn name<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().unwrap()
}

pub fn site(side: Side) -> ServiceName {
    name(["eu", "us"][side])
}

pub fn person(name: &str) -> Principal {
    Principal::new(Role::Admin, name)
}

pub fn agent(side: Side, instance: &str) -> Principal {
    Principal::new(Role::Agent, format!("{}/{instance}", site(side)))
}

/// A service that is fit as a site.
pub fn service(site: &str) -> ServiceSpec {
    let instance = |it: &str| InstanceSpec {
        name: name(it),
        locality: Locality { region: site.into(), zone: it.into(), host: it.into() },
        address: format!("{}-{it}:5432", site.replace('/', "-")),
        priority: 1,
    };
    let mut policy = Policy::default_for(Mode::Quorum);
    policy.placement.hold_limit_ms = HOLD_MS;
    ServiceSpec {
        name: name(site),
        description: String::new(),
        engine: Engine::Postgres,
        topology: TopologyKind::ActivePassive,
        instances: INSTANCES.map(instance).into(),
        partitions: Vec::new(),
        policy,
    }
}

pub fn partition(called: &str, value: u32, home: Side) -> PartitionSpec {
    PartitionSpec { name: name(called), value, home: site(home) }
}

pub fn shop() -> PairSpec {
    PairSpec {
        name: name("shop"),
        description: String::new(),
        sites: Side::BOTH.map(site),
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
    pub state: State,
    /// Milliseconds, on every clock.
    pub now: u64,
    pub leader: Pairs,
}

impl Bench {
    /// The two services, without primaries and without a pair.
    pub fn at_level(level: u32) -> Self {
        let mut bench = Self { state: State::default(), now: 1_000, leader: Pairs::default() };
        let incarnation = Incarnation { counter: 1, id: 7 };
        done(bench.apply(Command::Cluster(ClusterCommand::Bootstrap {
            incarnation,
            cluster: "lab".into(),
            timing: Timing::LAN,
        })));
        done(bench.apply(Command::Cluster(ClusterCommand::RaiseFeatureLevel { to: level })));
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
        Side::BOTH.into_iter().for_each(|side| bench.adopt(side));
        bench
    }

    /// Each partition is open at its home, and both streams flow.
    pub fn calm() -> Self {
        Self::calm_at(FEATURE_LEVEL)
    }

    pub fn calm_at(level: u32) -> Self {
        let mut bench = Self::surveying_at(level);
        for side in Side::BOTH {
            done(
                bench.report(side, Fact::Surveyed(Survey { is_whole: true, ..Survey::default() })),
            );
        }
        for side in Side::BOTH {
            done(bench.report(side, Fact::Confirmed));
            bench.flows(side);
        }
        bench
    }

    pub fn apply_as(&mut self, by: &Principal, command: Command) -> Reply {
        let entry =
            Entry::at_level(self.state.level(), WallMs(self.now), by.clone(), None, &command)
                .encode();
        let applied = self.state.apply(self.state.revision().next(), &entry);
        self.state.check().unwrap();
        applied.reply
    }

    pub fn apply(&mut self, command: Command) -> Reply {
        self.apply_as(&person("ann"), command)
    }

    pub fn put(&mut self, spec: ServiceSpec) -> Reply {
        self.apply(Command::Spec(SpecCommand::Put {
            spec: Box::new(spec),
            expect: Expect::Any,
            settings: None,
        }))
    }

    pub fn declare(&mut self, spec: PairSpec) -> Reply {
        let pair = spec.name.clone();
        let change = Box::new(PairChange::Declare { spec, expect: Expect::Any });
        self.apply(Command::Pair(pair, change))
    }

    pub fn change_as(&mut self, by: &Principal, change: PairChange) -> Reply {
        self.apply_as(by, Command::Pair(name("shop"), Box::new(change)))
    }

    pub fn change(&mut self, change: PairChange) -> Reply {
        self.change_as(&person("ann"), change)
    }

    pub fn pair(&self) -> &Pair {
        &self.state.pairs()["shop"]
    }

    pub fn order(&self, side: Side) -> SiteOrder {
        self.state.site_order(&site(side)).unwrap()
    }

    /// The partitions whose gates the order of a site opens.
    pub fn open(&self, side: Side) -> Vec<String> {
        let open = self.order(side).gates.into_iter().filter(|gate| gate.is_open);
        open.map(|gate| gate.name.to_string()).collect()
    }

    pub fn owner(&self, partition: &str) -> Side {
        self.pair().grants[partition].owner
    }

    /// The report with which the present primary would answer the present order.
    pub fn answer(&self, side: Side, fact: Fact) -> SiteReport {
        SiteReport { role: self.role(side).epoch, order: self.order(side).epoch, fact }
    }

    pub fn send(&mut self, side: Side, instance: &str, report: SiteReport) -> Reply {
        self.change_as(&agent(side, instance), PairChange::Report(report))
    }

    pub fn report(&mut self, side: Side, fact: Fact) -> Reply {
        let holder = self.role(side).holder.unwrap();
        self.send(side, holder.as_str(), self.answer(side, fact))
    }

    pub fn flows(&mut self, side: Side) {
        let source = self.role(side.other()).epoch;
        done(self.report(side, Fact::Stream(Stream::Flows { source })));
    }

    /// Reports the refill that a site is ordered to do. Returns the partitions that the order named.
    pub fn refill(&mut self, side: Side) -> Option<Vec<u32>> {
        let Hearing::Refill { id, values, .. } = self.order(side).hearing else {
            panic!("no refill is ordered")
        };
        done(self.report(side, Fact::Refilled { id, row_count: 7 }));
        values
    }

    pub fn ask_to_move(&mut self, partition: &str, to: Side) -> Reply {
        self.change(PairChange::Move {
            partition: name(partition),
            to: site(to),
            reason: "a test".into(),
        })
    }

    /// A hand-over of `emea` to `us` that waits for both receipts.
    pub fn shutting() -> Self {
        let mut bench = Self::calm();
        done(bench.ask_to_move("emea", US));
        done(bench.report(EU, Fact::Ready));
        bench
    }

    /// The leader looks after `ms`. Returns how many commands it proposed; they are all applied.
    pub fn lead_after(&mut self, ms: u64) -> usize {
        self.now += ms;
        let view = View {
            state: &self.state,
            facts: &Facts::default(),
            term: Some(1),
            skew: SkewVerdict::Agrees,
            now: Reading::at_us(self.now * 1_000),
            wall: WallMs(self.now),
        };
        let commands = self.leader.decide(&view).commands;
        let count = commands.len();
        commands.into_iter().for_each(|it| done(self.apply_as(&Principal::cluster(), it)));
        count
    }

    /// A new life of the cluster, in which no site has a primary yet.
    pub fn restore(&mut self) {
        let incarnation = Incarnation { counter: self.state.incarnation().counter + 1, id: 7 };
        done(self.apply(Command::Cluster(ClusterCommand::BeginIncarnation {
            incarnation,
            reason: "a test".into(),
            hold_ms: None,
        })));
    }
}
