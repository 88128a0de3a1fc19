//! Tests that the agent restarts a standby whose settings are too low to replay its primary's WAL.

use super::*;

#[test]
fn a_standby_with_settings_that_are_too_low_is_restarted_and_follows_again() {
    let follow = instructed(2, 3, DesiredRole::Follow { upstream: name("p") });
    let promoted_epoch = follow.directive.as_ref().unwrap().epoch;
    let low = InstanceSnapshot {
        has_too_low_settings: true,
        accepts_clients: true,
        has_locked_out_clients: false,
        promoted_epoch,
        ..standby()
    };
    assert_eq!(run(follow.clone(), low.clone()), ["Restart", "Compare", "StartStandby", "Open"]);
    // What is asked of it in a role change goes first: a restart would cost its part in that.
    let expected = InstanceSnapshot { is_likely_next_primary: true, ..low.clone() };
    assert_eq!(run(follow, expected), ["ShutReaders"]);
    let detach = instructed(2, 9, DesiredRole::Detach { fence: Revision(9) });
    assert_eq!(next_step(&detach, &low), AgentStep::Detach);
}
