//! Tests which standbys are eligible for reads as their health and lag change over time.
#![allow(clippy::unwrap_used)]
use super::*;
use crate::id::Epoch;
use crate::role::Position;
use crate::role::condition::InstanceCondition;
use crate::role::observe::{LoginProbeResult, WalReceiverStatus};

fn standby(lag: u64) -> InstanceStatusReport {
    InstanceStatusReport {
        run_state: ServerRunState::Standby,
        replay_lag_bytes: lag,
        receiver: Some(WalReceiverStatus { upstream: None, is_streaming: true, silent_ms: 0 }),
        probe: LoginProbeResult::Answered(1),
        health_check_address: ":8008".into(),
        ..InstanceStatusReport::default()
    }
}

fn at(ms: u64) -> ClockReading {
    ClockReading::at_us(ms * 1_000)
}

/// Looks at `seen`, said at this moment.
fn poll(judge: &mut ReadFitnessTracker, seen: &InstanceStatusReport, ms: u64) -> bool {
    let fact = InstanceReportState {
        observation: seen.clone(),
        received_at: at(ms),
        disconnected_at: None,
        wake_sent_at: None,
    };
    judge.update(Some(&fact), None, at(ms));
    judge.fitness().is_some_and(|fitness| fitness.reads)
}

/// One that another leader counted out.
fn out() -> ReadFitnessTracker {
    ReadFitnessTracker::resume(Some(ReadFitness::default()))
}

/// One that takes reads, at 1,000 ms.
fn counted() -> ReadFitnessTracker {
    let mut judge = out();
    assert!(!poll(&mut judge, &standby(0), 0));
    assert!(poll(&mut judge, &standby(0), 1_000));
    judge
}

#[test]
fn a_standby_that_is_well_for_a_while_takes_reads() {
    let mut judge = out();
    assert!(!poll(&mut judge, &standby(0), 0));
    assert!(!poll(&mut judge, &standby(0), 999));
    assert!(poll(&mut judge, &standby(0), 1_000));
    assert_eq!(judge.fitness().unwrap().check, ":8008");
    // One fault in between begins the wait anew.
    let mut judge = out();
    poll(&mut judge, &standby(0), 0);
    poll(&mut judge, &standby(MAX_READ_LAG_BYTES), 500);
    assert!(!poll(&mut judge, &standby(0), 1_400));
    assert!(poll(&mut judge, &standby(0), 2_400));
}

#[test]
fn what_is_no_standby_is_out_at_once_and_what_may_pass_only_if_it_lasts() {
    for run_state in [
        ServerRunState::Down,
        ServerRunState::Starting,
        ServerRunState::Primary,
        ServerRunState::Stopping,
        ServerRunState::Rebuilding,
    ] {
        let seen = InstanceStatusReport { run_state, ..standby(0) };
        assert!(!poll(&mut counted(), &seen, 1_001), "{run_state:?}");
    }
    let silent = InstanceStatusReport { receiver: None, ..standby(0) };
    let failed = LoginProbeResult::Failed { since_ms: 9_000, reason: "no".into() };
    let poor = [
        standby(MAX_READ_LAG_BYTES + 1),
        silent,
        InstanceStatusReport { probe: failed, ..standby(0) },
    ];
    for seen in &poor {
        let mut judge = counted();
        assert!(poll(&mut judge, seen, 2_000) && poll(&mut judge, seen, 3_999));
        assert!(!poll(&mut judge, seen, 4_000), "{seen:?}");
        // A moment without it, and the wait is begun anew.
        let mut judge = counted();
        assert!(poll(&mut judge, seen, 2_000) && poll(&mut judge, &standby(0), 3_000));
        assert!(poll(&mut judge, seen, 4_500), "{seen:?}");
    }
}

/// Its data ages though it has received everything.
#[test]
fn a_standby_that_replays_nothing_is_out_at_once_and_back_when_it_does() {
    let detail = "why".to_owned();
    let paused = InstanceCondition::new(ConditionKind::ReplayPaused, 0, detail);
    let paused = InstanceStatusReport { conditions: vec![paused], ..standby(0) };
    let mut judge = counted();
    assert!(!poll(&mut judge, &paused, 1_001));
    assert!(!poll(&mut judge, &standby(0), 2_000) && poll(&mut judge, &standby(0), 3_000));
}

#[test]
fn a_lag_between_the_bounds_changes_nothing() {
    let between = standby(READMIT_LAG_BYTES + 1);
    let mut judge = counted();
    assert!((1_000..20_000).step_by(500).all(|ms| poll(&mut judge, &between, ms)));
    let mut judge = out();
    assert!((0..20_000).step_by(500).all(|ms| !poll(&mut judge, &between, ms)));
}

#[test]
fn what_is_not_known_any_more_stays_as_it_was() {
    let mut judge = counted();
    assert!(!judge.update(None, None, at(100_000)));
    let old = InstanceReportState {
        observation: standby(u64::MAX),
        received_at: at(1_000),
        disconnected_at: None,
        wake_sent_at: None,
    };
    assert!(!judge.update(Some(&old), None, at(1_000 + MAX_REPORT_AGE.as_ms() + 1)));
    let lost = InstanceReportState {
        observation: standby(u64::MAX),
        received_at: at(9_000),
        disconnected_at: Some(at(9_000)),
        wake_sent_at: None,
    };
    assert!(!judge.update(Some(&lost), None, at(9_000)));
    assert!(judge.fitness().unwrap().reads);
    // A new leader goes on from what was said before it.
    let mut next = ReadFitnessTracker::resume(judge.fitness().cloned());
    assert!(poll(&mut next, &standby(0), 50_000));
}

/// A leader that was started a moment ago must not judge early: nodes that know more believe its
/// word.
#[test]
fn a_new_instance_has_no_fitness_until_its_first_conclusive_observation() {
    let silent = InstanceStatusReport { receiver: None, ..standby(0) };
    let mut judge = ReadFitnessTracker::default();
    assert!(!judge.update(None, None, at(0)) && judge.fitness().is_none());
    assert!(!poll(&mut judge, &silent, 0) && judge.fitness().is_none());
    assert!(!poll(&mut judge, &silent, 1_999) && judge.fitness().is_none());
    let mut same = judge.clone();
    assert!(poll(&mut same, &standby(0), 1_999));
    assert!(!poll(&mut judge, &silent, 2_000) && judge.fitness().is_some());
    let mut judge = ReadFitnessTracker::default();
    let down = InstanceStatusReport { run_state: ServerRunState::Down, ..standby(0) };
    assert!(!poll(&mut judge, &down, 0) && judge.fitness().is_some());
}

#[test]
fn lag_is_reported_in_powers_of_two_so_that_few_changes_cause_updates() {
    let mut judge = counted();
    let mut news = 0;
    for lag in (0..10_000_000_u64).step_by(1_000) {
        let fact = InstanceReportState {
            observation: standby(lag),
            received_at: at(1_000),
            disconnected_at: None,
            wake_sent_at: None,
        };
        news += u32::from(judge.update(Some(&fact), None, at(1_000)));
    }
    assert_eq!((judge.fitness().unwrap().lag_bytes, news), (16 << 20, 8));
    let weights = [0, 1 << 20, 2 << 20, READMIT_LAG_BYTES, MAX_READ_LAG_BYTES]
        .map(|lag_bytes| ReadFitness { lag_bytes, ..ReadFitness::default() }.weight());
    assert_eq!(weights, [100, 100, 50, 50, 10]);
}

#[test]
fn wal_that_has_not_even_arrived_counts_as_lag() {
    let mut judge = counted();
    let end = |end| Position { epoch: Epoch::NONE, end: Lsn(end), timeline: 1 };
    let stalled = InstanceStatusReport { position: Some(end(1 << 20)), ..standby(0) };
    let fact = |ms| InstanceReportState {
        observation: stalled.clone(),
        received_at: at(ms),
        disconnected_at: None,
        wake_sent_at: None,
    };
    for ms in [2_000, 4_000] {
        judge.update(Some(&fact(ms)), Some(Lsn(309 << 20)), at(ms));
    }
    let fitness = judge.fitness().unwrap();
    assert_eq!((fitness.reads, fitness.lag_bytes), (false, 512 << 20));
}

#[test]
fn a_stream_that_brings_nothing_for_long_is_none() {
    let mut judge = counted();
    let receiver = Some(WalReceiverStatus { upstream: None, is_streaming: true, silent_ms: 9_000 });
    let silent = InstanceStatusReport { receiver, ..standby(0) };
    assert!(poll(&mut judge, &silent, 2_000));
    assert!(!poll(&mut judge, &silent, 4_000));
}

#[test]
fn wal_that_the_upstream_has_only_announced_counts_as_lag() {
    let mut judge = counted();
    let behind = InstanceStatusReport { unreceived_bytes: 10 << 20, ..standby(10 << 20) };
    poll(&mut judge, &behind, 2_000);
    assert!(!poll(&mut judge, &behind, 4_000));
}
