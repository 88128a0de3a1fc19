//! Tests which failovers wait while many services fail over at once.

use super::super::ServiceMemory;
use super::super::mass_failover::MASS_FAILOVER_SIZE;
use super::bench::*;
use crate::role::observe::{PeerReachability, ServerRunState};
use crate::spec::ReplicationMode;

/// Returns a healthy service of tier 1, beside `count` failovers in `tier` that never end.
fn beside_failovers(count: u64, tier: u32) -> Bench {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    for number in 0..count {
        let memory = ServiceMemory { active_failover_tier: Some(tier), ..ServiceMemory::default() };
        bench.roles.requeue(format!("other-{number}").parse().unwrap(), Box::new(memory), None);
    }
    bench.proposals();
    bench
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
fn the_failover_of_a_crashed_server_does_not_wait() {
    let mut bench = beside_failovers(MASS_FAILOVER_SIZE, 0);
    bench.says("a", |seen| seen.run_state = ServerRunState::Down);
    assert_eq!(ms_until(&mut bench, "OpenFence"), 0);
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
