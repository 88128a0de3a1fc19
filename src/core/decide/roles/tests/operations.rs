//! Tests that operation records track the underlying state of each kind of operation, such as a
//! switchover, cutover or evacuation.

use super::bench::*;
use super::cutovers::restore;
use crate::authz::{AccessRole, Principal};
use crate::command::{
    Expect, MaintenanceCommand, PrimaryMoveCommand, ServiceCommand, StateCommand,
};
use crate::cutover::{CutoverMode, CutoverPhase};
use crate::limits::MAX_OPERATIONS_PER_SERVICE;
use crate::role::MaintenanceKind;
use crate::spec::ReplicationMode;
use crate::state::moves::{MoveKind, PrimaryMoveControl, PrimaryMoveRequest, ZoneOrRegion};
use crate::state::operations::{OperationOutcome, OperationRecord, OperationRecordKey};
use crate::state::version::OPERATIONS_LEVEL;

fn ann() -> Principal {
    Principal::new(AccessRole::Operator, "ann")
}

impl Bench {
    fn newest_record(&self) -> (OperationRecordKey, OperationRecord) {
        let all = self.state.all_operations();
        let (key, record) = all.iter().max_by_key(|(key, _)| key.1).unwrap();
        (key.clone(), OperationRecord::clone(record))
    }

    fn stage_names(&self) -> Vec<String> {
        self.newest_record().1.stages.into_iter().map(|stage| stage.name).collect()
    }

    fn abort_newest(&mut self) {
        let (key, record) = self.newest_record();
        let command = self.state.abort_command(key, record.family, "enough".into()).unwrap();
        assert!(self.apply_as(&ann(), command).revision().is_some());
    }

    fn begin_reload(&mut self) {
        let begin = MaintenanceCommand::Begin {
            kind: MaintenanceKind::Reload,
            instances: [].into(),
            reason: "new key".into(),
        };
        self.apply_as(&ann(), StateCommand::Work(service(), begin));
    }

    fn begin_evacuation(&mut self) {
        let area = ZoneOrRegion {
            region: spec(ReplicationMode::Quorum).instances[0].locality.region.clone(),
            zone: String::new(),
        };
        let wish = PrimaryMoveRequest {
            kind: MoveKind::Planned,
            area,
            to_region: String::new(),
            parallel: 1,
            reason: "storm".into(),
        };
        self.apply_as(
            &ann(),
            StateCommand::Move(PrimaryMoveCommand::Begin { wish: Box::new(wish) }),
        );
    }
}

#[test]
fn a_switchover_has_its_goal_its_stages_with_times_and_its_end() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.switchover(Some("b"));
    assert_eq!(bench.newest_record().1.end, None);
    bench.run(3_000);
    let (_, record) = bench.newest_record();
    assert_eq!(
        (record.kind.as_str(), record.goal.to_string()),
        ("switchover", "b is the primary".into())
    );
    let stages: Vec<_> =
        record.stages.iter().map(|it| (it.name.as_str(), it.revision, it.at)).collect();
    let phases = bench
        .operation()
        .history
        .iter()
        .map(|(phase, revision, at)| (phase.as_str(), *revision, *at));
    assert_eq!(stages, phases.collect::<Vec<_>>());
    assert_eq!(record.end.unwrap().outcome, OperationOutcome::Done);
}

#[test]
fn each_family_is_aborted_by_its_record_at_each_level() {
    type Begin = fn(&mut Bench);
    let begins: [(&str, Begin); 4] = [
        ("switchover", |bench| bench.switchover(Some("b"))),
        ("reload", Bench::begin_reload),
        ("evacuation", Bench::begin_evacuation),
        ("restore", |bench| drop(bench.begin(restore(), CutoverMode::Whole))),
    ];
    for level in [OPERATIONS_LEVEL - 1, OPERATIONS_LEVEL] {
        for (kind, begin) in begins {
            let mut bench = Bench::established_at(spec(ReplicationMode::Quorum), level);
            begin(&mut bench);
            assert_eq!(bench.newest_record().1.end, None, "{kind}");
            bench.abort_newest();
            let (_, record) = bench.newest_record();
            assert_eq!((record.kind.as_str(), record.stage()), (kind, "given-up"));
            let end = record.end.unwrap();
            assert_eq!(end.outcome, OperationOutcome::Aborted, "{kind}");
            assert!(level < OPERATIONS_LEVEL || !end.why.is_empty(), "{kind}");
        }
    }
}

#[test]
fn a_cutover_that_is_open_while_the_level_rises_keeps_its_stages() {
    let mut bench = Bench::established_at(spec(ReplicationMode::Quorum), OPERATIONS_LEVEL - 1);
    bench.begin(restore(), CutoverMode::Whole);
    bench.go(5_000, |row| row.stage == CutoverPhase::Copy);
    let before = bench.newest_record();
    assert!(bench.state.operation_records().is_empty());
    bench.raise_level();
    assert_eq!(bench.newest_record(), before);
    bench.go(9_000, |row| !row.is_in_progress());
    assert_eq!(
        bench.stage_names(),
        ["check", "build", "copy", "ready", "stop", "seal", "swap", "done"]
    );
}

#[test]
fn records_outlive_their_rows_up_to_a_limit_and_go_with_their_service() {
    let mut bench = Bench::new(spec(ReplicationMode::Quorum));
    for _ in 0..MAX_OPERATIONS_PER_SERVICE + 5 {
        bench.begin_reload();
        bench.abort_newest();
    }
    assert_eq!(bench.state.operation_records().len(), MAX_OPERATIONS_PER_SERVICE + 1);
    bench.apply(StateCommand::Service(service(), ServiceCommand::Delete { expect: Expect::Any }));
    assert_eq!(bench.state.operation_records().len(), 0);
}

#[test]
fn a_finished_evacuation_stays_done_when_its_area_opens() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.begin_evacuation();
    let (key, _) = bench.newest_record();
    let reason = crate::reason!(move_complete, moved_count = 1_u64);
    let steer = PrimaryMoveControl::EndRound(key.1);
    bench.apply_as(
        &Principal::cluster_identity(),
        StateCommand::Move(PrimaryMoveCommand::Steer { id: key.1, steer, reason }),
    );
    let finished = bench.newest_record();
    assert_eq!(finished.1.stage(), "done");
    bench.abort_newest();
    assert_eq!(bench.newest_record(), finished);
}
