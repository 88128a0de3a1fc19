//! Tests how the Raft leader monitors a primary while no role change is in progress: when it starts
//! fencing, and how the set of synchronous standbys follows the standbys that stream.

use super::bench::*;
use crate::command::{RoleCommand, SessionCommand, StateCommand};
use crate::role::observe::{InstanceStatusReport, PeerReachability, ServerRunState};
use crate::role::{FenceAckKind, FenceKind, RoleChangePhase};
use crate::spec::{OnTooFewSyncStandbys, ReplicationMode};

const ALL: [&str; 3] = ["a", "b", "c"];

fn dead(seen: &mut InstanceStatusReport) {
    seen.run_state = ServerRunState::Down;
    seen.senders.clear();
}

fn pause(bench: &mut Bench, paused: bool) {
    let (service, reason) = (service(), "by hand".to_owned());
    bench.apply(StateCommand::Role(
        service,
        RoleCommand::SetPause { paused, reason: reason.into() },
    ));
}

#[test]
fn a_paused_service_is_left_alone_until_it_is_resumed() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    pause(&mut bench, true);
    bench.says("a", dead);
    bench.decide_for(&ALL, 5_000);
    assert!(bench.proposals().is_empty());
    assert!(bench.lines.iter().any(|line| line.contains("paused")), "{:?}", bench.lines);
    pause(&mut bench, false);
    bench.decide_for(&ALL, TICK);
    assert_eq!(bench.proposals(), ["OpenFence"]);

    let mut first = Bench::new(spec(ReplicationMode::Quorum));
    pause(&mut first, true);
    first.decide_for(&[], 5_000);
    assert!(first.proposals().is_empty());
}

#[test]
fn a_fence_is_opened_only_if_somebody_could_follow() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.says("a", dead);
    bench.decide_for(&["a", "b"], 5_000);
    // c was fresh for its last 600 ms, so look at what happens with it silent from the start.
    let mut alone = Bench::established(spec(ReplicationMode::Quorum));
    alone.decide_for(&["a", "b"], 700);
    alone.proposals();
    alone.says("a", dead);
    alone.decide_for(&["a", "b"], 5_000);
    assert!(alone.proposals().is_empty(), "two of two must be reached");
    assert!(
        alone.lines.iter().any(|line| line.contains("a failover must reach")),
        "{:?}",
        alone.lines
    );
    assert!(alone.lines.len() < 4, "{:#?}", alone.lines);
    alone.decide_for(&ALL, TICK);
    assert_eq!(alone.proposals(), ["OpenFence"]);
    assert_eq!(bench.proposals(), ["OpenFence"]);

    let mut lease = Bench::established(spec(ReplicationMode::Lease));
    lease.decide_for(&["a"], 700);
    lease.says("a", dead);
    lease.decide_for(&["a"], 5_000);
    assert!(lease.proposals().is_empty(), "nobody to follow");
    lease.decide_for(&["a", "c"], TICK);
    assert_eq!(lease.proposals(), ["OpenFence"]);
}

#[test]
fn a_dead_primary_that_nobody_can_follow_is_granted_again_if_it_does_not_help_itself() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.decide_for(&["a"], 700);
    bench.says("a", dead);
    bench.decide_for(&["a"], 9_900);
    assert!(bench.proposals().is_empty(), "a restart in place needs no fence");
    bench.decide_for(&["a"], 200);
    assert_eq!(bench.proposals(), ["OpenFence"]);
    bench.receipt("a", FenceAckKind::Stopped, None, true);
    bench.decide_for(&["a"], 5_100);
    assert_eq!((bench.proposals(), bench.holder()), (vec!["GrantRole".to_owned()], "a"));

    // Without a proof of the primary's end, people are asked. The question is about the old
    // primary, because no other candidate is left.
    let mut unseen = Bench::established(spec(ReplicationMode::Quorum));
    unseen.open_fence(FenceKind::Failover { verdict: "operator".into(), to: None });
    unseen.receipt("a", FenceAckKind::Stopped, None, false);
    unseen.decide_for(&["a"], 4_900);
    assert!(unseen.proposals().is_empty());
    unseen.decide_for(&["a"], 5_000);
    assert_eq!(unseen.proposals(), ["RequestApproval"]);
    let asked = unseen.operation().approval.clone().unwrap();
    assert!(asked.without_out && asked.candidate == name("a"), "{asked:?}");
    let (service, reason) = (service(), "yes".to_owned());
    let (approval, granted) = (asked.id, true);
    unseen.apply(StateCommand::Role(
        service,
        RoleCommand::AnswerApproval { approval, granted, reason: reason.into() },
    ));
    unseen.decide_for(&["a"], 600);
    assert_eq!((unseen.proposals(), unseen.holder()), (vec!["GrantRole".to_owned()], "a"));
}

#[test]
fn a_lapsed_primary_is_granted_again_at_once_where_nobody_else_is_left() {
    let mut bench = Bench::established(spec(ReplicationMode::Lease));
    for gone in ["b", "c"] {
        bench.agents.get_mut(gone).unwrap().cut = true;
    }
    bench.run(2_000);
    assert!(bench.proposals().iter().all(|it| it != "OpenFence"));
    let session = bench.role().lease.as_ref().unwrap().session;
    let nonce = bench.state.sessions()[&session].nonce;
    let by = crate::authz::Principal::new(crate::authz::AccessRole::Agent, "s/a");
    bench.apply_as(&by, StateCommand::Session(SessionCommand::Close { session, nonce }));
    bench.run(12_000);
    assert!(bench.proposals().contains(&"GrantRole".to_owned()), "{:#?}", bench.lines);
    assert_eq!((bench.holder(), bench.open()), ("a", vec!["a"]));
}

#[test]
fn approval_is_requested_when_an_instance_needed_for_a_proof_stays_unreachable() {
    use crate::spec::OnLossBoundViolation;
    for (violation, asks) in
        [(OnLossBoundViolation::Ask, true), (OnLossBoundViolation::Refuse, false)]
    {
        let mut spec = spec(ReplicationMode::Quorum);
        spec.policy.loss_bound.on_violation = violation;
        let mut bench = Bench::established(spec);
        for gone in ["a", "c"] {
            bench.agents.get_mut(gone).unwrap().cut = true;
        }
        bench.run(29_000);
        assert!(bench.proposals().is_empty(), "they may come back");
        bench.run(7_000);
        let want: &[&str] = if asks { &["OpenFence", "RequestApproval"] } else { &[] };
        assert_eq!(bench.proposals(), want, "{:#?}", bench.lines);
    }
}

#[test]
fn who_was_stopped_in_order_has_the_grace_to_come_back() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.says("a", |seen| {
        dead(seen);
        seen.was_stopped_cleanly = true;
    });
    bench.decide_for(&ALL, 10_000);
    assert!(bench.proposals().is_empty());
    bench.decide_for(&ALL, 100);
    assert_eq!(bench.proposals(), ["OpenFence"]);
}

#[test]
fn lowered_synchronous_commit_is_reported_and_changes_nothing_else() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.says("a", |seen| {
        seen.sync_commit_tampering = "synchronous_commit = off for \"app\"".to_owned()
    });
    bench.decide_for(&ALL, 3_000);
    assert!(bench.proposals().iter().all(|it| it != "OpenFence"));
    let reported =
        |bench: &Bench| bench.lines.iter().filter(|line| line.contains("SyncSetTampered")).count();
    assert_eq!(reported(&bench), 1, "{:?}", bench.lines);
    bench.says("a", |seen| seen.sync_commit_tampering.clear());
    bench.decide_for(&ALL, 1_000);
    bench.says("a", dead);
    bench.decide_for(&ALL, TICK);
    assert_eq!(bench.proposals().last().map(String::as_str), Some("OpenFence"));
}

#[test]
fn who_comes_up_or_goes_down_for_longer_than_the_grace_is_replaced() {
    for run in [ServerRunState::Starting, ServerRunState::Stopping] {
        let mut bench = Bench::established(spec(ReplicationMode::Quorum));
        bench.says("a", |seen| {
            dead(seen);
            seen.run_state = run;
        });
        bench.decide_for(&ALL, 10_000);
        assert!(bench.proposals().is_empty());
        let said = |word: &str| bench.lines.iter().any(|line| line.contains(word));
        assert!(said("PrimaryRestarting") && said("10000 ms"), "{:?}", bench.lines);
        bench.decide_for(&ALL, 100);
        assert_eq!(bench.proposals(), ["OpenFence"]);

        // One that serves again in between begins anew.
        let mut back = Bench::established(spec(ReplicationMode::Quorum));
        back.says("a", |seen| seen.run_state = run);
        back.decide_for(&ALL, 9_000);
        back.says("a", |seen| seen.run_state = ServerRunState::Primary);
        back.decide_for(&ALL, 1_000);
        back.says("a", |seen| seen.run_state = run);
        back.decide_for(&ALL, 9_000);
        assert_eq!(back.proposals().iter().filter(|it| *it == "OpenFence").count(), 0);
    }
}

/// `b` is granted by a failover, and does nothing about it.
fn granted(cooldown_ms: u64) -> Bench {
    let mut spec = spec(ReplicationMode::Lease);
    spec.policy.failover_cooldown_ms = cooldown_ms;
    let mut bench = Bench::established(spec);
    bench.says("a", dead);
    bench.decide_for(&ALL, TICK);
    bench.receipt("a", FenceAckKind::Stopped, None, true);
    for who in ["b", "c"] {
        bench.receipt(who, FenceAckKind::Recruited, Some(90_000), true);
    }
    bench.decide_for(&ALL, 200);
    assert_eq!((bench.proposals().pop().as_deref(), bench.holder()), (Some("GrantRole"), "b"));
    bench
}

#[test]
fn who_was_granted_and_whose_lease_lapsed_before_it_promoted_is_not_waited_for() {
    let mut bench = granted(30_000);
    let session = bench.role().lease.as_ref().unwrap().session;
    let nonce = bench.state.sessions()[&session].nonce;
    let by = crate::authz::Principal::new(crate::authz::AccessRole::Agent, "s/b");
    bench.apply_as(&by, StateCommand::Session(SessionCommand::Close { session, nonce }));
    bench.decide_for(&ALL, 3 * TICK);
    assert_eq!(bench.proposals(), ["OpenFence"], "{:#?}", bench.lines);
}

#[test]
fn who_was_granted_and_does_not_promote_is_replaced_whatever_the_cooldown_says() {
    let mut bench = granted(600_000);
    bench.decide_for(&ALL, 14_700);
    assert!(bench.proposals().is_empty());
    bench.decide_for(&ALL, 400);
    assert_eq!(bench.proposals()[0], "OpenFence");
    assert!(matches!(bench.operation().kind, FenceKind::Failover { .. }));
}

#[test]
fn another_instance_that_fails_is_replaced_at_once() {
    let mut bench = granted(600_000);
    let epoch = bench.role().epoch;
    let (service, timeline, switch) = (service(), 2, crate::role::Lsn(1));
    bench.apply_as(
        &crate::authz::Principal::cluster_identity(),
        StateCommand::Role(service, RoleCommand::RecordPromotion { epoch, timeline, switch }),
    );
    bench.says("b", dead);
    bench.decide_for(&ALL, 3 * TICK);
    assert_eq!(bench.proposals()[0], "OpenFence");
}

#[test]
fn an_operation_is_done_when_all_stream_again_or_two_minutes_after_its_promotion() {
    for returns in [true, false] {
        let mut bench = Bench::established(spec(ReplicationMode::Quorum));
        bench.agents.get_mut("a").unwrap().cut = true;
        bench.run(10_000);
        assert_eq!(bench.operation().phase, RoleChangePhase::Repair);
        if returns {
            bench.agents.get_mut("a").unwrap().cut = false;
            bench.run(2_000);
        } else {
            bench.run(108_000);
            assert_eq!(bench.operation().phase, RoleChangePhase::Repair);
            bench.run(4_000);
        }
        assert_eq!(bench.operation().phase, RoleChangePhase::Done);
    }
}

fn members(bench: &Bench) -> (Vec<&str>, u32) {
    let set = bench.role().set.as_ref().unwrap();
    (set.members.iter().map(|name| name.as_str()).collect(), set.k)
}

#[test]
fn a_member_that_is_away_for_a_second_is_removed_and_added_when_it_streams_again() {
    let mut spec = spec(ReplicationMode::Quorum);
    spec.policy.sync_standbys = 2;
    let mut bench = Bench::established(spec);
    assert_eq!(members(&bench), (vec!["b", "c"], 2));
    bench.agents.get_mut("c").unwrap().cut = true;
    bench.run(1_000);
    assert_eq!(members(&bench), (vec!["b", "c"], 2));
    bench.run(400);
    assert_eq!(members(&bench), (vec!["b"], 1));
    bench.agents.get_mut("c").unwrap().cut = false;
    bench.run(2_000);
    assert_eq!((members(&bench), bench.open()), ((vec!["b", "c"], 2), vec!["a"]));
    assert!(bench.role().only_current_sync_set_matters());
}

#[test]
fn with_too_few_members_writes_block_or_the_promise_is_withdrawn_as_declared() {
    for (policy, want) in [
        (OnTooFewSyncStandbys::Block, (vec!["b"], 1)),
        (OnTooFewSyncStandbys::Degrade, (Vec::new(), 0)),
    ] {
        let mut spec = spec(ReplicationMode::Quorum);
        spec.policy.on_too_few_sync = policy;
        let mut bench = Bench::established(spec);
        bench.agents.get_mut("c").unwrap().cut = true;
        bench.run(3_000);
        assert_eq!(members(&bench), (vec!["b"], 1));
        bench.agents.get_mut("b").unwrap().cut = true;
        bench.run(900);
        assert_eq!(members(&bench), (vec!["b"], 1), "a moment is no reason");
        bench.run(3_000);
        assert_eq!(members(&bench), want, "{policy:?}");
        bench.agents.get_mut("c").unwrap().cut = false;
        bench.run(3_000);
        assert_eq!(members(&bench), (vec!["c"], 1), "{policy:?}");
        assert!(bench.role().only_current_sync_set_matters());
    }
}

/// None of the others reaches the primary any more, and all agents report.
fn cut_from_its_standbys(mode: ReplicationMode) -> Bench {
    let mut bench = Bench::established(spec(mode));
    bench.says("a", |seen| seen.senders.clear());
    for who in ["b", "c"] {
        bench.says(who, misses_a);
    }
    bench
}

fn misses_a(seen: &mut InstanceStatusReport) {
    let (instance, last_answer_age_ms) = (name("a"), Some(10_000));
    seen.receiver.as_mut().unwrap().is_streaming = false;
    seen.peer_probes = vec![PeerReachability {
        instance,
        last_answer_age_ms,
        refused: false,
        last_attempt_age_ms: 0,
    }];
}

#[test]
fn a_primary_that_no_standby_reaches_is_replaced_after_2_s_in_quorum_mode_only() {
    let mut bench = cut_from_its_standbys(ReplicationMode::Quorum);
    bench.decide_for(&ALL, 2_000);
    assert!(bench.proposals().is_empty(), "{:?}", bench.lines);
    bench.decide_for(&ALL, 100);
    assert_eq!(bench.proposals(), ["OpenFence"]);
    assert!(bench.lines.iter().any(|line| line.contains("PrimaryIsolated")), "{:?}", bench.lines);

    let mut lease = cut_from_its_standbys(ReplicationMode::Lease);
    lease.decide_for(&ALL, 11_000);
    assert!(lease.proposals().is_empty(), "its clients are served");
    assert!(lease.lines.iter().any(|line| line.contains("ReplicationBroken")), "{:?}", lease.lines);
}

#[test]
fn one_standby_that_reaches_its_primary_is_enough_for_it_to_stay() {
    let mut bench = cut_from_its_standbys(ReplicationMode::Quorum);
    bench.says("b", |seen| seen.peer_probes[0].last_answer_age_ms = Some(0));
    bench.decide_for(&ALL, 5_000);
    assert!(!bench.proposals().contains(&"OpenFence".to_owned()));
    // A reconnection within the two seconds is none of our business.
    let mut short = cut_from_its_standbys(ReplicationMode::Quorum);
    for _ in 0..3 {
        short.decide_for(&ALL, 1_500);
        short.says("b", |seen| seen.peer_probes[0].last_answer_age_ms = Some(0));
        short.decide_for(&ALL, TICK);
        short.says("b", misses_a);
    }
    assert!(!short.proposals().contains(&"OpenFence".to_owned()));
}

#[test]
fn a_standby_that_is_far_behind_is_reported() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.says("a", |seen| seen.position.as_mut().unwrap().end.0 += 64 << 20);
    bench.decide_for(&ALL, 250);
    assert!(bench.proposals().is_empty());
    let reported = bench.lines.iter().find(|line| line.contains("StandbyLagging"));
    assert!(reported.is_some_and(|line| line.contains("b, c")), "{:?}", bench.lines);
}
