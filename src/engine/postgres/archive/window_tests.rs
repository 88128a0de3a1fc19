//! Tests that the reported recovery windows match what a restore accepts, and that a clone uses
//! only a backup that it can trust.

use regent_core::time::WallMs;

use super::catalog::LiveCluster;
use super::foreign::{self, WalConflicts};
use super::route::{RestoreRoute, RestoreTargetSpec};
use super::tests::{FAILOVER, Listed, catalog, find};

/// Backups in segments 3 and 6 of [`FAILOVER`].
const SECOND: &str = "backup two 7 15 195 9000 0 000000010000000000000003 0/3000028 0/3000100";
const THIRD: &str = "backup three 7 15 450 9000 0 000000030000000000000006 0/6000028 0/6000100";

pub(super) fn live() -> LiveCluster {
    let histories = [(3, "1\t0/5000100\tno recovery target specified".to_owned())].into();
    LiveCluster {
        system: 7,
        timeline: 3,
        segment_bytes: 16 << 20,
        histories,
        ..LiveCluster::default()
    }
}

pub(super) fn without(list: &str, segment: u32) -> String {
    let is_it = |line: &&str| line.starts_with("wal") && line.contains(&format!("{segment:016X} "));
    list.lines().filter(|line| !is_it(line)).collect::<Vec<_>>().join("\n")
}

/// In milliseconds.
pub(super) fn windows(list: &str) -> Vec<(u64, u64)> {
    windows_without(list, &WalConflicts::new())
}

fn windows_without(list: &str, conflicts: &WalConflicts) -> Vec<(u64, u64)> {
    let (catalog, known) =
        (catalog(list).without_conflicts(7, conflicts, 16 << 20), &mut Default::default());
    let mut found = catalog.coverage(&live(), 7);
    futures::executor::block_on(catalog.read_window_ends(
        &mut found,
        &live(),
        (&mut Listed(list), known),
    ));
    found.restorable.windows.iter().map(|(from, to)| (from.0, to.0)).collect()
}

fn restore(list: &str, to_ms: u64) -> Result<RestoreRoute, String> {
    find(
        list,
        RestoreTargetSpec { to: Some(WallMs(to_ms)), ..RestoreTargetSpec::default() },
        Some(&live()),
    )
}

#[test]
fn a_restore_accepts_every_moment_of_every_window() {
    let whole = format!("{FAILOVER}\n{SECOND}\n{THIRD}");
    let variants = [
        whole.clone(),
        format!("{whole}\ndamaged one a bad page"),
        format!("{whole}\ndamaged three a bad page"),
        whole.replace("195 9000 0", "195 9000 1"),
        whole.replace("450 9000 0", "450 9000 1"),
    ];
    for lost in 0..32_u32 {
        for variant in &variants {
            let lost = (2..7).filter(|segment| (lost >> (segment - 2)) & 1 == 1);
            let list = lost.fold(variant.clone(), |list, segment| without(&list, segment));
            for (from, to) in windows(&list) {
                for moment in (from..to).step_by(5_000).chain([to]) {
                    let found = restore(&list, moment).map(|route| route.backup.damage);
                    assert_eq!(found, Ok(None), "{moment} of {from} to {to} in\n{list}");
                }
            }
        }
    }
}

#[test]
fn a_restore_accepts_every_moment_before_conflicting_wal_and_ends_before_that_wal() {
    for first in 3..=4 {
        let conflicts = [(1, first)].into();
        let windows = windows_without(FAILOVER, &conflicts);
        assert_eq!(windows.len(), 1);
        for moment in (windows[0].0..windows[0].1).step_by(5_000).chain([windows[0].1]) {
            let mut route = restore(FAILOVER, moment).expect("a route");
            assert_eq!(
                foreign::reject_conflicts(&mut route, &conflicts),
                Ok(()),
                "{moment}, {first}"
            );
            assert!(route.last_archived < first && route.foreign_wal_error.is_some(), "{route:?}");
        }
        let mut route = restore(FAILOVER, 280_000).expect("a route");
        assert!(foreign::reject_conflicts(&mut route, &conflicts).is_err());
    }
}

#[test]
fn a_window_ends_before_the_last_commit_that_precedes_a_gap() {
    let list = without(FAILOVER, 5);
    assert_eq!(windows(&list), [(100_000, 289_999)]);
    assert_eq!(windows(&list.replace("210 260 290", "stop")), [(100_000, 189_999)]);
    assert_eq!(windows(&list.replace("210 260 290", "unreadable")), [(100_000, 100_000)]);
}

#[test]
fn a_window_spans_no_gap_although_the_primary_has_no_status_files_left() {
    let found = catalog(&without(&format!("{FAILOVER}\n{THIRD}"), 3)).coverage(&live(), 0);
    assert_eq!(found.restorable.windows[0], (WallMs(100_000), WallMs(100_000)));
}

#[test]
fn backups_that_a_restore_refuses_open_no_window() {
    assert!(windows(&format!("{FAILOVER}\ndamaged one a bad page")).is_empty());
    let list = FAILOVER.replace("100 9000 0", "100 9000 1");
    assert!(windows(&list).is_empty());
    assert!(restore(&list, 200_000).expect_err("a tablespace").contains("has tablespaces"));
}

#[test]
fn a_backup_without_later_wal_is_restored_only_to_its_own_end() {
    let list = without(&format!("{FAILOVER}\n{THIRD}"), 3);
    assert_eq!(windows(&list), [(100_000, 100_000), (450_000, 500_000)]);
    let route = restore(&list, 100_000).expect("its own end");
    assert!(route.may_end_with_backup && route.caveats[0].contains("end of that backup"));
    assert_eq!((route.segments, route.last_archived), ((2, 2), 2));
    let why = restore(&list, 100_001).expect_err("a later moment");
    assert!(why.contains("1970-01-01T00:01:40.000Z restores that backup"), "{why}");
    assert!(restore(&without(&list, 2), 100_000).is_err(), "the backup needs its own WAL");
}

#[test]
fn a_clone_uses_no_backup_from_before_the_last_repair() {
    let catalog = catalog(&format!("{FAILOVER}\n{THIRD}"));
    let backup = |repair_ms: Option<u64>| {
        let route = catalog.plan_clone_from_archive(
            (7, live().timeline_history()),
            16 << 20,
            0,
            repair_ms.map(WallMs),
        );
        route.ok().map(|route| route.backup.id)
    };
    let three = Some("three".to_owned());
    assert_eq!([None, Some(449_999), Some(450_000)].map(backup), [three.clone(), three, None]);
}
