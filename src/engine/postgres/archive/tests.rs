//! Ways through archives with failovers, restores, upgrades and gaps.

use regent_core::time::WallMs;

use super::catalog::{Catalog, Live};

/// Segments 2 to 4 of timeline 1, a failover in segment 5, and segments 5 and 6 of timeline 3.
const FAILOVER: &str = "backup one 7 15 100 9000 0 000000010000000000000002 0/2000028 0/2000100
wal 7 000000010000000000000002 100
wal 7 000000010000000000000003 200
wal 7 000000010000000000000004 300
history 7 00000003.history 350 1 0/5000100 no recovery target specified
wal 7 000000030000000000000005 400
wal 7 000000030000000000000006 500
a line of a later contract";
/// At second 600 the service was restored to second 250, and a backup followed.
const RESTORED: &str = "history 7 00000004.history 600 1 0/4000100 before 1970-01-01 00:04:10+00
wal 7 000000040000000000000004 650
backup two 7 15 700 9000 0 000000040000000000000005 0/5000028 0/5000100
wal 7 000000040000000000000005 700";

fn route(text: &str, to_s: Option<u64>, live: Option<&Live>) -> Result<String, String> {
    let mut catalog = Catalog::default();
    text.lines().for_each(|line| catalog.take(line).expect(line));
    let it = catalog.route(to_s.map(|to| WallMs(to * 1_000)), live)?;
    Ok(format!("{} on {} over {:?}", it.backup.id, it.line.timeline, it.segments))
}

#[test]
fn a_restore_follows_a_failover_over_a_timeline_that_was_passed_over() {
    assert_eq!(route(FAILOVER, None, None), Ok("one on 3 over (2, 6)".into()));
    assert_eq!(route(FAILOVER, Some(340), None), Ok("one on 3 over (2, 5)".into()));
    assert!(
        route(FAILOVER, Some(99), None).expect_err("early").contains("before the first backup")
    );
}

#[test]
fn a_moment_that_an_earlier_restore_has_undone_is_found_on_the_old_timeline() {
    let both = format!("{FAILOVER}\n{RESTORED}");
    assert_eq!(route(&both, None, None), Ok("two on 4 over (5, 5)".into()));
    assert_eq!(route(&both, Some(660), None), Ok("one on 4 over (2, 5)".into()));
    assert_eq!(route(&both, Some(280), None), Ok("one on 3 over (2, 4)".into()));
    assert_eq!(route(&both, Some(450), None), Ok("one on 3 over (2, 6)".into()));
}

#[test]
fn a_gap_counts_only_before_the_moment_and_only_if_the_host_lacks_the_segment_too() {
    let name = "000000010000000000000004";
    let gap = FAILOVER.replace(&format!("wal 7 {name} 300"), "");
    assert!(route(&gap, None, None).expect_err("a gap").contains(name));
    assert_eq!(route(&gap, Some(150), None), Ok("one on 3 over (2, 3)".into()));
    let files = [name.to_owned()].into();
    let live = Live { system: 7, timeline: 3, segment_bytes: 16 << 20, files, ..Live::default() };
    assert_eq!(route(&gap, None, Some(&live)), Ok("one on 3 over (2, 6)".into()));
}

#[test]
fn a_backup_from_before_an_upgrade_does_not_pass_for_the_newest_state() {
    let upgraded = format!("{FAILOVER}\nwal 8 000000010000000000000009 800");
    assert!(route(&upgraded, None, None).expect_err("no backup").contains("last upgrade"));
    assert_eq!(route(&upgraded, Some(450), None), Ok("one on 3 over (2, 6)".into()));
}

#[test]
fn a_malformed_line_is_refused() {
    assert_eq!(Catalog::default().take("wal 7 000000010000000000000002 yesterday"), None);
    assert_eq!(Catalog::default().take("backup one 7"), None);
}
