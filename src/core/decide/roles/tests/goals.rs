//! A role change reaches the instance or the region that was asked for, or its record names the miss.

use super::bench::*;
use crate::command::{Command, RoleCommand};
use crate::reply::Reply;
use crate::role::{FenceKind, Phase};
use crate::spec::{Mode, Scope};

/// `a` leads in one region; `b` and `c` are in the other.
fn to_region(gone: &[&'static str]) -> Bench {
    let mut spec = spec(Mode::Quorum);
    spec.policy.max_failover_scope = Scope::Zone;
    for one in &mut spec.instances {
        one.locality.region = if one.name.as_str() == "a" { "eu" } else { "us" }.to_owned();
    }
    let mut bench = Bench::established(spec);
    let reply = bench.apply(Command::Role(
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
    bench.says("a", |seen| seen.prepared = id);
    bench.decide_for(&["a", "b", "c"], TICK);
    assert_eq!(bench.operation().phase, Phase::Fence);
    gone.iter().for_each(|who| bench.agents.get_mut(*who).unwrap().cut = true);
    bench.run(30_000);
    bench
}

#[test]
fn another_instance_of_the_region_reaches_the_goal() {
    let bench = to_region(&["b"]);
    assert_eq!((bench.holder(), bench.operation().miss()), ("c", None));
}

#[test]
fn a_role_that_goes_back_to_the_old_primary_is_a_miss() {
    let bench = to_region(&["b", "c"]);
    let miss = bench.operation().miss().unwrap();
    assert_eq!(
        (bench.holder(), &*miss.recorded()),
        ("a", "b was asked for, and the role went to a")
    );
}

#[test]
fn a_failover_that_an_operator_aims_at_an_instance_misses_with_another_one() {
    let mut bench = Bench::established(spec(Mode::Quorum));
    bench.agents.get_mut("c").unwrap().cut = true;
    let kind = FenceKind::Failover { verdict: "operator".to_owned(), to: Some(name("c")) };
    bench.open_fence(kind);
    bench.run(10_000);
    let mut row = bench.operation().clone();
    assert_eq!(
        row.miss().unwrap(),
        format!("c was asked for, and the role went to {}", bench.holder())
    );
    row.by = "node/1".to_owned();
    assert_eq!(row.miss(), None, "any primary is the goal of the cluster's own failover");
}

#[test]
fn an_operation_whose_primary_never_took_writes_is_a_miss() {
    let mut bench = Bench::established(spec(Mode::Quorum));
    bench.switchover(Some("b"));
    bench.quiesce();
    let mut row = bench.operation().clone();
    assert_eq!(row.miss(), None);
    row.history.retain(|(phase, ..)| *phase != Phase::Repair);
    row.phase = Phase::Done;
    assert!(row.miss().unwrap().contains("before it took writes"));
}
