//! The one list of problems, the forecast of the next failover, and the wait for a slow replay.

use regent_formats::Format;

use super::bench::*;
use super::regions::over_regions;
use super::summaries::Watched;
use crate::alert::{AlertKind, AlertSeverity, Message, Symptom};
use crate::authz::Principal;
use crate::command::{AlertCommand, Command, ServiceCommand};
use crate::decide::forecast::NextFailover;
use crate::decide::roles::View;
use crate::decide::summary::{Code, ServiceSummary, Severity};
use crate::lease::skew::SkewVerdict;
use crate::reply::Reply;
use crate::role::condition::{Condition, ConditionKind};
use crate::role::observe::Probe;
use crate::role::{FenceKind, Proof};
use crate::spec::{Mode, SyncScope};
use crate::state::role::aftermath::Closed;
use crate::state::role::question::Say;
use crate::state::windows::WindowKind;
use crate::state::{State, version};
use crate::time::WallMs;

const MANUAL: &str = include_str!("../../../../../docs/problems.md");
const RUNBOOKS: &str = include_str!("../../../../../docs/runbooks.md");
const MIB: u64 = 1 << 20;

fn listed(summary: &ServiceSummary) -> Vec<String> {
    summary.problems.iter().map(|it| format!("{} {}", it.severity, it.code.as_str())).collect()
}

fn acknowledge(bench: &mut Bench, fence: bool) -> Reply {
    let closed = Closed { fence, loss: !fence };
    let command = ServiceCommand::Acknowledge { operation: None, closed, reason: "so".into() };
    bench.apply(Command::Service(service(), command))
}

/// The first region is lost, and an approver waives the proof.
fn waive(bench: &mut Bench) {
    bench.cut(&["a", "b"], true, 5_000);
    assert_eq!(bench.vote("bob", Say::YesUnproven), "");
    bench.run(5_000);
}

fn next_failover(bench: &Bench) -> String {
    let (Bench { state, facts, now, .. }, skew) = (bench, SkewVerdict::Agrees);
    let view = View { state, facts, term: Some(1), skew, now: at(*now), wall: WallMs(*now) };
    NextFailover::of(&view, &service(), None).unwrap().what.to_string()
}

#[test]
fn each_code_has_its_severity_and_its_alert_in_the_manual() {
    for code in Code::all() {
        let (word, alert) = (code.as_str(), code.alert().map_or("none", |it| it.as_str()));
        assert_eq!(code.alert().is_none(), code.severity() == Severity::Ok, "{word}");
        let is_usual = matches!(code, Code::Condition(_))
            && alert == "degraded"
            && code.severity() == Severity::Warning;
        let row = MANUAL
            .lines()
            .find(|it| it.split('|').nth(1).is_some_and(|it| it.contains(&format!("`{word}`"))));
        let cells = format!("| {} | {alert} |", code.severity());
        assert!(
            is_usual || row.is_some_and(|it| it.replace('`', "").contains(&cells)),
            "{word}: {cells}"
        );
        let has_runbook =
            matches!(code, Code::Condition(_)) && RUNBOOKS.contains(&format!("`{word}`"));
        assert!(has_runbook || row.is_some(), "{word} has no runbook");
    }
}

#[test]
fn a_waived_fence_and_lost_commits_stay_critical_until_each_is_acknowledged() {
    let mut it = Watched::new(Bench::established(over_regions(SyncScope::Region)));
    waive(&mut it.bench);
    it.bench.state = State::decode_snapshot(&it.bench.state.encode_snapshot()).unwrap();
    let found = it.after(200);
    assert!(found.instances[0].is_old_primary);
    let open = |summary: &ServiceSummary| {
        Vec::from_iter(
            listed(summary).into_iter().filter(|it| it.contains("fence") || it.contains("lost")),
        )
    };
    assert_eq!(open(&found), ["critical fence_waived", "critical commits_lost"]);
    it.bench.window(WindowKind::Maintenance, 0, 60_000);
    assert!(matches!(acknowledge(&mut it.bench, false), Reply::Done { .. }));
    assert!(matches!(acknowledge(&mut it.bench, false), Reply::Unchanged { .. }));
    assert_eq!(open(&it.after(200)), ["critical fence_waived"]);
    acknowledge(&mut it.bench, true);
    let found = it.after(200);
    assert!(open(&found).is_empty() && listed(&found).contains(&"ok failed_over".to_owned()));
}

#[test]
fn the_log_keeps_no_problem_of_a_failover_while_a_node_of_the_release_before_may_run() {
    let level = version::PROBLEMS_LEVEL - 1;
    let mut bench = Bench::established_at(over_regions(SyncScope::Region), level);
    waive(&mut bench);
    assert_eq!((bench.holder(), bench.state.aftermath(&service())), ("c", &[][..]));
}

#[test]
fn formats_of_an_open_failover_and_an_updated_alert_are_read_and_written_as_each_release_did() {
    let mut bench = Bench::established(over_regions(SyncScope::Region));
    waive(&mut bench);
    let mut alert = |command| bench.apply_as(&Principal::cluster(), Command::Alert(command));
    let symptom = Symptom {
        kind: AlertKind::Degraded,
        subject: "s".into(),
        operation: None,
        part: "paused".into(),
    };
    let (symptoms, message) = (vec![symptom], Message::default());
    let id = alert(AlertCommand::Open {
        symptoms,
        severity: AlertSeverity::Critical,
        message: message.clone(),
    });
    alert(AlertCommand::Update {
        id: id.revision().unwrap(),
        severity: AlertSeverity::Warning,
        message,
    });
    let decode = |bytes: &[u8]| State::decode_snapshot(bytes).map_err(|why| why.to_string());
    Format::new(
        env!("CARGO_MANIFEST_DIR"),
        "snapshot-11-problems",
        &State::encode_snapshot,
        &decode,
    )
    .without(&["index", "by_owner", "mixer"])
    .check_cases(vec![("problems", bench.state)]);
}

#[test]
fn maintenance_lowers_an_outage_to_a_warning() {
    let mut it = Watched::new(Bench::established(spec(Mode::Quorum)));
    it.bench.cut(&["a", "b", "c"], true, 0);
    assert_eq!(it.after(4_000).severity(), Severity::Critical);
    it.bench.window(WindowKind::Maintenance, 0, 60_000);
    let found = it.after(200);
    assert!(found.severity() == Severity::Warning && found.problems[0].is_planned, "{found:?}");
}

#[test]
fn a_refusal_of_the_leaders_proposals_is_a_problem_while_it_lasts() {
    let mut it = Watched::new(Bench::established(spec(Mode::Quorum)));
    let mut refuse_for = |ms: u64| {
        for _ in 0..ms / 100 {
            it.after(100);
            it.summaries.refused(&service(), "so".into(), at(it.bench.now));
        }
        listed(&it.after(100))
    };
    assert_eq!(refuse_for(1_000), [""; 0]);
    assert_eq!(refuse_for(1_500), ["warning proposal_refused"]);
    assert_eq!(listed(&it.after(2_000)), [""; 0]);
}

/// The standby `b` has so many MiB left, and replays one each second.
fn replay_slowly(bench: &mut Bench, fresh: &[&str], left: std::ops::Range<u64>) {
    for mib in left.rev() {
        bench.says("b", |seen| seen.replay_lag_bytes = mib * MIB);
        bench.decide_for(fresh, 1_000);
    }
}

/// A service whose WAL is longer than a backlog.
fn with_long_wal() -> Bench {
    let mut bench = Bench::established(spec(Mode::Quorum));
    bench.agents.values_mut().for_each(|sim| sim.wal.end.0 += 1_000 * MIB);
    bench.run(2_000);
    bench
}

#[test]
fn the_next_failover_names_its_heir_its_loss_and_the_replay_that_it_waits_for() {
    let mut bench = with_long_wal();
    assert_eq!(next_failover(&bench), "If a dies now, b or c takes over and loses nothing.");
    let held = |kind| Condition { kind, since_ms: 0, detail: String::new() };
    bench.says("b", |seen| seen.conditions = vec![held(ConditionKind::PeerRefuses)]);
    let unfit = "If a dies now, c takes over and loses nothing, but writes may not return: \
                 b cannot log in to its peers.";
    assert_eq!(next_failover(&bench), unfit);
    bench.says("b", |seen| seen.conditions = vec![held(ConditionKind::HostDiffers)]);
    assert_eq!(next_failover(&bench), "If a dies now, c takes over and loses nothing.");
    bench.says("b", |seen| {
        seen.conditions = vec![held(ConditionKind::LoginsSlow)];
        seen.probe = Probe::Failed { since_ms: 900, why: String::new() };
    });
    let said = next_failover(&bench);
    assert!(said.contains("now, c takes over") && said.ends_with("on b hangs."), "{said}");
    bench.says("b", |seen| (seen.conditions, seen.probe) = Default::default());
    replay_slowly(&mut bench, &["a", "b", "c"], 150..175);
    let said = next_failover(&bench);
    assert!(
        said.ends_with("nothing, but writes would wait about 3 minutes, for the replay of b."),
        "{said}"
    );
}

#[test]
fn a_replay_that_advances_causes_no_approval_request_and_one_that_stands_still_does() {
    let mut bench = with_long_wal();
    replay_slowly(&mut bench, &["a", "b", "c"], 100..103);
    bench.open_fence(FenceKind::Failover { verdict: "PrimaryDead".into(), to: None });
    let end = bench.agents["c"].wal.end.0;
    bench.receipt("b", Proof::Detached, None, true);
    bench.receipt("c", Proof::Recruited, Some(end), true);
    bench.proposals();
    replay_slowly(&mut bench, &["b", "c"], 80..100);
    assert_eq!(bench.proposals(), [""; 0], "{:?}", bench.lines);
    assert!(
        bench.lines.last().unwrap().contains("waiting for the replay of b"),
        "{:?}",
        bench.lines
    );
    bench.decide_for(&["b", "c"], 62_000);
    assert_eq!(bench.proposals(), ["AskPeople"]);
}
