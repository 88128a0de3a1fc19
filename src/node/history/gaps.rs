//! Tracks stored and missing audit records as ranges of record numbers. Millions of records need
//! only a few ranges.

use std::collections::BTreeMap;

/// An inclusive range of audit record numbers, usually of missing records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuditRecordRange {
    pub first: u64,
    pub last: u64,
}

impl AuditRecordRange {
    /// Returns the number of records in the range.
    pub fn count(&self) -> u64 {
        self.last - self.first + 1
    }

    /// Returns the overlap of two ranges, if any.
    fn intersect(self, other: Self) -> Option<Self> {
        let both = Self { first: self.first.max(other.first), last: self.last.min(other.last) };
        (both.first <= both.last).then_some(both)
    }

    /// Returns the last `most` records of the range. The newest records are the most requested, and
    /// the most likely to be still available.
    #[must_use]
    pub fn newest(self, most: u64) -> Self {
        Self { first: self.first.max(self.last.saturating_sub(most.saturating_sub(1))), ..self }
    }
}

/// A coordinator's own report of which audit records it has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditRecordInventory {
    /// Records before this number were deleted under a retention limit.
    pub kept_from: u64,
    /// Records that the coordinator lacks and would retain, oldest first.
    pub missing: Vec<AuditRecordRange>,
}

impl AuditRecordInventory {
    /// Returns the deleted and the missing records, which the coordinator cannot supply. The ranges
    /// may overlap.
    pub fn unavailable_ranges(&self) -> Vec<AuditRecordRange> {
        self.deleted().into_iter().chain(self.missing.iter().copied()).collect()
    }

    fn deleted(&self) -> Option<AuditRecordRange> {
        (self.kept_from > 1).then(|| AuditRecordRange { first: 1, last: self.kept_from - 1 })
    }

    fn has_any(&self, of: AuditRecordRange) -> bool {
        let kept = of.intersect(AuditRecordRange { first: self.kept_from, last: u64::MAX });
        kept.is_some_and(|kept| !self.missing.iter().any(|gap| gap.intersect(kept) == Some(kept)))
    }
}

/// Returns the number below which all of `missing` counts as deleted instead of lost, because a
/// peer's retention has passed those records and no peer has any of them.
pub(super) fn deleted_before(
    missing: &[AuditRecordRange],
    peers: &[AuditRecordInventory],
) -> Option<u64> {
    let deleted = peers.iter().max_by_key(|peer| peer.kept_from)?.deleted()?;
    let parts = missing.iter().map_while(|gap| gap.intersect(deleted));
    let gone = parts.take_while(|part| !peers.iter().any(|peer| peer.has_any(*part)));
    gone.last().map(|part| part.last + 1)
}

/// Returns the records that would be lost with a leaving member: those in every gap list of
/// `staying`, but not in the gaps of `leaving`. Each list is sorted. The result is empty if
/// `staying` is empty.
pub fn records_lost_on_removal(
    leaving: &[AuditRecordRange],
    staying: &[Vec<AuditRecordRange>],
) -> Vec<AuditRecordRange> {
    let Some((first, others)) = staying.split_first() else { return Vec::new() };
    let nowhere = others.iter().fold(first.clone(), |both, gaps| {
        let overlaps = |gap: &AuditRecordRange| {
            let gap = *gap;
            gaps.iter().filter_map(move |other| gap.intersect(*other)).collect::<Vec<_>>()
        };
        both.iter().flat_map(overlaps).collect()
    });
    let mut held = StoredRanges::default();
    for gap in nowhere {
        held.by_first.insert(gap.first, gap.last);
    }
    for gap in leaving {
        held.remove(gap.first, gap.last);
    }
    held.by_first.into_iter().map(|(first, last)| AuditRecordRange { first, last }).collect()
}

/// The numbers of the stored records, as disjoint, non-adjacent ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct StoredRanges {
    by_first: BTreeMap<u64, u64>,
}

impl StoredRanges {
    pub(super) fn insert(&mut self, number: u64) {
        let (mut first, mut last) = (number, number);
        if let Some((&before, &end)) = self.by_first.range(..=number).next_back() {
            if end >= number {
                return;
            }
            if end + 1 == number {
                first = before;
            }
        }
        if let Some(end) = self.by_first.remove(&(number.saturating_add(1))) {
            last = end;
        }
        self.by_first.insert(first, last);
    }

    /// Removes the inclusive range from `from` to `to`.
    pub(super) fn remove(&mut self, from: u64, to: u64) {
        let touched: Vec<(u64, u64)> = self
            .by_first
            .range(..=to)
            .rev()
            .take_while(|(_, last)| **last >= from)
            .map(|(first, last)| (*first, *last))
            .collect();
        for (first, last) in touched {
            self.by_first.remove(&first);
            if first < from {
                self.by_first.insert(first, from - 1);
            }
            if last > to {
                self.by_first.insert(to + 1, last);
            }
        }
    }

    /// Returns the newest consecutive run of stored numbers between `first` and `last`, limited to
    /// `most` records.
    pub(super) fn newest_within(
        &self,
        first: u64,
        last: u64,
        most: u64,
    ) -> Option<AuditRecordRange> {
        let (&begin, &end) = self.by_first.range(..=last).next_back()?;
        let stored = AuditRecordRange { first: begin, last: end }
            .intersect(AuditRecordRange { first, last })?;
        Some(stored.newest(most))
    }

    /// The first of the consecutive stored numbers right before `number`, or `number` if there are none.
    pub(super) fn run_before(&self, number: u64) -> u64 {
        let before = self.by_first.range(..number).next_back();
        before.filter(|(_, last)| **last >= number - 1).map_or(number, |(first, _)| *first)
    }

    pub(super) fn oldest(&self) -> Option<u64> {
        self.by_first.keys().next().copied()
    }

    pub(super) fn newest(&self) -> Option<u64> {
        self.by_first.values().next_back().copied()
    }

    /// Returns the gaps between `retain_from` and `head`, oldest first.
    pub(super) fn missing(&self, retain_from: u64, head: u64) -> Vec<AuditRecordRange> {
        let mut missing = Vec::new();
        let mut next = retain_from.max(1);
        for (&first, &last) in &self.by_first {
            if first > head {
                break;
            }
            if first > next {
                missing.push(AuditRecordRange { first: next, last: first - 1 });
            }
            next = next.max(last.saturating_add(1));
        }
        if next <= head {
            missing.push(AuditRecordRange { first: next, last: head });
        }
        missing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gaps(list: &[(u64, u64)]) -> Vec<AuditRecordRange> {
        list.iter().map(|(first, last)| AuditRecordRange { first: *first, last: *last }).collect()
    }

    #[test]
    fn what_only_the_leaving_node_has_is_found() {
        let lacking = |leaving, staying: &[&[(u64, u64)]]| {
            let staying: Vec<_> = staying.iter().map(|list| gaps(list)).collect();
            records_lost_on_removal(&gaps(leaving), &staying)
        };
        assert_eq!(lacking(&[], &[&[(1, 90)], &[(1, 40), (60, 80)]]), gaps(&[(1, 40), (60, 80)]));
        assert_eq!(lacking(&[(10, 20)], &[&[(1, 90)]]), gaps(&[(1, 9), (21, 90)]));
        assert_eq!(lacking(&[], &[&[(1, 90)], &[]]), []);
        assert_eq!(lacking(&[(1, 90)], &[&[(1, 90)]]), []);
        assert_eq!(lacking(&[], &[]), []);
        let with_retention =
            AuditRecordInventory { kept_from: 50, missing: gaps(&[(60, 70)]) }.unavailable_ranges();
        assert_eq!(
            records_lost_on_removal(&with_retention, &[gaps(&[(1, 65)])]),
            gaps(&[(50, 59)])
        );
    }

    #[test]
    fn missing_records_count_as_deleted_only_behind_a_retention_and_if_no_peer_has_them() {
        let peer =
            |kept_from, missing: &[_]| AuditRecordInventory { kept_from, missing: gaps(missing) };
        let own = gaps(&[(1, 40), (60, 80)]);
        assert_eq!(deleted_before(&own, &[]), None);
        assert_eq!(deleted_before(&own, &[peer(1, &[(1, 90)])]), None, "lost everywhere");
        assert_eq!(deleted_before(&own, &[peer(70, &[]), peer(0, &[])]), None, "one has all");
        assert_eq!(deleted_before(&own, &[peer(70, &[]), peer(1, &[(1, 50)])]), Some(41));
        assert_eq!(deleted_before(&own, &[peer(70, &[]), peer(1, &[(1, 90)])]), Some(70));
        assert_eq!(deleted_before(&own, &[peer(95, &[])]), Some(81));
    }

    #[test]
    fn the_newest_stored_records_of_a_range_are_found() {
        let mut ranges = StoredRanges::default();
        (5..=20).chain(30..=40).for_each(|number| ranges.insert(number));
        let within = |first, last, most| {
            ranges.newest_within(first, last, most).map(|found| (found.first, found.last))
        };
        assert_eq!(within(1, 25, 100), Some((5, 20)));
        assert_eq!(within(1, 35, 3), Some((33, 35)));
        assert_eq!(within(21, 29, 9), None);
        assert_eq!(within(1, 4, 9), None);
    }
}
