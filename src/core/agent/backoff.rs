//! How an agent backs off when one failover follows another, as on a host that is starved of CPU.
//!
//! A kill forces a crash recovery, which needs the CPU time that was already too scarce for the server to
//! answer. So the first kill comes at once, and each further one later. A standby that is spared only gives
//! its receipt later, and no proof depends on when a receipt arrives.

use super::{Halt, Step, World};
use crate::id::Epoch;
use crate::role::observe::Run;
use crate::role::{Directive, Order};
use crate::time::{Micros, Reading};

/// How long a slow standby may take to obey an order, by the number of its recent kills. The last value
/// applies to all further ones, because a server that hangs must still be restarted.
const GRACE_MS: [u64; 6] = [0, 1_000, 2_000, 4_000, 8_000, 16_000];
/// Kills are forgotten when the server works this long after the last one.
const FORGET_AFTER: Micros = Micros::from_ms(10_000);

#[derive(Debug, Default)]
pub(super) struct Backoff {
    /// Recent kills of a standby that was starting or did not answer.
    kill_count: usize,
    killed_at: Reading,
    /// The newest epoch, and the number of grants in a row before it whose promotion was never recorded.
    epoch: Epoch,
    failed_grant_count: u32,
    is_unpromoted: bool,
}

impl Backoff {
    /// Keeps the counts up to date. `epoch` is that of the directive in force.
    pub fn observe(&mut self, epoch: Epoch, world: &World, now: Reading) {
        if std::mem::replace(&mut self.epoch, epoch) != epoch {
            self.failed_grant_count =
                if self.is_unpromoted { self.failed_grant_count.saturating_add(1) } else { 0 };
            self.is_unpromoted = true;
        }
        if world.promoted >= epoch {
            (self.is_unpromoted, self.failed_grant_count) = (false, 0);
        }
        let works = world.answers && (world.streams || world.open && world.run == Run::Primary);
        if works && now.since(self.killed_at) >= FORGET_AFTER {
            self.kill_count = 0;
        }
    }

    pub fn failed_grant_count(&self) -> u32 {
        self.failed_grant_count
    }

    /// Postpones `step` if it kills a PostgreSQL standby only for being slow. `directed` is the age of the
    /// directive.
    pub fn adjust(
        &mut self,
        step: Step,
        (directive, directed): (&Directive, Micros),
        world: &World,
        now: Reading,
    ) -> Step {
        let is_killed = match (&directive.order, world.run, world.upstream()) {
            _ if matches!(world.halt, Halt::Clients | Halt::Server) || world.renews => false,
            (Order::Detach { .. }, Run::Starting | Run::Standby, _)
            | (Order::Follow { .. }, Run::Starting, Some(None)) => step == Step::Kill,
            // A fence has spared this server, which may wait for WAL from the former primary forever.
            (Order::Follow { upstream }, Run::Starting, Some(Some(on_disk))) => {
                self.kill_count > 0 && on_disk != upstream
            }
            _ => false,
        };
        if !is_killed {
            return step;
        }
        if directed.as_ms() < GRACE_MS[self.kill_count.min(GRACE_MS.len() - 1)] {
            return Step::Stuck(
                "the server is slow, but the agent has already restarted it, so it waits longer \
                 before the next restart",
            );
        }
        (self.kill_count, self.killed_at) = (self.kill_count.saturating_add(1), now);
        Step::Kill
    }
}
