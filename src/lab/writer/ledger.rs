//! Records the outcome of every insert by a test client. The record yields the write downtime, the
//! rows that must exist, and any period with two primaries.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// The outcome of an insert, as far as the client knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The commit was acknowledged without a warning, so the row must never be lost.
    Acked,
    /// The server reported that the row was not committed.
    Failed,
    /// There was no reply, or a reply with a warning, so the row may or may not exist.
    Unknown,
}

/// One attempt to insert a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteAttempt {
    /// The row's id, which is never reused.
    pub id: i64,
    /// Index of the host that the insert was sent to.
    pub host: usize,
    /// When the insert was sent.
    pub begun: Instant,
    /// When the reply arrived or the client gave up.
    pub done: Instant,
    /// Whether the insert was acknowledged, failed, or has an unknown outcome.
    pub outcome: WriteOutcome,
}

/// All insert attempts of one client in order of completion, and the errors that the client met.
#[derive(Clone, Debug, Default)]
pub struct WriteLedger {
    attempts: Vec<WriteAttempt>,
    errors: BTreeMap<String, u64>,
}

/// Number of inserts with each outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct WriteOutcomeCounts {
    /// Rows acknowledged.
    pub acked: u64,
    /// Rows refused.
    pub failed: u64,
    /// Rows whose outcome is unknown.
    pub unknown: u64,
}

/// A period in which no write was acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteGap {
    /// Time of the last acknowledgement before the gap, or the start of the examined period.
    pub from: Instant,
    /// Time of the first acknowledgement after the gap, or the end of the examined period.
    pub to: Instant,
}

impl WriteGap {
    /// Returns the duration of the gap.
    pub fn length(&self) -> Duration {
        self.to.saturating_duration_since(self.from)
    }
}

impl WriteLedger {
    /// Records a finished insert attempt.
    pub fn record_attempt(&mut self, attempt: WriteAttempt) {
        self.attempts.push(attempt);
    }

    /// Counts one occurrence of an error message.
    pub fn record_error(&mut self, why: String) {
        *self.errors.entry(why).or_default() += 1;
    }

    /// Returns each distinct error message with its count.
    pub fn errors(&self) -> &BTreeMap<String, u64> {
        &self.errors
    }

    /// Returns all insert attempts in order of completion.
    pub fn attempts(&self) -> &[WriteAttempt] {
        &self.attempts
    }

    /// Counts the inserts by outcome.
    pub fn outcome_counts(&self) -> WriteOutcomeCounts {
        let count = |fate| self.attempts.iter().filter(|one| one.outcome == fate).count() as u64;
        WriteOutcomeCounts {
            acked: count(WriteOutcome::Acked),
            failed: count(WriteOutcome::Failed),
            unknown: count(WriteOutcome::Unknown),
        }
    }

    /// Returns the ids of the rows with the given outcome.
    pub fn row_ids_with_outcome(&self, fate: WriteOutcome) -> BTreeSet<i64> {
        self.attempts.iter().filter(|one| one.outcome == fate).map(|one| one.id).collect()
    }

    fn acks(&self) -> impl Iterator<Item = &WriteAttempt> {
        self.attempts.iter().filter(|one| one.outcome == WriteOutcome::Acked)
    }

    /// The first acknowledgement of a row that was sent at `since` or later.
    pub fn first_ack(&self, since: Instant) -> Option<&WriteAttempt> {
        self.acks().find(|one| one.begun >= since)
    }

    /// Returns the first acknowledged insert that was sent at or after `since` to a host other than
    /// `not`.
    pub fn first_ack_from_other_host(
        &self,
        since: Instant,
        not: Option<usize>,
    ) -> Option<&WriteAttempt> {
        self.acks().find(|one| one.begun >= since && Some(one.host) != not)
    }

    /// The last acknowledgement.
    pub fn last_ack(&self) -> Option<&WriteAttempt> {
        self.acks().last()
    }

    /// Returns the longest gap between acknowledgements that ends at or after `since`. A gap that
    /// is still open at `until` is cut off there.
    pub fn longest_gap(&self, since: Instant, until: Instant) -> WriteGap {
        let before = self.acks().filter(|one| one.done < since).last();
        // A gap caused by a fault starts at the last acknowledgement before the fault.
        let mut from = before.map_or(since, |one| one.done);
        let mut longest = WriteGap { from, to: from };
        let after = self.acks().filter(|one| one.done >= since && one.done <= until);
        for done in after.map(|one| one.done).chain([until]) {
            let gap = WriteGap { from, to: done };
            if gap.length() > longest.length() {
                longest = gap;
            }
            from = done;
        }
        longest
    }

    /// Detects two primaries at the same time, and returns each such pair of hosts with the
    /// duration of the overlap.
    ///
    /// Two hosts overlap if one acknowledges a row, the other then does, and the first acknowledges
    /// a row that was sent after that. The first host's two acknowledgements must be within
    /// `window` of each other, so that a failback does not count.
    pub fn dual_primary_overlaps(&self, window: Duration) -> Vec<(usize, usize, Duration)> {
        let mut acks: Vec<&WriteAttempt> = self.acks().collect();
        acks.sort_by_key(|one| one.done);
        let mut found: BTreeMap<(usize, usize), Duration> = BTreeMap::new();
        let mut last: BTreeMap<usize, Instant> = BTreeMap::new();
        for ack in &acks {
            // Check whether another host acknowledged a row after this host's previous
            // acknowledgement and before the current row was sent.
            let previous = last.get(&ack.host).copied();
            for (other, at) in last.iter().filter(|(other, _)| **other != ack.host) {
                let Some(previous) = previous else { continue };
                let between = *at > previous && ack.begun > *at;
                let near = ack.done.saturating_duration_since(previous) <= window;
                if between && near {
                    let pair = (ack.host.min(*other), ack.host.max(*other));
                    let length = ack.done.saturating_duration_since(*at);
                    let longest = found.entry(pair).or_default();
                    *longest = (*longest).max(length);
                }
            }
            last.insert(ack.host, ack.done);
        }
        found.into_iter().map(|((one, other), length)| (one, other, length)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ACKED: WriteOutcome = WriteOutcome::Acked;

    /// Rows as (host, sent, done, fate), in milliseconds after the returned instant.
    fn ledger(
        rows: &[(usize, u64, u64, WriteOutcome)],
    ) -> (WriteLedger, impl Fn(u64) -> Instant + use<>) {
        let start = Instant::now();
        let at = move |ms| start + Duration::from_millis(ms);
        let mut ledger = WriteLedger::default();
        for (id, (host, begun, done, fate)) in rows.iter().enumerate() {
            let (begun, done) = (at(*begun), at(*done));
            ledger.record_attempt(WriteAttempt {
                id: id as i64,
                host: *host,
                begun,
                done,
                outcome: *fate,
            });
        }
        (ledger, at)
    }

    fn gap(ledger: &WriteLedger, since: Instant, until: Instant) -> u64 {
        ledger.longest_gap(since, until).length().as_millis() as u64
    }

    #[test]
    fn a_gap_runs_from_the_last_acknowledgement_before_the_fault_to_the_next_one() {
        let (ledger, at) = ledger(&[
            (0, 0, 1, ACKED),
            (0, 5, 6, ACKED),
            (0, 10, 1_010, WriteOutcome::Unknown),
            (1, 1_020, 1_025, WriteOutcome::Failed),
            (1, 1_030, 1_036, ACKED),
            (1, 1_040, 1_046, ACKED),
        ]);
        assert_eq!(gap(&ledger, at(8), at(1_050)), 1_030);
        assert_eq!(gap(&ledger, at(1_037), at(1_050)), 10, "the old one does not count again");
        assert_eq!(gap(&ledger, at(8), at(5_000)), 3_954, "one that has not ended counts so far");
        assert_eq!(ledger.first_ack(at(8)).map(|one| one.done), Some(at(1_036)));
        assert_eq!(ledger.outcome_counts(), WriteOutcomeCounts { acked: 4, failed: 1, unknown: 1 });
    }

    #[test]
    fn a_row_sent_before_the_fault_and_answered_after_it_is_no_first_acknowledgement() {
        let (ledger, at) = ledger(&[(0, 5, 20, ACKED), (1, 30, 31, ACKED)]);
        assert_eq!(ledger.first_ack(at(10)).map(|one| one.id), Some(1));
    }

    #[test]
    fn without_any_acknowledgement_the_gap_is_the_whole_time() {
        let (ledger, at) = ledger(&[(0, 5, 20, WriteOutcome::Failed)]);
        assert_eq!(gap(&ledger, at(10), at(400)), 390);
        assert_eq!(ledger.last_ack(), None);
    }

    #[test]
    fn two_hosts_that_acknowledge_in_turn_overlap_and_a_handover_does_not() {
        let window = Duration::from_secs(1);
        let handover = [(0, 0, 1, ACKED), (0, 5, 6, ACKED), (1, 50, 51, ACKED), (1, 60, 61, ACKED)];
        assert_eq!(ledger(&handover).0.dual_primary_overlaps(window), []);
        let both = [(0, 0, 1, ACKED), (1, 5, 6, ACKED), (0, 10, 12, ACKED)];
        let expected = vec![(0, 1, Duration::from_millis(6))];
        assert_eq!(ledger(&both).0.dual_primary_overlaps(window), expected);
        let failback = [(0, 0, 1, ACKED), (1, 5, 6, ACKED), (0, 9_000, 9_001, ACKED)];
        assert_eq!(ledger(&failback).0.dual_primary_overlaps(window), []);
        // Sent before the other's acknowledgement: it may have been committed before it, too.
        let late = [(0, 0, 1, ACKED), (1, 3, 6, ACKED), (0, 4, 12, ACKED)];
        assert_eq!(ledger(&late).0.dual_primary_overlaps(window), []);
    }
}
