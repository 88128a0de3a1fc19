//! Simulates each coordinator's routes, without affecting the rest of the run, and checks the route
//! freshness (S8) and bounded staleness (C3) rules. Coordinators request read indexes as in
//! production and apply the log in order, sometimes late because of a slow disk, a partition or a
//! restart, but must never advertise an instance whose session has expired, whatever they have
//! received since. The exception is a confirmed failsafe write route (K9), which must end before
//! any grant that relies on an expiry, and within one TTL after any other grant.

use std::collections::BTreeMap;
use std::rc::Rc;

use regent_core::agent::instruct::InstructionSourceRows;
use regent_core::decide;
use regent_core::effect::{AppliedEntry, LeaseClockEvent};
use regent_core::id::{Epoch, Revision, SessionId};
use regent_core::lease::{ClockMargins, CoordinatorLeaseTimers};
use regent_core::reply::Reply;
use regent_core::role::FencingProof;
use regent_core::route::table::{
    LeaseAdvertisability, ReadFitnessByInstance, ReceivedReadFitness, Routes, WriteRoute,
};

use super::net::End;
use super::plan::service_name;
use super::world::{Place, World};
use crate::agents::machine::{MS, SECOND, Time};

/// An entry, as far as clocks and routes go.
struct Entry {
    at: Revision,
    clocks: Vec<(LeaseClockEvent, u64)>,
    /// Where they changed.
    rows: Option<Rc<InstructionSourceRows>>,
}

/// One node.
struct Node {
    clock: CoordinatorLeaseTimers,
    boot: u64,
    /// How many entries it has applied.
    applied: usize,
    /// Until when it applies none.
    lags: Time,
    rows: Rc<InstructionSourceRows>,
}

/// What the judge knows, and the nodes.
#[derive(Default)]
pub struct Routers {
    log: Vec<Entry>,
    nodes: Vec<Node>,
    /// Sessions whose time was over, and since when that is committed.
    over: BTreeMap<SessionId, Time>,
    /// The epoch of the newest rows.
    epoch: Epoch,
    /// The earlier epochs, and when the route of each one's hold must have ended.
    replaced: BTreeMap<Epoch, Time>,
    longest_ttl_ms: u64,
}

impl Routers {
    pub fn new(nodes: usize, rules: ClockMargins) -> Self {
        let node = || Node {
            clock: CoordinatorLeaseTimers::new(rules),
            boot: 1,
            applied: 0,
            lags: 0,
            rows: Rc::default(),
        };
        let nodes = std::iter::repeat_with(node).take(nodes).collect();
        Self { nodes, ..Self::default() }
    }
}

impl World {
    /// An entry is committed.
    pub(super) fn routes_committed(
        &mut self,
        applied: &AppliedEntry,
        rows: Option<Rc<InstructionSourceRows>>,
    ) {
        let sessions = self.coord.state.sessions();
        let ttl = |effect: &LeaseClockEvent| match effect {
            LeaseClockEvent::Renewed(session) => sessions.get(session).map_or(0, |row| row.ttl_ms),
            _ => 0,
        };
        let clocks = applied.clocks.iter().map(|effect| (*effect, ttl(effect))).collect();
        if let Some(rows) = &rows {
            self.note_epoch(rows);
        }
        self.routers.log.push(Entry { at: applied.revision, clocks, rows });
        if matches!(applied.reply, Reply::Expired { .. }) {
            for effect in &applied.clocks {
                if let LeaseClockEvent::Ended(session) = effect {
                    self.routers.over.entry(*session).or_insert(self.now);
                }
            }
        }
    }

    fn note_epoch(&mut self, rows: &InstructionSourceRows) {
        let (Some(service), Some(role)) = (&rows.service, &rows.role) else { return };
        let routers = &mut self.routers;
        routers.longest_ttl_ms = routers.longest_ttl_ms.max(service.spec.policy.ttl_ms);
        let before = std::mem::replace(&mut routers.epoch, role.epoch);
        if before != role.epoch {
            // A cutover begins an epoch without a role change, so the newest operation may be older.
            let granting = rows.operation.as_ref().filter(|(_, row)| row.epoch == Some(role.epoch));
            let out = granting.and_then(|(_, row)| row.out);
            let grace_ms = match out {
                Some(FencingProof::Lapsed) => 0,
                _ => self.rules.extended_ttl(routers.longest_ttl_ms).as_ms(),
            };
            routers.replaced.insert(before, self.now + grace_ms * MS);
        }
    }

    /// A node applies what it has heard of, and is asked for its routes.
    pub(super) fn follow_routes(&mut self, n: usize) {
        let wait = self.beside.between(10 * MS, 150 * MS);
        self.later(wait, Place::World, move |world| world.follow_routes(n));
        if !self.is_node_awake(n) {
            return;
        }
        let boot = self.coord.nodes[n].boot;
        if self.routers.nodes[n].boot != boot {
            // The node goes on from its disk: it keeps what it applied, but not what it knew of time.
            let clock = CoordinatorLeaseTimers::new(self.rules);
            let node = &mut self.routers.nodes[n];
            (node.clock, node.boot) = (clock, boot);
        }
        if self.beside.chance(10) {
            self.routers.nodes[n].lags = self.now + self.beside.between(100 * MS, 12 * SECOND);
        }
        let hears = self.net.joins(End::Node(self.coord.leader), End::Node(n));
        if hears {
            self.ask_read_index(n, boot);
        }
        if hears && self.routers.nodes[n].lags <= self.now {
            self.apply_routes(n);
        }
        self.judge_routes(n);
        self.judge_held_route(n);
    }

    fn apply_routes(&mut self, n: usize) {
        let now = self.coord.nodes[n].machine.read(self.now);
        let Routers { log, nodes, .. } = &mut self.routers;
        let node = &mut nodes[n];
        for entry in &log[node.applied..] {
            let effects: Vec<LeaseClockEvent> =
                entry.clocks.iter().map(|(effect, _)| *effect).collect();
            let ttl = |id| {
                let renews =
                    |(effect, _): &&(LeaseClockEvent, u64)| *effect == LeaseClockEvent::Renewed(id);
                entry.clocks.iter().find(renews).map(|(_, ttl_ms)| *ttl_ms)
            };
            node.clock.apply(entry.at, &effects, now, ttl);
            if let Some(rows) = &entry.rows {
                node.rows = Rc::clone(rows);
            }
        }
        node.applied = log.len();
    }

    /// To the leader and back: either way may take its time.
    fn ask_read_index(&mut self, n: usize, boot: u64) {
        let sent = self.coord.nodes[n].machine.read(self.now);
        let mut way = || match self.beside.chance(10) {
            true => self.beside.between(MS, 1_500 * MS),
            false => self.beside.between(MS / 10, 2 * MS),
        };
        let (there, back) = (way(), way());
        self.later(there, Place::World, move |world| {
            let leader = world.coord.leader;
            if !world.can_commit(leader) || !world.net.joins(End::Node(leader), End::Node(n)) {
                return;
            }
            let (coord, answer) = (&world.coord, world.coord.state.revision());
            let now = coord.nodes[leader].machine.read(world.now);
            let holds =
                decide::failsafe_routes::confirmed_failsafe_routes(&coord.state, &coord.facts, now);
            world.later(back, Place::Node(n, boot), move |world| {
                let node = &mut world.routers.nodes[n];
                if node.boot == boot {
                    node.clock.record_read_index(sent, answer);
                    node.clock.record_failsafe_confirmations(sent, holds);
                }
            });
        });
    }

    /// What the leader hears of routers: one follows at each node, and applies at once what it is told.
    pub(super) fn hear_routers(&mut self) {
        if !self.plan.awaits {
            return;
        }
        let leader = self.coord.leader;
        let (hears, silent): (Vec<usize>, Vec<usize>) =
            (0..self.routers.nodes.len()).partition(|n| {
                self.is_node_awake(*n) && self.net.joins(End::Node(leader), End::Node(*n))
            });
        let applied = hears.into_iter().map(|n| self.routers.nodes[n].rows.read_at.1).collect();
        let routers = decide::facts::RouterProgress { applied, silent_coordinators: silent.len() };
        self.coord.facts.record_router_progress(&service_name(), routers);
    }

    /// K9, at this instant.
    fn judge_held_route(&mut self, n: usize) {
        let (node, now) = (&self.routers.nodes[n], self.coord.nodes[n].machine.read(self.now));
        let Some(role) = node.rows.role.as_ref().filter(|role| role.routes_open) else { return };
        if !node.clock.is_failsafe_confirmed(&service_name(), role.epoch, now) {
            return;
        }
        self.check.stats.routed_held += u64::from(role.lease.is_none());
        let end = self.routers.replaced.get(&role.epoch).filter(|end| **end < self.now);
        if let (Some(end), true) = (end, self.options.pages) {
            let (epoch, late) = (role.epoch, (self.now - end) / MS);
            let text =
                format!("S8: node {n} keeps the route of the hold of {epoch} {late} ms too long");
            self.check.broken_within(text);
        }
    }

    /// S8, at this instant.
    fn judge_routes(&mut self, n: usize) {
        let node = &self.routers.nodes[n];
        let InstructionSourceRows { service, role, operation, .. } = &*node.rows;
        let (Some(service), Some(role)) = (service, role) else { return };
        let Some(lease) = &role.lease else { return };
        self.check.stats.routed += 1;
        // Only a holder that must not be named is looked for: a table costs more than all the rest.
        let Some(over) = self.routers.over.get(&lease.session).copied() else { return };
        self.check.stats.routed_late += 1;
        let now = self.coord.nodes[n].machine.read(self.now);
        let believes = |_| match node.clock.may_advertise_holder(lease.session, now) {
            true => LeaseAdvertisability::Live,
            false => LeaseAdvertisability::Over,
        };
        let (rows, at) = (ReadFitnessByInstance::new(), self.coord.state.incarnation());
        let heard = ReceivedReadFitness { rows: &rows, settled: true };
        let newest = operation.as_ref().map(|(_, row)| row.as_ref());
        let routes =
            Routes::build((at, node.rows.read_at.1), service, Some(role), newest, heard, believes);
        if let (WriteRoute::To(to), true) = (&routes.write, self.options.pages) {
            let at = format!("at {}.{:06} s", self.now / SECOND, self.now % SECOND);
            let (name, late) = (&to.instance, (self.now - over) / MS);
            let text =
                format!("S8: {at} node {n} sends to {name}, {late} ms after its session was taken");
            self.check.broken_within(text);
        }
    }
}
