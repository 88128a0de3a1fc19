//! Tests that a role change either reaches the requested instance or region, or records that it
//! missed that target.

use super::bench::*;
use crate::authz::{AccessRole, Principal};
use crate::command::{RoleCommand, StateCommand};
use crate::reply::Reply;
use crate::role::{FenceKind, RoleChangePhase};
use crate::spec::{FailoverScope, ReplicationMode, SyncStandbyScope};

/// `a` leads in one region; `b` and `c` are in the other.
fn to_region(gone: &[&'static str]) -> Bench {
    let mut spec = spec(ReplicationMode::Quorum);
    spec.policy.max_failover_scope = FailoverScope::Zone;
    for one in &mut spec.instances {
        one.locality.region = if one.name.as_str() == "a" { "eu" } else { "us" }.to_owned();
    }
    let mut bench = Bench::established(spec);
    let reply = bench.apply(StateCommand::Role(
        service(),
        RoleCommand::PlanToRegion {
            kind: FenceKind::Switchover { to: Some(name("b")) },
            region: "us".to_owned(),
            seen: bench.role().epoch,
            reason: "storm".into(),
        },
    ));
    assert!(matches!(reply, Reply::Done { .. }), "{reply:?}");
    let id = bench.role().operation;
    bench.says("a", |seen| seen.checkpointed_switchover = id);
    bench.decide_for(&["a", "b", "c"], TICK);
    assert_eq!(bench.operation().phase, RoleChangePhase::Fence);
    gone.iter().for_each(|who| bench.agents.get_mut(*who).unwrap().cut = true);
    bench.run(30_000);
    bench
}

#[test]
fn another_instance_of_the_region_reaches_the_goal() {
    let bench = to_region(&["b"]);
    assert_eq!((bench.holder(), bench.operation().missed_goal()), ("c", None));
}

#[test]
fn a_role_that_goes_back_to_the_old_primary_is_a_miss() {
    let bench = to_region(&["b", "c"]);
    let miss = bench.operation().missed_goal().unwrap();
    assert_eq!(
        (bench.holder(), &*miss.recorded()),
        ("a", "b was asked for, and the role went to a")
    );
}

#[test]
fn a_failover_that_an_operator_aims_at_an_instance_misses_with_another_one() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.agents.get_mut("c").unwrap().cut = true;
    let kind = FenceKind::Failover { verdict: "operator".to_owned(), to: Some(name("c")) };
    bench.open_fence(kind);
    bench.run(10_000);
    let mut row = bench.operation().clone();
    assert_eq!(
        row.missed_goal().unwrap(),
        format!("c was asked for, and the role went to {}", bench.holder())
    );
    row.by = "node/1".to_owned();
    assert_eq!(row.missed_goal(), None, "any primary is the goal of the cluster's own failover");
}

#[test]
fn an_operation_whose_primary_never_took_writes_is_a_miss() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.switchover(Some("b"));
    bench.quiesce();
    let mut row = bench.operation().clone();
    assert_eq!(row.missed_goal(), None);
    row.history.retain(|(phase, ..)| *phase != RoleChangePhase::Repair);
    row.phase = RoleChangePhase::Done;
    assert!(row.missed_goal().unwrap().contains("before it took writes"));
}

/// `a` and its synchronous standby `d` are lost with their region. `c` has more WAL than `b`.
fn with_b_behind() -> Bench {
    let mut spec = spec(ReplicationMode::Quorum);
    spec.policy.placement.sync_scope = SyncStandbyScope::Region;
    for one in &mut spec.instances {
        one.locality.region = if one.name.as_str() == "a" { "eu" } else { "us" }.to_owned();
    }
    let mut bench = Bench::established(spec.clone());
    bench.agents.get_mut("b").unwrap().starves = true;
    bench.run(1_000);
    let mut near = spec.instances[0].clone();
    (near.name, near.address) = (name("d"), "d:5432".to_owned());
    (near.locality.zone, near.locality.host) = ("z3".to_owned(), "h3".to_owned());
    spec.instances.push(near);
    bench.put(spec);
    bench.start("d", 4);
    let (seen, members) = (bench.role().set.as_ref().unwrap().revision, [name("d")].into());
    let reply =
        bench.apply(StateCommand::Role(service(), RoleCommand::ChangeSet { seen, members, k: 1 }));
    assert!(matches!(reply, Reply::Done { .. }), "{reply:?}");
    bench.cut(&["a"], true, 3_000);
    assert_eq!(bench.asked().candidate, name("c"));
    bench
}

#[test]
fn a_failover_to_a_region_takes_its_standby_with_the_most_wal_and_a_named_one_stays() {
    for (is_for_region, expected) in [(true, "c"), (false, "b")] {
        let mut bench = with_b_behind();
        let (to, verdict) = (name("b"), "operator".to_owned());
        let (seen, reason) = (bench.role().epoch, "fire".into());
        let command = if is_for_region {
            let kind = FenceKind::Failover { verdict, to: Some(to) };
            RoleCommand::PlanToRegion { kind, region: "us".to_owned(), seen, reason }
        } else {
            RoleCommand::PlanFailover { to, verdict, seen, reason }
        };
        bench.apply_as(
            &Principal::new(AccessRole::Operator, "ann"),
            StateCommand::Role(service(), command),
        );
        bench.run(200);
        assert!(!bench.operation().is_automatic());
        assert_eq!(bench.asked().candidate, name(expected));
        assert_eq!(bench.operation().kind.requested_candidate(), Some(&name(expected)));
    }
}
