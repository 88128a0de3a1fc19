//! Tests that windows, restores and clones use a backup only if its whole chain is usable.

use regent_core::time::WallMs;

use super::backup::is_wal_out_of_order;
use super::catalog::ArchiveCatalog;
use super::route::{RestoreRoute, RestoreTargetSpec};
use super::taking::listing_of;
use super::tests::{FAILOVER, catalog, find};
use super::window_tests::{live, windows, without};

/// After the full backup `one`: another full backup, a differential one and an incremental one.
const CHAIN: &str = "backup two 7 15 195 9000 0 000000010000000000000003 0/3000028 0/3000100
chain two full - 3000 165
chain diff differential two 20 290
backup diff 7 15 295 9000 0 000000010000000000000004 0/4000028 0/4000100
backup incr 7 15 450 9000 0 000000030000000000000006 0/6000028 0/6000100
chain incr incremental diff 10 445";

fn archive(more: &str) -> String {
    format!("{FAILOVER}\n{CHAIN}\n{more}")
}

fn lacking(id: &str) -> String {
    archive("").replace(&format!("backup {id} "), "deleted ")
}

fn restore(list: &str, backup: Option<&str>) -> Result<RestoreRoute, String> {
    find(list, RestoreTargetSpec { backup, ..RestoreTargetSpec::default() }, Some(&live()))
}

fn clone_source(list: &str, repair_ms: Option<u64>) -> Result<String, String> {
    let history = (7, live().timeline_history());
    let route = catalog(list).plan_clone_from_archive(history, 16 << 20, 0, repair_ms.map(WallMs));
    route.map(|route| route.backup.id)
}

#[test]
fn restores_and_clones_start_from_the_newest_backup_whose_chain_is_whole_and_undamaged() {
    for (list, expected) in [
        (archive(""), "incr"),
        (archive("damaged incr a bad page"), "diff"),
        (archive("damaged diff a bad page"), "two"),
        (archive("damaged two a bad page"), "one"),
        (lacking("diff"), "two"),
        (lacking("two"), "one"),
        (archive("unusable diff its manifest is unreadable"), "two"),
        (archive("chain two incremental incr 1 1"), "one"),
    ] {
        let route = restore(&list, None).expect("a route");
        assert_eq!(route.backup.id, expected, "{list}");
        assert_eq!(route.caveats.is_empty(), expected == "incr", "{:?}", route.caveats);
        assert_eq!(clone_source(&list, None).as_deref(), Ok(expected));
    }
}

#[test]
fn a_window_begins_at_a_dependent_backup_only_if_its_chain_is_usable() {
    // The WAL of the backups `two` and `diff` is gone, which does not matter to `incr`.
    let after_gap = |list: &str| windows(&without(&without(list, 3), 4))[1..].to_vec();
    assert_eq!(after_gap(&archive("")), [(450_000, 500_000)]);
    assert_eq!(after_gap(&archive("damaged two a bad page")), []);
    assert_eq!(after_gap(&lacking("two")), []);
}

#[test]
fn an_operator_can_insist_on_a_damaged_chain_but_not_on_an_incomplete_one() {
    let route = restore(&archive("damaged two a bad page"), Some("incr")).expect("a route");
    assert!(route.caveats[0].contains("depends on backup two, which has this damage: a bad page"));
    let why = restore(&lacking("two"), Some("incr")).expect_err("no parent");
    assert!(why.starts_with("backup incr cannot be restored"), "{why}");
    assert!(why.ends_with("because the archive lacks backup two"), "{why}");
}

#[test]
fn a_broken_chain_is_reported_until_there_is_a_newer_backup() {
    let damage = |list: &str| catalog(list).coverage(&live(), 7).damage;
    assert_eq!(damage(&archive("")), None);
    let broken = "backup incr cannot be restored, because the archive lacks backup diff";
    assert_eq!(damage(&lacking("diff")).as_deref(), Some(broken));
    assert_eq!(damage(&format!("{}\nchain incr full - 1 1", lacking("two"))), None);
}

#[test]
fn the_advice_after_a_failed_restore_names_a_backup_of_another_chain_too() {
    let advice = |list: &str| restore(list, None).expect("a route").failure_advice();
    assert_eq!(
        advice(&archive("")),
        "if backup incr is damaged, try the next one: --backup diff; if the damage is in two, \
         which both need, try --backup one"
    );
    assert!(advice(&lacking("one")).ends_with("every backup that can reach the target needs two"));
}

#[test]
fn a_clone_uses_no_chain_that_began_before_the_last_repair() {
    assert_eq!(clone_source(&archive(""), Some(194_000)).as_deref(), Ok("incr"));
    assert!(clone_source(&archive(""), Some(300_000)).is_err_and(|it| it.contains("backup two")));
}

#[test]
fn wal_is_kept_while_a_backup_has_a_higher_timeline_than_a_later_one() {
    let keeps = |list: &str, timeline| is_wal_out_of_order(catalog(list).backups.iter(), timeline);
    assert_eq!([1, 3, 4].map(|timeline| keeps(&archive(""), timeline)), [true, false, false]);
    let after_rollback = "backup back 7 15 900 9000 0 000000010000000000000007 0/7000028 0/7000100";
    assert!(keeps(&archive(after_rollback), 4));
}

#[test]
fn wal_is_kept_while_a_part_of_the_archive_cannot_be_listed() {
    let keeps = |more| listing_of(catalog(&archive(more)), &[], &[], Some(&live())).must_keep_wal;
    assert_eq!(["", "unreadable repo1: timeout"].map(keeps), [false, true]);
}

#[test]
fn the_duration_of_the_newest_full_backup_is_known_only_from_its_chain_line() {
    assert_eq!(catalog(&archive("")).full_backup_duration_ms(), Some(30_000));
    assert_eq!(catalog(FAILOVER).full_backup_duration_ms(), None);
}

#[test]
fn a_chain_line_that_contradicts_itself_is_an_error() {
    for line in
        ["chain a differential - 1 1", "chain a full b 1 1", "chain a weekly b 1 1", "chain a"]
    {
        assert_eq!(ArchiveCatalog::default().parse_line(line), None, "{line}");
    }
}
