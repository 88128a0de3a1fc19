//! Decides what an agent does while its host is shutting down.
//!
//! A primary's agent first gives the Raft leader time to switch over to a standby, and stops the
//! server itself if no switchover happens. A standby's agent stays while a role change needs it.
//! All waits are bounded, so that the agent exits before systemd's stop timeout.

use crate::role::DesiredRole;
use crate::role::observe::ServerRunState;
use crate::time::Micros;

/// How long a primary on a host that is shutting down waits for the Raft leader to announce a
/// switchover. If none is announced by then, the agent assumes that no switchover is possible.
pub const SWITCHOVER_ANNOUNCED_WITHIN: Micros = Micros::from_ms(3_000);
/// Longest wait for a role change to finish. systemd allows 90 s for the whole shutdown of the
/// agent.
const ROLE_CHANGE_WITHIN: Micros = Micros::from_ms(40_000);
/// Time after the start of the host's shutdown at which a primary without a successor stops waiting
/// for its last WAL to be archived.
pub const ARCHIVED_WITHIN: Micros = Micros::from_ms(70_000);
/// Time after the start of the host's shutdown at which the agent stops waiting for its primary to
/// shut down cleanly.
const STOPPED_WITHIN: Micros = Micros::from_ms(75_000);

/// The agent's next action while its host is shutting down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShutdownAction {
    /// Keep running, and carry out the desired role as usual.
    Wait,
    /// Shut the primary down cleanly and keep it down. The instance remains the primary, and the
    /// agent keeps renewing its lease meanwhile.
    StopPrimary,
    /// Stop whatever is still running, and exit.
    Go,
}

/// The facts from which the agent chooses its next action while its host is shutting down.
#[derive(Clone, Copy, Debug)]
pub struct ShutdownFacts<'a> {
    /// The newest desired role from the coordinators. `None` if the agent has received none.
    pub order: Option<&'a DesiredRole>,
    /// The current state of the database server.
    pub run: ServerRunState,
    /// True if the Raft leader has announced a switchover away from this primary.
    pub is_switchover_announced: bool,
    /// True if a new primary needs this standby to acknowledge its first commit, or if a step is
    /// running that must not be interrupted.
    pub is_needed: bool,
    /// True if the lease is valid, and its last renewal in the Raft log allows the primary to
    /// outlive the lease, under a pause or in failsafe mode.
    ///
    /// If the agent exited now, the expiry of the lease would not prove that the primary has
    /// stopped (the maintenance pause rule, E5, and the witness fencing rule, K8).
    pub may_outlive_lease: bool,
    /// Time since the host's shutdown began.
    pub waited: Micros,
}

/// Returns the agent's next action while its host is shutting down.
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
        // A failover or switchover is in progress, and needs this instance's fence acknowledgement.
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
        for (order, run, is_requested, seconds, want) in [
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
            let (is_switchover_announced, is_needed) = (is_requested, is_requested);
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
