//! Tests the forecast of what an event would do to a service. Also tests the two features that
//! depend on it: the check whether an instance or host may stop, and evacuations.

use super::bench::*;
use super::outs::with_a_running_hook;
use super::permits::settle;
use super::regions::over_regions;
use super::restarts::{ALL, RESTART, ask, instructed};
use crate::authz::Principal;
use crate::command::{ClusterCommand, Expect, RoleCommand, ServiceSpecCommand, StateCommand};
use crate::decide::forecast::{
    Forecast, ForecastEvent, Forecaster, HostSelector, NextFailover, may_shut_down,
};
use crate::decide::health::ServiceHealth;
use crate::decide::moves::plan::area_dependencies;
use crate::decide::roles::LeaderView;
use crate::decide::voters::Voter;
use crate::id::{InstanceName, Locality, NodeId, Nonce};
use crate::lease::skew::SkewVerdict;
use crate::role::condition::{ConditionKind, InstanceCondition};
use crate::role::{FailsafeGuarantee, RpoGuarantee};
use crate::spec::{
    InstanceSettings, OnCoordinatorLoss, OnRpoExceeded, ReplicationMode, ServiceSettings,
    SyncStandbyScope,
};
use crate::state::moves::ZoneOrRegion;
use crate::state::version::{FEATURE_LEVEL, STRICT_EVIDENCE_LEVEL};
use crate::time::WallMs;
use crate::timing::RaftTimingProfile;

const MIB: u64 = 1 << 20;

fn view(bench: &Bench) -> LeaderView<'_> {
    let (Bench { state, facts, now, .. }, skew) = (bench, SkewVerdict::Agrees);
    LeaderView { state, facts, term: Some(1), skew, now: at(*now), wall: WallMs(*now) }
}

fn host(name: &str) -> Locality {
    Locality { host: name.into(), ..Locality::default() }
}

/// A coordinator on each of these hosts. The first one leads, and one whose host ends in `!` is down.
fn voters(hosts: &str) -> Vec<Voter> {
    let voter = |(id, name): (u64, &str)| Voter {
        node: NodeId(id),
        locality: host(name.trim_end_matches('!')),
        is_leader: id == 1,
        is_current: !name.ends_with('!'),
    };
    (1..).zip(hosts.split(' ')).map(voter).collect()
}

fn may_reboot(bench: &Bench, name: &str, coordinators: &str) -> Vec<String> {
    let specs = bench.state.services().values().map(|row| &row.spec);
    let verdicts = may_shut_down(
        &view(bench),
        &HostSelector::from_locality(host(name)),
        &voters(coordinators),
        specs,
    );
    verdicts.iter().map(|it| format!("{}: {}", it.answer.as_str(), it.why)).collect()
}

fn may_stop(bench: &Bench, who: &str) -> String {
    let answer = ServiceHealth::of(&view(bench), &service()).unwrap().may_stop_now(&name(who));
    format!("{}: {}", answer.as_str(), answer.reason())
}

fn forecast(bench: &Bench, event: ForecastEvent) -> Forecast {
    Forecaster::new(&view(bench), &[event], &[], None).predict(&service())
}

fn with_delayed_c(level: u32) -> Bench {
    let mut bench = Bench::established_at(spec(ReplicationMode::Lease), level);
    let parameters = [("recovery_min_apply_delay".to_owned(), "1h".to_owned())].into();
    let own = InstanceSettings { parameters, never_sync: true, ..Default::default() };
    let settings = ServiceSettings { instances: [(name("c"), own)].into(), ..Default::default() };
    let mut spec = Box::new(spec(ReplicationMode::Lease));
    spec.instances[2].priority = 0;
    let put =
        ServiceSpecCommand::Put { spec, expect: Expect::Any, settings: Some(Box::new(settings)) };
    bench.apply(StateCommand::Spec(put));
    let delayed = InstanceCondition::new(ConditionKind::ReplayDelayed, 0, "");
    bench.says("c", |seen| seen.conditions.push(delayed));
    bench
}

fn end_stream_of_c(bench: &mut Bench) {
    bench.says("c", |seen| seen.receiver = None);
    bench.says("a", |seen| seen.senders.retain(|it| it.standby != name("c")));
}

#[test]
fn a_delayed_standby_is_a_copy_only_while_it_streams() {
    let mut bench = with_delayed_c(FEATURE_LEVEL);
    assert!(may_stop(&bench, "b").starts_with("safe"));
    end_stream_of_c(&mut bench);
    let alone = "unprotected: only a has the newest commits until its standby is back";
    assert_eq!(may_stop(&bench, "b"), alone);
    assert_eq!(may_reboot(&bench, "h1", "n1 n2 n3"), [alone]);

    let mut older = with_delayed_c(STRICT_EVIDENCE_LEVEL - 1);
    end_stream_of_c(&mut older);
    assert_eq!(
        may_stop(&older, "b"),
        "waits: before b can stop, c must be streaming and caught up"
    );
}

#[test]
fn a_restart_takes_a_delayed_standby_after_the_other_standbys() {
    let mut bench = Bench::established(spec(ReplicationMode::Lease));
    let delayed = InstanceCondition::new(ConditionKind::ReplayDelayed, 0, "");
    bench.says("b", |seen| seen.conditions.push(delayed));
    ask(&mut bench, RESTART, &[]);
    assert_eq!(instructed(&bench), ["c"]);
}

#[test]
fn a_host_waits_while_the_majority_needs_its_coordinator() {
    let bench = Bench::established(spec(ReplicationMode::Quorum));
    let copy = "safe: writes continue, and a standby keeps a complete copy";
    let majority = "safe: 2 of 3 coordinators keep running, which is a majority";
    assert_eq!(may_reboot(&bench, "h1", "h0 h1 h2"), [majority, copy]);
    let waits = "waits: only 1 of 3 coordinators would be left, because these are unreachable or lagging: 3";
    assert_eq!(may_reboot(&bench, "h1", "h0 h1 h2!")[0], waits);
    assert_eq!(
        may_reboot(&bench, "h2", "h0 h1 h2!"),
        [majority, copy],
        "that coordinator is down anyway"
    );
    assert!(may_reboot(&bench, "h1", "h1")[0].starts_with("unprotected: only 0 of 1"));
    let unplaced = &may_reboot(&bench, "h1", "h0  h2!")[0];
    assert!(
        unplaced.starts_with("waits") && unplaced.contains("if coordinator 2 runs on"),
        "{unplaced}"
    );

    let next = |hosts| {
        NextFailover::predict(&view(&bench), &service(), &voters(hosts), None).unwrap().description
    };
    assert!(next("h0 h1 h2").to_string().contains("b or c takes over"));
    assert!(
        next("h0 h1 h2!").to_string().contains("no standby takes over: only 1 of 3 coordinators")
    );
}

#[test]
fn a_hold_in_lease_mode_ends_with_the_host_of_a_witness_and_the_last_coordinator() {
    let mut spec = spec(ReplicationMode::Lease);
    spec.policy.on_coordinator_loss = OnCoordinatorLoss::Hold;
    let mut bench = Bench::established(spec);
    bench.promises.hold = Some(FailsafeGuarantee { witnesses: [name("b")].into(), run: Nonce(9) });
    bench.run(1_000);
    assert!(may_reboot(&bench, "h1", "h1")[1].starts_with("pauses: writes stop"));
    assert!(may_reboot(&bench, "h2", "h2")[1].starts_with("safe"));
}

#[test]
fn the_host_of_a_primary_may_reboot_only_if_the_primary_would_switch_over() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    settle(&mut bench);
    let said = &may_reboot(&bench, "h0", "n1 n2 n3")[0];
    assert!(
        said.starts_with("safe: the primary a switches over to b or c; writes pause for"),
        "{said}"
    );
    let pause = RoleCommand::SetPause { paused: true, reason: "work".into() };
    bench.apply_as(&Principal::cluster_identity(), StateCommand::Role(service(), pause));
    let said = &may_reboot(&bench, "h0", "n1 n2 n3")[0];
    assert!(said.starts_with("pauses: writes stop") && said.contains("paused"), "{said}");
}

/// `a` and `b` are in one region, and `c` in another.
fn with_hard_rpo() -> Bench {
    let mut spec = spec(ReplicationMode::Lease);
    spec.instances = over_regions(SyncStandbyScope::Region).instances;
    (spec.policy.placement.on_rpo, spec.policy.placement.rpo_ms) = (OnRpoExceeded::Block, 5_000);
    let mut bench = Bench::established(spec);
    bench.promises.rpo = Some(RpoGuarantee { ms: 5_000, witnesses: [name("c")].into() });
    bench.agents.values_mut().for_each(|sim| sim.wal.end.0 += 1_000 * MIB);
    bench.run(2_000);
    bench
}

#[test]
fn under_a_hard_rpo_a_local_switchover_waits_for_the_replay_of_the_other_region() {
    let mut bench = with_hard_rpo();
    let switchover = |bench: &Bench| forecast(bench, ForecastEvent::Switchover(name("b")));
    assert!(switchover(&bench).pause_ms.unwrap() < 3_000);
    for mib in (25..30).rev() {
        bench.says("c", |seen| seen.replay_lag_bytes = mib * MIB);
        bench.decide_for(&ALL, 1_000);
    }
    let slow = switchover(&bench);
    assert!(
        slow.pause_ms.unwrap() > 25_000 && slow.to_string().ends_with("for c to replay its WAL"),
        "{slow}"
    );
    assert!(may_reboot(&bench, "h0", "n1 n2 n3")[0].starts_with("waits"));

    let mut bench = with_hard_rpo();
    bench.says("c", |seen| seen.replay_lag_bytes = 2 * MIB);
    bench.decide_for(&ALL, 3_000);
    let stalled = switchover(&bench);
    assert!(
        !stalled.accepts_writes_unattended()
            && stalled.to_string().contains("unknown time, until c"),
        "{stalled}"
    );
}

#[test]
fn an_area_is_needed_for_its_primary_for_a_hard_rpo_and_for_the_majority() {
    let area = |region: &str| ZoneOrRegion { region: region.into(), zone: String::new() };
    let regions = crate::decide::voters::tests::voters_in_regions("eu eu us");
    let bench = Bench::established(over_regions(SyncStandbyScope::Region));
    assert_eq!(area_dependencies(&area("us"), &view(&bench), &regions), [""; 0]);
    assert_eq!(area_dependencies(&area("eu"), &view(&bench), &regions).len(), 3);
    let needed = area_dependencies(&area("us"), &view(&with_hard_rpo()), &regions);
    assert!(matches!(&needed[..], [one] if one.contains("the hard RPO would block")), "{needed:?}");
    let mut short = regions;
    short[1].is_current = false;
    assert!(
        area_dependencies(&area("us"), &view(&bench), &short)[0].contains("only 1 of 3 voters")
    );

    let bench = Bench::established(over_regions(SyncStandbyScope::Regions));
    assert!(
        area_dependencies(&area("us"), &view(&bench), &[])[0]
            .ends_with("commits would hang, waiting for a synchronous standby")
    );
}

/// The primary has written 20 MiB that these standbys have not received.
fn with_slow_links(mode: ReplicationMode, slow: &[&str]) -> Bench {
    let mut bench = Bench::established(spec(mode));
    settle(&mut bench);
    let is_slow = |who: &InstanceName| slow.contains(&who.as_str());
    for who in ALL.into_iter().filter(|who| !is_slow(&name(who))) {
        bench.says(who, |seen| {
            seen.position.as_mut().unwrap().end.0 += 20 * MIB;
            let quick = seen.senders.iter_mut().filter(|it| !is_slow(&it.standby));
            quick.for_each(|it| it.flush_lsn.0 += 20 * MIB);
        });
    }
    bench
}

#[test]
fn a_stop_waits_for_a_standby_that_is_catching_up() {
    let bench = with_slow_links(ReplicationMode::Quorum, &["c"]);
    for host in ["h0", "h1"] {
        let said = &may_reboot(&bench, host, "n1 n2 n3")[0];
        assert!(
            said.starts_with("waits") && said.ends_with("c must be streaming and caught up"),
            "{said}"
        );
    }
    assert!(may_reboot(&bench, "h2", "n1 n2 n3")[0].starts_with("safe"));
    assert!(
        forecast(&bench, ForecastEvent::Kill(name("b")))
            .to_string()
            .ends_with("until c has caught up")
    );
    let both = with_slow_links(ReplicationMode::Lease, &["b", "c"]);
    assert!(may_reboot(&both, "h0", "n1 n2 n3")[0].starts_with("waits"));
    assert!(
        may_reboot(&both, "h1", "n1 n2 n3")[0]
            .starts_with("safe: the stop itself causes no harm, but the other"),
        "c is no worse than b"
    );
}

#[test]
fn a_service_without_agents_is_an_unknown_that_an_operator_can_accept() {
    let bench = Bench::declared(spec(ReplicationMode::Quorum), FEATURE_LEVEL);
    assert!(may_reboot(&bench, "h0", "n1 n2 n3")[0].starts_with("pauses: no agent"));
}

#[test]
fn the_last_synchronous_standby_costs_protection_and_no_pause_if_replication_may_degrade() {
    let mut spec = over_regions(SyncStandbyScope::Region);
    spec.policy.on_too_few_sync = crate::spec::OnTooFewSyncStandbys::Degrade;
    let said = may_reboot(&Bench::established(spec), "h1", "n1 n2 n3");
    assert_eq!(said, ["unprotected: commits would no longer wait for a synchronous standby"]);
}

#[test]
fn a_standby_that_reports_no_position_is_judged_by_the_stream_of_the_primary() {
    let mut bench = with_slow_links(ReplicationMode::Quorum, &["c"]);
    bench.says("c", |seen| seen.position = None);
    assert!(may_reboot(&bench, "h1", "n1 n2 n3")[0].starts_with("waits"));
}

#[test]
fn the_pause_includes_the_time_that_the_policy_gives_a_silent_host() {
    let pause_ms = |mode, silent_host_ms| {
        let mut declared = spec(mode);
        declared.policy.detection.silent_host_ms = silent_host_ms;
        let mut bench = Bench::established(declared);
        settle(&mut bench);
        forecast(&bench, ForecastEvent::Kill(name("a"))).pause_ms.unwrap()
    };
    assert_eq!(
        pause_ms(ReplicationMode::Quorum, 2_600),
        pause_ms(ReplicationMode::Quorum, 600) + 2_000
    );
    // The lease expires while the leader waits, so the two times do not add up.
    assert!(pause_ms(ReplicationMode::Lease, 2_600) < pause_ms(ReplicationMode::Lease, 600) + 500);
}

/// The pause after the host of `who` loses power, with the coordinators on these hosts.
fn pause_without_host(bench: &Bench, who: &str, coordinators: &str) -> u64 {
    let events = [ForecastEvent::HostDown(HostSelector::from_locality(host(who)))];
    let forecast =
        Forecaster::new(&view(bench), &events, &voters(coordinators), None).predict(&service());
    forecast.pause_ms.unwrap_or_else(|| panic!("{forecast:?}"))
}

#[test]
fn the_pause_includes_the_election_of_the_coordinators_with_their_own_timing() {
    let mut declared = spec(ReplicationMode::Quorum);
    declared.policy.sync_standbys = 2;
    let mut bench = Bench::established(declared);
    settle(&mut bench);
    let election_ms = |bench: &Bench, lost: &str| {
        pause_without_host(bench, lost, &format!("{lost} n2 n3"))
            - pause_without_host(bench, lost, "n1 n2 n3")
    };
    assert_eq!((election_ms(&bench, "h0"), election_ms(&bench, "h1")), (2_000, 2_000));
    let timing = RaftTimingProfile { election_max_ms: 550, ..RaftTimingProfile::LAN };
    bench.apply(StateCommand::Cluster(ClusterCommand::SetTiming { timing }));
    assert_eq!((election_ms(&bench, "h0"), election_ms(&bench, "h1")), (2_020, 2_020));
}

#[test]
fn the_pause_includes_the_timeout_of_a_fence_hook_that_the_failover_needs() {
    let bench = with_a_running_hook();
    let forecast = Forecaster::new(&view(&bench), &[], &[], Some(4_000)).predict(&service());
    assert!(forecast.pause_ms > Some(4_000), "{forecast:?}");
}
