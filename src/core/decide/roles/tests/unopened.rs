//! Tests a new primary that never starts to accept clients, because the only other instance in its
//! region is down.

use super::bench::*;
use super::drills::{Site, plan};
use super::plans::announce;
use super::regions::over_regions;
use super::summaries::Watched;
use crate::agent::local_state::LocalInstanceState;
use crate::authz::{AccessRole, Principal};
use crate::command::{PrimaryMoveCommand, StateCommand};
use crate::decide::forecast::{ForecastEvent, Forecaster, PrimaryRoleOutcome};
use crate::decide::roles::LeaderView;
use crate::drill::DrillStep;
use crate::lease::skew::SkewVerdict;
use crate::role::{CompletenessProof, FencingProof, Position};
use crate::spec::{ServiceSpec, SyncStandbyScope};
use crate::state::drills::DrillStage;
use crate::state::moves::{MoveKind, PrimaryMoveRequest, ZoneOrRegion};
use crate::state::role::approval_request::VoteChoice;
use crate::time::WallMs;

/// `a` and `b` are in `eu`. `c` is alone in `us`, where its commits would wait for no standby.
fn two_regions() -> ServiceSpec {
    over_regions(SyncStandbyScope::Region)
}

/// `a` is gone, and its successor `b` waits for it.
fn unopened() -> Bench {
    let mut bench = Bench::established(two_regions());
    bench.cut(&["a"], true, 30_000);
    assert_eq!((bench.holder(), bench.open(), bench.role().promoted), ("b", vec![], None));
    bench
}

/// An operator's failover to `c` kills `b`, whose agent then finds the end of its WAL.
fn fail_over(bench: &mut Bench) {
    bench.fail_over_cross_region();
    bench.run(500);
    bench.agents.get_mut("b").unwrap().world.was_shut_down_cleanly = true;
}

#[test]
fn a_primary_that_never_opened_resigns_without_a_checkpoint() {
    let mut bench = unopened();
    announce(&mut bench, Some("c"));
    bench.run(3_000);
    assert_eq!(bench.open(), ["c"], "{:#?}", bench.lines);
    let row = bench.operation();
    assert_eq!(
        (row.out, row.complete),
        (Some(FencingProof::Resigned), Some(CompletenessProof::HoldsResign))
    );
}

#[test]
fn it_also_resigns_after_a_restart_of_its_agent_which_cannot_know_whether_it_has_clients() {
    let mut bench = unopened();
    announce(&mut bench, Some("c"));
    for _ in 0..3_000 / TICK {
        bench.now += TICK;
        bench.says("b", |seen| seen.may_have_clients = true);
        bench.says("c", |_| {});
        bench.decide_and_apply();
    }
    assert!(bench.role().fence.is_some(), "{:#?}", bench.lines);
}

#[test]
fn an_open_primary_without_standbys_still_runs_its_checkpoint() {
    let mut bench = Bench::established(two_regions());
    bench.cut(&["b"], true, 10_000);
    announce(&mut bench, Some("c"));
    bench.run(10_000);
    assert!(bench.role().fence.is_none() && bench.open() == ["a"], "{:#?}", bench.lines);
}

#[test]
fn an_evacuation_moves_it_also_while_the_agent_of_its_missing_standby_reports() {
    let mut bench = unopened();
    bench.agents.get_mut("a").unwrap().starves = true;
    bench.cut(&["a"], false, 3_000);
    let area = ZoneOrRegion { region: "eu".into(), zone: String::new() };
    let (kind, to_region) = (MoveKind::Planned, String::new());
    let wish =
        Box::new(PrimaryMoveRequest { kind, area, to_region, parallel: 1, reason: "so".into() });
    bench.apply_as(
        &Principal::new(AccessRole::Operator, "ann"),
        StateCommand::Move(PrimaryMoveCommand::Begin { wish }),
    );
    bench.run(4_000);
    assert_eq!(bench.open(), ["c"], "{:#?}", bench.lines);
}

#[test]
fn a_drill_returns_home_from_it() {
    let mut site = Site::new(two_regions());
    announce(&mut site.bench, Some("c"));
    site.run(10_000);
    let to = crate::drill::SwitchoverDestination::Instance(name("a"));
    let away = DrillStep::Switchover { to, unprotected: false };
    site.ask(plan(&[away, DrillStep::Stay { seconds: 300 }]), false);
    site.run(20_000);
    assert_eq!((site.bench.open(), site.newest().stage), (vec!["a"], DrillStage::Steps));
    site.bench.cut(&["a"], true, 0);
    site.run(15_000);
    assert_eq!(site.bench.open(), ["c"], "{:#?}", site.bench.lines);
}

#[test]
fn the_request_of_an_operators_failover_stays_open_until_it_is_answered() {
    for (say, holder) in [(VoteChoice::Yes, "c"), (VoteChoice::No, "b")] {
        let mut bench = unopened();
        bench.allow_loss();
        fail_over(&mut bench);
        bench.run(60_000);
        assert!(bench.role().fence.is_some(), "{:#?}", bench.lines);
        assert_eq!(bench.vote("bob", say), "");
        bench.run(2_000);
        assert_eq!((bench.holder(), &bench.role().fence), (holder, &None), "{:#?}", bench.lines);
    }
}

#[test]
fn the_role_still_returns_to_it_if_the_requested_candidate_lacks_its_wal() {
    let mut bench = unopened();
    bench.agents.get_mut("c").unwrap().starves = true;
    bench.agents.get_mut("b").unwrap().wal.end.0 += 10;
    fail_over(&mut bench);
    bench.run(8_000);
    assert_eq!((bench.holder(), &bench.role().fence), ("b", &None), "{:#?}", bench.lines);
}

#[test]
fn status_suggests_the_switchover() {
    let next = Watched::once(unopened()).problems[0].next.to_string();
    assert!(next.contains("regent switchover s --to c"), "{next}");
}

#[test]
fn its_resignation_names_the_epoch_whose_first_commit_never_returned() {
    let (epoch, mut local) = (unopened().role().epoch, LocalInstanceState::new(name("b")));
    local.record_step_begun(&crate::agent::AgentStep::WriteEpoch(epoch));
    local.record_primary_stopped(true, Some(Position::default()), true);
    assert_eq!(local.flushed_wal_position().map(|end| end.epoch), Some(epoch));
}

#[test]
fn the_forecast_of_its_switchover_needs_no_approval() {
    let mut bench = Bench::established(two_regions());
    let before = bench.role().epoch;
    bench.cut(&["a"], true, 0);
    // PostgreSQL hides a transaction whose commit waits for a standby, so `b` reports the epoch before.
    for _ in 0..10_000 / TICK {
        bench.tick();
        bench.agents.get_mut("b").unwrap().wal.epoch = before;
    }
    let epoch = bench.role().epoch;
    bench.says("c", |seen| seen.position.as_mut().unwrap().epoch = epoch);
    let Bench { state, facts, now, .. } = &bench;
    let (skew, wall) = (SkewVerdict::Agrees, WallMs(*now));
    let view = LeaderView { state, facts, term: None, skew, now: at(*now), wall };
    let events = [ForecastEvent::Switchover(name("c"))];
    let forecast = Forecaster::new(&view, &events, &[], None).predict(&service());
    assert_eq!(forecast.role_outcome, PrimaryRoleOutcome::Changes, "{forecast:#?}");
}
