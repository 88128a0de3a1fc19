//! How old the state of other regions is. A region that falls further behind than `rpo_ms` is reported before
//! it is needed.

use std::collections::{BTreeMap, VecDeque};

use super::ReconcilePass;
use super::verdict::is_fresh;
use crate::role::observe::Observation;
use crate::time::{ClockReading, Micros};

/// How finely ages are told: parts of the limit.
const SAMPLES_PER_RPO: u64 = 16;

/// Where the WAL of the primary ended, and when; the oldest first.
pub(super) type WalEndSamples = VecDeque<(u64, ClockReading)>;

impl ReconcilePass<'_> {
    /// The regions whose best standby is older than the policy wants, with its age in milliseconds.
    pub(super) fn regions_beyond_rpo(&mut self, primary: &Observation) -> Vec<(String, u64)> {
        let limit = self.spec.policy.placement.rpo_ms;
        let Some(head) = primary.position.filter(|_| limit > 0) else {
            self.memory.primary_wal_history.clear();
            return Vec::new();
        };
        self.sample_wal_end(head.end.0, Micros::from_ms(limit / SAMPLES_PER_RPO));
        let (now, facts) = (self.view.now, self.view.facts);
        let holder = self.role.holder.as_ref().and_then(|holder| self.spec.instance(holder));
        let home = holder.map(|one| &one.locality.region);
        let mut newest: BTreeMap<&String, u64> = BTreeMap::new();
        for one in self.spec.instances.iter().filter(|one| Some(&one.locality.region) != home) {
            let fact = facts.latest_report(self.name, &one.name).filter(|fact| is_fresh(fact, now));
            let at = fact.and_then(|fact| fact.observation.position).map_or(0, |at| at.end.0);
            let best = newest.entry(&one.locality.region).or_default();
            *best = at.max(*best);
        }
        let age = |at: u64| {
            let missing = self.memory.primary_wal_history.iter().find(|(head, _)| *head > at);
            missing.map_or(0, |(_, since)| now.since(*since).as_ms())
        };
        let ages = newest.into_iter().map(|(region, at)| (region.clone(), age(at)));
        ages.filter(|(_, age)| *age > limit).collect()
    }

    fn sample_wal_end(&mut self, head: u64, each: Micros) {
        let (now, heads) = (self.view.now, &mut self.memory.primary_wal_history);
        // A new primary has a history of its own.
        if heads.back().is_some_and(|(last, _)| *last > head) {
            heads.clear();
        }
        let is_new = heads.back().is_none_or(|(last, at)| *last < head && now.since(*at) >= each);
        if is_new {
            heads.push_back((head, now));
        }
        // One more than the limit has parts: what is older is above it in any case.
        while heads.len() > 2 * SAMPLES_PER_RPO as usize {
            heads.pop_front();
        }
    }
}
