//! Clients that are in while the server refuses sessions of the agent.

use super::*;

#[test]
fn clients_who_were_in_at_a_new_start_of_the_agent_stay_in_though_the_server_refuses_it() {
    let mut local = Local::new("a".parse().unwrap());
    local.started_primary(0);
    local.found_open = true;
    assert!(!local.open, "it may not serve yet: what is open then is shut");
    local.may_serve();
    assert!(local.open && local.ajar);
    // Shutting clients out failed, because that needs a session: the closed list is in force.
    local.failed(&Step::Close, true);
    assert!(local.ajar);
    let refused = World { ajar: true, answers: false, ..primary() };
    assert_eq!(next(&lead(), &refused), Step::Open);
    assert_eq!(next(&lead(), &World { may_serve: false, ..refused.clone() }), Step::Close);
    // Of a grant whose names may not be in force yet no new client is let in.
    assert_eq!(next(&lead(), &World { written: Epoch::NONE, ..refused.clone() }), Step::Rest);
    let heard = World { written: Epoch::NONE, answers: true, ..refused };
    assert_eq!(run(lead(), heard), ["WriteEpoch", "Open"]);
}

#[test]
fn the_primary_of_a_site_sets_its_gates_before_it_lets_clients_in() {
    let closed = World { open: false, gated: Some(Epoch::NONE), ..primary() };
    assert_eq!(next(&lead(), &closed), Step::SetGates(epoch(5)));
    for gated in [Some(epoch(5)), None] {
        assert_eq!(next(&lead(), &World { gated, ..closed.clone() }), Step::Open);
    }
}
