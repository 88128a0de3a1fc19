//! What an agent does when its host shuts down: it lets the leader move the role, and then stops the server.

use crate::role::Order;
use crate::role::observe::Run;
use crate::time::Micros;

/// The leader announces a switchover within this time, or cannot.
pub const ANNOUNCED_WITHIN: Micros = Micros::from_ms(3_000);
/// The longest wait for a role change. systemd allows 90 s for the whole stop.
const CHANGE_WITHIN: Micros = Micros::from_ms(40_000);
/// The longest time until a primary has stopped.
const STOPPED_WITHIN: Micros = Micros::from_ms(75_000);

/// The next part of the way out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leave {
    /// The agent obeys its order as usual.
    Wait,
    /// The primary keeps its role, stops in order while its lease is renewed, and stays down.
    StopPrimary,
    /// The agent stops what still runs, and ends.
    Go,
}

/// What the agent knows.
#[derive(Clone, Copy, Debug)]
pub struct Facts<'a> {
    /// Its newest order.
    pub order: Option<&'a Order>,
    /// What runs.
    pub run: Run,
    /// A switchover is announced to it.
    pub is_announced: bool,
    /// A new primary needs this instance for its first commit, or a step must not be broken off.
    pub is_needed: bool,
    /// The lease holds, and its last renewal in the log names a pause or a hold. Its lapse would prove
    /// nothing (E5, K8).
    pub is_unbounded_in_log: bool,
    /// Since the shutdown began.
    pub waited: Micros,
}

/// What comes next.
pub fn next(facts: Facts<'_>) -> Leave {
    let Facts { order, run, is_announced, is_needed, is_unbounded_in_log, waited } = facts;
    let has_time = waited < CHANGE_WITHIN;
    match order {
        Some(Order::Lead { .. }) if waited >= STOPPED_WITHIN => Leave::Go,
        Some(Order::Lead { .. }) if run == Run::Down && is_unbounded_in_log => Leave::StopPrimary,
        Some(Order::Lead { .. }) if run == Run::Down => Leave::Go,
        Some(Order::Lead { .. }) if waited < ANNOUNCED_WITHIN || is_announced && has_time => {
            Leave::Wait
        }
        Some(Order::Lead { .. }) => Leave::StopPrimary,
        // A role change needs this instance's receipt.
        Some(
            Order::Resign { .. } | Order::Stop { .. } | Order::Detach { .. } | Order::Fetch { .. },
        ) if has_time => Leave::Wait,
        Some(Order::Follow { .. }) if is_needed && has_time => Leave::Wait,
        _ => Leave::Go,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::id::{Epoch, Revision};
    use crate::role::SyncSet;

    #[test]
    fn an_agent_waits_for_a_role_change_that_needs_it_and_never_for_ever() {
        let epoch = Epoch { incarnation: 1, revision: Revision(1) };
        let set = SyncSet { epoch, revision: Revision(1), members: [].into(), k: 0 };
        let lead = Order::Lead { set };
        let follow = Order::Follow { upstream: "a".parse().unwrap() };
        let resign = Order::Resign { fence: Revision(1) };
        for (order, run, is_wanted, seconds, want) in [
            (&lead, Run::Primary, false, 2, Leave::Wait),
            (&lead, Run::Primary, false, 3, Leave::StopPrimary),
            (&lead, Run::Primary, true, 39, Leave::Wait),
            (&lead, Run::Primary, true, 40, Leave::StopPrimary),
            (&lead, Run::Down, false, 4, Leave::Go),
            (&lead, Run::Stopping, false, 75, Leave::Go),
            (&resign, Run::Down, false, 39, Leave::Wait),
            (&resign, Run::Down, false, 40, Leave::Go),
            (&follow, Run::Standby, false, 0, Leave::Go),
            (&follow, Run::Down, true, 39, Leave::Wait),
            (&follow, Run::Down, true, 40, Leave::Go),
        ] {
            let waited = Micros::from_ms(seconds * 1_000);
            let (is_announced, is_needed) = (is_wanted, is_wanted);
            let (order, is_unbounded_in_log) = (Some(order), false);
            let facts = Facts { order, run, is_announced, is_needed, is_unbounded_in_log, waited };
            assert_eq!(next(facts), want, "{facts:?}");
        }
    }
}
