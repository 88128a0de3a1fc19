//! Decides how long the agent waits for an unresponsive fencer before it kills the fencer's PID
//! namespace, and PostgreSQL with it. See the process containment rule (E1).
//!
//! The fencer is the small process that kills PostgreSQL when the lease runs out. On a busy host, a
//! healthy fencer can answer later than its time budget allows, and killing it would stop a working
//! database. The agent has to step in for only two of the fencer's duties: enforcing the deadline,
//! and carrying out a request to kill PostgreSQL. So the agent keeps waiting while neither duty is
//! due.

use crate::time::{ClockReading, Micros};

/// A fencer that has not answered for this long is considered broken.
const MAX_FENCER_SILENCE: Micros = Micros::from_ms(5_000);
/// Longest time until the agent checks again whether to keep waiting for the fencer.
const RECHECK_WITHIN: Micros = Micros::from_ms(50);

/// Returns true if the agent should keep waiting for a fencer whose answer is overdue, and false if
/// it should kill the fencer's namespace.
///
/// `silent` is how long the fencer has not answered, and `deadline` is the last deadline that the
/// fencer confirmed. `is_urgent` is true if a kill request, or a request that would set a first or
/// an earlier deadline, is waiting for the fencer.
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
