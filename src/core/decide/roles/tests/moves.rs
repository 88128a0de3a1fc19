//! Tests how the Raft leader carries out evacuations and failbacks.

use super::bench::*;
use super::cross_region::refusal;
use crate::authz::{AccessRole, Principal};
use crate::command::{PrimaryMoveCommand, StateCommand};
use crate::spec::ReplicationMode;
use crate::state::moves::{MoveKind, PrimaryMoveControl, PrimaryMoveRequest, ZoneOrRegion};
use crate::state::role::approval_request::VoteChoice;

fn begin(bench: &mut Bench, kind: MoveKind, region: &str, zone: &str) -> String {
    let area = ZoneOrRegion { region: region.into(), zone: zone.into() };
    let wish = Box::new(PrimaryMoveRequest {
        kind,
        area,
        to_region: String::new(),
        parallel: 1,
        reason: "so".into(),
    });
    refusal(bench.apply_as(
        &Principal::new(AccessRole::Operator, "ann"),
        StateCommand::Move(PrimaryMoveCommand::Begin { wish }),
    ))
}

fn end(bench: &Bench) -> Option<String> {
    bench.state.moves().values().last()?.end.as_ref().map(ToString::to_string)
}

#[test]
pub fn a_failover_avoids_a_closed_zone_until_the_failback() {
    for (opened, holder) in [(false, "c"), (true, "b")] {
        let mut bench = Bench::established(spec(ReplicationMode::Quorum));
        assert_eq!(begin(&mut bench, MoveKind::Planned, "", "z1"), "");
        if opened {
            assert_eq!(begin(&mut bench, MoveKind::Failback, "", "z1"), "");
        }
        bench.cut(&["a"], true, 3_000);
        assert_eq!(
            (bench.holder(), end(&bench).as_deref()),
            (holder, Some("0 services have moved"))
        );
    }
}

#[test]
fn a_finished_evacuation_keeps_its_outcome_after_the_failback() {
    for (ms, expected) in [(3_000, "move_complete"), (0, "ended_by_move")] {
        let mut bench = Bench::established(spec(ReplicationMode::Quorum));
        assert_eq!(begin(&mut bench, MoveKind::Planned, "", "z1"), "");
        bench.run(ms);
        assert_eq!(begin(&mut bench, MoveKind::Failback, "", "z1"), "");
        let id = *bench.state.moves().keys().next().unwrap();
        assert_eq!(
            crate::decide::summary::evacuation_or_failback_outcome(&bench.state, id)
                .unwrap()
                .code(),
            Some(expected)
        );
    }
}

#[test]
fn a_forced_move_asks_in_the_name_of_its_operator_and_a_planned_one_loses_nothing() {
    let mut bench = Bench::without_eu(|policy| policy.approvals.two_person = true);
    assert_eq!(begin(&mut bench, MoveKind::Planned, "eu", ""), "");
    bench.run(6_000);
    assert_eq!(end(&bench).as_deref(), Some("0 services have moved, 1 stays where it is"));
    assert_eq!(begin(&mut bench, MoveKind::Forced, "eu", ""), "");
    bench.run(20_000);
    assert!(
        end(&bench).is_none() && bench.vote("ann", VoteChoice::Yes).contains("cannot also approve")
    );
    assert_eq!(bench.vote("bob", VoteChoice::YesUnproven), "");
    bench.run(1_000);
    assert_eq!(
        (bench.holder(), end(&bench).as_deref(), bench.state.moves().len()),
        ("c", Some("1 service has moved"), 1)
    );
}

#[test]
fn a_step_is_refused_after_an_abort_or_a_skip_and_so_is_a_second_move_there() {
    for steer in [PrimaryMoveControl::Abort, PrimaryMoveControl::Skip(service())] {
        let mut bench = Bench::in_two_regions(|_| {});
        assert!(
            begin(&mut bench, MoveKind::Planned, "ap", "").contains("no instance is in region ap")
        );
        assert_eq!(begin(&mut bench, MoveKind::Planned, "eu", ""), "");
        let (id, step) = (bench.state.revision(), bench.decide().commands.remove(0));
        assert!(
            begin(&mut bench, MoveKind::Planned, "eu", "z0")
                .contains("is in progress in region eu")
        );
        bench.apply(StateCommand::Move(PrimaryMoveCommand::Steer {
            id,
            steer,
            reason: "so".into(),
        }));
        assert!(
            refusal(bench.apply_as(&Principal::cluster_identity(), step))
                .contains("no evacuation or failback is due to move")
        );
    }
}

#[test]
fn a_plain_yes_to_a_whole_move_skips_no_proof() {
    let mut bench = Bench::without_eu(|_| {});
    assert_eq!(begin(&mut bench, MoveKind::Forced, "eu", ""), "");
    bench.run(3_000);
    let named = |flag| crate::decide::moves::check_fence_waiver(bench.asked(), flag).is_ok();
    assert_eq!((named(false), named(true)), (false, true));
}
