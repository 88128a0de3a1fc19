//! Simulates the coordinators over an abstract log, with one committed state and a Raft leader that
//! decides and proposes. A leader change randomly keeps or drops uncommitted entries. Each
//! coordinator has its own lease clock and a lagging view of the state.

use std::collections::VecDeque;
use std::rc::Rc;

use regent_core::agent::instruct::InstructionSourceRows;
use regent_core::authz::{AccessRole, Principal};
use regent_core::command::{
    ClusterCommand, CommandEntry as Encoded, Expect, RenewalWithReport, ServiceSpecCommand,
    StateCommand,
};
use regent_core::decide::expiry::{self, LeaseExpiryInputs};
use regent_core::decide::moves::MoveDecider;
use regent_core::decide::roles::{ChangedServices, LeaderView};
use regent_core::decide::{ExpiryDecider, LeaderObservations, RoleDecider};
use regent_core::effect::RowChange;
use regent_core::id::{Incarnation, InstanceName, Revision, SessionId};
use regent_core::lease::holder::RenewalReply;
use regent_core::lease::skew::SkewVerdict;
use regent_core::lease::{ClockMargins, CoordinatorLeaseTimers};
use regent_core::mutant::{Mutant, is_rule_disabled};
use regent_core::reply::Reply;
use regent_core::state::ReplicatedState;
use regent_core::state::role::row::ServiceRole;
use regent_core::state::session::SessionRow;
use regent_core::state::version::FEATURE_LEVEL;
use regent_core::time::WallMs;
use regent_core::timing::RaftTimingProfile;

use super::net::End;
use super::plan::service_name;
use super::streams::Streams;
use super::world::{Place, World};
use crate::agents::machine::{MS, Machine, SECOND, Time};

/// Takes the reply to an entry, for the component that proposed it.
pub type OnReply = Box<dyn FnOnce(&mut World, &Reply)>;

/// An entry that is proposed and not committed.
struct Entry {
    id: u64,
    bytes: Vec<u8>,
    callback: Option<OnReply>,
}

/// One coordinator.
pub struct Node {
    pub machine: Machine,
    pub up: bool,
    pub boot: u64,
    clock: CoordinatorLeaseTimers,
    /// Entries were committed that it did not apply then.
    stale: bool,
    pub rows: Rc<InstructionSourceRows>,
    /// It gets no newer rows until then.
    pub lags_until: Time,
}

/// A renewal on its way, and the agent that hears what becomes of it.
struct Flight {
    renewal: RenewalWithReport,
    instance: usize,
    life: u64,
    node: usize,
}

/// All of them.
pub struct Coordinators {
    pub state: ReplicatedState,
    pub nodes: Vec<Node>,
    pub leader: usize,
    pub term: u64,
    flying: VecDeque<Entry>,
    pub facts: LeaderObservations,
    roles: RoleDecider,
    touched: ChangedServices,
    moves: MoveDecider,
    pub summary: super::summary::SummaryJudge,
    expiry: ExpiryDecider,
    /// The leader's proposal about the service that is under way, and since when.
    busy: Option<(u64, Time)>,
    rest: Time,
    renewals: Vec<Flight>,
    pub streams: Streams,
    rows: Rc<InstructionSourceRows>,
    leaderless: Time,
    /// Session and mark of the lease, for people.
    lease: Option<(SessionId, Revision)>,
}

impl Coordinators {
    pub fn new(machines: Vec<Machine>, rules: ClockMargins, hook_ms: Option<u64>) -> Self {
        let node = |machine| Node {
            machine,
            up: true,
            boot: 1,
            clock: CoordinatorLeaseTimers::new(rules),
            stale: false,
            lags_until: 0,
            rows: Rc::default(),
        };
        Self {
            state: ReplicatedState::default(),
            nodes: machines.into_iter().map(node).collect(),
            leader: 0,
            term: 1,
            flying: VecDeque::new(),
            facts: LeaderObservations::default(),
            roles: RoleDecider::with_fence_hook(hook_ms),
            touched: ChangedServices::All,
            moves: MoveDecider::default(),
            summary: Default::default(),
            expiry: ExpiryDecider::new(),
            busy: None,
            rest: 0,
            renewals: Vec::new(),
            streams: Streams::default(),
            rows: Rc::default(),
            leaderless: 0,
            lease: None,
        }
    }

    /// The role of the service, as it is committed.
    pub fn role(&self) -> Option<&ServiceRole> {
        self.state.roles().get(&service_name()).map(AsRef::as_ref)
    }
}

impl Coordinators {
    /// The leader has taken a report of this instance.
    pub fn reported(&mut self, instance: &InstanceName) {
        let (service, clock) = (service_name(), &mut self.nodes[self.leader].clock);
        if let Some(fact) = self.facts.latest_report(&service, instance) {
            expiry::renew_session_on_report(&self.state, clock, (&service, instance), fact);
        }
    }
}

impl World {
    pub fn begin_coordinators(&mut self) {
        let incarnation = Incarnation { counter: 1, id: 1 };
        let (cluster, timing) = ("sim".into(), RaftTimingProfile::LAN);
        self.commit_now(&StateCommand::Cluster(ClusterCommand::Bootstrap {
            incarnation,
            cluster,
            timing,
        }));
        let (to, raised) = (self.plan.level, self.plan.raised);
        self.commit_now(&StateCommand::Cluster(ClusterCommand::RaiseFeatureLevel { to }));
        if let Some(at) = raised {
            let raise =
                StateCommand::Cluster(ClusterCommand::RaiseFeatureLevel { to: FEATURE_LEVEL });
            self.later(at, Place::World, move |world| world.commit_now(&raise));
        }
        let spec = Box::new(self.plan.spec());
        self.commit_now(&StateCommand::Spec(ServiceSpecCommand::Put {
            spec,
            expect: Expect::Any,
            settings: None,
        }));
        self.later(MS, Place::World, Self::lead);
        self.later(20 * MS, Place::World, Self::supervise);
    }

    fn entry(&self, by: Principal, command: &StateCommand) -> Vec<u8> {
        Encoded::encode_for_feature_level(
            self.coord.state.feature_level(),
            WallMs(self.now / MS),
            by,
            None,
            command,
        )
        .encode()
    }

    pub(super) fn commit_now(&mut self, command: &StateCommand) {
        let bytes = self.entry(Principal::new(AccessRole::Admin, "ann"), command);
        let reply = self.apply(&bytes);
        assert!(!matches!(reply, Reply::Rejected(_)), "{reply:?}");
    }

    pub(super) fn is_node_awake(&self, n: usize) -> bool {
        let node = &self.coord.nodes[n];
        node.up && node.machine.runs(self.now)
    }

    /// Whether a node that leads reaches a majority.
    pub(super) fn can_commit(&self, n: usize) -> bool {
        let reached = (0..self.coord.nodes.len()).filter(|other| {
            self.is_node_awake(*other) && self.net.joins(End::Node(n), End::Node(*other))
        });
        self.is_node_awake(n) && reached.count() * 2 > self.coord.nodes.len()
    }

    /// Node `from` hands an entry to the leader, which proposes it. `callback` gets the reply, if the
    /// entry is committed.
    pub fn propose(
        &mut self,
        from: usize,
        by: Principal,
        command: &StateCommand,
        callback: OnReply,
    ) -> u64 {
        let id = self.fresh();
        let leader = self.coord.leader;
        if !self.is_node_awake(leader) || !self.net.joins(End::Node(from), End::Node(leader)) {
            return id;
        }
        let bytes = self.entry(by, command);
        let callback = Some(callback);
        self.coord.flying.push_back(Entry { id, bytes, callback });
        let slow = self.random.chance(15) && self.plan.between > 0;
        let delay = if slow {
            self.random.between(MS, 3 * SECOND)
        } else {
            self.random.between(MS, 8 * MS)
        };
        self.later(delay, Place::World, move |world| world.commit(id));
        id
    }

    fn commit(&mut self, id: u64) {
        if !self.coord.flying.iter().any(|entry| entry.id == id) {
            return;
        }
        if !self.can_commit(self.coord.leader) {
            self.later(50 * MS, Place::World, move |world| world.commit(id));
            return;
        }
        while let Some(entry) = self.coord.flying.pop_front() {
            let reply = self.apply(&entry.bytes);
            // The leader hears of the end of its own proposal.
            if self.coord.busy.is_some_and(|(busy, _)| busy == entry.id) {
                self.coord.busy = None;
                if let Reply::Rejected(why) = &reply {
                    self.say(|| format!("a proposal of the leader was rejected: {why}"));
                    self.coord.rest = self.now + 100 * MS;
                }
            }
            if let Some(callback) = entry.callback {
                callback(self, &reply);
            }
            // A retry of the same request, as a client makes one whose answer was lost.
            if self.random.chance(5) {
                self.apply(&entry.bytes);
            }
            if entry.id == id {
                break;
            }
        }
    }

    /// Every node that hears of it applies what is committed.
    fn apply(&mut self, bytes: &[u8]) -> Reply {
        let revision = self.coord.state.revision().next();
        let applied = match bytes {
            [] => self.coord.state.apply_blank(revision),
            bytes => self.coord.state.apply(revision, bytes),
        };
        #[cfg(test)]
        super::encodings::record(bytes);
        self.check.stats.entries += 1;
        for n in 0..self.coord.nodes.len() {
            let hears = self.net.joins(End::Node(self.coord.leader), End::Node(n));
            let awake = self.is_node_awake(n);
            let (state, node) = (&self.coord.state, &mut self.coord.nodes[n]);
            if !hears || !awake {
                node.stale = true;
            }
            if !node.stale {
                let sessions = state.sessions();
                let ttl = |id| {
                    sessions.get(&id).map(|row: &SessionRow| {
                        if is_rule_disabled(Mutant::LaterClock) {
                            row.ttl_ms * 3 / 4
                        } else {
                            row.ttl_ms
                        }
                    })
                };
                node.clock.apply(revision, &applied.clocks, node.machine.read(self.now), ttl);
            }
        }
        let now = self.coord.nodes[self.coord.leader].machine.read(self.now);
        self.coord.expiry.track_new_grants(&applied, now);
        self.coord.touched.record_changes(&applied);
        let ours = |change: &RowChange| {
            matches!(
                change,
                RowChange::Role(..)
                    | RowChange::Service(..)
                    | RowChange::Operation(..)
                    | RowChange::Cutover(..)
                    | RowChange::Extras(..)
                    | RowChange::Cluster
            )
        };
        let changed = applied.changes.iter().any(ours);
        if changed {
            self.coord.rows =
                Rc::new(InstructionSourceRows::from_state(&self.coord.state, &service_name()));
            for n in 0..self.coord.nodes.len() {
                self.send_rows(n);
            }
        }
        self.routes_committed(&applied, changed.then(|| Rc::clone(&self.coord.rows)));
        self.judge_entry(&applied);
        if changed {
            self.judge_cutover();
        }
        if self.options.trace {
            let lease = self.coord.role().and_then(|role| role.lease.clone());
            let lease = lease.map(|lease| (lease.session, lease.lease_revision));
            if lease != self.coord.lease {
                self.say(|| format!("the lease is {lease:?}"));
                self.coord.lease = lease;
            }
        }
        self.covered();
        self.granted();
        applied.reply
    }

    /// A node hears of the newest rows, a little later.
    fn send_rows(&mut self, n: usize) {
        let rows = Rc::clone(&self.coord.rows);
        let lags = self.random.chance(20);
        let delay =
            if lags { self.random.between(MS, 2 * SECOND) } else { self.random.between(0, 3 * MS) };
        let delay = delay.max(self.coord.nodes[n].lags_until.saturating_sub(self.now));
        let place = Place::Node(n, self.coord.nodes[n].boot);
        self.later(delay, place, move |world| {
            let from = End::Node(world.coord.leader);
            if world.net.joins(from, End::Node(n))
                && world.coord.nodes[n].rows.read_at.1 < rows.read_at.1
            {
                world.coord.nodes[n].rows = rows;
                world.instruct_all(n);
            }
        });
    }

    /// The leader looks at state and facts, and proposes.
    fn lead(&mut self) {
        let wait = self.random.between(15 * MS, 45 * MS);
        self.later(wait, Place::World, Self::lead);
        let leader = self.coord.leader;
        if !self.is_node_awake(leader) {
            return;
        }
        self.flush_renewals();
        self.hear_routers();
        let coord = &mut self.coord;
        let node = &mut coord.nodes[leader];
        let now = node.machine.read(self.now);
        if node.stale {
            let sessions = coord.state.sessions().iter().map(|(id, row)| (*id, row.ttl_ms));
            let sessions: Vec<_> = sessions.collect();
            node.clock.reset(coord.state.revision(), sessions, now);
            node.stale = false;
        }
        let (term, skew) = (Some(coord.term), SkewVerdict::Agrees);
        let view = LeaseExpiryInputs { state: &coord.state, term, skew, now };
        let mut commands = coord.expiry.decide(&view, &mut node.clock).commands;
        if coord.busy.is_some_and(|(_, since)| self.now > since + SECOND) {
            coord.busy = None;
        }
        let roles = coord.busy.is_none() && self.now >= coord.rest;
        let mut decided = Vec::new();
        if roles {
            let (state, facts) = (&coord.state, &coord.facts);
            let view = LeaderView { state, facts, term, skew, now, wall: WallMs(self.now / MS) };
            let decision = coord.roles.decide_incrementally(&view, coord.touched.take());
            self.check.violations.extend(coord.summary.judge(&view, self.now));
            commands.extend(coord.moves.decide(&view).commands);
            for line in decision.report {
                self.say(|| format!("leader: {line}"));
            }
            if !decision.services_to_wake.is_empty() {
                self.coord.facts.record_wake_call(&service_name(), now);
                self.call_agents();
            }
            decided = decision.commands;
        }
        for command in commands.drain(..) {
            self.propose(leader, Principal::cluster_identity(), &command, Box::new(|_, _| {}));
        }
        for command in decided {
            let callback = self.after_proposal(&command);
            let id = self.propose(leader, Principal::cluster_identity(), &command, callback);
            self.coord.busy = Some((id, self.now));
        }
    }

    /// A renewal reaches a node.
    pub fn renewal_arrives(
        &mut self,
        node: usize,
        instance: usize,
        life: u64,
        renewal: RenewalWithReport,
    ) {
        if self.net.joins(End::Node(node), End::Node(self.coord.leader)) {
            self.coord.renewals.push(Flight { renewal, instance, life, node });
        }
    }

    fn flush_renewals(&mut self) {
        let flights = std::mem::take(&mut self.coord.renewals);
        if flights.is_empty() {
            return;
        }
        let batch: Vec<_> = flights.iter().map(|flight| flight.renewal.clone()).collect();
        let command =
            StateCommand::from_renewals(&batch, self.coord.state.cluster_row().feature_level);
        let callback = move |world: &mut World, reply: &Reply| {
            let Reply::Renewed { outcomes, .. } = reply else { return };
            for (flight, outcome) in flights.iter().zip(outcomes) {
                let (renewal, i) = (flight.renewal.renewal, flight.instance);
                let (life, node) = (flight.life, flight.node);
                let answer = RenewalReply::Outcome(*outcome);
                world.carry_to_instance(node, i, life, move |world| {
                    world.renewal_answered(i, renewal.session, renewal.number, answer);
                });
            }
        };
        self.propose(
            self.coord.leader,
            Principal::cluster_identity(),
            &command,
            Box::new(callback),
        );
    }

    /// From a node to an agent, over a connection of its own: it may be lost, or come twice.
    pub fn carry_to_instance(
        &mut self,
        node: usize,
        i: usize,
        life: u64,
        act: impl Fn(&mut Self) + Clone + 'static,
    ) {
        let times = match self.random.below(1_000) {
            0..8 => 0,
            8..16 => 2,
            _ => 1,
        };
        for _ in 0..times {
            let delay = self.delay();
            let act = act.clone();
            self.later(delay, Place::Agent(i, life), move |world| {
                if world.net.passes(End::Node(node), End::Instance(i)) {
                    act(world);
                }
            });
        }
    }

    /// From an agent to a node.
    pub fn carry_to_node(
        &mut self,
        i: usize,
        node: usize,
        act: impl Fn(&mut Self) + Clone + 'static,
    ) {
        let times = match self.random.below(1_000) {
            0..8 => 0,
            8..16 => 2,
            _ => 1,
        };
        let place = Place::Node(node, self.coord.nodes[node].boot);
        for _ in 0..times {
            let delay = self.delay();
            let act = act.clone();
            self.later(delay, place, move |world| {
                if world.net.passes(End::Instance(i), End::Node(node)) {
                    act(world);
                }
            });
        }
    }

    /// The delay of a message: mostly short, sometimes long.
    pub fn delay(&mut self) -> Time {
        let most =
            if self.random.chance(10) && self.plan.between > 0 { 1_500 * MS } else { 2 * MS };
        self.random.between(MS / 10, most)
    }

    /// Is there a leader that can commit?
    fn supervise(&mut self) {
        self.later(50 * MS, Place::World, Self::supervise);
        if self.can_commit(self.coord.leader) {
            self.coord.leaderless = self.now;
            return;
        }
        let patience = self.random.between(150 * MS, 600 * MS);
        if self.now > self.coord.leaderless + patience {
            self.elect();
        }
    }

    /// Another node, or the same, begins to lead.
    pub fn elect(&mut self) {
        let able: Vec<usize> =
            (0..self.coord.nodes.len()).filter(|n| self.can_commit(*n)).collect();
        if able.is_empty() {
            return;
        }
        let leader = able[self.random.index(able.len())];
        // A prefix of what was in flight got to the new leader.
        let kept = self.random.index(self.coord.flying.len() + 1);
        self.coord.flying.truncate(kept);
        self.coord.leader = leader;
        self.coord.term += 1;
        while let Some(mut entry) = self.coord.flying.pop_front() {
            let reply = self.apply(&entry.bytes);
            let hears = self.random.chance(300);
            if let Some(callback) = entry.callback.take().filter(|_| hears) {
                callback(self, &reply);
            }
        }
        self.coord.renewals.clear();
        self.coord.facts.clear();
        (self.coord.roles, self.coord.expiry) =
            (RoleDecider::with_fence_hook(self.plan.hook_ms), ExpiryDecider::new());
        self.coord.busy = None;
        self.apply(&[]);
        self.check.stats.leaders += 1;
        self.say(|| format!("node {leader} leads"));
        for n in 0..self.coord.nodes.len() {
            self.send_rows(n);
        }
    }

    /// A node is back, or connected again.
    pub fn node_back(&mut self, n: usize) {
        self.send_rows(n);
    }

    /// A node starts anew.
    pub fn restart_node(&mut self, n: usize) {
        let rules = self.rules;
        let node = &mut self.coord.nodes[n];
        node.up = true;
        node.boot += 1;
        node.clock = CoordinatorLeaseTimers::new(rules);
        node.stale = true;
        self.node_back(n);
    }
}
