//! Tests a candidate that fetches missing WAL from another standby, when it is made primary during
//! the fetch or when the fetch cannot begin.

use super::*;

#[test]
fn a_candidate_that_is_granted_during_its_fetch_detaches_before_it_is_promoted() {
    let fetching = InstanceSnapshot { holds_lease: true, ..standby() };
    assert_eq!(run(lead(), fetching)[..3], ["Detach", "SetNames", "Promote"]);
}

#[test]
fn a_recruit_with_wal_that_the_other_one_lacks_gets_no_stream_from_it() {
    let (fence, from) = (Revision(9), name("b"));
    let mut agent_state =
        instructed(5, 10, DesiredRole::Fetch { fence, from: from.clone(), upto: at(3, 50) });
    let position = Some(at(2, 100));
    agent_state.record_fence_promise(FencePromise {
        fence,
        proof: FenceAckKind::Recruited,
        position,
        is_proven: true,
    });
    let detached =
        InstanceSnapshot { data: DataDirState::Present(StartupRole::Standby(None)), ..standby() };
    assert_eq!(next_step(&agent_state, &detached), AgentStep::Follow(from));
    let diverged = InstanceSnapshot { diverged: Some(true), ..detached.clone() };
    assert!(matches!(next_step(&agent_state, &diverged), AgentStep::Stuck(_)));
    assert_eq!(
        next_step(&agent_state, &InstanceSnapshot { run: ServerRunState::Down, ..detached }),
        AgentStep::StartStandby(None)
    );
}
