//! Renews all sessions of a client over one stream, and changes to another node when the node falls
//! silent.
//!
//! ```text
//! sessions ─due─► one message ─► current node ──committed answers──► holder clocks
//!                                spare node(s): stream open, nothing sent (no dial on a change)
//! ```
//! If this task is late or dead, no lease is held for too long: the holder clocks (C1) count from
//! transmissions, and the code that acts asks them itself.
//! Only *committed* answers are signs of life: a node that is cut off may answer "send again" for ever.

mod slots;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use regent_core::agent::calm::{RENEWAL_WAITS, STANDBY_REST};
use regent_core::command::FullRenewal;
use regent_core::id::{RenewalNumber, SessionId};
use regent_core::lease::HolderClock;
use regent_core::lease::holder::{Answer, Pace, VoidReason};
use regent_core::reply::RenewalOutcome;
use regent_core::time::{Micros, Reading};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::Status;

use super::clocks::{Activity, Clocks, Moment};
use super::kept::Kept;
use super::lease::void_text;
use super::nodes::Nodes;
use crate::backoff::Backoff;
use crate::clock::Clock;
use crate::convert::election::{renewal_out, renewed_in};
use crate::limits::MAX_RENEWALS_PER_MESSAGE;
use crate::pb::v1;

/// Longest silence before the next node is tried (protocol.md C6, `session_silent_timeout`).
const SILENT_AT_MOST: Duration = Duration::from_millis(300);
/// Q8: the same for a resting agent whose lapse proves nothing, once the nodes have proved slow.
const SILENT_IF_SLOW: Duration = Duration::from_millis(1_200);
/// The nodes count as slow for so long after a late answer.
const SLOW_FOR: Duration = Duration::from_secs(10);
/// Sessions due within this are renewed together.
const TOGETHER: Micros = Micros::from_ms(2);
/// The keeper looks at its sessions at least this often: tokio's timers stop in a suspend.
const LOOK_AGAIN: Duration = Duration::from_millis(350);
/// The same at rest: after the next renewal, so that this timer never wakes a resting agent.
const LOOK_AGAIN_AT_REST: Duration = Duration::from_micros(2 * STANDBY_REST.0);
/// Renewals return to the node of the agent's stream this long after they have left a node. By then the
/// stream has left a node that is of no use.
const HOME_AFTER: Duration = Duration::from_secs(5);
/// Messages waiting for a stream. A full queue is a dead stream.
const QUEUE: usize = 256;

enum Order {
    Keep(Arc<Kept>),
    /// Renew this session sooner than planned.
    Hurry(SessionId),
    Forget(SessionId),
    /// Put a message on the agent's stream, and hurry this session.
    Say(mpsc::OwnedPermit<v1::AgentMessage>, Box<v1::AgentMessage>, Option<SessionId>),
}

/// Handle on the task; ends it when dropped.
pub(super) struct Keeper {
    orders: mpsc::UnboundedSender<Order>,
    task: JoinHandle<()>,
    /// The session whose renewal goes with the agent's next message.
    along: parking_lot::Mutex<Option<SessionId>>,
}

impl Keeper {
    pub fn start(nodes: Arc<Nodes>, clock: Arc<dyn Clock>, spares: usize) -> Self {
        let (orders, inbox) = mpsc::unbounded_channel();
        let task = tokio::spawn(Task::new(nodes, clock, spares).run(inbox));
        Self { orders, task, along: parking_lot::Mutex::default() }
    }

    /// Renews this session from now on.
    pub fn keep(&self, kept: Arc<Kept>) {
        let _ = self.orders.send(Order::Keep(kept));
    }

    pub fn hurry(&self, session: SessionId) {
        let _ = self.orders.send(Order::Hurry(session));
    }

    /// Hurries the session with the agent's next message. Without one, it is renewed as planned.
    pub fn hurry_along(&self, session: SessionId) {
        *self.along.lock() = Some(session);
    }

    /// Sends a message of the agent. The keeper's task hands it to the connection in the same turn as the
    /// renewal, so that one write takes both. From two threads they would race.
    pub fn say(&self, place: mpsc::OwnedPermit<v1::AgentMessage>, message: v1::AgentMessage) {
        let _ = self.orders.send(Order::Say(place, Box::new(message), self.along.lock().take()));
    }

    pub fn forget(&self, session: SessionId) {
        let _ = self.orders.send(Order::Forget(session));
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Entry {
    kept: Arc<Kept>,
    /// The time its valid heap entry names; others of it are left-overs.
    planned_us: u64,
    /// The newest number sent has no committed answer yet.
    waiting: bool,
    ttl_ms: u64,
}

/// A stream to one node.
struct Slot {
    address: String,
    id: u64,
    tx: mpsc::Sender<v1::KeepAliveRequest>,
    reader: JoinHandle<()>,
    has_answered: bool,
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

/// What a stream's reader reports.
enum Event {
    Answers(u64, v1::KeepAliveResponse),
    Closed(u64, Option<Status>),
}

struct Task {
    nodes: Arc<Nodes>,
    clock: Arc<dyn Clock>,
    /// C9: whether that clock is to be trusted.
    clocks: Clocks,
    spares: usize,
    sessions: HashMap<SessionId, Entry>,
    /// How many sessions have which ttl: the shortest one says how long silence may last.
    ttls: BTreeMap<u64, usize>,
    plan: BinaryHeap<Reverse<(u64, SessionId)>>,
    /// The first is in use, the others are spares.
    slots: Vec<Slot>,
    /// Streams that were left as silent. Their answers still count: overloaded nodes answer each renewal
    /// late, and a client that only listened to its newest stream would lose its lease and add to the load.
    late: Vec<Slot>,
    /// Addresses not to be tried before then.
    broken: HashMap<String, Instant>,
    next_slot: u64,
    /// The place in the nodes' list where the stream in use goes.
    at: usize,
    /// Set while something was sent and nothing committed came back since.
    silent_at: Option<Instant>,
    /// Changes of node since the last committed answer.
    changes: u32,
    /// Renewals stay at their node until then.
    stays_until: Instant,
    /// When a stream that was left as silent has answered after all.
    answered_late: Option<Instant>,
    events: mpsc::Sender<Event>,
    inbox: mpsc::Receiver<Event>,
}

impl Task {
    fn new(nodes: Arc<Nodes>, clock: Arc<dyn Clock>, spares: usize) -> Self {
        let (events, inbox) = mpsc::channel(QUEUE);
        let at = nodes.current().0;
        let clocks = Clocks::new(clock.as_ref());
        Self {
            nodes,
            clock,
            clocks,
            spares,
            sessions: HashMap::new(),
            ttls: BTreeMap::new(),
            plan: BinaryHeap::new(),
            slots: Vec::new(),
            late: Vec::new(),
            broken: HashMap::new(),
            next_slot: 0,
            at,
            silent_at: None,
            changes: 0,
            stays_until: Instant::now(),
            answered_late: None,
            events,
            inbox,
        }
    }

    async fn run(mut self, mut orders: mpsc::UnboundedReceiver<Order>) {
        loop {
            self.go_home();
            let due = self.due_renewals();
            let round = self.begin_round(!due.is_empty());
            self.send(due, round);
            let wake = self.wake_at();
            tokio::select! {
                order = orders.recv() => match order {
                    Some(order) => {
                        self.obey(order);
                        // Many sessions are opened at once by some clients: one look for all.
                        while let Ok(order) = orders.try_recv() {
                            self.obey(order);
                        }
                    }
                    None => return,
                },
                Some(event) = self.inbox.recv() => {
                    self.hear(event);
                    while let Ok(event) = self.inbox.try_recv() {
                        self.hear(event);
                    }
                }
                () = tokio::time::sleep_until(wake) => {}
            }
            if self.silent_at.is_some_and(|at| at <= Instant::now()) {
                self.change_node("it did not respond", true);
            }
        }
    }

    fn obey(&mut self, order: Order) {
        match order {
            Order::Keep(kept) => {
                let (session, ttl_ms) = {
                    let clock = kept.clock();
                    (clock.session().session, clock.session().ttl_ms)
                };
                let entry = Entry { kept, planned_us: 0, waiting: false, ttl_ms };
                self.sessions.insert(session, entry);
                *self.ttls.entry(ttl_ms).or_default() += 1;
                self.plan(session);
            }
            Order::Hurry(session) => self.plan(session),
            Order::Say(place, message, along) => {
                place.send(*message);
                if let Some(session) = along {
                    self.plan(session);
                }
            }
            Order::Forget(session) => {
                self.let_go(session);
            }
        }
    }

    /// Puts a session's next renewal into the plan; a session that is over is let go.
    fn plan(&mut self, session: SessionId) {
        let Some(entry) = self.sessions.get_mut(&session) else { return };
        let due = entry.kept.clock().due_at();
        match due {
            Some(due) => {
                entry.planned_us = due.boottime_us;
                self.plan.push(Reverse((due.boottime_us, session)));
            }
            None => {
                entry.kept.happen();
                self.let_go(session);
            }
        }
    }

    fn let_go(&mut self, session: SessionId) {
        let Some(entry) = self.sessions.remove(&session) else { return };
        if let Some(count) = self.ttls.get_mut(&entry.ttl_ms) {
            *count -= 1;
            if *count == 0 {
                self.ttls.remove(&entry.ttl_ms);
            }
        }
        if self.sessions.is_empty() {
            self.silent_at = None;
        }
    }

    fn due_renewals(&mut self) -> Vec<v1::Renewal> {
        let now = self.clock.now();
        let limit = now.plus(TOGETHER).boottime_us;
        let mut batch = Vec::new();
        while let Some(Reverse((at, session))) = self.plan.peek().copied() {
            let is_valid = self.sessions.get(&session).is_some_and(|entry| entry.planned_us == at);
            // A left-over goes before its time, or it would wake this task for nothing.
            if is_valid && at > limit {
                break;
            }
            self.plan.pop();
            if is_valid {
                batch.extend(self.next(session, now));
                self.plan(session);
            }
        }
        batch
    }

    /// A new renewal of a session. `now` was read before: nothing of it can have left yet (C1).
    fn next(&mut self, session: SessionId, now: Reading) -> Option<v1::Renewal> {
        let entry = self.sessions.get_mut(&session)?;
        let mut clock = entry.kept.clock();
        clock.due_at()?;
        // A repetition has waited already.
        let may_wait = clock.is_seldom() && !entry.waiting;
        entry.waiting = true;
        let renewal = clock.next(now);
        let report = entry.kept.reports().sent(renewal.number, now).map(Box::new);
        Some(v1::Renewal { may_wait, ..renewal_out(&FullRenewal { renewal, report }) })
    }

    /// Sends renewals to the node in use. In a `round` each node is asked for its clock, and the first
    /// message of the renewals carries that question.
    fn send(&mut self, batch: Vec<v1::Renewal>, round: Option<u64>) {
        if batch.is_empty() && round.is_none() {
            return;
        }
        self.open_slots();
        let mut parts = batch.chunks(MAX_RENEWALS_PER_MESSAGE).map(<[_]>::to_vec);
        if let Some(probe) = round {
            let mut first = parts.next();
            for slot in &self.slots {
                let (renewals, now) = (first.take().unwrap_or_default(), self.clock.now());
                if slot.tx.try_send(v1::KeepAliveRequest { renewals, probe }).is_ok() {
                    self.clocks.ask(slot.id, probe, now);
                }
            }
        }
        for renewals in parts {
            let message = v1::KeepAliveRequest { renewals, probe: 0 };
            if self.slots.first().is_none_or(|slot| slot.tx.try_send(message).is_err()) {
                // The silence that follows changes the node, and what was not sent is sent again.
                break;
            }
        }
        if batch.is_empty() {
            return;
        }
        let held_us = if batch.iter().all(|it| it.may_wait) { RENEWAL_WAITS.0 } else { 0 };
        let silent = self.silent_after() + Duration::from_micros(held_us);
        self.silent_at.get_or_insert_with(|| Instant::now() + silent);
    }

    /// `min(300 ms, ttl/8)` of the shortest session, longer after a whole round of the nodes in
    /// vain: the cluster may be slow, and then changing nodes only adds to its load.
    fn silent_after(&self) -> Duration {
        let is_slow =
            self.changes > 1 || self.answered_late.is_some_and(|at| at.elapsed() < SLOW_FOR);
        let pace = self.only_session().map(|kept| kept.clock().pace());
        if is_slow && matches!(pace, Some(Pace::Rare(_) | Pace::Unproving(_))) {
            return SILENT_IF_SLOW;
        }
        let least = self.ttls.keys().next().copied().unwrap_or(u64::MAX);
        let eighth = Duration::from_millis(least / 8);
        let base = eighth.min(SILENT_AT_MOST);
        let rounds = self.changes / u32::try_from(self.nodes.all().len()).unwrap_or(1).max(1);
        Backoff::new(base, eighth.min(256 * base)).after(rounds)
    }

    fn hear(&mut self, event: Event) {
        match event {
            Event::Answers(id, answers) => {
                let now = self.clock.now();
                if let Some(slot) = self.slots.iter_mut().find(|slot| slot.id == id) {
                    slot.has_answered = true;
                }
                // First: what is answered must not extend what the clock cannot be trusted with.
                if let Some(told) = &answers.clock {
                    self.clocks.heard(id, told, now);
                    self.restored(told.incarnation);
                    self.judge_clock();
                }
                if answers.warns {
                    for session in Vec::from_iter(self.sessions.keys().copied()) {
                        self.sessions[&session].kept.clock().warned();
                        self.plan(session);
                    }
                }
                for renewed in &answers.renewed {
                    let Some((session, number, answer)) = renewed_in(renewed) else { continue };
                    if matches!(answer, Answer::Outcome(_)) {
                        self.committed_through(id);
                    }
                    self.answered(session, number, answer, now);
                }
            }
            Event::Closed(id, status) => {
                self.late.retain(|slot| slot.id != id);
                let Some(at) = self.slots.iter().position(|slot| slot.id == id) else { return };
                let why =
                    status.map_or_else(|| "it closed the stream".to_owned(), |s| s.to_string());
                if at == 0 {
                    self.change_node(&why, false);
                } else {
                    drop(self.take_slot(at));
                }
            }
        }
    }

    fn answered(
        &mut self,
        session: SessionId,
        number: RenewalNumber,
        answer: Answer,
        now: Reading,
    ) {
        let Some(entry) = self.sessions.get_mut(&session) else { return };
        if let Answer::Outcome(RenewalOutcome::Extended { grant, .. }) = answer {
            entry.kept.grant.fetch_max(grant.0, Ordering::AcqRel);
        }
        let (news, due) = {
            let mut clock = entry.kept.clock();
            let before = (clock.void_reason(), clock.due_at());
            let first = clock.valid_until().is_none();
            let extended = clock.answered(number, answer, now);
            if let (true, Some(number)) = (extended, answer_number(answer)) {
                entry.kept.extended.store(number.0, Ordering::Release);
            }
            if let Some(number) = answer_number(answer) {
                entry.kept.reports().committed(number);
            }
            let sooner = clock.due_at() != before.1;
            let news = clock.void_reason() != before.0 || sooner || (extended && first);
            (news || extended, sooner)
        };
        if matches!(answer, Answer::Outcome(_)) {
            entry.waiting = false;
            self.silent_at = None;
            self.changes = 0;
        }
        if news && entry.kept.happened.receiver_count() > 0 {
            entry.kept.happen();
        }
        if due {
            self.plan(session);
        }
    }

    /// The number of a round of C9, if one is due.
    fn begin_round(&mut self, has_sent: bool) -> Option<u64> {
        let ttl_ms = self.ttls.keys().next().copied()?;
        let only = self.only_session().map(|kept| (kept.clock().pace(), kept.grant().0));
        let activity = match only {
            Some((Pace::Idle, _)) => Activity::Idles,
            Some((Pace::Seldom(_) | Pace::Rare(_), 0)) => Activity::Rests,
            Some((Pace::Unproving(_), _)) => Activity::ProvesNothing,
            _ => Activity::MayHold,
        };
        if self.clocks.wakes(activity) {
            self.nodes.wake();
        }
        let moment = Moment { ttl_ms, activity, has_sent };
        let round = self.clocks.begin_round(self.clock.as_ref(), moment)?;
        self.judge_clock();
        Some(round)
    }

    fn only_session(&self) -> Option<&Kept> {
        let only = (self.sessions.len() == 1).then(|| self.sessions.values().next())??;
        Some(&only.kept)
    }

    fn judge_clock(&mut self) {
        if let Some(reason) = self.clocks.verdict(self.clock.as_ref()) {
            tracing::error!(
                reason = void_text(reason),
                sessions = self.sessions.len(),
                "this machine's clock cannot be trusted; treating every lease of this client as \
                 lost"
            );
            self.void(reason, |_| true);
        }
    }

    /// A node of this incarnation answered: sessions of earlier ones were not taken over.
    fn restored(&mut self, incarnation: u64) {
        self.void(VoidReason::IncarnationChanged, |clock| {
            clock.session().incarnation < incarnation
        });
    }

    fn void(&mut self, reason: VoidReason, which: impl Fn(&HolderClock) -> bool) {
        let over: Vec<_> = self
            .sessions
            .iter()
            .filter(|(_, entry)| which(&entry.kept.clock()))
            .map(|(session, _)| *session)
            .collect();
        for session in over {
            if let Some(entry) = self.sessions.get(&session) {
                entry.kept.clock().void(reason);
            }
            // Forgets the session and wakes the tasks that wait for it.
            self.plan(session);
        }
    }

    /// Leaves the node in use and sends everything unanswered to the next one, under new numbers.
    fn change_node(&mut self, why: &str, may_answer: bool) {
        self.silent_at = None;
        self.changes = self.changes.saturating_add(1);
        self.stays_until = Instant::now() + HOME_AFTER;
        if !self.slots.is_empty() {
            tracing::debug!(
                node = %self.slots[0].address,
                why,
                "moving lease renewals to another coordinator"
            );
            self.nodes.doubt(&self.slots[0].address);
            let left = self.take_slot(0);
            // The oldest stream to a node has the renewal that is answered first.
            if may_answer && self.late.iter().all(|slot| slot.address != left.address) {
                self.late.push(left);
            }
        }
        self.at += 1;
        if let Some(until) = self.all_broken() {
            // Each refuses at once: another try at once would only be the next of thousands.
            self.silent_at = Some(until);
            return;
        }
        let now = self.clock.now();
        let waiting: Vec<_> = self
            .sessions
            .iter()
            .filter(|(_, entry)| entry.waiting)
            .map(|(session, _)| *session)
            .collect();
        let mut batch = Vec::with_capacity(waiting.len());
        for session in waiting {
            batch.extend(self.next(session, now));
            self.plan(session);
        }
        self.send(batch, None);
    }

    fn wake_at(&self) -> Instant {
        let rests = self.only_session().is_some_and(|kept| kept.clock().is_seldom());
        let mut wait = if rests { LOOK_AGAIN_AT_REST } else { LOOK_AGAIN };
        if let Some(Reverse((at, _))) = self.plan.peek() {
            let now_us = self.clock.now().boottime_us;
            wait = wait.min(Duration::from_micros(at.saturating_sub(now_us)));
        }
        let wake = Instant::now() + wait;
        self.silent_at.map_or(wake, |at| wake.min(at))
    }
}

/// The renewal that an answer says is in the log.
const fn answer_number(answer: Answer) -> Option<RenewalNumber> {
    match answer {
        Answer::Outcome(RenewalOutcome::Extended { number, .. }) => Some(number),
        Answer::Outcome(RenewalOutcome::NumberStale { have }) => Some(have),
        Answer::Outcome(RenewalOutcome::SessionGone | RenewalOutcome::NonceStale)
        | Answer::Resend => None,
    }
}
