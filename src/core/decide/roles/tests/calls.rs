//! Tests idle polling (rules Q1 to Q8 in protocol.md): which agents may poll less often, when the
//! Raft leader wakes them, and which answers it waits for.

use super::bench::*;
use crate::agent::instruct::{InstructionSourceRows, build_instruction};
use crate::authz::{AccessRole, Principal};
use crate::command::{MaintenanceCommand, SessionCommand, StateCommand};
use crate::decide::expiry::{self, ExpiryDecider};
use crate::id::{Nonce, SessionId};
use crate::lease::skew::SkewVerdict;
use crate::lease::{ClockMargins, CoordinatorLeaseTimers};
use crate::role::MaintenanceKind;
use crate::role::observe::{InstanceStatusReport, PeerReachability, ServerRunState};
use crate::spec::{OnTooFewSyncStandbys, ReplicationMode, ServiceSpec};
use crate::state::version::{FEATURE_LEVEL, IDLE_POLLING_LEVEL, STANDBY_KEEPALIVE_LEVEL};

/// All agents have said 700 ms ago that they rest.
fn resting() -> Bench {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    for (who, rest_ms) in [("a", 580), ("b", 1_160), ("c", 1_160)] {
        bench.says(who, |seen| seen.idle_interval_ms = rest_ms);
    }
    bench.proposals();
    bench.now += 700;
    bench
}

fn misses(seen: &mut InstanceStatusReport) {
    let instance = name("a");
    seen.peer_probes = vec![PeerReachability {
        instance,
        last_answer_age_ms: Some(600),
        refused: false,
        last_attempt_age_ms: 120,
    }];
    seen.idle_interval_ms = 0;
}

/// Looks after `ms`; returns whether the leader calls.
fn poll(bench: &mut Bench, ms: u64) -> bool {
    bench.now += ms;
    let calls = !bench.decide().services_to_wake.is_empty();
    if calls {
        bench.facts.record_wake_call(&service(), at(bench.now));
    }
    calls
}

#[test]
fn silence_alone_wakes_no_agent_and_starts_no_failover() {
    let mut bench = resting();
    assert!((0..100).all(|_| !poll(&mut bench, 20)));
    assert_eq!(bench.proposals(), [""; 0]);
}

#[test]
fn a_primary_that_a_standby_misses_is_fenced_only_if_it_misses_the_call_too() {
    for answers in [true, false] {
        let mut bench = resting();
        bench.says("b", misses);
        assert!(poll(&mut bench, 0));
        assert!(poll(&mut bench, 180), "the call is repeated");
        assert_eq!(bench.proposals(), [""; 0]);
        bench.says("c", misses);
        if answers {
            bench.says("a", |seen| seen.idle_interval_ms = 0);
        }
        poll(&mut bench, 1);
        assert_eq!(bench.proposals() == ["OpenFence"], !answers);
    }
}

#[test]
fn no_fence_counts_on_a_standby_that_is_only_presumed_alive() {
    let mut bench = resting();
    bench.says("a", |seen| (seen.run_state, seen.idle_interval_ms) = (ServerRunState::Down, 0));
    bench.says("b", misses);
    assert!(poll(&mut bench, 0));
    assert_eq!(bench.proposals(), [""; 0]);
    bench.says("c", misses);
    poll(&mut bench, 1);
    assert_eq!(bench.proposals(), ["OpenFence"]);
}

#[test]
fn a_resting_standby_is_as_far_as_its_primary_says() {
    let mut bench = resting();
    bench.says("c", |seen| seen.idle_interval_ms = 0);
    bench.says("a", |seen| seen.senders.iter_mut().for_each(|it| it.flush_lsn.0 = 1 << 40));
    let end = |who| {
        bench.facts.latest_report(&service(), &name(who)).unwrap().observation.position.unwrap()
    };
    assert_eq!([end("b").end.0 == 1 << 40, end("c").end.0 == 1 << 40], [true, false]);
}

fn allowed(bench: &Bench) -> [u64; 2] {
    let rows = InstructionSourceRows::from_state(&bench.state, &service());
    ["a", "b"].map(|who| {
        build_instruction(&rows, &name(who), SessionId(0)).unwrap().idle_polling_interval_ms
    })
}

#[test]
fn agents_may_rest_again_after_work_and_after_a_switchover() {
    let mut bench = Bench::established_at(spec(ReplicationMode::Quorum), FEATURE_LEVEL);
    let begin = MaintenanceCommand::Begin {
        kind: MaintenanceKind::Reload,
        instances: [].into(),
        reason: "why".into(),
    };
    let work = bench.apply(StateCommand::Work(service(), begin)).revision().unwrap();
    assert_eq!(allowed(&bench), [0, 0]);
    bench.apply(StateCommand::Work(
        service(),
        MaintenanceCommand::End { work, reason: "why".into() },
    ));
    assert_eq!(allowed(&bench), [580, 1_160]);
    bench.switchover(Some("b"));
    bench.quiesce();
    assert_eq!(allowed(&bench), [1_160, 580]);
}

#[test]
fn agents_skip_heartbeats_only_where_calls_and_leases_allow_it() {
    let of = |spec, level| allowed(&Bench::established_at(spec, level));
    assert_eq!(of(spec(ReplicationMode::Quorum), FEATURE_LEVEL), [580, 1_160]);
    assert_eq!(of(spec(ReplicationMode::Quorum), IDLE_POLLING_LEVEL - 1), [0, 0]);
    assert_eq!(of(spec(ReplicationMode::Lease), FEATURE_LEVEL), [290, 1_160]);
    let mut short = spec(ReplicationMode::Quorum);
    short.policy.ttl_ms = 2_500;
    assert_eq!(of(short, FEATURE_LEVEL), [290, 290]);
    let mut fenced = Bench::established_at(spec(ReplicationMode::Quorum), FEATURE_LEVEL);
    fenced.switchover(None);
    assert_eq!(allowed(&fenced), [0, 0]);
}

#[test]
pub fn only_a_standby_renews_rarely_and_only_a_primary_without_a_lapse_compares_rarely() {
    let of = |change: fn(&mut ServiceSpec), level| {
        let mut spec = spec(ReplicationMode::Quorum);
        change(&mut spec);
        let rows = InstructionSourceRows::from_state(
            &Bench::established_at(spec, level).state,
            &service(),
        );
        let [a, b] =
            ["a", "b"].map(|who| build_instruction(&rows, &name(who), SessionId(0)).unwrap());
        assert!(!a.renews_rarely && !b.compares_clocks_rarely);
        (a.compares_clocks_rarely, b.renews_rarely)
    };
    assert_eq!(of(|_| {}, FEATURE_LEVEL), (true, true));
    assert_eq!(of(|_| {}, STANDBY_KEEPALIVE_LEVEL - 1), (true, false));
    let lapses: [fn(&mut ServiceSpec); 3] = [
        |it| *it = spec(ReplicationMode::Lease),
        |it| it.policy.on_too_few_sync = OnTooFewSyncStandbys::Degrade,
        |it| it.policy.placement.hold_limit_ms = 30_000,
    ];
    for (at, change) in lapses.into_iter().enumerate() {
        assert!(!of(change, FEATURE_LEVEL).0, "change {at}");
    }
}

#[test]
pub fn reports_and_a_new_term_keep_the_sessions_of_resting_standbys_and_of_no_holder() {
    let bench = resting();
    let sessions = ["a", "b", "c"].map(|who| bench.role().instances[&name(who)].session);
    let expired =
        |clock: &CoordinatorLeaseTimers, ms| sessions.map(|it| clock.may_expire(it, at(ms)));
    let mut clock = CoordinatorLeaseTimers::new(ClockMargins::PRODUCTION);
    clock.reset(bench.state.revision(), sessions.map(|it| (it, 3_000)), at(0));
    for (who, rest_ms) in [("a", 1_160), ("b", 1_160), ("c", 0)] {
        let mut fact = bench.facts.latest_report(&service(), &name(who)).unwrap().clone();
        (fact.received_at, fact.observation.idle_interval_ms) = (at(2_000), rest_ms);
        expiry::renew_session_on_report(&bench.state, &mut clock, (&service(), &name(who)), &fact);
    }
    assert_eq!(expired(&clock, 5_000), [true, false, true]);
    assert_eq!(expired(&clock, 5_400), [true; 3]);

    let (state, skew) = (&bench.state, SkewVerdict::Agrees);
    ExpiryDecider::new().decide(
        &expiry::LeaseExpiryInputs { state, term: Some(2), skew, now: at(6_000) },
        &mut clock,
    );
    assert_eq!(expired(&clock, 9_000), [true, false, false]);
}

#[test]
pub fn the_leader_limits_the_expiries_that_prove_nothing_and_delays_no_other() {
    let mut bench = Bench::established(spec(ReplicationMode::Lease));
    for nonce in (100..140).map(Nonce) {
        let (ttl_ms, renew_interval_ms, fence_budget_ms, label) = (3_000, 300, 250, String::new());
        let open =
            SessionCommand::Open { ttl_ms, renew_interval_ms, fence_budget_ms, nonce, label };
        bench.apply_as(&Principal::new(AccessRole::Agent, "s/b"), StateCommand::Session(open));
    }
    let (state, skew) = (&bench.state, SkewVerdict::Agrees);
    let lease = bench.role().lease.as_ref().unwrap().session;
    // The primary's session is the last one to become due.
    let ttls = state.sessions().keys().map(|it| (*it, if *it == lease { 3_100 } else { 3_000 }));
    let (mut clock, mut leader) =
        (CoordinatorLeaseTimers::new(ClockMargins::PRODUCTION), ExpiryDecider::new());
    clock.reset(state.revision(), ttls, at(0));
    let view = |ms| expiry::LeaseExpiryInputs { state, term: Some(2), skew, now: at(ms) };
    leader.decide(&view(0), &mut clock);
    let commands = leader.decide(&view(5_000), &mut clock).commands;
    let [StateCommand::Session(SessionCommand::Expire { lapsed })] = &commands[..] else {
        panic!("{commands:?}")
    };
    assert!(lapsed.iter().any(|it| it.session == lease), "the lapse is the primary's fence");
    assert_eq!(lapsed.len(), 30 + 1);
}
