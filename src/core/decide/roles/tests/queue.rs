//! Which services the leader looks at, and how soon a new leader acts.

use super::super::{Roles, Touched, View};
use super::bench::*;
use crate::agent::instruct::{Rows, instruction};
use crate::command::{Command, RoleCommand};
use crate::id::SessionId;
use crate::lease::skew::SkewVerdict;
use crate::role::observe::Sight;
use crate::spec::Mode;
use crate::time::WallMs;

/// How many services a call with `touched` would read after `ms`.
fn due(bench: &Bench, touched: Touched, ms: u64) -> usize {
    let (now, wall) = (at(bench.now + ms), WallMs(bench.now + ms));
    let (state, facts) = (&bench.state, &bench.facts);
    let view = View { state, facts, term: Some(1), skew: SkewVerdict::Agrees, now, wall };
    bench.roles.clone().due(&view, touched).len()
}

#[test]
fn a_service_is_read_only_after_a_change_after_news_and_at_the_end_of_its_rest() {
    let mut bench = Bench::established(spec(Mode::Quorum));
    let none = || Touched::Only([].into());
    for who in ["a", "b", "c"] {
        bench.says(who, |seen| seen.rest_ms = 1_160);
    }
    assert_eq!(due(&bench, none(), 0), 1);
    bench.decide();
    assert_eq!([999, 1_000].map(|ms| due(&bench, none(), ms)), [0, 1]);
    assert_eq!(due(&bench, Touched::All, 0), 1);

    let pause = RoleCommand::SetPause { paused: true, reason: "by hand".into() };
    bench.apply(Command::Role(service(), pause));
    assert_eq!(bench.touched, Touched::Only([service()].into()));
}

/// The time after which a new leader fences a primary whose agent never reports to it.
fn fences_after(refusing: &[&str]) -> u64 {
    let mut bench = Bench::established(spec(Mode::Quorum));
    let before = std::mem::take(&mut bench.facts);
    bench.roles = Roles::default();
    for who in ["b", "c"] {
        let mut seen = before.of(&service(), &name(who)).unwrap().observation.clone();
        let refused = refusing.contains(&who);
        seen.sights = vec![Sight { instance: name("a"), answered_ms: None, refused, tried_ms: 0 }];
        seen.receiver = None;
        bench.facts.observed(&service(), &name(who), seen, Default::default(), at(bench.now));
    }
    let began = bench.now;
    while bench.decide().commands.is_empty() {
        bench.now += 10;
        assert!(bench.now < began + 600, "{:#?}", bench.lines);
    }
    assert_eq!(bench.proposals(), ["OpenFence"]);
    bench.now - began
}

#[test]
fn a_new_leader_waits_less_for_the_agent_of_a_primary_that_refuses_each_standby() {
    assert_eq!([fences_after(&["b", "c"]), fences_after(&["b"])], [60, 300]);
}

#[test]
fn under_a_fence_a_standby_expects_the_other_standbys_as_its_upstream() {
    let mut bench = Bench::established(spec(Mode::Quorum));
    let next = |bench: &Bench, who| {
        let told = instruction(&Rows::of(&bench.state, &service()), &name(who), SessionId(0));
        Vec::from_iter(told.unwrap().next_upstreams(&name(who)).map(ToString::to_string))
    };
    bench.switchover(None);
    assert_eq!(next(&bench, "c"), ["b"]);
    assert_eq!(next(&bench, "a"), [""; 0]);
}
