//! Tests how a restore finds its recovery path through WAL archives that contain failovers, earlier
//! restores, upgrades and gaps.

use async_trait::async_trait;
use regent_core::time::WallMs;

use super::catalog::{ArchiveCatalog, LiveCluster};
use super::histories::{self, TimelineBranch, WalEvent, WalEventReader};
use super::route::{RestoreRoute, RestoreTargetSpec};

/// Segments 2 to 4 of timeline 1, a failover in segment 5, and segments 5 and 6 of timeline 3. After the time
/// of archiving, a line has the seconds of the segment's commits, and its stops.
pub(super) const FAILOVER: &str =
    "backup one 7 15 100 9000 0 000000010000000000000002 0/2000028 0/2000100
wal 7 000000010000000000000002 100 90
wal 7 000000010000000000000003 200 110 190
wal 7 000000010000000000000004 300 210 260 290
history 7 00000003.history 350 1 0/5000100 no recovery target specified
wal 7 000000030000000000000005 400 310 stop 350 390
wal 7 000000030000000000000006 500 410 490 590
a line of a later contract";
/// At second 600 the service was restored to second 250, and a backup followed.
const RESTORED: &str = "history 7 00000004.history 600 1 0/4000100 before 1970-01-01 00:04:20+00
wal 7 000000040000000000000004 650 210 stop 600 640
backup two 7 15 700 9000 0 000000040000000000000005 0/5000028 0/5000100
wal 7 000000040000000000000005 700 670 690";
/// At second 800 the service returned to the data that the restore had kept.
const BACK: &str = "wal 7 000000030000000000000007 900 stop 800 850";

/// The WAL that the lines of a list describe. `3@345` is a promotion to timeline 3 at second 345.
pub(super) struct Listed<'l>(pub &'l str);

#[async_trait]
impl WalEventReader for Listed<'_> {
    async fn read_events(
        &mut self,
        branch: &TimelineBranch,
        number: u64,
    ) -> Result<Vec<WalEvent>, String> {
        let start =
            format!("wal {} {} ", branch.system, branch.line.segment_file_name(number, 16 << 20));
        let line = self.0.lines().find_map(|line| line.strip_prefix(&start)).unwrap_or_default();
        let mark = |word: &str| match word.parse::<u64>() {
            Ok(second) => Ok(WalEvent::Commit(WallMs(second * 1_000).into())),
            Err(_) if word == "stop" => Ok(WalEvent::Stop),
            Err(_) => {
                let (timeline, second) = word.split_once('@').ok_or(word)?;
                let time = WallMs(second.parse::<u64>().expect("a second") * 1_000);
                Ok(WalEvent::Promotion(timeline.parse().expect("a timeline"), time.into()))
            }
        };
        line.split(' ').skip(1).map(mark).collect()
    }
}

pub(super) fn catalog(text: &str) -> ArchiveCatalog {
    let mut catalog = ArchiveCatalog::default();
    text.lines().for_each(|line| catalog.parse_line(line).expect(line));
    catalog.resolve_chains();
    catalog
}

pub(super) fn find(
    text: &str,
    desired: RestoreTargetSpec<'_>,
    live: Option<&LiveCluster>,
) -> Result<RestoreRoute, String> {
    let found = futures::executor::block_on(catalog(text).route(desired, live, &mut Listed(text)));
    found.map_err(|lines| lines.join("\n"))
}

pub(super) fn route(
    text: &str,
    to_s: Option<u64>,
    live: Option<&LiveCluster>,
) -> Result<String, String> {
    let it = find(
        text,
        RestoreTargetSpec { to: to_s.map(|to| WallMs(to * 1_000)), ..RestoreTargetSpec::default() },
        live,
    )?;
    Ok(format!("{} on {} over {:?}", it.backup.id, it.line.timeline, it.segments))
}

fn timeline(text: &str, to_s: Option<u64>) -> Result<String, String> {
    route(text, to_s, None).map(|it| it.split(' ').nth(2).unwrap_or_default().to_owned())
}

#[test]
fn a_restore_follows_a_failover_over_a_timeline_that_was_passed_over() {
    assert_eq!(route(FAILOVER, None, None), Ok("one on 3 over (2, 6)".into()));
    assert_eq!(route(FAILOVER, Some(340), None), Ok("one on 3 over (2, 5)".into()));
    assert!(
        route(FAILOVER, Some(99), None).expect_err("early").contains("end of the first backup")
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
fn the_times_of_files_choose_no_history() {
    let copied = |line: &str| {
        let mut words: Vec<_> = line.split(' ').map(str::to_owned).collect();
        if let Some(time) =
            words.get(3).and_then(|it| it.parse::<u64>().ok()).filter(|_| words[0] != "backup")
        {
            words[3] = (9_000 - time).to_string();
        }
        words.join(" ") + "\n"
    };
    let both: String = format!("{FAILOVER}\n{RESTORED}").lines().map(copied).collect();
    let found = [None, Some(660), Some(450)].map(|to| timeline(&both, to).expect("a way"));
    assert_eq!(found, ["4", "4", "3"]);
}

#[test]
fn after_the_way_back_each_moment_has_the_history_that_the_service_had() {
    let all = format!("{FAILOVER}\n{RESTORED}\n{BACK}");
    let found =
        [Some(450), Some(660), Some(820), None].map(|to| timeline(&all, to).expect("a way"));
    assert_eq!(found, ["3", "4", "3", "3"]);
    assert!(timeline(&all, Some(750)).expect_err("no commit").contains("ends before the target"));
    let unarchived: Vec<_> = all.lines().filter(|it| !it.contains(" 00000004000")).collect();
    assert!(
        timeline(&unarchived.join("\n"), Some(660)).expect_err("lost").contains("cannot be read")
    );
}

#[test]
fn an_operator_chooses_where_two_histories_had_the_moment() {
    let both = format!("{FAILOVER}\n{RESTORED}\n{}", BACK.replace("stop ", ""));
    for to in [Some(660), None] {
        let question = timeline(&both, to).expect_err("two");
        assert!(
            question.contains("--timeline 3:") && question.contains("--timeline 4:"),
            "{question}"
        );
    }
    let live =
        LiveCluster { system: 7, timeline: 3, segment_bytes: 16 << 20, ..LiveCluster::default() };
    let question = route(&both, Some(660), Some(&live)).expect_err("two");
    assert!(question.contains("it ran at that moment; this host's data is on it"), "{question}");
    let all = catalog(&both).timelines(None);
    let named = |name: &str| {
        histories::find_requested_branch(&all, name.parse().expect("a name"))
            .map(|it| it.line.timeline)
    };
    assert_eq!([named("4"), named("7/3")], [Ok(4), Ok(3)]);
    assert!(named("2").expect_err("no WAL").ends_with("1, 3, 4"));
}

#[test]
fn the_commits_of_a_staged_copy_do_not_win_against_a_history_that_lacks_its_end() {
    let both = format!("{FAILOVER}\n{}", RESTORED.replace("stop 600 640", "stop 600 602 stop 640"));
    for to in [601, 620] {
        assert!(timeline(&both, Some(to)).expect_err("staged").contains("ran only briefly"));
    }
    assert_eq!(timeline(&both, Some(660)), Ok("4".into()));
    let whole = format!("{both}\nwal 7 000000030000000000000007 700 610 630");
    assert_eq!(timeline(&whole, Some(620)), Ok("3".into()));
}

#[test]
fn a_staged_copy_is_recognised_across_a_segment_boundary() {
    let archive = |segments: [&str; 3]| {
        let history = RESTORED.lines().next().expect("the history");
        let line = |(number, marks)| format!("wal 7 00000004000000000000000{number} 700 {marks}");
        let wal: Vec<_> = (4..).zip(segments).map(line).collect();
        format!("{FAILOVER}\n{history}\n{}", wal.join("\n"))
    };
    for segments in [
        ["210 stop 600", "602 604 stop 640", "670"],
        ["210 stop 600", "602 stop 640", "670"],
        ["210 stop 602 604", "606 stop 640", "670"],
        ["210 stop", "602 604", "stop 640"],
    ] {
        let found = timeline(&archive(segments), Some(603));
        assert!(found.is_err_and(|why| why.contains("ran only briefly")), "{segments:?}");
    }
    let goes_on = archive(["210 stop 600 stop", "602 604", "670"]);
    assert_eq!(timeline(&goes_on, Some(603)), Ok("4".into()));
}

#[test]
fn a_host_with_outdated_data_does_not_choose_the_end() {
    let live =
        LiveCluster { system: 7, timeline: 1, segment_bytes: 16 << 20, ..LiveCluster::default() };
    assert_eq!(route(FAILOVER, None, Some(&live)), Ok("one on 3 over (2, 6)".into()));
}

#[test]
fn a_gap_counts_only_before_the_moment_and_only_if_the_host_lacks_the_segment_too() {
    let name = "000000010000000000000004";
    let gap: Vec<_> = FAILOVER.lines().filter(|line| !line.contains(name)).collect();
    let gap = gap.join("\n");
    assert!(route(&gap, None, None).expect_err("a gap").contains(name));
    assert_eq!(route(&gap, Some(150), None), Ok("one on 3 over (2, 3)".into()));
    let files = [name.to_owned()].into();
    let live = LiveCluster {
        system: 7,
        timeline: 3,
        segment_bytes: 16 << 20,
        files,
        ..LiveCluster::default()
    };
    assert_eq!(route(&gap, None, Some(&live)), Ok("one on 3 over (2, 6)".into()));
}

#[test]
fn a_backup_from_before_an_upgrade_does_not_pass_for_the_newest_state() {
    for content in ["790", "unreadable"] {
        let upgraded = format!("{FAILOVER}\nwal 8 000000010000000000000009 1 {content}");
        assert!(route(&upgraded, None, None).expect_err("no backup").contains("last upgrade"));
        assert_eq!(route(&upgraded, Some(450), None), Ok("one on 3 over (2, 6)".into()));
    }
}

#[test]
fn a_malformed_line_is_refused() {
    assert_eq!(
        ArchiveCatalog::default().parse_line("wal 7 000000010000000000000002 yesterday"),
        None
    );
    assert_eq!(ArchiveCatalog::default().parse_line("backup one 7"), None);
}

#[test]
fn a_gap_ends_the_window_and_the_next_backup_begins_another() {
    let history = [(3, "1\t0/5000100\tno recovery target specified".to_owned())].into();
    let live = LiveCluster {
        system: 7,
        timeline: 3,
        segment_bytes: 16 << 20,
        histories: history,
        ..LiveCluster::default()
    };
    let coverage = |list: &str, due| {
        let mut catalog = ArchiveCatalog::default();
        list.lines().for_each(|line| catalog.parse_line(line).expect("a line of the contract"));
        let (mut found, known) = (catalog.coverage(&live, due), &mut Default::default());
        futures::executor::block_on(catalog.read_window_ends(
            &mut found,
            &live,
            (&mut Listed(list), known),
        ));
        let windows =
            found.restorable.windows.iter().map(|(from, to)| (from.0 / 1_000, to.0 / 1_000));
        (windows.collect::<Vec<_>>(), found.gap, found.usable_backups.len())
    };
    let gap = |name: &str| Some(name.to_owned());
    assert_eq!(coverage(FAILOVER, 7), (vec![(100, 500)], None, 1));
    assert_eq!(coverage(FAILOVER, 8), (vec![(100, 499)], gap("000000030000000000000007"), 0));
    let holed = FAILOVER.replace("wal 7 000000010000000000000004", "gone");
    assert_eq!(coverage(&holed, 7), (vec![(100, 189)], gap("000000010000000000000004"), 0));
    let mended =
        format!("{holed}\nbackup two 7 15 450 9000 0 000000030000000000000006 0/6000028 0/6000100");
    assert_eq!(coverage(&mended, 7), (vec![(100, 189), (450, 500)], None, 1));
    assert_eq!(coverage("wal 7 000000030000000000000006 500", 7), (vec![], None, 0));
}

/// A second backup of [`FAILOVER`].
const LATER: &str = "backup two 7 15 450 9000 0 000000030000000000000006 0/6000028 0/6000100";

fn from(text: &str, backup: Option<&str>, to_s: Option<u64>) -> Result<RestoreRoute, String> {
    find(
        text,
        RestoreTargetSpec { to: to_s.map(|to| WallMs(to * 1_000)), backup, history: None },
        None,
    )
}

#[test]
fn a_restore_prefers_a_clean_backup_and_takes_a_damaged_one_only_by_its_name() {
    let text = format!("{FAILOVER}\n{LATER}\ndamaged two a bad page");
    let usual = from(&text, None, None).expect("the older one");
    assert_eq!(usual.backup.id, "one");
    assert_eq!(
        usual.caveats,
        ["backup two is damaged: a bad page; an older backup is used instead"]
    );
    let named = from(&text, Some("two"), None).expect("the named one");
    assert!(named.backup.id == "two" && named.caveats[0].contains("a bad page"));
    let only_damaged = format!("damaged one a bad page\n{text}");
    let cut_off = text.replace("wal 7 000000010000000000000004", "gone");
    for text in [only_damaged, cut_off] {
        let why = from(&text, None, None).expect_err("no clean way");
        assert!(why.ends_with("add --backup two"), "{why}");
    }
}

#[test]
fn a_failure_names_the_next_backup_that_leads_to_the_moment() {
    let text = format!("{FAILOVER}\n{LATER}");
    let advice = |text: &str, backup| from(text, backup, None).expect("a way").failure_advice();
    assert!(advice(&text, None).ends_with("try the next one: --backup one"));
    assert!(
        advice(&format!("{text}\n{LATER}"), None).ends_with("--backup one"),
        "two repositories"
    );
    assert!(advice(&text, Some("one")).starts_with("no undamaged backup older than one"));
    let cut_off = text.replace("wal 7 000000010000000000000004", "gone");
    assert!(advice(&cut_off, None).starts_with("no undamaged backup older than two"));
}

#[test]
fn a_named_backup_that_does_not_lead_to_the_moment_is_refused_with_those_that_do() {
    let text = format!("{FAILOVER}\n{RESTORED}\n{BACK}");
    for (backup, to_s, words) in [
        ("three", None, "no backup three"),
        ("two", Some(450), "after the target"),
        ("two", None, "different timeline history"),
    ] {
        let why = from(&text, Some(backup), to_s).expect_err(backup);
        assert!(why.contains(words) && why.ends_with("can reach the target: one"), "{why}");
    }
}

#[test]
fn a_part_of_the_archive_does_not_pass_for_its_end() {
    let text = format!("unreadable repo1: permission denied\n{FAILOVER}");
    let why = from(&text, None, None).expect_err("half of it");
    assert!(why.contains("repo1: permission denied") && why.ends_with("--backup one"), "{why}");
    for (backup, to_s) in [(Some("one"), None), (None, Some(340))] {
        assert!(from(&text, backup, to_s).expect("a way").caveats[0].contains("repo1"));
    }
    assert!(from(&text, None, Some(50)).expect_err("early").contains("repo1"));
}

#[test]
fn a_host_with_one_version_of_postgresql_does_not_follow_an_upgrade_that_was_taken_back() {
    const UPGRADED: &str = "backup new 8 18 700 9000 0 000000010000000000000009 0/9000028 0/9000100
wal 8 000000010000000000000009 700 650 690";
    const AFTER_BACK: &str =
        "backup back 7 15 900 9000 0 000000030000000000000007 0/7000028 0/7000100";
    let backup = |text: &str, unread: u64| {
        let hide = |line: &str| match line.starts_with(&format!("wal {unread} ")) {
            true => format!("{line} unreadable\n"),
            false => format!("{line}\n"),
        };
        from(&text.lines().map(hide).collect::<String>(), None, None).map(|it| it.backup.id).ok()
    };
    let (new, back) = (Some("new".to_owned()), Some("back".to_owned()));
    let upgraded = format!("{FAILOVER}\n{UPGRADED}");
    assert_eq!([backup(&upgraded, 7), backup(&upgraded, 8)], [new.clone(), None]);
    let copied = upgraded.replace("0002 100 ", "0002 9000 ");
    assert_eq!(backup(&copied, 7), new);
    let returned = format!("{upgraded}\n{BACK}");
    assert_eq!([backup(&returned, 7), backup(&returned, 8)], [None, None]);
    let backed_up = format!("{returned}\n{AFTER_BACK}");
    assert_eq!([backup(&backed_up, 7), backup(&backed_up, 8)], [None, back]);
}

#[test]
fn data_without_a_backup_of_its_own_lacks_one() {
    let lacks = |text: &str, system, timeline, history: &str| {
        let histories = [(timeline, history.to_owned())].into();
        let live = LiveCluster {
            system,
            timeline,
            segment_bytes: 16 << 20,
            histories,
            ..LiveCluster::default()
        };
        catalog(text).coverage(&live, 0).lacks_backup
    };
    assert!(!lacks(FAILOVER, 7, 4, "1 0/4000100"), "a restore");
    assert!(lacks(FAILOVER, 8, 1, ""), "an upgrade");
    assert!(lacks(LATER, 7, 4, "1 0/5000100\n3 0/4000100"), "only an abandoned backup is left");
    let upgraded = "backup new 8 18 700 9000 0 000000010000000000000009 0/9000028 0/9000100";
    assert!(lacks(&format!("{FAILOVER}\n{upgraded}"), 7, 3, "1 0/5000100"), "the way back");
}
