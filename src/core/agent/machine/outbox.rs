//! Produces everything that the agent reports: the description of its start, its requests and
//! periodic status reports (observations) to the coordinators, and the local status that health
//! checks read. It also suppresses duplicate requests, and decides when the main loop wakes up
//! next.

use std::collections::BTreeMap;

use super::polling::MAX_PRIMARY_TICK_INTERVAL;
use super::{AgentEffect, AgentMachine, AgentRequestKind};
use crate::agent::PrimaryRouteValidity;
use crate::agent::idle_polling::{self, LATE_QUERY_GRACE, PollingMode, TICK_INTERVAL};
use crate::agent::messages::AgentLogRequest;
use crate::agent::read_grace::ReadRouteGrace;
use crate::id::{Epoch, SessionId};
use crate::role::condition::ConditionKind;
use crate::role::observe::{FencerSummary, ServerRunState};
use crate::role::{AgentStartReport, FenceAckKind, FencerGuarantee, Position, Receipt};
use crate::site::{SiteReport, SiteReportItem};
use crate::time::{ClockReading, Micros};

/// An unanswered request to the coordinators may be sent again after this long.
const RESEND_REQUEST_AFTER: Micros = Micros::from_ms(2_000);
/// How long an idle agent delays its status report to wait for a late poll of the server.
const LATE_POLL_WAIT: Micros = Micros::from_ms(10);
/// Interval between iterations of the main loop while the agent is busy.
const BUSY_TICK: Micros = Micros::from_ms(20);
/// The health conditions under which a standby should receive no read traffic.
const NO_READ_CONDITIONS: [ConditionKind; 3] =
    [ConditionKind::ReplayPaused, ConditionKind::ReplayDelayed, ConditionKind::ApplicationRefused];

/// The status of the instance, as served to health checks and to operators on the host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalStatus {
    /// The fields that rarely change. A change to any of them, except `is_attached`, triggers an
    /// immediate status report to the coordinators.
    pub summary: LocalStatusSummary,
    /// For how long the instance may be advertised as the primary. See the route freshness rule
    /// (S8).
    pub primary_validity: PrimaryRouteValidity,
    /// Until when the agent's session with the coordinators is known to be alive. `None` while the
    /// agent is not connected to a coordinator.
    pub renewed_until: Option<ClockReading>,
    /// The end of the flushed WAL, if it is known.
    pub position: Option<Position>,
    /// Bytes of the primary's WAL that this standby has not replayed yet.
    pub lag_bytes: u64,
}

/// The part of an instance's local status that rarely changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalStatusSummary {
    /// Whether the server is down, starting, stopping, being rebuilt, or running as a standby or a
    /// primary.
    pub run: ServerRunState,
    /// True if the instance is a primary that accepts writes.
    pub accepts_writes: bool,
    /// True if the primary accepts writes without a lease, because it is in failsafe mode or the
    /// service is paused.
    pub serves_without_lease: bool,
    /// True if the instance is a standby that accepts client connections.
    pub admits_readers: bool,
    /// True if routers should send read traffic to this standby.
    pub is_read_target: bool,
    /// True if the server answers queries and accepts test logins.
    pub is_responsive: bool,
    /// True if the standby is streaming WAL from its upstream.
    pub is_streaming: bool,
    /// True if the instance is a synchronous standby.
    pub is_sync: bool,
    /// The last epoch in which this instance was the primary.
    pub last_primary_epoch: Epoch,
    /// The timeline ID at the end of the WAL, or 0 if it is unknown.
    pub timeline: u32,
    /// This instance's share of the read traffic, if the policy declares one.
    pub read_weight: Option<u32>,
    /// A description of the running step, or of the reason why the agent cannot proceed. Empty if
    /// the agent is idle.
    pub activity: String,
    /// The message of the last failure, or an empty string if there is none.
    pub problem: String,
    /// The health conditions that currently apply, each with its message.
    pub conditions: Vec<(ConditionKind, String)>,
    /// True if the agent is connected to a coordinator.
    pub is_attached: bool,
    /// True if the database server cannot outlive the fencer.
    pub is_armed: bool,
    /// The fencer's timing figures and capabilities, for display to operators.
    pub guard: FencerSummary,
}

/// Tracks what the agent has sent to the coordinators, and what it still has to send.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    pub is_attached: bool,
    /// True if the database server has answered a poll since the last iteration of the main loop.
    pub has_polled: bool,
    /// True if the coordinators have been told where this instance's WAL ends, or if it has no
    /// data. If false, the agent sends its start message again once the position is known.
    pub has_reported_wal_end: bool,
    /// When the agent last had a change that could not wait for the next periodic status report.
    pub last_urgent_change_at: ClockReading,
    /// The newest report from the background worker for data verification.
    pub verify_report: Option<Box<crate::verify::VerifyReport>>,
    pending_requests: BTreeMap<AgentRequestKind, (AgentLogRequest, ClockReading)>,
    request_count: u64,
    /// When the last status report was sent, or `None` if the next one is due immediately.
    last_report_at: Option<ClockReading>,
    /// True if the next status report is due because something has changed on this instance. A
    /// report that is due only because the agent has reconnected does not count.
    has_urgent_change: bool,
    /// The idle reporting interval that the last status report announced to the coordinators, or
    /// `None` if it announced none.
    announced_idle_interval: Option<Micros>,
    read_grace: ReadRouteGrace,
    local_status: LocalStatus,
}

impl Outbox {
    pub fn new(now: ClockReading) -> Self {
        Self {
            has_reported_wal_end: true,
            has_urgent_change: true,
            last_urgent_change_at: now,
            ..Self::default()
        }
    }

    /// Records that a stream to a coordinator is open, and makes a status report due, because that
    /// coordinator has none yet. A reconnection is no sign of a fault on this instance, so it does
    /// not keep the agent from idle polling (the coordinator overload protection rule, Q8).
    pub fn on_connected(&mut self) {
        self.is_attached = true;
        self.pending_requests.clear();
        self.last_report_at = None;
    }

    /// Records a change that cannot wait for the reporting interval. The next iteration of the main
    /// loop sends a status report, and the agent then stays busy for a while.
    pub fn report_now(&mut self) {
        self.last_report_at = None;
        self.has_urgent_change = true;
    }

    pub fn is_report_urgent(&self) -> bool {
        self.has_urgent_change
    }

    pub fn pending_request(&self, topic: AgentRequestKind) -> Option<&AgentLogRequest> {
        self.pending_requests.get(&topic).map(|(ask, _)| ask)
    }

    /// Forgets the pending requests after one was committed, so that the others may be sent again
    /// at once. Reports about active-active sites, restores, upgrades and verifications stay
    /// pending, because the next instruction shows whether the Raft log has them.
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
    /// Returns the instance's status for health checks, as of the last iteration of the main loop.
    pub fn local_status(&self) -> &LocalStatus {
        &self.outbox.local_status
    }

    /// Builds the message with which the coordinators validate this start of the agent. It
    /// describes the agent's start counter, disk, data and fencer. See the start validation rule
    /// (B4).
    pub(super) fn build_start_message(&mut self, session: SessionId) -> Box<AgentStartReport> {
        let data = self.local.data_identity(self.agent_state.led);
        self.outbox.has_reported_wal_end = data.is_none_or(|data| data.position.is_some());
        Box::new(AgentStartReport {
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

    /// Sends the start message again once the end of the WAL is known. The first message may lack
    /// it, because the agent reads the WAL of a stopped server only after its start has been
    /// accepted.
    pub(super) fn report_wal_end(&mut self) {
        let is_due = self.view.is_start_accepted
            && !self.outbox.has_reported_wal_end
            && self.local.flushed_wal_position().is_some();
        if let Some(session) = self.session.filter(|_| is_due) {
            let start = self.build_start_message(session);
            self.send_request(AgentRequestKind::Start, AgentLogRequest::Start(start));
        }
    }

    /// Sends the promise stored in the agent state file to the coordinators, as a fence
    /// acknowledgement.
    pub(super) fn send_receipt(&mut self) {
        let Some(promise) = &self.agent_state.promise else { return };
        let receipt = Receipt {
            instance: self.instance_name().clone(),
            fence: promise.fence,
            proof: promise.proof,
            position: promise.position,
            boot: self.agent_state.boot,
            nonce: self.setup.nonce,
            generation: self.local.data_generation,
            is_proven: promise.is_proven,
        };
        let stopped_at = self.facts.fencer.server_stopped_at(self.local.last_exit_sequence);
        let stopped_at = stopped_at.filter(|_| promise.proof >= FenceAckKind::Stopped);
        let request = AgentLogRequest::Receipt(Box::new(receipt), stopped_at);
        self.send_request(AgentRequestKind::Receipt, request);
    }

    pub(super) fn report_site(&mut self, news: Vec<(AgentRequestKind, SiteReportItem)>) {
        let instruction = self.instruction().filter(|_| self.is_ready_site_primary());
        let Some(instruction) = instruction else { return };
        let Some(site) = &instruction.site else { return };
        let role_epoch = instruction.epoch;
        let site_epoch = site.epoch;
        for (topic, fact) in news {
            let report = SiteReport { role: role_epoch, order: site_epoch, fact };
            self.send_request(topic, AgentLogRequest::Site(Box::new(report)));
        }
    }

    /// Sends the data verification's report to the coordinators. A final result is repeated for as
    /// long as the verification is requested. A progress report is sent only once, because a newer
    /// one will follow.
    pub(super) fn report_verification(&mut self) {
        let Some(report) = self.outbox.verify_report.take() else { return };
        let order = self.instruction().and_then(|instruction| instruction.verify.as_ref());
        let is_ordered = order.is_some_and(|order| order.id == report.id);
        if !matches!(report.progress, crate::verify::VerifyProgress::Progress(_)) {
            self.outbox.verify_report = Some(report.clone());
        }
        if is_ordered {
            self.send_request(AgentRequestKind::Verify, AgentLogRequest::Verify(report));
        }
    }

    /// Sends a request to the coordinators, unless the agent is disconnected or an identical
    /// request was sent recently.
    pub(super) fn send_request(&mut self, topic: AgentRequestKind, ask: AgentLogRequest) {
        let now = self.facts.now;
        let outbox = &mut self.outbox;
        let is_duplicate = |(pending, sent_at): &(AgentLogRequest, ClockReading)| {
            *pending == ask && now.since(*sent_at) < RESEND_REQUEST_AFTER
        };
        if !outbox.is_attached || outbox.pending_requests.get(&topic).is_some_and(is_duplicate) {
            return;
        }
        outbox.request_count += 1;
        outbox.pending_requests.insert(topic, (ask.clone(), now));
        self.emit(AgentEffect::Ask(self.outbox.request_count, ask));
    }

    /// Sends a status report to the coordinators if the reporting interval has passed, or if an
    /// urgent change has occurred.
    pub(super) fn send_observation_if_due(&mut self) {
        let now = self.now();
        let has_polled = std::mem::take(&mut self.outbox.has_polled);
        let interval = self.observation_interval(has_polled);
        let is_early = self.outbox.last_report_at.is_some_and(|at| now.since(at) < interval);
        // A standby that has just left idle polling briefly waits for a fresh poll of its server.
        // Otherwise the Raft leader would mistake the old result for a current one.
        let awaits_poll = self.local.run_state() == ServerRunState::Standby
            && now.since(self.polling.idle_ended_at) < BUSY_TICK
            && now.since(self.local.poll_started_at) > TICK_INTERVAL;
        if !self.outbox.is_attached || is_early || awaits_poll {
            return;
        }
        let mut observation = self.local.build_report(&self.view, &self.agent_state, now);
        observation.last_injected_fault = self.drill.last_completed;
        observation.fencer = self.facts.fencer.guard;
        observation.fencer.without_agent = self.outcome_without_agent();
        if self.is_program_standby() {
            observation.run_state = ServerRunState::Standby;
            observation.was_stopped_cleanly = false;
        }
        observation.source = self.source_report().map(Box::new);
        if let Some(message) = self.foreign_streams.tampering_message(now)
            && observation.sync_commit_tampering.is_empty()
        {
            message.clone_into(&mut observation.sync_commit_tampering);
        }
        self.outbox.last_report_at = Some(now);
        if std::mem::take(&mut self.outbox.has_urgent_change) {
            self.outbox.last_urgent_change_at = now;
        }
        let poll_mode = self.poll_mode();
        observation.idle_interval_ms = poll_mode.idle_polling_interval_ms();
        self.outbox.announced_idle_interval = poll_mode.idle_polling_interval();
        self.emit(AgentEffect::Observe {
            observation: Box::new(observation),
            with_renewal: poll_mode != PollingMode::Busy,
        });
    }

    /// Returns the interval from one status report to the next. An idle agent normally reports
    /// right after a poll of the server, and falls back on the main loop's timer if that poll is
    /// late.
    fn observation_interval(&self, has_polled: bool) -> Micros {
        let busy_interval = self.setup.report_interval;
        let idle_interval = idle_polling::idle_report_interval(busy_interval);
        let is_recent = |since| self.now().since(since) < idle_polling::IDLE_AFTER;
        let is_stalled = self.local.is_serving_primary()
            && self.local.logins_failing_since.is_some_and(is_recent);
        match (self.poll_mode(), self.outbox.announced_idle_interval) {
            // Report more often during a stall, because the Raft leader learns the stall's duration
            // from these reports.
            _ if self.lease.is_renewal_suspended || is_stalled => Micros(busy_interval.0 / 4),
            (PollingMode::Busy, _) => busy_interval,
            _ if has_polled => Micros(idle_interval.0 * 7 / 8),
            (_, Some(announced)) if announced > TICK_INTERVAL => {
                announced.saturating_add(LATE_QUERY_GRACE)
            }
            _ => idle_interval.saturating_add(LATE_POLL_WAIT),
        }
    }

    /// Updates the local status that health checks read, and triggers a status report to the
    /// coordinators if its summary has changed.
    pub(super) fn update_local_status(&mut self) {
        let now = self.now();
        let local = &self.local;
        let is_attached = self.outbox.is_attached;
        let run = local.run_state();
        let primary_validity = local.primary_route_validity(self.lease.advertisement);
        let position = local.flushed_wal_position();
        let admits_readers = local.accepts_clients && run == ServerRunState::Standby;
        let is_streaming = local.is_streaming();
        // Being connected is not enough: a coordinator that has lost its quorum still accepts the
        // agent's connection, but cannot renew its session.
        let renewed_until =
            self.session().and_then(|session| session.heard_until).filter(|_| is_attached);
        let is_session_alive = renewed_until.is_some_and(|until| now.is_before(until));
        let is_steady = self.outbox.read_grace.update(is_streaming, is_session_alive, now);
        let is_hung = local.conditions.has(ConditionKind::LoginsSlow)
            && !local.login_probe.is_answered()
            && !local.is_postmaster_active;
        let is_unfit = is_hung || NO_READ_CONDITIONS.iter().any(|kind| local.conditions.has(*kind));
        let is_answering = local.last_poll.is_some() && local.login_probe.is_answered();
        let is_sync = run == ServerRunState::Standby
            && self
                .instruction()
                .is_some_and(|instruction| instruction.is_sync_standby(self.instance_name()));
        let read_weight =
            self.policy().and_then(|policy| policy.read_weights.0.get(self.instance_name()));
        let conditions = local.conditions.list(now).into_iter();
        let summary = LocalStatusSummary {
            run: if self.is_program_standby() { ServerRunState::Standby } else { run },
            accepts_writes: primary_validity.may_serve(),
            serves_without_lease: primary_validity.may_serve() && !self.view.holds_lease,
            admits_readers,
            is_read_target: admits_readers && is_steady && !is_unfit,
            is_responsive: self.is_program_standby() || is_answering,
            is_streaming,
            is_sync,
            last_primary_epoch: self.agent_state.led,
            timeline: position.map_or(0, |position| position.timeline),
            read_weight: read_weight.copied(),
            activity: local.activity.clone(),
            problem: local.problem.clone(),
            conditions: conditions.map(|condition| (condition.kind, condition.detail)).collect(),
            is_attached,
            is_armed: self.facts.fencer.is_armed,
            guard: FencerSummary {
                without_agent: self.outcome_without_agent(),
                ..self.facts.fencer.guard
            },
        };
        let lag_bytes = local.lag_bytes();
        // The loss or return of the connection is no change of the instance.
        self.outbox.local_status.summary.is_attached = is_attached;
        if summary != self.outbox.local_status.summary {
            self.outbox.report_now();
        }
        self.outbox.local_status =
            LocalStatus { summary, primary_validity, renewed_until, position, lag_bytes };
    }

    /// Schedules the next iteration of the main loop. An idle agent sleeps until its next status
    /// report, but a primary's agent wakes often enough to notice that its permission to accept
    /// writes is about to expire.
    pub(super) fn schedule_next_iteration(&mut self) {
        let now = self.now();
        let interval = self.observation_interval(false);
        let poll_mode = self.poll_mode();
        let max_sleep = if self.is_assigned_primary() || poll_mode == PollingMode::Idle {
            MAX_PRIMARY_TICK_INTERVAL
        } else {
            interval
        };
        let sleep = match self.outbox.last_report_at {
            Some(reported_at) if poll_mode != PollingMode::Busy => {
                interval.saturating_sub(now.since(reported_at)).min(max_sleep)
            }
            _ => BUSY_TICK,
        };
        self.emit(AgentEffect::Sleep(sleep));
    }
}
