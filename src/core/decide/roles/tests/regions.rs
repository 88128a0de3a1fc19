//! Tests a service that spans two regions. Instances `a` and `b` are in one region, and `c` is
//! alone in the other.

use super::bench::*;
use super::plans::announce;
use crate::authz::{AccessRole, Principal};
use crate::command::{Expect, RoleCommand, ServiceSpecCommand, StateCommand};
use crate::id::InstanceName;
use crate::reason::Reason;
use crate::role::{CompletenessProof, FenceAckKind, FenceKind, RoleChangePhase};
use crate::spec::{FailoverScope, ReplicationMode, ServiceSpec, SyncStandbyScope};

const ALL: [&str; 3] = ["a", "b", "c"];
const MIB: u64 = 1 << 20;

pub fn over_regions(scope: SyncStandbyScope) -> ServiceSpec {
    let mut spec = spec(ReplicationMode::Quorum);
    for one in &mut spec.instances {
        one.locality.region = if one.name.as_str() == "c" { "us" } else { "eu" }.to_owned();
    }
    spec.policy.placement.sync_scope = scope;
    spec
}

fn members(bench: &Bench) -> (Vec<&str>, u32) {
    let set = bench.role().set.as_ref().unwrap();
    (set.members.iter().map(InstanceName::as_str).collect(), set.k)
}

#[test]
pub fn only_the_scope_acknowledges() {
    let of = |scope| {
        let bench = Bench::established(over_regions(scope));
        let (names, k) = members(&bench);
        (names.join(""), k)
    };
    assert_eq!(of(SyncStandbyScope::Everywhere), ("bc".to_owned(), 1));
    assert_eq!(of(SyncStandbyScope::Region), ("b".to_owned(), 1));
    assert_eq!(of(SyncStandbyScope::Regions), ("bc".to_owned(), 2), "one of them is remote");
}

#[test]
fn a_local_failover_needs_nothing_of_the_other_region() {
    let mut bench = Bench::established(over_regions(SyncStandbyScope::Region));
    bench.agents.get_mut("c").unwrap().cut = true;
    bench.run(2_000);
    assert_eq!(
        members(&bench),
        (vec!["b"], 1),
        "no set changes for a region that acknowledges nothing"
    );
    bench.agents.get_mut("a").unwrap().cut = true;
    bench.run(5_000);
    assert_eq!(bench.holder(), "b");
    assert_eq!(bench.operation().complete, Some(CompletenessProof::Recruits));

    // With the old sets two of two must be reached.
    let mut before = Bench::established(over_regions(SyncStandbyScope::Everywhere));
    for gone in ["c", "a"] {
        before.agents.get_mut(gone).unwrap().cut = true;
    }
    before.run(5_000);
    assert_eq!(before.holder(), "a");
}

#[test]
fn a_switchover_to_a_region_of_one_and_back_loses_nothing() {
    let mut bench = Bench::established(over_regions(SyncStandbyScope::Region));
    bench.switchover(Some("c"));
    bench.quiesce();
    assert_eq!(
        (bench.holder(), bench.operation().complete),
        ("c", Some(CompletenessProof::HoldsResign))
    );
    assert_eq!(members(&bench), (vec![], 0), "it is alone there, and serves all the same");
    assert_eq!((bench.open(), bench.operation().phase), (vec!["c"], RoleChangePhase::Done));
    bench.switchover(Some("a"));
    bench.quiesce();
    assert_eq!((bench.holder(), members(&bench)), ("a", (vec!["b"], 1)));
}

#[test]
pub fn the_set_of_a_grant_has_no_member_of_the_old_region() {
    let mut bench = Bench::established(over_regions(SyncStandbyScope::Region));
    bench.switchover(Some("c"));
    let end = bench.agents["a"].wal.end.0;
    for (one, proof) in [
        ("a", FenceAckKind::Resigned),
        ("b", FenceAckKind::Recruited),
        ("c", FenceAckKind::Recruited),
    ] {
        bench.receipt(one, proof, Some(end), true);
    }
    bench.decide_for(&ALL, TICK);
    assert_eq!((bench.holder(), members(&bench)), ("c", (vec![], 0)));
}

#[test]
pub fn no_copy_is_declared_outside_the_data_regions() {
    let mut bench = Bench::established(over_regions(SyncStandbyScope::Region));
    let mut spec = Box::new(over_regions(SyncStandbyScope::Region));
    spec.policy.placement.data_regions = vec!["eu".to_owned()];
    let put =
        StateCommand::Spec(ServiceSpecCommand::Put { spec, expect: Expect::Any, settings: None });
    let refused = format!("{:?}", bench.apply_as(&Principal::new(AccessRole::Admin, "eve"), put));
    assert!(refused.contains("outside data_regions"), "{refused}");
}

#[test]
fn what_one_alone_acknowledged_is_lost_by_no_automatic_failover() {
    let mut spec = over_regions(SyncStandbyScope::Region);
    spec.policy.max_failover_scope = FailoverScope::Any;
    let mut bench = Bench::established(spec);
    bench.switchover(Some("c"));
    bench.quiesce();
    bench.proposals();
    bench.agents.get_mut("c").unwrap().cut = true;
    bench.run(60_000);
    assert_eq!(bench.holder(), "c");
    assert!(!bench.proposals().contains(&"GrantRole".to_owned()), "{:#?}", bench.lines);
}

#[test]
pub fn the_primary_stays_in_its_regions() {
    let mut spec = over_regions(SyncStandbyScope::Everywhere);
    spec.policy.placement.primary_regions = vec!["eu".to_owned()];
    spec.policy.max_failover_scope = FailoverScope::Any;
    let mut bench = Bench::established(spec);
    bench.agents.get_mut("b").unwrap().cut = true;
    bench.run(3_000);
    // The lists cannot leave out where the primary is, and only an admin adds to them.
    let mut other = over_regions(SyncStandbyScope::Everywhere);
    other.policy.placement.primary_regions = vec!["us".to_owned()];
    let put = |spec| {
        StateCommand::Spec(ServiceSpecCommand::Put {
            spec: Box::new(spec),
            expect: Expect::Any,
            settings: None,
        })
    };
    let admin = Principal::new(AccessRole::Admin, "eve");
    let refused = format!("{:?}", bench.apply_as(&admin, put(other.clone())));
    assert!(refused.contains("switch over first"), "{refused}");
    other.policy.placement.primary_regions.push("eu".to_owned());
    let refused = format!("{:?}", bench.apply(put(other.clone())));
    assert!(refused.contains("ask an admin"), "{refused}");

    // People cannot name it either.
    let kind = FenceKind::Failover { verdict: "operator".into(), to: Some(name("c")) };
    let (seen, reason) = (bench.role().epoch, "because".to_owned());
    let reply = bench.apply(StateCommand::Role(
        service(),
        RoleCommand::OpenFence { kind, seen, reason: reason.into() },
    ));
    assert!(format!("{reply:?}").contains("may be in eu only"), "{reply:?}");
    bench.agents.get_mut("a").unwrap().cut = true;
    bench.run(60_000);
    assert_eq!(bench.holder(), "a");
    assert!(bench.proposed.iter().all(|it| it != "GrantRole" && it != "RequestApproval"));
}

#[test]
pub fn without_the_other_region_its_last_member_leaves_only_if_the_policy_degrades() {
    use crate::spec::OnTooFewSyncStandbys::{Block, Degrade};
    for (on_too_few, expected) in [(Block, (vec!["b", "c"], 2)), (Degrade, (vec!["b"], 1))] {
        let mut spec = over_regions(SyncStandbyScope::Regions);
        spec.policy.on_too_few_sync = on_too_few;
        let mut bench = Bench::established(spec);
        bench.agents.get_mut("c").unwrap().cut = true;
        bench.run(5_000);
        assert_eq!(members(&bench), expected);
        bench.agents.get_mut("c").unwrap().cut = false;
        bench.run(20_000);
        assert_eq!(members(&bench), (vec!["b", "c"], 2));
    }
}

#[test]
fn a_switchover_waits_for_a_standby_that_is_far_behind_and_not_for_one_that_is_silent() {
    let mut bench = Bench::established(over_regions(SyncStandbyScope::Region));
    bench.says("a", |seen| seen.position.as_mut().unwrap().end.0 += 64 << 20);
    let begin = |bench: &mut Bench, to: &str| {
        let (service, to, seen) = (service(), Some(name(to)), bench.role().epoch);
        let reason = Reason::from("because");
        let reply = bench
            .apply(StateCommand::Role(service, RoleCommand::PlanSwitchover { to, seen, reason }));
        let id = reply.revision().unwrap();
        bench.says("a", |seen| seen.checkpointed_switchover = Some(id));
    };
    begin(&mut bench, "c");
    bench.decide_for(&["a", "b", "c"], 5_000);
    assert!(bench.proposals().is_empty(), "c is 64 MiB behind");
    assert!(bench.lines.iter().any(|line| line.contains("waiting for c to catch up")));
    bench.says("c", |seen| seen.position.as_mut().unwrap().end.0 += 64 << 20);
    bench.decide_for(&["a", "b", "c"], TICK);
    assert_eq!(bench.proposals(), ["OpenFence"]);

    let mut silent = Bench::established(over_regions(SyncStandbyScope::Region));
    silent.decide_for(&["a", "b"], 700);
    silent.proposals();
    begin(&mut silent, "c");
    silent.decide_for(&["a", "b"], 9_000);
    assert!(silent.proposals().is_empty(), "its agent may come back");
    silent.decide_for(&["a", "b"], 2_000);
    assert_eq!(silent.proposals(), ["CloseFence"]);
}

#[test]
fn below_the_early_approval_level_operators_are_shown_how_to_leave_a_region() {
    let level = crate::state::version::PLACEMENT_LEVEL;
    let mut bench = Bench::established_at(over_regions(SyncStandbyScope::Region), level);
    for gone in ["a", "b"] {
        bench.agents.get_mut(gone).unwrap().cut = true;
    }
    bench.run(3_000);
    assert!(bench.proposals().is_empty(), "no region is left by itself");
    let reported = |line: &String| line.contains("`regent failover s --to c`");
    assert!(bench.lines.iter().any(reported), "{:#?}", bench.lines);
    bench.open_fence(FenceKind::Failover { verdict: "operator".into(), to: Some(name("c")) });
    bench.run(5_000);
    let asked = bench.operation().approval.clone().unwrap();
    assert!(asked.without_out && asked.loss.ms.is_none(), "the region may still acknowledge");
    assert!(asked.question.contains("300 ms of commits are lost"), "{}", asked.question);
}

#[test]
fn a_region_that_is_older_than_the_policy_wants_is_reported() {
    let mut spec = over_regions(SyncStandbyScope::Region);
    spec.policy.placement.rpo_ms = 2_000;
    let mut bench = Bench::established(spec);
    let reported = |bench: &Bench| bench.lines.iter().any(|line| line.contains("RegionBehind"));
    let write = |bench: &mut Bench, whom: &[&str], ms: u64| {
        for _ in 0..ms / 100 {
            for who in whom {
                bench.says(who, |seen| seen.position.as_mut().unwrap().end.0 += 10);
            }
            bench.decide_for(&["a", "b", "c"], 100);
        }
    };
    write(&mut bench, &["a", "b", "c"], 4_000);
    assert!(!reported(&bench), "{:?}", bench.lines);
    write(&mut bench, &["a", "b"], 1_500);
    assert!(!reported(&bench), "it is 1.5 s old");
    write(&mut bench, &["a", "b"], 1_000);
    assert!(reported(&bench), "{:?}", bench.lines);
    assert!(bench.proposals().is_empty());
}

/// `a` is alone in `eu`, and has checkpointed for a switchover to `b`, whose commits will wait for `c`.
fn prepared_for_us() -> Bench {
    let mut spec = over_regions(SyncStandbyScope::Region);
    spec.instances[1].locality.region = "us".to_owned();
    let mut bench = Bench::established(spec);
    let id = announce(&mut bench, Some("b"));
    bench.says("a", |seen| seen.checkpointed_switchover = Some(id));
    bench
}

#[test]
pub fn a_switchover_waits_until_the_candidate_and_its_standby_have_replayed() {
    for slow in ["b", "c"] {
        let mut bench = prepared_for_us();
        for one in ALL {
            bench.says(one, |seen| seen.position.as_mut().unwrap().end.0 += 64 * MIB);
        }
        bench.says(slow, |seen| seen.replay_lag_bytes = 64 * MIB);
        bench.decide_for(&ALL, 5_000);
        assert!(bench.proposals().is_empty(), "{slow} has received all, and replayed nothing");
        bench.says(slow, |seen| seen.replay_lag_bytes = 0);
        bench.decide_for(&ALL, TICK);
        assert_eq!(bench.proposals(), ["OpenFence"]);
    }
}

#[test]
fn a_busy_switchover_begins_when_both_standbys_are_less_than_a_second_behind() {
    for (lags_ms, begins) in [([350, 550], true), ([350, 1_500], false), ([1_500, 350], false)] {
        let mut bench = prepared_for_us();
        let mut end = 100 * MIB;
        for _ in 0..if begins { 1_000 / TICK } else { 10_000 / TICK } {
            end += MIB;
            for (one, lag_ms) in ALL.into_iter().zip([0, lags_ms[0], lags_ms[1]]) {
                bench.says(one, |seen| {
                    seen.position.as_mut().unwrap().end.0 = end - lag_ms / TICK * MIB;
                });
            }
            bench.decide_for(&ALL, TICK);
        }
        assert_eq!(bench.role().fence.is_some(), begins, "{lags_ms:?}: {:#?}", bench.lines);
    }
}

/// The holder one look after `a` has resigned and `b` has given its receipt. That of `c` is on its way.
fn holder_without_the_receipt_of_c(spec: ServiceSpec, to: Option<&str>) -> String {
    let mut bench = Bench::established(spec);
    bench.switchover(to);
    let end = bench.agents["a"].wal.end.0;
    bench.receipt("a", FenceAckKind::Resigned, Some(end), true);
    bench.receipt("b", FenceAckKind::Recruited, Some(end), true);
    bench.decide_for(&ALL, TICK);
    bench.holder().to_owned()
}

#[test]
fn a_switchover_waits_for_no_receipt_from_a_region_that_acknowledges_nothing() {
    for to in [Some("b"), None] {
        assert_eq!(
            holder_without_the_receipt_of_c(over_regions(SyncStandbyScope::Region), to),
            "b"
        );
    }
}

#[test]
fn a_switchover_waits_for_a_remote_receipt_of_a_member_or_of_a_candidate() {
    let holder = holder_without_the_receipt_of_c;
    for scope in [SyncStandbyScope::Everywhere, SyncStandbyScope::Regions] {
        assert_eq!(holder(over_regions(scope), Some("b")), "a", "c is to be a member");
    }
    let mut spec = over_regions(SyncStandbyScope::Region);
    assert_eq!(holder(spec.clone(), Some("c")), "a", "c was asked for");
    spec.policy.max_failover_scope = FailoverScope::Any;
    assert_eq!(holder(spec, None), "a", "c may be the better one");
}

#[test]
fn an_idle_leader_names_a_dead_standby_until_it_is_back() {
    let mut bench = Bench::established(over_regions(SyncStandbyScope::Region));
    // A new leader waits for reports, and then says that this wait is over.
    bench.roles = Default::default();
    bench.run(1_000);
    bench.lines.clear();
    bench.cut(&["c"], true, 3_000);
    bench.cut(&["c"], false, 3_000);
    let idle = "the leader has no action pending";
    let dead = format!("s: standby c is not reporting or not streaming; {idle}");
    assert_eq!(bench.lines, [dead, format!("s: {idle}")]);
}
