//! Rechecks rows that seem to differ, and decides whether they really do while clients keep
//! writing.
//!
//! ```text
//! source ── s0 ─────────────── s1 ─────────────── s2 ─────────────── s3
//! copy   ─────── catch up, c1 ───── catch up, c2 ───── catch up, c3
//! ```
//!
//! A row is equal as soon as the copy has the content that the source had just before or just
//! after. It differs if neither server wrote it from `s0` to `s3`: the copy has then applied every
//! earlier commit of the source, so both were at the same point in the row's history. Three rounds
//! are needed because a synchronous commit is visible on a standby before it is on the primary, and
//! a row can appear and disappear between two reads.
//!
//! A row that is updated constantly has different content in every round. So between rounds both
//! servers are sampled as often as possible, and any content seen on both proves the row equal.
//! With `k` samples per server and `n` writes, about `k * k / n` contents are seen on both, and
//! none for a row that differs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use regent_core::verify::{BUSY_ROWS_REASON_PREFIX, MAX_KEYS_PER_DIFFERENCE};
use tokio::time::{Instant, sleep};
use tokio_postgres::Row;

use super::listing::{RowKey, RowListing};
use super::scan::{ListingScan, MAX_TABLE_DIFFERENCES};
use super::{BusyRows, ComparedCopyKind, Comparison, ComparisonFailure, SOURCE};
use crate::error::SqlError;
use crate::postgres::connection::link::get;

/// The delay before each round. A row that is still undecided after the last round is reported as
/// busy.
const ROUNDS_MS: [u64; 10] = [0, 50, 300, 100, 100, 200, 400, 800, 1_600, 3_200];
/// The delay between two samples of a frequently written row.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(1);
/// Maximum number of sampled hashes kept per row and server in one round, which bounds the agent's
/// memory.
const MAX_SAMPLES: usize = 512;
/// Number of consecutive rounds without a write after which a mismatching row is reported as
/// different.
const REQUIRED_STABLE_ROUNDS: u32 = 3;
/// Maximum number of keys looked up in one statement.
const MAX_LOOKUP_KEYS: usize = 500;

/// The state of one row on one server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RowState {
    pub hash: i64,
    version: i64,
    label: String,
    shown: Option<String>,
}

pub(super) type RowStates = BTreeMap<RowKey, RowState>;

pub(super) fn parse_row_states(at: usize, rows: &[Row]) -> Result<RowStates, ComparisonFailure> {
    let one = |row| {
        let (hash, version) = (get(row, "hash")?, get(row, "version")?);
        let label = get::<Option<String>>(row, "label")?.unwrap_or_default();
        Ok((get(row, "key")?, RowState { hash, version, label, shown: get(row, "shown")? }))
    };
    rows.iter()
        .map(one)
        .collect::<Result<_, SqlError>>()
        .map_err(|error| ComparisonFailure::Sql(at, error))
}

/// A row's state on the source and on the copy. `None` means that the row does not exist there.
type RowStatePair = (Option<RowState>, Option<RowState>);

/// The rows of a listing that differ on one copy, or that changed too often to be compared.
#[derive(Debug, Default)]
pub(super) struct RecheckOutcome {
    pub differing: Vec<RowStatePair>,
    /// Keys of the rows that changed too often to be compared. If updates change keys, these are
    /// group keys of [`RowListing::grouped_listing`].
    busy: Vec<RowKey>,
}

impl RecheckOutcome {
    pub fn add(&mut self, other: Self) {
        self.differing.extend(other.differing);
        self.busy.extend(other.busy);
    }
}

type SuspectRows = BTreeMap<RowKey, SuspectRow>;

/// What the recheck rounds have shown about one suspect row.
#[derive(Clone, Debug, Default)]
struct SuspectRow {
    source: Option<RowState>,
    copy: Option<RowState>,
    round_count: usize,
    /// Number of consecutive recent rounds in which neither server wrote the row.
    stable_rounds: u32,
    /// Number of rounds in which the copy lacked the row although the source had it throughout.
    missing_rounds: usize,
    /// The hashes sampled in this round on the source and on the copy.
    sampled_hashes: [BTreeSet<Option<i64>>; 2],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RowVerdict {
    Equal,
    Differs,
    Open,
}

impl SuspectRow {
    fn is_written(&self) -> bool {
        self.stable_rounds as usize != self.round_count
    }

    /// Records one sample from both servers. Returns true if they have shown the same content
    /// during this round.
    fn record_sample(&mut self, source: Option<i64>, copy: Option<i64>) -> bool {
        for (all, hash) in self.sampled_hashes.iter_mut().zip([source, copy]) {
            all.extend((all.len() < MAX_SAMPLES).then_some(hash));
        }
        source == copy
            || self.sampled_hashes[0].contains(&copy)
            || self.sampled_hashes[1].contains(&source)
    }

    /// Records one round, which is a read of the copy followed by a read of the source, and returns
    /// the verdict so far.
    fn record_round(&mut self, copy: Option<RowState>, source: Option<RowState>) -> RowVerdict {
        let hash = |state: &Option<RowState>| state.as_ref().map(|it| it.hash);
        if [hash(&self.source), hash(&source)].contains(&hash(&copy)) {
            return RowVerdict::Equal;
        }
        self.sampled_hashes = Default::default();
        let is_copy_still = self.round_count == 0 || self.copy == copy;
        self.stable_rounds = match (self.source == source, is_copy_still) {
            (true, true) => self.stable_rounds + 1,
            (is_still, _) => u32::from(is_still),
        };
        // Count missing rows separately. A logical subscriber skips every update of a row that it
        // lacks, and the source may never stop updating that row.
        self.missing_rounds += usize::from(copy.is_none());
        (self.source, self.copy, self.round_count) = (source, copy, self.round_count + 1);
        match self.stable_rounds >= REQUIRED_STABLE_ROUNDS || self.missing_rounds == ROUNDS_MS.len()
        {
            true => RowVerdict::Differs,
            false => RowVerdict::Open,
        }
    }
}

impl Comparison<'_> {
    /// Rechecks the suspect rows of each copy.
    pub(super) async fn recheck_suspects(&mut self, scan: &mut ListingScan<'_>) {
        for (at, keys) in std::mem::take(&mut scan.suspects) {
            if keys.is_empty() || !scan.copies.contains(&at) {
                continue;
            }
            match self.recheck_with_groups(scan.listing, at, keys).await {
                Ok(outcome) => {
                    let all = scan.outcomes.entry(at).or_default();
                    all.add(outcome);
                    if all.differing.len() >= MAX_TABLE_DIFFERENCES {
                        scan.copies.retain(|copy| *copy != at);
                    }
                }
                Err(trouble) => scan.exclude_failed_copy(trouble),
            }
        }
    }

    /// Rechecks these rows, and then the pages or tables within which updates may have moved them.
    async fn recheck_with_groups(
        &mut self,
        listing: &RowListing,
        at: usize,
        keys: BTreeSet<RowKey>,
    ) -> Result<RecheckOutcome, ComparisonFailure> {
        let (outcome, found) = self.recheck_rows(listing, at, &keys).await?;
        let Some(homes) = listing.grouped_listing() else { return Ok(outcome) };
        if !outcome.differing.is_empty() {
            return Ok(RecheckOutcome { busy: Vec::new(), ..outcome });
        }
        // A hash key that both servers have identifies the row itself. A `ctid` may hold a
        // different row by now.
        let moved =
            keys.iter().filter(|key| !listing.requires_full_scan() || !found.contains(*key));
        Ok(self.recheck_rows(&homes, at, &moved.map(RowListing::group_key).collect()).await?.0)
    }

    async fn fetch_row_states(
        &mut self,
        listing: &RowListing,
        at: usize,
        open: &SuspectRows,
    ) -> Result<RowStates, ComparisonFailure> {
        let (keys, mut all) = (open.keys().collect::<Vec<_>>(), RowStates::new());
        let at_once = if listing.requires_full_scan() { usize::MAX } else { MAX_LOOKUP_KEYS };
        for some in keys.chunks(at_once) {
            let rows = self.readers[at].query(&listing.rows_by_key_sql(some)).await;
            all.extend(parse_row_states(
                at,
                &rows.map_err(|error| ComparisonFailure::Sql(at, error))?,
            )?);
        }
        Ok(all)
    }

    /// Rechecks these rows on one copy. Also returns the keys that a round found equal and present
    /// on the copy.
    async fn recheck_rows(
        &mut self,
        listing: &RowListing,
        at: usize,
        keys: &BTreeSet<RowKey>,
    ) -> Result<(RecheckOutcome, BTreeSet<RowKey>), ComparisonFailure> {
        let mut open: SuspectRows =
            keys.iter().map(|key| (key.clone(), SuspectRow::default())).collect();
        let mut first = self.fetch_row_states(listing, SOURCE, &open).await?;
        open.iter_mut().for_each(|(key, case)| case.source = first.remove(key));
        let (mut differing, mut found) = (Vec::new(), BTreeSet::new());
        for pause_ms in ROUNDS_MS {
            self.wait_and_sample(listing, at, &mut open, Duration::from_millis(pause_ms)).await?;
            let mut copy = self.fetch_row_states(listing, at, &open).await?;
            let mut source = self.fetch_row_states(listing, SOURCE, &open).await?;
            open.retain(|key, case| {
                let is_there = copy.contains_key(key);
                let verdict = case.record_round(copy.remove(key), source.remove(key));
                match verdict {
                    RowVerdict::Differs => differing.push((case.source.take(), case.copy.take())),
                    RowVerdict::Equal if is_there => _ = found.insert(key.clone()),
                    _ => {}
                }
                verdict == RowVerdict::Open
            });
        }
        Ok((RecheckOutcome { differing, busy: open.into_keys().collect() }, found))
    }

    /// Pauses, and then waits for the copy to catch up. Meanwhile it samples both servers, and
    /// drops each suspect row that shows the same content on both.
    async fn wait_and_sample(
        &mut self,
        listing: &RowListing,
        at: usize,
        open: &mut SuspectRows,
        pause: Duration,
    ) -> Result<(), ComparisonFailure> {
        let (servers, end) = (self.servers, Instant::now() + pause);
        self.sample_while(listing, at, open, || Instant::now() < end).await?;
        if open.is_empty() {
            return Ok(());
        }
        let is_behind = AtomicBool::new(true);
        let catch_up = async {
            tokio::time::sleep_until(end).await;
            servers.catch_up(at).await.map_err(|why| ComparisonFailure::Behind(at, why))?;
            is_behind.store(false, Ordering::Relaxed);
            Ok(())
        };
        let glimpses = self.sample_while(listing, at, open, || is_behind.load(Ordering::Relaxed));
        tokio::try_join!(catch_up, glimpses).map(drop)
    }

    async fn sample_while(
        &mut self,
        listing: &RowListing,
        at: usize,
        open: &mut SuspectRows,
        should_continue: impl Fn() -> bool,
    ) -> Result<(), ComparisonFailure> {
        while should_continue() && open.values().any(SuspectRow::is_written) {
            let source = self.fetch_row_states(listing, SOURCE, open).await?;
            let copy = self.fetch_row_states(listing, at, open).await?;
            let hash = |all: &RowStates, key: &RowKey| all.get(key).map(|it| it.hash);
            open.retain(|key, case| !case.record_sample(hash(&source, key), hash(&copy, key)));
            sleep(SAMPLE_INTERVAL).await;
        }
        Ok(())
    }

    /// Compares the rows that changed too often during an earlier comparison.
    pub async fn compare_busy_rows(&mut self, all: Vec<BusyRows>) {
        for BusyRows { database, listing, keys } in all {
            if self.database != database && !self.enter_database(&database).await {
                continue;
            }
            let mut scan = ListingScan::new(&listing, self.copies.clone());
            scan.suspects =
                scan.copies.iter().map(|at| (*at, keys.iter().cloned().collect())).collect();
            self.recheck_suspects(&mut scan).await;
            self.report_scan(scan);
        }
    }

    /// Records the results of a finished scan as differences and omissions.
    pub(super) fn report_scan(&mut self, scan: ListingScan<'_>) {
        let ListingScan { listing, outcomes, failures, .. } = scan;
        for trouble in failures {
            self.record_failure(&listing.object, trouble);
        }
        for (at, RecheckOutcome { differing, busy }) in outcomes {
            self.findings.busy_row_count += busy.len() as u64;
            match self.copy_kind {
                _ if busy.is_empty() => {}
                ComparedCopyKind::Upgraded => {
                    let listing = listing.grouped_listing().unwrap_or_else(|| listing.clone());
                    self.busy.push(BusyRows {
                        database: self.database.clone(),
                        listing,
                        keys: busy,
                    });
                }
                _ => {
                    let why = format!(
                        "{BUSY_ROWS_REASON_PREFIX}, and the rows never matched: pause the clients that write \
                         them"
                    );
                    self.record_omission(at, self.qualified_name(&listing.object), why);
                }
            }
            match listing.object.as_str() {
                _ if differing.is_empty() => {}
                "" => differing
                    .into_iter()
                    .for_each(|pair| self.report_entry_difference(listing, at, pair)),
                _ => self.report_row_differences(listing, at, &differing),
            }
        }
    }

    fn report_entry_difference(&mut self, listing: &RowListing, at: usize, pair: RowStatePair) {
        let (source, here) = (&self.names[SOURCE], &self.names[at]);
        let (label, detail) = match pair {
            (Some(own), Some(theirs)) => {
                match own.shown.zip(theirs.shown).filter(|(a, b)| a != b) {
                    Some((a, b)) => (own.label, format!("{source} has {a}, and {here} has {b}")),
                    None => (own.label, format!("it differs from {source}")),
                }
            }
            (Some(own), None) => (own.label, format!("it exists only on {source}")),
            (None, theirs) => {
                (theirs.map(|it| it.label).unwrap_or_default(), format!("it exists only on {here}"))
            }
        };
        self.record_difference(at, listing.aspect, self.qualified_name(&label), detail, Vec::new());
    }

    /// Records the differing rows of one table. On a standby, a changed row can have a different
    /// `ctid`, so its two versions are matched by their label.
    fn report_row_differences(
        &mut self,
        listing: &RowListing,
        at: usize,
        differing: &[RowStatePair],
    ) {
        let (mut rows, mut counts) = (BTreeMap::<_, (bool, bool)>::new(), [0_usize; 3]);
        for (number, (own, theirs)) in differing.iter().enumerate() {
            let label = own.as_ref().or(theirs.as_ref()).map_or("", |it| it.label.as_str());
            let has = rows.entry((label, if label.is_empty() { number } else { 0 })).or_default();
            *has = (has.0 || own.is_some(), has.1 || theirs.is_some());
        }
        let (words, mut keys) = (["changed", "missing", "extra"], Vec::new());
        for ((label, _), has) in rows {
            let kind = usize::from(!has.1) + 2 * usize::from(!has.0);
            counts[kind] += 1;
            if !label.is_empty() && keys.len() < MAX_KEYS_PER_DIFFERENCE {
                keys.push(format!("{}: {label}", words[kind]));
            }
        }
        let parts = counts.iter().zip(words).filter(|(count, _)| **count > 0);
        let parts: Vec<_> = parts.map(|(count, word)| format!("{count} {word}")).collect();
        let more = if differing.len() >= MAX_TABLE_DIFFERENCES { "at least " } else { "" };
        let detail = format!("{more}{}, compared with {}", parts.join(", "), self.names[SOURCE]);
        self.record_difference(
            at,
            listing.aspect,
            self.qualified_name(&listing.object),
            detail,
            keys,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdict after looks at the source and the copy in turn. A digit is a row's content and version.
    fn verdict(polls: &str) -> RowVerdict {
        let state = |poll: char| {
            let hash = i64::from(poll.to_digit(10)?);
            Some(RowState { hash, version: hash, label: String::new(), shown: None })
        };
        let polls: Vec<_> = polls.chars().map(state).collect();
        let mut case = SuspectRow { source: polls[0].clone(), ..SuspectRow::default() };
        let mut all =
            polls[1..].chunks(2).map(|two| case.record_round(two[0].clone(), two[1].clone()));
        all.find(|it| *it != RowVerdict::Open).unwrap_or(RowVerdict::Open)
    }

    #[test]
    fn a_row_differs_only_if_both_servers_keep_it_still() {
        for (polls, expected) in [
            ("1212121", RowVerdict::Differs),
            ("1-1-1-1", RowVerdict::Differs),
            ("-1-1-1-", RowVerdict::Differs),
            ("12121", RowVerdict::Open),
            // The primary shows a synchronous commit late.
            ("1212122", RowVerdict::Equal),
            // A queue's row comes and goes between the looks at the source.
            ("-1-2-3-4-", RowVerdict::Open),
            ("123456789", RowVerdict::Open),
            ("112", RowVerdict::Equal),
            ("1-2-3-4-5-6-7-8-9-1-2", RowVerdict::Differs),
        ] {
            assert_eq!(verdict(polls), expected, "{polls}");
        }
    }

    #[test]
    fn a_busy_row_is_equal_only_if_both_servers_show_one_content() {
        let meet = |glimpses: &[(i64, i64)]| {
            let mut case = SuspectRow::default();
            glimpses.iter().any(|(source, copy)| case.record_sample(Some(*source), Some(*copy)))
        };
        assert!(meet(&[(5, 1), (7, 3), (9, 5)]), "the copy is behind");
        assert!(meet(&[(1, 5), (3, 7), (5, 9)]), "the other site owns the row");
        assert!(!meet(&[(1, -1), (2, -2), (2, -2)]));
    }
}
