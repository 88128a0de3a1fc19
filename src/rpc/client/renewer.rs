//! Renews all sessions of a client over one stream, and switches to another coordinator when the
//! current one stops responding.
//!
//! ```text
//! sessions ─due─► one message ─► current coordinator ──committed responses──► holder clocks
//!                                spare coordinators: stream open, so a switch needs no new connection
//! ```
//!
//! A late or dead task cannot prolong a lease: under the early holder expiry rule (C1), a lease
//! counts from when its renewal was sent, and the holder checks the clock itself. Only *committed*
//! responses show that a coordinator works, because a partitioned one may reply "send again"
//! forever.

mod streams;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use regent_core::agent::idle_polling::{RENEWAL_BATCH_DELAY, STANDBY_IDLE_INTERVAL};
use regent_core::command::RenewalWithReport;
use regent_core::id::{RenewalNumber, SessionId};
use regent_core::lease::HolderClock;
use regent_core::lease::holder::{RenewalRate, RenewalReply, VoidReason};
use regent_core::reply::RenewalOutcome;
use regent_core::time::{ClockReading, Micros};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::Status;

use super::clocks::{ClockReliance, ClockSkewMonitor, ProbeContext};
use super::coordinators::CoordinatorList;
use super::lease::session_end_text;
use super::session_state::SharedSessionState;
use crate::backoff::Backoff;
use crate::clock::Clock;
use crate::convert::election::{renewal_response_from_proto, renewal_to_proto};
use crate::limits::MAX_RENEWALS_PER_MESSAGE;
use crate::pb::v1;

/// Longest wait for a response before the next coordinator is tried. This is
/// `session_silent_timeout` in the lease timing budget (C6).
const MAX_RESPONSE_TIMEOUT: Duration = Duration::from_millis(300);
/// Response timeout while the coordinators are slow, for an idle agent whose lease expiry cannot
/// count as a fencing proof. See the coordinator overload protection rule (Q8).
const OVERLOAD_RESPONSE_TIMEOUT: Duration = Duration::from_millis(1_200);
/// How long the coordinators count as slow after a late response.
const SLOW_FOR: Duration = Duration::from_secs(10);
/// Sessions that are due within this time are renewed in one batch.
const BATCH_WINDOW: Micros = Micros::from_ms(2);
/// The task checks its sessions at least this often, because tokio's timers stop while the machine
/// is suspended.
const POLL_INTERVAL: Duration = Duration::from_millis(350);
/// Poll interval for an idle agent. It is longer than the renewal interval, so that this timer
/// never wakes the agent.
const IDLE_POLL_INTERVAL: Duration = Duration::from_micros(2 * STANDBY_IDLE_INTERVAL.0);
/// After a switch, renewals wait this long before they return to the coordinator of the agent's
/// stream. By then the stream has also left an unusable coordinator.
const RETURN_DELAY: Duration = Duration::from_secs(5);
/// Capacity of a stream's message queue. A full queue means that the stream is dead.
const QUEUE_CAPACITY: usize = 256;

enum RenewerCommand {
    Keep(Arc<SharedSessionState>),
    /// Renew this session sooner than planned.
    Hurry(SessionId),
    Forget(SessionId),
    /// Send a message on the agent's stream, and reschedule the renewal of the given session.
    Say(mpsc::OwnedPermit<v1::AgentMessage>, Box<v1::AgentMessage>, Option<SessionId>),
}

/// Handle on the task that renews sessions. Dropping it aborts the task.
pub(super) struct SessionRenewer {
    commands: mpsc::UnboundedSender<RenewerCommand>,
    task: JoinHandle<()>,
    /// The session whose renewal is sent together with the agent's next message.
    piggyback_session: parking_lot::Mutex<Option<SessionId>>,
}

impl SessionRenewer {
    pub fn start(nodes: Arc<CoordinatorList>, clock: Arc<dyn Clock>, spares: usize) -> Self {
        let (commands, inbox) = mpsc::unbounded_channel();
        let task = tokio::spawn(RenewalTask::new(nodes, clock, spares).run(inbox));
        Self { commands, task, piggyback_session: parking_lot::Mutex::default() }
    }

    /// Renews this session from now on.
    pub fn add_session(&self, kept: Arc<SharedSessionState>) {
        let _ = self.commands.send(RenewerCommand::Keep(kept));
    }

    pub fn renew_soon(&self, session: SessionId) {
        let _ = self.commands.send(RenewerCommand::Hurry(session));
    }

    /// Renews the session together with the agent's next message. If no message follows, the
    /// session is renewed on schedule.
    pub fn renew_with_next_message(&self, session: SessionId) {
        *self.piggyback_session.lock() = Some(session);
    }

    /// Sends an agent message through the renewal task, so that the message and the renewal go out
    /// in a single write. Sent from two threads, they would race.
    pub fn send_agent_message(
        &self,
        place: mpsc::OwnedPermit<v1::AgentMessage>,
        message: v1::AgentMessage,
    ) {
        let _ = self.commands.send(RenewerCommand::Say(
            place,
            Box::new(message),
            self.piggyback_session.lock().take(),
        ));
    }

    pub fn remove_session(&self, session: SessionId) {
        let _ = self.commands.send(RenewerCommand::Forget(session));
    }
}

impl Drop for SessionRenewer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct ScheduledSession {
    state: Arc<SharedSessionState>,
    /// Due time of this session's current entry in the schedule. Entries with any other time are
    /// stale.
    planned_us: u64,
    /// True if the newest renewal has no committed response yet.
    waiting: bool,
    ttl_ms: u64,
}

/// A renewal stream to one coordinator.
struct RenewalStream {
    address: String,
    id: u64,
    tx: mpsc::Sender<v1::KeepAliveRequest>,
    reader: JoinHandle<()>,
    has_answered: bool,
}

impl Drop for RenewalStream {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

/// An event from the task that reads a renewal stream.
enum RenewalStreamEvent {
    Answers(u64, v1::KeepAliveResponse),
    Closed(u64, Option<Status>),
}

struct RenewalTask {
    nodes: Arc<CoordinatorList>,
    clock: Arc<dyn Clock>,
    /// Compares the local clock with the coordinators' clocks, for the clock skew rule (C9).
    clocks: ClockSkewMonitor,
    spares: usize,
    sessions: HashMap<SessionId, ScheduledSession>,
    /// Number of sessions for each TTL. The shortest TTL determines the response timeout.
    ttls: BTreeMap<u64, usize>,
    schedule: BinaryHeap<Reverse<(u64, SessionId)>>,
    /// Open streams. The first is in use, and the others are spares.
    streams: Vec<RenewalStream>,
    /// Streams that were abandoned after a timeout, but whose responses still count. Overloaded
    /// coordinators answer every renewal late, so a client that read only its newest stream would
    /// lose its lease and add to the load.
    timed_out_streams: Vec<RenewalStream>,
    /// For each failed address, the earliest time at which it may be tried again.
    retry_after: HashMap<String, Instant>,
    last_stream_id: u64,
    /// Index, in the list of coordinators, of the one that receives renewals.
    coordinator_index: usize,
    /// When the wait for a committed response times out. `None` if no response is outstanding.
    response_deadline: Option<Instant>,
    /// Number of coordinator switches since the last committed response.
    switch_count: u32,
    /// Until this time, renewals do not return to the coordinator of the agent's stream.
    stays_until: Instant,
    /// When a timed-out stream last delivered a response after all.
    answered_late: Option<Instant>,
    events: mpsc::Sender<RenewalStreamEvent>,
    inbox: mpsc::Receiver<RenewalStreamEvent>,
}

impl RenewalTask {
    fn new(nodes: Arc<CoordinatorList>, clock: Arc<dyn Clock>, spares: usize) -> Self {
        let (events, inbox) = mpsc::channel(QUEUE_CAPACITY);
        let coordinator_index = nodes.current().0;
        let clocks = ClockSkewMonitor::new(clock.as_ref());
        Self {
            nodes,
            clock,
            clocks,
            spares,
            sessions: HashMap::new(),
            ttls: BTreeMap::new(),
            schedule: BinaryHeap::new(),
            streams: Vec::new(),
            timed_out_streams: Vec::new(),
            retry_after: HashMap::new(),
            last_stream_id: 0,
            coordinator_index,
            response_deadline: None,
            switch_count: 0,
            stays_until: Instant::now(),
            answered_late: None,
            events,
            inbox,
        }
    }

    async fn run(mut self, mut orders: mpsc::UnboundedReceiver<RenewerCommand>) {
        loop {
            self.return_to_stream_coordinator();
            let due = self.due_renewals();
            let round = self.begin_clock_round(!due.is_empty());
            self.send(due, round);
            let wake = self.wake_at();
            tokio::select! {
                order = orders.recv() => match order {
                    Some(order) => {
                        self.handle_command(order);
                        // Some clients open many sessions at once, so handle all queued commands in
                        // one iteration.
                        while let Ok(order) = orders.try_recv() {
                            self.handle_command(order);
                        }
                    }
                    None => return,
                },
                Some(event) = self.inbox.recv() => {
                    self.handle_event(event);
                    while let Ok(event) = self.inbox.try_recv() {
                        self.handle_event(event);
                    }
                }
                () = tokio::time::sleep_until(wake) => {}
            }
            if self.response_deadline.is_some_and(|at| at <= Instant::now()) {
                self.switch_coordinator("it did not respond", true);
            }
        }
    }

    fn handle_command(&mut self, order: RenewerCommand) {
        match order {
            RenewerCommand::Keep(state) => {
                let (session, ttl_ms) = {
                    let clock = state.clock();
                    (clock.session().session, clock.session().ttl_ms)
                };
                let entry = ScheduledSession { state, planned_us: 0, waiting: false, ttl_ms };
                self.sessions.insert(session, entry);
                *self.ttls.entry(ttl_ms).or_default() += 1;
                self.schedule_renewal(session);
            }
            RenewerCommand::Hurry(session) => self.schedule_renewal(session),
            RenewerCommand::Say(place, message, along) => {
                place.send(*message);
                if let Some(session) = along {
                    self.schedule_renewal(session);
                }
            }
            RenewerCommand::Forget(session) => {
                self.remove_session(session);
            }
        }
    }

    /// Schedules the next renewal of a session, or removes the session if it has ended.
    fn schedule_renewal(&mut self, session: SessionId) {
        let Some(entry) = self.sessions.get_mut(&session) else { return };
        let due = entry.state.clock().next_renewal_at();
        match due {
            Some(due) => {
                entry.planned_us = due.boottime_us;
                self.schedule.push(Reverse((due.boottime_us, session)));
            }
            None => {
                entry.state.notify_subscribers();
                self.remove_session(session);
            }
        }
    }

    fn remove_session(&mut self, session: SessionId) {
        let Some(entry) = self.sessions.remove(&session) else { return };
        if let Some(count) = self.ttls.get_mut(&entry.ttl_ms) {
            *count -= 1;
            if *count == 0 {
                self.ttls.remove(&entry.ttl_ms);
            }
        }
        if self.sessions.is_empty() {
            self.response_deadline = None;
        }
    }

    fn due_renewals(&mut self) -> Vec<v1::Renewal> {
        let now = self.clock.now();
        let limit = now.plus(BATCH_WINDOW).boottime_us;
        let mut batch = Vec::new();
        while let Some(Reverse((at, session))) = self.schedule.peek().copied() {
            let is_valid = self.sessions.get(&session).is_some_and(|entry| entry.planned_us == at);
            // Discard a stale entry even before it is due, or it would wake this task needlessly.
            if is_valid && at > limit {
                break;
            }
            self.schedule.pop();
            if is_valid {
                batch.extend(self.build_renewal(session, now));
                self.schedule_renewal(session);
            }
        }
        batch
    }

    /// Builds the next renewal of a session. `now` was read before the renewal can be sent, as the
    /// early holder expiry rule (C1) requires.
    fn build_renewal(&mut self, session: SessionId, now: ClockReading) -> Option<v1::Renewal> {
        let entry = self.sessions.get_mut(&session)?;
        let mut clock = entry.state.clock();
        clock.next_renewal_at()?;
        // A repeated renewal has already waited, so the coordinator must not delay it.
        let may_wait = clock.is_idle_polling() && !entry.waiting;
        entry.waiting = true;
        let renewal = clock.next_renewal(now);
        let report = entry.state.reports().record_sent(renewal.number, now).map(Box::new);
        Some(v1::Renewal { may_wait, ..renewal_to_proto(&RenewalWithReport { renewal, report }) })
    }

    /// Sends renewals to the coordinator in use. If `round` is set, it also requests the clock of
    /// every connected coordinator, and the first batch of renewals carries that request.
    fn send(&mut self, batch: Vec<v1::Renewal>, round: Option<u64>) {
        if batch.is_empty() && round.is_none() {
            return;
        }
        self.open_streams();
        let mut parts = batch.chunks(MAX_RENEWALS_PER_MESSAGE).map(<[_]>::to_vec);
        if let Some(probe) = round {
            let mut first = parts.next();
            for slot in &self.streams {
                let (renewals, now) = (first.take().unwrap_or_default(), self.clock.now());
                if slot.tx.try_send(v1::KeepAliveRequest { renewals, probe }).is_ok() {
                    self.clocks.record_probe_sent(slot.id, probe, now);
                }
            }
        }
        for renewals in parts {
            let message = v1::KeepAliveRequest { renewals, probe: 0 };
            if self.streams.first().is_none_or(|slot| slot.tx.try_send(message).is_err()) {
                // The resulting timeout switches the coordinator, and the unsent renewals are then
                // sent again.
                break;
            }
        }
        if batch.is_empty() {
            return;
        }
        let held_us = if batch.iter().all(|it| it.may_wait) { RENEWAL_BATCH_DELAY.0 } else { 0 };
        let silent = self.response_timeout() + Duration::from_micros(held_us);
        self.response_deadline.get_or_insert_with(|| Instant::now() + silent);
    }

    /// Returns the response timeout: `min(300 ms, ttl/8)` for the shortest TTL. It grows after all
    /// coordinators have been tried without success, because switching only adds load to a slow
    /// cluster.
    fn response_timeout(&self) -> Duration {
        let is_slow =
            self.switch_count > 1 || self.answered_late.is_some_and(|at| at.elapsed() < SLOW_FOR);
        let rate = self.only_session().map(|kept| kept.clock().renewal_rate());
        if is_slow && matches!(rate, Some(RenewalRate::Rare(_) | RenewalRate::Unproving(_))) {
            return OVERLOAD_RESPONSE_TIMEOUT;
        }
        let least = self.ttls.keys().next().copied().unwrap_or(u64::MAX);
        let eighth = Duration::from_millis(least / 8);
        let base = eighth.min(MAX_RESPONSE_TIMEOUT);
        let rounds = self.switch_count / u32::try_from(self.nodes.all().len()).unwrap_or(1).max(1);
        Backoff::new(base, eighth.min(256 * base)).delay_after(rounds)
    }

    fn handle_event(&mut self, event: RenewalStreamEvent) {
        match event {
            RenewalStreamEvent::Answers(id, answers) => {
                let now = self.clock.now();
                if let Some(slot) = self.streams.iter_mut().find(|slot| slot.id == id) {
                    slot.has_answered = true;
                }
                // Check the clock first, so that these responses cannot extend a lease on an
                // untrustworthy clock.
                if let Some(reported) = &answers.clock {
                    self.clocks.record_probe_reply(id, reported, now);
                    self.end_sessions_before(reported.incarnation);
                    self.check_clock();
                }
                if answers.warns {
                    for session in Vec::from_iter(self.sessions.keys().copied()) {
                        self.sessions[&session].state.clock().handle_coordinator_warning();
                        self.schedule_renewal(session);
                    }
                }
                for renewed in &answers.renewed {
                    let Some((session, number, answer)) = renewal_response_from_proto(renewed)
                    else {
                        continue;
                    };
                    if matches!(answer, RenewalReply::Outcome(_)) {
                        self.record_commit(id);
                    }
                    self.apply_response(session, number, answer, now);
                }
            }
            RenewalStreamEvent::Closed(id, status) => {
                self.timed_out_streams.retain(|slot| slot.id != id);
                let Some(at) = self.streams.iter().position(|slot| slot.id == id) else { return };
                let why =
                    status.map_or_else(|| "it closed the stream".to_owned(), |s| s.to_string());
                if at == 0 {
                    self.switch_coordinator(&why, false);
                } else {
                    drop(self.remove_stream(at));
                }
            }
        }
    }

    fn apply_response(
        &mut self,
        session: SessionId,
        number: RenewalNumber,
        answer: RenewalReply,
        now: ClockReading,
    ) {
        let Some(entry) = self.sessions.get_mut(&session) else { return };
        if let RenewalReply::Outcome(RenewalOutcome::Extended { grant, .. }) = answer {
            entry.state.grant.fetch_max(grant.0, Ordering::AcqRel);
        }
        let (news, due) = {
            let mut clock = entry.state.clock();
            let before = (clock.session_end_reason(), clock.next_renewal_at());
            let first = clock.valid_until().is_none();
            let extended = clock.handle_reply(number, answer, now);
            if let (true, Some(number)) = (extended, committed_number(answer)) {
                entry.state.extending_renewal.store(number.0, Ordering::Release);
            }
            if let Some(number) = committed_number(answer) {
                entry.state.reports().record_committed(number);
            }
            let sooner = clock.next_renewal_at() != before.1;
            let news = clock.session_end_reason() != before.0 || sooner || (extended && first);
            (news || extended, sooner)
        };
        if matches!(answer, RenewalReply::Outcome(_)) {
            entry.waiting = false;
            self.response_deadline = None;
            self.switch_count = 0;
        }
        if news && entry.state.event_count.receiver_count() > 0 {
            entry.state.notify_subscribers();
        }
        if due {
            self.schedule_renewal(session);
        }
    }

    /// Starts a round of clock comparisons for the clock skew rule (C9) if one is due, and returns
    /// its number.
    fn begin_clock_round(&mut self, is_sending_renewals: bool) -> Option<u64> {
        let ttl_ms = self.ttls.keys().next().copied()?;
        let only = self.only_session().map(|kept| (kept.clock().renewal_rate(), kept.grant().0));
        let activity = match only {
            Some((RenewalRate::Idle, _)) => ClockReliance::Idles,
            Some((RenewalRate::Seldom(_) | RenewalRate::Rare(_), 0)) => ClockReliance::Rests,
            Some((RenewalRate::Unproving(_), _)) => ClockReliance::ProvesNothing,
            _ => ClockReliance::MayHold,
        };
        if self.clocks.ends_idle_polling(activity) {
            self.nodes.wake();
        }
        let moment = ProbeContext { ttl_ms, activity, is_sending_renewals };
        let round = self.clocks.begin_round(self.clock.as_ref(), moment)?;
        self.check_clock();
        Some(round)
    }

    fn only_session(&self) -> Option<&SharedSessionState> {
        let only = (self.sessions.len() == 1).then(|| self.sessions.values().next())??;
        Some(&only.state)
    }

    fn check_clock(&mut self) {
        if let Some(reason) = self.clocks.take_distrust_reason(self.clock.as_ref()) {
            tracing::error!(
                reason = session_end_text(reason),
                sessions = self.sessions.len(),
                "this machine's clock cannot be trusted; treating every lease of this client as \
                 lost"
            );
            self.end_sessions(reason, |_| true);
        }
    }

    /// Ends all sessions from cluster incarnations before `incarnation`, because sessions do not
    /// survive a restore.
    fn end_sessions_before(&mut self, incarnation: u64) {
        self.end_sessions(VoidReason::IncarnationChanged, |clock| {
            clock.session().incarnation < incarnation
        });
    }

    fn end_sessions(&mut self, reason: VoidReason, which: impl Fn(&HolderClock) -> bool) {
        let over: Vec<_> = self
            .sessions
            .iter()
            .filter(|(_, entry)| which(&entry.state.clock()))
            .map(|(session, _)| *session)
            .collect();
        for session in over {
            if let Some(entry) = self.sessions.get(&session) {
                entry.state.clock().invalidate(reason);
            }
            // Forgets the session and wakes the tasks that wait for it.
            self.schedule_renewal(session);
        }
    }

    /// Switches to the next coordinator, and repeats all unanswered renewals there under new
    /// numbers.
    fn switch_coordinator(&mut self, why: &str, may_answer: bool) {
        self.response_deadline = None;
        self.switch_count = self.switch_count.saturating_add(1);
        self.stays_until = Instant::now() + RETURN_DELAY;
        if !self.streams.is_empty() {
            tracing::debug!(
                node = %self.streams[0].address,
                why,
                "moving lease renewals to another coordinator"
            );
            self.nodes.mark_suspect(&self.streams[0].address);
            let left = self.remove_stream(0);
            // Keep the oldest stream to each coordinator, because its renewal will be answered
            // first.
            if may_answer && self.timed_out_streams.iter().all(|slot| slot.address != left.address)
            {
                self.timed_out_streams.push(left);
            }
        }
        self.coordinator_index += 1;
        if let Some(until) = self.earliest_retry() {
            // Every coordinator has just failed. Wait, because immediate retries would become a
            // busy loop.
            self.response_deadline = Some(until);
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
            batch.extend(self.build_renewal(session, now));
            self.schedule_renewal(session);
        }
        self.send(batch, None);
    }

    fn wake_at(&self) -> Instant {
        let rests = self.only_session().is_some_and(|kept| kept.clock().is_idle_polling());
        let mut wait = if rests { IDLE_POLL_INTERVAL } else { POLL_INTERVAL };
        if let Some(Reverse((at, _))) = self.schedule.peek() {
            let now_us = self.clock.now().boottime_us;
            wait = wait.min(Duration::from_micros(at.saturating_sub(now_us)));
        }
        let wake = Instant::now() + wait;
        self.response_deadline.map_or(wake, |at| wake.min(at))
    }
}

/// Returns the number of the renewal that `answer` shows to be in the Raft log.
const fn committed_number(answer: RenewalReply) -> Option<RenewalNumber> {
    match answer {
        RenewalReply::Outcome(RenewalOutcome::Extended { number, .. }) => Some(number),
        RenewalReply::Outcome(RenewalOutcome::NumberStale { have }) => Some(have),
        RenewalReply::Outcome(RenewalOutcome::SessionGone | RenewalOutcome::NonceStale)
        | RenewalReply::Resend => None,
    }
}
