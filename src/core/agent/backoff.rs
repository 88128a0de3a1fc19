//! Makes the agent more patient when one failover follows another, for example on a host that is
//! starved of CPU.
//!
//! Killing a slow standby forces a crash recovery, which needs the CPU time that was already too
//! scarce for the server to answer. So the first kill happens at once, and each further kill waits
//! longer. The delay is safe: it only postpones the standby's fence acknowledgement, and no safety
//! proof depends on when an acknowledgement arrives.

use super::{AgentStep, HaltLevel, InstanceSnapshot};
use crate::id::Epoch;
use crate::role::observe::ServerRunState;
use crate::role::{DesiredRole, Directive};
use crate::time::{ClockReading, Micros};

/// Time that a slow standby gets to reach its desired role before it is killed, indexed by the
/// number of recent kills. The last value applies to all further kills, because a server that hangs
/// must still be restarted.
const GRACE_MS: [u64; 6] = [0, 1_000, 2_000, 4_000, 8_000, 16_000];
/// The kill count is reset if the server is working at least this long after the last kill.
const FORGET_AFTER: Micros = Micros::from_ms(10_000);

/// Counts recent kills of the standby and consecutive failed promotions, so that the agent can wait
/// longer after each one.
#[derive(Debug, Default)]
pub(super) struct FailoverBackoff {
    /// Number of recent kills of a standby that was still starting or did not answer.
    kill_count: usize,
    killed_at: ClockReading,
    /// The newest epoch that the agent has seen.
    epoch: Epoch,
    /// Number of consecutive epochs before `epoch` whose primary was chosen, but never recorded as
    /// promoted.
    failed_grant_count: u32,
    /// True while no promotion is recorded for `epoch`.
    is_unpromoted: bool,
}

impl FailoverBackoff {
    /// Updates the count of failed promotions, and resets the count of kills once the server works
    /// again. `epoch` is the epoch of the agent's current directive.
    pub fn update_failure_counts(
        &mut self,
        epoch: Epoch,
        world: &InstanceSnapshot,
        now: ClockReading,
    ) {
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

    /// Returns the number of consecutive earlier epochs whose chosen primary was never recorded as
    /// promoted.
    pub fn failed_promotion_count(&self) -> u32 {
        self.failed_grant_count
    }

    /// Returns the step to run instead of `step`. If a PostgreSQL standby would be killed only for
    /// being slow, the result is a wait until its grace time has passed, and then the kill.
    /// `directed` is the time since the current directive arrived.
    pub fn defer_slow_standby_kill(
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
            // This server was not killed during the fence, and is still starting with the former
            // primary as its upstream. It could wait forever for WAL from there, so it must be
            // killed after all.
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
