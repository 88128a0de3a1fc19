//! Simulates maintenance on the primary's agent: restarts that the Raft log does not see (failsafe
//! state persistence, K10), deliberate stops (shutdown grace period, E6) and maintenance pauses
//! (E5). In this profile a restarted agent finds the same fencer still running, as in production.
//! In all other profiles it cannot inherit the lease, which is the harder case for the agent
//! takeover rule (E2).

use regent_core::agent::machine::AgentEvent;
use regent_core::spec::ReplicationMode;

use super::world::{Place, World};
use crate::agents::machine::{MS, SECOND, Time};

impl World {
    /// The primary loses the coordinators, alone or together with standbys, and its agent restarts meanwhile.
    pub(super) fn restart_unseen(&mut self) {
        let Some(holder) = self.holder() else { return };
        match self.random.index(3) {
            0 if self.plan.far > 0 => self.cut_region(),
            0 | 1 => self.split(),
            _ => self.cut_and_fail(),
        }
        let mut at = 0;
        for _ in 0..self.random.between(1, 3) {
            at += self.random.between(100 * MS, 4 * SECOND);
            let down = self.random.between(20 * MS, 800 * MS);
            self.later(at, Place::World, move |world| world.die_for(holder, down));
        }
    }

    /// An operator stops the primary's agent. Replication may be allowed to degrade while the agent is down.
    pub(super) fn stop_agent(&mut self) {
        let Some(holder) = self.holder() else { return };
        let down = self.random.between(100 * MS, 8 * SECOND);
        self.stop_agent_for(holder, down);
        if self.plan.mode == ReplicationMode::Quorum && self.random.chance(300) {
            self.plan.degrade = !self.plan.degrade;
            self.later(down / 2, Place::World, World::change_policy);
        }
        if self.random.chance(500) {
            let cuts = self.ends(holder, true);
            let wait = down + self.random.between(0, SECOND);
            self.later(wait, Place::World, move |world| world.cut_for(cuts, 12 * SECOND));
        }
    }

    /// The same during a pause, in which an operator may also fail over.
    pub(super) fn stop_agent_in_pause(&mut self) {
        let Some(holder) = self.holder() else { return };
        self.set_pause(true);
        let (wait, down) =
            (self.random.between(MS, SECOND), self.random.between(SECOND, 9 * SECOND));
        self.later(wait, Place::World, move |world| world.stop_agent_for(holder, down));
        if self.random.chance(300) {
            self.later(wait + down / 2, Place::World, |world| world.fail_over(None));
        }
        let resumed = self.random.between(wait, wait + down + 2 * SECOND);
        self.later(resumed, Place::World, |world| world.set_pause(false));
    }

    fn stop_agent_for(&mut self, i: usize, down: Time) {
        if self.hosts[i].agent.is_some() {
            self.agent(i).down_for = down;
            self.later(0, self.agent_place(i), move |world| world.drive(i, AgentEvent::AgentStops));
        }
    }
}
