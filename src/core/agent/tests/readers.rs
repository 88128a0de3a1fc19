//! When a standby lets clients in, and how far; and when a primary that may not is in their way.

use super::*;

/// The next step of a standby in this world that was told to follow its upstream.
fn of(world: World) -> Step {
    let mut notebook = Notebook::default();
    let order = Order::Follow { upstream: name("p") };
    notebook.take(&Directive { epoch: epoch(7), revision: Revision(9), order });
    next(&notebook, &world)
}

/// libpq asks no further host after a refused login, so one such standby kept all writers from the primary.
#[test]
fn a_standby_without_a_stream_lets_clients_log_in_and_is_shut_before_a_promotion() {
    let closed = World { promoted: epoch(7), has_slots: true, shut: true, ..standby() };
    let alone = World { streams: false, ..closed.clone() };
    assert_eq!(of(closed.clone()), Step::Open);
    assert_eq!(of(alone.clone()), Step::Rest, "a stream takes a moment");
    let alone = World { streamless: true, ..alone };
    assert_eq!(of(alone.clone()), Step::Greet);
    let greets = World { greets: true, shut: false, ..alone };
    assert_eq!(of(greets.clone()), Step::Rest);
    assert_eq!(of(World { streams: true, streamless: false, ..greets.clone() }), Step::Open);
    assert_eq!(of(World { expected: true, ..greets }), Step::ShutReaders);
}

/// The comparison before a stream fails for as long as the new upstream does not answer.
#[test]
fn a_standby_that_cannot_follow_its_new_upstream_lets_clients_log_in_meanwhile() {
    let data = Data::Present(OnDisk::Standby(None));
    let detached = World { data, streams: false, shut: true, ..standby() };
    assert_eq!(of(detached.clone()), Step::Follow(name("p")));
    let waits = World { streamless: true, ..detached };
    assert_eq!(of(waits.clone()), Step::Greet);
    assert_eq!(of(World { greets: true, shut: false, ..waits }), Step::Follow(name("p")));
}

#[test]
fn a_primary_that_is_shut_for_long_for_want_of_a_right_leaves_its_address() {
    let shut = World { open: false, may_serve: false, shut_long: true, ..primary() };
    assert_eq!(next(&lead(), &shut), Step::Withdraw);
    assert_ne!(next(&lead(), &World { shut_long: false, ..shut.clone() }), Step::Withdraw);
    // Strict about its names, or about to open: its right is there.
    assert_ne!(next(&lead(), &World { may_serve: true, ..shut.clone() }), Step::Withdraw);
    let down = World { run: Run::Down, shut_long: false, holds_lease: false, ..shut };
    assert!(matches!(next(&lead(), &down), Step::Stuck(_)), "only a lease starts it again");
    assert_eq!(next(&lead(), &World { holds_lease: true, ..down }), Step::StartPrimary);
}

/// A standby that was started anew had five records of an old primary that was cut off, and let readers in
/// to them in the moment in which it was told to follow the new one (simulator, cuts, seed 40285).
#[test]
fn a_stream_that_a_standby_was_just_told_to_leave_lets_no_readers_in() {
    let now = Reading::at_us(1);
    let addresses = [("a:1", "a"), ("b:1", "b")];
    let addresses = addresses.map(|(at, who)| (at.to_owned(), name(who))).into();
    let told = LogView { addresses, ..LogView::default() };
    let mut local = Local::new(name("e"));
    local.started(0);
    local.data = Data::Present(OnDisk::Standby(Some(name("a"))));
    let from = |address: &str| SeenReceiver {
        address: address.into(),
        streams: true,
        silent_ms: 0,
        head: Lsn(0),
    };
    for (address, streams) in [("b:1", false), ("a:1", true), ("elsewhere:1", false)] {
        let seen = Seen {
            in_recovery: true,
            position: at(2, 100),
            replay_lag_bytes: 0,
            receiver: Some(from(address)),
            senders: Vec::new(),
            sync_names: "nobody".into(),
            lowers_commits: false,
            overrides: Vec::new(),
            disk_free_bytes: 0,
        };
        local.observed(now, seen, now);
        assert_eq!(local.world(&told, now).streams, streams, "{address}");
    }
}
