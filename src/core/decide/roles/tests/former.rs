//! Tests the case where the coordinators are restored from a backup and the former primary does not
//! report (rules G1 to G4 in protocol.md).

use regent_formats::Format;

use super::bench::*;
use super::cross_region::refusal;
use super::regions::over_regions;
use super::summaries::Watched;
use crate::agent::{AgentState, DataDirState, StartupRole};
use crate::authz::Principal;
use crate::command::{
    ClusterCommand, CommandEntry, Expect, RoleCommand, ServiceCommand, StateCommand,
};
use crate::decide::summary::WriteAvailability;
use crate::id::{Epoch, Incarnation, Nonce, Revision};
use crate::role::observe::{ServerRunState, WalReceiverStatus};
use crate::role::{
    CompletenessProof, DataDirectoryIdentity, DataLoss, FailsafeGuarantee, FencingProof, Lsn,
    Position, RoleChangePhase,
};
use crate::spec::{
    FailoverApproval, OnCoordinatorLoss, OnLossBoundViolation, ReplicationMode, ServiceSpec,
    SyncStandbyScope,
};
use crate::state::ReplicatedState;
use crate::state::role::approval_request::{OverridableRule, VoteChoice};
use crate::state::version::STRICT_EVIDENCE_LEVEL;
use crate::time::WallMs;

/// Longer than the wait after the detach, and than the delay before an approval request.
const LONG_MS: u64 = crate::limits::AGENT_SHUTDOWN_GRACE_MS + 5_000;

impl Bench {
    /// Replaces the log by `backup` in a new incarnation. Only the agents in `reporting` reach it.
    pub(super) fn restore(&mut self, backup: ReplicatedState, reporting: &[&str]) {
        let counter = self.state.incarnation().counter + 1;
        (self.state, self.roles) = (backup, Default::default());
        self.forget_epochs();
        let (incarnation, reason) = (Incarnation { counter, id: 8 }, "restore".into());
        let restore = ClusterCommand::BeginIncarnation { incarnation, reason, hold_ms: Some(0) };
        self.apply(StateCommand::Cluster(restore));
        self.reconnect(reporting);
    }

    fn reconnect(&mut self, reporting: &[&str]) {
        self.cut(&["a", "b", "c"], true, 0);
        self.cut(reporting, false, 0);
        reporting.iter().for_each(|who| self.present_data(who));
    }

    pub(super) fn declare_only(&mut self, kept: &[&str]) {
        let mut spec = self.state.services()[&service()].spec.clone();
        spec.instances.retain(|one| kept.contains(&one.name.as_str()));
        self.put(spec);
        assert_eq!(self.state.services()[&service()].spec.instances.len(), kept.len());
    }

    /// Restores the coordinators, and removes the instances that do not report.
    pub(super) fn restored_with_only(mut self, kept: &[&str]) -> Self {
        self.restore(self.state.clone(), kept);
        self.declare_only(kept);
        self
    }
}

#[test]
fn an_earlier_primary_that_returns_after_a_restore_is_named_as_the_one_to_remove() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.cut(&["a"], true, 5_000);
    assert_eq!(bench.holder(), "b");
    bench.restore(bench.state.clone(), &["a", "b", "c"]);
    bench.run(1_000);
    let line = bench.lines.last().unwrap();
    assert!(line.ends_with("run `regent instances remove s a`"), "{line}");
    bench.cut(&["a"], true, 0);
    bench.declare_only(&["b", "c"]);
    bench.run(LONG_MS);
    assert_eq!(bench.open(), ["b"], "{:#?}", bench.lines);
}

/// A lease-mode primary that holds with these witnesses.
fn holding(witnesses: &[&str], change: impl FnOnce(&mut ServiceSpec)) -> Bench {
    let mut spec = spec(ReplicationMode::Lease);
    spec.policy.on_coordinator_loss = OnCoordinatorLoss::Hold;
    change(&mut spec);
    let mut bench = Bench::established(spec);
    let witnesses = witnesses.iter().map(|it| name(it)).collect();
    bench.promises.hold = Some(FailsafeGuarantee { witnesses, run: Nonce(1) });
    bench.run(500);
    bench.promises.hold = None;
    bench.allow_loss();
    bench
}

fn accepts_any_loss(spec: &mut ServiceSpec) {
    spec.policy.loss_bound.on_violation = OnLossBoundViolation::Accept;
}

/// Checks that only an approval which waives the fence promotes a standby.
pub(super) fn needs_a_waiver(mut bench: Bench, because: &str) {
    bench.run(LONG_MS);
    assert_eq!(bench.holder(), "");
    let question = bench.asked().question.to_string();
    assert!(question.contains(because), "{question}");
    assert_eq!(bench.vote("bob", VoteChoice::Yes), "");
    bench.run(1_000);
    assert_eq!(bench.holder(), "");
    assert_eq!(bench.vote("bob", VoteChoice::YesUnproven), "");
    bench.run(1_000);
    assert_eq!(bench.operation().out, Some(FencingProof::Approved));
    bench.run(LONG_MS);
    let open = bench.state.unresolved_failovers(&service());
    assert!(open.iter().any(|it| it.waived_by.is_some()), "the waiver stays a problem");
}

#[test]
fn standbys_whose_primary_was_never_adopted_are_promoted_only_with_a_waiver() {
    let bench = Bench::new(spec(ReplicationMode::Quorum));
    let mut bench = bench.restored_with_only(&["b", "c"]);
    let first = RoleCommand::GrantFirst { candidate: name("b") };
    let reply =
        bench.apply_as(&Principal::cluster_identity(), StateCommand::Role(service(), first));
    assert!(refusal(reply).contains("the former primary is not among"));
    needs_a_waiver(bench, "the coordinators have no record of it");
}

#[test]
fn status_advises_starting_a_primary_that_is_declared_again_instead_of_approving() {
    let mut bench = Bench::new(spec(ReplicationMode::Quorum)).restored_with_only(&["b", "c"]);
    bench.run(LONG_MS);
    assert!(bench.asked().answer.is_none());
    bench.put(spec(ReplicationMode::Quorum));
    assert_eq!(Watched::settled(bench).problems[0].next.code(), Some("next_await_agents"));
}

#[test]
pub fn new_hosts_under_the_names_of_the_primary_and_a_standby_prove_nothing() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.restore(bench.state.clone(), &["b"]);
    for (who, disk) in [("a", 11), ("c", 13)] {
        bench.start(who, disk);
        bench.agents.get_mut(who).unwrap().world.data =
            DataDirState::Present(StartupRole::Standby(None));
        bench.present_data(who);
    }
    needs_a_waiver(bench, "c did not detach");
}

#[test]
pub fn a_primary_that_still_streams_is_neither_replaced_nor_stopped() {
    let mut bench = holding(&["b", "c"], accepts_any_loss).restored_with_only(&["b", "c"]);
    let receiver = WalReceiverStatus { upstream: None, is_streaming: true, silent_ms: 0 };
    bench.says("c", |seen| seen.receiver = Some(receiver));
    bench.decide_for(&["b", "c"], LONG_MS);
    assert_eq!(bench.proposals(), [""; 0]);
    assert!(bench.lines.last().unwrap().contains("still running and streaming to"));
    let first = StateCommand::Role(service(), RoleCommand::GrantFirst { candidate: name("b") });
    assert!(
        refusal(bench.apply_as(&Principal::cluster_identity(), first)).contains("former primary")
    );
    let summary = Watched::once(bench);
    assert_eq!(summary.writes, WriteAvailability::Unknown);
    assert_eq!(summary.problems[0].what.code(), Some("health_primary_undeclared"));
}

#[test]
pub fn the_wait_starts_after_the_detach_and_quorum_mode_needs_no_approval() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.restore(bench.state.clone(), &["b", "c"]);
    bench.run(LONG_MS);
    bench.declare_only(&["b", "c"]);
    bench.run(3_000);
    assert_eq!((bench.holder(), bench.streaming()), ("", vec![]));
    assert_eq!(bench.role().fence.as_ref().unwrap().receipts.len(), 2);
    bench.run(LONG_MS);
    assert_eq!((bench.open(), bench.streaming()), (vec!["b"], vec!["c"]));
    let row = bench.operation();
    assert_eq!(
        (row.out, row.complete, row.loss, &row.approval),
        (
            Some(FencingProof::QuorumRevoked),
            Some(CompletenessProof::Recruits),
            DataLoss::ZERO,
            &None
        )
    );
}

#[test]
fn in_lease_mode_the_loss_is_unknown_and_needs_an_approval() {
    let mut bench = holding(&["b"], |_| {}).restored_with_only(&["b", "c"]);
    bench.run(LONG_MS);
    assert_eq!((bench.holder(), bench.asked().loss), ("", DataLoss::default()));
    assert_eq!(bench.asked().question.code(), Some("ask_fenced_promotion"));
    assert_eq!(bench.vote("bob", VoteChoice::Yes), "");
    bench.quiesce();
    assert_eq!((bench.open(), bench.operation().out), (vec!["b"], Some(FencingProof::Lapsed)));
    assert_eq!(bench.state.unresolved_failovers(&service())[0].loss, Some(DataLoss::default()));
}

#[test]
pub fn a_hold_without_witnesses_needs_a_waiver_also_if_the_policy_accepts_any_loss() {
    let mut bench = holding(&[], accepts_any_loss).restored_with_only(&["b", "c"]);
    bench.run(LONG_MS);
    assert_eq!(bench.holder(), "");
    needs_a_waiver(bench, "its commits need no standby");
}

#[test]
fn a_removed_standby_may_keep_the_former_primary_running() {
    let mut bench = holding(&["b", "c"], |_| {}).restored_with_only(&["b"]);
    bench.run(LONG_MS);
    assert_eq!(bench.operation().from, None, "either a or c may be the primary");
    needs_a_waiver(bench, "c did not detach");
}

#[test]
fn a_paused_lease_mode_primary_has_no_deadline_and_needs_a_waiver() {
    let pause = |paused| {
        StateCommand::Role(service(), RoleCommand::SetPause { paused, reason: "so".into() })
    };
    let mut bench = holding(&["b"], |_| {});
    bench.apply(pause(true));
    let mut bench = bench.restored_with_only(&["b", "c"]);
    bench.apply(pause(false));
    needs_a_waiver(bench, "no deadline stops it");
}

#[test]
fn writes_are_unknown_while_a_paused_former_primary_may_run() {
    let mut bench = holding(&["b"], |_| {});
    let pause = RoleCommand::SetPause { paused: true, reason: "so".into() };
    bench.apply(StateCommand::Role(service(), pause));
    let mut bench = bench.restored_with_only(&["b", "c"]);
    bench.run(3_000);
    let summary = Watched::settled(bench);
    let cause = summary.problems[0].what.code();
    assert_eq!(
        (summary.writes, cause),
        (WriteAvailability::Unknown, Some("health_former_may_write"))
    );
}

#[test]
fn a_backup_from_before_a_switchover_proves_nothing_about_the_later_primary() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    let backup = bench.state.clone();
    bench.switchover(Some("c"));
    bench.quiesce();
    bench.restore(backup, &["a", "b"]);
    bench.declare_only(&["a", "b"]);
    needs_a_waiver(bench, "no record of it");
}

#[test]
fn a_service_that_is_deleted_and_declared_again_knows_nothing_about_its_former_primary() {
    let mut bench = holding(&["b"], |_| {});
    let mut spec = bench.state.services()[&service()].spec.clone();
    bench.end_session("a");
    bench.apply(StateCommand::Service(service(), ServiceCommand::Delete { expect: Expect::Any }));
    spec.instances.remove(0);
    bench.put(spec);
    bench.forget_epochs();
    bench.reconnect(&["b", "c"]);
    bench.run(LONG_MS);
    needs_a_waiver(bench, "no record of it");
}

#[test]
fn a_former_primary_that_returns_under_the_fence_keeps_the_role_even_after_an_approval() {
    let bench = holding(&["b"], |_| {});
    let whole = bench.state.services()[&service()].spec.clone();
    let mut bench = bench.restored_with_only(&["b", "c"]);
    bench.run(LONG_MS);
    assert_eq!(bench.vote("bob", VoteChoice::Yes), "");
    bench.put(whole);
    bench.cut(&["a"], false, 0);
    bench.present_data("a");
    bench.quiesce();
    assert_eq!((bench.open(), bench.streaming()), (vec!["a"], vec!["b", "c"]));
    assert_eq!(bench.operation().phase, RoleChangePhase::GivenUp);
}

#[test]
fn a_former_primary_that_has_stopped_and_reports_needs_no_failover() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.cut(&["b", "c"], true, 0);
    bench.switchover(Some("b"));
    bench.run(1_000);
    bench.restore(bench.state.clone(), &["a", "b", "c"]);
    bench.proposals();
    bench.decide();
    assert_eq!(bench.proposals(), ["GrantFirst"]);
}

/// `a` is the primary of the backup, and has stopped. Then `b` was promoted, and the coordinators were lost.
fn restored_after_a_failover(on_violation: OnLossBoundViolation) -> Bench {
    let mut bench = Bench::established(spec(ReplicationMode::Lease));
    let backup = bench.state.clone();
    bench.allow_loss();
    bench.cut(&["a"], true, 30_000);
    assert_eq!(bench.vote("bob", VoteChoice::YesUnproven), "");
    bench.quiesce();
    assert_eq!(bench.open(), ["b"]);
    bench.restore(backup, &["a"]);
    let mut spec = spec(ReplicationMode::Lease);
    spec.policy.loss_bound.on_violation = on_violation;
    bench.put(spec);
    bench
}

#[test]
pub fn a_stopped_primary_needs_a_waiver_if_a_removed_instance_may_have_replaced_it() {
    for on_violation in [OnLossBoundViolation::Ask, OnLossBoundViolation::Accept] {
        let mut bench = restored_after_a_failover(on_violation);
        bench.declare_only(&["a"]);
        bench.run(LONG_MS);
        assert_eq!(bench.holder(), "");
        assert_eq!(bench.asked().loss, DataLoss::default());
        needs_a_waiver(bench, "b, c may have become primary");
    }
}

#[test]
fn in_quorum_mode_a_removed_instance_of_another_region_may_have_been_primary() {
    let mut bench = Bench::established(over_regions(SyncStandbyScope::Region));
    let backup = bench.state.clone();
    bench.allow_loss();
    super::problems::waive(&mut bench);
    assert_eq!(bench.holder(), "c");
    bench.restore(backup, &["a", "b"]);
    bench.declare_only(&["a", "b"]);
    needs_a_waiver(bench, "c may have become primary");
}

#[test]
fn an_empty_host_under_the_name_of_a_later_primary_proves_nothing() {
    let mut bench = restored_after_a_failover(OnLossBoundViolation::Ask);
    bench.declare_only(&["a", "b"]);
    let host = bench.agents.get_mut("b").unwrap();
    (host.state_file, host.world.run) =
        (AgentState { boot: 1, disk: 12, ..AgentState::default() }, ServerRunState::Down);
    (host.world.data, host.world.accepts_clients, host.cut) = (DataDirState::Empty, false, false);
    bench.open_again("b", 0, None);
    needs_a_waiver(bench, "b, c may have become primary");
}

#[test]
fn an_old_copy_under_the_name_of_a_later_primary_proves_nothing() {
    let mut bench = restored_after_a_failover(OnLossBoundViolation::Ask);
    bench.declare_only(&["a", "b"]);
    bench.start("b", 12);
    needs_a_waiver(bench, "b, c may have become primary");
}

#[test]
fn a_standby_that_is_declared_again_under_the_fence_gives_the_missing_proof() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.restore(bench.state.clone(), &["b"]);
    // Quorum mode needs two declared instances, so a new host takes the name of the primary.
    bench.start("a", 11);
    bench.agents.get_mut("a").unwrap().world.data =
        DataDirState::Present(StartupRole::Standby(None));
    bench.present_data("a");
    bench.declare_only(&["a", "b"]);
    bench.run(LONG_MS);
    assert!(bench.asked().question.to_string().contains("c did not detach"));

    bench.put(spec(ReplicationMode::Quorum));
    bench.cut(&["c"], false, 0);
    // `c` has stopped, and reports the end of its WAL with the epoch of the fence.
    let position = Some(Position { epoch: bench.role().epoch, ..bench.agents["c"].wal });
    let data = DataDirectoryIdentity {
        system: 1,
        generation: 3,
        epoch: Epoch::NONE,
        position,
        out_of_recovery: false,
    };
    bench.open_again("c", 1, Some(data));
    bench.run(LONG_MS);
    let row = bench.operation();
    assert_eq!((row.out, row.loss), (Some(FencingProof::QuorumRevoked), DataLoss::ZERO));
}

#[test]
fn the_return_of_the_missing_standby_needs_no_approval_after_the_fence_has_stopped_a_later_primary()
{
    let mut bench = Bench::established(spec(ReplicationMode::Lease));
    let backup = bench.state.clone();
    bench.switchover(Some("b"));
    bench.quiesce();
    bench.restore(backup, &["a", "b"]);
    bench.facts.clear();
    let stopped = &mut bench.agents.get_mut("b").unwrap().world;
    (stopped.run, stopped.accepts_clients) = (ServerRunState::Down, false);
    bench.declare_only(&["a", "b"]);
    bench.run(LONG_MS);
    assert!(bench.asked().question.to_string().contains("c may have become primary"));
    assert_eq!(bench.operation().from, Some(name("c")));

    bench.put(spec(ReplicationMode::Lease));
    // `c` has stopped with less WAL, and reports the end of it with the epoch of the fence.
    let (epoch, wal) = (bench.role().epoch, bench.agents["b"].wal);
    let position = Some(Position { epoch, end: Lsn(wal.end.0 - 1), ..wal });
    let data = DataDirectoryIdentity {
        system: 1,
        generation: 3,
        epoch: Epoch::NONE,
        position,
        out_of_recovery: false,
    };
    bench.open_again("c", 1, Some(data));
    bench.decide_for(&["a", "b"], 3 * TICK);
    assert_eq!((bench.holder(), bench.operation().phase), ("a", RoleChangePhase::GivenUp));
}

#[test]
fn a_policy_that_refuses_any_loss_names_the_way_out() {
    let mut bench = restored_after_a_failover(OnLossBoundViolation::Refuse);
    bench.declare_only(&["a"]);
    bench.run(LONG_MS);
    assert_eq!((bench.holder(), &bench.operation().approval), ("", &None));
    assert!(bench.lines.last().unwrap().contains("on_violation"), "{:#?}", bench.lines);
}

#[test]
fn a_later_primary_that_returns_under_the_fence_keeps_the_role() {
    let mut bench = restored_after_a_failover(OnLossBoundViolation::Ask);
    bench.declare_only(&["a"]);
    bench.run(LONG_MS);
    bench.put(spec(ReplicationMode::Lease));
    bench.cut(&["b", "c"], false, 0);
    for who in ["b", "c"] {
        bench.present_data(who);
        bench.says(who, |_| {});
    }
    bench.quiesce();
    assert_eq!((bench.open(), bench.operation().phase), (vec!["b"], RoleChangePhase::GivenUp));
}

#[test]
pub fn a_copy_of_the_primary_on_another_disk_does_not_pass_for_the_primary() {
    for (is_backup_current, do_all_report) in [(true, false), (false, false), (true, true)] {
        let mut bench = Bench::established(spec(ReplicationMode::Quorum));
        let mut backup = bench.state.clone();
        bench.switchover(Some("c"));
        bench.quiesce();
        if is_backup_current {
            backup = bench.state.clone();
        }
        let declared = &["a", "b", "c"][usize::from(!do_all_report)..];
        bench.restore(backup, &declared[..declared.len() - 1]);
        bench.declare_only(declared);
        let copy = bench.agents.get_mut("c").unwrap();
        (copy.state_file.disk, copy.state_file.boot) = (13, 0);
        (copy.world.run, copy.world.accepts_clients, copy.cut) =
            (ServerRunState::Down, false, false);
        bench.facts.clear();
        bench.present_data("c");
        bench.agents.get_mut("c").unwrap().state_file.boot = 1;
        if do_all_report {
            bench.run(LONG_MS);
            assert_eq!(bench.operation().out, Some(FencingProof::QuorumRevoked));
        } else {
            needs_a_waiver(bench, "may still accept writes");
        }
    }
}

#[test]
fn the_replacement_of_a_removed_primary_keeps_to_the_scope_and_asks_if_the_policy_says_so() {
    let restored = |change: fn(&mut ServiceSpec)| {
        let mut spec = over_regions(SyncStandbyScope::Everywhere);
        spec.instances[2].priority = 200;
        let mut bench = Bench::established(spec.clone());
        bench.restore(bench.state.clone(), &["b", "c"]);
        spec.instances.remove(0);
        change(&mut spec);
        bench.put(spec);
        bench.run(LONG_MS);
        bench
    };
    assert_eq!(restored(|_| {}).holder(), "b");

    let changes: [(fn(&mut ServiceSpec), _, _); 2] = [
        (|spec| spec.instances[0].priority = 0, "c", OverridableRule::Scope),
        (
            |spec| spec.policy.ask_before_failover = Some(FailoverApproval::Always),
            "b",
            OverridableRule::Policy,
        ),
    ];
    for (change, candidate, rule) in changes {
        let mut bench = restored(change);
        assert_eq!(bench.holder(), "");
        assert_eq!(bench.terms().overrides, [rule]);
        assert_eq!(bench.vote("bob", VoteChoice::Yes), "");
        bench.run(1_000);
        assert_eq!(bench.holder(), candidate);
    }
}

#[test]
fn a_primary_that_accepted_writes_after_the_restore_keeps_its_role_when_its_standbys_are_removed() {
    let mut bench = holding(&[], |_| {});
    bench.restore(bench.state.clone(), &["a"]);
    bench.decide_for(&["a"], TICK);
    bench.says("a", |seen| {
        (seen.run_state, seen.serving_epoch) = (ServerRunState::Down, Epoch::NONE)
    });
    bench.decide_for(&["a"], LONG_MS);
    bench.declare_only(&["a"]);
    bench.proposals();
    bench.decide_for(&["a"], TICK);
    assert_eq!(bench.proposals(), ["GrantFirst"]);
}

#[test]
fn a_removed_standby_needs_no_approval_if_its_commits_would_have_reached_the_others() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.cut(&["a", "b", "c"], true, 0);
    let mut bench = bench.restored_with_only(&["a", "b"]);
    bench.says("a", |seen| seen.serving_epoch = Epoch::NONE);
    bench.proposals();
    bench.decide();
    assert_eq!(bench.proposals(), ["GrantFirst"]);
}

#[test]
pub fn unprotected_commits_make_the_loss_unknown_to_a_new_leader_and_after_a_restore() {
    for (is_restored, is_fixed) in [(false, false), (true, false), (false, true)] {
        let mut bench = Bench::established(spec(ReplicationMode::Quorum));
        bench.says("a", |seen| seen.sync_commit_tampering = "synchronous_commit is off".into());
        bench.decide_and_apply();
        if is_fixed {
            bench.run(1_000);
        }
        bench.cut(&["a"], true, 0);
        (bench.facts, bench.roles) = Default::default();
        if is_restored {
            bench = bench.restored_with_only(&["b", "c"]);
        }
        bench.run(LONG_MS);
        let loss = if is_fixed { DataLoss::ZERO } else { DataLoss::default() };
        assert_eq!((bench.holder(), bench.operation().loss), ("b", loss));
    }
}

#[test]
fn formats_of_a_fence_without_a_holder_are_read_and_written_as_each_release_did() {
    let mut bench = holding(&["b"], |_| {}).restored_with_only(&["b", "c"]);
    bench.run(LONG_MS);
    let mut unprotected = Bench::established(spec(ReplicationMode::Quorum));
    unprotected.says("a", |seen| seen.sync_commit_tampering = "synchronous_commit is off".into());
    unprotected.decide_and_apply();
    let waived = super::losses::after_a_waiver();
    let home = env!("CARGO_MANIFEST_DIR");
    let decode =
        |bytes: &[u8]| ReplicatedState::decode_snapshot(bytes).map_err(|why| why.to_string());
    Format::new(home, "snapshot-11-former", &ReplicatedState::encode_snapshot, &decode)
        .without(&["index", "by_owner", "mixer"])
        .check_cases(vec![
            ("asked", bench.state),
            ("unprotected", unprotected.state),
            ("waived", waived.state),
        ]);
    let encode = |command: &StateCommand| {
        CommandEntry::encode_for_feature_level(
            STRICT_EVIDENCE_LEVEL,
            WallMs(1),
            Principal::cluster_identity(),
            None,
            command,
        )
        .encode()
    };
    let decode = |bytes: &[u8]| {
        CommandEntry::decode(bytes)
            .and_then(|entry| entry.decode_command())
            .map_err(|why| why.to_string())
    };
    let (fence, standbys) = (Revision(9), [name("b")].into());
    let outwait = RoleCommand::OutwaitFormer { fence, standbys, waited_ms: 15_000 };
    let unprotected = RoleCommand::RecordProtection { epoch: Epoch::NONE, are_protected: false };
    Format::new(home, "former-command", &encode, &decode).check_cases(vec![
        ("fence", StateCommand::Role(service(), RoleCommand::FenceFormer { reason: "why".into() })),
        ("outwait", StateCommand::Role(service(), outwait)),
        ("unprotected", StateCommand::Role(service(), unprotected)),
    ]);
}
