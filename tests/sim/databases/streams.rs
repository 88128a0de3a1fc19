//! Simulates how coordinators serve agent streams, mirroring `src/node/agents/stream.rs`. Requests
//! enter the Raft log one at a time, observations go to the leader, and an agent whose start was
//! accepted receives its instruction whenever that changes.

use std::collections::{BTreeMap, VecDeque};

use regent_core::agent::instruct::{build_instruction, has_same_content};
use regent_core::agent::machine::AgentEvent;
use regent_core::agent::messages::{AgentLogRequest, HELLO_REQUEST_NUMBER, Instruction};
use regent_core::authz::{AccessRole, Principal};
use regent_core::command::{RoleCommand, StateCommand};
use regent_core::id::{Nonce, Revision, SessionId};
use regent_core::reply::{Rejection, Reply};
use regent_core::role::AgentStartReport;
use regent_core::role::condition::{ConditionKind, InstanceCondition};
use regent_core::role::observe::InstanceStatusReport;
use regent_core::state::cutover::CutoverTransition;
use regent_core::state::version::{FEATURE_LEVEL, RENEWAL_REPORTS_LEVEL, SERVICE_EXTRAS_LEVEL};
use regent_core::time::Micros;

use super::net::End;
use super::plan::{instance_name, service_name};
use super::world::{Place, World};
use crate::agents::machine::{MS, Time};

struct Accepted {
    session: SessionId,
    nonce: Nonce,
    since: Revision,
}

struct Stream {
    instance: usize,
    life: u64,
    node: usize,
    accepted: Option<Accepted>,
    instruction: Option<Instruction>,
    asks: VecDeque<(u64, AgentLogRequest)>,
    under_way: bool,
    /// What is sent arrives in the order in which it was sent.
    up: Time,
    down: Time,
}

/// All of them.
#[derive(Default)]
pub struct Streams {
    open: BTreeMap<u64, Stream>,
    /// The stream that brought the newest observation of each instance.
    sources: BTreeMap<usize, u64>,
}

impl World {
    /// An agent opens a stream with its hello; returns its number.
    pub fn connect(
        &mut self,
        i: usize,
        life: u64,
        node: usize,
        start: Box<AgentStartReport>,
    ) -> u64 {
        let id = self.fresh();
        let stream = Stream {
            instance: i,
            life,
            node,
            accepted: None,
            instruction: None,
            asks: VecDeque::new(),
            under_way: false,
            up: self.now,
            down: self.now,
        };
        self.coord.streams.open.insert(id, stream);
        self.ask(id, HELLO_REQUEST_NUMBER, AgentLogRequest::Start(start));
        id
    }

    /// An ask on its way up.
    pub fn ask(&mut self, id: u64, number: u64, ask: AgentLogRequest) {
        self.up(id, move |world| {
            let Some(stream) = world.coord.streams.open.get_mut(&id) else { return };
            stream.asks.push_back((number, ask));
            world.serve_ask(id);
        });
    }

    /// An observation on its way up, and on to the leader.
    pub fn observe(&mut self, id: u64, mut seen: InstanceStatusReport) {
        self.up(id, move |world| {
            let Some(stream) = world.coord.streams.open.get(&id) else { return };
            let (i, node) = (stream.instance, stream.node);
            let leader = world.coord.leader;
            if stream.accepted.is_none() || !world.net.joins(End::Node(node), End::Node(leader)) {
                return;
            }
            let now = world.coord.nodes[leader].machine.read(world.now);
            let (service, name) = (service_name(), world.name_of(i));
            if world.routine_maintenance.delayed == Some(i) {
                let (kind, detail) = (ConditionKind::ReplayDelayed, String::new());
                seen.conditions.push(InstanceCondition::new(kind, 0, detail));
            }
            world.coord.facts.record_observation(&service, &name, seen, Micros(0), now);
            world.coord.reported(&name);
            world.coord.streams.sources.insert(world.hosts[i].name, id);
        });
    }

    /// The leader's call reaches the agents at each node that it reaches.
    pub fn call_agents(&mut self) {
        let leader = End::Node(self.coord.leader);
        let is_reached = |n| self.is_node_awake(n) && self.net.joins(leader, End::Node(n));
        let open = self.coord.streams.open.iter().filter(|(_, it)| is_reached(it.node));
        for id in open.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.down(id, AgentEvent::Called);
        }
    }

    fn up(&mut self, id: u64, act: impl FnOnce(&mut Self) + 'static) {
        let delay = self.delay();
        let Some(stream) = self.coord.streams.open.get_mut(&id) else { return };
        stream.up = stream.up.max(self.now + delay);
        let (i, node, wait) = (stream.instance, stream.node, stream.up - self.now);
        let place = Place::Node(node, self.coord.nodes[node].boot);
        self.later(wait, place, move |world| {
            if world.net.passes(End::Instance(i), End::Node(node)) {
                act(world);
            } else {
                world.break_stream(id);
            }
        });
    }

    fn down(&mut self, id: u64, message: AgentEvent) {
        let delay = self.delay();
        let Some(stream) = self.coord.streams.open.get_mut(&id) else { return };
        stream.down = stream.down.max(self.now + delay);
        let (i, node, life) = (stream.instance, stream.node, stream.life);
        let wait = stream.down - self.now;
        self.later(wait, Place::Agent(i, life), move |world| {
            if world.net.passes(End::Node(node), End::Instance(i)) {
                world.hears(i, id, message);
            } else {
                world.break_stream(id);
            }
        });
    }

    /// A stream is broken: both ends notice in their own time.
    pub fn break_stream(&mut self, id: u64) {
        let Some(stream) = self.coord.streams.open.get(&id) else { return };
        let (i, life) = (stream.instance, stream.life);
        let (one, other) = (self.random.between(MS, 900 * MS), self.random.between(MS, 900 * MS));
        self.later(one, Place::World, move |world| world.end_stream(id));
        self.later(other, Place::Agent(i, life), move |world| world.detached(i, id));
    }

    /// The node's end of a stream is gone: the leader hears of it.
    pub fn end_stream(&mut self, id: u64) {
        let Some(stream) = self.coord.streams.open.remove(&id) else { return };
        let leader = self.coord.leader;
        let name = self.hosts[stream.instance].name;
        let newest = self.coord.streams.sources.get(&name) == Some(&id);
        if newest && self.net.joins(End::Node(stream.node), End::Node(leader)) {
            let now = self.coord.nodes[leader].machine.read(self.now);
            let name = self.name_of(stream.instance);
            self.coord.facts.record_agent_disconnect(&service_name(), &name, now);
        }
    }

    /// The streams of an instance's agent, or of a node.
    pub fn streams_of(&self, end: End) -> Vec<u64> {
        let of = |stream: &Stream| match end {
            End::Instance(i) => stream.instance == i,
            End::Node(n) => stream.node == n,
        };
        self.coord.streams.open.iter().filter(|(_, it)| of(it)).map(|(id, _)| *id).collect()
    }

    fn serve_ask(&mut self, id: u64) {
        let Some(stream) = self.coord.streams.open.get_mut(&id).filter(|it| !it.under_way) else {
            return;
        };
        let Some((number, ask)) = stream.asks.pop_front() else { return };
        let (i, node) = (stream.instance, stream.node);
        let (service, instance) = (service_name(), instance_name(self.hosts[i].name));
        let by = Principal::new(AccessRole::Agent, format!("s/{instance}"));
        let level = self.coord.state.cluster_row().feature_level;
        let command = match ask.clone() {
            AgentLogRequest::Start(start) => {
                let level = (level >= SERVICE_EXTRAS_LEVEL).then_some(FEATURE_LEVEL);
                StateCommand::Role(service, RoleCommand::AcceptStart { instance, start, level })
            }
            _ if stream.accepted.is_none() => return self.down(id, AgentEvent::AskRefused),
            AgentLogRequest::Receipt(receipt, stopped) => {
                let stopped = stopped.filter(|_| level >= RENEWAL_REPORTS_LEVEL);
                StateCommand::Role(service, RoleCommand::RecordReceipt { receipt, stopped })
            }
            AgentLogRequest::Site(_) => unreachable!("no service of this depth is a site"),
            AgentLogRequest::Verify(_) => {
                unreachable!("no agent of this depth runs a verification")
            }
            AgentLogRequest::Cutover(report) => {
                StateCommand::Cutover(service, Box::new(CutoverTransition::Report(*report)))
            }
            AgentLogRequest::Covered { epoch, set } => {
                StateCommand::Role(service, RoleCommand::ConfirmCovered { epoch, set })
            }
            AgentLogRequest::History(epoch, history) => {
                StateCommand::Role(service, RoleCommand::RecordHistory { epoch, history })
            }
            AgentLogRequest::Promoted { epoch, timeline, switch } => StateCommand::Role(
                service,
                RoleCommand::RecordPromotion { epoch, timeline, switch },
            ),
        };
        stream.under_way = true;
        self.propose(
            node,
            by,
            &command,
            Box::new(move |world, reply| {
                let reply = reply.clone();
                let place = Place::Node(node, world.coord.nodes[node].boot);
                let delay = world.random.between(0, 2 * MS);
                world.later(delay, place, move |world| world.asked(id, number, &ask, &reply));
            }),
        );
        // What the log does not answer in time is refused as not known.
        let patience = if self.plan.has_hiccups { 5_000 * MS } else { 500 * MS };
        self.later(patience, Place::World, move |world| {
            let stuck = world.coord.streams.open.get(&id).is_some_and(|it| it.under_way);
            if stuck {
                world.break_stream(id);
            }
        });
    }

    fn asked(&mut self, id: u64, number: u64, ask: &AgentLogRequest, reply: &Reply) {
        let Some(stream) = self.coord.streams.open.get_mut(&id) else { return };
        stream.under_way = false;
        let outcome = answer(number, ask, reply);
        if let (AgentLogRequest::Start(start), AgentEvent::StartAccepted { .. }) = (ask, &outcome) {
            let (session, nonce) = (start.session, start.nonce);
            let since = reply.revision().unwrap_or_default();
            stream.accepted = Some(Accepted { session, nonce, since });
            let i = stream.instance;
            self.twin_is_accepted(i);
            // A twin whose answer is lost says its start again, and must stay a stranger to the lease.
            if i >= self.plan.instances && self.random.chance(400) {
                return self.break_stream(id);
            }
        }
        if matches!(outcome, AgentEvent::AskRefused | AgentEvent::HelloRefused { .. }) {
            self.say(|| format!("refused: {ask:?}: {reply:?}"));
        }
        self.down(id, outcome);
        self.instruct(id);
        self.serve_ask(id);
    }

    /// A node has new rows.
    pub fn instruct_all(&mut self, node: usize) {
        for id in self.streams_of(End::Node(node)) {
            self.instruct(id);
        }
    }

    fn instruct(&mut self, id: u64) {
        let Some(stream) = self.coord.streams.open.get(&id) else { return };
        let Some(accepted) = &stream.accepted else { return };
        let rows = &self.coord.nodes[stream.node].rows;
        let Some(role) = &rows.role else { return };
        let name = self.name_of(stream.instance);
        let Some(row) = role.instances.get(&name) else { return };
        // Rows of before that start know nothing of it. A start that changed nothing is in all rows.
        let has_it = (row.session, row.nonce) == (accepted.session, accepted.nonce);
        let knows = rows.read_at.1 >= accepted.since || has_it;
        if !knows {
            return;
        }
        if row.nonce != accepted.nonce {
            return self.break_stream(id);
        }
        let Some(instruction) = build_instruction(rows, &name, accepted.session) else { return };
        if stream.instruction.as_ref().is_some_and(|before| has_same_content(before, &instruction))
        {
            return;
        }
        if let Some(stream) = self.coord.streams.open.get_mut(&id) {
            stream.instruction = Some(instruction.clone());
        }
        self.down(id, AgentEvent::Instructed(Box::new(instruction)));
    }
}

fn answer(number: u64, ask: &AgentLogRequest, reply: &Reply) -> AgentEvent {
    let refused = |is_quarantined| match number {
        HELLO_REQUEST_NUMBER => AgentEvent::HelloRefused { is_transient: false, is_quarantined },
        _ => AgentEvent::AskRefused,
    };
    match (ask, reply) {
        (_, Reply::StartAccepted { boot, lease_revision, .. }) => AgentEvent::StartAccepted {
            accepted_start_count: *boot,
            grant_revision: *lease_revision,
        },
        (_, Reply::StartQuarantined { .. })
        | (_, Reply::Rejected(Rejection::InstanceQuarantined { .. })) => refused(true),
        (_, Reply::Rejected(_)) => refused(false),
        (AgentLogRequest::Receipt(receipt, _), _) => {
            AgentEvent::AskCommitted { receipt: Some((receipt.fence, receipt.proof)) }
        }
        _ => AgentEvent::AskCommitted { receipt: None },
    }
}
