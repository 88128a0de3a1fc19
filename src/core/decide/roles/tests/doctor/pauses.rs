//! Tests which pauses of a primary `regent doctor` reports, and that the sets of timeouts give it
//! nothing to report.

use super::*;
use crate::role::observe::{LoginProbeResult, ServerRunState};
use crate::spec::{LossBound, TimeoutSet};

const TOO_SHORT: &str = "warning timeout_too_short";

impl Clinic {
    fn with_timeouts(mode: ReplicationMode, set: TimeoutSet) -> Self {
        Self::with(mode, |spec| {
            (spec.policy.ttl_ms, spec.policy.detection) = (set.ttl_ms, set.detection);
            if mode == ReplicationMode::Lease {
                spec.policy.loss_bound.max_ms = LossBound::default_max_ms(set.ttl_ms);
            }
        })
    }

    fn cloud() -> Self {
        Self::with_timeouts(ReplicationMode::Quorum, TimeoutSet::CLOUD)
    }

    fn set_unreachable(&mut self, is_unreachable: bool) -> &mut Self {
        self.bench.agents.get_mut("a").unwrap().cut = is_unreachable;
        self
    }

    /// Makes the host of the first primary unreachable for a time.
    fn pause(&mut self, ms: u64) -> &mut Self {
        self.set_unreachable(true);
        for since_ms in (200..=ms).step_by(200) {
            self.plant(200, "bc", |seen| seen.peer_probes[0].last_answer_age_ms = Some(since_ms));
        }
        self.set_unreachable(false).run(8_000)
    }

    /// Lets the primary's agent report a fault for a time. `plant` receives the fault's age.
    fn fault(&mut self, ms: u64, plant: fn(&mut InstanceStatusReport, u64)) -> &mut Self {
        for since_ms in (200..=ms).step_by(200) {
            self.plant(200, "a", |seen| plant(seen, since_ms));
        }
        self
    }

    /// The text and the fix of each warning about a pause.
    fn warnings(&self) -> Vec<String> {
        let warnings = self.findings().into_iter().filter(|it| label(it) == TOO_SHORT);
        warnings.map(|it| it.advice("s")).map(|it| it.description + ". " + &it.fix).collect()
    }

    /// Lets time pass without sampling.
    fn skip(&mut self, ms: u64) -> &mut Self {
        self.bench.now += ms;
        self.run(8_000)
    }
}

fn stalled_disk(seen: &mut InstanceStatusReport, since_ms: u64) {
    seen.conditions = vec![InstanceCondition::new(ConditionKind::DiskStalled, since_ms, "")];
}

fn failing_logins(seen: &mut InstanceStatusReport, since_ms: u64) {
    seen.probe = LoginProbeResult::Failed { since_ms, reason: String::new() };
    seen.is_postmaster_active = true;
}

#[test]
fn each_set_of_timeouts_is_valid_and_has_no_finding_in_either_mode() {
    for set in [TimeoutSet::LAN, TimeoutSet::CLOUD, TimeoutSet::NOISY] {
        for mode in [ReplicationMode::Quorum, ReplicationMode::Lease] {
            for set in [set, set.across_regions()] {
                let it = Clinic::with_timeouts(mode, set);
                let spec = &it.bench.state.services()[&service()].spec;
                assert_eq!((spec.validate(&set.timing), spec.warnings()), (vec![], vec![]));
                assert_eq!(it.labels(), USUAL, "{set:?}");
            }
        }
    }
}

#[test]
fn a_pause_of_half_the_timeout_is_reported_with_a_change_that_clears_the_warning() {
    let mut it = Clinic::cloud();
    it.pause(2_800).finds(&[]);
    it.pause(4_000).pause(3_200).finds(&[TOO_SHORT]);
    assert_eq!(it.bench.holder(), "a");
    assert_eq!(
        it.warnings(),
        ["a on host h0 did not respond for at least 4000 ms, 19 s ago; a failover starts after \
          6000 ms (policy.detection.silent_host_ms). remove the cause of the pause, or set \
          `detection.silent_host_ms = 9000` and `ttl_ms = 12000` in `[policy]` and run `regent \
          services apply`; then restart the agents one at a time"]
    );
    let mut spec = it.bench.state.services()[&service()].spec.clone();
    (spec.policy.detection.silent_host_ms, spec.policy.ttl_ms) = (9_000, 12_000);
    it.bench.put(spec);
    it.run(1_000).finds(&["warning lease_outdated"; 3]);
    it.restart("b", FencerGuarantee::Armed);
    it.finds(&["warning lease_outdated"; 2]);
}

#[test]
fn in_lease_mode_the_loss_bound_grows_with_the_suggested_lease() {
    let mut it = Clinic::with_timeouts(ReplicationMode::Lease, TimeoutSet::NOISY);
    let warnings = it.pause(2_000).warnings();
    assert!(warnings[0].contains("`ttl_ms = 8000` and `loss_bound.max_ms = 9000`"), "{warnings:?}");
}

#[test]
fn a_lease_that_is_longer_than_the_policys_is_reported_only_in_lease_mode() {
    for (mode, expected_count) in [(ReplicationMode::Lease, 3), (ReplicationMode::Quorum, 0)] {
        let mut it = Clinic::with_timeouts(mode, TimeoutSet::CLOUD);
        let mut spec = it.bench.state.services()[&service()].spec.clone();
        (spec.policy.ttl_ms, spec.policy.detection) = (6_000, TimeoutSet::NOISY.detection);
        it.bench.put(spec);
        let labels = it.run(1_000).labels();
        let outdated = labels.iter().filter(|it| *it == "warning lease_outdated");
        assert_eq!(outdated.count(), expected_count, "{labels:?}");
    }
}

#[test]
fn a_service_without_a_standby_has_no_pauses_to_check() {
    for (instance_count, is_unchecked) in [(1, false), (2, true)] {
        let mut spec = spec(ReplicationMode::Lease);
        spec.instances.truncate(instance_count);
        let bench = Bench::declared(spec, crate::state::version::FEATURE_LEVEL);
        let (summaries, baselines, voters) = Default::default();
        let labels = Clinic { bench, summaries, baselines, voters, term: 1, later_ms: 0 }.labels();
        assert!(!labels.is_empty());
        assert_eq!(labels.contains(&"unchecked pauses_unchecked".to_owned()), is_unchecked);
    }
}

#[test]
fn a_warning_ends_after_a_day_and_a_shorter_later_pause_then_takes_its_place() {
    let mut it = Clinic::cloud();
    it.pause(4_000).skip(DAY_MS / 2).pause(3_200);
    assert!(it.warnings()[0].contains("4000 ms, 12 hours ago"), "{:?}", it.warnings());
    assert!(it.skip(DAY_MS / 2).warnings()[0].contains("3200 ms"));
    assert_eq!(it.skip(DAY_MS / 2).warnings(), [""; 0]);
}

#[test]
fn a_needless_failover_is_reported_but_an_outage_or_a_stopped_host_is_not() {
    let mut it = Clinic::sound();
    assert_eq!(it.pause(3_000).warnings().len(), 1);
    assert_ne!(it.bench.holder(), "a");

    assert_eq!(Clinic::sound().pause(11_000).warnings(), [""; 0]);

    let mut it = Clinic::cloud();
    it.bench.facts.record_agent_disconnect(&service(), &name("a"), at(it.bench.now));
    assert_eq!(it.pause(4_000).warnings(), [""; 0]);
}

#[test]
fn a_pause_counts_even_if_the_agent_restarts_at_its_end() {
    let mut it = Clinic::cloud();
    it.set_unreachable(true).run(4_000).restart("a", FencerGuarantee::Armed);
    it.bench.says("a", |_| {});
    it.baselines.sample(&view(&it.bench, it.term, 0));
    assert_eq!(it.warnings().len(), 1);
}

#[test]
fn a_failover_between_two_samples_is_noticed_and_a_switchover_is_no_pause() {
    let mut it = Clinic::sound();
    it.set_unreachable(true).bench.run(2_000);
    assert_ne!(it.bench.holder(), "a");
    assert_eq!(it.run(600).set_unreachable(false).run(1_000).warnings().len(), 1);

    let mut it = Clinic::sound();
    it.bench.switchover(None);
    assert_eq!(it.run(8_000).warnings(), [""; 0]);
    assert_ne!(it.bench.holder(), "a");
}

#[test]
fn an_agent_that_stops_reporting_while_its_server_answers_has_not_paused_the_host() {
    let mut it = Clinic::cloud();
    for _ in 0..20 {
        it.bench.decide_for(&["b", "c"], 200);
        it.baselines.sample(&view(&it.bench, it.term, 0));
    }
    assert_eq!(it.run(1_000).warnings(), [""; 0]);
}

#[test]
fn stalls_of_the_disk_and_of_logins_are_compared_with_their_own_timeouts() {
    let mut it = Clinic::sound();
    it.fault(1_400, stalled_disk).run(1_000).fault(4_800, failing_logins).run(1_000).finds(&[]);
    it.fault(2_000, stalled_disk).run(1_000).fault(6_000, failing_logins).run(1_000);
    let [disk, logins] = &it.warnings()[..] else { panic!("{:?}", it.warnings()) };
    assert!(disk.contains("write for at least 2000 ms") && disk.contains("disk_ms = 5000` in"));
    assert!(logins.contains("login for at least 6000 ms") && logins.contains("_ms = 13000` in"));
}

#[test]
fn a_hung_server_is_compared_with_the_timeout_for_a_silent_host() {
    let mut it = Clinic::cloud();
    it.fault(5_000, failing_logins).run(1_000).finds(&[]);
    for since_ms in (200..=5_000).step_by(200) {
        it.plant(200, "abc", |seen| {
            if let Some(receiver) = &mut seen.receiver {
                receiver.silent_ms = since_ms;
            } else {
                seen.probe = LoginProbeResult::Failed { since_ms, reason: String::new() };
                (seen.is_postmaster_active, seen.test_commit) = (false, None);
            }
        });
    }
    let [warning] = &it.run(1_000).warnings()[..] else { panic!("{:?}", it.warnings()) };
    assert!(warning.contains("was suspended or hung for at least 5000 ms"), "{warning}");
    assert!(warning.contains("silent_host_ms = 11000` and `ttl_ms = 14000`"), "{warning}");
}

#[test]
fn logins_that_fail_until_the_server_stops_are_no_pause() {
    let mut it = Clinic::sound();
    it.fault(6_000, failing_logins).plant(200, "a", |it| it.run_state = ServerRunState::Stopping);
    assert_eq!(it.run(1_000).warnings(), [""; 0]);
}

#[test]
fn a_leader_says_how_little_it_has_observed() {
    let mut it = Clinic::cloud();
    it.pause(4_000).term += 1;
    assert!(it.run(9_000).labels().contains(&"unchecked pauses_unchecked".to_owned()));
    assert_eq!(it.run(8_000).labels(), USUAL);
    assert!(!it.skip(3_600_000).labels().contains(&"note pause_history_short".to_owned()));
}
