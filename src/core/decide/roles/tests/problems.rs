//! Tests the problem list in a service's health summary, the forecast of its next failover, and the
//! wait for a slow WAL replay.

use regent_formats::Format;

use super::bench::*;
use super::drills::Site;
use super::regions::over_regions;
use super::summaries::Watched;
use crate::alert::{AlertKind, AlertMessage, AlertSeverity, Symptom};
use crate::authz::Principal;
use crate::command::{AlertCommand, ClusterCommand, ServiceCommand, StateCommand};
use crate::decide::forecast::NextFailover;
use crate::decide::roles::LeaderView;
use crate::decide::summary::{ProblemSeverity, ServiceSummary};
use crate::lease::skew::SkewVerdict;
use crate::reply::Reply;
use crate::role::condition::{ConditionKind, InstanceCondition};
use crate::role::observe::{DiscardedCommits, LoginProbeResult, TimelineForkPoint};
use crate::role::{DataLoss, FenceAckKind, FenceKind, Lsn};
use crate::spec::{ReplicationMode, SyncStandbyScope};
use crate::state::role::aftermath::{ResolvedFailoverProblems, UnresolvedFailover};
use crate::state::role::approval_request::VoteChoice;
use crate::state::role::row::OldPrimaryDisk;
use crate::state::windows::WindowKind;
use crate::state::{ReplicatedState, version};
use crate::time::WallMs;

const MIB: u64 = 1 << 20;

fn listed(summary: &ServiceSummary) -> Vec<String> {
    summary.problems.iter().map(|it| format!("{} {}", it.severity, it.code.as_str())).collect()
}

fn acknowledge(bench: &mut Bench, fence: bool) -> Reply {
    let closed = ResolvedFailoverProblems { fence, loss: !fence };
    let command = ServiceCommand::Acknowledge { operation: None, closed, reason: "so".into() };
    bench.apply(StateCommand::Service(service(), command))
}

/// The first region is lost, and an approver waives the proof.
pub(super) fn waive(bench: &mut Bench) {
    bench.cut(&["a", "b"], true, 5_000);
    assert_eq!(bench.vote("bob", VoteChoice::YesUnproven), "");
    bench.run(5_000);
}

fn next_failover(bench: &Bench) -> String {
    let (Bench { state, facts, now, .. }, skew) = (bench, SkewVerdict::Agrees);
    let view = LeaderView { state, facts, term: Some(1), skew, now: at(*now), wall: WallMs(*now) };
    NextFailover::predict(&view, &service(), &[], None).unwrap().description.to_string()
}

#[test]
fn a_waived_fence_and_lost_commits_stay_critical_until_each_is_acknowledged() {
    let mut it = Watched::new(Bench::established(over_regions(SyncStandbyScope::Region)));
    waive(&mut it.bench);
    it.bench.state = ReplicatedState::decode_snapshot(&it.bench.state.encode_snapshot()).unwrap();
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

fn is_fence_waived(bench: &Bench) -> bool {
    bench.state.unresolved_failovers(&service()).iter().any(|it| it.waived_by.is_some())
}

/// A service in lease mode whose primary `a` is cut off, and was replaced without proof of its end.
fn after_a_waiver() -> Site {
    let mut site = Site::new(spec(ReplicationMode::Lease));
    site.bench.cut(&["a"], true, 30_000);
    assert_eq!(site.bench.vote("bob", VoteChoice::YesUnproven), "");
    site.run(3_000);
    assert!(is_fence_waived(&site.bench), "{:#?}", site.bench.lines);
    site
}

#[test]
fn a_waived_fence_ends_by_a_report_of_the_old_primary_and_not_of_its_replacement() {
    for is_replaced in [false, true] {
        let mut site = after_a_waiver();
        if is_replaced {
            site.bench.start("a", 11);
        }
        site.bench.cut(&["a"], false, 0);
        site.run(5_000);
        assert_eq!((site.bench.streaming().len(), is_fence_waived(&site.bench)), (2, is_replaced));
    }
}

#[test]
fn a_copy_of_the_old_primary_does_not_prove_that_its_original_has_stopped() {
    let mut site = Site::new(spec(ReplicationMode::Quorum));
    site.bench = Bench::admitted(spec(ReplicationMode::Quorum), None);
    let to = version::STRICT_EVIDENCE_LEVEL;
    site.bench.apply(StateCommand::Cluster(ClusterCommand::RaiseFeatureLevel { to }));
    assert_eq!(site.bench.vote("bob", VoteChoice::YesUnproven), "");
    site.run(10_000);
    assert_eq!((site.bench.streaming(), is_fence_waived(&site.bench)), (vec!["a", "c"], true));
}

#[test]
fn a_loss_is_ruled_out_only_by_a_complete_count_on_the_old_primary() {
    for (who, is_partial, is_copy, stays) in [
        ("a", false, false, false),
        ("a", true, false, true),
        ("a", false, true, true),
        ("c", false, false, true),
    ] {
        let mut site = after_a_waiver();
        if is_copy {
            site.bench.start("a", 11);
        }
        site.bench.cut(&["a"], false, 3_000);
        let timeline = site.bench.role().promoted.unwrap().timeline;
        let (fork, kept_in) = (Lsn(100), String::new());
        let discarded = DiscardedCommits { fork, timeline, count: 0, is_partial, kept_in };
        site.bench.says(who, |seen| seen.discarded = Some(discarded));
        site.run(1_000);
        let state = &site.bench.state;
        let is_open = state.unresolved_failovers(&service()).iter().any(|it| it.loss.is_some());
        assert_eq!((state.measured_losses(&service()).len(), is_open), (1, stays), "{who}");
    }
}

#[test]
fn a_rejoin_without_a_rewind_rules_out_a_loss_only_on_the_original_disk_and_at_this_fork() {
    for (who, is_older_fork, is_copy, stays) in [
        ("a", false, false, false),
        ("a", true, false, true),
        ("a", false, true, true),
        ("c", false, false, true),
    ] {
        let mut site = after_a_waiver();
        if is_copy {
            site.bench.start("a", 11);
        }
        site.bench.cut(&["a"], false, 3_000);
        let timeline = site.bench.role().promoted.unwrap().timeline - u32::from(is_older_fork);
        site.bench.says(who, |seen| {
            seen.ended_at_fork = Some(TimelineForkPoint { at: Lsn(100), timeline })
        });
        site.run(1_000);
        let state = &site.bench.state;
        let is_open = state.unresolved_failovers(&service()).iter().any(|it| it.loss.is_some());
        assert_eq!(
            (state.measured_losses(&service()).is_empty(), is_open),
            (stays, stays),
            "{who}"
        );
    }
}

#[test]
fn formats_of_the_disks_of_old_primaries_are_read_and_written_as_each_release_did() {
    let decode = |bytes: &[u8]| minicbor::decode(bytes).map_err(|why| why.to_string());
    let encode = |it: &UnresolvedFailover| minicbor::to_vec(it).unwrap();
    let waived = after_a_waiver().bench.state.unresolved_failovers(&service())[0].clone();
    let of_copy = UnresolvedFailover { disk: Some(OldPrimaryDisk::Unknown), ..waived.clone() };
    Format::new(env!("CARGO_MANIFEST_DIR"), "aftermath", &encode, &decode)
        .check_cases(vec![("known-disk", waived), ("unknown-disk", of_copy)]);
}

#[test]
fn an_approval_request_names_the_loss_of_a_running_primary_before_the_likely_one() {
    let mut bench = Bench::established(spec(ReplicationMode::Lease));
    bench.cut(&["a"], true, 30_000);
    let question = bench.asked().question.to_string();
    assert!(
        question.contains("? If the old primary is still running, all its commits"),
        "{question}"
    );
    assert_eq!(bench.asked().loss.ms, None);
}

#[test]
fn a_failover_after_commits_that_skipped_the_standbys_has_an_unknown_loss() {
    let mut it = Watched::new(Bench::established(spec(ReplicationMode::Quorum)));
    it.bench.says("a", |seen| seen.sync_commit_tampering = "synchronous_commit is off".into());
    let forecast = next_failover(&it.bench);
    it.bench.cut(&["a"], true, 3_000);
    assert_eq!((it.bench.holder(), it.bench.operation().loss), ("b", DataLoss::default()));
    assert!(listed(&it.after(200)).contains(&"critical commits_lost".to_owned()));
    assert!(forecast.ends_with("an unknown amount of data may be lost."), "{forecast}");
}

#[test]
fn the_log_keeps_no_problem_of_a_failover_while_a_node_of_the_release_before_may_run() {
    let level = version::OPEN_PROBLEMS_LEVEL - 1;
    let mut bench = Bench::established_at(over_regions(SyncStandbyScope::Region), level);
    waive(&mut bench);
    assert_eq!((bench.holder(), bench.state.unresolved_failovers(&service())), ("c", &[][..]));
}

#[test]
fn formats_of_an_open_failover_and_an_updated_alert_are_read_and_written_as_each_release_did() {
    let mut bench = Bench::established(over_regions(SyncStandbyScope::Region));
    waive(&mut bench);
    let mut alert =
        |command| bench.apply_as(&Principal::cluster_identity(), StateCommand::Alert(command));
    let symptom = Symptom {
        kind: AlertKind::Degraded,
        subject: "s".into(),
        operation: None,
        part: "paused".into(),
    };
    let (symptoms, message) = (vec![symptom], AlertMessage::default());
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
    let decode =
        |bytes: &[u8]| ReplicatedState::decode_snapshot(bytes).map_err(|why| why.to_string());
    Format::new(
        env!("CARGO_MANIFEST_DIR"),
        "snapshot-11-problems",
        &ReplicatedState::encode_snapshot,
        &decode,
    )
    .without(&["index", "by_owner", "mixer"])
    .check_cases(vec![("problems", bench.state)]);
}

#[test]
fn maintenance_lowers_an_outage_to_a_warning() {
    let mut it = Watched::new(Bench::established(spec(ReplicationMode::Quorum)));
    it.bench.cut(&["a", "b", "c"], true, 0);
    assert_eq!(it.after(4_000).severity(), ProblemSeverity::Critical);
    it.bench.window(WindowKind::Maintenance, 0, 60_000);
    let found = it.after(200);
    assert!(
        found.severity() == ProblemSeverity::Warning && found.problems[0].is_planned,
        "{found:?}"
    );
}

#[test]
fn a_refusal_of_the_leaders_proposals_is_a_problem_while_it_lasts() {
    let mut it = Watched::new(Bench::established(spec(ReplicationMode::Quorum)));
    let mut refuse_for = |ms: u64| {
        for _ in 0..ms / 100 {
            it.after(100);
            it.summaries.record_refused_proposal(&service(), "so".into(), at(it.bench.now));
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
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.agents.values_mut().for_each(|sim| sim.wal.end.0 += 1_000 * MIB);
    bench.run(2_000);
    bench
}

#[test]
fn the_next_failover_names_its_heir_its_loss_and_the_replay_that_it_waits_for() {
    let mut bench = with_long_wal();
    assert_eq!(next_failover(&bench), "If a dies now, b or c takes over and loses nothing.");
    let held = |kind| InstanceCondition::new(kind, 0, "");
    bench.says("b", |seen| seen.conditions = vec![held(ConditionKind::PeerRefuses)]);
    let unfit = "If a dies now, c takes over and loses nothing, but writes may not resume, \
                 because b cannot log in to the other instances.";
    assert_eq!(next_failover(&bench), unfit);
    bench.says("b", |seen| seen.conditions = vec![held(ConditionKind::HostDiffers)]);
    assert_eq!(next_failover(&bench), "If a dies now, c takes over and loses nothing.");
    bench.says("b", |seen| {
        seen.conditions = vec![held(ConditionKind::LoginsSlow)];
        seen.probe = LoginProbeResult::Failed { since_ms: 900, reason: String::new() };
    });
    let said = next_failover(&bench);
    assert!(said.contains("now, c takes over") && said.ends_with("on b hangs."), "{said}");
    bench.says("b", |seen| (seen.conditions, seen.probe) = Default::default());
    replay_slowly(&mut bench, &["a", "b", "c"], 150..175);
    let said = next_failover(&bench);
    assert!(
        said.ends_with("nothing, but writes would wait about 3 minutes for b to replay its WAL."),
        "{said}"
    );
}

#[test]
fn a_replay_that_advances_causes_no_approval_request_and_one_that_stands_still_does() {
    let mut bench = with_long_wal();
    replay_slowly(&mut bench, &["a", "b", "c"], 100..103);
    bench.open_fence(FenceKind::Failover { verdict: "PrimaryDead".into(), to: None });
    let end = bench.agents["c"].wal.end.0;
    bench.receipt("b", FenceAckKind::Detached, None, true);
    bench.receipt("c", FenceAckKind::Recruited, Some(end), true);
    bench.proposals();
    replay_slowly(&mut bench, &["b", "c"], 80..100);
    assert_eq!(bench.proposals(), [""; 0], "{:?}", bench.lines);
    assert!(bench.lines.last().unwrap().contains("waiting for b to replay"), "{:?}", bench.lines);
    bench.decide_for(&["b", "c"], 62_000);
    assert_eq!(bench.proposals(), ["RequestApproval"]);
}
