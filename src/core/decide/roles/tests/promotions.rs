//! Tests slow promotions, where the first commit of the new primary waits for an instance that is
//! still in recovery.

use super::bench::*;
use crate::role::FenceAckKind;
use crate::role::condition::{ConditionKind, InstanceCondition};
use crate::role::observe::{
    InstanceStatusReport, LoginProbeResult, PeerReachability, ServerRunState,
};
use crate::spec::ReplicationMode;

const ALL: [&str; 3] = ["a", "b", "c"];

/// `a` is dead, and `b` is granted.
fn granted() -> Bench {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.says("a", |seen| seen.run_state = ServerRunState::Down);
    bench.decide_for(&ALL, TICK);
    bench.receipt("a", FenceAckKind::Stopped, None, true);
    for who in ["b", "c"] {
        bench.receipt(who, FenceAckKind::Recruited, Some(90_000), true);
    }
    bench.decide_for(&ALL, 200);
    assert_eq!((bench.proposals().pop().as_deref(), bench.holder()), (Some("GrantRole"), "b"));
    bench
}

fn waits_for_c(run: ServerRunState) -> Bench {
    let mut bench = granted();
    bench.says("b", |seen| seen.run_state = ServerRunState::Primary);
    bench.says("c", |seen| seen.run_state = run);
    bench
}

fn is_fenced_within(bench: &mut Bench, fresh: &[&str], ms: u64) -> bool {
    (0..ms / TICK).any(|_| {
        bench.decide_for(fresh, TICK);
        bench.role().fence.is_some()
    })
}

#[test]
fn a_primary_that_waits_for_a_recovering_standby_stays_and_the_wait_is_reported() {
    for run in [ServerRunState::Starting, ServerRunState::Rebuilding] {
        let mut bench = waits_for_c(run);
        assert!(!is_fenced_within(&mut bench, &ALL, 120_000), "{:#?}", bench.lines);
        let said = bench.lines.last().unwrap();
        assert!(
            said.contains("the first commit on b is waiting for c to finish recovery"),
            "{said}"
        );
        bench.says("c", |seen| seen.run_state = ServerRunState::Standby);
        assert!(!is_fenced_within(&mut bench, &ALL, 14_000));
        assert!(is_fenced_within(&mut bench, &ALL, 12_000), "c runs and gets no stream from b");
    }
}

#[test]
fn a_recovery_that_cannot_help_the_first_commit_delays_no_failover() {
    type Change = fn(&mut InstanceStatusReport);
    let cases: [(&str, Change); 4] = [
        ("b", |seen| seen.run_state = ServerRunState::Down),
        ("b", |seen| {
            seen.probe = LoginProbeResult::Failed { since_ms: 9_000, reason: String::new() }
        }),
        ("c", |seen| seen.peer_probes.iter_mut().for_each(|it| it.last_answer_age_ms = None)),
        ("c", |seen| {
            let (kind, detail) = (ConditionKind::StartsFail, String::new());
            seen.conditions.push(InstanceCondition::new(kind, 0, detail));
        }),
    ];
    for (case, (who, change)) in cases.into_iter().enumerate() {
        let mut bench = waits_for_c(ServerRunState::Starting);
        bench.says(who, change);
        assert!(is_fenced_within(&mut bench, &ALL, 26_000), "{case}: {:#?}", bench.lines);
    }
}

#[test]
fn the_standbys_of_a_late_primary_get_the_whole_timeout() {
    let mut bench = granted();
    assert!(!is_fenced_within(&mut bench, &ALL, 14_000));
    bench.says("b", |seen| seen.run_state = ServerRunState::Primary);
    assert!(!is_fenced_within(&mut bench, &ALL, 14_000), "{:#?}", bench.lines);
}

#[test]
fn a_starting_candidate_is_replaced_if_another_instance_could_take_over() {
    let mut bench = granted();
    bench.says("b", |seen| seen.run_state = ServerRunState::Starting);
    assert!(is_fenced_within(&mut bench, &ALL, 26_000), "{:#?}", bench.lines);
}

#[test]
fn the_only_candidate_gets_more_time_for_its_start_with_each_grant() {
    let mut bench = granted();
    for within_ms in [60_000, 300_000] {
        bench.says("b", |seen| seen.run_state = ServerRunState::Starting);
        assert!(!is_fenced_within(&mut bench, &["b"], within_ms), "{:#?}", bench.lines);
        assert!(is_fenced_within(&mut bench, &["b"], 26_000), "a start may hang");
        bench.says("b", |seen| seen.run_state = ServerRunState::Down);
        bench.receipt("b", FenceAckKind::Stopped, Some(90_000), true);
        bench.hear("b");
        bench.reopen("b");
        bench.decide_for(&["b"], 10_000);
        assert!(bench.role().fence.is_none() && bench.holder() == "b", "{:#?}", bench.lines);
    }
}

/// Silences the candidate, and returns the time until its fence. The next candidate is then granted.
fn silence_candidate(bench: &mut Bench, refused: bool) -> u64 {
    let (holder, began) = (bench.holder().to_owned(), bench.now);
    let others = Vec::from_iter(ALL.into_iter().filter(|who| *who != holder));
    let sight = PeerReachability {
        instance: name(&holder),
        last_answer_age_ms: Some(5_000),
        refused,
        last_attempt_age_ms: 0,
    };
    for who in &others {
        bench.says(who, |seen| (seen.receiver, seen.peer_probes) = (None, vec![sight.clone()]));
    }
    assert!(is_fenced_within(bench, &others, 15_000), "{:#?}", bench.lines);
    let took_ms = bench.now - began;
    for who in &others {
        bench.says(who, |seen| seen.run_state = ServerRunState::Standby);
        bench.receipt(who, FenceAckKind::Recruited, Some(90_000), true);
    }
    bench.receipt(&holder, FenceAckKind::Stopped, Some(90_000), true);
    while bench.role().fence.is_some() {
        assert!(bench.now < began + 30_000, "{:#?}", bench.lines);
        bench.decide_for(&ALL, TICK);
    }
    took_ms
}

#[test]
fn each_failed_promotion_gives_a_silent_candidate_more_time_unless_its_port_is_closed() {
    let mut bench = granted();
    let first_ms = silence_candidate(&mut bench, false);
    assert!(first_ms <= 650, "{first_ms}");
    let extra_ms = [(); 5].map(|()| silence_candidate(&mut bench, false) - first_ms);
    assert_eq!(extra_ms, [600, 1_800, 4_200, 9_000, 9_000]);
    assert_eq!(silence_candidate(&mut bench, true), first_ms);
    assert!(!is_fenced_within(&mut bench, &ALL, 59_000), "a slow promotion gets longer too");
    assert!(is_fenced_within(&mut bench, &ALL, 12_000), "{:#?}", bench.lines);
}
