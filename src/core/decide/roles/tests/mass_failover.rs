//! Tests which failovers wait while many services fail over at once.

use super::super::ServiceMemory;
use super::super::mass_failover::MASS_FAILOVER_SIZE;
use super::bench::*;
use crate::authz::Principal;
use crate::command::{ExpiredSession, RoleCommand, SessionCommand, StateCommand};
use crate::role::observe::{PeerReachability, ServerRunState};
use crate::spec::ReplicationMode;

/// The time after which the lease of an unreachable primary expires in these tests.
const LEASE_MS: u64 = 3_000;

/// Returns a healthy service of tier 1, beside `count` failovers in `tier` that never end.
fn beside_failovers(count: u64, tier: u32) -> Bench {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    add_failovers(&mut bench, count, tier);
    bench
}

fn add_failovers(bench: &mut Bench, count: u64, tier: u32) {
    for number in 0..count {
        let memory = ServiceMemory { active_failover_tier: Some(tier), ..ServiceMemory::default() };
        bench.roles.requeue(format!("other-{number}").parse().unwrap(), Box::new(memory), None);
    }
    bench.proposals();
}

/// Lets a second pass, after which nobody has heard from the primary's host.
fn lose_primary_host(bench: &mut Bench) {
    bench.now += 1_000;
    let probe = PeerReachability {
        instance: name("a"),
        last_answer_age_ms: Some(1_000),
        refused: false,
        last_attempt_age_ms: 120,
    };
    for standby in ["b", "c"] {
        bench.says(standby, |seen| (seen.peer_probes, seen.receiver) = (vec![probe.clone()], None));
    }
}

/// Returns the time until the leader proposes something, and asserts that this is `expected`.
fn ms_until(bench: &mut Bench, expected: &str) -> u64 {
    let began = bench.now;
    while bench.proposed.is_empty() {
        bench.decide_for(&["b", "c"], TICK);
        assert!(bench.now < began + 10_000, "{:#?}", bench.lines);
    }
    assert_eq!(bench.proposals(), [expected]);
    bench.now - began - TICK
}

fn counts_as_active(bench: &Bench) -> bool {
    bench.roles.services[&service()].active_failover_tier.is_some()
}

#[test]
fn a_failover_waits_only_for_many_failovers_of_more_important_tiers_and_for_at_most_5_s() {
    let many = MASS_FAILOVER_SIZE;
    for (count, tier, expected_ms) in
        [(many, 0, 5_000), (many - 1, 0, 0), (many, 1, 0), (many, 2, 0)]
    {
        let mut bench = beside_failovers(count, tier);
        lose_primary_host(&mut bench);
        assert_eq!(ms_until(&mut bench, "OpenFence"), expected_ms, "{count} in tier {tier}");
        let is_explained = bench.lines.iter().any(|line| line.contains("more important tiers"));
        assert_eq!(is_explained, expected_ms > 0, "{:#?}", bench.lines);
        let reason = bench.operation().reason.to_string();
        assert_eq!(reason.contains("the failover waited 5000 ms"), expected_ms > 0, "{reason}");
    }
}

#[test]
fn a_waiting_failover_begins_as_soon_as_fewer_failovers_are_ahead_of_it() {
    let mut bench = beside_failovers(MASS_FAILOVER_SIZE, 0);
    lose_primary_host(&mut bench);
    bench.decide_for(&["b", "c"], 1_000);
    assert_eq!(bench.proposals(), [""; 0]);
    bench.roles.dequeue(&"other-0".parse().unwrap());
    assert_eq!(ms_until(&mut bench, "OpenFence"), 0);
}

#[test]
fn a_failover_does_not_mention_the_wait_of_an_earlier_outage() {
    let mut bench = beside_failovers(MASS_FAILOVER_SIZE, 0);
    bench.cut(&["a"], true, 2_000);
    assert!(bench.lines.iter().any(|line| line.contains("more important tiers")));
    bench.cut(&["a"], false, 5_000);
    bench.roles.dequeue(&"other-0".parse().unwrap());
    bench.cut(&["a"], true, 2_000);
    assert_ne!(bench.holder(), "a");
    let reason = bench.operation().reason.to_string();
    assert!(!reason.contains("tiers"), "{reason}");
}

#[test]
fn the_failover_of_a_crashed_server_does_not_wait() {
    let mut bench = beside_failovers(MASS_FAILOVER_SIZE, 0);
    bench.says("a", |seen| seen.run_state = ServerRunState::Down);
    assert_eq!(ms_until(&mut bench, "OpenFence"), 0);
}

/// Runs `prepare`, cuts off the instance that is then the primary, and returns the time until
/// another instance accepts writes.
fn outage_ms(mode: ReplicationMode, other_failovers: u64, prepare: fn(&mut Bench)) -> u64 {
    let mut bench = Bench::established(spec(mode));
    prepare(&mut bench);
    add_failovers(&mut bench, other_failovers, 0);
    let (lost, began) = (bench.holder().to_owned(), bench.now);
    let session = bench.role().instances[&name(&lost)].session;
    bench.cut(&[&lost], true, 0);
    while bench.open().iter().all(|it| *it == lost) {
        bench.tick();
        if bench.now == began + LEASE_MS {
            let seen = bench.state.sessions()[&session].renewed;
            let expire = SessionCommand::Expire { lapsed: vec![ExpiredSession { session, seen }] };
            bench.apply_as(&Principal::cluster_identity(), StateCommand::Session(expire));
        }
        assert!(bench.now < began + 60_000, "{:#?}", bench.lines);
    }
    bench.now - began
}

/// Returns how much longer the outage lasts beside many failovers of a more important tier.
fn added_outage_ms(mode: ReplicationMode, prepare: fn(&mut Bench)) -> u64 {
    outage_ms(mode, MASS_FAILOVER_SIZE, prepare) - outage_ms(mode, 0, prepare)
}

#[test]
fn the_wait_adds_at_most_5_s_and_overlaps_the_expiry_of_a_lease() {
    assert_eq!(added_outage_ms(ReplicationMode::Quorum, |_| {}), 5_000);
    let added = added_outage_ms(ReplicationMode::Lease, Bench::allow_loss);
    assert!(0 < added && added < 5_000, "{added} ms");
}

#[test]
fn the_failover_of_a_service_with_a_requested_switchover_does_not_wait() {
    let request_switchover = |bench: &mut Bench| {
        let (seen, reason) = (bench.role().epoch, "because".into());
        let plan = RoleCommand::PlanSwitchover { to: None, seen, reason };
        bench.apply(StateCommand::Role(service(), plan));
        assert!(bench.operation().phase.is_before_fence());
    };
    assert_eq!(added_outage_ms(ReplicationMode::Quorum, request_switchover), 0);
}

#[test]
fn the_failover_after_a_failed_promotion_does_not_wait() {
    let choose_successor = |bench: &mut Bench| {
        bench.switchover(Some("b"));
        while bench.role().holder != Some(name("b")) {
            bench.tick();
        }
        assert!(bench.role().promoted.is_none());
    };
    assert_eq!(added_outage_ms(ReplicationMode::Quorum, choose_successor), 0);
}

#[test]
fn a_proposal_that_is_only_repeated_is_no_progress() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.proposals();
    let mut was_active = Vec::new();
    for _ in 0..3 {
        lose_primary_host(&mut bench);
        bench.decide();
        assert_eq!(bench.proposals(), ["OpenFence"]);
        was_active.push(counts_as_active(&bench));
    }
    assert_eq!(was_active, [true, false, false]);
}

#[test]
fn a_failover_delays_other_services_only_while_it_makes_progress() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    assert!(!counts_as_active(&bench));
    lose_primary_host(&mut bench);
    bench.decide_for(&["b", "c"], 400);
    assert!(bench.role().fence.is_some() && counts_as_active(&bench));
    // No standby acknowledges the fence.
    bench.decide_for(&["b", "c"], 300);
    assert!(bench.role().fence.is_some() && !counts_as_active(&bench));
}

#[test]
fn a_switchover_never_delays_other_services() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.switchover(None);
    for _ in 0..40 {
        bench.tick();
        assert!(!counts_as_active(&bench), "{:#?}", bench.lines);
    }
    assert_ne!(bench.holder(), "a");
}
