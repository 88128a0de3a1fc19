//! Until when each standby has the commits of this primary, on the primary's own clock.
//!
//! A mark pairs an instant with a WAL position. A standby that has flushed the position confirms the instant.

use std::collections::{BTreeMap, VecDeque};

use crate::id::InstanceName;
use crate::role::Lsn;
use crate::role::observe::WalSenderStatus;
use crate::time::ClockReading;

/// A mark goes when the gap that it leaves is at most this part of its age. A day then takes some hundred.
const AGE_PER_GAP: u64 = 16;

/// The marks of one epoch, and the newest instant that each standby has confirmed.
#[derive(Debug, Default)]
pub struct StandbyFlushTracker {
    marks: VecDeque<(ClockReading, Lsn)>,
    confirmed: BTreeMap<InstanceName, ClockReading>,
}

impl StandbyFlushTracker {
    /// Adds a mark. Its instant is later than that of each earlier one.
    pub fn add_mark(&mut self, at: ClockReading, end: Lsn) {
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

    /// Takes the positions that the primary's walsenders show.
    pub fn record_flush_positions(&mut self, senders: &[WalSenderStatus]) {
        for sender in senders {
            if let Some((at, _)) = self.marks.iter().rev().find(|(_, end)| *end <= sender.flush_lsn)
            {
                let known = self.confirmed.entry(sender.standby.clone()).or_insert(*at);
                *known = known.later(*at);
            }
        }
    }

    /// The newest instant that this standby has confirmed.
    pub fn confirmed_by(&self, name: &InstanceName) -> Option<ClockReading> {
        self.confirmed.get(name).copied()
    }

    /// The newest instant that at least `count` of these standbys have confirmed.
    pub fn confirmed_by_quorum<'n>(
        &self,
        names: impl IntoIterator<Item = &'n InstanceName>,
        count: usize,
    ) -> Option<ClockReading> {
        let mut instants: Vec<_> =
            names.into_iter().filter_map(|name| self.confirmed_by(name)).collect();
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
        (1..=3).for_each(|at| flushes.add_mark(ClockReading::at_us(at), Lsn(at * 10)));
        flushes.record_flush_positions(&[sender("a", 35), sender("b", 19), sender("c", 9)]);
        let names: [InstanceName; 3] = ["a", "b", "c"].map(|it| it.parse().unwrap());
        let of = |count| flushes.confirmed_by_quorum(&names, count).map(|at| at.boottime_us);
        assert_eq!([of(0), of(1), of(2), of(3)], [None, Some(3), Some(1), None]);
    }

    proptest! {
        #[test]
        fn a_confirmed_instant_is_never_too_late_and_at_most_a_tenth_of_its_age_too_early(
            now in 2..5_000_u64, share in 1..100_u64,
        ) {
            let (mut flushes, held) = (StandbyFlushTracker::default(), (now * share / 100).max(1));
            (1..=now).for_each(|at| flushes.add_mark(ClockReading::at_us(at), Lsn(at)));
            flushes.record_flush_positions(&[sender("a", held)]);
            let confirmed = flushes.confirmed_by(&"a".parse().unwrap()).unwrap().boottime_us;
            prop_assert!(confirmed <= held);
            prop_assert!((held - confirmed) * 10 <= now - held + 10, "{confirmed} for {held} at {now}");
        }
    }
}
