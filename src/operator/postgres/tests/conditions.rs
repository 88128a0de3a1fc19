//! Tests the conditions of a service that starts for the first time, and of one that is stopped.

use regent_core::backup::FinalArchiveReport;

use super::super::record::StoppedPrimary;
use super::*;
use crate::condition::Condition;

impl World {
    fn report(&self) -> ReconcileReport {
        let (record, nodes) = (Some(self.record.clone()), Some(self.nodes.clone()));
        ReconcileReport { record, nodes, ..ReconcileReport::default() }
    }

    fn condition(&self, report: &ReconcileReport, kind: &str) -> Option<Condition> {
        report.status(&self.spec).conditions.into_iter().find(|it| it.kind == kind)
    }

    fn healthy_with(&mut self, codes: &[&str]) -> Condition {
        let critical = |code: &&str| v1::service_health::Problem {
            severity: "critical".to_owned(),
            ..problem(code, "it happens")
        };
        self.nodes.health.problems = codes.iter().map(critical).collect();
        self.nodes.health.severity = "critical".to_owned();
        self.condition(&self.report(), "Healthy").expect("it exists")
    }
}

#[test]
fn the_problems_of_a_first_start_are_not_critical_and_hide_no_other_problem() {
    let mut world = World::new(json!({ "backup": {} }));
    for code in ["writes_down", "backup_missing"] {
        let healthy = world.healthy_with(&[code]);
        assert_eq!((&*healthy.status, &*healthy.reason), ("False", "Starting"));
        assert!(!healthy.is_warning() && !healthy.message.contains("critical"), "{healthy:?}");
        assert_eq!(world.healthy_with(&[code, "archive_fails"]).reason, "ArchiveFails");
    }
    world.record.is_starting = false;
    assert_eq!(world.healthy_with(&["backup_missing", "writes_down"]).reason, "WritesDown");
    world.record.target.pod.backup_program = Some(Vec::new());
    world.record.record_first_start(&world.nodes, true, 60_000);
    assert!(world.record.awaits_first_backup);
    world.record.record_first_start(&world.nodes, true, 4_000_000);
    assert!(world.healthy_with(&["backup_missing"]).message.starts_with("critical: "));
}

#[test]
fn a_stopped_service_with_backups_says_whether_its_last_wal_is_archived() {
    let mut world = World::new(json!({ "backup": {}, "stopped": true }));
    let status = |world: &World, is_stop_complete| {
        let report = ReconcileReport { is_stop_complete, ..world.report() };
        world.condition(&report, "WalArchived").map(|it| it.status)
    };
    assert_eq!((status(&world, false), status(&world, true)), (None, Some("Unknown".to_owned())));
    for (is_archived, primary, expected) in
        [(true, "db-1", "True"), (false, "db-1", "False"), (true, "db-2", "Unknown")]
    {
        let report = FinalArchiveReport { is_archived, detail: String::new() };
        world.record.final_archive = Some(StoppedPrimary { instance: "db-1".to_owned(), report });
        world.nodes.role.holder = primary.to_owned();
        assert_eq!(status(&world, true).as_deref(), Some(expected));
    }
    world.spec.backup = None;
    assert_eq!(status(&world, true), None);
}
