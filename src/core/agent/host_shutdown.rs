//! What an agent does when its host shuts down: it lets the leader move the role, and then stops the server.

use crate::role::DesiredRole;
use crate::role::observe::ServerRunState;
use crate::time::Micros;

/// The leader announces a switchover within this time, or cannot.
pub const SWITCHOVER_ANNOUNCED_WITHIN: Micros = Micros::from_ms(3_000);
/// The longest wait for a role change. systemd allows 90 s for the whole stop.
const ROLE_CHANGE_WITHIN: Micros = Micros::from_ms(40_000);
/// The longest time until a primary has stopped.
const STOPPED_WITHIN: Micros = Micros::from_ms(75_000);

/// The next part of the way out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShutdownAction {
    /// The agent obeys its order as usual.
    Wait,
    /// The primary keeps its role, stops in order while its lease is renewed, and stays down.
    StopPrimary,
    /// The agent stops what still runs, and ends.
    Go,
}

/// What the agent knows.
#[derive(Clone, Copy, Debug)]
pub struct ShutdownFacts<'a> {
    /// Its newest order.
    pub order: Option<&'a DesiredRole>,
    /// What runs.
    pub run: ServerRunState,
    /// A switchover is announced to it.
    pub is_switchover_announced: bool,
    /// A new primary needs this instance for its first commit, or a step must not be broken off.
    pub is_needed: bool,
    /// The lease holds, and its last renewal in the log names a pause or a hold. Its lapse would prove
    /// nothing (E5, K8).
    pub may_outlive_lease: bool,
    /// Since the shutdown began.
    pub waited: Micros,
}

/// What comes next.
pub fn next_shutdown_action(facts: ShutdownFacts<'_>) -> ShutdownAction {
    let ShutdownFacts { order, run, is_switchover_announced, is_needed, may_outlive_lease, waited } =
        facts;
    let has_time = waited < ROLE_CHANGE_WITHIN;
    match order {
        Some(DesiredRole::Lead { .. }) if waited >= STOPPED_WITHIN => ShutdownAction::Go,
        Some(DesiredRole::Lead { .. }) if run == ServerRunState::Down && may_outlive_lease => {
            ShutdownAction::StopPrimary
        }
        Some(DesiredRole::Lead { .. }) if run == ServerRunState::Down => ShutdownAction::Go,
        Some(DesiredRole::Lead { .. })
            if waited < SWITCHOVER_ANNOUNCED_WITHIN || is_switchover_announced && has_time =>
        {
            ShutdownAction::Wait
        }
        Some(DesiredRole::Lead { .. }) => ShutdownAction::StopPrimary,
        // A role change needs this instance's receipt.
        Some(
            DesiredRole::Resign { .. }
            | DesiredRole::Stop { .. }
            | DesiredRole::Detach { .. }
            | DesiredRole::Fetch { .. },
        ) if has_time => ShutdownAction::Wait,
        Some(DesiredRole::Follow { .. }) if is_needed && has_time => ShutdownAction::Wait,
        _ => ShutdownAction::Go,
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
        let lead = DesiredRole::Lead { set };
        let follow = DesiredRole::Follow { upstream: "a".parse().unwrap() };
        let resign = DesiredRole::Resign { fence: Revision(1) };
        for (order, run, is_wanted, seconds, want) in [
            (&lead, ServerRunState::Primary, false, 2, ShutdownAction::Wait),
            (&lead, ServerRunState::Primary, false, 3, ShutdownAction::StopPrimary),
            (&lead, ServerRunState::Primary, true, 39, ShutdownAction::Wait),
            (&lead, ServerRunState::Primary, true, 40, ShutdownAction::StopPrimary),
            (&lead, ServerRunState::Down, false, 4, ShutdownAction::Go),
            (&lead, ServerRunState::Stopping, false, 75, ShutdownAction::Go),
            (&resign, ServerRunState::Down, false, 39, ShutdownAction::Wait),
            (&resign, ServerRunState::Down, false, 40, ShutdownAction::Go),
            (&follow, ServerRunState::Standby, false, 0, ShutdownAction::Go),
            (&follow, ServerRunState::Down, true, 39, ShutdownAction::Wait),
            (&follow, ServerRunState::Down, true, 40, ShutdownAction::Go),
        ] {
            let waited = Micros::from_ms(seconds * 1_000);
            let (is_switchover_announced, is_needed) = (is_wanted, is_wanted);
            let (order, may_outlive_lease) = (Some(order), false);
            let facts = ShutdownFacts {
                order,
                run,
                is_switchover_announced,
                is_needed,
                may_outlive_lease,
                waited,
            };
            assert_eq!(next_shutdown_action(facts), want, "{facts:?}");
        }
    }
}
