//! Tests that flap control holds back a failover only while the primary may restart in place.

use super::bench::*;
use crate::role::FenceKind;
use crate::role::condition::{ConditionKind, InstanceCondition};
use crate::role::observe::{InstanceStatusReport, PeerReachability, ServerRunState};
use crate::spec::{FailoverScope, ReplicationMode, ServiceSpec};

const ALL: [&str; 3] = ["a", "b", "c"];
/// Long enough for a failover to start, but shorter than the primary's lease.
const BRIEF_INTERRUPTION_MS: u64 = 2_200;

/// Regent has just failed over from `a`, and `a` is the primary again.
pub(super) fn back_on_failed_instance(mode: ReplicationMode) -> Bench {
    back_on_failed_instance_of(spec(mode))
}

fn back_on_failed_instance_of(mut spec: ServiceSpec) -> Bench {
    spec.policy.failover_cooldown_ms = 600_000;
    let mut bench = Bench::established(spec);
    bench.allow_loss();
    bench.cut(&["a"], true, 12_000);
    bench.cut(&["a"], false, 8_000);
    // In lease mode, the failover waits for `a` to return, and then chooses it again.
    if bench.holder() != "a" {
        bench.switchover(Some("a"));
    }
    bench.quiesce();
    assert_eq!(bench.holder(), "a", "{:#?}", bench.lines);
    bench.proposals();
    bench
}

fn automatic_failovers(bench: &Bench) -> usize {
    let operations = bench.state.operations().values();
    operations
        .filter(|it| matches!(it.kind, FenceKind::Failover { .. }) && it.is_automatic())
        .count()
}

/// True if the leader has started a role change since the last call.
fn has_fenced(bench: &mut Bench) -> bool {
    bench.proposals().iter().any(|it| it == "OpenFence")
}

fn is_suspended(bench: &Bench) -> bool {
    bench.lines.iter().any(|line| line.contains("automatic failover is suspended"))
}

fn dead(seen: &mut InstanceStatusReport) {
    seen.run_state = ServerRunState::Down;
    seen.senders.clear();
}

fn fails_to_start(seen: &mut InstanceStatusReport) {
    dead(seen);
    let (kind, detail) = (ConditionKind::StartsFail, "no valid checkpoint".to_owned());
    seen.conditions.push(InstanceCondition {
        kind,
        detail,
        since_ms: 0,
        is_test_commit_locked: false,
    });
}

#[test]
fn within_the_cooldown_a_crashed_server_is_left_to_its_agent_until_its_starts_fail() {
    let mut bench = back_on_failed_instance(ReplicationMode::Quorum);
    bench.says("a", dead);
    bench.decide_for(&ALL, 2_000);
    assert!(bench.role().fence.is_none() && is_suspended(&bench), "{:#?}", bench.lines);

    bench.says("a", fails_to_start);
    bench.decide_for(&ALL, 200);
    assert!(bench.role().fence.is_some(), "{:#?}", bench.lines);
}

#[test]
fn within_the_cooldown_the_role_does_not_leave_the_region_automatically() {
    let mut spec = spec(ReplicationMode::Quorum);
    spec.policy.max_failover_scope = FailoverScope::Any;
    spec.instances[0].locality.region = "elsewhere".to_owned();
    let mut bench = back_on_failed_instance_of(spec);
    bench.says("a", fails_to_start);
    bench.decide_for(&ALL, 2_000);
    assert!(!has_fenced(&mut bench) && is_suspended(&bench), "{:#?}", bench.lines);
}

#[test]
fn within_the_cooldown_a_host_that_refuses_connections_is_left_before_its_lease_expires() {
    for refused in [true, false] {
        let mut bench = back_on_failed_instance(ReplicationMode::Quorum);
        let probe = PeerReachability {
            instance: name("a"),
            last_answer_age_ms: Some(1_000),
            refused,
            last_attempt_age_ms: 0,
        };
        for who in ["b", "c"] {
            bench.says(who, |seen| (seen.receiver, seen.peer_probes) = (None, vec![probe.clone()]));
        }
        bench.decide_for(&["b", "c"], BRIEF_INTERRUPTION_MS);
        assert!(bench.role().lease.is_some());
        assert_eq!(bench.role().fence.is_some(), refused, "{:#?}", bench.lines);
    }
}

#[test]
fn within_the_cooldown_an_unreachable_host_keeps_its_role_only_until_its_lease_expires() {
    for mode in [ReplicationMode::Quorum, ReplicationMode::Lease] {
        let mut bench = back_on_failed_instance(mode);
        bench.cut(&["a"], true, BRIEF_INTERRUPTION_MS);
        bench.cut(&["a"], false, 8_000);
        assert!(!has_fenced(&mut bench) && is_suspended(&bench), "{mode:?}: {:#?}", bench.lines);

        bench.lose_host("a");
        bench.run(5_000);
        assert!(has_fenced(&mut bench), "{mode:?}: {:#?}", bench.lines);
    }
}

/// Interrupts the primary's network six times, more than a minute apart.
fn after_six_interruptions(is_one_zone: bool) -> Bench {
    let mut spec = spec(ReplicationMode::Quorum);
    spec.policy.failover_cooldown_ms = 1_000;
    for one in spec.instances.iter_mut().filter(|_| is_one_zone) {
        one.locality.zone = "z0".into();
    }
    let mut bench = Bench::established(spec);
    for _ in 0..6 {
        let primary = bench.holder().to_owned();
        bench.cut(&[&primary], true, BRIEF_INTERRUPTION_MS);
        bench.cut(&[&primary], false, 60_000);
    }
    bench
}

#[test]
fn after_five_failovers_in_an_hour_in_one_zone_only_a_lasting_failure_causes_another() {
    assert_eq!(automatic_failovers(&after_six_interruptions(false)), 6);
    let mut bench = after_six_interruptions(true);
    assert_eq!(automatic_failovers(&bench), 5);
    let primary = bench.holder().to_owned();
    bench.lose_host(&primary);
    bench.run(5_000);
    assert_eq!(automatic_failovers(&bench), 6, "{:#?}", bench.lines);
}
