//! Tests that failure detection distinguishes a slow primary from a dead one.

use super::bench::*;
use crate::authz::Principal;
use crate::command::{RoleCommand, StateCommand};
use crate::decide::facts::LeaderObservations;
use crate::decide::roles::verdict::{self, PrimaryHealthVerdict};
use crate::role::condition::{ConditionKind, InstanceCondition};
use crate::role::observe::{
    InstanceStatusReport, LoginProbeResult, PeerReachability, ServerRunState, TestCommitStatus,
    WalReceiverStatus,
};
use crate::role::{FenceAckKind, Lsn};
use crate::spec::{DetectionTimeouts, ReplicationMode};
use crate::time::Micros;

const NOW: u64 = 100_000;
const PATIENT: DetectionTimeouts =
    DetectionTimeouts { silent_host_ms: 2_500, stalled_disk_ms: 20_000, no_login_ms: 30_000 };

fn failing(since_ms: u64) -> InstanceStatusReport {
    let probe = LoginProbeResult::Failed { since_ms, reason: "no login yet".to_owned() };
    InstanceStatusReport {
        run_state: ServerRunState::Primary,
        probe,
        ..InstanceStatusReport::default()
    }
}

/// A standby that heard WAL of `a`, and an answer of its address, so long ago.
fn standby(wal_ms: u64, answered_ms: u64, refused: bool) -> InstanceStatusReport {
    let receiver = Some(WalReceiverStatus {
        upstream: Some(name("a")),
        is_streaming: true,
        silent_ms: wal_ms,
    });
    let sight = PeerReachability {
        instance: name("a"),
        last_answer_age_ms: Some(answered_ms),
        refused,
        last_attempt_age_ms: 0,
    };
    InstanceStatusReport {
        run_state: ServerRunState::Standby,
        receiver,
        peer_probes: vec![sight],
        ..InstanceStatusReport::default()
    }
}

fn found(
    detection: DetectionTimeouts,
    own: Option<(InstanceStatusReport, u64)>,
    other: &InstanceStatusReport,
) -> PrimaryHealthVerdict {
    let (mut spec, mut facts) = (spec(ReplicationMode::Quorum), LeaderObservations::default());
    spec.policy.detection = detection;
    if let Some((own, age_ms)) = own {
        facts.record_observation(&service(), &name("a"), own, Micros::from_ms(age_ms), at(NOW));
    }
    for who in ["b", "c"] {
        facts.record_observation(&service(), &name(who), other.clone(), Micros(0), at(NOW));
    }
    verdict::diagnose_primary(&spec, &service(), &name("a"), &facts, at(NOW)).verdict
}

#[test]
fn each_sign_of_life_outranks_failing_logins_until_the_time_of_the_policy() {
    let commit = |age_ms, returned| Some(TestCommitStatus { age_ms, succeeded: Some(returned) });
    for (detection, frozen_ms, alive_ms) in
        [(DetectionTimeouts::default(), 700, 10_000), (PATIENT, 2_600, 30_000)]
    {
        for (is_postmaster_active, canary, wal_ms, limit_ms) in [
            (true, None, 60_000, alive_ms),
            (false, commit(200, true), 60_000, alive_ms),
            (false, None, 100, alive_ms),
            (false, None, 60_000, frozen_ms),
            // These are older than the trouble, or no success.
            (false, commit(3_000, true), 3_000, frozen_ms),
            (false, commit(200, false), 60_000, frozen_ms),
        ] {
            let after = |since_ms| {
                let own = InstanceStatusReport {
                    is_postmaster_active,
                    test_commit: canary.clone(),
                    ..failing(since_ms)
                };
                found(detection, Some((own, 0)), &standby(wal_ms, 60_000, false))
            };
            assert_eq!(
                [after(limit_ms - 1), after(limit_ms)],
                [PrimaryHealthVerdict::Healthy, PrimaryHealthVerdict::PrimaryStalled],
                "{is_postmaster_active} {canary:?} {wal_ms}"
            );
        }
    }
}

#[test]
fn a_silent_agent_beside_slow_logins_is_no_dead_host_while_wal_arrives() {
    let after = |wal_ms| found(DetectionTimeouts::default(), None, &standby(wal_ms, 5_000, false));
    assert_eq!(after(100), PrimaryHealthVerdict::PrimaryUnreachableButReplicating);
    assert_eq!(after(900), PrimaryHealthVerdict::PrimaryHostSilent);
}

#[test]
fn the_policy_sets_the_wait_for_a_silent_host_and_a_stalled_disk_but_not_for_a_dead_process() {
    let well = || InstanceStatusReport {
        run_state: ServerRunState::Primary,
        ..InstanceStatusReport::default()
    };
    // A new leader has never heard the primary's agent.
    for has_heard in [true, false] {
        let silent = |ms, refused| {
            found(PATIENT, has_heard.then(|| (well(), ms)), &standby(ms, ms, refused))
        };
        assert_eq!(silent(2_499, false), PrimaryHealthVerdict::NotEnoughObservers);
        assert_eq!(silent(2_500, false), PrimaryHealthVerdict::PrimaryHostSilent);
        assert_eq!(silent(601, true), PrimaryHealthVerdict::PrimaryHostSilent);
    }
    let own = |seen| found(PATIENT, Some((seen, 0)), &standby(0, 0, false));
    assert_eq!(
        own(InstanceStatusReport { run_state: ServerRunState::Down, ..well() }),
        PrimaryHealthVerdict::PrimaryProcessDead
    );
    for (since_ms, want) in
        [(20_000, PrimaryHealthVerdict::Healthy), (20_050, PrimaryHealthVerdict::PrimaryStalled)]
    {
        let stall = InstanceCondition::new(ConditionKind::DiskStalled, since_ms, "");
        assert_eq!(own(InstanceStatusReport { conditions: vec![stall], ..well() }), want);
    }
}

#[test]
fn the_load_that_stalled_one_primary_takes_the_role_from_no_other_but_a_death_does() {
    const ALL: [&str; 3] = ["a", "b", "c"];
    let overloaded = |seen: &mut InstanceStatusReport| {
        (seen.run_state, seen.probe, seen.is_postmaster_active) =
            (ServerRunState::Primary, failing(10_000).probe, true);
    };
    for is_promoted in [true, false] {
        let mut spec = spec(ReplicationMode::Lease);
        spec.policy.failover_cooldown_ms = 600_000;
        let mut bench = Bench::established(spec);
        bench.says("a", overloaded);
        bench.decide_for(&ALL, TICK);
        bench.receipt("a", FenceAckKind::Stopped, None, true);
        for who in ["b", "c"] {
            bench.receipt(who, FenceAckKind::Recruited, Some(90_000), true);
        }
        bench.decide_for(&ALL, 200);
        assert_eq!(bench.holder(), "b");
        if is_promoted {
            let (service, epoch) = (service(), bench.role().epoch);
            let record = StateCommand::Role(
                service,
                RoleCommand::RecordPromotion { epoch, timeline: 2, switch: Lsn(1) },
            );
            bench.apply_as(&Principal::cluster_identity(), record);
        }
        bench.proposals();
        bench.says("b", overloaded);
        bench.decide_for(&ALL, 20_000);
        assert!(!bench.proposals().contains(&"OpenFence".to_owned()), "{:#?}", bench.lines);
        assert!(bench.lines.iter().any(|line| line.contains("the workload is the likely cause")));
        bench.says("b", |seen| seen.run_state = ServerRunState::Down);
        bench.decide_for(&ALL, 3 * TICK);
        assert!(bench.proposals().contains(&"OpenFence".to_owned()), "{:#?}", bench.lines);
    }
}

#[test]
fn a_stalled_postgresql_whose_standbys_lag_is_fenced_because_its_restart_needs_no_approval() {
    const ALL: [&str; 3] = ["a", "b", "c"];
    let mut bench = Bench::established(spec(ReplicationMode::Lease));
    for who in ["b", "c"] {
        bench.agents.get_mut(who).unwrap().starves = true;
    }
    bench.run(6_000);
    bench.proposals();
    bench.says("a", |seen| (seen.probe, seen.is_postmaster_active) = (failing(10_000).probe, true));
    bench.decide_for(&ALL, 2 * TICK);
    assert_eq!(bench.proposals(), ["OpenFence"], "{:#?}", bench.lines);
}
