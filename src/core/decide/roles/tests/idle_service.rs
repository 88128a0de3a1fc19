//! Tests which events make the Raft leader evaluate an idle service again, and how soon.

use super::super::LeaderView;
use super::super::idle::ReconcileInputVersions;
use super::bench::*;
use crate::command::{RoleCommand, StateCommand};
use crate::id::Revision;
use crate::lease::skew::SkewVerdict;
use crate::reason::Reason;
use crate::role::observe::{InstanceStatusReport, LoginProbeResult, ServerRunState};
use crate::spec::ReplicationMode;
use crate::time::WallMs;

const ALL: [&str; 3] = ["a", "b", "c"];

/// Whether the leader would pass over the service `later` milliseconds from now.
fn rests(bench: &Bench, later: u64) -> bool {
    let view = LeaderView {
        state: &bench.state,
        facts: &bench.facts,
        term: Some(1),
        skew: SkewVerdict::Agrees,
        now: at(bench.now + later),
        wall: WallMs(bench.now + later),
    };
    let name = service();
    let seen =
        ReconcileInputVersions::current(&view, &name, &bench.state.services()[&name], bench.role());
    bench.roles.services[&name].can_skip_pass(seen, view.now)
}

/// All have just reported, and the leader has looked.
fn idle_service() -> Bench {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.decide_for(&ALL, 400);
    // A tick at which it looks.
    while !rests(&bench, 199) {
        bench.decide_for(&ALL, TICK);
    }
    bench
}

#[test]
fn a_rest_is_short_and_the_same_words_do_not_end_it() {
    let mut bench = idle_service();
    bench.says("a", |seen| {
        seen.position.as_mut().unwrap().end.0 += 1;
        seen.disk_free_bytes += 1;
        seen.probe = LoginProbeResult::Answered(2);
    });
    assert!(rests(&bench, 199));
    assert!(!rests(&bench, 200));
}

#[test]
fn news_and_changed_rows_end_a_rest_at_once() {
    let news: [fn(&mut InstanceStatusReport); 6] = [
        |seen| seen.run_state = ServerRunState::Down,
        |seen| seen.probe = LoginProbeResult::Failed { since_ms: 1, reason: "no answer".into() },
        |seen| seen.is_postmaster_active = !seen.is_postmaster_active,
        |seen| seen.senders.clear(),
        |seen| seen.replicated_sync_set = Some(Revision(1)),
        |seen| seen.sync_commit_tampering = "synchronous_commit = off".into(),
    ];
    for (at, change) in news.into_iter().enumerate() {
        let mut bench = idle_service();
        bench.says("a", change);
        assert!(!rests(&bench, 0), "change {at}");
    }

    let mut lost = idle_service();
    let now = at(lost.now);
    lost.facts.record_agent_disconnect(&service(), &name("b"), now);
    assert!(!rests(&lost, 0));

    let mut declared = idle_service();
    let mut changed = spec(ReplicationMode::Quorum);
    changed.description = "other".into();
    declared.put(changed);
    assert!(!rests(&declared, 0));

    let mut paused = idle_service();
    let reason = Reason::from("by hand");
    paused.apply(StateCommand::Role(service(), RoleCommand::SetPause { paused: true, reason }));
    assert!(!rests(&paused, 0));
}

#[test]
fn a_rest_ends_when_an_agent_falls_silent() {
    let mut bench = idle_service();
    // `c` says nothing more: it is silent from 600 ms on.
    let heard = bench.now;
    bench.decide_for(&["a", "b"], 550);
    assert!(!rests(&bench, heard + 601 - bench.now));
}

#[test]
fn what_grows_into_a_verdict_gets_no_rest() {
    let mut bench = idle_service();
    let trouble = |seen: &mut InstanceStatusReport| {
        seen.probe = LoginProbeResult::Failed { since_ms: 100, reason: "no answer".into() };
    };
    bench.says("a", trouble);
    bench.decide_for(&ALL, TICK);
    assert!(!rests(&bench, 0));
}
