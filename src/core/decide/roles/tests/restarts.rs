//! A rolling restart in which a standby does not come back.

use super::bench::*;
use crate::agent::instruct::{Rows, instruction};
use crate::command::{Command, WorkCommand};
use crate::id::SessionId;
use crate::role::WorkKind;
use crate::role::condition::{Condition, ConditionKind};
use crate::role::observe::Run;
use crate::spec::Mode;

const ALL: [&str; 3] = ["a", "b", "c"];

fn begin(bench: &mut Bench) {
    let kind = WorkKind::Restart { in_place: false };
    let begin = WorkCommand::Begin { kind, instances: [].into(), reason: "why".into() };
    bench.apply(Command::Work(service(), begin));
    bench.decide_for(&ALL, 2_000);
}

fn restarting() -> Bench {
    let mut bench = Bench::established(spec(Mode::Quorum));
    begin(&mut bench);
    assert_eq!(told(&bench), ["b", "c"]);
    bench
}

/// The instances that are told to restart.
fn told(bench: &Bench) -> Vec<&'static str> {
    let rows = Rows::of(&bench.state, &service());
    let has_work =
        |who: &&str| instruction(&rows, &name(who), SessionId(0)).unwrap().work.is_some();
    ALL.into_iter().filter(has_work).collect()
}

#[test]
fn a_standby_whose_starts_fail_holds_the_restart_up_until_it_streams() {
    let mut bench = restarting();
    let well = bench.facts.of(&service(), &name("b")).unwrap().observation.clone();
    bench.says("b", |seen| {
        let (kind, detail) = (ConditionKind::StartsFail, String::new());
        (seen.run, seen.receiver) = (Run::Down, None);
        seen.conditions.push(Condition { kind, since_ms: 0, detail });
    });
    for ms in [1_000, 70_000] {
        bench.decide_for(&ALL, ms);
        assert!(told(&bench).is_empty(), "{:#?}", bench.lines);
    }
    assert!(bench.lines.iter().any(|it| it.contains("b does not stream")), "{:#?}", bench.lines);
    bench.says("b", |seen| *seen = well);
    bench.decide_for(&ALL, 1_000);
    assert_eq!(told(&bench), ["b", "c"]);
}

#[test]
fn a_slow_or_silent_standby_holds_the_restart_up_before_its_agent_lets_the_next_one_go() {
    for fresh in [&ALL[..], &["a", "c"]] {
        let mut bench = restarting();
        bench.says("b", |seen| (seen.run, seen.receiver) = (Run::Starting, None));
        bench.decide_for(fresh, 15_000);
        assert_eq!(told(&bench), ["b", "c"], "{:#?}", bench.lines);
        bench.decide_for(fresh, 10_000);
        assert!(told(&bench).is_empty(), "{:#?}", bench.lines);
    }
}

#[test]
fn a_standby_that_runs_and_does_not_stream_holds_the_restart_up() {
    let mut bench = restarting();
    bench.says("b", |seen| seen.receiver = None);
    bench.says("a", |seen| seen.senders.retain(|it| it.to != name("b")));
    bench.decide_for(&ALL, 25_000);
    assert!(bench.lines.iter().any(|it| it.contains("do not stream")), "{:#?}", bench.lines);
    assert!(told(&bench).is_empty(), "{:#?}", bench.lines);
}

#[test]
fn a_new_leader_holds_the_restart_up_until_it_has_seen_each_standby_stream() {
    // The old leader ends before its hold, and after it.
    for away_ms in [15_000, 25_000] {
        let mut bench = restarting();
        let well = bench.facts.of(&service(), &name("b")).unwrap().observation.clone();
        bench.says("b", |seen| (seen.run, seen.receiver) = (Run::Starting, None));
        bench.decide_for(&ALL, away_ms);
        bench.roles = Default::default();
        for _ in 0..10 {
            bench.decide_for(&ALL, 3_000);
            assert!(told(&bench).is_empty(), "{away_ms}: {:#?}", bench.lines);
        }
        bench.says("b", |seen| *seen = well);
        bench.decide_for(&ALL, 2_000);
        assert_eq!(told(&bench), ["b", "c"]);
    }
}

#[test]
fn no_standby_restarts_while_another_is_away_from_the_beginning() {
    let mut bench = Bench::established(spec(Mode::Quorum));
    bench.says("b", |seen| (seen.run, seen.receiver) = (Run::Down, None));
    begin(&mut bench);
    assert!(told(&bench).is_empty(), "{:#?}", bench.lines);
}

#[test]
fn a_primary_that_restarts_first_keeps_its_turn_while_no_standby_streams() {
    let mut bench = Bench::established(spec(Mode::Quorum));
    bench.says("a", |seen| seen.lowers = true);
    begin(&mut bench);
    for standby in ["b", "c"] {
        bench.says(standby, |seen| seen.receiver = None);
    }
    bench.decide_for(&ALL, 25_000);
    assert_eq!(told(&bench), ["a"], "{:#?}", bench.lines);
}
