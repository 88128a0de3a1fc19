//! Whether a standby takes reads while its stream is interrupted.
//!
//! Readers stay on a standby without a stream in two cases. In each role change, no standby streams
//! for a moment. And while the nodes are gone, a primary that had to end leaves standbys that have
//! no upstream but hold everything. In any other case the nodes hear the standby, and could have
//! told it which instance to follow. If it still has no stream after a while, it has fallen behind.

use crate::time::{ClockReading, Micros};

/// As long as the leader is patient before it says so to routers.
const READ_GRACE_PERIOD: Micros = Micros::from_ms(2_000);

/// The memory of one instance.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReadGrace {
    /// When it last counted for certain.
    last_streaming_at: Option<ClockReading>,
}

impl ReadGrace {
    /// Whether it counts as one that streams. `heard`: by coordinators that are
    /// together.
    pub fn update(&mut self, streams: bool, heard: bool, now: ClockReading) -> bool {
        // Cut off, what it was stays.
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

    fn looks(looks: &[(u64, bool, bool)]) -> Vec<bool> {
        let mut steady = ReadGrace::default();
        let at = |ms: u64| ClockReading::at_us(ms * 1_000);
        looks
            .iter()
            .map(|(ms, streams, attached)| steady.update(*streams, *attached, at(*ms)))
            .collect()
    }

    #[test]
    fn a_stream_that_is_interrupted_counts_for_a_while() {
        let seen = looks(&[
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
        let seen = looks(&[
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
