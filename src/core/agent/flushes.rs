//! Tracks up to which instant each standby has this primary's commits, measured on the primary's
//! own clock.
//!
//! The primary records *marks*, each of which pairs an instant with the WAL position that contains
//! all commits up to that instant. A standby that has flushed a mark's position has *confirmed* the
//! mark's instant. Failsafe mode and the hard RPO use these instants to limit how long the primary
//! may keep accepting writes.

use std::collections::{BTreeMap, VecDeque};

use crate::id::InstanceName;
use crate::role::Lsn;
use crate::role::observe::WalSenderStatus;
use crate::time::ClockReading;

/// Controls how old marks are thinned out. A mark is dropped if the resulting gap between its
/// neighbours is at most their age divided by this number. A few hundred marks then cover a day.
const AGE_PER_GAP: u64 = 16;

/// Translates the WAL positions that standbys have flushed into instants on the primary's clock,
/// within one epoch.
#[derive(Debug, Default)]
pub struct StandbyFlushTracker {
    /// Pairs of an instant and the WAL position that contains all commits up to that instant,
    /// oldest first.
    marks: VecDeque<(ClockReading, Lsn)>,
    /// For each standby, the newest instant up to which it has flushed all commits.
    confirmed: BTreeMap<InstanceName, ClockReading>,
}

impl StandbyFlushTracker {
    /// Records that the WAL up to `end` contains all commits up to the instant `at`. `at` must be
    /// later than in all earlier calls.
    pub fn record_wal_watermark(&mut self, at: ClockReading, end: Lsn) {
        while self.marks.back().is_some_and(|(_, last)| *last >= end) {
            self.marks.pop_back();
        }
        self.marks.push_back((at, end));
        let is_needless = |index: &usize| {
            let (before, after) = (self.marks[index - 1].0, self.marks[index + 1].0);
            after.since(before).0.saturating_mul(AGE_PER_GAP) <= at.since(after).0
        };
        if let Some(index) = (1..self.marks.len() - 1).find(is_needless) {
            self.marks.remove(index);
        }
    }

    /// Advances each standby's confirmed instant from the flush position that its walsender on the
    /// primary shows.
    pub fn record_flush_positions(&mut self, senders: &[WalSenderStatus]) {
        for sender in senders {
            if let Some((at, _)) = self.marks.iter().rev().find(|(_, end)| *end <= sender.flush_lsn)
            {
                let known = self.confirmed.entry(sender.standby.clone()).or_insert(*at);
                *known = known.later(*at);
            }
        }
    }

    /// Returns the newest instant up to which this standby has flushed all commits, or `None` if it
    /// has not reached any mark.
    pub fn flushed_until(&self, name: &InstanceName) -> Option<ClockReading> {
        self.confirmed.get(name).copied()
    }

    /// Returns the newest instant up to which at least `count` of the given standbys have flushed
    /// all commits. Returns `None` if fewer standbys have reached any mark, or if `count` is 0.
    pub fn quorum_flushed_until<'n>(
        &self,
        names: impl IntoIterator<Item = &'n InstanceName>,
        count: usize,
    ) -> Option<ClockReading> {
        let mut instants: Vec<_> =
            names.into_iter().filter_map(|name| self.flushed_until(name)).collect();
        instants.sort_by_key(|at| std::cmp::Reverse(at.boottime_us));
        instants.get(count.checked_sub(1)?).copied()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::prelude::*;

    use super::*;

    fn sender(to: &str, flushed: u64) -> WalSenderStatus {
        WalSenderStatus {
            standby: to.parse().unwrap(),
            is_streaming: true,
            is_sync: false,
            flush_lsn: Lsn(flushed),
        }
    }

    #[test]
    fn a_count_of_standbys_confirms_only_what_the_slowest_of_them_has() {
        let mut flushes = StandbyFlushTracker::default();
        (1..=3).for_each(|at| flushes.record_wal_watermark(ClockReading::at_us(at), Lsn(at * 10)));
        flushes.record_flush_positions(&[sender("a", 35), sender("b", 19), sender("c", 9)]);
        let names: [InstanceName; 3] = ["a", "b", "c"].map(|it| it.parse().unwrap());
        let of = |count| flushes.quorum_flushed_until(&names, count).map(|at| at.boottime_us);
        assert_eq!([of(0), of(1), of(2), of(3)], [None, Some(3), Some(1), None]);
    }

    proptest! {
        #[test]
        fn a_confirmed_instant_is_never_too_late_and_at_most_a_tenth_of_its_age_too_early(
            now in 2..5_000_u64, share in 1..100_u64,
        ) {
            let (mut flushes, held) = (StandbyFlushTracker::default(), (now * share / 100).max(1));
            (1..=now).for_each(|at| flushes.record_wal_watermark(ClockReading::at_us(at), Lsn(at)));
            flushes.record_flush_positions(&[sender("a", held)]);
            let confirmed = flushes.flushed_until(&"a".parse().unwrap()).unwrap().boottime_us;
            prop_assert!(confirmed <= held);
            prop_assert!((held - confirmed) * 10 <= now - held + 10, "{confirmed} for {held} at {now}");
        }
    }
}
