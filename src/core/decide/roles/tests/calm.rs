//! A service at rest: what ends the rest, and when.

use super::super::View;
use super::super::calm::Seen;
use super::bench::*;
use crate::command::{Command, RoleCommand};
use crate::id::Revision;
use crate::lease::skew::SkewVerdict;
use crate::reason::Reason;
use crate::role::observe::{Observation, Probe, Run};
use crate::spec::Mode;
use crate::time::WallMs;

const ALL: [&str; 3] = ["a", "b", "c"];

/// Whether the leader would pass over the service `later` milliseconds from now.
fn rests(bench: &Bench, later: u64) -> bool {
    let view = View {
        state: &bench.state,
        facts: &bench.facts,
        term: Some(1),
        skew: SkewVerdict::Agrees,
        now: at(bench.now + later),
        wall: WallMs(bench.now + later),
    };
    let name = service();
    let seen = Seen::now(&view, &name, &bench.state.services()[&name], bench.role());
    bench.roles.services[&name].rests(seen, view.now)
}

/// All have just reported, and the leader has looked.
fn calm() -> Bench {
    let mut bench = Bench::established(spec(Mode::Quorum));
    bench.decide_for(&ALL, 400);
    // A tick at which it looks.
    while !rests(&bench, 199) {
        bench.decide_for(&ALL, TICK);
    }
    bench
}

#[test]
fn a_rest_is_short_and_the_same_words_do_not_end_it() {
    let mut bench = calm();
    bench.says("a", |seen| {
        seen.position.as_mut().unwrap().end.0 += 1;
        seen.disk_free_bytes += 1;
        seen.probe = Probe::Answered(2);
    });
    assert!(rests(&bench, 199));
    assert!(!rests(&bench, 200));
}

#[test]
fn news_and_changed_rows_end_a_rest_at_once() {
    let news: [fn(&mut Observation); 6] = [
        |seen| seen.run = Run::Down,
        |seen| seen.probe = Probe::Failed { since_ms: 1, why: "no answer".into() },
        |seen| seen.works = !seen.works,
        |seen| seen.senders.clear(),
        |seen| seen.covered = Some(Revision(1)),
        |seen| seen.tampered = "synchronous_commit = off".into(),
    ];
    for (at, change) in news.into_iter().enumerate() {
        let mut bench = calm();
        bench.says("a", change);
        assert!(!rests(&bench, 0), "change {at}");
    }

    let mut lost = calm();
    let now = at(lost.now);
    lost.facts.lost(&service(), &name("b"), now);
    assert!(!rests(&lost, 0));

    let mut declared = calm();
    let mut changed = spec(Mode::Quorum);
    changed.description = "other".into();
    declared.put(changed);
    assert!(!rests(&declared, 0));

    let mut paused = calm();
    let reason = Reason::from("by hand");
    paused.apply(Command::Role(service(), RoleCommand::SetPause { paused: true, reason }));
    assert!(!rests(&paused, 0));
}

#[test]
fn a_rest_ends_when_an_agent_falls_silent() {
    let mut bench = calm();
    // `c` says nothing more: it is silent from 600 ms on.
    let heard = bench.now;
    bench.decide_for(&["a", "b"], 550);
    assert!(!rests(&bench, heard + 601 - bench.now));
}

#[test]
fn what_grows_into_a_verdict_gets_no_rest() {
    let mut bench = calm();
    let trouble = |seen: &mut Observation| {
        seen.probe = Probe::Failed { since_ms: 100, why: "no answer".into() };
    };
    bench.says("a", trouble);
    bench.decide_for(&ALL, TICK);
    assert!(!rests(&bench, 0));
}
