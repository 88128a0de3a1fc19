//! How long an agent waits for a fencer that does not answer, before it kills the namespace (E1).
//!
//! On a busy host a sound fencer can miss its fence budget, and the kill would end a working database. The
//! agent is only the fencer's substitute for two duties: the deadline, and an order to kill. So the agent
//! waits longer while neither is due.

use crate::time::{ClockReading, Micros};

/// A fencer that is silent for so long does not work.
const MAX_FENCER_SILENCE: Micros = Micros::from_ms(5_000);
/// The agent looks again within this time.
const RECHECK_WITHIN: Micros = Micros::from_ms(50);

/// Whether the agent goes on waiting for a fencer that has been `silent` beyond its budget. `deadline` is the
/// last one that the fencer confirmed. `is_urgent`: a kill or a first deadline waits for the fencer.
pub fn should_wait_for_fencer(
    silent: Micros,
    deadline: Option<ClockReading>,
    is_urgent: bool,
    now: ClockReading,
) -> bool {
    !is_urgent
        && silent < MAX_FENCER_SILENCE
        && deadline.is_none_or(|at| now.plus(RECHECK_WITHIN).is_before(at))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_agent_waits_for_a_slow_fencer_but_never_beyond_its_deadline_or_with_a_kill() {
        let at = |ms: u64| ClockReading::at_us(ms * 1_000);
        for (silent_ms, deadline_ms, is_urgent, waits) in [
            (300, None, false, true),
            (4_999, None, false, true),
            (5_000, None, false, false),
            (300, None, true, false),
            (300, Some(10_051), false, true),
            (300, Some(10_050), false, false),
            (300, Some(9_000), false, false),
            (300, Some(60_000), true, false),
        ] {
            let silent = Micros::from_ms(silent_ms);
            let found = should_wait_for_fencer(silent, deadline_ms.map(at), is_urgent, at(10_000));
            assert_eq!(found, waits, "{silent_ms} {deadline_ms:?} {is_urgent}");
        }
    }
}
