//! Rate-limits new agent streams, and admits the most important services first.
//!
//! Each new stream costs a Raft log entry, an instruction and a comparison of the agent's clock.
//! Without a limit, the agents of a failed coordinator would overload the others, whose agents
//! would then reconnect too. A waiting stream delays no lease renewal, and a small fleet never
//! waits.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;
use regent_core::id::{InstanceName, ServiceName};
use regent_core::state::ReplicatedState;
use tokio::time::{Instant, sleep_until};

/// Interval between admissions on one coordinator, which allows 200 per second.
const ADMISSION_INTERVAL: Duration = Duration::from_millis(5);
/// Number of agents that are admitted immediately after an idle period.
const ADMISSION_BURST: u32 = 100;
/// Longest wait for admission. An agent gives up after 700 ms, so it is refused before that and
/// tries the next coordinator.
const MAX_ADMISSION_WAIT: Duration = Duration::from_millis(500);

/// Admission priority of an agent. Lower values are admitted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AdmissionRank {
    /// True if no failover or switchover is waiting for the agent.
    is_idle: bool,
    tier: u32,
    is_standby: bool,
}

impl AdmissionRank {
    /// Computes the admission priority of an instance's agent.
    pub fn of(state: &ReplicatedState, service: &ServiceName, instance: &InstanceName) -> Self {
        let role = state.roles().get(service);
        Self {
            is_idle: role.is_none_or(|role| role.fence.is_none()),
            tier: state
                .services()
                .get(service)
                .map_or(u32::MAX, |it| it.spec.policy.placement.tier),
            is_standby: role.is_none_or(|role| role.holder.as_ref() != Some(instance)),
        }
    }
}

/// Rate-limited queue of the agents that wait to connect to this coordinator.
#[derive(Debug, Default)]
pub struct AgentAdmissionQueue(Mutex<AdmissionQueueState>);

#[derive(Debug, Default)]
struct AdmissionQueueState {
    waiting: BTreeSet<(AdmissionRank, u64)>,
    count: u64,
    /// The instant at which the rate limit has caught up with all admissions so far.
    caught_up_at: Option<Instant>,
}

/// An agent's position in the queue. Dropping it removes the agent from the queue.
struct QueueTicket<'a>(&'a AgentAdmissionQueue, (AdmissionRank, u64));

impl Drop for QueueTicket<'_> {
    fn drop(&mut self) {
        self.0.0.lock().waiting.remove(&self.1);
    }
}

impl AdmissionQueueState {
    /// Admits the agent at this queue position, or returns the time at which to retry.
    fn admit(&mut self, place: (AdmissionRank, u64), now: Instant) -> Result<(), Instant> {
        let paid_at = self.caught_up_at.map_or(now, |at| at.max(now));
        let ahead = self.waiting.range(..place).take(2 * ADMISSION_BURST as usize).count() as u32;
        let backlog = (paid_at - now) + ADMISSION_INTERVAL * (ahead + 1);
        if backlog > ADMISSION_INTERVAL * ADMISSION_BURST {
            return Err(now + (backlog - ADMISSION_INTERVAL * ADMISSION_BURST));
        }
        self.caught_up_at = Some(paid_at + ADMISSION_INTERVAL);
        Ok(())
    }
}

impl AgentAdmissionQueue {
    /// Waits until the agent is admitted. Returns `false` on timeout.
    pub async fn admit(&self, rank: AdmissionRank) -> bool {
        let until = Instant::now() + MAX_ADMISSION_WAIT;
        let place = {
            let mut line = self.0.lock();
            line.count += 1;
            let place = (rank, line.count);
            line.waiting.insert(place);
            QueueTicket(self, place)
        };
        loop {
            let now = Instant::now();
            let Err(again) = self.0.lock().admit(place.1, now) else { return true };
            if now >= until {
                return false;
            }
            sleep_until(again.min(until)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_crowd_is_admitted_at_the_rate_and_by_rank_and_a_few_agents_at_once() {
        let (arrivals, began) = (AgentAdmissionQueue::default(), Instant::now());
        let arrive = async |(is_idle, tier)| {
            let is_in = arrivals.admit(AdmissionRank { is_idle, tier, is_standby: true }).await;
            is_in.then(|| began.elapsed().as_millis())
        };
        let groups = [(true, 3, 400), (true, 0, 40), (false, 3, 10)];
        let all =
            groups.into_iter().flat_map(|(is_idle, tier, count)| vec![(is_idle, tier); count]);
        let times = join_all(all.map(arrive)).await;
        let last =
            |range: std::ops::Range<usize>| times[range].iter().map(|it| it.unwrap_or(9_999)).max();
        assert_eq!(last(0..100), Some(0), "the burst");
        assert!(last(440..450) <= Some(55), "a role change goes first: {times:?}");
        assert!(last(400..440) <= Some(255), "then the highest tier: {times:?}");
        assert!((195..=201).contains(&times.iter().flatten().count()), "{times:?}");
        assert!(arrivals.0.lock().waiting.is_empty());
        tokio::time::sleep(MAX_ADMISSION_WAIT).await;
        assert_eq!(arrive((true, 3)).await, Some(1_000));
    }
}
