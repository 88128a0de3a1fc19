//! Tests each row of the decision table from which the Raft leader determines whether a primary is
//! alive or dead.

use super::bench::*;
use crate::decide::facts::LeaderObservations;
use crate::decide::roles::verdict::{self, PrimaryHealthVerdict};
use crate::role::observe::{
    InstanceStatusReport, LoginProbeResult, PeerReachability, ServerRunState, WalReceiverStatus,
};
use crate::spec::ReplicationMode;
use crate::time::Micros;

const NOW: u64 = 10_000;

/// What an observer says of `a`.
fn observer(
    streams: Option<u64>,
    last_answer_age_ms: Option<u64>,
    refused: bool,
) -> InstanceStatusReport {
    let receiver = streams.map(|silent_ms| WalReceiverStatus {
        upstream: Some(name("a")),
        is_streaming: true,
        silent_ms,
    });
    // The newest attempt began 100 ms ago; an answer that is older is of one before.
    let sight = PeerReachability {
        instance: name("a"),
        last_answer_age_ms,
        refused,
        last_attempt_age_ms: 100,
    };
    InstanceStatusReport {
        run_state: ServerRunState::Standby,
        receiver,
        peer_probes: vec![sight],
        ..InstanceStatusReport::default()
    }
}

/// What a standby says that streams from `a` and never tried to reach it otherwise.
fn untried(silent_ms: u64) -> InstanceStatusReport {
    InstanceStatusReport { peer_probes: Vec::new(), ..observer(Some(silent_ms), None, false) }
}

fn sees() -> InstanceStatusReport {
    observer(Some(10), Some(10), false)
}

fn blind() -> InstanceStatusReport {
    observer(Some(5_000), Some(5_000), false)
}

/// Facts of `b` and `c`, heard so many milliseconds ago.
fn standbys(heard: &[(&str, InstanceStatusReport, u64)]) -> LeaderObservations {
    let mut facts = LeaderObservations::default();
    for (who, observation, age) in heard {
        let age = Micros::from_ms(*age);
        facts.record_observation(&service(), &name(who), observation.clone(), age, at(NOW));
    }
    facts
}

fn found(facts: &LeaderObservations) -> PrimaryHealthVerdict {
    verdict::diagnose_primary(
        &spec(ReplicationMode::Quorum),
        &service(),
        &name("a"),
        facts,
        at(NOW),
    )
    .verdict
}

#[test]
fn what_a_primarys_own_agent_says_is_believed_while_it_is_heard() {
    let failed = |since_ms| LoginProbeResult::Failed { since_ms, reason: "timeout".into() };
    let rows = [
        (
            ServerRunState::Primary,
            LoginProbeResult::Answered(1),
            false,
            PrimaryHealthVerdict::Healthy,
        ),
        (ServerRunState::Primary, LoginProbeResult::Unknown, false, PrimaryHealthVerdict::Healthy),
        (ServerRunState::Primary, failed(699), false, PrimaryHealthVerdict::Healthy),
        (ServerRunState::Primary, failed(700), false, PrimaryHealthVerdict::PrimaryStalled),
        (ServerRunState::Starting, failed(700), false, PrimaryHealthVerdict::Healthy),
        (ServerRunState::Stopping, failed(700), false, PrimaryHealthVerdict::Healthy),
        (
            ServerRunState::Down,
            LoginProbeResult::Unknown,
            false,
            PrimaryHealthVerdict::PrimaryProcessDead,
        ),
        (
            ServerRunState::Down,
            LoginProbeResult::Unknown,
            true,
            PrimaryHealthVerdict::PrimaryStopped,
        ),
    ];
    for (run_state, probe, was_stopped_cleanly, want) in rows {
        let own = InstanceStatusReport {
            run_state,
            probe,
            was_stopped_cleanly,
            ..InstanceStatusReport::default()
        };
        let facts = standbys(&[("a", own.clone(), 0), ("b", blind(), 0), ("c", blind(), 0)]);
        assert_eq!(found(&facts), want, "{own:?}");
        assert_eq!(
            want.calls_for_failover(),
            matches!(
                want,
                PrimaryHealthVerdict::PrimaryStalled | PrimaryHealthVerdict::PrimaryProcessDead
            )
        );
    }
}

#[test]
fn a_disk_that_finishes_no_write_for_3_s_is_dead_and_a_shorter_stall_changes_nothing() {
    use crate::role::condition::{ConditionKind as Kind, InstanceCondition};
    let frozen = |since_ms| LoginProbeResult::Failed { since_ms, reason: "timeout".into() };
    let well = || LoginProbeResult::Answered(1);
    let rows = [
        (Kind::DiskStalled, 3_000, well(), PrimaryHealthVerdict::Healthy),
        (Kind::DiskStalled, 3_050, well(), PrimaryHealthVerdict::PrimaryStalled),
        // Logins hang on the same disk.
        (Kind::DiskStalled, 2_900, frozen(2_900), PrimaryHealthVerdict::Healthy),
        (Kind::DiskStalled, 3_050, frozen(3_000), PrimaryHealthVerdict::PrimaryStalled),
        // Whatever else makes commits wait follows the role, or is people's to end.
        (Kind::CommitsWait, 90_000, well(), PrimaryHealthVerdict::Healthy),
        (Kind::WritesRefused, 90_000, well(), PrimaryHealthVerdict::Healthy),
        (Kind::DiskFull, 90_000, well(), PrimaryHealthVerdict::Healthy),
        (Kind::LoginRefused, 90_000, well(), PrimaryHealthVerdict::Healthy),
        (Kind::ConnectionsFull, 90_000, well(), PrimaryHealthVerdict::Healthy),
        (Kind::CommitsWait, 10_300, frozen(10_000), PrimaryHealthVerdict::PrimaryStalled),
    ];
    for (kind, since_ms, probe, want) in rows {
        let conditions = vec![InstanceCondition::new(kind, since_ms, "")];
        let own = InstanceStatusReport {
            run_state: ServerRunState::Primary,
            probe,
            conditions,
            ..InstanceStatusReport::default()
        };
        let facts = standbys(&[("a", own.clone(), 0), ("b", sees(), 0), ("c", sees(), 0)]);
        assert_eq!(found(&facts), want, "{own:?}");
    }
}

#[test]
fn a_silent_agent_is_dead_only_if_more_than_half_of_all_observers_miss_it() {
    use PrimaryHealthVerdict::{
        NotEnoughObservers as Few, PrimaryHostSilent as Gone,
        PrimaryUnreachableButReplicating as Replicates,
    };
    let down = InstanceStatusReport { run_state: ServerRunState::Down, ..blind() };
    let rows = [
        // One observer, the coordinators, never decides alone.
        (vec![], Few),
        (vec![("b", sees(), 0)], Replicates),
        (vec![("b", sees(), 0), ("c", sees(), 0)], Replicates),
        (vec![("b", blind(), 0), ("c", sees(), 0)], Gone),
        (vec![("b", blind(), 0), ("c", blind(), 0)], Gone),
        (vec![("b", blind(), 0)], Gone),
        // What was said too long ago is nothing, for and against.
        (vec![("b", blind(), 601), ("c", blind(), 601)], Few),
        (vec![("b", sees(), 601), ("c", blind(), 600)], Gone),
        (vec![("b", blind(), 601), ("c", sees(), 0)], Replicates),
        // A host that refuses lives, and its database does not.
        (vec![("b", observer(Some(10), Some(10), true), 0)], Gone),
        // A walreceiver that was never contradicted counts until it is silent itself.
        (vec![("b", observer(Some(899), None, false), 0)], Replicates),
        (vec![("b", observer(Some(900), None, false), 0)], Gone),
        (vec![("b", observer(Some(500), None, false), 400)], Gone),
        // Tried and not answered weighs more.
        (vec![("b", observer(Some(10), Some(600), false), 0)], Gone),
        (vec![("b", observer(None, Some(599), false), 0)], Replicates),
        (vec![("b", observer(None, Some(400), false), 200)], Gone),
        (vec![("b", down, 0)], Gone),
        // What was answered when it was last tried has not failed since: an old report of it, of an
        // observer whose own coordinator falls silent, is no word against a primary.
        (vec![("b", observer(None, Some(50), false), 580)], Few),
        (vec![("b", observer(Some(10), Some(50), false), 580)], Replicates),
        (vec![("b", observer(Some(10), Some(50), false), 580), ("c", sees(), 0)], Replicates),
        (vec![("b", observer(Some(10), Some(101), false), 580), ("c", sees(), 0)], Gone),
        (vec![("b", untried(400), 580)], Few),
        (vec![("b", untried(899), 0)], Replicates),
        (vec![("b", untried(900), 0)], Gone),
        // An observer that neither streams from the primary nor ever tried it has nothing to say.
        (
            vec![(
                "b",
                InstanceStatusReport {
                    run_state: ServerRunState::Standby,
                    ..InstanceStatusReport::default()
                },
                0,
            )],
            Few,
        ),
    ];
    for (heard, want) in rows {
        assert_eq!(found(&standbys(&heard)), want, "{heard:?}");
        let mut with_old = heard.clone();
        with_old.push((
            "a",
            InstanceStatusReport {
                run_state: ServerRunState::Primary,
                ..InstanceStatusReport::default()
            },
            601,
        ));
        assert_eq!(found(&standbys(&with_old)), want, "with an old word of its own: {heard:?}");
    }
}

#[test]
fn an_observer_whose_own_stream_is_lost_is_none() {
    let mut facts = standbys(&[("b", blind(), 0), ("c", blind(), 0)]);
    for who in ["b", "c"] {
        facts.record_agent_disconnect(&service(), &name(who), at(NOW));
    }
    assert_eq!(found(&facts), PrimaryHealthVerdict::NotEnoughObservers);
}

#[test]
fn a_stream_that_broke_this_moment_says_nothing_for_60_ms() {
    let own = InstanceStatusReport {
        run_state: ServerRunState::Primary,
        ..InstanceStatusReport::default()
    };
    for (ago, want) in [
        (59, PrimaryHealthVerdict::NotEnoughObservers),
        (60, PrimaryHealthVerdict::PrimaryHostSilent),
    ] {
        let mut facts = standbys(&[("a", own.clone(), 100), ("b", blind(), 0), ("c", blind(), 0)]);
        facts.record_agent_disconnect(&service(), &name("a"), at(NOW - ago));
        assert_eq!(found(&facts), want, "{ago} ms");
    }
}

#[test]
fn a_broken_stream_counts_at_once_only_if_the_server_refuses_each_standby() {
    let verdict = |refused| {
        let own = InstanceStatusReport {
            run_state: ServerRunState::Primary,
            ..InstanceStatusReport::default()
        };
        let [b, c] = [true, refused].map(|refused| observer(None, Some(200), refused));
        let mut facts = standbys(&[("a", own, 0), ("b", b, 0), ("c", c, 0)]);
        facts.record_agent_disconnect(&service(), &name("a"), at(NOW));
        found(&facts)
    };
    assert_eq!([true, false].map(|it| verdict(it).calls_for_failover()), [true, false]);
}

#[test]
fn a_standby_that_lost_the_primary_long_ago_does_not_replace_it_while_its_agent_reattaches() {
    let after = |silent_ms, b: InstanceStatusReport| {
        let primary = InstanceStatusReport {
            run_state: ServerRunState::Primary,
            ..InstanceStatusReport::default()
        };
        found(&standbys(&[("a", primary, silent_ms), ("b", b, 0), ("c", sees(), 0)]))
    };
    let cut_off = || observer(None, Some(60_000), false);
    assert_eq!(after(1_900, cut_off()), PrimaryHealthVerdict::PrimaryUnreachableButReplicating);
    assert_eq!(after(2_000, cut_off()), PrimaryHealthVerdict::PrimaryHostSilent);
    assert_eq!(
        after(700, observer(None, Some(700), false)),
        PrimaryHealthVerdict::PrimaryHostSilent
    );
    assert_eq!(
        found(&standbys(&[("b", cut_off(), 0)])),
        PrimaryHealthVerdict::NotEnoughObservers,
        "a new leader"
    );
}
