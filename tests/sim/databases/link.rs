//! Models the agent's connection to the coordinators (`src/agent/link.rs`): a session that the
//! agent renews, and a stream to one coordinator at a time.

use regent_core::agent::RenewalReports;
use regent_core::agent::machine::AgentEvent;
use regent_core::agent::messages::AgentLogRequest;
use regent_core::authz::{AccessRole, Principal};
use regent_core::command::{RenewalWithReport, SessionCommand, StateCommand};
use regent_core::id::{Nonce, RenewalNumber, SessionId};
use regent_core::lease::holder::{HolderSession, RenewalReply};
use regent_core::lease::{ClockMargins, HolderClock};
use regent_core::mutant::{Mutant, is_rule_disabled};
use regent_core::reply::{RenewalOutcome, Reply};
use regent_core::role::AgentStartReport;

use super::agent::Open;
use super::host::FENCE_BUDGET_MS;
use super::net::End;
use super::world::World;
use crate::agents::machine::{MS, SECOND, Time};

/// The number of the ask that announces a new session of the same start.
const RESTART: u64 = u64::MAX;

impl World {
    pub(super) fn link_after(&mut self, i: usize, wait: Time) {
        self.agent(i).linking += 1;
        let linking = self.agent(i).linking;
        let place = self.agent_place(i);
        self.later(wait, place, move |world| {
            if world.agent(i).linking == linking {
                world.link(i);
            }
        });
        // Whatever is under way and never answered is tried again.
        self.later(wait + 2 * SECOND, place, move |world| {
            if world.agent(i).linking == linking && world.agent(i).stream.is_none() {
                world.link_after(i, 50 * MS);
            }
        });
    }

    pub(super) fn link(&mut self, i: usize) {
        let n = self.random.index(self.coord.nodes.len());
        self.agent(i).node = n;
        let node = &self.coord.nodes[n];
        let joins = self.net.joins(End::Instance(i), End::Node(n)) && node.up;
        let Some(service) =
            node.rows.service.clone().filter(|_| joins && node.machine.runs(self.now))
        else {
            return self.link_after(i, 60 * MS);
        };
        let expected = service.spec.policy.ttl_ms;
        let now = self.hosts[i].machine.read(self.now);
        let agent = self.agent(i);
        let mark = agent.machine.lease_grant_revision();
        let fits = agent
            .session
            .as_mut()
            .is_some_and(|open| !open.is_over(mark, now) && open.ttl_ms == expected);
        if fits {
            self.attach(i);
        } else {
            self.open_session(i, expected, |world, i| world.attach(i));
        }
    }

    pub(super) fn open_session(&mut self, i: usize, ttl_ms: u64, then: fn(&mut Self, usize)) {
        let (node, life) = (self.agent(i).node, self.agent(i).life);
        let nonce = Nonce(self.random.between(1, u64::MAX - 1));
        let opening = self.fresh();
        self.agent(i).opening = opening;
        let ask = regent_core::timing::TtlRequest::with_default_interval(ttl_ms, FENCE_BUDGET_MS);
        let command = StateCommand::Session(SessionCommand::Open {
            ttl_ms,
            renew_interval_ms: ask.renew_interval_ms,
            fence_budget_ms: FENCE_BUDGET_MS,
            nonce,
            label: String::new(),
        });
        let opened = move |world: &mut World, session: SessionId| {
            let of = HolderSession {
                session,
                nonce,
                incarnation: 1,
                ttl_ms,
                renew_interval_ms: ask.renew_interval_ms,
                fence_budget_ms: if is_rule_disabled(Mutant::FenceBudget) {
                    0
                } else {
                    FENCE_BUDGET_MS
                },
            };
            let rules = world.holder_rules();
            let clock = HolderClock::new(of, rules);
            let (extended, unanswered, reports) = (0, None, RenewalReports::default());
            let open = Open { clock, id: session, ttl_ms, extended, unanswered, reports };
            world.agent(i).opened = Some(open);
            then(world, i);
        };
        self.carry_to_node(i, node, move |world| {
            let by = Principal::new(AccessRole::Agent, format!("s/{}", world.name_of(i)));
            let callback = move |world: &mut World, reply: &Reply| {
                if let Reply::SessionOpened { session, .. } = reply {
                    let session = *session;
                    world.carry_to_instance(node, i, life, move |world| {
                        if std::mem::take(&mut world.agent(i).opening) == opening {
                            opened(world, session);
                        }
                    });
                }
            };
            world.propose(node, by, &command, Box::new(callback));
        });
    }

    pub(super) fn close_session(&mut self, i: usize, open: &Open) {
        let of = open.clock.session();
        let command =
            StateCommand::Session(SessionCommand::Close { session: of.session, nonce: of.nonce });
        let node = self.agent(i).node;
        self.carry_to_node(i, node, move |world| {
            let by = Principal::new(AccessRole::Agent, format!("s/{}", world.name_of(i)));
            world.propose(node, by, &command, Box::new(|_, _| {}));
        });
    }

    /// The rules by which a holder reads its clocks (C1).
    pub(super) fn holder_rules(&self) -> ClockMargins {
        let mut rules = self.rules;
        if is_rule_disabled(Mutant::HolderMargin) {
            rules.max_drift_ppm = 0;
        }
        rules
    }

    pub(super) fn attach(&mut self, i: usize) {
        if self.agent(i).stream.is_some() {
            return self.restart(i);
        }
        let Some(start) = self.start(i) else { return };
        let (life, node) = (self.agent(i).life, self.agent(i).node);
        let awake = self.coord.nodes[node].up && self.coord.nodes[node].machine.runs(self.now);
        if !awake || !self.net.joins(End::Instance(i), End::Node(node)) {
            return self.link_after(i, 300 * MS);
        }
        self.agent(i).stream = Some(self.connect(i, life, node, start));
        self.say(|| format!("{i}: attaches to node {node}"));
        self.drive(i, AgentEvent::Attached);
    }

    /// Announces another session on the open stream.
    fn restart(&mut self, i: usize) {
        if self.agent(i).opened.is_some()
            && let Some((start, id)) = self.start(i).zip(self.agent(i).stream)
        {
            self.ask(id, RESTART, AgentLogRequest::Start(start));
        }
    }

    /// Asks the machine for its start, over the newest session.
    fn start(&mut self, i: usize) -> Option<Box<AgentStartReport>> {
        let agent = self.agent(i);
        let session = agent.opened.as_ref().or(agent.session.as_ref())?.id;
        self.drive(i, AgentEvent::SessionOpened(session));
        self.agent(i).hello.take()
    }

    /// The machine presents its start, and uses the newest session from now on.
    pub(super) fn hello(&mut self, i: usize, start: Box<AgentStartReport>) {
        let agent = self.agent(i);
        agent.hello = Some(start);
        let Some(open) = agent.opened.take() else { return };
        // A session whose right ran out is not closed: the news of that could come before the new one is
        // bound.
        let ttl_ms = open.ttl_ms;
        let is_outdated =
            |it: &Open| it.clock.session_end_reason().is_none() && it.ttl_ms != ttl_ms;
        if let Some(before) = agent.session.replace(open).filter(is_outdated) {
            self.close_session(i, &before);
        }
        self.plan_renewal(i);
    }

    /// The stream broke.
    pub fn detached(&mut self, i: usize, id: u64) {
        if self.agent(i).stream == Some(id) {
            self.agent(i).stream = None;
            self.link_after(i, 50 * MS);
            self.drive(i, AgentEvent::Detached);
        }
    }

    pub(super) fn plan_renewal(&mut self, i: usize) {
        let now = self.hosts[i].machine.read(self.now);
        let agent = self.agent(i);
        agent.renewals += 1;
        let renewals = agent.renewals;
        let Some(due) = agent.session.as_ref().and_then(|open| open.clock.next_renewal_at()) else {
            return;
        };
        let wait = due.since(now).0.max(MS);
        let place = self.agent_place(i);
        self.later(wait, place, move |world| {
            if world.agent(i).renewals == renewals {
                world.renew(i);
            }
        });
    }

    pub(super) fn renew(&mut self, i: usize) {
        let (now, real) = (self.hosts[i].machine.read(self.now), self.now);
        let agent = self.agent(i);
        let (mut node, life, stream) = (agent.node, agent.life, agent.stream);
        let Some(open) = &mut agent.session else { return };
        let renewal = open.clock.next_renewal(now);
        let report = open.reports.record_sent(renewal.number, now).map(Box::new);
        let (session, number) = (open.id, renewal.number);
        let full = RenewalWithReport { renewal, report };
        let since = *open.unanswered.get_or_insert(real);
        if real > since + open.ttl_ms * MS / 4 {
            open.unanswered = Some(real);
            let n = self.random.index(self.coord.nodes.len());
            if stream.is_none() {
                self.agent(i).node = n;
            }
            node = n;
        }
        self.pages.renewal_sent(i, session, number, real);
        self.carry_to_node(i, node, move |world| {
            world.renewal_arrives(node, i, life, full.clone());
        });
        self.plan_renewal(i);
    }

    /// The answer to a renewal.
    pub fn renewal_answered(
        &mut self,
        i: usize,
        session: SessionId,
        number: RenewalNumber,
        answer: RenewalReply,
    ) {
        let now = self.hosts[i].machine.read(self.now);
        let agent = self.agent(i);
        let Some(open) = agent.session.as_mut().filter(|open| open.id == session) else { return };
        open.unanswered = None;
        let taken = open.clock.handle_reply(number, answer, now);
        if taken {
            open.extended = open.extended.max(number.0);
        }
        let known = match answer {
            RenewalReply::Outcome(RenewalOutcome::Extended { number, .. }) => Some(number),
            RenewalReply::Outcome(RenewalOutcome::NumberStale { have }) => Some(have),
            _ => None,
        };
        if let Some(number) = known {
            open.reports.record_committed(number);
        }
        let over = open.is_over(agent.machine.lease_grant_revision(), now) && agent.opening == 0;
        let (ttl, attached) = (open.ttl_ms, agent.stream.is_some());
        if taken {
            self.check.heard.insert(i, self.now);
        }
        if let Some(number) = known {
            self.pages.renewal_taken(i, session, number, ttl);
        }
        if over && attached {
            // The stream stays: only the session that renews is another one.
            self.open_session(i, ttl, Self::restart);
            // If that is lost the stream is given up, and everything begins anew.
            let place = self.agent_place(i);
            self.later(2 * SECOND, place, move |world| {
                let agent = world.agent(i);
                let still = agent.session.as_ref().is_some_and(|open| open.id == session);
                if let Some(id) = agent.stream.filter(|_| still) {
                    world.end_stream(id);
                    world.detached(i, id);
                }
            });
        }
        self.plan_renewal(i);
        self.drive(i, AgentEvent::Tick);
    }

    /// A node's message arrives on the stream.
    pub fn hears(&mut self, i: usize, id: u64, message: AgentEvent) {
        if self.agent(i).stream != Some(id) {
            return;
        }
        let ends = matches!(message, AgentEvent::HelloRefused { .. });
        self.drive(i, message);
        if ends {
            self.end_stream(id);
            self.detached(i, id);
        }
    }
}
