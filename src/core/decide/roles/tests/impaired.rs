//! Tests instance conditions, such as a full or stalled disk: what is reported to operators, and
//! which conditions disqualify an instance from being the primary.

use super::bench::*;
use crate::role::condition::{ConditionKind, InstanceCondition};
use crate::role::observe::InstanceStatusReport;
use crate::role::{FenceAckKind, FenceKind};
use crate::spec::ReplicationMode;

const ALL: [&str; 3] = ["a", "b", "c"];

fn has(kind: ConditionKind, since_ms: u64) -> impl Fn(&mut InstanceStatusReport) {
    move |seen| seen.conditions = vec![InstanceCondition::new(kind, since_ms, "the cause")]
}

#[test]
fn blocked_writes_and_refused_logins_are_reported_and_cause_no_failover() {
    use ConditionKind::*;
    for (kind, verdict) in [
        (CommitsWait, "WritesBlocked"),
        (WritesRefused, "WritesBlocked"),
        (LoginRefused, "AgentShutOut"),
        (ConnectionsFull, "AgentShutOut"),
    ] {
        let mut bench = Bench::established(spec(ReplicationMode::Quorum));
        bench.says("a", has(kind, 90_000));
        bench.decide_for(&ALL, 5_000);
        assert!(bench.proposals().is_empty(), "{kind}: {:?}", bench.lines);
        let line = bench.lines.iter().find(|line| line.contains(verdict)).expect("it is told");
        assert!(line.contains("a: the cause"), "{line}");
    }
}

#[test]
fn a_stall_of_shared_storage_moves_no_role() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    for who in ALL {
        bench.says(who, has(ConditionKind::DiskStalled, 4_000));
    }
    bench.decide_for(&ALL, 15_000);
    assert!(bench.proposals().is_empty(), "{:?}", bench.lines);
    let said = bench.lines.iter().any(|line| line.contains("can write to its disk"));
    assert!(said, "{:?}", bench.lines);
    // Where one of them is well, it takes over.
    bench.says("c", |seen| seen.conditions.clear());
    bench.decide_for(&ALL, TICK);
    assert_eq!(bench.proposals(), ["OpenFence"]);
}

#[test]
fn a_primary_whose_disk_stays_full_is_replaced_without_loss_if_a_standby_has_space() {
    for (mode, since_ms, others_full, moves) in [
        (ReplicationMode::Quorum, 14_000, false, false),
        (ReplicationMode::Quorum, 15_000, true, false),
        (ReplicationMode::Quorum, 15_000, false, true),
        (ReplicationMode::Lease, 90_000, false, false),
    ] {
        let mut bench = Bench::established(spec(mode));
        bench.says("a", has(ConditionKind::DiskFull, since_ms));
        for who in ["b", "c"].iter().filter(|_| others_full) {
            bench.says(who, has(ConditionKind::DiskFull, 1));
        }
        bench.decide_for(&ALL, 500);
        let proposals = bench.proposals();
        assert_eq!(proposals, ["OpenFence"][..usize::from(moves)], "{:?}", bench.lines);
        let reported = if moves { "PrimaryStalled" } else { "WritesBlocked: a: the cause" };
        assert!(bench.lines.iter().any(|line| line.contains(reported)), "{:?}", bench.lines);
    }
}

#[test]
fn whose_disk_is_full_or_stalls_is_no_candidate_though_it_holds_most() {
    for kind in [ConditionKind::DiskFull, ConditionKind::DiskStalled] {
        let mut bench = Bench::established(spec(ReplicationMode::Quorum));
        bench.open_fence(FenceKind::Failover { verdict: "operator".into(), to: None });
        bench.says("b", has(kind, 1_000));
        bench.receipt("a", FenceAckKind::Stopped, None, true);
        for who in ["b", "c"] {
            bench.receipt(who, FenceAckKind::Recruited, Some(90_000), true);
        }
        bench.decide_for(&ALL, 500);
        assert_eq!(bench.holder(), "c", "{kind}: {:?}", bench.lines);
    }
}
