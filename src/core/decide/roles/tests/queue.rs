//! Tests which services the Raft leader evaluates at a given time, and how soon a newly elected
//! leader acts.

use std::collections::BTreeMap;

use super::super::{ChangedServices, LeaderView, RoleDecider, ServiceMemory};
use super::bench::*;
use super::rounds::Fleet;
use crate::agent::instruct::{InstructionSourceRows, build_instruction};
use crate::command::{RoleCommand, SessionCommand, StateCommand};
use crate::decide::expiry::{self, ExpiryDecider};
use crate::decide::facts::LeaderObservations;
use crate::decide::summary::HealthSummarizer;
use crate::id::{Nonce, SessionId};
use crate::lease::skew::SkewVerdict;
use crate::lease::{ClockMargins, CoordinatorLeaseTimers};
use crate::role::observe::PeerReachability;
use crate::spec::ReplicationMode;
use crate::time::WallMs;

/// How many services a call with `touched` would read after `ms`.
fn due(bench: &Bench, touched: ChangedServices, ms: u64) -> usize {
    let (now, wall) = (at(bench.now + ms), WallMs(bench.now + ms));
    let (state, facts) = (&bench.state, &bench.facts);
    let view = LeaderView { state, facts, term: Some(1), skew: SkewVerdict::Agrees, now, wall };
    bench.roles.clone().due_services(&view, touched).len()
}

#[test]
fn a_service_is_read_only_after_a_change_after_news_and_at_the_end_of_its_rest() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    let none = || ChangedServices::Only([].into());
    for who in ["a", "b", "c"] {
        bench.says(who, |seen| seen.idle_interval_ms = 1_160);
    }
    assert_eq!(due(&bench, none(), 0), 1);
    bench.decide();
    assert_eq!([999, 1_000].map(|ms| due(&bench, none(), ms)), [0, 1]);
    assert_eq!(due(&bench, ChangedServices::All, 0), 1);

    let pause = RoleCommand::SetPause { paused: true, reason: "by hand".into() };
    bench.apply(StateCommand::Role(service(), pause));
    assert_eq!(bench.touched, ChangedServices::Only([service()].into()));
}

#[test]
fn services_that_are_due_together_are_reconciled_in_the_order_of_their_tiers() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    for (service, tier) in [("archive", 5), ("payments", 0)] {
        let mut spec = spec(ReplicationMode::Quorum);
        (spec.name, spec.policy.placement.tier) = (service.parse().unwrap(), tier);
        bench.put(spec);
    }
    let (now, wall) = (at(bench.now), WallMs(bench.now));
    let (state, facts) = (&bench.state, &bench.facts);
    let view = LeaderView { state, facts, term: Some(1), skew: SkewVerdict::Agrees, now, wall };
    let all = ChangedServices::Only(state.services().keys().cloned().collect());
    let due = bench.roles.clone().due_services(&view, all);
    assert_eq!(Vec::from_iter(due.iter().map(ToString::to_string)), ["payments", "s", "archive"]);
}

/// The time after which a new leader fences a primary whose agent never reports to it.
fn fences_after(refusing: &[&str]) -> u64 {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    let before = std::mem::take(&mut bench.facts);
    bench.roles = RoleDecider::default();
    for who in ["b", "c"] {
        let mut seen = before.latest_report(&service(), &name(who)).unwrap().observation.clone();
        let refused = refusing.contains(&who);
        seen.peer_probes = vec![PeerReachability {
            instance: name("a"),
            last_answer_age_ms: None,
            refused,
            last_attempt_age_ms: 0,
        }];
        seen.receiver = None;
        bench.facts.record_observation(
            &service(),
            &name(who),
            seen,
            Default::default(),
            at(bench.now),
        );
    }
    let began = bench.now;
    while bench.decide().commands.is_empty() {
        bench.now += 10;
        assert!(bench.now < began + 600, "{:#?}", bench.lines);
    }
    assert_eq!(bench.proposals(), ["OpenFence"]);
    bench.now - began
}

#[test]
fn a_new_leader_waits_less_for_the_agent_of_a_primary_that_refuses_each_standby() {
    assert_eq!([fences_after(&["b", "c"]), fences_after(&["b"])], [60, 300]);
}

#[test]
fn under_a_fence_a_standby_expects_the_other_standbys_as_its_upstream() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    let next = |bench: &Bench, who| {
        let instruction = build_instruction(
            &InstructionSourceRows::from_state(&bench.state, &service()),
            &name(who),
            SessionId(0),
        );
        Vec::from_iter(
            instruction.unwrap().likely_next_upstreams(&name(who)).map(ToString::to_string),
        )
    };
    bench.switchover(None);
    assert_eq!(next(&bench, "c"), ["b"]);
    assert_eq!(next(&bench, "a"), [""; 0]);
}

#[test]
fn of_many_silent_agents_few_lose_their_sessions_at_once_and_a_lease_always_does() {
    let mut bench = Bench::established(spec(ReplicationMode::Lease));
    let lease = bench.role().lease.as_ref().unwrap().session;
    // Each of these starts is refused, and leaves its session.
    (10..80).for_each(|disk| {
        drop(bench.present(["b", "c", "d", "e", "f"][disk as usize % 5], disk, Nonce(disk)))
    });
    let (mut clock, mut expiry) =
        (CoordinatorLeaseTimers::new(ClockMargins::PRODUCTION), ExpiryDecider::new());
    let ttl = |id: &SessionId| (*id, if *id == lease { 3_100 } else { 3_000 });
    clock.reset(bench.state.revision(), bench.state.sessions().keys().map(ttl), at(0));
    let mut lapsed = |ms| {
        let view = expiry::LeaseExpiryInputs {
            state: &bench.state,
            term: Some(1),
            skew: SkewVerdict::Agrees,
            now: at(ms),
        };
        match expiry.decide(&view, &mut clock).commands.pop() {
            Some(StateCommand::Session(SessionCommand::Expire { lapsed })) => {
                Vec::from_iter(lapsed.iter().map(|it| it.session))
            }
            _ => Vec::new(),
        }
    };
    let [early, first, second] = [0, 4_000, 8_000].map(&mut lapsed);
    assert_eq!([early.len(), first.len(), second.len()], [0, 31, 31]);
    assert!(first.contains(&lease));
}

#[test]
fn beside_many_waiting_services_a_lost_stream_wakes_no_standby_and_a_missed_primary_does() {
    for (waiting, is_missed, calls) in [(0, false, true), (500, false, false), (500, true, true)] {
        let mut bench = Bench::established(spec(ReplicationMode::Quorum));
        for number in 0..waiting {
            let memory = ServiceMemory { is_only_waiting: true, ..ServiceMemory::default() };
            bench.roles.requeue(format!("other-{number}").parse().unwrap(), Box::new(memory), None);
        }
        bench.facts.record_agent_disconnect(&service(), &name("a"), at(bench.now));
        bench.now += 100;
        bench.says("c", |seen| seen.idle_interval_ms = 1_160);
        let sight = PeerReachability {
            instance: name("a"),
            last_answer_age_ms: Some(0),
            refused: is_missed,
            last_attempt_age_ms: 0,
        };
        bench.says("b", |seen| seen.peer_probes = vec![sight]);
        assert_eq!(!bench.decide().services_to_wake.is_empty(), calls);
        assert_eq!(
            bench.roles.time_to_next_pass(at(bench.now)).as_ms(),
            if calls { 0 } else { 461 }
        );
    }
}

#[test]
fn a_large_fleet_is_scanned_for_problems_in_parts_and_no_service_is_left_out() {
    let mut fleet = Fleet::new();
    (0..40).for_each(|number| fleet.add_service(&format!("s{number}"), 1, 'x'));
    let (state, facts) = (&fleet.state, &LeaderObservations::default());
    let view = |ms| {
        let (term, skew) = (Some(1), SkewVerdict::Agrees);
        LeaderView { state, facts, term, skew, now: at(ms), wall: WallMs(ms) }
    };
    // No agent reports, which the leader treats as a problem once it has led for a few seconds.
    let mut summaries = HealthSummarizer::default();
    for ms in [1_000, 1_500, 11_000, 11_500] {
        summaries.sample(&view(ms));
    }
    let mut services_by_scan = BTreeMap::new();
    let later = view(12_000);
    for summary in summaries.summarize_all(&later, state.services().values().map(AsRef::as_ref)) {
        let newest = summary.problems.iter().filter_map(|problem| problem.since).max();
        *services_by_scan.entry(newest.unwrap().0).or_insert(0) += 1;
    }
    assert_eq!(services_by_scan, BTreeMap::from([(11_000, 32), (11_500, 8)]));
}
