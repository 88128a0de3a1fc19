//! Tests restarts and reloads while a standby is unreachable, not streaming or lagging. The cluster
//! runs below the feature level that introduced disruption permits.

use super::bench::*;
use super::permits::settle;
use crate::agent::instruct::{InstructionSourceRows, build_instruction};
use crate::command::{MaintenanceCommand, StateCommand};
use crate::id::SessionId;
use crate::role::MaintenanceKind;
use crate::role::condition::{ConditionKind, InstanceCondition};
use crate::role::observe::ServerRunState;
use crate::spec::ReplicationMode;
use crate::state::version::DISRUPTION_PERMITS_LEVEL;

pub(super) const ALL: [&str; 3] = ["a", "b", "c"];
pub(super) const RESTART: MaintenanceKind = MaintenanceKind::Restart { in_place: false };

fn before_permits(mode: ReplicationMode) -> Bench {
    Bench::established_at(spec(mode), DISRUPTION_PERMITS_LEVEL - 1)
}

fn begin(bench: &mut Bench) {
    ask(bench, RESTART, &[]);
}

pub(super) fn ask(bench: &mut Bench, kind: MaintenanceKind, of: &[&str]) {
    let instances = of.iter().map(|it| name(it)).collect();
    let begin = MaintenanceCommand::Begin { kind, instances, reason: "why".into() };
    bench.apply(StateCommand::Work(service(), begin));
    bench.decide_for(&ALL, 2_000);
}

/// The standby has stopped, and comes up.
pub(super) fn starts(bench: &mut Bench, who: &str) {
    bench.says(who, |seen| (seen.run_state, seen.receiver) = (ServerRunState::Starting, None));
    let primary = bench.holder().to_owned();
    bench.says(&primary, |seen| seen.senders.retain(|it| it.standby != name(who)));
}

fn restarting() -> Bench {
    let mut bench = before_permits(ReplicationMode::Quorum);
    begin(&mut bench);
    assert_eq!(instructed(&bench), ["b", "c"]);
    bench
}

/// The instances that are told to restart.
pub(super) fn instructed(bench: &Bench) -> Vec<&'static str> {
    let rows = InstructionSourceRows::from_state(&bench.state, &service());
    let has_work = |who: &&str| {
        build_instruction(&rows, &name(who), SessionId(0)).unwrap().maintenance_task.is_some()
    };
    ALL.into_iter().filter(has_work).collect()
}

#[test]
fn a_standby_whose_starts_fail_holds_the_restart_up_until_it_streams() {
    let mut bench = restarting();
    let well = bench.facts.latest_report(&service(), &name("b")).unwrap().observation.clone();
    bench.says("b", |seen| {
        let (kind, detail) = (ConditionKind::StartsFail, String::new());
        (seen.run_state, seen.receiver) = (ServerRunState::Down, None);
        seen.conditions.push(InstanceCondition::new(kind, 0, detail));
    });
    for ms in [1_000, 70_000] {
        bench.decide_for(&ALL, ms);
        assert!(instructed(&bench).is_empty(), "{:#?}", bench.lines);
    }
    assert!(bench.lines.iter().any(|it| it.contains("b must be streaming")), "{:#?}", bench.lines);
    bench.says("b", |seen| *seen = well);
    bench.decide_for(&ALL, 1_000);
    assert_eq!(instructed(&bench), ["b", "c"]);
}

#[test]
fn a_slow_or_silent_standby_holds_the_restart_up_before_its_agent_lets_the_next_one_go() {
    for fresh in [&ALL[..], &["a", "c"]] {
        let mut bench = restarting();
        starts(&mut bench, "b");
        bench.decide_for(fresh, 15_000);
        assert_eq!(instructed(&bench), ["b", "c"], "{:#?}", bench.lines);
        bench.decide_for(fresh, 10_000);
        assert!(instructed(&bench).is_empty(), "{:#?}", bench.lines);
    }
}

#[test]
fn a_standby_that_runs_and_does_not_stream_holds_the_restart_up() {
    let mut bench = restarting();
    bench.says("b", |seen| seen.receiver = None);
    bench.says("a", |seen| seen.senders.retain(|it| it.standby != name("b")));
    bench.decide_for(&ALL, 25_000);
    assert!(
        bench.lines.iter().any(|it| it.contains("is not streaming from the primary")),
        "{:#?}",
        bench.lines
    );
    assert!(instructed(&bench).is_empty(), "{:#?}", bench.lines);
}

#[test]
fn a_new_leader_holds_the_restart_up_until_it_has_seen_each_standby_stream() {
    // The old leader ends before its hold, and after it.
    for away_ms in [15_000, 25_000] {
        let mut bench = restarting();
        let well = bench.facts.latest_report(&service(), &name("b")).unwrap().observation.clone();
        let primary =
            bench.facts.latest_report(&service(), &name("a")).unwrap().observation.clone();
        starts(&mut bench, "b");
        bench.decide_for(&ALL, away_ms);
        bench.roles = Default::default();
        for _ in 0..10 {
            bench.decide_for(&ALL, 3_000);
            assert!(instructed(&bench).is_empty(), "{away_ms}: {:#?}", bench.lines);
        }
        bench.says("b", |seen| *seen = well);
        bench.says("a", |seen| *seen = primary);
        (0..2).for_each(|_| settle(&mut bench));
        bench.decide_for(&ALL, 2_000);
        assert_eq!(instructed(&bench), ["b", "c"]);
    }
}

#[test]
fn no_standby_restarts_while_another_is_away_from_the_beginning() {
    let mut bench = before_permits(ReplicationMode::Quorum);
    bench.says("b", |seen| (seen.run_state, seen.receiver) = (ServerRunState::Down, None));
    bench.says("a", |seen| seen.senders.retain(|it| it.standby != name("b")));
    begin(&mut bench);
    assert!(instructed(&bench).is_empty(), "{:#?}", bench.lines);
}

#[test]
fn a_primary_that_restarts_first_keeps_its_turn_while_no_standby_streams() {
    let mut bench = before_permits(ReplicationMode::Quorum);
    bench.says("a", |seen| seen.restart_lowers_setting = true);
    begin(&mut bench);
    for standby in ["b", "c"] {
        bench.says(standby, |seen| seen.receiver = None);
    }
    bench.decide_for(&ALL, 25_000);
    assert_eq!(instructed(&bench), ["a"], "{:#?}", bench.lines);
}

fn with_broken_b() -> Bench {
    let mut bench = before_permits(ReplicationMode::Lease);
    bench.says("b", |seen| seen.receiver = None);
    bench.says("a", |seen| seen.senders.retain(|it| it.standby != name("b")));
    bench.decide_for(&ALL, 11_000);
    assert!(bench.lines.iter().any(|it| it.contains("ReplicationBroken")), "{:#?}", bench.lines);
    bench
}

fn with_lagging_standbys() -> Bench {
    let mut bench = before_permits(ReplicationMode::Quorum);
    bench.says("a", |seen| seen.position.as_mut().unwrap().end.0 += 64 << 20);
    bench
}

#[test]
fn a_broken_or_lagging_standby_restarts_by_its_name() {
    for mut bench in [with_broken_b(), with_lagging_standbys()] {
        ask(&mut bench, RESTART, &["b"]);
        bench.decide_for(&ALL, 30_000);
        assert_eq!(instructed(&bench), ["b"], "{:#?}", bench.lines);
    }
}

#[test]
fn no_other_instance_restarts_beside_a_broken_standby() {
    for of in [&["a"][..], &["c"], &["b", "c"], &[]] {
        let mut bench = with_broken_b();
        ask(&mut bench, RESTART, of);
        assert!(instructed(&bench).is_empty(), "{of:?}: {:#?}", bench.lines);
    }
}

#[test]
fn finished_work_ends_beside_a_broken_or_lagging_standby() {
    for (mut bench, kind, of) in [
        (with_broken_b(), MaintenanceKind::Reload, &ALL[..]),
        (with_lagging_standbys(), RESTART, &["b"]),
    ] {
        ask(&mut bench, kind, of);
        let open =
            |bench: &Bench| Some(bench.state.maintenance().get(&service())?.running_task()?.id);
        for who in of {
            let id = open(&bench).expect("an instance is not done yet");
            bench.says(who, |seen| seen.completed_maintenance = id);
            bench.decide_for(&ALL, 2_000);
        }
        assert_eq!(open(&bench), None, "{:#?}", bench.lines);
    }
}

#[test]
fn the_standby_that_keeps_up_does_not_restart_beside_a_lagging_one() {
    for (who, expected) in [("b", &["b"][..]), ("c", &[])] {
        let mut bench = with_lagging_standbys();
        bench.says("c", |seen| seen.position.as_mut().unwrap().end.0 += 64 << 20);
        ask(&mut bench, RESTART, &[who]);
        assert_eq!(instructed(&bench), expected, "{:#?}", bench.lines);
    }
}

#[test]
fn a_reload_is_not_done_on_an_instance_whose_report_is_old() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    ask(&mut bench, MaintenanceKind::Reload, &[]);
    let open_work = |bench: &Bench| bench.state.maintenance()[&service()].running_task().cloned();
    let id = open_work(&bench).unwrap().id;
    ALL.into_iter().for_each(|who| bench.says(who, |seen| seen.completed_maintenance = id));
    bench.now += 3_000;
    bench.decide_for(&["a", "b"], 500);
    assert_eq!(open_work(&bench).unwrap().done, [name("a"), name("b")].into());
    bench.decide_for(&ALL, 500);
    assert!(open_work(&bench).is_none());
}

#[test]
fn a_task_from_before_a_restore_of_the_coordinators_completes_no_new_one() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    ask(&mut bench, MaintenanceKind::Reload, &[]);
    let open_work = |bench: &Bench| bench.state.maintenance()[&service()].running_task().cloned();
    let later = crate::id::Revision(open_work(&bench).unwrap().id.0 + 100);
    ALL.into_iter().for_each(|who| bench.says(who, |seen| seen.completed_maintenance = later));
    bench.decide_for(&ALL, 2_000);
    assert_eq!(open_work(&bench).map(|work| work.done.len()), Some(0));
}
