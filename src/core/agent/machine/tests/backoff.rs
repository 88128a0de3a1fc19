//! Tests a standby that takes longer to start than the interval between successive failovers.

use super::*;

/// A standby that is starting, with `b` as its upstream.
fn starting() -> Bench {
    let mut bench =
        Bench::new(DataDirContents::Cluster { system_id: 1, generation: 1, is_standby: true });
    bench.machine.local.record_standby_started(0, Some(name("b")));
    bench
}

/// Gives an order, and returns the time until the server is killed. It then starts as before.
fn killed_after_ms(bench: &mut Bench, revision: u64, order: DesiredRole) -> Option<u64> {
    bench.on(AgentEvent::Instructed(instructed(revision, order)));
    let took_ms = (0..20_000).step_by(500).find(|_| {
        let is_killed = matches!(bench.machine.running_step(), Some((_, AgentStep::Kill)));
        if !is_killed {
            bench.pass(500);
        }
        is_killed
    })?;
    bench.machine.work.running_step = None;
    bench.machine.local.record_standby_started(0, Some(name("b")));
    Some(took_ms)
}

fn detach(revision: u64) -> DesiredRole {
    DesiredRole::Detach { fence: Revision(revision) }
}

#[test]
fn the_first_fence_kills_a_starting_standby_at_once_and_each_further_one_later() {
    let mut bench = starting();
    let times = (11..18).map(|fence| killed_after_ms(&mut bench, fence, detach(fence)).unwrap());
    assert_eq!(Vec::from_iter(times), [0, 1_000, 2_000, 4_000, 8_000, 16_000, 16_000]);
}

#[test]
fn a_spared_standby_gives_no_receipt_and_is_restarted_only_if_its_upstream_has_changed() {
    let mut bench = starting();
    killed_after_ms(&mut bench, 11, detach(11));
    bench.on(AgentEvent::Instructed(instructed(12, detach(12))));
    bench.pass(900);
    assert_eq!((bench.machine.running_step(), &bench.machine.agent_state.promise), (None, &None));
    assert_eq!(killed_after_ms(&mut bench, 13, DesiredRole::Follow { upstream: name("b") }), None);
    assert_eq!(
        killed_after_ms(&mut bench, 14, DesiredRole::Follow { upstream: name("c") }),
        Some(1_000)
    );
}
