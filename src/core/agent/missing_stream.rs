//! Decides when to stop a standby that is not streaming, so that its WAL can be checked for
//! divergence from its upstream.
//!
//! Stopping the standby costs a crash recovery, during which the primary's commits may have to
//! wait. Time without a stream is not enough reason, because the upstream may be starting,
//! unreachable or not yet promoted. So the agent probes the upstream several times, and stops the
//! standby only if the upstream answered as a primary each time.

use super::local_state::{
    AgentClusterView, DISCONNECTED_AFTER, LocalInstanceState, ServerSnapshot,
};
use crate::role::condition::ConditionKind;
use crate::time::{ClockReading, Micros};

/// Number of consecutive probes that must find the upstream running as a primary before the standby
/// is stopped. They span 3 s, which is many times longer than a reconnection takes.
const REQUIRED_PRIMARY_ANSWERS: u8 = 4;
/// Delay before the first probe of the upstream, and after each probe that found a primary.
const UPSTREAM_PROBE_INTERVAL: Micros = Micros::from_ms(1_000);
/// Delay after a probe of the upstream that failed or did not find a primary.
const UPSTREAM_PROBE_BACKOFF: Micros = Micros::from_ms(5_000);
/// After this long without a stream, the agent probes the upstream even if the upstream does not
/// answer the routine reachability checks, whose timeout is short.
const PROBE_UNREACHABLE_AFTER: Micros = Micros::from_ms(30_000);

/// The results of probing the upstream since the standby stopped streaming.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct UpstreamProbes {
    /// Number of consecutive probes that found a primary. It is reset whenever the standby replays
    /// more WAL.
    primary_answer_count: u8,
    /// The time of the last poll of the local server before the newest probe result, and the delay
    /// from then until the next probe.
    last: Option<(ClockReading, Micros)>,
}

impl ServerSnapshot {
    /// Returns the LSN up to which a standby has replayed its WAL.
    pub(super) fn replayed_lsn(&self) -> u64 {
        self.position.end.0.saturating_sub(self.replay_lag_bytes)
    }
}

impl LocalInstanceState {
    /// Records the result of a probe of the upstream. `is_primary` is true if the upstream accepted
    /// a session and is not in recovery.
    pub fn record_upstream_probe(&mut self, is_primary: bool) {
        let (primary_answer_count, pause) = match is_primary {
            true => (
                self.upstream_checks.primary_answer_count.saturating_add(1),
                UPSTREAM_PROBE_INTERVAL,
            ),
            false => (0, UPSTREAM_PROBE_BACKOFF),
        };
        self.upstream_checks =
            UpstreamProbes { primary_answer_count, last: Some((self.poll_started_at, pause)) };
    }

    /// Resets the count of successful upstream probes if the standby has replayed more WAL.
    /// PostgreSQL starts streaming only after it has replayed the WAL that it already has, so a
    /// missing stream is normal during replay.
    pub(super) fn note_replay(&mut self, seen: &ServerSnapshot) {
        if self
            .last_poll
            .as_ref()
            .is_some_and(|(last, _)| last.replayed_lsn() < seen.replayed_lsn())
        {
            self.upstream_checks.primary_answer_count = 0;
        }
    }

    /// Returns true if the standby has been without a replication stream for longer than a
    /// reconnection takes.
    pub(super) fn is_streamless(&self, now: ClockReading) -> bool {
        self.not_streaming_since.is_some_and(|since| now.since(since) >= DISCONNECTED_AFTER)
    }

    /// Returns true if the standby is not streaming and the next probe of its upstream is due.
    pub(super) fn is_upstream_probe_due(&self, view: &AgentClusterView) -> bool {
        let Some(since) = self.not_streaming_since.filter(|_| !self.is_replay_delayed()) else {
            return false;
        };
        let (last, pause) = self.upstream_checks.last.unwrap_or((since, UPSTREAM_PROBE_INTERVAL));
        self.poll_started_at.since(last) >= pause
            && (view.upstream_answers
                || self.poll_started_at.since(since) >= PROBE_UNREACHABLE_AFTER)
    }

    /// Returns true if the standby is still not streaming although its upstream has been available
    /// as a primary for a while.
    pub(super) fn is_stuck_without_stream(&self) -> bool {
        // Leave a standby alone while it reads the WAL archive. A restart would only make a slow
        // `restore_command` start over.
        let restores = self.conditions.has(ConditionKind::ReadsArchive);
        self.upstream_checks.primary_answer_count >= REQUIRED_PRIMARY_ANSWERS
            && !self.is_replay_delayed()
            && !restores
    }

    fn is_replay_delayed(&self) -> bool {
        self.conditions.has(ConditionKind::ReplayDelayed)
    }
}
