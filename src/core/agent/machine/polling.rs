//! Decides when the agent switches to idle polling, and when it returns to normal polling.
//!
//! While its instance is healthy and nothing changes, the agent probes and reports less often,
//! which reduces the load on the coordinators. Under the immediate fault reporting rule (Q2), the
//! first bad probe result ends idle polling and is reported at once, so that idle polling does not
//! delay a failover.

use super::{AgentEffect, AgentMachine};
use crate::agent::ServerSnapshot;
use crate::agent::idle_polling::{
    self, PRIMARY_PING_TIMEOUT, PollingMode, RENEWAL_LATE_AFTER, TICK_INTERVAL,
};
use crate::agent::right::CLIENT_LOCKOUT_LEAD_TIME;
use crate::role::DesiredRole;
use crate::role::observe::ServerRunState;
use crate::time::{ClockReading, Micros};

/// Longest interval between two runs of the state machine in a primary's agent.
pub(super) const MAX_PRIMARY_TICK_INTERVAL: Micros = Micros::from_ms(300);

/// How often the agent currently probes and reports, and when that last had reason to change.
#[derive(Debug, Default)]
pub(super) struct AgentPollingState {
    pub poll_mode: PollingMode,
    /// When the agent last saw a sign of a possible fault.
    pub last_suspected_at: ClockReading,
    /// When the agent last left idle polling.
    pub idle_ended_at: ClockReading,
    has_idle_commit_rate: bool,
}

impl AgentMachine {
    /// Returns how often the agent currently probes and reports.
    pub fn poll_mode(&self) -> PollingMode {
        self.polling.poll_mode
    }

    /// Returns true if the agent may make its test commits at the reduced rate of idle polling.
    pub fn may_reduce_test_commit_rate(&self) -> bool {
        self.polling.has_idle_commit_rate
    }

    pub(super) fn update_poll_mode(&mut self) {
        let now = self.now();
        if !self.are_probes_healthy() {
            self.polling.last_suspected_at = now;
        }
        let is_busy = self.outbox.is_report_urgent()
            || !self.outbox.is_attached
            || self.lease.is_renewal_suspended
            || self.facts.is_disk_stalled
            || self.is_assigned_primary()
                && !self.lease.advertisement.is_valid_at(
                    now.plus(CLIENT_LOCKOUT_LEAD_TIME).plus(MAX_PRIMARY_TICK_INTERVAL),
                );
        // Idle polling applies only with the default report interval. If an operator has configured
        // a different interval, respect it.
        let instruction = self.instruction().filter(|_| {
            idle_polling::idle_report_interval(self.setup.report_interval) == TICK_INTERVAL
        });
        let rest_ms = instruction.map_or(0, |instruction| instruction.idle_polling_interval_ms);
        let since_news =
            if is_busy { Micros(0) } else { now.since(self.outbox.last_urgent_change_at) };
        let mut poll_mode =
            PollingMode::choose(since_news, now.since(self.polling.last_suspected_at), rest_ms);
        if self.poll_mode().idle_polling_interval().is_some()
            && poll_mode.idle_polling_interval().is_none()
        {
            (poll_mode, self.polling.idle_ended_at) = (PollingMode::Busy, now);
            // An agent that has only lost its connection resumes idle polling when it reconnects.
            if self.outbox.is_attached {
                self.outbox.report_now();
            }
            self.emit(AgentEffect::PollServer);
        }
        // Late renewal fallback rule (Q5): when a renewal is late, speed up only the test commits.
        // More reports would add load to coordinators that are already slow.
        let allows_rare_commits =
            poll_mode.idle_polling_interval().is_some() && !self.is_renewal_late();
        if (poll_mode, allows_rare_commits)
            != (self.polling.poll_mode, self.polling.has_idle_commit_rate)
        {
            (self.polling.poll_mode, self.polling.has_idle_commit_rate) =
                (poll_mode, allows_rare_commits);
            self.emit(AgentEffect::SetPollMode { poll_mode, allows_rare_commits });
        }
    }

    /// Returns true if this primary's last acknowledged renewal is so old that it may soon need a
    /// quorum confirmation in place of its lease.
    pub(super) fn is_renewal_late(&self) -> bool {
        let sent = self.session().filter(|_| self.holds_lease()).and_then(|it| it.renewed_at);
        self.is_assigned_primary()
            && sent.is_none_or(|sent| self.now().since(sent) >= RENEWAL_LATE_AFTER)
    }

    /// Returns true if the instance is in its desired role and the latest result of every probe is
    /// good. Anything else ends idle polling, under the immediate fault reporting rule (Q2).
    fn are_probes_healthy(&self) -> bool {
        let local = &self.local;
        let does_its_part = match (self.order(), local.run_state()) {
            (Some(DesiredRole::Lead { .. }), ServerRunState::Primary) => {
                local.last_test_commit.is_some_and(|(_, has_returned)| has_returned)
                    && local.has_expected_sync_names()
            }
            (Some(DesiredRole::Follow { .. }), ServerRunState::Standby) => {
                let within_ms = TICK_INTERVAL.saturating_add(PRIMARY_PING_TIMEOUT).as_ms();
                local.is_streaming()
                    && self.facts.upstream_answered_ms.is_some_and(|ms| ms < within_ms)
            }
            _ => false,
        };
        does_its_part
            && local.accepts_clients
            && local.login_probe.is_answered()
            && !local.conditions.needs_frequent_reports()
            && self.work.is_idle()
    }

    /// Ends idle polling if too few synchronous standbys are streaming and have flushed the WAL
    /// that the primary had at the previous poll. In that case commits are waiting.
    pub(super) fn check_sync_standby_progress(&mut self, seen: &ServerSnapshot) {
        let (Some(DesiredRole::Lead { set }), Some(before)) =
            (self.order(), self.local.flushed_wal_position())
        else {
            return;
        };
        let is_due = self.now().since(self.local.poll_started_at) >= PRIMARY_PING_TIMEOUT;
        let members =
            seen.senders.iter().filter(|it| it.is_streaming && set.members.contains(&it.standby));
        if members.filter(|it| !is_due || it.flush_lsn >= before.end).count() < set.k as usize {
            self.polling.last_suspected_at = self.now();
        }
    }
}
