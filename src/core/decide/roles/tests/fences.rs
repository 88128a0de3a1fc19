//! Tests how a failover or switchover proceeds after fencing has begun, as the instances' fence
//! acknowledgements arrive.

use super::bench::*;
use crate::command::{RoleCommand, StateCommand};
use crate::decide::roles::predicted_primary;
use crate::reply::Reply;
use crate::role::{CompletenessProof, FenceAckKind, FenceKind, FencingProof, RoleChangePhase};
use crate::spec::{OnLossBoundViolation, ReplicationMode};
use crate::state::version::PREPARED_SWITCHOVER_LEVEL;

const ALL: [&str; 3] = ["a", "b", "c"];
const OTHERS: [&str; 2] = ["b", "c"];

fn failing(mode: ReplicationMode, violation: OnLossBoundViolation) -> Bench {
    let mut spec = spec(mode);
    spec.policy.loss_bound.on_violation = violation;
    let mut bench = Bench::established(spec);
    bench.open_fence(FenceKind::Failover { verdict: "operator".into(), to: None });
    bench
}

fn answer(bench: &mut Bench, granted: bool) {
    let approval = bench.operation().approval.as_ref().unwrap().id;
    let (service, reason) = (service(), "yes".to_owned());
    let reply = bench.apply(StateCommand::Role(
        service,
        RoleCommand::AnswerApproval { approval, granted, reason: reason.into() },
    ));
    assert!(matches!(reply, Reply::Done { .. }), "{reply:?}");
}

/// Without `c` the only member of the new set would be the old primary, which is down.
#[test]
fn a_grant_waits_longer_for_the_only_standby_that_could_acknowledge_its_first_commit() {
    for comes in [true, false] {
        let mut bench = Bench::established(spec(ReplicationMode::Quorum));
        bench.switchover(Some("b"));
        bench.decide_for(&ALL, 1_000);
        bench.receipt("a", FenceAckKind::Resigned, Some(100_000), true);
        bench.receipt("b", FenceAckKind::Recruited, Some(100_000), true);
        bench.decide_for(&ALL, 800);
        assert_eq!(bench.holder(), "a");
        if comes {
            bench.receipt("c", FenceAckKind::Recruited, Some(100_000), true);
        }
        bench.decide_for(&ALL, if comes { TICK } else { 400 });
        assert_eq!(bench.holder(), "b");
        assert_eq!(bench.role().set.as_ref().unwrap().members.contains(&name("c")), comes);
    }
}

#[test]
fn standbys_are_cut_when_the_primary_has_resigned_and_not_before() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.switchover(Some("c"));
    bench.decide_for(&ALL, 1_000);
    assert!(bench.proposals().is_empty());
    bench.receipt("a", FenceAckKind::Resigned, Some(100_000), true);
    assert!(!bench.role().fence.as_ref().unwrap().uncut, "the resignation is the cut");
    bench.decide_for(&ALL, 400);
    assert!(bench.proposals().is_empty(), "c is waited for");
    // b has all of it; c was asked for and is on its way.
    bench.receipt("b", FenceAckKind::Recruited, Some(100_000), true);
    bench.decide_for(&ALL, 1_000);
    assert!(bench.proposals().is_empty());
    bench.receipt("c", FenceAckKind::Recruited, Some(100_000), true);
    bench.decide_for(&ALL, TICK);
    assert_eq!((bench.proposals(), bench.holder()), (vec!["GrantRole".to_owned()], "c"));
}

#[test]
fn who_is_expected_is_who_is_granted_where_all_hold_the_same() {
    let reported = |bench: &Bench| {
        predicted_primary(&spec(ReplicationMode::Quorum), bench.role()).map(ToString::to_string)
    };
    for to in [Some("c"), None] {
        let mut bench = Bench::established(spec(ReplicationMode::Quorum));
        assert_eq!(reported(&bench), None, "nothing is open");
        bench.switchover(to);
        let next = to.unwrap_or("b");
        assert_eq!(reported(&bench).as_deref(), Some(next));
        bench.receipt("a", FenceAckKind::Resigned, Some(100_000), true);
        for other in OTHERS {
            bench.receipt(other, FenceAckKind::Recruited, Some(100_000), true);
        }
        bench.decide_for(&ALL, TICK);
        assert_eq!(bench.holder(), next);
    }
    let bench = failing(ReplicationMode::Quorum, OnLossBoundViolation::Refuse);
    assert_eq!(reported(&bench).as_deref(), Some("b"));
}

#[test]
fn below_the_level_of_that_the_leader_cuts_them_by_an_entry_of_its_own() {
    let mut bench =
        Bench::established_at(spec(ReplicationMode::Quorum), PREPARED_SWITCHOVER_LEVEL - 1);
    bench.switchover(Some("c"));
    bench.receipt("a", FenceAckKind::Resigned, Some(100_000), true);
    assert!(bench.role().fence.as_ref().unwrap().uncut);
    bench.decide_for(&ALL, TICK);
    assert_eq!(bench.proposals(), ["CutStandbys"]);
}

#[test]
fn stragglers_of_a_switchover_are_waited_for_from_its_cut_on() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.switchover(None);
    bench.decide_for(&ALL, 1_000);
    bench.receipt("a", FenceAckKind::Resigned, Some(100_000), true);
    bench.receipt("b", FenceAckKind::Recruited, Some(100_000), true);
    bench.decide_for(&ALL, 100);
    assert!(bench.proposals().is_empty(), "a set of the old primary alone");
    bench.receipt("c", FenceAckKind::Recruited, Some(100_000), true);
    bench.decide_for(&ALL, TICK);
    assert_eq!(bench.proposals(), ["GrantRole"]);
    let set = bench.role().set.clone().unwrap();
    assert!(["b", "c"].iter().any(|one| set.members.contains(&name(one))), "{set}");
}

#[test]
fn a_switchover_waits_longer_for_standbys_that_must_restart_to_detach() {
    use crate::role::condition::{ConditionKind, InstanceCondition};
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    let invalid = InstanceCondition::new(ConditionKind::ConfigInvalid, 1, "");
    bench.says("b", |seen| seen.conditions = vec![invalid.clone()]);
    bench.switchover(None);
    bench.receipt("a", FenceAckKind::Resigned, Some(100_000), true);
    bench.decide_for(&ALL, 11_000);
    assert_eq!(bench.proposals(), [""; 0]);
    bench.decide_for(&ALL, 2_000);
    assert_eq!((bench.proposals()[0].as_str(), bench.holder()), ("GrantRole", "a"));
}

#[test]
fn a_first_primary_that_cannot_start_is_replaced_by_a_standby() {
    use crate::role::condition::{ConditionKind, InstanceCondition};
    use crate::role::observe::ServerRunState;
    let mut bench = Bench::new(spec(ReplicationMode::Quorum));
    // The agents report in this tick.
    bench.now += 150;
    bench.tick();
    assert_eq!((bench.holder(), bench.role().promoted), ("a", None));
    bench.says("a", |seen| seen.run_state = ServerRunState::Down);
    ["b", "c"]
        .into_iter()
        .for_each(|who| bench.says(who, |seen| seen.run_state = ServerRunState::Standby));
    bench.proposals();
    bench.decide_for(&ALL, 30_000);
    assert_eq!(bench.proposals(), [""; 0], "it may still start");
    let fails = InstanceCondition::new(ConditionKind::StartsFail, 1, "");
    bench.says("a", |seen| seen.conditions = vec![fails.clone()]);
    bench.decide_for(&ALL, 1_000);
    assert_eq!(bench.proposals().first().map(String::as_str), Some("OpenFence"));
}

#[test]
fn a_switchover_ends_one_way_or_the_other_if_the_primary_does_not_resign() {
    let mut crashed = Bench::established(spec(ReplicationMode::Quorum));
    crashed.switchover(None);
    crashed.receipt("a", FenceAckKind::Stopped, None, true);
    crashed.decide_for(&ALL, TICK);
    assert_eq!(crashed.proposals(), ["TakeOverFence"]);

    let mut slow = Bench::established(spec(ReplicationMode::Quorum));
    slow.switchover(None);
    slow.decide_for(&ALL, 20_000);
    assert!(slow.proposals().is_empty());
    slow.decide_for(&ALL, 100);
    assert_eq!(slow.proposals()[0], "CloseFence");
    assert_eq!((slow.holder(), slow.operation().phase), ("a", RoleChangePhase::GivenUp));
}

#[test]
fn out_and_complete_are_both_needed_and_who_holds_most_is_granted() {
    let mut bench = failing(ReplicationMode::Quorum, OnLossBoundViolation::Ask);
    bench.receipt("b", FenceAckKind::Recruited, Some(90_000), true);
    bench.decide_for(&OTHERS, 1_000);
    assert!(bench.proposals().is_empty(), "one of two is no quorum");
    bench.receipt("c", FenceAckKind::Detached, None, true);
    bench.decide_for(&OTHERS, 500);
    assert!(bench.proposals().is_empty(), "out, and what c holds is not known");
    bench.receipt("c", FenceAckKind::Recruited, Some(90_001), true);
    bench.decide_for(&OTHERS, TICK);
    assert_eq!((bench.proposals(), bench.holder()), (vec!["GrantRole".to_owned()], "c"));
    assert_eq!(bench.operation().out, Some(FencingProof::QuorumRevoked));
    assert_eq!(bench.operation().loss.ms, Some(0));
}

#[test]
fn stragglers_are_waited_for_a_moment() {
    let mut alone = failing(ReplicationMode::Lease, OnLossBoundViolation::Ask);
    alone.receipt("a", FenceAckKind::Stopped, None, true);
    alone.receipt("b", FenceAckKind::Recruited, Some(90_000), true);
    alone.decide_for(&OTHERS, 150);
    assert!(alone.proposals().is_empty());
    alone.decide_for(&OTHERS, 100);
    assert_eq!((alone.proposals(), alone.holder()), (vec!["GrantRole".to_owned()], "b"));

    let mut better = failing(ReplicationMode::Lease, OnLossBoundViolation::Ask);
    better.receipt("a", FenceAckKind::Stopped, None, true);
    better.receipt("b", FenceAckKind::Recruited, Some(90_000), true);
    better.decide_for(&OTHERS, 100);
    better.receipt("c", FenceAckKind::Recruited, Some(90_001), true);
    better.decide_for(&OTHERS, TICK);
    assert_eq!(better.holder(), "c");
}

#[test]
fn the_policy_can_request_one_approval_for_the_best_candidate_after_waiting_for_proofs() {
    for (violation, asks) in
        [(OnLossBoundViolation::Ask, true), (OnLossBoundViolation::Refuse, false)]
    {
        let mut bench = failing(ReplicationMode::Lease, violation);
        bench.receipt("b", FenceAckKind::Recruited, Some(90_000), true);
        bench.receipt("c", FenceAckKind::Recruited, Some(90_001), true);
        bench.decide_for(&OTHERS, 8_000);
        assert!(bench.proposals().is_empty(), "a lapse may come yet");
        bench.decide_for(&OTHERS, 60_000);
        let want = if asks { vec!["RequestApproval".to_owned()] } else { Vec::new() };
        assert_eq!(bench.proposals(), want);
        assert!(bench.lines.len() < 8, "{:#?}", bench.lines);
        if !asks {
            continue;
        }
        assert_eq!(bench.operation().approval.as_ref().unwrap().candidate, name("c"));
        answer(&mut bench, true);
        bench.decide_for(&OTHERS, TICK);
        assert_eq!((bench.proposals(), bench.holder()), (vec!["GrantRole".to_owned()], "c"));
    }
}

#[test]
fn a_denial_stands_and_nobody_else_is_asked_about() {
    let mut bench = failing(ReplicationMode::Lease, OnLossBoundViolation::Ask);
    bench.receipt("b", FenceAckKind::Recruited, Some(90_000), true);
    bench.receipt("c", FenceAckKind::Recruited, Some(90_001), true);
    bench.decide_for(&OTHERS, 9_000);
    answer(&mut bench, false);
    bench.proposals();
    bench.decide_for(&OTHERS, 60_000);
    assert!(bench.proposals().is_empty());
}

#[test]
fn the_loss_stops_growing_once_the_old_primary_is_fenced_so_approvers_have_time() {
    let mut spec = spec(ReplicationMode::Lease);
    spec.policy.loss_bound.max_ms = 0;
    let mut bench = Bench::established(spec);
    bench.open_fence(FenceKind::Failover { verdict: "operator".into(), to: None });
    bench.now += 400;
    bench.receipt("a", FenceAckKind::Stopped, None, true);
    bench.receipt("b", FenceAckKind::Recruited, Some(90_000), true);
    bench.receipt("c", FenceAckKind::Recruited, Some(90_001), true);
    bench.decide_for(&OTHERS, 9_000);
    assert_eq!(bench.proposals(), ["RequestApproval"]);
    let asked = bench.operation().approval.as_ref().unwrap().loss;
    assert_eq!(asked.ms, Some(400), "from the last watermark to the stop, on its own clock");
    bench.decide_for(&OTHERS, 60_000);
    answer(&mut bench, true);
    bench.decide_for(&OTHERS, TICK);
    assert_eq!((bench.proposals(), bench.holder()), (vec!["GrantRole".to_owned()], "c"));
}

fn wished(mode: ReplicationMode, to: &str) -> Bench {
    let mut bench = Bench::established(spec(mode));
    let to = Some(name(to));
    bench.open_fence(FenceKind::Failover { verdict: "operator".into(), to });
    bench.receipt("a", FenceAckKind::Stopped, None, true);
    bench.receipt("b", FenceAckKind::Recruited, Some(100_000), true);
    bench
}

#[test]
fn who_is_wished_for_in_a_failover_is_waited_for_and_taken_before_an_equal() {
    let mut bench = wished(ReplicationMode::Lease, "c");
    bench.decide_for(&OTHERS, 2_000);
    assert!(bench.proposals().is_empty(), "c is on its way");
    bench.receipt("c", FenceAckKind::Recruited, Some(100_000), true);
    bench.decide_for(&OTHERS, TICK);
    assert_eq!((bench.proposals(), bench.holder()), (vec!["GrantRole".to_owned()], "c"));
}

#[test]
fn who_is_wished_for_and_does_not_come_is_not_waited_for_long() {
    let mut bench = wished(ReplicationMode::Lease, "c");
    bench.decide_for(&OTHERS, 4_000);
    assert_eq!((bench.proposals()[0].as_str(), bench.holder()), ("GrantRole", "b"));
    // One that is not even heard of, not at all.
    let mut bench = wished(ReplicationMode::Lease, "c");
    bench.decide_for(&["b"], 1_000);
    assert_eq!((bench.proposals()[0].as_str(), bench.holder()), ("GrantRole", "b"));
}

#[test]
fn a_wish_never_costs_an_acknowledged_row() {
    let behind = || {
        let mut bench = wished(ReplicationMode::Quorum, "c");
        bench.receipt("c", FenceAckKind::Recruited, Some(90_000), true);
        bench.decide_for(&OTHERS, TICK);
        assert_eq!((bench.proposals(), bench.holder()), (vec!["OrderFetch".to_owned()], "a"));
        bench
    };
    // What it fetches in time counts.
    let mut bench = behind();
    bench.receipt("c", FenceAckKind::Recruited, Some(100_000), true);
    bench.decide_for(&OTHERS, TICK);
    assert_eq!((bench.proposals(), bench.holder()), (vec!["GrantRole".to_owned()], "c"));
    assert_eq!(bench.operation().complete, Some(CompletenessProof::Recruits));
    // The cluster waits for the wished candidate no longer than for any other.
    let mut bench = behind();
    bench.decide_for(&OTHERS, 5_100);
    assert_eq!((bench.proposals(), bench.holder()), (vec!["GrantRole".to_owned()], "b"));
    assert_eq!(bench.operation().complete, Some(CompletenessProof::Recruits));
}

#[test]
fn a_wish_for_whoever_cannot_be_primary_is_refused_and_nothing_is_fenced() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    for (wished, why) in [("a", "a is already the primary"), ("d", "d is not declared")] {
        let kind = FenceKind::Failover { verdict: "operator".into(), to: Some(name(wished)) };
        let (seen, reason) = (bench.role().epoch, "a test".to_owned());
        let reply = bench.apply(StateCommand::Role(
            service(),
            RoleCommand::OpenFence { kind, seen, reason: reason.into() },
        ));
        let Reply::Rejected(refused) = reply else { panic!("{wished}: {reply:?}") };
        assert!(refused.to_string().contains(why), "{refused}");
        assert!(bench.role().fence.is_none());
    }
}

#[test]
fn a_primary_without_an_heir_gets_its_role_back_at_once() {
    let mut spec = spec(ReplicationMode::Lease);
    spec.instances[1..].iter_mut().for_each(|one| one.priority = 0);
    spec.policy.survive = crate::spec::SurvivalTarget::Instance;
    let mut bench = Bench::established(spec);
    bench.open_fence(FenceKind::Failover { verdict: "operator".into(), to: None });
    bench.receipt("a", FenceAckKind::Stopped, Some(90_000), true);
    bench.decide_for(&["a", "b", "c"], 500);
    assert_eq!((bench.proposals(), bench.holder()), (vec!["GrantRole".to_owned()], "a"));
}
