//! Tests the check whether an instance may safely stop, and the disruption permits that depend on
//! it (the V rules in protocol.md).

use std::collections::BTreeSet;

use proptest::prelude::*;
use regent_formats::Format;

use super::bench::*;
use super::restarts::{ALL, RESTART, ask, instructed, starts};
use crate::agent::instruct::{InstructionSourceRows, build_instruction};
use crate::authz::{AccessRole, Principal};
use crate::command::{
    ClusterCommand, MaintenanceCommand, RoleCommand, SessionCommand, StateCommand,
};
use crate::id::{Incarnation, Nonce, SessionId};
use crate::reason;
use crate::reply::Reply;
use crate::role::condition::{ConditionKind, InstanceCondition};
use crate::role::observe::InstanceStatusReport;
use crate::role::{AgentStartReport, FenceKind, FencerGuarantee, MaintenanceKind};
use crate::spec::ReplicationMode;
use crate::state::ReplicatedState;
use crate::state::maintenance::{Maintenance, MaintenanceTask};
use crate::state::permits::{PermitPurpose, StopCheckResult};
use crate::state::version::FEATURE_LEVEL;

const REINIT: MaintenanceKind = MaintenanceKind::Reinit { discard: false };

fn three(mode: ReplicationMode) -> Bench {
    Bench::established(spec(mode))
}

/// The service of `a` and `b`.
fn two(mode: ReplicationMode) -> Bench {
    let mut bench = three(mode);
    starts(&mut bench, "c");
    settle(&mut bench);
    let mut spec = spec(mode);
    spec.instances.pop();
    bench.put(spec);
    assert_eq!(bench.role().instances.len(), 2);
    bench
}

/// The sync set follows the streams, and is covered.
pub(super) fn settle(bench: &mut Bench) {
    bench.decide_for(&ALL, 2_500);
    let (epoch, Some(set)) = (bench.role().epoch, bench.role().set.as_ref().map(|it| it.revision))
    else {
        return;
    };
    let covered = StateCommand::Role(service(), RoleCommand::ConfirmCovered { epoch, set });
    bench.apply_as(&Principal::cluster_identity(), covered);
    bench.says("a", |seen| seen.active_sync_set = Some(set));
}

fn row(bench: &Bench) -> &Maintenance {
    &bench.state.maintenance()[&service()]
}

fn work(bench: &Bench) -> &MaintenanceTask {
    row(bench).work.as_ref().unwrap()
}

fn permitted(bench: &Bench) -> Option<&str> {
    row(bench).permit.as_ref().map(|it| it.instance.as_str())
}

fn waits_for(bench: &mut Bench) -> String {
    bench.decide_for(&ALL, 3_000);
    work(bench).waits_for.clone().unwrap_or_default().to_string()
}

fn finish(bench: &mut Bench, who: &str) {
    let id = work(bench).id;
    bench.says(who, |seen| seen.completed_maintenance = id);
    bench.decide_for(&ALL, 2_500);
}

fn has(seen: &mut InstanceStatusReport, kind: ConditionKind) {
    seen.conditions.push(InstanceCondition::new(kind, 0, ""));
}

fn check(bench: &Bench, who: &str, streaming: &[&str]) -> StopCheckResult {
    bench.state.check_instance_stop(
        &service(),
        &name(who),
        &streaming.iter().map(|it| name(it)).collect(),
    )
}

#[test]
fn the_check_tells_a_spare_from_a_missing_standby_and_from_a_service_without_spares() {
    let words = |bench: &Bench, cases: &[(&str, &[&str])]| -> Vec<_> {
        cases.iter().map(|(who, streaming)| check(bench, who, streaming).as_str()).collect()
    };
    for mode in [ReplicationMode::Quorum, ReplicationMode::Lease] {
        let cases: [(&str, &[&str]); 5] =
            [("b", &["b", "c"]), ("b", &["b"]), ("c", &["b"]), ("a", &["b", "c"]), ("a", &["b"])];
        assert_eq!(words(&three(mode), &cases), ["safe", "waits", "safe", "pauses", "waits"]);
    }
    let cases: [(&str, &[&str]); 4] = [("b", &["b"]), ("b", &[]), ("a", &["b"]), ("a", &[])];
    assert_eq!(words(&two(ReplicationMode::Quorum), &cases), ["pauses", "safe", "pauses", "waits"]);
    assert_eq!(
        words(&two(ReplicationMode::Lease), &cases),
        ["unprotected", "safe", "pauses", "waits"]
    );
}

#[test]
fn instances_restart_one_by_one_and_the_old_primary_once() {
    let mut bench = three(ReplicationMode::Quorum);
    ask(&mut bench, RESTART, &[]);
    for standby in ["b", "c"] {
        assert_eq!(instructed(&bench), [standby], "{:#?}", bench.lines);
        finish(&mut bench, standby);
    }
    assert!(
        instructed(&bench).is_empty() && bench.operation().kind.is_switchover(),
        "{:#?}",
        bench.lines
    );
    bench.switchover(None);
    while bench.holder() == "a" {
        bench.tick();
    }
    assert_eq!(instructed(&bench), ["a"], "the order comes with the grant");
}

#[test]
fn no_instance_stops_beside_a_dead_standby_and_the_work_says_why() {
    for mode in [ReplicationMode::Quorum, ReplicationMode::Lease] {
        for (kind, who) in [(RESTART, "b"), (REINIT, "b"), (RESTART, "a")] {
            let mut bench = three(mode);
            starts(&mut bench, "c");
            settle(&mut bench);
            ask(&mut bench, kind, &[who]);
            assert_eq!(
                waits_for(&mut bench),
                format!("before {who} can stop, c must be streaming and caught up")
            );
            assert!(instructed(&bench).is_empty());
        }
    }
}

#[test]
fn apply_refuses_a_permit_that_fails_the_check_or_that_no_node_asks_for() {
    let mut bench = three(ReplicationMode::Quorum);
    let begin =
        MaintenanceCommand::Begin { kind: RESTART, instances: [].into(), reason: "why".into() };
    bench.apply(StateCommand::Work(service(), begin));
    let (purpose, seen) = (PermitPurpose::Work(work(&bench).id), bench.role().epoch);
    let permit = |who: &str, streaming: &[&str]| {
        let (instance, streaming) = (name(who), streaming.iter().map(|it| name(it)).collect());
        StateCommand::Work(
            service(),
            MaintenanceCommand::Permit { instance, purpose, seen, streaming },
        )
    };
    let mut is_given =
        |by: Principal, command| !matches!(bench.apply_as(&by, command), Reply::Rejected(_));
    assert!(!is_given(Principal::new(AccessRole::Client, "ann"), permit("b", &["b", "c"])));
    assert!(!is_given(Principal::cluster_identity(), permit("b", &["b"])));
    assert!(
        !is_given(Principal::cluster_identity(), permit("b", &["a", "b"])),
        "the primary is no spare"
    );
    assert!(is_given(Principal::cluster_identity(), permit("b", &["b", "c"])));
    assert!(!is_given(Principal::cluster_identity(), permit("c", &["b", "c"])), "a second permit");
}

#[test]
fn the_order_for_the_primary_does_not_follow_the_role() {
    let mut bench = three(ReplicationMode::Quorum);
    bench.says("a", |seen| seen.restart_lowers_setting = true);
    ask(&mut bench, RESTART, &[]);
    assert_eq!(instructed(&bench), ["a"]);
    bench.agents.get_mut("a").unwrap().cut = true;
    bench.open_fence(FenceKind::Failover { verdict: "operator".into(), to: None });
    assert_eq!(permitted(&bench), None, "the fence's own entry revokes it");
    for _ in 0..1_000 {
        bench.tick();
        assert!(instructed(&bench).iter().all(|who| *who == "a"), "{:#?}", bench.lines);
    }
    assert_ne!(bench.holder(), "a");
    assert_eq!(work(&bench).waits_for, Some(reason!(not_heard, name = name("a"))));
}

#[test]
fn a_standby_that_returns_restarts_after_the_primary_that_lowers_a_setting() {
    let mut bench = three(ReplicationMode::Lease);
    let well = ["a", "c"]
        .map(|who| bench.facts.latest_report(&service(), &name(who)).unwrap().observation.clone());
    starts(&mut bench, "c");
    bench.says("a", |seen| seen.restart_lowers_setting = true);
    ask(&mut bench, RESTART, &[]);
    assert!(instructed(&bench).is_empty(), "its next start would count, with the higher value");
    bench.says("a", |seen| seen.senders.clone_from(&well[0].senders));
    bench.says("c", |seen| seen.clone_from(&well[1]));
    bench.decide_for(&ALL, 1_000);
    assert_eq!(instructed(&bench), ["a"]);
}

pub(super) fn the_entry_that_loses_a_standby_revokes_the_permit() {
    let leaves_the_set = |bench: &mut Bench| {
        let (seen, members) = (bench.role().set.as_ref().unwrap().revision, [name("b")].into());
        let change = StateCommand::Role(service(), RoleCommand::ChangeSet { seen, members, k: 1 });
        bench.apply_as(&Principal::cluster_identity(), change);
    };
    let ends_its_session = |bench: &mut Bench| {
        let (session, nonce) = (bench.role().instances[&name("c")].session, Nonce(3));
        let close = StateCommand::Session(SessionCommand::Close { session, nonce });
        bench.apply_as(&Principal::new(AccessRole::Agent, "s/c"), close);
    };
    for lose in [leaves_the_set as fn(&mut Bench), ends_its_session] {
        let mut bench = three(ReplicationMode::Quorum);
        ask(&mut bench, RESTART, &["b"]);
        assert_eq!(instructed(&bench), ["b"]);
        lose(&mut bench);
        assert!(instructed(&bench).is_empty());
    }
}

#[test]
fn the_loss_of_a_standby_revokes_the_permit_in_the_log_or_by_the_leader() {
    the_entry_that_loses_a_standby_revokes_the_permit();
    // Lease mode has no sync set, so only the leader sees the stream end.
    let mut bench = three(ReplicationMode::Lease);
    ask(&mut bench, RESTART, &["b"]);
    starts(&mut bench, "c");
    bench.decide_for(&ALL, 600);
    assert!(instructed(&bench).is_empty(), "{:#?}", bench.lines);
}

#[test]
fn a_standby_that_does_not_come_back_keeps_the_permit_and_its_repair_replaces_the_work() {
    let mut bench = three(ReplicationMode::Quorum);
    ask(&mut bench, RESTART, &[]);
    let (rolling, repair) = (work(&bench).id, [name("b")].into());
    let reinit = StateCommand::Work(
        service(),
        MaintenanceCommand::Begin { kind: REINIT, instances: repair, reason: "why".into() },
    );
    assert!(matches!(bench.apply(reinit.clone()), Reply::Rejected(_)), "the restart gets on");
    starts(&mut bench, "b");
    bench.says("b", |seen| has(seen, ConditionKind::StartsFail));
    assert!(waits_for(&mut bench).starts_with("b has failed to come back up"));
    assert_eq!(instructed(&bench), ["b"]);

    assert!(matches!(bench.apply(reinit), Reply::Done { .. }));
    bench.decide_for(&ALL, 2_500);
    assert_eq!((instructed(&bench), work(&bench).kind), (vec!["b"], REINIT));
    let record = &bench.state.operation_records()[&(Some(service()), rolling)];
    assert!(record.end.as_ref().unwrap().why.to_string().contains("replaced it"), "{record:?}");
}

#[test]
fn an_override_passes_the_check_until_the_primary_changes() {
    let mut bench = three(ReplicationMode::Quorum);
    starts(&mut bench, "c");
    settle(&mut bench);
    let force =
        MaintenanceCommand::Force { kind: RESTART, instances: [].into(), reason: "why".into() };
    bench.apply(StateCommand::Work(service(), force));
    bench.decide_for(&ALL, 2_500);
    assert_eq!(instructed(&bench), ["b"]);
    let mut later = bench.role().clone();
    later.epoch.revision = bench.state.revision();
    let waits = || StopCheckResult::Waits(reason!(set_changes));
    assert_eq!(work(&bench).adjust_stop_verdict(waits(), &name("b"), &later), waits());
}

#[test]
fn one_of_two_restarts_but_is_cloned_only_if_it_is_broken_or_by_an_override() {
    let mut bench = two(ReplicationMode::Quorum);
    ask(&mut bench, RESTART, &["b"]);
    assert_eq!(permitted(&bench), Some("b"));
    finish(&mut bench, "b");
    ask(&mut bench, REINIT, &["b"]);
    bench.decide_for(&ALL, 3_000);
    assert!(work(&bench).end.as_ref().unwrap().to_string().contains("is fully cloned"));
    starts(&mut bench, "b");
    ask(&mut bench, REINIT, &["b"]);
    assert_eq!(permitted(&bench), Some("b"));
}

#[test]
fn standbys_try_the_restart_first_while_no_agent_can_log_in() {
    let mut bench = three(ReplicationMode::Quorum);
    let well = |who| bench.facts.latest_report(&service(), &name(who)).unwrap().observation.clone();
    let cured = [("b", well("b")), ("c", well("c"))];
    for who in ALL {
        bench.says(who, |seen| {
            (seen.receiver, seen.senders) = (None, Vec::new());
            has(seen, ConditionKind::LoginRefused);
        });
    }
    ask(&mut bench, RESTART, &["a"]);
    assert!(waits_for(&mut bench).contains("b, c must be streaming"), "{:#?}", bench.lines);
    ask(&mut bench, RESTART, &[]);
    for (who, well) in cured {
        assert_eq!(instructed(&bench), [who], "{:#?}", bench.lines);
        bench.says(who, |seen| *seen = well);
        finish(&mut bench, who);
    }
    assert_eq!((instructed(&bench), bench.holder()), (vec!["a"], "a"), "{:#?}", bench.lines);
}

#[test]
fn a_single_instance_whose_agent_cannot_log_in_is_not_restarted() {
    let mut bench = three(ReplicationMode::Lease);
    let mut spec = spec(ReplicationMode::Lease);
    spec.instances.truncate(1);
    bench.put(spec);
    bench.says("a", |seen| has(seen, ConditionKind::LoginRefused));
    ask(&mut bench, RESTART, &[]);
    assert!(waits_for(&mut bench).contains("would stay closed"), "{:#?}", bench.lines);
}

/// The agent says its start again, as one of this release.
fn upgrade(bench: &mut Bench, who: &str) {
    let row = &bench.role().instances[&name(who)];
    let start = Box::new(AgentStartReport {
        session: row.session,
        nonce: row.nonce,
        boot: row.boot,
        disk: row.disk,
        seen: bench.agents[who].state_file.directive_number(),
        data: row.data,
        fencer: FencerGuarantee::Armed,
        run: Nonce(0),
    });
    let accept =
        RoleCommand::AcceptStart { instance: name(who), start, level: Some(FEATURE_LEVEL) };
    let by = Principal::new(AccessRole::Agent, format!("s/{who}"));
    let reply = bench.apply_as(&by, StateCommand::Role(service(), accept));
    assert!(matches!(reply, Reply::StartAccepted { .. }), "{reply:?}");
}

fn names(bench: &Bench) -> Vec<String> {
    let instructed = build_instruction(
        &InstructionSourceRows::from_state(&bench.state, &service()),
        &name("a"),
        SessionId(0),
    );
    instructed.unwrap().stream_names.into_values().skip(1).collect()
}

#[test]
fn streams_get_new_names_one_by_one_and_only_after_their_replay() {
    let mut bench = three(ReplicationMode::Quorum);
    bench.says("b", |seen| seen.replay_lag_bytes = 1);
    ["b", "c", "a"].into_iter().for_each(|who| upgrade(&mut bench, who));
    assert_eq!(names(&bench), ["b", "c"]);
    bench.decide_for(&ALL, 30_000);
    assert!(matches!(&names(&bench)[..], [b, c] if b == "b" && c != "c"), "{:#?}", bench.lines);
    bench.says("b", |seen| seen.replay_lag_bytes = 0);
    bench.decide_for(&ALL, 6_000);
    let tagged = names(&bench);
    assert!(tagged[0] != "b" && bench.state.extras()[&service()].former_names.is_none());

    // A restore of the cluster changes each tag.
    let (incarnation, reason) = (Incarnation { counter: 2, id: 8 }, "restore".into());
    let restore = ClusterCommand::BeginIncarnation { incarnation, reason, hold_ms: Some(0) };
    bench.apply(StateCommand::Cluster(restore));
    bench.start("a", 1);
    bench.start("b", 2);
    bench.start("c", 33);
    ALL.into_iter().for_each(|who| upgrade(&mut bench, who));
    assert_eq!(names(&bench)[0], tagged[0]);
    assert_ne!(names(&bench)[1], tagged[1], "another disk has no stream to keep");
}

#[test]
fn formats_of_permits_are_read_and_written_as_each_release_did() {
    let mut bench = three(ReplicationMode::Quorum);
    let force =
        MaintenanceCommand::Force { kind: RESTART, instances: [].into(), reason: "why".into() };
    bench.apply(StateCommand::Work(service(), force));
    bench.decide_for(&ALL, 2_000);
    bench.says("b", |seen| has(seen, ConditionKind::StartsFail));
    ["b", "c", "a"].into_iter().for_each(|who| upgrade(&mut bench, who));
    assert!(!waits_for(&mut bench).is_empty() && permitted(&bench).is_some());
    let decode =
        |bytes: &[u8]| ReplicatedState::decode_snapshot(bytes).map_err(|why| why.to_string());
    Format::new(
        env!("CARGO_MANIFEST_DIR"),
        "snapshot-11-permits",
        &ReplicatedState::encode_snapshot,
        &decode,
    )
    .without(&["index", "by_owner", "mixer"])
    .check_cases(vec![("permits", bench.state)]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]
    /// Whatever streams: a stop that passes as safe leaves commits their standbys, and a stop never costs
    /// writes while a standby is missing.
    #[test]
    fn a_safe_stop_leaves_the_sync_set_its_quorum(k in 1..3u32, streams: [bool; 2], at in 1..3usize) {
        let mut spec = spec(ReplicationMode::Quorum);
        spec.policy.sync_standbys = k;
        let bench = Bench::established(spec);
        let streaming: BTreeSet<_> = (1..3).filter(|i| streams[i - 1]).map(|i| name(ALL[i])).collect();
        let left = streaming.iter().filter(|it| **it != name(ALL[at])).count();
        match bench.state.check_instance_stop(&service(), &name(ALL[at]), &streaming) {
            StopCheckResult::Safe => prop_assert!(left == streaming.len() || left >= k as usize),
            StopCheckResult::Waits(_) => prop_assert!(streaming.len() < 2),
            StopCheckResult::Pauses(_) => prop_assert!(streaming.len() == 2 && left < k as usize),
            StopCheckResult::Unprotected(_) => prop_assert!(false, "commits wait in quorum mode"),
        }
    }
}
