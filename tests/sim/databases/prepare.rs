//! Simulates how a primary prepares for an announced switchover
//! (`src/agent/postgres/steps/checkpoint.rs`). It runs a checkpoint concurrently with its other
//! steps while it keeps serving clients.

use regent_core::agent::machine::{AgentEvent, ProbeOutcome};
use regent_core::id::Revision;
use regent_core::time::Micros;

use super::net::End;
use super::world::World;
use crate::agents::machine::{MS, SECOND, Time};

/// What becomes dirty within this long is written by the stop itself.
const STILL_CLEAN: Micros = Micros(SECOND);
/// After a checkpoint that failed.
const PAUSE: Time = SECOND;

impl World {
    pub(super) fn want_checkpoint(&mut self, i: usize, operation: Option<Revision>) {
        self.agent(i).checkpoint = operation;
        if let Some(operation) = operation {
            self.checkpoint(i, operation);
        }
    }

    fn checkpoint(&mut self, i: usize, operation: Revision) {
        // No proof rests on the end of this checkpoint, so some agents report it at once.
        let wait = match self.random.below(100) {
            0..5 => 0,
            5..15 if self.plan.has_hiccups => self.random.between(SECOND, 8 * SECOND),
            _ => self.random.between(5 * MS, 300 * MS),
        };
        let (run, place) = (self.run_of(i), self.agent_place(i));
        self.later(wait, place, move |world| {
            if world.agent(i).checkpoint != Some(operation) {
                return;
            }
            if world.run_of(i) != run || !world.answers(End::Instance(i), i) {
                return world.later(PAUSE, place, move |world| world.checkpoint(i, operation));
            }
            world.drive(i, AgentEvent::Probed(ProbeOutcome::Checkpointed(operation)));
        });
    }

    /// Whether a stop has little left to write.
    pub(super) fn is_clean(&self, i: usize) -> bool {
        let agent = self.hosts[i].agent.as_ref();
        let at = agent
            .and_then(|agent| agent.machine.local_state().prepared_switchover)
            .map(|(_, at)| at);
        let now = self.hosts[i].machine.read(self.now);
        at.is_some_and(|at| now.since(at) <= STILL_CLEAN)
    }
}
