//! Tests the single archive writer rule (R11) and the unique timeline rule (D9). Only one service
//! writes to a WAL archive, and a new primary never reuses a timeline that the archive contains.

use regent_formats::Format;

use super::bench::*;
use super::cutovers::{is_refused, restore};
use crate::authz::{AccessRole, Principal};
use crate::command::{CommandEntry, RoleCommand, StateCommand};
use crate::cutover::{
    CutoverMode, CutoverPhase, CutoverPhaseStatus, CutoverReport, StagedCopyInfo,
};
use crate::limits::MAX_SKIPPED_TIMELINES;
use crate::role::observe::RestorableRanges;
use crate::spec::ReplicationMode;
use crate::state::cutover::CutoverTransition;
use crate::state::version::STRICT_EVIDENCE_LEVEL;
use crate::time::WallMs;

impl Bench {
    fn finds_timeline(&mut self, timeline: u32) {
        let found =
            RestorableRanges { highest_timeline: Some(timeline), ..RestorableRanges::default() };
        self.says("a", |seen| seen.restore_windows = Some(found));
        self.decide_for(&["a", "b", "c"], 1_000);
    }

    /// The report of a builder that has watched the archive.
    fn built(&self, is_archive_in_use: bool) -> CutoverTransition {
        let staged = StagedCopyInfo {
            is_archive_in_use: Some(is_archive_in_use),
            ..StagedCopyInfo::default()
        };
        CutoverTransition::Report(CutoverReport {
            id: self.cutover().id,
            stage: CutoverPhase::Build,
            nonce: self.role().instances[&name("a")].nonce,
            said: CutoverPhaseStatus::Done { notes: Vec::new(), staged: Some(staged) },
        })
    }
}

fn skip(timeline: u32) -> StateCommand {
    StateCommand::Role(service(), RoleCommand::SkipTimeline { timeline })
}

fn building() -> Bench {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.begin(restore(), CutoverMode::Whole);
    bench.go(2_000, |row| row.stage == CutoverPhase::Build);
    bench
}

#[test]
fn a_grant_takes_a_timeline_above_those_of_the_archive() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.finds_timeline(7);
    bench.switchover(Some("b"));
    bench.run(3_000);
    assert_eq!((bench.holder(), bench.role().timeline), ("b", 8));
}

#[test]
fn the_leader_proposes_no_skip_that_the_log_would_refuse() {
    let far = 10 * MAX_SKIPPED_TIMELINES;
    for (level, timeline) in
        [(STRICT_EVIDENCE_LEVEL - 1, 7), (STRICT_EVIDENCE_LEVEL, far), (STRICT_EVIDENCE_LEVEL, 1)]
    {
        let mut bench = Bench::established_at(spec(ReplicationMode::Quorum), level);
        bench.finds_timeline(timeline);
        assert_eq!(bench.proposals(), [""; 0], "timeline {timeline} at level {level}");
    }
}

#[test]
fn the_timeline_of_a_grant_does_not_change_before_its_promotion() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.switchover(Some("b"));
    for _ in 0..3_000 / TICK {
        if bench.holder() == "a" {
            bench.tick();
        }
    }
    assert_eq!((bench.holder(), bench.role().promoted), ("b", None));
    assert!(is_refused(
        &bench.apply_as(&Principal::cluster_identity(), skip(7)),
        "cannot be skipped"
    ));
}

#[test]
fn a_restore_into_an_archive_that_is_in_use_waits_for_approval_in_any_service() {
    for is_in_use in [false, true] {
        let mut bench = building();
        bench.change(&Principal::new(AccessRole::Agent, "s/a"), bench.built(is_in_use));
        bench.go(20_000, |row| !row.is_in_progress());
        assert_eq!(bench.cutover().is_in_progress(), is_in_use);
        if let Some(asked) = bench.cutover().blocking_approval_request() {
            assert!(asked.question.to_string().contains("still writing"), "{}", asked.question);
            let approve =
                CutoverTransition::Approve { id: bench.cutover().id, reason: "read".into() };
            bench.change(&Principal::new(AccessRole::Approver, "bob"), approve);
            bench.go(20_000, |row| !row.is_in_progress());
        }
        assert!(!bench.cutover().is_in_progress() && bench.given_up().is_empty());
    }
}

#[test]
fn formats_of_archive_commands_are_read_and_written_as_each_release_did() {
    let encode = |it: &StateCommand| {
        CommandEntry::encode_for_feature_level(
            STRICT_EVIDENCE_LEVEL,
            WallMs(1),
            Principal::cluster_identity(),
            None,
            it,
        )
        .encode()
    };
    let decode = |bytes: &[u8]| {
        CommandEntry::decode(bytes)
            .and_then(|it| it.decode_command())
            .map_err(|why| why.to_string())
    };
    let in_use = StateCommand::Cutover(service(), Box::new(building().built(true)));
    Format::new(env!("CARGO_MANIFEST_DIR"), "archive-command", &encode, &decode)
        .check_cases(vec![("skip", skip(7)), ("in-use", in_use)]);
}
