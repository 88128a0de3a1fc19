//! Tests the single archive writer rule (R11) with WAL archives to which a second server has
//! written.

use std::collections::BTreeSet;

use regent_core::time::WallMs;

use super::catalog::LiveCluster;
use super::foreign::{
    TimelineFindings, TimelineWriter, acknowledge, conflicts, reject_foreign_timelines,
};
use super::route::RestoreTargetSpec;
use super::tests::{FAILOVER, catalog, find, route};

/// A copy was restored to second 250, and has run beside the service of [`FAILOVER`] since second 420.
const COPY: &str = "history 7 00000004.history 420 1 0/4000100 no recovery target specified
wal 7 000000040000000000000004 480 210 stop 420 430 stop 440 450 460 470
wal 7 000000040000000000000005 700 580 600 610 620 630 690";

/// The service began its own timeline 4 at another position than the copy, and then timeline 5.
const OWN_FOUR: &str = "1 0/5000100\n3 0/7000100";
const FIVE: &str = "history 7 00000005.history 800 1 0/5000100 x;3 0/7000100 x;4 0/9000100 x
wal 7 000000040000000000000007 740 710 720
wal 7 000000040000000000000008 750 730 740
wal 7 000000050000000000000009 900 stop 800 810 890";

fn live(timeline: u32, history: &str) -> LiveCluster {
    let histories = [(timeline, history.to_owned())].into();
    LiveCluster {
        system: 7,
        timeline,
        segment_bytes: 16 << 20,
        histories,
        ..LiveCluster::default()
    }
}

fn foreign(findings: &TimelineFindings) -> Vec<u32> {
    findings
        .iter()
        .filter(|(_, it)| it.kind == TimelineWriter::Foreign)
        .map(|(timeline, _)| *timeline)
        .collect()
}

/// The findings after successive surveys, each of one list by one primary.
fn surveyed(scans: &[(&str, &LiveCluster)]) -> TimelineFindings {
    scans.iter().fold(TimelineFindings::new(), |mut known, (list, live)| {
        known.extend(catalog(list).new_findings(live, &known, &BTreeSet::new()));
        known
    })
}

#[test]
fn a_copy_that_outlives_the_service_is_not_chosen_without_asking() {
    let both = format!("{FAILOVER}\n{COPY}");
    let stopped_copy = both.replace("600 610 620 630 690", "600 690 stop");
    for (text, to_s) in [(&both, None), (&both, Some(625)), (&stopped_copy, None)] {
        for own in [None, Some(live(3, "1 0/5000100"))] {
            let question = route(text, to_s, own.as_ref()).expect_err("two servers ran");
            assert!(
                question.starts_with("two timelines were being written at the same time"),
                "{question}"
            );
        }
    }
}

#[test]
fn an_earlier_restore_in_place_is_not_taken_for_a_second_service() {
    let staged = COPY
        .replace("580 600 610 620 630 690", "600\nwal 7 000000040000000000000006 700 stop 610 690");
    for to_s in [None, Some(650)] {
        let found = route(&format!("{FAILOVER}\n{staged}"), to_s, None);
        assert!(found.as_ref().is_ok_and(|it| it.starts_with("one on 4")), "{found:?}");
    }
}

/// The service's last commit, at second 590, falls among those that set up the staged copy.
#[test]
fn nor_is_it_if_the_service_stopped_right_after_the_copy_was_set_up() {
    let restored = |setup: &str| {
        // Each standby's clone ends two segments.
        let clones = (6..=9).map(|n| format!("\nwal 7 00000004000000000000000{n} 700"));
        let rest = clones.collect::<String>() + "\nwal 7 00000004000000000000000A 700 stop 660 690";
        let staged = COPY.replace("580 600 610 620 630 690", &format!("589 {setup}{rest}"));
        route(&format!("{FAILOVER}\n{staged}"), None, None)
    };
    let found = restored("591 591 591 591 592");
    assert!(found.as_ref().is_ok_and(|it| it.starts_with("one on 4")), "{found:?}");
    let question = restored("591 610 620 630 640").expect_err("it ran on before its restart");
    assert!(
        question.starts_with("two timelines were being written at the same time"),
        "{question}"
    );
}

#[test]
fn a_foreign_timeline_is_reported_beyond_the_next_promotion_until_it_is_accepted() {
    let (archive, none) = (catalog(&format!("{FAILOVER}\n{COPY}")), BTreeSet::new());
    let (before, after) = (live(3, "1 0/5000100"), live(5, "1 0/5000100\n3 0/7000100"));
    assert_eq!(archive.highest_timeline(&before), Some(4));
    let mut findings = archive.new_findings(&before, &TimelineFindings::new(), &none);
    assert_eq!(foreign(&findings), [4]);
    assert_eq!(archive.new_findings(&after, &findings, &none), TimelineFindings::new());
    let detail = archive.describe_findings(&after, &findings).expect("a condition");
    assert!(detail.contains("has written timeline 4"), "{detail}");
    assert_eq!(catalog(FAILOVER).describe_findings(&after, &findings), None, "it has expired");
    acknowledge(&mut findings);
    assert_eq!(archive.describe_findings(&after, &findings), None);

    let after_back = archive.new_findings(&before, &TimelineFindings::new(), &[4].into());
    assert_eq!(archive.describe_findings(&before, &after_back), None);
}

#[test]
fn a_timeline_that_two_servers_have_used_ends_the_window_and_is_never_replayed() {
    let text = format!("{FAILOVER}\n{COPY}\n{FIVE}");
    let (archive, five) = (catalog(&text), live(5, &format!("{OWN_FOUR}\n4 0/9000100")));
    let findings = archive.new_findings(&five, &TimelineFindings::new(), &BTreeSet::new());
    assert!(
        archive.describe_findings(&five, &findings).expect("one").contains("cannot be restored")
    );
    assert_eq!(archive.coverage(&five, 10).gap, None, "the names alone look complete");
    let own =
        archive.clone().without_conflicts(7, &conflicts(&findings), 16 << 20).coverage(&five, 10);
    assert_eq!(own.gap.as_deref(), Some("000000040000000000000007"));
    assert!(own.restorable.windows.iter().all(|(_, to)| to.0 <= 590_000), "{own:?}");

    let is_refused = |to_s: u64, history: &str, own: Option<&LiveCluster>| {
        let (to, history) = (Some(WallMs(to_s * 1_000)), history.parse().ok());
        let mut found =
            find(&text, RestoreTargetSpec { to, history, ..RestoreTargetSpec::default() }, None)
                .expect("a way");
        archive.reject_reused_timelines(&mut found, own).is_err()
    };
    assert!(is_refused(850, "5", None) && !is_refused(150, "5", None));
    assert!(is_refused(460, "4", Some(&live(4, OWN_FOUR))) && !is_refused(460, "4", None));
}

#[test]
fn a_restore_refuses_a_foreign_timeline_also_after_it_is_acknowledged() {
    let (text, three) = (format!("{FAILOVER}\n{COPY}"), live(3, "1 0/5000100"));
    let refusal = |to_s: u64, findings: &TimelineFindings| {
        let (to, history) = (Some(WallMs(to_s * 1_000)), "4".parse().ok());
        let desired = RestoreTargetSpec { to, history, ..RestoreTargetSpec::default() };
        reject_foreign_timelines(&mut find(&text, desired, None).expect("a route"), findings).err()
    };
    let mut findings = surveyed(&[(&text, &three)]);
    assert!(refusal(625, &findings).is_some_and(|why| why.contains("timeline 4")));
    acknowledge(&mut findings);
    assert!(refusal(625, &findings).is_some(), "acknowledged");
    assert_eq!(refusal(150, &findings), None, "before the fork, the WAL is the service's");

    let mut after_back = catalog(&text).new_findings(&three, &TimelineFindings::new(), &[4].into());
    acknowledge(&mut after_back);
    assert_eq!(refusal(625, &after_back), None);
}

#[test]
fn a_lower_timeline_is_foreign_only_if_it_appears_after_a_higher_one_of_the_service() {
    let (three, six) = (live(3, "1 0/5000100"), live(6, "1 0/5000100\n3 0/7000100"));
    let eight = live(8, "1 0/5000100\n3 0/7000100\n6 0/8000100");
    let own = format!("{FAILOVER}\nhistory 7 00000006.history 800 1 0/5000100 x;3 0/7000100 x");
    let (both, partial) = (format!("{own}\n{COPY}"), format!("{own}\nunreadable repo2"));
    assert_eq!(foreign(&surveyed(&[(&own, &six), (&both, &six)])), [4]);
    assert_eq!(foreign(&surveyed(&[(&own, &six), (&both, &eight)])), [4], "after a role change");

    for (scans, why) in [
        (&[(&*both, &six), (&both, &six)][..], "an earlier release has abandoned it"),
        (&[(FAILOVER, &three), (&both, &six), (&both, &eight)], "a failover has abandoned it"),
        (&[(FAILOVER, &six), (&both, &six)], "the archive was behind"),
        (&[("", &six), (&both, &six)], "the repository was not mounted"),
        (&[(&partial, &six), (&both, &six)], "a repository was unreadable"),
    ] {
        assert_eq!(foreign(&surveyed(scans)), [0; 0], "{why}");
    }
    let kept = catalog(&both).new_findings(&six, &surveyed(&[(&own, &six)]), &[4].into());
    assert_eq!(foreign(&kept), [0; 0], "the kept data was archived late");
}

#[test]
fn the_last_commits_of_a_replaced_primary_are_not_taken_for_a_second_service() {
    let list = |fork: &str, last_commit_s: u64| {
        let service = FAILOVER.replace("stop 350", fork).replace("490 590", "490 590 2000 2100");
        format!("{service}\nwal 7 000000010000000000000005 380 310 340 {last_commit_s}")
    };
    for to_s in [None, Some(2_050)] {
        let found = route(&list("stop 3@345 350", 370), to_s, None);
        assert!(found.as_ref().is_ok_and(|it| it.starts_with("one on 3")), "{found:?}");
        for (list, what) in [
            (list("stop 350", 370), "a restored copy"),
            (list("stop 2@305 stop 350", 370), "a copy of an earlier promotion"),
            (list("stop 3@345 350", 1_000), "a promoted copy beside a service that went on"),
        ] {
            let question = route(&list, to_s, None).expect_err(what);
            assert!(question.starts_with("two timelines were being written"), "{what}: {question}");
        }
    }
}

#[test]
fn a_promoted_copy_does_not_pass_for_a_failover_while_the_service_may_be_running() {
    let copy = FAILOVER.replace("stop 350", "stop 3@345 350");
    let both = format!("{copy}\nwal 7 000000010000000000000005 560 310 340 550");
    assert!(
        route(&both, None, None).expect_err("40 s").starts_with("two timelines were being written")
    );
    let later = both.replace("490 590", "490 590 2000");
    assert!(route(&later, None, Some(&live(1, ""))).is_err(), "the host's own history");
}
