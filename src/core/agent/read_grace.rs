//! Decides whether a standby should still receive read traffic while its replication stream is
//! interrupted.
//!
//! Readers stay on such a standby in two cases. During every failover or switchover, all standbys
//! briefly stop streaming. And if the primary has to stop while the coordinators are unreachable,
//! the standbys have no upstream but still have all the data.
//!
//! In any other case the coordinators can reach the standby and could have told it which instance
//! to follow. If the standby still has no stream after a short grace period, it is considered to
//! have fallen behind.

use crate::time::{ClockReading, Micros};

/// How long a standby keeps receiving reads after its stream stops. The Raft leader waits equally
/// long before it tells routers about the lost stream.
const READ_GRACE_PERIOD: Micros = Micros::from_ms(2_000);

/// Remembers when a standby last streamed, so that a short interruption does not take it out of the
/// read route.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReadRouteGrace {
    /// When the standby last counted as streaming, or `None` if the grace period since then has run
    /// out.
    last_streaming_at: Option<ClockReading>,
}

impl ReadRouteGrace {
    /// Records the current state, and returns true if the standby should be treated as streaming.
    /// `heard` is true if the agent is in contact with coordinators that have a quorum.
    pub fn update(&mut self, streams: bool, heard: bool, now: ClockReading) -> bool {
        // While the coordinators are unreachable, a standby that counted as streaming continues to
        // count.
        if streams || (!heard && self.last_streaming_at.is_some()) {
            self.last_streaming_at = Some(now);
        }
        let lasts = |counted: &ClockReading| now.since(*counted) < READ_GRACE_PERIOD;
        self.last_streaming_at = self.last_streaming_at.filter(lasts);
        self.last_streaming_at.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn polls(polls: &[(u64, bool, bool)]) -> Vec<bool> {
        let mut steady = ReadRouteGrace::default();
        let at = |ms: u64| ClockReading::at_us(ms * 1_000);
        polls
            .iter()
            .map(|(ms, streams, attached)| steady.update(*streams, *attached, at(*ms)))
            .collect()
    }

    #[test]
    fn a_stream_that_is_interrupted_counts_for_a_while() {
        let seen = polls(&[
            (0, false, true),
            (1_000, true, true),
            (2_999, false, true),
            (3_000, false, true),
            (3_100, true, true),
        ]);
        assert_eq!(seen, [false, true, true, false, true]);
    }

    #[test]
    fn with_the_coordinators_gone_it_stays_what_it_was() {
        let seen = polls(&[
            (0, true, true),
            (1_000, false, true),
            (1_500, false, false),
            (90_000, false, false),
            (90_100, false, true),
            (91_900, false, true),
            (92_000, false, true),
            (92_100, false, false),
        ]);
        assert_eq!(seen, [true, true, true, true, true, true, false, false]);
    }
}
