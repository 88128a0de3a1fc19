//! Tests how the state machine and the Raft leader treat a primary that outlives its lease, under
//! the maintenance pause rule (E5) or the shutdown grace period rule (E6).

use regent_formats::Format;

use super::bench::*;
use crate::agent::instruct::{InstructionSourceRows, build_instruction};
use crate::agent::terms::PrimaryWriteLimits;
use crate::command::{RoleCommand, StateCommand};
use crate::decide::failsafe_routes;
use crate::id::Nonce;
use crate::limits::AGENT_SHUTDOWN_GRACE_MS;
use crate::mutant::{Mutant, with_rule_disabled};
use crate::role::{FenceKind, FencingProof};
use crate::spec::{OnLossBoundViolation, OnLoweredSyncSettings, ReplicationMode};
use crate::state::ReplicatedState;
use crate::state::role::approval_request::VoteChoice;
use crate::state::version::STRICT_EVIDENCE_LEVEL;

const RUN: Nonce = Nonce(9);

impl Bench {
    pub(super) fn set_pause(&mut self, paused: bool) {
        let command = RoleCommand::SetPause { paused, reason: "maintenance".into() };
        self.apply(StateCommand::Role(service(), command));
    }

    /// A service whose primary has renewed during a pause, under the fencer [`RUN`].
    pub(super) fn paused(mode: ReplicationMode, level: u32) -> Self {
        let mut bench = Self::established_at(spec(mode), level);
        bench.run = RUN;
        bench.reopen("a");
        bench.set_pause(true);
        bench.pause = bench.role().paused.as_ref().map(|pause| pause.since);
        bench.run(500);
        bench
    }
}

#[test]
fn a_lease_that_expired_in_a_pause_continues_in_its_epoch_only_under_the_same_fencer() {
    for (run, level, continues) in [
        (RUN, STRICT_EVIDENCE_LEVEL, true),
        (Nonce(8), STRICT_EVIDENCE_LEVEL, false),
        (RUN, STRICT_EVIDENCE_LEVEL - 1, false),
    ] {
        let mut bench = Bench::paused(ReplicationMode::Lease, level);
        let epoch = bench.role().epoch;
        bench.let_lease_lapse();
        bench.run = run;
        bench.run(1_000);
        assert_eq!(bench.role().lease.is_some(), continues, "the route is back before the resume");
        bench.set_pause(false);
        bench.pause = None;
        bench.run(10_000);
        assert_eq!((bench.role().epoch == epoch, bench.open().len()), (continues, 1));
    }
}

#[test]
fn a_resume_leaves_the_agent_time_for_its_new_session() {
    let mut bench = Bench::paused(ReplicationMode::Lease, STRICT_EVIDENCE_LEVEL);
    bench.proposals();
    bench.let_lease_lapse();
    bench.set_pause(false);
    bench.decide_for(&["a", "b", "c"], 1_000);
    assert_eq!(bench.proposals(), [""; 0]);
}

#[test]
fn a_paused_primary_keeps_its_route_without_any_agent_until_a_fence() {
    for mode in [ReplicationMode::Quorum, ReplicationMode::Lease] {
        let mut bench = Bench::paused(mode, STRICT_EVIDENCE_LEVEL);
        bench.cut(&["a", "b", "c"], true, 60_000);
        bench.let_lease_lapse();
        let holds = |bench: &Bench| {
            failsafe_routes::confirmed_failsafe_routes(&bench.state, &bench.facts, at(bench.now))
                .len()
        };
        assert_eq!(holds(&bench), 1);
        bench.open_fence(FenceKind::Failover { verdict: "by hand".into(), to: None });
        assert_eq!(holds(&bench), 0);
    }
}

#[test]
fn detached_standbys_fence_a_paused_primary_unless_its_commits_skip_them() {
    for (tampered, out) in
        [("", Some(FencingProof::QuorumRevoked)), ("synchronous_commit is off", None)]
    {
        let mut bench = Bench::paused(ReplicationMode::Quorum, STRICT_EVIDENCE_LEVEL);
        bench.says("a", |seen| seen.sync_commit_tampering = tampered.into());
        bench.decide_and_apply();
        bench.cut(&["a"], true, 0);
        bench.open_fence(FenceKind::Failover { verdict: "by hand".into(), to: None });
        bench.run(5_000);
        assert_eq!(bench.operation().out, out, "{:#?}", bench.lines);
    }
}

#[test]
fn under_a_strict_policy_detached_standbys_do_not_fence_a_paused_primary() {
    let mut bench = Bench::paused(ReplicationMode::Quorum, STRICT_EVIDENCE_LEVEL);
    let mut strict = spec(ReplicationMode::Quorum);
    strict.policy.on_lowered_sync = OnLoweredSyncSettings::Strict;
    bench.put(strict);
    bench.cut(&["a"], true, 0);
    bench.open_fence(FenceKind::Failover { verdict: "by hand".into(), to: None });
    bench.run(60_000);
    assert_eq!(bench.holder(), "a");
    assert!(bench.asked().question.to_string().contains("(fencer) has no deadline"));
}

#[test]
fn after_a_restore_no_standby_is_promoted_while_the_former_primary_may_have_a_grace_period() {
    let mut bench =
        Bench::established(spec(ReplicationMode::Quorum)).restored_with_only(&["b", "c"]);
    bench.run(AGENT_SHUTDOWN_GRACE_MS);
    assert_eq!(bench.holder(), "");
    bench.run(5_000);
    assert_eq!(bench.holder(), "b");
}

#[test]
fn formats_of_a_lease_that_expired_in_a_pause_are_read_and_written_as_each_release_did() {
    let mut bench = Bench::paused(ReplicationMode::Lease, STRICT_EVIDENCE_LEVEL);
    bench.let_lease_lapse();
    let decode =
        |bytes: &[u8]| ReplicatedState::decode_snapshot(bytes).map_err(|why| why.to_string());
    Format::new(
        env!("CARGO_MANIFEST_DIR"),
        "snapshot-11-paused",
        &ReplicatedState::encode_snapshot,
        &decode,
    )
    .without(&["index", "by_owner", "mixer"])
    .check_cases(vec![("expired", bench.state)]);
}

#[test]
fn each_rule_of_maintenance_left_out_fails_its_test() {
    let tests: [(Mutant, fn()); 3] = [
        (
            Mutant::HoldOfSameFencer,
            a_lease_that_expired_in_a_pause_continues_in_its_epoch_only_under_the_same_fencer,
        ),
        (
            Mutant::UnprotectedPauseAsks,
            detached_standbys_fence_a_paused_primary_unless_its_commits_skip_them,
        ),
        (
            Mutant::RestoreAwaitsGrace,
            after_a_restore_no_standby_is_promoted_while_the_former_primary_may_have_a_grace_period,
        ),
    ];
    for (mutant, test) in tests {
        assert!(
            with_rule_disabled(Some(mutant), || std::panic::catch_unwind(test)).is_err(),
            "{mutant:?}"
        );
    }
}

#[test]
fn below_level_20_a_pause_disarms_the_fencer_only_in_lease_mode() {
    for (mode, level, expected) in [
        (ReplicationMode::Lease, STRICT_EVIDENCE_LEVEL - 1, true),
        (ReplicationMode::Quorum, STRICT_EVIDENCE_LEVEL - 1, false),
        (ReplicationMode::Quorum, STRICT_EVIDENCE_LEVEL, true),
    ] {
        let bench = Bench::paused(mode, level);
        let rows = InstructionSourceRows::from_state(&bench.state, &service());
        let session = bench.role().instances[&name("a")].session;
        let instruction = build_instruction(&rows, &name("a"), session).unwrap();
        let terms = PrimaryWriteLimits::from_instruction(&instruction, &name("a"));
        assert_eq!(terms.disarms_for.is_some(), expected, "{mode:?} at level {level}");
    }
}

#[test]
fn a_policy_that_accepts_any_loss_asks_for_the_waiver_after_a_pause() {
    let mut accepting = spec(ReplicationMode::Lease);
    accepting.policy.loss_bound.on_violation = OnLossBoundViolation::Accept;
    let mut bench = Bench::paused(ReplicationMode::Lease, STRICT_EVIDENCE_LEVEL);
    bench.put(accepting);
    bench.run(1_000);
    bench.cut(&["a"], true, 0);
    bench.open_fence(FenceKind::Failover { verdict: "by hand".into(), to: None });
    bench.run(60_000);
    bench.allow_loss();
    assert_eq!(bench.vote("bob", VoteChoice::YesUnproven), "");
    bench.decide_for(&["b", "c"], 1_000);
    assert_eq!(bench.operation().out, Some(FencingProof::Approved), "{:#?}", bench.lines);
}
