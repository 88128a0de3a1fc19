//! Tests the preparation of a switchover, in which the primary runs a checkpoint before it is
//! fenced.

use super::bench::*;
use crate::command::{RoleCommand, StateCommand};
use crate::id::Revision;
use crate::reply::Reply;
use crate::role::condition::{ConditionKind, InstanceCondition};
use crate::role::{FenceKind, RoleChangePhase};
use crate::spec::ReplicationMode;

const ALL: [&str; 3] = ["a", "b", "c"];
const FIVE_MINUTES: u64 = 300_000;

pub fn announce(bench: &mut Bench, to: Option<&str>) -> Revision {
    let (service, seen, reason) = (service(), bench.role().epoch, "upgrade".to_owned());
    let command = StateCommand::Role(
        service,
        RoleCommand::PlanSwitchover { to: to.map(name), seen, reason: reason.into() },
    );
    let reply = bench.apply(command);
    assert!(matches!(reply, Reply::Done { .. }), "{reply:?}");
    bench.role().operation.unwrap()
}

#[test]
fn the_fence_of_a_switchover_waits_for_the_checkpoint_and_goes_on_under_its_number() {
    let mut bench = Bench::established(spec(ReplicationMode::Lease));
    let id = announce(&mut bench, Some("c"));
    bench.decide_for(&ALL, 60_000);
    assert!(bench.proposals().is_empty());
    assert!(
        bench.lines.iter().any(|line| line.contains("primary's checkpoint")),
        "{:?}",
        bench.lines
    );
    bench.says("a", |seen| seen.checkpointed_switchover = Some(Revision(id.0 - 1)));
    bench.decide_for(&ALL, 1_000);
    assert!(bench.proposals().is_empty(), "that was for another one");
    bench.says("a", |seen| seen.checkpointed_switchover = Some(id));
    bench.decide_for(&ALL, TICK);
    assert_eq!(bench.proposals(), ["OpenFence"]);
    let fence = bench.role().fence.clone().unwrap();
    assert_eq!(fence.kind, FenceKind::Switchover { to: Some(name("c")) });
    assert_eq!((fence.operation, fence.uncut, fence.fence > id), (id, true, true));
    let phases: Vec<_> = bench.operation().history.iter().map(|(phase, ..)| *phase).collect();
    assert_eq!(
        (phases, bench.role().operation),
        (vec![RoleChangePhase::Prepare, RoleChangePhase::Fence], Some(id))
    );
}

#[test]
fn a_checkpoint_that_never_ends_is_abandoned_and_no_directive_changes() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    announce(&mut bench, None);
    let before = bench.role().clone();
    bench.decide_for(&ALL, FIVE_MINUTES - 1_000);
    assert!(bench.proposals().is_empty());
    bench.decide_for(&ALL, 2_000);
    assert_eq!(bench.proposals(), ["CloseFence"]);
    assert_eq!(bench.operation().phase, RoleChangePhase::GivenUp);
    assert_eq!(bench.role().instances, before.instances);
}

#[test]
fn the_primary_is_not_stopped_for_a_standby_that_has_no_stream() {
    for (to, streaming) in [(None, None), (Some("c"), Some("b"))] {
        let mut bench = Bench::established(spec(ReplicationMode::Lease));
        let id = announce(&mut bench, to);
        bench.says("a", |seen| {
            seen.checkpointed_switchover = Some(id);
            seen.senders.retain(|it| Some(it.standby.as_str()) == streaming);
        });
        bench.decide_for(&ALL, 11_000);
        assert_eq!(bench.proposals(), ["CloseFence"]);
        assert!(bench.lines.iter().any(|line| line.contains("stream")), "{:?}", bench.lines);
    }
}

#[test]
fn no_checkpoint_is_waited_for_where_the_disk_is_full() {
    let mut bench = Bench::established(spec(ReplicationMode::Lease));
    let (kind, detail) = (ConditionKind::DiskFull, String::new());
    bench.says("a", |seen| {
        seen.conditions = vec![InstanceCondition::new(kind, 1, detail.clone())];
    });
    announce(&mut bench, Some("c"));
    bench.decide_for(&ALL, TICK);
    assert_eq!(bench.proposals(), ["CloseFence"]);
    assert!(bench.lines.iter().any(|line| line.contains("free some space")), "{:?}", bench.lines);
}

#[test]
fn a_primary_that_dies_while_it_checkpoints_is_failed_over() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    let id = announce(&mut bench, Some("c"));
    bench.says("a", |seen| seen.run_state = crate::role::observe::ServerRunState::Down);
    bench.decide_for(&ALL, TICK);
    assert_eq!(bench.proposals(), ["OpenFence"]);
    let planned = &bench.state.operations()[&(service(), id)];
    assert_eq!(planned.phase, RoleChangePhase::GivenUp);
    assert!(matches!(bench.operation().kind, FenceKind::Failover { .. }));
}

#[test]
fn another_leader_finds_what_was_announced() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    let id = announce(&mut bench, None);
    bench.decide_for(&ALL, 1_000);
    bench.roles = super::RoleDecider::default();
    bench.says("a", |seen| seen.checkpointed_switchover = Some(id));
    bench.decide_for(&ALL, 1_000);
    assert_eq!(
        (bench.proposals(), bench.role().operation),
        (vec!["OpenFence".to_owned()], Some(id))
    );
}

#[test]
fn while_a_primary_checkpoints_its_set_follows_who_streams() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    announce(&mut bench, None);
    bench.agents.get_mut("c").unwrap().cut = true;
    bench.run(2_000);
    assert_eq!(bench.role().set.clone().unwrap().members, [name("b")].into());
    assert_eq!((bench.operation().phase, bench.open()), (RoleChangePhase::Prepare, vec!["a"]));
}
