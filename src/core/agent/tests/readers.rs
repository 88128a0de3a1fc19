//! Tests when a standby admits clients and what access they get. Also tests when a primary that
//! must refuse clients is stopped so that they try another host.

use super::*;

/// The next step of a standby in this world that was told to follow its upstream.
fn of(world: InstanceSnapshot) -> AgentStep {
    let mut agent_state = AgentState::default();
    let order = DesiredRole::Follow { upstream: name("p") };
    agent_state.accept_directive(&Directive { epoch: epoch(7), revision: Revision(9), order });
    next_step(&agent_state, &world)
}

/// libpq asks no further host after a refused login, so one such standby kept all writers from the primary.
#[test]
fn a_standby_without_a_stream_lets_clients_log_in_and_is_shut_before_a_promotion() {
    let closed = InstanceSnapshot {
        promoted_epoch: epoch(7),
        has_slots: true,
        has_locked_out_clients: true,
        ..standby()
    };
    let alone = InstanceSnapshot { is_streaming: false, ..closed.clone() };
    assert_eq!(of(closed.clone()), AgentStep::Open);
    assert_eq!(of(alone.clone()), AgentStep::Rest, "a stream takes a moment");
    let alone = InstanceSnapshot { is_streamless: true, ..alone };
    assert_eq!(of(alone.clone()), AgentStep::Greet);
    let greets =
        InstanceSnapshot { allows_login_only: true, has_locked_out_clients: false, ..alone };
    assert_eq!(of(greets.clone()), AgentStep::Rest);
    assert_eq!(
        of(InstanceSnapshot { is_streaming: true, is_streamless: false, ..greets.clone() }),
        AgentStep::Open
    );
    assert_eq!(
        of(InstanceSnapshot { is_likely_next_primary: true, ..greets }),
        AgentStep::ShutReaders
    );
}

/// The comparison before a stream fails for as long as the new upstream does not answer.
#[test]
fn a_standby_that_cannot_follow_its_new_upstream_lets_clients_log_in_meanwhile() {
    let data = DataDirState::Present(StartupRole::Standby(None));
    let detached =
        InstanceSnapshot { data, is_streaming: false, has_locked_out_clients: true, ..standby() };
    assert_eq!(of(detached.clone()), AgentStep::Follow(name("p")));
    let waits = InstanceSnapshot { is_streamless: true, ..detached };
    assert_eq!(of(waits.clone()), AgentStep::Greet);
    assert_eq!(
        of(InstanceSnapshot { allows_login_only: true, has_locked_out_clients: false, ..waits }),
        AgentStep::Follow(name("p"))
    );
}

#[test]
fn a_primary_that_is_shut_for_long_for_want_of_a_right_leaves_its_address() {
    let shut = InstanceSnapshot {
        accepts_clients: false,
        may_serve: false,
        has_long_lockout: true,
        ..primary()
    };
    assert_eq!(next_step(&lead(), &shut), AgentStep::Withdraw);
    assert_ne!(
        next_step(&lead(), &InstanceSnapshot { has_long_lockout: false, ..shut.clone() }),
        AgentStep::Withdraw
    );
    // Strict about its names, or about to open: its right is there.
    assert_ne!(
        next_step(&lead(), &InstanceSnapshot { may_serve: true, ..shut.clone() }),
        AgentStep::Withdraw
    );
    let down = InstanceSnapshot {
        run: ServerRunState::Down,
        has_long_lockout: false,
        holds_lease: false,
        ..shut
    };
    assert!(
        matches!(next_step(&lead(), &down), AgentStep::Stuck(_)),
        "only a lease starts it again"
    );
    assert_eq!(
        next_step(&lead(), &InstanceSnapshot { holds_lease: true, ..down }),
        AgentStep::StartPrimary
    );
}

/// A standby that was started anew had five records of an old primary that was cut off, and let readers in
/// to them in the moment in which it was told to follow the new one (simulator, cuts, seed 40285).
#[test]
fn a_standby_admits_no_readers_while_it_streams_from_its_former_upstream() {
    let now = ClockReading::at_us(1);
    let instances_by_address = [("a:1", "a"), ("b:1", "b")];
    let instances_by_address =
        instances_by_address.map(|(at, who)| (at.to_owned(), name(who))).into();
    let log_view = AgentClusterView { instances_by_address, ..AgentClusterView::default() };
    let mut local = LocalInstanceState::new(name("e"));
    local.record_server_started(0);
    local.data = DataDirState::Present(StartupRole::Standby(Some(name("a"))));
    let from = |address: &str| WalReceiverSnapshot {
        address: address.into(),
        is_streaming: true,
        silent_ms: 0,
        upstream_end_lsn: Lsn(0),
    };
    for (address, streams) in [("b:1", false), ("a:1", true), ("elsewhere:1", false)] {
        let seen = ServerSnapshot {
            in_recovery: true,
            position: at(2, 100),
            replay_lag_bytes: 0,
            receiver: Some(from(address)),
            senders: Vec::new(),
            sync_names: "nobody".into(),
            is_sync_commit_lowered: false,
            overrides: Vec::new(),
            disk_free_bytes: 0,
        };
        local.record_poll(now, seen, now);
        assert_eq!(local.snapshot(&log_view, now).is_streaming, streams, "{address}");
    }
}
