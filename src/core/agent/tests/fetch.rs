//! A fetch that is overtaken by a grant, or that cannot begin.

use super::*;

#[test]
fn a_candidate_that_is_granted_during_its_fetch_detaches_before_it_is_promoted() {
    let fetching = World { holds_lease: true, ..standby() };
    assert_eq!(run(lead(), fetching)[..3], ["Detach", "SetNames", "Promote"]);
}

#[test]
fn a_recruit_with_wal_that_the_other_one_lacks_gets_no_stream_from_it() {
    let (fence, from) = (Revision(9), name("b"));
    let mut notebook = told(5, 10, Order::Fetch { fence, from: from.clone(), upto: at(3, 50) });
    let position = Some(at(2, 100));
    notebook.pledge(Pledge { fence, proof: Proof::Recruited, position, is_proven: true });
    let detached = World { data: Data::Present(OnDisk::Standby(None)), ..standby() };
    assert_eq!(next(&notebook, &detached), Step::Follow(from));
    let diverged = World { diverged: Some(true), ..detached.clone() };
    assert!(matches!(next(&notebook, &diverged), Step::Stuck(_)));
    assert_eq!(next(&notebook, &World { run: Run::Down, ..detached }), Step::StartStandby(None));
}
