//! Tests which cause a health summary reports for an outage, and which problems it classifies as
//! minor.

use super::bench::*;
use super::drills::{Site, plan};
use super::regions::over_regions;
use super::summaries::Watched;
use crate::command::{RoleCommand, StateCommand};
use crate::decide::summary::{Code, ProblemSeverity, ServiceSummary, WriteAvailability};
use crate::drill::DrillStep;
use crate::role::FenceKind;
use crate::role::observe::ServerRunState;
use crate::spec::{FailoverApproval, ReplicationMode, SyncStandbyScope};
use crate::state::version::STRICT_EVIDENCE_LEVEL;
use crate::time::WallMs;

fn facts(summary: &ServiceSummary) -> Vec<&str> {
    summary.problems.iter().map(|it| it.what.code().unwrap()).collect()
}

fn asking() -> Bench {
    let mut spec = spec(ReplicationMode::Quorum);
    spec.policy.ask_before_failover = Some(FailoverApproval::Always);
    Bench::established(spec)
}

#[test]
fn a_slow_fence_and_the_notes_of_a_failover_are_minor_only_during_an_outage() {
    let minor = |mut bench: Bench| {
        bench.says("c", |seen| {
            (seen.fencer.slowest_fence_ms, seen.fencer.fence_budget_ms) = (192, 250)
        });
        let problems = Watched::settled(bench).problems;
        Vec::from_iter(problems.iter().filter(|it| it.is_minor).map(|it| it.code))
    };
    let mut bench = Bench::established(over_regions(SyncStandbyScope::Region));
    bench.cut(&["a"], true, 30_000);
    assert_eq!(minor(bench), [Code::FencerSlow, Code::RoleChange, Code::FailedOver]);
    assert_eq!(minor(Bench::established(spec(ReplicationMode::Quorum))), []);
}

#[test]
fn agents_that_fall_silent_when_their_certificates_expire_are_not_reported_as_dead_hosts() {
    for (valid_ms, is_named) in [(1_000, true), (45_000, false), (600_000, false)] {
        let mut bench = Bench::established(spec(ReplicationMode::Quorum));
        let end = Some(WallMs(bench.now + valid_ms));
        for who in ["a", "b", "c"] {
            bench.says(who, |seen| seen.gauges.certificate_expires_at = end);
        }
        bench.decide_for(&[], 60_000);
        let found = Watched::settled(bench);
        let expected = match is_named {
            true => vec!["health_certificate_expired"; 3],
            false => vec!["health_all_silent", "health_silent"],
        };
        assert_eq!((facts(&found), found.severity()), (expected, ProblemSeverity::Critical));
        assert_eq!(found.problems[0].next.code() == Some("next_renew_agent"), is_named);
    }
}

#[test]
fn a_host_that_refuses_connections_is_not_reported_as_silent() {
    let mut bench = asking();
    bench.agents.get_mut("a").unwrap().world.run = ServerRunState::Down;
    for who in ["b", "c"] {
        bench.says(who, |seen| seen.peer_probes[0].refused = true);
    }
    bench.decide_for(&["b", "c"], 5_000);
    assert_eq!(facts(&Watched::settled(bench))[0], "health_host_refuses");
}

#[test]
fn a_primary_that_cannot_start_is_shown_with_the_error_of_its_agent() {
    let mut bench = asking();
    bench.says("a", |seen| {
        (seen.run_state, seen.problem) = (ServerRunState::Down, "no such program".into())
    });
    bench.decide_for(&["a", "b", "c"], 3_000);
    let cause = Watched::settled(bench).problems.remove(0);
    assert_eq!(cause.what.to_string(), "the server on primary a is down: no such program");
}

#[test]
fn a_drill_that_a_real_failure_has_stopped_does_not_excuse_the_outage() {
    let mut site = Site::new(spec(ReplicationMode::Quorum));
    site.ask(plan(&[super::drills::AWAY, DrillStep::Stay { seconds: 30 }]), false);
    site.run(5_000);
    site.bench.cut(&["b", "c"], true, 0);
    site.run(5_000);
    let found = Watched::settled(site.bench);
    let drill = found.problems.iter().find(|it| it.code == Code::Drill).unwrap();
    assert_eq!((drill.what.code(), drill.is_minor), (Some("health_drill_stopped"), true));
}

#[test]
fn a_pause_that_keeps_the_deadline_does_not_hide_the_lost_write_route() {
    let mut bench = Bench::established(spec(ReplicationMode::Lease));
    let pause = RoleCommand::SetPause { paused: true, reason: "so".into() };
    bench.apply(StateCommand::Role(service(), pause));
    bench.decide_for(&["b", "c"], 5_000);
    bench.lose_host("a");
    assert_eq!(facts(&Watched::settled(bench))[0], "health_route_not_held");
}

#[test]
fn writes_are_unknown_while_a_fence_cannot_stop_a_disarmed_primary() {
    let mut bench = Bench::paused(ReplicationMode::Lease, STRICT_EVIDENCE_LEVEL);
    bench.open_fence(FenceKind::Failover { verdict: "by hand".into(), to: None });
    bench.decide_for(&["b", "c"], 3_000);
    let found = Watched::settled(bench);
    assert_eq!(
        (found.writes, facts(&found)[0]),
        (WriteAvailability::Unknown, "health_fenced_disarmed")
    );
}
