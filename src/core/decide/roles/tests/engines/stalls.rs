//! Tests a busy driver-managed primary under the stalled primary rule (H11), and failed promotions
//! under the standby preservation rule (N9).

use regent_formats::Format;

use super::super::bench::*;
use super::{Rig, declared};
use crate::agent::StepResult;
use crate::authz::Principal;
use crate::command::{CommandEntry, RoleCommand, StateCommand};
use crate::id::Epoch;
use crate::role::observe::ServerRunState;
use crate::role::{CompletenessProof, DataLoss, FenceKind};
use crate::spec::{EngineKind, FailoverApproval, FailoverScope, OnLossBoundViolation, Policy};
use crate::state::role::approval_request::VoteChoice;
use crate::state::version::{ENGINES_LEVEL, STRICT_EVIDENCE_LEVEL};
use crate::time::WallMs;

/// `a` has been busy for 12 s, which is longer than `no_login_ms`.
fn busy(level: u32, prepare: impl FnOnce(&mut Policy)) -> Rig {
    let mut spec = declared(EngineKind::Driver);
    prepare(&mut spec.policy);
    let mut rig = Rig::at_level(spec, level);
    rig.bench.proposals();
    rig.hosts[0].busy_until = u64::MAX;
    rig.run(12_000);
    rig
}

fn recover(rig: &mut Rig) {
    rig.hosts[0].busy_until = 1;
    rig.run(4_000);
}

#[test]
pub(super) fn a_busy_primary_is_not_fenced_and_its_recovery_withdraws_the_request() {
    for denies in [false, true] {
        let mut rig = busy(STRICT_EVIDENCE_LEVEL, |_| {});
        assert_eq!(rig.bench.proposals(), ["AskFirst"]);
        assert_eq!(rig.bench.asked().loss, DataLoss::default(), "the primary may write more");
        if denies {
            assert_eq!(rig.bench.vote("bob", VoteChoice::No), "");
        }
        rig.run(20_000);
        recover(&mut rig);
        assert_eq!((rig.bench.proposals(), rig.writer()), (vec!["CloseFence".into()], Some(0)));
        assert_eq!(rig.bench.terms().withdrawn.to_string(), "the primary is back");
    }
}

#[test]
fn one_approval_fences_a_busy_primary_and_allows_the_loss() {
    for asks in [None, Some(FailoverApproval::Always)] {
        let mut rig = busy(STRICT_EVIDENCE_LEVEL, |policy| policy.ask_before_failover = asks);
        rig.run(20_000);
        assert_eq!(rig.bench.vote("bob", VoteChoice::Yes), "");
        rig.hosts[0].busy_until = rig.bench.now + 200;
        rig.run(2_000);
        assert_eq!(rig.writer(), Some(1), "{:#?}", rig.bench.lines);
        assert_eq!(rig.bench.operation().complete, Some(CompletenessProof::Approved));
    }
}

#[test]
fn the_death_of_a_busy_primary_starts_an_ordinary_failover_even_after_a_denial() {
    let mut rig = busy(STRICT_EVIDENCE_LEVEL, |_| {});
    assert_eq!(rig.bench.vote("bob", VoteChoice::No), "");
    rig.hosts[0].busy_until = 0;
    rig.crash(0);
    rig.until(Rig::asks);
    assert!(rig.bench.asked().loss.ms.is_some(), "{:?}", rig.bench.asked());
}

#[test]
fn the_request_about_a_busy_primary_moves_on_when_its_candidate_restarts_empty() {
    let mut rig = busy(STRICT_EVIDENCE_LEVEL, |_| {});
    assert_eq!(rig.bench.asked().candidate, name("b"));
    rig.starves = true;
    rig.crash(1);
    rig.run(7_000);
    assert_eq!((rig.bench.asked().candidate.as_str(), rig.writer()), ("c", Some(0)));
}

#[test]
fn the_request_about_a_busy_primary_is_withdrawn_as_soon_as_no_standby_reports() {
    let mut rig = busy(STRICT_EVIDENCE_LEVEL, |_| {});
    rig.bench.proposals();
    rig.hosts[1..].iter_mut().for_each(|it| it.cut_until = u64::MAX);
    rig.run(2_500);
    assert_eq!((rig.bench.proposals(), rig.writer()), (vec!["CloseFence".into()], Some(0)));
}

#[test]
fn a_denial_survives_a_short_recovery_although_the_next_stall_counts_only_after_10_s() {
    let mut rig = busy(STRICT_EVIDENCE_LEVEL, |_| {});
    assert_eq!(rig.bench.vote("bob", VoteChoice::No), "");
    rig.bench.proposals();
    rig.hosts[0].busy_until = 1;
    rig.run(1_000);
    rig.hosts[0].busy_until = u64::MAX;
    rig.run(15_000);
    assert_eq!(rig.bench.proposals(), [""; 0]);
}

#[test]
fn a_denial_survives_a_short_silence_a_short_recovery_and_a_restart_of_the_agent() {
    let is_silent: fn(&mut Rig) = |rig| {
        rig.hosts[0].cut_until = rig.bench.now + 1_400;
        rig.starves = true;
        rig.run(1_400);
    };
    let answers_once: fn(&mut Rig) = |rig| {
        rig.hosts[0].busy_until = 1;
        rig.run(1_000);
    };
    // A new agent cannot query a busy server, so it does not know that this is a primary.
    let has_new_agent: fn(&mut Rig) = |rig| {
        rig.bench.says("a", |seen| seen.run_state = ServerRunState::Starting);
        assert_eq!(rig.bench.decide().commands, []);
    };
    let mut closed = Vec::new();
    for (at, happens) in [is_silent, answers_once, has_new_agent].into_iter().enumerate() {
        let mut rig = busy(STRICT_EVIDENCE_LEVEL, |policy| policy.restart_grace_ms = 0);
        assert_eq!(rig.bench.vote("bob", VoteChoice::No), "");
        rig.bench.proposals();
        happens(&mut rig);
        closed.extend(rig.bench.proposals().into_iter().map(|it| (at, it)));
    }
    assert_eq!(closed, []);
}

#[test]
fn a_busy_primary_whose_agent_falls_silent_is_fenced_only_when_its_lease_has_ended() {
    // After a stall of 2 s, the loss exceeds the bound only because a silent agent stops its server late.
    for (busy_ms, silent_ms, is_fenced) in
        [(5_000, 1_400, false), (2_000, 1_400, false), (5_000, 5_000, true)]
    {
        let mut rig = Rig::at_level(declared(EngineKind::Driver), STRICT_EVIDENCE_LEVEL);
        (rig.hosts[0].busy_until, rig.starves) = (u64::MAX, true);
        rig.run(busy_ms);
        rig.hosts[0].cut_until = rig.bench.now + silent_ms;
        rig.run(silent_ms);
        assert_eq!(rig.bench.role().fence.is_some(), is_fenced, "{:#?}", rig.bench.lines);
    }
}

#[test]
fn a_busy_primary_stays_if_the_policy_refuses_the_loss_or_no_other_copy_exists() {
    let refused = busy(STRICT_EVIDENCE_LEVEL, |policy| {
        policy.loss_bound.on_violation = OnLossBoundViolation::Refuse
    });
    let mut alone = Rig::at_level(declared(EngineKind::Driver), STRICT_EVIDENCE_LEVEL);
    alone.hosts[1..].iter_mut().for_each(|it| it.cut_until = u64::MAX);
    alone.hosts[0].busy_until = u64::MAX;
    for mut rig in [refused, alone] {
        rig.run(25_000);
        assert!(rig.bench.role().fence.is_none() && rig.writer() == Some(0));
        assert!(rig.bench.lines.last().unwrap().contains("`regent failover s` stops it anyway"));
    }
}

#[test]
fn a_busy_primary_whose_standbys_are_outside_the_scope_names_the_scope_as_the_reason() {
    let mut rig =
        busy(STRICT_EVIDENCE_LEVEL, |policy| policy.max_failover_scope = FailoverScope::Zone);
    rig.run(13_000);
    let line = rig.bench.lines.last().unwrap();
    assert!(rig.bench.role().fence.is_none() && line.contains("max_failover_scope"), "{line}");
}

#[test]
fn a_busy_primary_is_fenced_at_once_if_the_policy_allows_the_loss_or_the_level_is_lower() {
    let accepts =
        |policy: &mut Policy| policy.loss_bound.on_violation = OnLossBoundViolation::Accept;
    assert_eq!(busy(STRICT_EVIDENCE_LEVEL, accepts).writer(), Some(1));
    assert_eq!(
        busy(STRICT_EVIDENCE_LEVEL, |policy| policy.loss_bound.max_ms = 15_000).writer(),
        Some(1)
    );
    assert!(busy(ENGINES_LEVEL, |_| {}).bench.role().fence.is_some());
}

/// `b` has the last copy, and is fenced again after its promotion has ended with `result`.
fn fenced_after(result: Result<StepResult, String>) -> Rig {
    let mut rig = Rig::new(declared(EngineKind::Driver));
    rig.hosts[1].failed_promotion = Some(result);
    rig.crash(0);
    rig.crash(2);
    rig.until(|it| it.bench.holder() == "b");
    rig.run(500);
    assert_eq!(rig.hosts[1].machine.agent_state().led, rig.bench.role().epoch);
    rig.bench.open_fence(FenceKind::Failover { verdict: "x".into(), to: None });
    rig.run(200);
    rig.hosts[1].failed_promotion = None;
    rig.run(4_000);
    rig
}

#[test]
pub(super) fn a_fence_spares_a_candidate_whose_promotion_was_never_sent() {
    let rig = fenced_after(Ok(StepResult::PromotionNotSent("observe: no answer".into())));
    assert_eq!((rig.writer(), rig.lost_count), (Some(1), 0), "{:#?}", rig.bench.lines);
    assert_eq!(rig.hosts[1].failed_grant_count, 1, "the second promotion gets more time");
}

#[test]
pub(super) fn a_fence_kills_a_candidate_that_was_ordered_to_promote() {
    let rig = fenced_after(Err("promote: no answer".into()));
    assert!(rig.hosts[1].server.as_ref().unwrap().data.writes.is_empty());
}

#[test]
fn a_request_says_that_a_restarted_primary_has_only_its_saved_data() {
    let mut rig = Rig::new(declared(EngineKind::Driver));
    rig.save(0);
    rig.run(6_000);
    (0..3).for_each(|at| rig.crash(at));
    rig.until(Rig::asks);
    let question = rig.bench.asked().question.to_string();
    assert!(question.contains("a has restarted, and has lost all writes since"), "{question}");
}

#[test]
fn the_deadline_kills_the_only_copy_and_both_the_declaration_and_the_request_say_so() {
    let mut spec = declared(EngineKind::Driver);
    assert_eq!(spec.warnings(), []);
    let mut rig = Rig::new(spec.clone());
    spec.instances.pop();
    assert_eq!(spec.warnings()[0].problem.code(), Some("copies_in_memory_few"));
    rig.save(0);
    rig.hosts[2].cut_until = u64::MAX;
    rig.starves = true;
    rig.crash(0);
    rig.until(|it| it.writer() == Some(1));
    rig.run(500);
    rig.hosts[1].cut_until = rig.bench.now + 4_000;
    rig.until(Rig::asks);
    let question = rig.bench.asked().question.to_string();
    assert!(question.contains("a has not resynchronised since b was promoted"), "{question}");
}

#[test]
fn formats_of_a_request_about_a_running_primary_are_read_and_written_as_each_release_did() {
    let (to, seen, excess) = (name("b"), Epoch::NONE, Some("excess".into()));
    let (proofs, verdict, reason) = ("proofs".into(), "verdict".into(), "reason".into());
    let ask = RoleCommand::AskFirst { to, holds: None, proofs, verdict, seen, reason, excess };
    let ask = StateCommand::Role(service(), ask);
    assert_eq!(u32::from(ask.required_feature_level()), STRICT_EVIDENCE_LEVEL);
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
    Format::new(env!("CARGO_MANIFEST_DIR"), "running-primary-command", &encode, &decode)
        .check_cases(vec![("ask-about-loss", ask)]);
}
