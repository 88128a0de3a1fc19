//! How an agent backs off when one failover follows another, as on a host that is starved of CPU.
//!
//! A kill forces a crash recovery, which needs the CPU time that was already too scarce for the server to
//! answer. So the first kill comes at once, and each further one later. A standby that is spared only gives
//! its receipt later, and no proof depends on when a receipt arrives.

use super::{AgentStep, HaltLevel, InstanceSnapshot};
use crate::id::Epoch;
use crate::role::observe::ServerRunState;
use crate::role::{DesiredRole, Directive};
use crate::time::{ClockReading, Micros};

/// How long a slow standby may take to obey an order, by the number of its recent kills. The last value
/// applies to all further ones, because a server that hangs must still be restarted.
const GRACE_MS: [u64; 6] = [0, 1_000, 2_000, 4_000, 8_000, 16_000];
/// Kills are forgotten when the server works this long after the last one.
const FORGET_AFTER: Micros = Micros::from_ms(10_000);

#[derive(Debug, Default)]
pub(super) struct FailoverBackoff {
    /// Recent kills of a standby that was starting or did not answer.
    kill_count: usize,
    killed_at: ClockReading,
    /// The newest epoch, and the number of grants in a row before it whose promotion was never recorded.
    epoch: Epoch,
    failed_grant_count: u32,
    is_unpromoted: bool,
}

impl FailoverBackoff {
    /// Keeps the counts up to date. `epoch` is that of the directive in force.
    pub fn update_counts(&mut self, epoch: Epoch, world: &InstanceSnapshot, now: ClockReading) {
        if std::mem::replace(&mut self.epoch, epoch) != epoch {
            self.failed_grant_count =
                if self.is_unpromoted { self.failed_grant_count.saturating_add(1) } else { 0 };
            self.is_unpromoted = true;
        }
        if world.promoted_epoch >= epoch {
            (self.is_unpromoted, self.failed_grant_count) = (false, 0);
        }
        let works = world.is_responsive
            && (world.is_streaming
                || world.accepts_clients && world.run == ServerRunState::Primary);
        if works && now.since(self.killed_at) >= FORGET_AFTER {
            self.kill_count = 0;
        }
    }

    pub fn failed_grant_count(&self) -> u32 {
        self.failed_grant_count
    }

    /// Postpones `step` if it kills a PostgreSQL standby only for being slow. `directed` is the age of the
    /// directive.
    pub fn delay_kill(
        &mut self,
        step: AgentStep,
        (directive, directed): (&Directive, Micros),
        world: &InstanceSnapshot,
        now: ClockReading,
    ) -> AgentStep {
        let is_killed = match (&directive.order, world.run, world.upstream()) {
            _ if matches!(world.halt, HaltLevel::Clients | HaltLevel::Server)
                || world.is_reinit_requested =>
            {
                false
            }
            (DesiredRole::Detach { .. }, ServerRunState::Starting | ServerRunState::Standby, _)
            | (DesiredRole::Follow { .. }, ServerRunState::Starting, Some(None)) => {
                step == AgentStep::Kill
            }
            // A fence has spared this server, which may wait for WAL from the former primary forever.
            (DesiredRole::Follow { upstream }, ServerRunState::Starting, Some(Some(on_disk))) => {
                self.kill_count > 0 && on_disk != upstream
            }
            _ => false,
        };
        if !is_killed {
            return step;
        }
        if directed.as_ms() < GRACE_MS[self.kill_count.min(GRACE_MS.len() - 1)] {
            return AgentStep::Stuck(
                "the server is slow, but the agent has already restarted it, so it waits longer \
                 before the next restart",
            );
        }
        (self.kill_count, self.killed_at) = (self.kill_count.saturating_add(1), now);
        AgentStep::Kill
    }
}
