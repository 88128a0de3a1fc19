//! Tests idle polling (protocol.md, section Q) by injecting each fault into a service whose agents
//! are all idle.

use std::sync::mpsc::{Sender, channel};

use regent_core::agent::idle_polling::TICK_INTERVAL;
use regent_core::decide::roles::verdict::AGENT_UNRESPONSIVE_AFTER;
use regent_core::spec::ReplicationMode;
use regent_core::state::version::FEATURE_LEVEL;

use super::net::End;
use super::world::{Place, World};
use super::{Options, Profile};
use crate::agents::machine::{MS, SECOND, Time};

const SEEDS: u64 = 40;
/// The simulated leader looks each 45 ms at least, once to call and once to fence. Timers are late.
const POLL_TIME: Time = 140 * MS;

/// Whether something has happened to the service whose primary was this instance.
type Sign = fn(&mut World, usize) -> bool;

impl World {
    /// Late WAL wakes a primary now and then, so the fault waits until all agents rest.
    fn strike_at_rest(
        &mut self,
        fault: fn(&mut Self, usize),
        sign: Sign,
        to: Sender<Option<Time>>,
    ) {
        if (0..self.plan.instances).any(|i| {
            self.agent(i).machine.poll_mode().idle_polling_interval() <= Some(TICK_INTERVAL)
        }) {
            return self.later(SECOND, Place::World, move |it| it.strike_at_rest(fault, sign, to));
        }
        let primary = self.holder().expect("the service has begun");
        fault(self, primary);
        self.await_sign(sign, primary, self.now, to);
    }

    fn await_sign(&mut self, sign: Sign, primary: usize, since: Time, to: Sender<Option<Time>>) {
        let (has_come, waited) = (sign(self, primary), self.now - since);
        if !has_come && waited < 8 * SECOND {
            return self.later(MS, Place::World, move |it| it.await_sign(sign, primary, since, to));
        }
        to.send(has_come.then_some(waited)).expect("the test listens");
        self.finish();
    }
}

/// For each seed, the time from the fault to the sign; `None`: it did not come.
fn times(fault: fn(&mut World, usize), sign: Sign) -> Vec<Option<Time>> {
    let (result, results) = channel();
    let (profile, mode) = (Profile::Quiet, Some(ReplicationMode::Quorum));
    let options = Options { profile, mode, liveness: false, ..Options::default() };
    let worlds = (1..).map(|seed| (seed, World::new(seed, &options)));
    let worlds = worlds.filter(|(_, it)| it.plan.level == FEATURE_LEVEL && it.plan.far == 0);
    for (seed, mut world) in worlds.take(SEEDS as usize) {
        world.plan.between = 0;
        let result = result.clone();
        let at = 9 * SECOND + seed * 37 * MS;
        world.later(at, Place::World, move |world| world.strike_at_rest(fault, sign, result));
        assert_eq!(world.run().violations, [""; 0], "seed {seed}");
    }
    let times: Vec<_> = results.try_iter().collect();
    assert_eq!(times.len() as u64, SEEDS);
    times
}

fn is_fenced(world: &mut World, _: usize) -> bool {
    world.coord.role().is_some_and(|role| role.fence.is_some())
}

#[test]
fn a_silent_primary_is_fenced_as_early_as_without_a_rest() {
    let times =
        times(|world, primary| world.cut_for(world.ends(primary, true), 9 * SECOND), is_fenced);
    assert!(
        times.iter().all(|it| it.is_some_and(|it| it <= AGENT_UNRESPONSIVE_AFTER.0 + POLL_TIME)),
        "{times:?}"
    );
}

#[test]
fn a_standby_that_loses_its_primary_for_a_while_causes_no_failover() {
    let cut = |world: &mut World, primary| {
        let (one, other) = (End::Instance(primary), End::Instance(world.others(primary)[0]));
        world.cut_for(vec![(one, other), (other, one)], 1_500 * MS);
    };
    assert_eq!(times(cut, is_fenced), [None; SEEDS as usize]);
}

#[test]
fn a_primary_that_loses_all_nodes_certifies_before_it_would_have_to_close() {
    let times = times(
        |world, primary| world.cut_for(world.ends(primary, false), 9 * SECOND),
        |world, primary| !world.agent(primary).machine.local_status().summary.accepts_writes,
    );
    assert_eq!(times, [None; SEEDS as usize]);
}
