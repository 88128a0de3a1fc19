//! When a standby without a stream is stopped, so that its WAL can be compared with its upstream's.
//!
//! The stop costs a crash recovery, and the primary's commits may wait for that. So time without a stream
//! is no evidence: the upstream may be starting, cut off or not promoted. The agent asks the upstream several
//! times, and stops the standby only if each answer came from a primary.

use super::local::{Local, LogView, STREAMLESS_AFTER, Seen};
use crate::role::condition::ConditionKind;
use crate::time::{Micros, Reading};

/// So many answers in a row span 3 s, which is many times what a reconnection takes.
const ANSWERS: u8 = 4;
/// The pause before the first question, and after an answer of a primary.
const ASK_EACH: Micros = Micros::from_ms(1_000);
/// The pause after any other outcome.
const ASK_LATER: Micros = Micros::from_ms(5_000);
/// After this long the agent also asks an upstream that misses the short timeout of the probes.
const ASK_UNSEEN_AFTER: Micros = Micros::from_ms(30_000);

/// What the upstream has answered since the standby lost its stream.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Asked {
    /// Answers of a primary in a row, without any replay between them.
    answers: u8,
    /// The look before the newest outcome, and the pause that follows it.
    last: Option<(Reading, Micros)>,
}

impl Seen {
    /// How far a standby has replayed.
    pub(super) fn replayed_to(&self) -> u64 {
        self.position.end.0.saturating_sub(self.replay_lag_bytes)
    }
}

impl Local {
    /// The upstream was asked. `is_primary`: it opened a session, and is out of recovery.
    pub fn asked_upstream(&mut self, is_primary: bool) {
        let (answers, pause) = match is_primary {
            true => (self.asked.answers.saturating_add(1), ASK_EACH),
            false => (0, ASK_LATER),
        };
        self.asked = Asked { answers, last: Some((self.sampled, pause)) };
    }

    /// PostgreSQL asks for a stream only when it has replayed the WAL that it has.
    pub(super) fn note_replay(&mut self, seen: &Seen) {
        if self.seen.as_ref().is_some_and(|(last, _)| last.replayed_to() < seen.replayed_to()) {
            self.asked.answers = 0;
        }
    }

    /// Whether the standby has been without a stream for longer than a reconnection takes.
    pub(super) fn is_streamless(&self, now: Reading) -> bool {
        self.streamless.is_some_and(|since| now.since(since) >= STREAMLESS_AFTER)
    }

    /// Whether the upstream is to be asked now.
    pub(super) fn asks_upstream(&self, told: &LogView) -> bool {
        let Some(since) = self.streamless.filter(|_| !self.is_delayed()) else { return false };
        let (last, pause) = self.asked.last.unwrap_or((since, ASK_EACH));
        self.sampled.since(last) >= pause
            && (told.upstream_answers || self.sampled.since(since) >= ASK_UNSEEN_AFTER)
    }

    /// Whether the standby could have streamed for a while, and has not.
    pub(super) fn is_starved(&self) -> bool {
        // A restart would only make a slow `restore_command` begin again.
        let restores = self.conditions.has(ConditionKind::ReadsArchive);
        self.asked.answers >= ANSWERS && !self.is_delayed() && !restores
    }

    fn is_delayed(&self) -> bool {
        self.conditions.has(ConditionKind::ReplayDelayed)
    }
}
