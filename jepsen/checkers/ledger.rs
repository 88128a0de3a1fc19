//! Checks the application's rows, errors and write pauses in a lifecycle test, and compares them
//! with what `status` showed. All times are wall-clock milliseconds, because a restore specifies
//! its target that way. Restores turn the history into a tree, so the ledger finds the rows of a
//! point in time by following the restores backwards:
//!
//! ```text
//! rows   1 2 3 | 4 5 | 6 7        the service now has 1 2 3 6 7,
//!            to_ms  at_ms         and a moment between the marks has 1 2 3 4
//! ```

use std::collections::BTreeSet;

use crate::history::Kind;

/// SQLSTATEs of a lost connection, and of a lock that the application itself waited for too briefly.
const HARMLESS: [&str; 5] = ["(57P01)", "(57P02)", "(57P03)", "(08", "(55P03)"];
/// `status` may say `ok` for 4.5 s after its last test commit, and needs time to hear of a recovery.
const STALE_MS: u64 = 6_000;
/// A longer time between two rows is no steady writing.
const STEADY_MS: u64 = 500;

/// One row that the application has sent. Its number is its place in [`Ledger::writes`].
#[derive(Clone, Debug, Default)]
pub struct Write {
    /// The partition; 0 in a service without partitions.
    pub part: u32,
    /// Before its first statement was sent.
    pub begun_ms: u64,
    /// After the answer.
    pub ended_ms: u64,
    /// `Invoke` while it is open.
    pub kind: Kind,
    /// The instance that answered.
    pub at: String,
    /// The server's error with its SQLSTATE in brackets, or the driver's.
    pub error: String,
}

/// From `at_ms` on, the service went on from its state of `to_ms`.
#[derive(Clone, Copy, Debug)]
pub struct Rewind {
    /// A time at which neither the old nor the new data took writes.
    pub at_ms: u64,
    /// The moment.
    pub to_ms: u64,
}

/// What the application was told, and what the service gave up.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    /// In the order of their beginning.
    pub writes: Vec<Write>,
    /// In the order of `at_ms`.
    pub rewinds: Vec<Rewind>,
    /// Rows that a shown loss took. A restore may or may not have them.
    pub lost: BTreeSet<usize>,
    /// Rows that every instance was seen to have on its disk, so that no failover can lose them.
    pub replicated: BTreeSet<usize>,
}

/// How the rows of a database differ from the ledger.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Difference {
    /// Acknowledged, not given up, and absent.
    pub missing: Vec<usize>,
    /// Refused, given up or never sent, and present.
    pub extra: Vec<usize>,
}

/// One answer of `status` about a service.
#[derive(Clone, Debug)]
pub struct Shown {
    /// When it came.
    pub at_ms: u64,
    /// `ok`, `down` or `unknown`.
    pub writes: String,
    /// The primary that it names.
    pub primary: String,
    /// All instances of the service.
    pub instances: Vec<String>,
}

impl Ledger {
    /// Whether a snapshot that was taken between the two times has this row; `None`: it may or may not.
    fn has(&self, number: usize, (mut from_ms, mut to_ms): (u64, u64)) -> Option<bool> {
        let Some(write) = self.writes.get(number).filter(|it| it.kind != Kind::Fail) else {
            return Some(false);
        };
        while let Some(rewind) = self.rewinds.iter().rfind(|it| it.at_ms <= from_ms) {
            if write.begun_ms >= rewind.at_ms {
                break;
            }
            (from_ms, to_ms) = (rewind.to_ms, rewind.to_ms);
        }
        if write.begun_ms > to_ms {
            return Some(false);
        }
        let is_sure = write.kind == Kind::Ok && write.ended_ms < from_ms;
        (is_sure && !self.lost.contains(&number)).then_some(true)
    }

    /// Compares the rows of one partition, from a snapshot that was taken between the two times.
    pub fn compare(&self, part: u32, rows: &BTreeSet<usize>, taken: (u64, u64)) -> Difference {
        let own = (0..self.writes.len()).filter(|number| self.writes[*number].part == part);
        Difference {
            missing: own
                .filter(|number| self.has(*number, taken) == Some(true) && !rows.contains(number))
                .collect(),
            extra: rows.iter().copied().filter(|it| self.has(*it, taken) == Some(false)).collect(),
        }
    }

    /// The acknowledged rows, oldest first.
    pub fn acknowledged(&self) -> impl DoubleEndedIterator<Item = &Write> {
        self.writes.iter().filter(|write| write.kind == Kind::Ok)
    }

    /// The longest time without an acknowledged row of a partition.
    pub fn longest_pause_ms(&self, part: u32, from_ms: u64, to_ms: u64) -> u64 {
        longest_gap(self.acknowledged().filter(|write| write.part == part), from_ms, to_ms)
    }

    /// The errors since that time which are no lost connection.
    pub fn errors(&self, from_ms: u64) -> impl Iterator<Item = &str> {
        let since = self.writes.iter().filter(move |write| write.ended_ms >= from_ms);
        since.map(|write| write.error.as_str()).filter(|error| is_harmful(error))
    }

    /// Why this answer of `status` contradicts the application, if it does.
    pub fn contradiction(&self, shown: &Shown) -> Option<String> {
        let (from_ms, to_ms) = (shown.at_ms.saturating_sub(STALE_MS), shown.at_ms + STEADY_MS);
        self.writes.first().filter(|first| first.begun_ms < from_ms)?;
        if shown.writes == "ok"
            && longest_gap(self.acknowledged(), from_ms, to_ms) == to_ms - from_ms
        {
            return Some(format!(
                "status says `ok` after {STALE_MS} ms without an acknowledged row"
            ));
        }
        let is_steady = |at: &&String| {
            let own = self.acknowledged().filter(|write| write.at == **at);
            longest_gap(own, from_ms, to_ms) <= STEADY_MS
        };
        let steady = shown.instances.iter().find(is_steady)?;
        (shown.writes == "down" || shown.writes == "ok" && shown.primary != *steady).then(|| {
            format!(
                "status says `{}` with the primary {}, and {steady} has acknowledged rows for {STALE_MS} ms",
                shown.writes, shown.primary
            )
        })
    }
}

/// Whether an error has a SQLSTATE, and that is not one of a lost connection.
pub fn is_harmful(error: &str) -> bool {
    let state = error.rsplit_once('(').map_or("", |(_, state)| state);
    let has_state = state.len() == 6 && state.ends_with(')') && !state.contains(' ');
    has_state && !HARMLESS.iter().any(|harmless| error.contains(harmless))
}

fn longest_gap<'a>(writes: impl Iterator<Item = &'a Write>, from_ms: u64, to_ms: u64) -> u64 {
    let within = writes.map(|write| write.ended_ms).filter(|at| (from_ms..to_ms).contains(at));
    let mut times: Vec<_> = within.chain([from_ms, to_ms]).collect();
    times.sort_unstable();
    times.windows(2).map(|two| two[1] - two[0]).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Row N begins at 100 N, and pg1 acknowledges it 10 ms later.
    fn steady(count: u64) -> Ledger {
        let write = |n| Write {
            begun_ms: 100 * n,
            ended_ms: 100 * n + 10,
            kind: Kind::Ok,
            at: "pg1".into(),
            ..Write::default()
        };
        Ledger { writes: (0..count).map(write).collect(), ..Ledger::default() }
    }

    fn differs(ledger: &Ledger, rows: &[usize], at_ms: u64) -> (Vec<usize>, Vec<usize>) {
        let found = ledger.compare(0, &rows.iter().copied().collect(), (at_ms, at_ms));
        (found.missing, found.extra)
    }

    #[test]
    fn a_lost_row_a_refused_row_and_an_invented_row_are_found() {
        let mut ledger = steady(4);
        (ledger.writes[1].kind, ledger.writes[2].kind) = (Kind::Fail, Kind::Info);
        assert_eq!(differs(&ledger, &[0, 3], 999), (vec![], vec![]));
        assert_eq!(differs(&ledger, &[0, 2, 3], 999), (vec![], vec![]));
        assert_eq!(differs(&ledger, &[0, 1, 9], 999), (vec![3], vec![1, 9]));
    }

    #[test]
    fn each_moment_has_the_rows_of_its_own_history() {
        let mut ledger = steady(9);
        ledger.rewinds.push(Rewind { at_ms: 450, to_ms: 150 });
        assert_eq!(differs(&ledger, &[0, 1, 5, 6], 650), (vec![], vec![]));
        assert_eq!(differs(&ledger, &[0, 1, 2, 3], 350), (vec![], vec![]));
        assert_eq!(differs(&ledger, &[0, 1, 2, 3, 4], 650), (vec![5, 6], vec![2, 3, 4]));
        // The way back returns to the data from before the restore.
        ledger.rewinds.push(Rewind { at_ms: 750, to_ms: 449 });
        assert_eq!(differs(&ledger, &[0, 1, 2, 3, 4, 8], 999), (vec![], vec![]));
    }

    #[test]
    fn a_pause_at_either_end_counts() {
        let ledger = steady(5);
        assert_eq!(ledger.longest_pause_ms(0, 0, 420), 100);
        assert_eq!(ledger.longest_pause_ms(0, 0, 1_410), 1_000);
        assert_eq!(ledger.longest_pause_ms(1, 0, 420), 420);
    }

    #[test]
    fn only_a_lost_connection_is_a_harmless_error() {
        assert!(is_harmful("cannot execute INSERT in a read-only transaction (25006)"));
        assert!(!is_harmful("terminating connection due to administrator command (57P01)"));
        assert!(!is_harmful("connection reset by peer (os error 104)") && !is_harmful(""));
    }

    #[test]
    fn status_is_wrong_in_three_ways() {
        let ledger = steady(100);
        let wrong = |at_ms, writes: &str, primary: &str| {
            let (writes, primary) = (writes.to_owned(), primary.to_owned());
            let instances = vec!["pg1".to_owned(), "pg2".to_owned()];
            ledger.contradiction(&Shown { at_ms, writes, primary, instances }).is_some()
        };
        assert!(
            wrong(8_000, "down", "pg1") && wrong(8_000, "ok", "pg2") && wrong(17_000, "ok", "pg1")
        );
        assert!(
            !wrong(8_000, "ok", "pg1")
                && !wrong(8_000, "unknown", "")
                && !wrong(12_000, "ok", "pg1")
        );
        assert!(!wrong(12_000, "down", "pg1"));
    }
}
