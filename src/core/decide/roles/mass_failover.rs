//! Lets the more important tiers recover first when many services fail over at once, as they do
//! after the loss of a zone. This is part of the coordinator overload protection rule (Q8).
//!
//! Only failovers that are making progress delay others. One that waits for a lease to expire or
//! for an approval causes little load, so it stops counting shortly after its last step.

use std::collections::BTreeMap;

use super::ReconcilePass;
use super::verdict::PrimaryHealthVerdict;
use crate::reason;
use crate::reason::Reason;
use crate::state::role::row::RoleOperation;
use crate::time::{ClockReading, Micros};

/// A failover waits while at least this many failovers of more important tiers are making progress.
pub(super) const MASS_FAILOVER_SIZE: u64 = 20;
/// A failover counts as making progress for this long after its last step.
const PROGRESS_TIMEOUT: Micros = Micros::from_ms(500);
/// Longest time for which a failover waits for others. A new Raft leader starts this time again.
const MAX_WAIT: Micros = Micros::from_ms(5_000);

/// The number of failovers that are making progress, by the tier of their service.
#[derive(Clone, Debug, Default)]
pub(super) struct ActiveFailovers(BTreeMap<u32, u64>);

impl ActiveFailovers {
    /// No failovers, for dry runs, which consider one service alone.
    pub(super) const NONE: &Self = &Self(BTreeMap::new());

    pub(super) fn add(&mut self, tier: u32) {
        *self.0.entry(tier).or_default() += 1;
    }

    pub(super) fn remove(&mut self, tier: u32) {
        self.0.entry(tier).and_modify(|count| *count -= 1);
    }

    /// Counts the failovers in the tiers that are more important than `tier`.
    fn count_before(&self, tier: u32) -> u64 {
        self.0.range(..tier).map(|(_, count)| count).sum()
    }
}

impl ReconcilePass<'_> {
    /// Returns the service's tier if it is failing over, and has recently completed or proposed a
    /// step of that failover. Switchovers do not count, because planned work must never delay a
    /// failover.
    pub(super) fn tier_if_failover_is_active(&self) -> Option<u32> {
        let last_step_at = self.memory.last_step_at?;
        if self.view.now.since(last_step_at) >= PROGRESS_TIMEOUT {
            return None;
        }
        let is_under_way = self.role.fence.is_some() || self.role.promoted.is_none();
        let is_failover = |operation: &RoleOperation| !operation.kind.is_switchover();
        let is_failing_over = is_under_way && self.newest_operation().is_some_and(is_failover)
            || self.memory.last_verdict.is_some_and(PrimaryHealthVerdict::calls_for_failover);
        is_failing_over.then_some(self.spec.policy.placement.tier)
    }

    /// Returns the number of more important failovers for which this service's failover must wait,
    /// or `None` if it may begin. The service has needed its failover since `needed_since`.
    ///
    /// Only the failover from an unreachable host waits. The agent of a crashed server would use
    /// the time to restart it, and crash recovery can take much longer than a failover. A failover
    /// that was requested, or that continues after a failed promotion, does not wait either.
    pub(super) fn wait_for_more_important_tiers(
        &mut self,
        verdict: PrimaryHealthVerdict,
        needed_since: ClockReading,
    ) -> Option<u64> {
        let count = self.active_failovers.count_before(self.spec.policy.placement.tier);
        let must_wait = count >= MASS_FAILOVER_SIZE
            && self.view.now.since(needed_since) < MAX_WAIT
            && verdict.is_host_silent()
            && self.role.promoted.is_some()
            && !self.newest_operation().is_some_and(|it| it.phase.is_before_fence());
        if must_wait && self.tier_wait_since(needed_since).is_none() {
            self.memory.tier_wait_since = Some(self.view.now);
        }
        must_wait.then_some(count)
    }

    /// Adds the wait, if there was one, to the reason for the failover. The operation's record
    /// would otherwise show an outage that its phases do not explain.
    pub(super) fn mention_tier_wait(&self, why: Reason, needed_since: ClockReading) -> Reason {
        let Some(since) = self.tier_wait_since(needed_since) else { return why };
        reason!(waited_for_tiers, why, waited_ms = self.view.now.since(since).as_ms())
    }

    /// Returns when the current failover began to wait. A wait in an earlier outage does not count.
    fn tier_wait_since(&self, needed_since: ClockReading) -> Option<ClockReading> {
        self.memory.tier_wait_since.filter(|since| !since.is_before(needed_since))
    }
}
