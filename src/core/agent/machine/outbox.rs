//! The machine's words: its start, asks and observations for the nodes, and the page for health checks.

use std::collections::BTreeMap;

use super::polling::MAX_PRIMARY_TICK_INTERVAL;
use super::{AgentEffect, AgentMachine, RequestTopic};
use crate::agent::PrimaryValidity;
use crate::agent::idle_polling::{self, LATE_QUERY_GRACE, PollingMode, TICK_INTERVAL};
use crate::agent::messages::AgentLogRequest;
use crate::agent::read_grace::ReadGrace;
use crate::id::{Epoch, SessionId};
use crate::role::condition::ConditionKind;
use crate::role::observe::{FencerSummary, ServerRunState};
use crate::role::{AgentStart, FenceAckKind, FencerGuarantee, Position, Receipt};
use crate::site::{SiteFact, SiteReport};
use crate::time::{ClockReading, Micros};

/// An ask without an answer is sent again after this long.
const RESEND_REQUEST_AFTER: Micros = Micros::from_ms(2_000);
/// A calm agent's observation waits so long for a query of the server that is late.
const LATE_POLL_WAIT: Micros = Micros::from_ms(10);
/// The time between two turns while something happens.
const BUSY_TICK: Micros = Micros::from_ms(20);
/// With one of these conditions a standby takes no reads.
const NO_READ_CONDITIONS: [ConditionKind; 3] =
    [ConditionKind::ReplayPaused, ConditionKind::ReplayDelayed, ConditionKind::ApplicationRefused];

/// The state of the instance, for health checks and for operators on the host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalStatus {
    /// A change of this part is news for the nodes too.
    pub summary: LocalStatusSummary,
    /// For how long the instance may be named the primary (S8).
    pub primary_validity: PrimaryValidity,
    /// The end of the session, while a node hears the agent.
    pub renewed_until: Option<ClockReading>,
    /// The end of the flushed WAL.
    pub position: Option<Position>,
    /// The WAL of the primary that is not replayed here.
    pub lag_bytes: u64,
}

/// The part of the page that seldom changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalStatusSummary {
    /// The state of the server.
    pub run: ServerRunState,
    /// The primary takes writes.
    pub accepts_writes: bool,
    /// It does so by certificates alone (K).
    pub serves_without_lease: bool,
    /// The standby lets readers in.
    pub admits_readers: bool,
    /// Routers should send readers there.
    pub is_read_target: bool,
    /// The server answers queries and logins.
    pub is_responsive: bool,
    /// The standby streams.
    pub is_streaming: bool,
    /// Commits wait for this standby.
    pub is_sync: bool,
    /// The last epoch that the instance has led.
    pub last_primary_epoch: Epoch,
    /// The timeline on which the WAL ends.
    pub timeline: u32,
    /// The declared share of the reads.
    pub read_weight: Option<u32>,
    /// The step that runs, or the reason why none does.
    pub activity: String,
    /// The last failure.
    pub problem: String,
    /// The conditions, each with its sentence.
    pub conditions: Vec<(ConditionKind, String)>,
    /// A node hears the agent.
    pub is_attached: bool,
    /// The server cannot outlive the fencer.
    pub is_armed: bool,
    /// The fencer's figures.
    pub guard: FencerSummary,
}

#[derive(Debug, Default)]
pub(super) struct Outbox {
    pub is_attached: bool,
    /// The server answered a query since the last turn.
    pub has_polled: bool,
    /// The nodes know where the WAL ends, if there is any.
    pub has_reported_wal_end: bool,
    /// When something last happened that could not wait for the next observation.
    pub last_urgent_change_at: ClockReading,
    /// The newest report of the worker of verifications.
    pub verify_report: Option<Box<crate::verify::VerifyReport>>,
    pending_requests: BTreeMap<RequestTopic, (AgentLogRequest, ClockReading)>,
    request_count: u64,
    last_report_at: Option<ClockReading>,
    /// The rest that the last observation has announced.
    announced_idle_interval: Option<Micros>,
    read_grace: ReadGrace,
    local_status: LocalStatus,
}

impl Outbox {
    pub fn new(now: ClockReading) -> Self {
        Self { has_reported_wal_end: true, last_urgent_change_at: now, ..Self::default() }
    }

    pub fn on_connected(&mut self) {
        self.is_attached = true;
        self.pending_requests.clear();
        self.report_now();
    }

    /// The next turn sends an observation.
    pub fn report_now(&mut self) {
        self.last_report_at = None;
    }

    pub fn is_report_urgent(&self) -> bool {
        self.last_report_at.is_none()
    }

    pub fn pending_request(&self, topic: RequestTopic) -> Option<&AgentLogRequest> {
        self.pending_requests.get(&topic).map(|(ask, _)| ask)
    }

    /// The log has an ask, so the others may be sent again. Reports of sites, cutovers and verifications are
    /// not: the next instruction says whether the log has them.
    pub fn clear_pending_requests(&mut self) {
        self.pending_requests.retain(|_, (ask, _)| {
            matches!(
                ask,
                AgentLogRequest::Site(_) | AgentLogRequest::Cutover(_) | AgentLogRequest::Verify(_)
            )
        });
    }
}

impl AgentMachine {
    /// The page, as of the last turn.
    pub fn local_status(&self) -> &LocalStatus {
        &self.outbox.local_status
    }

    /// The facts by which the log judges this start (B).
    pub(super) fn build_start_message(&mut self, session: SessionId) -> Box<AgentStart> {
        let data = self.local.data_identity(self.agent_state.led);
        self.outbox.has_reported_wal_end = data.is_none_or(|data| data.position.is_some());
        Box::new(AgentStart {
            session,
            nonce: self.setup.nonce,
            boot: self.agent_state.boot,
            disk: self.agent_state.disk,
            seen: self.agent_state.directive_number(),
            data,
            fencer: if self.facts.fencer.is_armed {
                FencerGuarantee::Armed
            } else {
                FencerGuarantee::Weak
            },
            run: self.facts.fencer.run,
        })
    }

    /// The agent finds the end of a stopped server's WAL only after its start was accepted.
    pub(super) fn report_wal_end(&mut self) {
        let is_due = self.view.is_start_accepted
            && !self.outbox.has_reported_wal_end
            && self.local.position().is_some();
        if let Some(session) = self.session.filter(|_| is_due) {
            let start = self.build_start_message(session);
            self.send_request(RequestTopic::Start, AgentLogRequest::Start(start));
        }
    }

    pub(super) fn send_receipt(&mut self) {
        let Some(promise) = &self.agent_state.promise else { return };
        let receipt = Receipt {
            instance: self.me().clone(),
            fence: promise.fence,
            proof: promise.proof,
            position: promise.position,
            boot: self.agent_state.boot,
            nonce: self.setup.nonce,
            generation: self.local.data_generation,
            is_proven: promise.is_proven,
        };
        let stopped = self.facts.fencer.stopped_at(self.local.last_exit_sequence);
        let stopped = stopped.filter(|_| promise.proof >= FenceAckKind::Stopped);
        self.send_request(
            RequestTopic::Receipt,
            AgentLogRequest::Receipt(Box::new(receipt), stopped),
        );
    }

    pub(super) fn report_site(&mut self, news: Vec<(RequestTopic, SiteFact)>) {
        let instruction = self.instruction().filter(|_| self.is_ready_site_primary());
        let Some((role, order)) =
            instruction.and_then(|it| Some((it.epoch, it.site.as_ref()?.epoch)))
        else {
            return;
        };
        for (topic, fact) in news {
            self.send_request(
                topic,
                AgentLogRequest::Site(Box::new(SiteReport { role, order, fact })),
            );
        }
    }

    /// A result is sent until its order ends. Progress is sent once, because newer progress follows.
    pub(super) fn report_verification(&mut self) {
        let Some(report) = self.outbox.verify_report.take() else { return };
        let order = self.instruction().and_then(|instruction| instruction.verify.as_ref());
        let is_ordered = order.is_some_and(|order| order.id == report.id);
        if !matches!(report.progress, crate::verify::VerifyProgress::Progress(_)) {
            self.outbox.verify_report = Some(report.clone());
        }
        if is_ordered {
            self.send_request(RequestTopic::Verify, AgentLogRequest::Verify(report));
        }
    }

    /// Sends an ask, unless the same one is under way.
    pub(super) fn send_request(&mut self, topic: RequestTopic, ask: AgentLogRequest) {
        let (now, outbox) = (self.facts.now, &mut self.outbox);
        let is_same = |(asked, at): &(AgentLogRequest, ClockReading)| {
            *asked == ask && now.since(*at) < RESEND_REQUEST_AFTER
        };
        if !outbox.is_attached || outbox.pending_requests.get(&topic).is_some_and(is_same) {
            return;
        }
        outbox.request_count += 1;
        outbox.pending_requests.insert(topic, (ask.clone(), now));
        self.emit(AgentEffect::Ask(self.outbox.request_count, ask));
    }

    /// Sends an observation, when it is time or something has happened.
    pub(super) fn send_observation_if_due(&mut self) {
        let (now, has_polled) = (self.now(), std::mem::take(&mut self.outbox.has_polled));
        let every = self.observation_interval(has_polled);
        let is_early = self.outbox.last_report_at.is_some_and(|at| now.since(at) < every);
        // The leader would take the old look of a standby that has just woken for a new one.
        let awaits_poll = self.local.run_state() == ServerRunState::Standby
            && now.since(self.polling.idle_ended_at) < BUSY_TICK
            && now.since(self.local.poll_started_at) > TICK_INTERVAL;
        if !self.outbox.is_attached || is_early || awaits_poll {
            return;
        }
        let mut seen = self.local.observation(&self.view, &self.agent_state, now);
        (seen.last_injected_fault, seen.fencer) =
            (self.drill.last_completed, self.facts.fencer.guard);
        seen.fencer.without_agent = self.outcome_without_agent();
        if self.is_program_standby() {
            (seen.run_state, seen.was_stopped_cleanly) = (ServerRunState::Standby, false);
        }
        seen.source = self.source_report().map(Box::new);
        if let Some(text) = self
            .foreign_streams
            .tampering_message(now)
            .filter(|_| seen.sync_commit_tampering.is_empty())
        {
            text.clone_into(&mut seen.sync_commit_tampering);
        }
        if self.outbox.last_report_at.replace(now).is_none() {
            self.outbox.last_urgent_change_at = now;
        }
        let poll_mode = self.poll_mode();
        (seen.idle_interval_ms, self.outbox.announced_idle_interval) =
            (poll_mode.idle_polling_interval_ms(), poll_mode.idle_polling_interval());
        self.emit(AgentEffect::Observe {
            observation: Box::new(seen),
            with_renewal: poll_mode != PollingMode::Busy,
        });
    }

    /// The time from one observation to the next. Unless the agent is busy, an observation follows a query of
    /// the server, or else the turn's own timer.
    fn observation_interval(&self, has_polled: bool) -> Micros {
        let (usual, idle_interval) = (
            self.setup.report_interval,
            idle_polling::idle_report_interval(self.setup.report_interval),
        );
        let is_young = |since| self.now().since(since) < idle_polling::IDLE_AFTER;
        let stalls = self.local.is_serving_primary()
            && self.local.logins_failing_since.is_some_and(is_young);
        match (self.poll_mode(), self.outbox.announced_idle_interval) {
            // The leader reads the time of a stall from the observations.
            _ if self.lease.is_renewal_suspended || stalls => Micros(usual.0 / 4),
            (PollingMode::Busy, _) => usual,
            _ if has_polled => Micros(idle_interval.0 * 7 / 8),
            (_, Some(rest)) if rest > TICK_INTERVAL => rest.saturating_add(LATE_QUERY_GRACE),
            _ => idle_interval.saturating_add(LATE_POLL_WAIT),
        }
    }

    pub(super) fn update_local_status(&mut self) {
        let (now, local, is_attached) = (self.now(), &self.local, self.outbox.is_attached);
        let (run, primary_validity, position) = (
            local.run_state(),
            local.advertisable_as_primary(self.lease.advertisement),
            local.position(),
        );
        let (admits_readers, is_streaming) =
            (local.accepts_clients && run == ServerRunState::Standby, local.is_streaming());
        // A node that has lost the other nodes hears the agent too, but renews nothing.
        let renewed_until = self.session().and_then(|it| it.heard_until).filter(|_| is_attached);
        let is_heard = renewed_until.is_some_and(|until| now.is_before(until));
        let is_steady = self.outbox.read_grace.update(is_streaming, is_heard, now);
        let hangs = local.conditions.has(ConditionKind::LoginsSlow)
            && !local.login_probe.is_answered()
            && !local.is_postmaster_active;
        let is_unfit = hangs || NO_READ_CONDITIONS.iter().any(|it| local.conditions.has(*it));
        let summary = LocalStatusSummary {
            run: if self.is_program_standby() { ServerRunState::Standby } else { run },
            accepts_writes: primary_validity.may_serve(),
            serves_without_lease: primary_validity.may_serve() && !self.view.holds_lease,
            admits_readers,
            is_read_target: admits_readers && is_steady && !is_unfit,
            is_responsive: self.is_program_standby()
                || local.last_poll.is_some() && local.login_probe.is_answered(),
            is_streaming,
            is_sync: run == ServerRunState::Standby
                && self.instruction().is_some_and(|it| it.is_sync_standby(self.me())),
            last_primary_epoch: self.agent_state.led,
            timeline: position.map_or(0, |position| position.timeline),
            read_weight: self.policy().and_then(|it| it.read_weights.0.get(self.me())).copied(),
            activity: local.activity.clone(),
            problem: local.problem.clone(),
            conditions: local
                .conditions
                .list(now)
                .into_iter()
                .map(|it| (it.kind, it.detail))
                .collect(),
            is_attached,
            is_armed: self.facts.fencer.is_armed,
            guard: FencerSummary {
                without_agent: self.outcome_without_agent(),
                ..self.facts.fencer.guard
            },
        };
        let lag_bytes = local.lag_bytes();
        if summary != self.outbox.local_status.summary {
            self.outbox.report_now();
        }
        self.outbox.local_status =
            LocalStatus { summary, primary_validity, renewed_until, position, lag_bytes };
    }

    /// A calm agent sleeps until its next observation. A primary's agent also watches its right.
    pub(super) fn schedule_next_iteration(&mut self) {
        let (now, every) = (self.now(), self.observation_interval(false));
        let most = if self.is_assigned_primary() || self.poll_mode() == PollingMode::Idle {
            MAX_PRIMARY_TICK_INTERVAL
        } else {
            every
        };
        let until_due = |at| every.saturating_sub(now.since(at)).min(most);
        let observed = self.outbox.last_report_at.filter(|_| self.poll_mode() != PollingMode::Busy);
        self.emit(AgentEffect::Sleep(observed.map_or(BUSY_TICK, until_due)));
    }
}
