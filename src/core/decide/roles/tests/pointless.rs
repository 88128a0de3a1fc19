//! An operator's failover is refused if it could only kill a healthy primary.

use super::bench::*;
use crate::decide::pointless;
use crate::decide::roles::View;
use crate::lease::skew::SkewVerdict;
use crate::role::observe::{Probe, Run};
use crate::spec::{Mode, Scope};
use crate::time::WallMs;

fn refusal(bench: &Bench, to: Option<&str>) -> String {
    let Bench { state, facts, now, .. } = bench;
    let (skew, wall) = (SkewVerdict::Agrees, WallMs(*now));
    let view = View { state, facts, term: Some(1), skew, now: at(*now), wall };
    let why = pointless::failover(&view, &service(), to.map(name).as_ref());
    why.map(|why| why.to_string()).unwrap_or_default()
}

#[test]
fn a_healthy_primary_is_not_fenced_while_no_standby_could_take_over() {
    for mode in [Mode::Quorum, Mode::Lease] {
        let mut bench = Bench::established(spec(mode));
        bench.cut(&["b"], true, 2_000);
        assert_eq!(refusal(&bench, None), "", "c could take over");
        bench.says("c", |seen| seen.run = Run::Rebuilding);
        let why = refusal(&bench, None);
        assert!(why.ends_with("b is not reporting; c is being cloned or rewound"), "{why}");
    }
}

#[test]
fn a_primary_that_is_not_known_to_be_healthy_can_always_be_fenced() {
    let faults: [fn(&mut Bench); 4] = [
        |bench| bench.says("a", |seen| seen.run = Run::Down),
        |bench| bench.says("a", |seen| seen.serving = Default::default()),
        |bench| bench.says("a", |it| it.probe = Probe::Failed { since_ms: 9, why: String::new() }),
        |bench| bench.cut(&["a"], true, 1_000),
    ];
    for fault in faults {
        let mut bench = Bench::established(spec(Mode::Lease));
        bench.cut(&["b", "c"], true, 2_000);
        assert_ne!(refusal(&bench, None), "");
        fault(&mut bench);
        assert_eq!(refusal(&bench, None), "");
    }
}

#[test]
fn a_new_leader_refuses_no_failover_before_it_has_heard_the_standbys() {
    let mut bench = Bench::established(spec(Mode::Quorum));
    let own = bench.facts.of(&service(), &name("a")).unwrap().observation.clone();
    bench.facts.clear();
    bench.facts.observed(&service(), &name("a"), own, Default::default(), at(bench.now));
    assert_eq!(refusal(&bench, None), "");
}

#[test]
fn a_standby_beyond_the_failover_scope_counts_only_if_it_is_named() {
    let mut bench = Bench::in_two_regions(|policy| policy.max_failover_scope = Scope::Region);
    bench.cut(&["b"], true, 2_000);
    assert!(refusal(&bench, None).contains("c is outside max_failover_scope"));
    assert_eq!(refusal(&bench, Some("c")), "");
}
