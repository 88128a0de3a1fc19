//! The machine's words: its start, asks and observations for the nodes, and the page for health checks.

use std::collections::BTreeMap;

use super::tempo::CALM_TICK;
use super::{Effect, Machine, Topic};
use crate::agent::Naming;
use crate::agent::calm::{self, BEAT, GRACE, Tempo};
use crate::agent::messages::Ask;
use crate::agent::steady::Steady;
use crate::id::{Epoch, SessionId};
use crate::role::condition::ConditionKind;
use crate::role::observe::{Guarded, Run};
use crate::role::{AgentStart, Armed, Position, Proof, Receipt};
use crate::site::{Fact, SiteReport};
use crate::time::{Micros, Reading};

/// An ask without an answer is sent again after this long.
const ASK_AGAIN: Micros = Micros::from_ms(2_000);
/// A calm agent's observation waits so long for a query of the server that is late.
const LOOK_IS_LATE: Micros = Micros::from_ms(10);
/// The time between two turns while something happens.
const TICK: Micros = Micros::from_ms(20);
/// With one of these conditions a standby takes no reads.
const NO_READS: [ConditionKind; 3] =
    [ConditionKind::ReplayPaused, ConditionKind::ReplayDelayed, ConditionKind::ApplicationRefused];

/// The state of the instance, for health checks and for operators on the host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// A change of this part is news for the nodes too.
    pub summary: Summary,
    /// For how long the instance may be named the primary (S8).
    pub naming: Naming,
    /// The end of the session, while a node hears the agent.
    pub renewed_until: Option<Reading>,
    /// The end of the flushed WAL.
    pub position: Option<Position>,
    /// The WAL of the primary that is not replayed here.
    pub lag_bytes: u64,
}

/// The part of the page that seldom changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The state of the server.
    pub run: Run,
    /// The primary takes writes.
    pub is_open: bool,
    /// It does so by certificates alone (K).
    pub is_held: bool,
    /// The standby lets readers in.
    pub reads: bool,
    /// Routers should send readers there.
    pub takes_reads: bool,
    /// The server answers queries and logins.
    pub answers: bool,
    /// The standby streams.
    pub streams: bool,
    /// Commits wait for this standby.
    pub is_sync: bool,
    /// The last epoch that the instance has led.
    pub led: Epoch,
    /// The timeline on which the WAL ends.
    pub timeline: u32,
    /// The declared share of the reads.
    pub read_weight: Option<u32>,
    /// The step that runs, or the reason why none does.
    pub doing: String,
    /// The last failure.
    pub problem: String,
    /// The conditions, each with its sentence.
    pub conditions: Vec<(ConditionKind, String)>,
    /// A node hears the agent.
    pub is_attached: bool,
    /// The server cannot outlive the fencer.
    pub is_armed: bool,
    /// The fencer's figures.
    pub guard: Guarded,
}

#[derive(Debug, Default)]
pub(super) struct Outbox {
    pub is_attached: bool,
    /// The server answered a query since the last turn.
    pub has_looked: bool,
    /// The nodes know where the WAL ends, if there is any.
    pub has_said_end: bool,
    /// When something last happened that could not wait for the next observation.
    pub eventful: Reading,
    /// The newest report of the worker of verifications.
    pub verified: Option<Box<crate::verify::VerifyReport>>,
    asked: BTreeMap<Topic, (Ask, Reading)>,
    ask_count: u64,
    observed: Option<Reading>,
    /// The rest that the last observation has announced.
    announced: Option<Micros>,
    steady: Steady,
    page: Page,
}

impl Outbox {
    pub fn new(now: Reading) -> Self {
        Self { has_said_end: true, eventful: now, ..Self::default() }
    }

    pub fn attached(&mut self) {
        self.is_attached = true;
        self.asked.clear();
        self.hurry();
    }

    /// The next turn sends an observation.
    pub fn hurry(&mut self) {
        self.observed = None;
    }

    pub fn has_news(&self) -> bool {
        self.observed.is_none()
    }

    pub fn asked(&self, topic: Topic) -> Option<&Ask> {
        self.asked.get(&topic).map(|(ask, _)| ask)
    }

    /// The log has an ask, so the others may be sent again. Reports of sites, cutovers and verifications are
    /// not: the next instruction says whether the log has them.
    pub fn committed(&mut self) {
        self.asked
            .retain(|_, (ask, _)| matches!(ask, Ask::Site(_) | Ask::Cutover(_) | Ask::Verify(_)));
    }
}

impl Machine {
    /// The page, as of the last turn.
    pub fn page(&self) -> &Page {
        &self.outbox.page
    }

    /// The facts by which the log judges this start (B).
    pub(super) fn start(&mut self, session: SessionId) -> Box<AgentStart> {
        let data = self.local.identity(self.book.led);
        self.outbox.has_said_end = data.is_none_or(|data| data.position.is_some());
        Box::new(AgentStart {
            session,
            nonce: self.setup.nonce,
            boot: self.book.boot,
            disk: self.book.disk,
            seen: self.book.seen(),
            data,
            fencer: if self.facts.fencer.is_armed { Armed::Armed } else { Armed::Weak },
            run: self.facts.fencer.run,
        })
    }

    /// The agent finds the end of a stopped server's WAL only after its start was accepted.
    pub(super) fn say_end(&mut self) {
        let is_due =
            self.view.accepted && !self.outbox.has_said_end && self.local.position().is_some();
        if let Some(session) = self.session.filter(|_| is_due) {
            let start = self.start(session);
            self.ask(Topic::Start, Ask::Start(start));
        }
    }

    pub(super) fn send_receipt(&mut self) {
        let Some(pledge) = &self.book.pledge else { return };
        let receipt = Receipt {
            instance: self.me().clone(),
            fence: pledge.fence,
            proof: pledge.proof,
            position: pledge.position,
            boot: self.book.boot,
            nonce: self.setup.nonce,
            generation: self.local.generation,
            is_proven: pledge.is_proven,
        };
        let stopped = self.facts.fencer.stopped_at(self.local.last_end);
        let stopped = stopped.filter(|_| pledge.proof >= Proof::Stopped);
        self.ask(Topic::Receipt, Ask::Receipt(Box::new(receipt), stopped));
    }

    pub(super) fn report_site(&mut self, news: Vec<(Topic, Fact)>) {
        let told = self.instruction().filter(|_| self.leads_site());
        let Some((role, order)) = told.and_then(|it| Some((it.epoch, it.site.as_ref()?.epoch)))
        else {
            return;
        };
        for (topic, fact) in news {
            self.ask(topic, Ask::Site(Box::new(SiteReport { role, order, fact })));
        }
    }

    /// A result is sent until its order ends. Progress is sent once, because newer progress follows.
    pub(super) fn report_verification(&mut self) {
        let Some(report) = self.outbox.verified.take() else { return };
        let order = self.instruction().and_then(|told| told.verify.as_ref());
        let is_ordered = order.is_some_and(|order| order.id == report.id);
        if !matches!(report.headway, crate::verify::Headway::Progress(_)) {
            self.outbox.verified = Some(report.clone());
        }
        if is_ordered {
            self.ask(Topic::Verify, Ask::Verify(report));
        }
    }

    /// Sends an ask, unless the same one is under way.
    pub(super) fn ask(&mut self, topic: Topic, ask: Ask) {
        let (now, outbox) = (self.facts.now, &mut self.outbox);
        let is_same = |(asked, at): &(Ask, Reading)| *asked == ask && now.since(*at) < ASK_AGAIN;
        if !outbox.is_attached || outbox.asked.get(&topic).is_some_and(is_same) {
            return;
        }
        outbox.ask_count += 1;
        outbox.asked.insert(topic, (ask.clone(), now));
        self.emit(Effect::Ask(self.outbox.ask_count, ask));
    }

    /// Sends an observation, when it is time or something has happened.
    pub(super) fn observe(&mut self) {
        let (now, has_looked) = (self.now(), std::mem::take(&mut self.outbox.has_looked));
        let every = self.report_after(has_looked);
        let is_early = self.outbox.observed.is_some_and(|at| now.since(at) < every);
        // The leader would take the old look of a standby that has just woken for a new one.
        let awaits_look = self.local.run() == Run::Standby
            && now.since(self.rhythm.woke) < TICK
            && now.since(self.local.sampled) > BEAT;
        if !self.outbox.is_attached || is_early || awaits_look {
            return;
        }
        let mut seen = self.local.observation(&self.view, &self.book, now);
        (seen.struck, seen.guard) = (self.drill.struck, self.facts.fencer.guard);
        seen.guard.without_agent = self.without_agent();
        if self.stands_by() {
            (seen.run, seen.stopped_in_order) = (Run::Standby, false);
        }
        seen.source = self.source_report().map(Box::new);
        if let Some(text) = self.foreign_streams.tampered(now).filter(|_| seen.tampered.is_empty())
        {
            text.clone_into(&mut seen.tampered);
        }
        if self.outbox.observed.replace(now).is_none() {
            self.outbox.eventful = now;
        }
        let tempo = self.tempo();
        (seen.rest_ms, self.outbox.announced) = (tempo.rest_ms(), tempo.rest());
        self.emit(Effect::Observe { seen: Box::new(seen), with_renewal: tempo != Tempo::Busy });
    }

    /// The time from one observation to the next. Unless the agent is busy, an observation follows a query of
    /// the server, or else the turn's own timer.
    fn report_after(&self, has_looked: bool) -> Micros {
        let (usual, calm) = (self.setup.report_every, calm::interval(self.setup.report_every));
        let is_young = |since| self.now().since(since) < calm::CALM_AFTER;
        let stalls = self.local.serves() && self.local.failing.is_some_and(is_young);
        match (self.tempo(), self.outbox.announced) {
            // The leader reads the time of a stall from the observations.
            _ if self.lease.rests || stalls => Micros(usual.0 / 4),
            (Tempo::Busy, _) => usual,
            _ if has_looked => Micros(calm.0 * 7 / 8),
            (_, Some(rest)) if rest > BEAT => rest.saturating_add(GRACE),
            _ => calm.saturating_add(LOOK_IS_LATE),
        }
    }

    pub(super) fn publish(&mut self) {
        let (now, local, is_attached) = (self.now(), &self.local, self.outbox.is_attached);
        let (run, naming, position) =
            (local.run(), local.named(self.lease.naming), local.position());
        let (reads, streams) = (local.open && run == Run::Standby, local.streams());
        // A node that has lost the other nodes hears the agent too, but renews nothing.
        let renewed_until = self.session().and_then(|it| it.heard_until).filter(|_| is_attached);
        let is_heard = renewed_until.is_some_and(|until| now.is_before(until));
        let is_steady = self.outbox.steady.look(streams, is_heard, now);
        let hangs = local.conditions.has(ConditionKind::LoginsSlow)
            && !local.probe.is_answered()
            && !local.works;
        let is_unfit = hangs || NO_READS.iter().any(|it| local.conditions.has(*it));
        let summary = Summary {
            run: if self.stands_by() { Run::Standby } else { run },
            is_open: naming.may_serve(),
            is_held: naming.may_serve() && !self.view.holds_lease,
            reads,
            takes_reads: reads && is_steady && !is_unfit,
            answers: self.stands_by() || local.seen.is_some() && local.probe.is_answered(),
            streams,
            is_sync: run == Run::Standby
                && self.instruction().is_some_and(|it| it.counts(self.me())),
            led: self.book.led,
            timeline: position.map_or(0, |position| position.timeline),
            read_weight: self.policy().and_then(|it| it.read_weights.0.get(self.me())).copied(),
            doing: local.doing.clone(),
            problem: local.problem.clone(),
            conditions: local
                .conditions
                .list(now)
                .into_iter()
                .map(|it| (it.kind, it.detail))
                .collect(),
            is_attached,
            is_armed: self.facts.fencer.is_armed,
            guard: Guarded { without_agent: self.without_agent(), ..self.facts.fencer.guard },
        };
        let lag_bytes = local.lag_bytes();
        if summary != self.outbox.page.summary {
            self.outbox.hurry();
        }
        self.outbox.page = Page { summary, naming, renewed_until, position, lag_bytes };
    }

    /// A calm agent sleeps until its next observation. A primary's agent also watches its right.
    pub(super) fn plan_turn(&mut self) {
        let (now, every) = (self.now(), self.report_after(false));
        let most = if self.leads() || self.tempo() == Tempo::Calm { CALM_TICK } else { every };
        let until_due = |at| every.saturating_sub(now.since(at)).min(most);
        let observed = self.outbox.observed.filter(|_| self.tempo() != Tempo::Busy);
        self.emit(Effect::Sleep(observed.map_or(TICK, until_due)));
    }
}
