//! When a standby without a stream is stopped, so that its WAL can be compared with its upstream's.
//!
//! The stop costs a crash recovery, and the primary's commits may wait for that. So time without a stream
//! is no evidence: the upstream may be starting, cut off or not promoted. The agent asks the upstream several
//! times, and stops the standby only if each answer came from a primary.

use super::local_state::{DISCONNECTED_AFTER, LocalInstanceState, LogView, ServerSnapshot};
use crate::role::condition::ConditionKind;
use crate::time::{ClockReading, Micros};

/// So many answers in a row span 3 s, which is many times what a reconnection takes.
const REQUIRED_PRIMARY_ANSWERS: u8 = 4;
/// The pause before the first question, and after an answer of a primary.
const UPSTREAM_PROBE_INTERVAL: Micros = Micros::from_ms(1_000);
/// The pause after any other outcome.
const UPSTREAM_PROBE_BACKOFF: Micros = Micros::from_ms(5_000);
/// After this long the agent also asks an upstream that misses the short timeout of the probes.
const PROBE_UNREACHABLE_AFTER: Micros = Micros::from_ms(30_000);

/// What the upstream has answered since the standby lost its stream.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct UpstreamProbes {
    /// Answers of a primary in a row, without any replay between them.
    primary_answer_count: u8,
    /// The look before the newest outcome, and the pause that follows it.
    last: Option<(ClockReading, Micros)>,
}

impl ServerSnapshot {
    /// How far a standby has replayed.
    pub(super) fn replayed_lsn(&self) -> u64 {
        self.position.end.0.saturating_sub(self.replay_lag_bytes)
    }
}

impl LocalInstanceState {
    /// The upstream was asked. `is_primary`: it opened a session, and is out of recovery.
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

    /// PostgreSQL asks for a stream only when it has replayed the WAL that it has.
    pub(super) fn note_replay(&mut self, seen: &ServerSnapshot) {
        if self
            .last_poll
            .as_ref()
            .is_some_and(|(last, _)| last.replayed_lsn() < seen.replayed_lsn())
        {
            self.upstream_checks.primary_answer_count = 0;
        }
    }

    /// Whether the standby has been without a stream for longer than a reconnection takes.
    pub(super) fn is_streamless(&self, now: ClockReading) -> bool {
        self.not_streaming_since.is_some_and(|since| now.since(since) >= DISCONNECTED_AFTER)
    }

    /// Whether the upstream is to be asked now.
    pub(super) fn is_upstream_probe_due(&self, view: &LogView) -> bool {
        let Some(since) = self.not_streaming_since.filter(|_| !self.is_replay_delayed()) else {
            return false;
        };
        let (last, pause) = self.upstream_checks.last.unwrap_or((since, UPSTREAM_PROBE_INTERVAL));
        self.poll_started_at.since(last) >= pause
            && (view.upstream_answers
                || self.poll_started_at.since(since) >= PROBE_UNREACHABLE_AFTER)
    }

    /// Whether the standby could have streamed for a while, and has not.
    pub(super) fn is_stuck_without_stream(&self) -> bool {
        // A restart would only make a slow `restore_command` begin again.
        let restores = self.conditions.has(ConditionKind::ReadsArchive);
        self.upstream_checks.primary_answer_count >= REQUIRED_PRIMARY_ANSWERS
            && !self.is_replay_delayed()
            && !restores
    }

    fn is_replay_delayed(&self) -> bool {
        self.conditions.has(ConditionKind::ReplayDelayed)
    }
}
