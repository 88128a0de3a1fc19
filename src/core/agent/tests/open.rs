//! Tests client access to a primary, including clients that stay connected while the server refuses
//! the agent's own sessions.

use super::*;

#[test]
fn clients_who_were_in_at_a_new_start_of_the_agent_stay_in_though_the_server_refuses_it() {
    let mut local = LocalInstanceState::new("a".parse().unwrap());
    local.record_primary_started(0);
    local.had_clients_at_takeover = true;
    assert!(!local.accepts_clients, "it may not serve yet: what is open then is shut");
    local.keep_adopted_clients();
    assert!(local.accepts_clients && local.is_access_uncertain);
    // Shutting clients out failed, because that needs a session: the closed list is in force.
    local.record_step_failed(&AgentStep::Close, true);
    assert!(local.is_access_uncertain);
    let refused =
        InstanceSnapshot { needs_access_rewrite: true, is_responsive: false, ..primary() };
    assert_eq!(next_step(&lead(), &refused), AgentStep::Open);
    assert_eq!(
        next_step(&lead(), &InstanceSnapshot { may_serve: false, ..refused.clone() }),
        AgentStep::Close
    );
    // Of a grant whose names may not be in force yet no new client is let in.
    assert_eq!(
        next_step(&lead(), &InstanceSnapshot { written_epoch: Epoch::NONE, ..refused.clone() }),
        AgentStep::Rest
    );
    let heard = InstanceSnapshot { written_epoch: Epoch::NONE, is_responsive: true, ..refused };
    assert_eq!(run(lead(), heard), ["WriteEpoch", "Open"]);
}

#[test]
fn the_primary_of_a_site_sets_its_gates_before_it_lets_clients_in() {
    let closed = InstanceSnapshot {
        accepts_clients: false,
        write_gates_epoch: Some(Epoch::NONE),
        ..primary()
    };
    assert_eq!(next_step(&lead(), &closed), AgentStep::SetGates(epoch(5)));
    for write_gates_epoch in [Some(epoch(5)), None] {
        assert_eq!(
            next_step(&lead(), &InstanceSnapshot { write_gates_epoch, ..closed.clone() }),
            AgentStep::Open
        );
    }
}
