//! Tests when an agent leaves idle polling, and how an idle primary renews and restarts.

use super::*;

/// A primary that has had only good results for 3 s, and whose lease lasts long.
fn resting() -> Bench {
    let mut bench = Bench::serving();
    bench.on(AgentEvent::Instructed(Box::new(Instruction {
        idle_polling_interval_ms: 580,
        ..*instructed(10, lead())
    })));
    bench.on(AgentEvent::Probed(ProbeOutcome::LoggedIn { took: Micros(1) }));
    let (sent, set) = (bench.facts.now, Some(MARK));
    bench.on(AgentEvent::Probed(ProbeOutcome::Committed { sent, set, has_returned: true }));
    for number in 2..32 {
        bench.pass(100);
        bench.renew(number);
    }
    let until = bench.facts.now.plus(Micros::from_ms(2_700));
    bench.facts.session.as_mut().unwrap().deadline = Some((RenewalNumber(32), until));
    assert_eq!(bench.machine.poll_mode(), PollingMode::Rest(PRIMARY_IDLE_INTERVAL));
    bench
}

#[test]
fn a_call_and_each_doubt_end_a_rest_with_a_report() {
    let felt = |feeling| AgentEvent::Probed(ProbeOutcome::Felt(feeling));
    let lately = ClockReading::at_us(3_800_000);
    for event in [
        AgentEvent::Called,
        AgentEvent::Instructed(instructed(10, lead())),
        AgentEvent::Probed(ProbeOutcome::Unseen("late".into())),
        AgentEvent::Probed(ProbeOutcome::LoginFailed {
            why: "late".into(),
            is_postmaster_active: true,
            elapsed: Micros(1),
        }),
        AgentEvent::Probed(ProbeOutcome::Committed {
            sent: lately,
            set: None,
            has_returned: false,
        }),
        felt(HealthProbeResult::Writes(lately)),
        felt(HealthProbeResult::Waits(lately, CommitWaitCause::Standbys)),
    ] {
        let mut bench = resting();
        let is_awake = |effect: &AgentEffect| match effect {
            AgentEffect::Observe { observation, .. } => observation.idle_interval_ms == 0,
            _ => false,
        };
        assert!(bench.on(event.clone()).iter().any(is_awake), "{event:?}");
        assert!(!bench.machine.may_reduce_test_commit_rate(), "{event:?}");
    }
    let mut alone = resting();
    alone.poll();
    assert_eq!(alone.machine.poll_mode(), PollingMode::Busy, "no standby streams");
}

#[test]
fn a_late_renewal_hurries_the_certificates_and_not_the_reports() {
    let mut bench = resting();
    bench.pass(849);
    assert!(bench.machine.may_reduce_test_commit_rate());
    bench.pass(1);
    assert!(!bench.machine.may_reduce_test_commit_rate());
    assert_eq!(bench.machine.poll_mode(), PollingMode::Rest(PRIMARY_IDLE_INTERVAL));
}

#[test]
fn a_primary_whose_expiry_proves_nothing_keeps_its_renewal_rate_until_a_new_policy() {
    let mut bench = resting();
    let schedules = |effects: Vec<AgentEffect>| {
        Vec::from_iter(effects.into_iter().filter_map(|it| {
            if let AgentEffect::SetRenewalSchedule(schedule) = it { Some(schedule) } else { None }
        }))
    };
    let policy = |compares_clocks_rarely| {
        AgentEvent::Instructed(Box::new(Instruction {
            idle_polling_interval_ms: 580,
            compares_clocks_rarely,
            ..*instructed(10, lead())
        }))
    };
    assert!(matches!(schedules(bench.on(policy(true)))[..], [.., RenewalRate::Unproving(_)]));
    assert_eq!(schedules(bench.pass(900)), []);
    assert_eq!(schedules(bench.on(policy(false))), [RenewalRate::Usual]);
}

#[test]
fn an_idle_primary_that_crashes_gives_the_leader_one_tick_before_it_restarts() {
    let mut bench = resting();
    bench.on(ended(1));
    assert_eq!(begun(&bench.renew(33)), [""; 0]);
    assert_eq!(begun(&bench.pass(290)).len(), 1);
}

/// Returns the idle interval that each report among `effects` announces.
fn announced_intervals(effects: &[AgentEffect]) -> Vec<u64> {
    Vec::from_iter(effects.iter().filter_map(|effect| match effect {
        AgentEffect::Observe { observation, .. } => Some(observation.idle_interval_ms),
        _ => None,
    }))
}

#[test]
fn an_agent_that_has_only_reconnected_reports_at_once_and_resumes_idle_polling() {
    let mut bench = resting();
    bench.on(AgentEvent::Detached);
    assert_eq!(bench.machine.poll_mode(), PollingMode::Busy);
    bench.pass(50);
    assert_eq!(announced_intervals(&bench.on(AgentEvent::Attached)), [580]);
    let instruction = bench.machine.instruction().unwrap().clone();
    bench.on(AgentEvent::Instructed(Box::new(instruction)));
    assert_eq!(bench.machine.poll_mode(), PollingMode::Rest(PRIMARY_IDLE_INTERVAL));
}

#[test]
fn a_sign_of_a_fault_during_a_reconnection_keeps_the_agent_from_idle_polling() {
    for event in [
        AgentEvent::Probed(ProbeOutcome::NeighbourChanged),
        AgentEvent::Probed(ProbeOutcome::Unseen("late".into())),
    ] {
        let mut bench = resting();
        bench.on(AgentEvent::Detached);
        bench.on(event.clone());
        bench.pass(50);
        assert_eq!(announced_intervals(&bench.on(AgentEvent::Attached)), [0], "{event:?}");
    }
}
