//! What the agent says: its start, receipts and other asks, observations, and what others on the host may
//! read.

use std::time::{Duration, Instant};

use regent_core::agent::Feeling;
use regent_core::role::condition::ConditionKind;
use regent_core::role::observe::{Guarded, Run};
use regent_core::role::{AgentStart, Armed, Position, Proof, Receipt};
use regent_core::time::Reading;
use regent_rpc::client::SessionLease;
use regent_rpc::convert::agent::Ask;

use crate::run::Agent;
use crate::status::Published;

/// An ask without an answer is asked again after this long.
const ASK_AGAIN: Duration = Duration::from_secs(2);
/// A calm agent's report waits so long for a look at the database that is late.
pub(crate) const LOOK_IS_LATE: Duration = Duration::from_millis(10);
/// `status.json` follows the position of the WAL this slowly: that changes with each commit.
const POSITION_WRITTEN: Duration = Duration::from_secs(1);

impl Agent {
    /// What the coordinators must know before they accept this start.
    pub(crate) fn start(&mut self, session: &SessionLease) -> AgentStart {
        let book = &self.notes.book;
        let data = self.local.identity(book.led);
        self.work.said_end = data.is_none_or(|data| data.position.is_some());
        let fencer = if self.guard.is_armed() { Armed::Armed } else { Armed::Weak };
        AgentStart {
            session: session.id(),
            nonce: self.identity.nonce,
            boot: book.boot,
            disk: book.disk,
            seen: book.seen(),
            data,
            fencer,
            run: self.guard.run(),
        }
    }

    pub(crate) fn send_receipt(&mut self) {
        let Some(pledge) = self.notes.book.pledge.clone() else { return };
        let receipt = Receipt {
            instance: self.tools.me.clone(),
            fence: pledge.fence,
            proof: pledge.proof,
            position: pledge.position,
            boot: self.notes.book.boot,
            nonce: self.identity.nonce,
            generation: self.local.generation,
            is_proven: pledge.is_proven,
        };
        let stopped = self.stopped().filter(|_| pledge.proof >= Proof::Stopped);
        self.ask("receipt", Ask::Receipt(Box::new(receipt), stopped));
    }

    /// Where the WAL of a database ends that is down is found out after it was accepted.
    pub(crate) fn say_end(&mut self) {
        let known =
            self.cluster.view.accepted && !self.work.said_end && self.local.position().is_some();
        if let Some(session) = self.cluster.session.clone().filter(|_| known) {
            let start = self.start(&session);
            self.ask("start", Ask::Start(Box::new(start)));
        }
    }

    /// Asks once, and again only after a while: an answer changes the world.
    pub(crate) fn ask(&mut self, what: &'static str, ask: Ask) {
        let Some(sender) = &self.cluster.sender else { return };
        let again = self
            .outbox
            .asked
            .get(what)
            .is_none_or(|(asked, at)| *asked != ask || at.elapsed() >= ASK_AGAIN);
        if !again {
            return;
        }
        self.outbox.asks += 1;
        if sender.ask(self.outbox.asks, ask.clone()).is_err() {
            self.cluster.sender = None;
            return;
        }
        self.outbox.asked.insert(what, (ask, Instant::now()));
    }

    /// Whether commits wait for this instance, among others.
    fn is_counted(&self) -> bool {
        let set = self.cluster.instruction.as_ref().and_then(|told| told.set.as_ref());
        set.is_some_and(|set| set.members.contains(&self.tools.me))
    }

    /// A sense says that a condition holds, or that it is over: logged and told when that changes.
    pub(crate) fn condition(&mut self, kind: ConditionKind, detail: Option<String>, now: Reading) {
        if self.local.conditions.set(kind, detail.clone(), now) {
            self.tell_condition(kind, detail);
        }
    }

    /// The same of what is judged by several senses together.
    pub(crate) fn feel(&mut self, feeling: Feeling, now: Reading) {
        if !self.local.running && !matches!(feeling, Feeling::Writes(_) | Feeling::Written(_)) {
            return;
        }
        let names = self.local.names_text.clone();
        for (kind, detail) in self.local.conditions.feel(feeling, &names, now) {
            self.tell_condition(kind, detail);
        }
    }

    fn tell_condition(&mut self, kind: ConditionKind, detail: Option<String>) {
        match detail {
            Some(why) => tracing::warn!(condition = %kind, why, "the instance is impaired"),
            None => tracing::info!(condition = %kind, "the condition is over"),
        }
        self.outbox.reported = None;
    }

    /// An observation, when it is time or something happened.
    pub(crate) fn say(&mut self) {
        let has_looked = std::mem::take(&mut self.outbox.has_looked);
        let Some(sender) = &self.cluster.sender else { return };
        let beat = &self.outbox.beat;
        let every = match (beat.is_calm(), has_looked) {
            // The leader counts the time of a stall, and decides within the rest.
            _ if self.lease.rests => beat.every() / 4,
            // The report of a calm agent follows the look of each beat, or else the loop's own timer.
            (true, true) => beat.period() * 7 / 8,
            (true, false) => beat.period() + LOOK_IS_LATE,
            (false, _) => beat.every(),
        };
        if self.outbox.reported.is_some_and(|at| at.elapsed() < every) {
            return;
        }
        let now = regent_fencer::clock::now();
        let mut seen = self.local.observation(&self.cluster.view, &self.notes.book, now);
        seen.sights = self.sights.now();
        seen.struck = self.faults.struck;
        if let Some(text) = self.foreign_streams.tampered(now).filter(|_| seen.tampered.is_empty())
        {
            text.clone_into(&mut seen.tampered);
        }
        seen.lacks_site_slot = self.tools.member.lacks_slot();
        self.page.lock().roster.saw(&seen.sights);
        seen.check.clone_from(&self.identity.check);
        seen.guard = Guarded {
            slowest_fence_ms: self.guard.fences().slowest_ms(),
            fence_budget_ms: self.guard.fences().budget_ms(),
            watchdog_ms: self.guard.watchdog().map_or(0, |watchdog| watchdog.timeout_ms),
            kernel_deadline: Some(self.guard.is_kept()),
        };
        if let Some(session) = self.cluster.session.as_ref().filter(|_| beat.is_calm()) {
            session.send_along();
        }
        if sender.observe(seen).is_err() {
            self.cluster.sender = None;
        }
        if self.outbox.reported.replace(Instant::now()).is_none() {
            self.outbox.eventful = Instant::now();
        }
    }

    pub(crate) fn publish(&mut self) {
        let run = self.local.run();
        let naming = self.local.named(self.lease.naming);
        let (reads, streams) = (self.local.open && run == Run::Standby, self.local.streams());
        let now = regent_fencer::clock::now();
        // A coordinator that has lost the others hears it, too, and cannot tell it anything new.
        let renewed = self.cluster.session.as_ref().and_then(|session| session.deadline());
        let attached = self.cluster.sender.is_some();
        let heard = attached && renewed.is_some_and(|renewed| now.is_before(renewed.until));
        let steady = self.steady.look(streams, heard, now);
        let position = self.local.position();
        let now = Published {
            instance: self.tools.me.to_string(),
            run: run.as_str(),
            open: naming.may_serve(),
            reads,
            takes_reads: reads
                && steady
                && ![
                    ConditionKind::ReplayPaused,
                    ConditionKind::ReplayDelayed,
                    ConditionKind::ApplicationRefused,
                ]
                .into_iter()
                .any(|it| self.local.conditions.has(it)),
            held: naming.may_serve() && !self.cluster.view.holds_lease,
            answers: self.local.seen.is_some() && self.local.probe.is_answered(),
            epoch: self.notes.book.led.to_string(),
            streams,
            lag_bytes: self.local.lag_bytes(),
            read_weight: self
                .policy()
                .and_then(|it| it.read_weights.0.get(&self.tools.me))
                .copied(),
            position: position.as_ref().map(Position::to_string).unwrap_or_default(),
            doing: self.local.doing.clone(),
            problem: self.local.problem.clone(),
            conditions: self
                .local
                .conditions
                .list(now)
                .into_iter()
                .map(|condition| (condition.kind.as_str(), condition.detail))
                .collect(),
            attached,
            armed: self.guard.is_armed(),
            is_sync: run == Run::Standby && self.is_counted(),
            slowest_fence_ms: self.guard.fences().slowest_ms(),
            fence_budget_ms: self.guard.fences().budget_ms(),
            watchdog_ms: self.guard.watchdog().map_or(0, |watchdog| watchdog.timeout_ms),
            kernel_deadline: self.guard.is_kept(),
            timeline: position.map_or(0, |position| position.timeline),
            end: position.map_or(0, |position| position.end.0),
            is_current: false,
        };
        let mut page = self.page.lock();
        page.naming = naming;
        page.renewed_until = renewed.filter(|_| attached).map(|renewed| renewed.until);
        if page.published != now {
            self.outbox.unwritten.get_or_insert_with(Instant::now);
        }
        let before = std::mem::replace(&mut page.published, now.clone());
        drop(page);
        let (position, end, lag_bytes) = (now.position.clone(), now.end, now.lag_bytes);
        let is_news = now != Published { position, end, lag_bytes, ..before };
        if self
            .outbox
            .unwritten
            .take_if(|since| is_news || since.elapsed() >= POSITION_WRITTEN)
            .is_some()
        {
            self.status.write(&now, &self.guard);
        }
        if is_news {
            self.outbox.reported = None;
        }
    }
}
