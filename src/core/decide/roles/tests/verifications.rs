//! Tests verifications, which compare the data of the primary and its standbys. The tests cover the
//! instructions to agents, how long a difference stays recorded, and verifications that the policy
//! starts.

use regent_formats::Format;

use super::bench::*;
use crate::agent::instruct::{InstructionSourceRows, build_instruction};
use crate::agent::messages::{InstructedSettings, Instruction};
use crate::authz::{AccessRole, Principal};
use crate::command::{DataVerificationCommand, StateCommand};
use crate::decide::roles::LeaderView;
use crate::decide::verify::VerificationScheduler;
use crate::id::SessionId;
use crate::lease::skew::SkewVerdict;
use crate::reply::Reply;
use crate::role::FenceKind;
use crate::spec::{ReplicationMode, ServiceSpec, VerifyPolicy};
use crate::state::ReplicatedState;
use crate::state::verification::DataVerification;
use crate::state::version::{DIFFERENCE_RETENTION_LEVEL, STRICT_EVIDENCE_LEVEL};
use crate::time::WallMs;
use crate::verify::{
    BUSY_ROWS_REASON_PREFIX, DatabaseAspect, Difference, VerificationOmission, VerifyEffort,
    VerifyFindings, VerifyProgress,
};

fn difference(at: &str, aspect: DatabaseAspect) -> Difference {
    Difference { at: at.into(), aspect, object: "app: public.t".into(), detail: "1 changed".into() }
}

fn found(differences: Vec<Difference>, omissions: Vec<VerificationOmission>) -> VerifyProgress {
    let (difference_count, omission_count) = (differences.len() as u64, omissions.len() as u64);
    VerifyProgress::Done(VerifyFindings {
        differences,
        difference_count,
        omissions,
        omission_count,
        ..VerifyFindings::default()
    })
}

fn with_policy(every_ms: u64, after_failover: bool) -> ServiceSpec {
    let mut spec = spec(ReplicationMode::Quorum);
    spec.policy.verify =
        Some(VerifyPolicy { every_ms, after_failover, effort: VerifyEffort::default() });
    spec
}

impl Bench {
    fn verifying(spec: ServiceSpec) -> Self {
        let mut bench = Self::established(spec);
        bench.state.state_agent_levels(&service());
        bench
    }

    fn verification(&self) -> &DataVerification {
        &self.state.verifications()[&service()]
    }

    fn verify(&mut self) -> Reply {
        let begin = DataVerificationCommand::Begin {
            effort: VerifyEffort::default(),
            reason: "why".into(),
        };
        self.apply_as(
            &Principal::new(AccessRole::Operator, "ann"),
            StateCommand::Verify(service(), begin),
        )
    }

    fn tell(&mut self, who: &str, headway: VerifyProgress) -> Reply {
        let report = DataVerificationCommand::Report {
            id: self.verification().id,
            headway: Box::new(headway),
        };
        self.apply_as(
            &Principal::new(AccessRole::Agent, format!("s/{who}")),
            StateCommand::Verify(service(), report),
        )
    }

    fn instruction(&self, who: &str) -> Instruction {
        build_instruction(
            &InstructionSourceRows::from_state(&self.state, &service()),
            &name(who),
            SessionId(0),
        )
        .unwrap()
    }

    /// Runs for a time with the leader's decider of verifications. Returns the reasons of those that began.
    fn verify_for(&mut self, decider: &mut VerificationScheduler, ms: u64) -> Vec<String> {
        let mut reasons = Vec::new();
        for _ in 0..ms / 1_000 {
            self.run(1_000);
            // An agent of the bench states no level when it starts again.
            self.state.state_agent_levels(&service());
            let (state, facts, skew) = (&self.state, &self.facts, SkewVerdict::Agrees);
            let view = LeaderView {
                state,
                facts,
                term: Some(1),
                skew,
                now: at(self.now),
                wall: WallMs(self.now),
            };
            for command in decider.decide(&view).commands {
                self.apply(command);
                if self.verification().end.is_none() {
                    reasons.push(self.verification().reason.to_string());
                    let primary = self.holder().to_owned();
                    self.tell(&primary, found(Vec::new(), Vec::new()));
                }
            }
        }
        reasons
    }
}

#[test]
fn only_the_primary_runs_a_verification_and_a_role_change_ends_its_order() {
    assert!(
        matches!(Bench::established(spec(ReplicationMode::Quorum)).verify(), Reply::Rejected(_)),
        "an older agent"
    );
    let mut bench = Bench::verifying(spec(ReplicationMode::Quorum));
    assert!(matches!(bench.verify(), Reply::Done { .. }));
    assert!(matches!(bench.verify(), Reply::Rejected(_)), "one at a time");
    assert!(bench.instruction("a").verify.is_some() && bench.instruction("b").verify.is_none());
    assert!(matches!(bench.tell("b", found(Vec::new(), Vec::new())), Reply::Rejected(_)));
    bench.open_fence(FenceKind::Switchover { to: Some(name("b")) });
    assert!(bench.instruction("a").verify.is_none());
    assert!(bench.verify_for(&mut VerificationScheduler::default(), 5_000).is_empty());
    assert_eq!(bench.holder(), "b");
    let record = &bench.state.all_operations()[&(Some(service()), bench.verification().id)];
    assert_eq!(record.end.as_ref().unwrap().why.to_string(), "the primary has changed");
}

#[test]
fn a_difference_is_a_condition_until_a_verification_has_looked_at_its_place_again() {
    let mut bench = Bench::verifying(spec(ReplicationMode::Quorum));
    let left_out = |object: &str| {
        vec![VerificationOmission { at: "b".into(), object: object.into(), why: "no".into() }]
    };
    let both = vec![difference("b", DatabaseAspect::Rows), difference("c", DatabaseAspect::Damage)];
    for (headway, known) in [
        (found(both, Vec::new()), [true, true]),
        (VerifyProgress::Failed("no".into()), [true, true]),
        (found(Vec::new(), left_out("")), [true, true]),
        (found(Vec::new(), left_out("app:")), [true, true]),
        // Only amcheck rules damage out.
        (found(Vec::new(), left_out("shop:")), [false, true]),
    ] {
        bench.verify();
        bench.tell("a", headway.clone());
        assert_eq!(
            ["b", "c"].map(|who| bench.instruction(who).data_difference.is_some()),
            known,
            "{headway:?}"
        );
        assert_eq!(bench.instruction("a").data_difference, None);
    }
    assert!(bench.instruction("c").data_difference.unwrap().contains("REINDEX"));
}

#[test]
fn busy_rows_keep_a_difference_whether_or_not_the_agent_names_their_table() {
    let busy = |object: &str| VerificationOmission {
        at: "b".into(),
        object: object.into(),
        why: BUSY_ROWS_REASON_PREFIX.into(),
    };
    let unrelated =
        VerificationOmission { at: "c".into(), object: String::new(), why: "no".into() };
    for (omissions, is_known) in [
        (vec![], true),
        (vec![unrelated], true),
        (vec![busy("app: public.t")], true),
        (vec![busy("app: public.other")], false),
    ] {
        let mut bench = Bench::verifying(spec(ReplicationMode::Quorum));
        bench.verify();
        bench.tell("a", found(vec![difference("b", DatabaseAspect::Rows)], Vec::new()));
        let omission_count = omissions.len() as u64;
        let report = VerifyFindings {
            busy_row_count: 1,
            omissions,
            omission_count,
            ..VerifyFindings::default()
        };
        let report = report.with_busy_rows_omitted();
        assert_eq!(report.clone().with_busy_rows_omitted(), report);
        bench.verify();
        bench.tell("a", VerifyProgress::Done(report.clone()));
        assert_eq!(bench.instruction("b").data_difference.is_some(), is_known, "{report:?}");
    }
}

#[test]
fn a_difference_outlasts_a_cut_list_and_the_promotion_of_its_copy() {
    let dead = VerificationOmission { at: "a".into(), object: String::new(), why: "no".into() };
    let differences = vec![difference("c", DatabaseAspect::Rows)];
    let cut = VerifyFindings { differences, difference_count: 2, ..VerifyFindings::default() };
    for level in [DIFFERENCE_RETENTION_LEVEL - 1, DIFFERENCE_RETENTION_LEVEL] {
        for headway in [found(Vec::new(), vec![dead.clone()]), VerifyProgress::Done(cut.clone())] {
            let mut bench = Bench::established_at(spec(ReplicationMode::Quorum), level);
            bench.state.state_agent_levels(&service());
            bench.verify();
            bench.tell("a", found(vec![difference("b", DatabaseAspect::Rows)], Vec::new()));
            bench.switchover(Some("b"));
            bench.quiesce();
            bench.state.state_agent_levels(&service());
            for (headway, is_known) in [
                (headway, level == DIFFERENCE_RETENTION_LEVEL),
                (found(Vec::new(), Vec::new()), false),
            ] {
                assert!(matches!(bench.verify(), Reply::Done { .. }));
                bench.tell("b", headway.clone());
                assert_eq!(
                    bench.instruction("b").data_difference.is_some(),
                    is_known,
                    "{level}: {headway:?}"
                );
            }
        }
    }
}

#[test]
fn backups_are_suspect_until_the_end_of_the_last_difference() {
    for level in [STRICT_EVIDENCE_LEVEL - 1, STRICT_EVIDENCE_LEVEL] {
        let mut bench = Bench::established_at(spec(ReplicationMode::Quorum), level);
        assert_eq!(bench.instruction("c").backups_suspect_until, None);
        let mut verify = |differences| {
            bench.run(1_000);
            bench.state.state_agent_levels(&service());
            assert!(matches!(bench.verify(), Reply::Done { .. }));
            bench.tell("a", found(differences, Vec::new()));
            let ended_at = bench.verification().end.as_ref().map(|(_, at)| *at);
            assert_eq!(bench.verification().last_repair.is_some(), level == STRICT_EVIDENCE_LEVEL);
            (ended_at, bench.instruction("c").backups_suspect_until)
        };
        let before = verify(Vec::new());
        verify(vec![difference("b", DatabaseAspect::Rows)]);
        let (repair, later) = (verify(Vec::new()), verify(Vec::new()));
        // Below that level, any verification may have ended a difference.
        let expected = match level {
            STRICT_EVIDENCE_LEVEL => [None, repair.0, repair.0],
            _ => [before.0, repair.0, later.0],
        };
        assert_eq!([before.1, repair.1, later.1], expected, "level {level}");
    }
}

#[test]
fn no_declared_standby_is_a_clone_source_while_a_difference_is_known() {
    let mut bench = Bench::verifying(spec(ReplicationMode::Quorum));
    let source_count = |bench: &Bench| {
        let settings = InstructedSettings { clone_sources: vec![name("b")], ..Default::default() };
        let instruction = Instruction { settings: Some(settings), ..bench.instruction("c") };
        instruction.clone_sources(&name("new")).len()
    };
    assert_eq!(source_count(&bench), 1);
    bench.verify();
    bench.tell("a", found(vec![difference("b", DatabaseAspect::Rows)], Vec::new()));
    assert_eq!(source_count(&bench), 0);
}

#[test]
fn the_policy_begins_a_verification_on_its_schedule_and_after_a_failover() {
    let (mut bench, mut decider) =
        (Bench::verifying(with_policy(60_000, false)), VerificationScheduler::default());
    assert_eq!(bench.verify_for(&mut decider, 100_000), ["the schedule in policy.verify"; 2]);

    let (mut bench, mut decider) =
        (Bench::verifying(with_policy(0, true)), VerificationScheduler::default());
    bench.switchover(Some("b"));
    assert!(bench.verify_for(&mut decider, 5_000).is_empty());
    bench.open_fence(FenceKind::Failover { verdict: "operator".into(), to: None });
    let failover = bench.fence();
    let begun = bench.verify_for(&mut decider, 20_000);
    let refusal = bench.state.verification_blocker(&service());
    assert_eq!(begun, [format!("failover {failover}")], "{refusal:?}: {:#?}", bench.lines);
}

/// serde makes no value for this table, nor for the policy.
#[test]
fn formats_of_verifications_are_read_and_written_as_each_release_did() {
    let mut bench = Bench::verifying(with_policy(60_000, true));
    bench.verify();
    let omission = VerificationOmission { at: "c".into(), object: String::new(), why: "no".into() };
    bench.tell("a", found(vec![difference("b", DatabaseAspect::Rows)], vec![omission]));
    let mut repaired = Bench::verifying(spec(ReplicationMode::Quorum));
    for differences in [vec![difference("b", DatabaseAspect::Rows)], Vec::new()] {
        repaired.verify();
        repaired.tell("a", found(differences, Vec::new()));
    }
    let repaired = repaired.state;
    let decode =
        |bytes: &[u8]| ReplicatedState::decode_snapshot(bytes).map_err(|why| why.to_string());
    Format::new(
        env!("CARGO_MANIFEST_DIR"),
        "snapshot-11-verifications",
        &ReplicatedState::encode_snapshot,
        &decode,
    )
    .without(&["index", "by_owner", "mixer"])
    .check_cases(vec![("verifications", bench.state), ("repaired", repaired)]);
}
