//! Tests how the readiness of logical replication slots is reported, and how it affects failovers
//! and switchovers.

use regent_formats::Format;

use super::bench::*;
use super::plans::announce;
use super::summaries::Watched;
use crate::authz::Principal;
use crate::command::{CommandEntry, Expect, RoleCommand, StateCommand};
use crate::decide::forecast::{ForecastEvent, Forecaster, NextFailover};
use crate::decide::logical_slots::check_slots;
use crate::decide::roles::LeaderView;
use crate::decide::summary::{Code, ProblemSeverity};
use crate::id::Revision;
use crate::lease::skew::SkewVerdict;
use crate::role::condition::{ConditionKind, InstanceCondition};
use crate::role::logical_slots::{LogicalSlot, LogicalSlotSample, SlotCheck, SlotReadiness};
use crate::role::observe::PeerReachability;
use crate::role::{CompletenessProof, DataLoss, FenceAckKind, FenceKind};
use crate::spec::{
    FailoverScope, PairSpec, PartitionSpec, ReplicationMode, ServiceSpec, SyncStandbyScope,
};
use crate::state::ReplicatedState;
use crate::state::pair::PairChange;
use crate::state::version::STRICT_EVIDENCE_LEVEL;
use crate::time::WallMs;

const ALL: [&str; 3] = ["a", "b", "c"];
const STANDBYS: [&str; 2] = ["b", "c"];

fn view(bench: &Bench) -> LeaderView<'_> {
    let (Bench { state, facts, now, .. }, skew) = (bench, SkewVerdict::Agrees);
    LeaderView { state, facts, term: Some(1), skew, now: at(*now), wall: WallMs(*now) }
}

/// Lets an agent report the slot `cdc`. `what` contains words that differ from a healthy slot.
fn report(bench: &mut Bench, who: &str, what: &str) {
    let slot = LogicalSlot {
        name: "cdc".into(),
        plugin: if what.contains("other plugin") { "wal2json" } else { "pgoutput" }.into(),
        database: if what.contains("other database") { "shop" } else { "app" }.into(),
        is_temporary: what.contains("temporary"),
        is_invalidated: what.contains("invalidated"),
        is_synchronized: !what.contains("local"),
        waits_for_standbys: !what.contains("unheld"),
    };
    let sample = LogicalSlotSample {
        age_ms: if what.contains("stale") { 6_000 } else { 0 },
        in_recovery: (who != "a") != what.contains("other role"),
        has_logical_wal: true,
        is_truncated: what.contains("truncated"),
        slots: Vec::from_iter((!what.contains("none")).then_some(slot)),
    };
    bench.says(who, |seen| seen.logical_slots = (what != "old agent").then_some(sample));
}

fn with_slots(mut bench: Bench, slots: [&str; 3]) -> Bench {
    ALL.into_iter().zip(slots).for_each(|(who, what)| report(&mut bench, who, what));
    bench
}

fn quorum(slots: [&str; 3]) -> Bench {
    with_slots(Bench::established(spec(ReplicationMode::Quorum)), slots)
}

fn only(readiness: SlotReadiness, is_complete: bool) -> SlotCheck {
    SlotCheck { slots: vec![("cdc".into(), readiness)], is_complete }
}

/// Runs a failover in which `b` and `c` have this much WAL, and which must take a single decision.
fn fail_over(mut bench: Bench, to: Option<&str>, ends: [u64; 2]) -> Bench {
    bench.open_fence(FenceKind::Failover { verdict: "operator".into(), to: to.map(name) });
    for (who, end) in STANDBYS.into_iter().zip(ends) {
        bench.receipt(who, FenceAckKind::Recruited, Some(end), true);
    }
    bench.decide_for(&STANDBYS, TICK);
    assert_eq!(bench.proposals(), ["GrantRole"], "{:?}", bench.lines);
    bench
}

const EQUAL: [u64; 2] = [100_000, 100_000];

#[test]
fn a_slot_is_ready_only_with_current_evidence_of_a_usable_copy() {
    use SlotReadiness::*;
    for (primary, standby, readiness, is_complete) in [
        ("", "", Ready, true),
        ("unheld", "", SwitchoverOnly, true),
        ("", "none", Missing, true),
        ("", "temporary", Temporary, true),
        ("", "invalidated", CopyInvalidated, true),
        ("", "local", Unsynchronized, true),
        ("other plugin", "", Unsynchronized, true),
        ("other database", "", Unsynchronized, true),
        ("local", "", NotCopied, true),
        ("invalidated", "", Invalidated, true),
        ("", "stale", Unknown, true),
        ("", "old agent", Unknown, true),
        ("", "other role", Unknown, true),
        ("", "none truncated", Unknown, true),
        ("truncated", "", Ready, false),
        ("stale", "", Unknown, false),
        ("old agent", "", Unknown, false),
        ("other role", "", Unknown, false),
    ] {
        let summary = Watched::once(quorum([primary, standby, ""]));
        let checks = Vec::from_iter(summary.instances.into_iter().map(|it| it.logical_slots));
        assert_eq!(checks[..2], [None, Some(only(readiness, is_complete))], "{primary}/{standby}");
    }
    let mut silent = quorum(["", "", ""]);
    silent.facts.record_agent_disconnect(&service(), &name("b"), at(silent.now));
    assert_eq!(Watched::once(silent).instances[1].logical_slots, Some(only(Unknown, true)));
    assert_eq!(Watched::once(quorum(["old agent"; 3])).instances[1].logical_slots, None);
}

#[test]
fn a_consumer_that_can_overtake_the_standby_is_safe_only_in_a_switchover() {
    use CompletenessProof::{Approved, HoldsResign, Recruits, WithinBound};
    for (primary, proof, is_ready) in [
        ("unheld", HoldsResign, true),
        ("unheld", Recruits, false),
        ("", Recruits, true),
        ("", WithinBound, false),
        ("", Approved, false),
    ] {
        let bench = quorum([primary, "", ""]);
        let check = check_slots(&view(&bench), &service(), &name("b"), Some(proof)).unwrap();
        assert_eq!(check.warning().is_none(), is_ready, "{primary} {proof:?}");
    }
}

#[test]
fn a_missing_copy_is_a_warning_and_a_slot_that_is_never_copied_is_a_note() {
    for (slots, expected) in [
        (["", "", ""], None),
        (["", "", "temporary"], Some((Code::LogicalSlotNotReady, ProblemSeverity::Warning))),
        (["", "", "stale"], Some((Code::LogicalSlotNotReady, ProblemSeverity::Warning))),
        (["none", "stale", "stale"], None),
        (["local", "none", "none"], Some((Code::LogicalSlotUnprotected, ProblemSeverity::Ok))),
    ] {
        let problems = Watched::once(quorum(slots)).problems;
        let found = Vec::from_iter(problems.iter().map(|it| (it.code, it.severity)));
        assert_eq!(found, Vec::from_iter(expected), "{slots:?}");
    }
}

#[test]
fn the_slots_decide_only_between_equal_candidates_and_never_delay_a_failover() {
    assert_eq!(fail_over(quorum(["", "", ""]), None, EQUAL).holder(), "b");
    for lacking in ["none", "temporary", "invalidated", "local", "stale", "old agent"] {
        assert_eq!(fail_over(quorum(["", lacking, ""]), None, EQUAL).holder(), "c", "{lacking}");
    }
    let only_c = || quorum(["", "none", ""]);
    assert_eq!(fail_over(only_c(), None, [100_001, 100_000]).holder(), "b", "it has more WAL");
    assert_eq!(fail_over(only_c(), Some("b"), EQUAL).holder(), "b", "it was requested");
}

#[test]
fn the_slots_outrank_priority_but_not_the_region() {
    let winner = |change: fn(&mut ServiceSpec)| {
        let mut spec = spec(ReplicationMode::Quorum);
        change(&mut spec);
        let bench = with_slots(Bench::established(spec), ["", "none", ""]);
        fail_over(bench, None, EQUAL).holder().to_owned()
    };
    assert_eq!(
        winner(|spec| [0, 1].into_iter().for_each(|at| spec.instances[at].priority = 9)),
        "c"
    );
    let c_is_remote = |spec: &mut ServiceSpec| {
        spec.instances[2].locality.region = "far".into();
        spec.policy.max_failover_scope = FailoverScope::Any;
        spec.policy.placement.sync_scope = SyncStandbyScope::Everywhere;
    };
    assert_eq!(winner(c_is_remote), "b");
}

#[test]
fn the_forecast_ranks_as_the_leader_does_and_warns_of_each_possible_successor() {
    let next = |slots| NextFailover::predict(&view(&quorum(slots)), &service(), &[], None).unwrap();
    let ready = next(["", "", ""]);
    assert_eq!(ready.forecast.logical_slots, Some(only(SlotReadiness::Ready, true)));
    assert_eq!(
        ready.description.to_string(),
        "If a dies now, b or c takes over and loses nothing."
    );
    assert_eq!(
        next(["", "none", ""]).description.to_string(),
        "If a dies now, c or b takes over and loses nothing. Logical replication is at risk, \
         because 1 logical slot is not ready: cdc (the standby has no copy)."
    );
    let (bench, events) = (quorum(["unheld", "none", ""]), [ForecastEvent::Switchover(name("c"))]);
    let planned = Forecaster::new(&view(&bench), &events, &[], None).predict(&service());
    assert_eq!(planned.logical_slots, Some(only(SlotReadiness::Ready, true)));
}

/// Announces a switchover whose checkpoint has finished.
fn switch_over(slots: [&str; 3], to: Option<&str>) -> Bench {
    let mut bench = quorum(slots);
    let id = announce(&mut bench, to);
    bench.says("a", |seen| seen.checkpointed_switchover = Some(id));
    bench
}

/// Returns for how many whole seconds the primary keeps serving.
fn seconds_until_fence(mut bench: Bench) -> u64 {
    let begun = bench.now;
    while bench.role().fence.is_none() {
        assert!(bench.role().routes_open && bench.now < begun + 60_000);
        bench.decide_for(&ALL, TICK);
    }
    (bench.now - begun) / 1_000
}

#[test]
fn a_switchover_waits_for_a_limited_time_and_only_for_slots_that_can_become_ready() {
    for (slots, to, seconds) in [
        (["", "temporary", ""], Some("b"), 30),
        (["", "stale", ""], Some("b"), 30),
        (["", "none", "none"], None, 30),
        (["", "none", ""], None, 0),
        (["", "none", ""], Some("c"), 0),
        (["local", "none", "none"], Some("b"), 0),
        (["invalidated", "none", "none"], Some("b"), 0),
    ] {
        assert_eq!(seconds_until_fence(switch_over(slots, to)), seconds, "{slots:?} {to:?}");
    }
    let mut copied = switch_over(["", "temporary", ""], Some("b"));
    copied.decide_for(&ALL, 2_000);
    assert!(copied.lines.last().unwrap().contains("cdc (the standby's copy is still temporary)"));
    report(&mut copied, "b", "");
    assert_eq!(seconds_until_fence(copied), 0);

    let mut stopping = switch_over(["", "none", "none"], None);
    let stops = InstanceCondition::new(ConditionKind::HostStops, 1, "");
    stopping.says("a", |seen| seen.conditions = vec![stops]);
    assert_eq!(seconds_until_fence(stopping), 10);
}

#[test]
fn a_new_leader_does_not_begin_the_wait_for_slots_again() {
    let mut bench = switch_over(["", "none", "none"], None);
    bench.decide_for(&ALL, 20_000);
    bench.roles = Default::default();
    assert_eq!(seconds_until_fence(bench), 10);
}

fn lost_slot_severity(bench: Bench) -> Option<ProblemSeverity> {
    let problems = Watched::once(bench).problems;
    problems.iter().find(|it| it.code == Code::LogicalSlotLost).map(|it| it.severity)
}

#[test]
fn a_slot_that_is_left_behind_is_in_the_record_the_audit_log_and_the_status() {
    let left = || fail_over(quorum(["", "temporary", "none"]), None, EQUAL);
    let is_audited = |bench: &Bench| {
        bench.state.recent_audit_log().records().any(|it| it.what == "operation.slots")
    };
    assert_eq!(left().operation().logical_slots, Some(only(SlotReadiness::Temporary, true)));
    assert!(is_audited(&left()));
    assert_eq!(lost_slot_severity(left()), Some(ProblemSeverity::Warning));
    let mut later = left();
    later.now += 3_600_001;
    assert_eq!(lost_slot_severity(later), None);

    let kept = fail_over(quorum(["", "", ""]), None, EQUAL);
    assert_eq!(kept.operation().logical_slots, Some(only(SlotReadiness::Ready, true)));
    assert!(!is_audited(&kept));
    assert_eq!(lost_slot_severity(kept), None);
    assert_eq!(fail_over(quorum(["none"; 3]), None, EQUAL).operation().logical_slots, None);
}

#[test]
fn a_leader_without_the_primarys_report_uses_the_copies_and_says_that_it_knows_no_more() {
    let bench = fail_over(quorum(["old agent", "none", ""]), None, EQUAL);
    assert_eq!(bench.holder(), "c");
    assert_eq!(bench.operation().logical_slots, Some(only(SlotReadiness::Ready, false)));
    assert_eq!(lost_slot_severity(bench), Some(ProblemSeverity::Warning));
    // Version 15 copies no slot, so the standbys look the same whether or not a slot is lost.
    let bench = fail_over(quorum(["old agent", "none", "none"]), None, EQUAL);
    assert_eq!(lost_slot_severity(bench), Some(ProblemSeverity::Warning));
}

#[test]
fn unchecked_slots_are_only_a_note_in_a_pair_without_any_sign_of_a_consumer() {
    for (copy, severity) in [("none", ProblemSeverity::Ok), ("", ProblemSeverity::Warning)] {
        let mut site = spec(ReplicationMode::Quorum);
        site.policy.placement.hold_limit_ms = 10_000;
        let bench = with_slots(Bench::established(site.clone()), ["old agent", copy, copy]);
        let mut bench = fail_over(bench, None, EQUAL);
        site.name = "us".parse().unwrap();
        site.instances.iter_mut().for_each(|it| it.address.insert_str(0, "other-"));
        bench.put(site.clone());
        let spec = PairSpec {
            name: "shop".parse().unwrap(),
            description: String::new(),
            sites: [service(), site.name],
            database: "shop".into(),
            column: "part".into(),
            shared: Vec::new(),
            local: Vec::new(),
            partitions: vec![PartitionSpec {
                name: "all".parse().unwrap(),
                value: 1,
                home: service(),
            }],
            drain_ms: 500,
            routers_ms: 200,
        };
        let pair = spec.name.clone();
        let declare = PairChange::Declare { spec, expect: Expect::Any };
        let reply = bench.apply(StateCommand::Pair(pair, Box::new(declare)));
        assert!(bench.state.pair_of(&service()).is_some(), "{reply:?}");
        assert_eq!(lost_slot_severity(bench), Some(severity), "{copy}");
    }
}

#[test]
fn the_leader_remembers_the_slots_of_a_primary_whose_agent_has_restarted() {
    for (primary, after_ms, expected) in [
        ("local", 1_000, Some(only(SlotReadiness::NotCopied, true))),
        ("local", 61_000, Some(only(SlotReadiness::NotCopied, false))),
        ("none", 1_000, None),
    ] {
        let mut bench = quorum([primary, "none", "none"]);
        bench.now += after_ms;
        let bench = fail_over(with_slots(bench, ["old agent", "none", "none"]), None, EQUAL);
        assert_eq!(bench.operation().logical_slots, expected, "{primary} {after_ms}");
    }
}

#[test]
fn a_primary_that_has_outlived_its_agent_may_have_gained_slots() {
    for (last_answer_age_ms, is_unknown) in [(19_000, false), (1_000, true)] {
        let mut bench = quorum(["none"; 3]);
        bench.now += 20_000;
        for who in STANDBYS {
            let probe = PeerReachability {
                instance: name("a"),
                last_answer_age_ms: Some(last_answer_age_ms),
                refused: false,
                last_attempt_age_ms: 0,
            };
            bench.says(who, |seen| seen.peer_probes = vec![probe]);
        }
        let recorded = fail_over(bench, None, EQUAL).operation().logical_slots.clone();
        let unknown = SlotCheck { slots: Vec::new(), is_complete: false };
        assert_eq!(recorded, is_unknown.then_some(unknown), "{last_answer_age_ms}");
    }
}

#[test]
fn below_the_feature_level_only_the_leaders_log_names_the_slot() {
    let bench = Bench::established_at(spec(ReplicationMode::Quorum), STRICT_EVIDENCE_LEVEL - 1);
    let bench = fail_over(with_slots(bench, ["local", "none", "none"]), None, EQUAL);
    assert_eq!(bench.operation().logical_slots, None);
    assert!(bench.lines.last().unwrap().contains("cdc (standbys do not copy it)"));
}

#[test]
fn formats_of_slot_checks_are_read_and_written_as_each_release_did() {
    let home = env!("CARGO_MANIFEST_DIR");
    let encode = |command: &StateCommand| {
        let by = Principal::cluster_identity();
        CommandEntry::encode_for_feature_level(STRICT_EVIDENCE_LEVEL, WallMs(1), by, None, command)
            .encode()
    };
    let decode = |bytes: &[u8]| {
        let command = CommandEntry::decode(bytes).and_then(|entry| entry.decode_command());
        command.map_err(|why| why.to_string())
    };
    let slots = SlotReadiness::ALL.map(|it| (it.as_str().to_owned(), it)).into();
    let grant = RoleCommand::GrantRole {
        fence: Revision(9),
        candidate: name("b"),
        loss: DataLoss::ZERO,
        approval: None,
        slots: Some(SlotCheck { slots, is_complete: true }),
    };
    Format::new(home, "slots-command", &encode, &decode)
        .check_cases(vec![("grant", StateCommand::Role(service(), grant))]);
    let decode =
        |bytes: &[u8]| ReplicatedState::decode_snapshot(bytes).map_err(|why| why.to_string());
    let bench = fail_over(quorum(["", "temporary", "none"]), None, EQUAL);
    Format::new(home, "snapshot-11-slots", &ReplicatedState::encode_snapshot, &decode)
        .without(&["index", "by_owner", "mixer"])
        .check_cases(vec![("left", bench.state)]);
}
