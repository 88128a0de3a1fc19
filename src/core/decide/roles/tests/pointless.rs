//! Tests that a manual failover is refused if it would kill a healthy primary while no standby
//! could take over.

use super::bench::*;
use crate::decide::futile_failover;
use crate::decide::roles::LeaderView;
use crate::lease::skew::SkewVerdict;
use crate::role::observe::{LoginProbeResult, ServerRunState};
use crate::spec::{FailoverScope, ReplicationMode};
use crate::time::WallMs;

fn refusal(bench: &Bench, to: Option<&str>) -> String {
    let Bench { state, facts, now, .. } = bench;
    let (skew, wall) = (SkewVerdict::Agrees, WallMs(*now));
    let view = LeaderView { state, facts, term: Some(1), skew, now: at(*now), wall };
    let why = futile_failover::failover_refusal(&view, &service(), to.map(name).as_ref());
    why.map(|why| why.to_string()).unwrap_or_default()
}

#[test]
fn a_healthy_primary_is_not_fenced_while_no_standby_could_take_over() {
    for mode in [ReplicationMode::Quorum, ReplicationMode::Lease] {
        let mut bench = Bench::established(spec(mode));
        bench.cut(&["b"], true, 2_000);
        assert_eq!(refusal(&bench, None), "", "c could take over");
        bench.says("c", |seen| seen.run_state = ServerRunState::Rebuilding);
        let why = refusal(&bench, None);
        assert!(why.ends_with("b is not reporting; c is being cloned or rewound"), "{why}");
    }
}

#[test]
fn a_primary_that_is_not_known_to_be_healthy_can_always_be_fenced() {
    let faults: [fn(&mut Bench); 4] = [
        |bench| bench.says("a", |seen| seen.run_state = ServerRunState::Down),
        |bench| bench.says("a", |seen| seen.serving_epoch = Default::default()),
        |bench| {
            bench.says("a", |it| {
                it.probe = LoginProbeResult::Failed { since_ms: 9, reason: String::new() }
            })
        },
        |bench| bench.cut(&["a"], true, 1_000),
    ];
    for fault in faults {
        let mut bench = Bench::established(spec(ReplicationMode::Lease));
        bench.cut(&["b", "c"], true, 2_000);
        assert_ne!(refusal(&bench, None), "");
        fault(&mut bench);
        assert_eq!(refusal(&bench, None), "");
    }
}

#[test]
fn a_new_leader_refuses_no_failover_before_it_has_heard_the_standbys() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    let own = bench.facts.latest_report(&service(), &name("a")).unwrap().observation.clone();
    bench.facts.clear();
    bench.facts.record_observation(&service(), &name("a"), own, Default::default(), at(bench.now));
    assert_eq!(refusal(&bench, None), "");
}

#[test]
fn a_standby_beyond_the_failover_scope_counts_only_if_it_is_named() {
    let mut bench =
        Bench::in_two_regions(|policy| policy.max_failover_scope = FailoverScope::Region);
    bench.cut(&["b"], true, 2_000);
    assert!(refusal(&bench, None).contains("c is outside max_failover_scope"));
    assert_eq!(refusal(&bench, Some("c")), "");
}
