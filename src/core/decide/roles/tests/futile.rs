//! Tests that the Raft leader starts no failover that could not help, for example when no instance
//! can replicate from any other.

use super::bench::*;
use crate::role::FenceKind;
use crate::role::observe::{InstanceStatusReport, PeerReachability};
use crate::spec::{OnTooFewSyncStandbys, ReplicationMode};

const ALL: [&str; 3] = ["a", "b", "c"];

/// The probes of one agent: each instance, and whether it answers.
fn probes(seen: &mut InstanceStatusReport, results: &[(&str, bool)]) {
    let sight = |(who, answers): &(&str, bool)| PeerReachability {
        instance: name(who),
        last_answer_age_ms: Some(if *answers { 0 } else { 10_000 }),
        refused: false,
        last_attempt_age_ms: 0,
    };
    seen.peer_probes = results.iter().map(sight).collect();
    seen.senders.clear();
    seen.receiver.iter_mut().for_each(|it| it.is_streaming = false);
}

/// `c` is gone, and `b` does not reach the primary `a`.
fn cut_in_two(on_too_few_sync: OnTooFewSyncStandbys, probes_of_a: &[(&str, bool)]) -> Bench {
    let mut spec = spec(ReplicationMode::Quorum);
    spec.policy.on_too_few_sync = on_too_few_sync;
    let mut bench = Bench::established(spec);
    bench.cut(&["c"], true, 5_000);
    bench.says("a", |seen| probes(seen, probes_of_a));
    bench.says("b", |seen| probes(seen, &[("a", false)]));
    bench.proposals();
    bench.decide_for(&["a", "b"], 30_000);
    bench
}

#[test]
fn a_primary_that_is_cut_off_from_its_only_standby_stays_and_the_link_is_named() {
    // An agent of the release before probes no standby.
    for probes_of_a in [&[("b", false)][..], &[]] {
        let mut bench = cut_in_two(OnTooFewSyncStandbys::Block, probes_of_a);
        assert_eq!(bench.proposals(), [""; 0], "{:#?}", bench.lines);
        let said = bench.lines.last().unwrap();
        assert!(said.contains("WritesBlocked: the network link to the primary a from b"), "{said}");
    }
}

#[test]
fn with_degrade_it_goes_on_alone() {
    let bench = cut_in_two(OnTooFewSyncStandbys::Degrade, &[("b", false)]);
    assert!(bench.role().fence.is_none() && bench.role().set.as_ref().unwrap().is_degraded());
}

#[test]
fn it_is_replaced_if_it_could_follow_that_standby() {
    assert!(cut_in_two(OnTooFewSyncStandbys::Block, &[("b", true)]).role().fence.is_some());
}

#[test]
fn an_isolated_primary_is_replaced_only_if_its_standbys_reach_each_other() {
    for do_reach in [false, true] {
        let mut bench = Bench::established(spec(ReplicationMode::Quorum));
        bench.says("a", |seen| probes(seen, &[("b", false), ("c", false)]));
        bench.says("b", |seen| probes(seen, &[("a", false), ("c", do_reach)]));
        bench.says("c", |seen| probes(seen, &[("a", false), ("b", do_reach)]));
        bench.decide_for(&ALL, 5_000);
        assert_eq!(bench.role().fence.is_some(), do_reach, "{:#?}", bench.lines);
    }
}

fn grant_count(bench: &mut Bench) -> usize {
    bench.proposals().iter().filter(|it| *it == "GrantRole").count()
}

#[test]
fn a_new_primary_without_a_standby_is_not_failed_over_to_itself() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.cut(&["a"], true, 0);
    while bench.holder() == "a" {
        bench.tick();
    }
    bench.cut(&["c"], true, 60_000);
    assert_eq!((grant_count(&mut bench), bench.holder()), (1, "b"), "{:#?}", bench.lines);
    assert!(bench.role().fence.is_none());
    bench.cut(&["c"], false, 3_000);
    assert_eq!(bench.open(), ["b"]);
}

#[test]
fn where_no_instance_can_stream_from_any_other_the_role_does_not_go_round() {
    // With two needed, the standbys can prove without the new primary that nothing is lost.
    for sync_standbys in [1, 2] {
        let mut spec = spec(ReplicationMode::Quorum);
        spec.policy.sync_standbys = sync_standbys;
        let mut bench = Bench::established(spec);
        bench.agents.values_mut().for_each(|it| it.starves = true);
        bench.open_fence(FenceKind::Failover { verdict: "operator".into(), to: None });
        bench.run(100_000);
        let most = if sync_standbys == 1 { 1 } else { ALL.len() };
        assert!(grant_count(&mut bench) <= most, "{:#?}", bench.lines);
        let said = bench.lines.last().unwrap();
        assert!(
            said.contains("too few standbys are streaming") && said.contains("no failover: "),
            "{said}"
        );
        bench.agents.values_mut().for_each(|it| it.starves = false);
        bench.run(3_000);
        assert_eq!(bench.open(), [bench.holder()]);
    }
}
