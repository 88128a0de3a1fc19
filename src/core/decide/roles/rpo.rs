//! Measures how far each remote region lags behind the primary, in time.
//!
//! The Raft leader samples where the primary's WAL ends. A region's lag is the age of the oldest
//! sample that its most advanced standby has not reached. A lag above `rpo_ms` is reported, so that
//! operators learn of it before they need to fail over to that region.

use std::collections::{BTreeMap, VecDeque};

use super::ReconcilePass;
use super::verdict::is_report_fresh;
use crate::role::observe::InstanceStatusReport;
use crate::time::{ClockReading, Micros};

/// Number of WAL samples per `rpo_ms`, which sets the resolution of the measured lag.
const SAMPLES_PER_RPO: u64 = 16;

/// Samples of the primary's end-of-WAL LSN, each with the time at which it was taken, oldest first.
pub(super) type WalEndSamples = VecDeque<(u64, ClockReading)>;

impl ReconcilePass<'_> {
    /// Returns the remote regions whose most advanced standby lags by more than `rpo_ms`, each with
    /// its lag in milliseconds.
    pub(super) fn regions_beyond_rpo(
        &mut self,
        primary: &InstanceStatusReport,
    ) -> Vec<(String, u64)> {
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
            let fact =
                facts.latest_report(self.name, &one.name).filter(|fact| is_report_fresh(fact, now));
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

    /// Records `head` as the end of the primary's WAL, if it has advanced and at least `each` has
    /// passed since the last sample.
    fn sample_wal_end(&mut self, head: u64, each: Micros) {
        let (now, heads) = (self.view.now, &mut self.memory.primary_wal_history);
        // A lower LSN means a new primary with a different WAL history, to which the old samples do
        // not apply.
        if heads.back().is_some_and(|(last, _)| *last > head) {
            heads.clear();
        }
        let is_new = heads.back().is_none_or(|(last, at)| *last < head && now.since(*at) >= each);
        if is_new {
            heads.push_back((head, now));
        }
        // Keep enough samples to span about twice `rpo_ms`. A standby that is even further behind
        // exceeds the limit anyway.
        while heads.len() > 2 * SAMPLES_PER_RPO as usize {
            heads.pop_front();
        }
    }
}
