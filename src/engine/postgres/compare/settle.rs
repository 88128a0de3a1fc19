//! Decides whether a row that seems to differ does so, while clients write.
//!
//! ```text
//! source ── s0 ─────────────── s1 ─────────────── s2 ─────────────── s3
//! copy   ─────── catch up, c1 ───── catch up, c2 ───── catch up, c3
//! ```
//!
//! A row is equal as soon as the copy has the content that the source had just before or just after. It
//! differs if neither server has written it from `s0` to `s3`. The copy has passed each earlier commit of the
//! source by then, so both stood at the same point of the row's history. Three rounds, and not one: a standby
//! shows a synchronous commit before the primary does, and a row can come and go between two looks.
//!
//! A row that clients write all the time has another content at each such look. So between the looks both
//! servers are read as often as possible, and one content that both have shown proves the row equal. With `k`
//! glimpses of each server and `n` writes, about `k * k / n` contents are seen on both. A row that differs
//! has none.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use regent_core::verify::{BUSY_ROWS, MAX_KEYS};
use tokio::time::{Instant, sleep};
use tokio_postgres::Row;

use super::listing::{Key, Listing};
use super::scan::{ENOUGH, Scan};
use super::{Busy, Comparison, Likeness, SOURCE, Trouble};
use crate::error::SqlError;
use crate::postgres::connection::link::get;

/// The pause before each round. A row that is still open after the last one is busy.
const ROUNDS_MS: [u64; 10] = [0, 50, 300, 100, 100, 200, 400, 800, 1_600, 3_200];
/// The pause between two glimpses.
const GLIMPSE: Duration = Duration::from_millis(1);
/// The most contents of one row and one server that a round remembers. This bounds the agent's memory.
const REMEMBERED: usize = 512;
/// A row differs after so many rounds without a write.
const STILL: u32 = 3;
/// The most keys of one statement.
const LOOKED_UP: usize = 500;

/// One row on one server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct State {
    pub hash: i64,
    version: i64,
    label: String,
    shown: Option<String>,
}

pub(super) type States = BTreeMap<Key, State>;

pub(super) fn states(at: usize, rows: &[Row]) -> Result<States, Trouble> {
    let one = |row| {
        let (hash, version) = (get(row, "hash")?, get(row, "version")?);
        let label = get::<Option<String>>(row, "label")?.unwrap_or_default();
        Ok((get(row, "key")?, State { hash, version, label, shown: get(row, "shown")? }))
    };
    rows.iter().map(one).collect::<Result<_, SqlError>>().map_err(|error| Trouble::Sql(at, error))
}

/// A row on the source and on the copy.
type Pair = (Option<State>, Option<State>);

/// The rows of a listing that are not known to be equal on one copy.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    pub differing: Vec<Pair>,
    /// If rows move, these are keys of [`Listing::homes`].
    busy: Vec<Key>,
}

impl Outcome {
    pub fn add(&mut self, other: Self) {
        self.differing.extend(other.differing);
        self.busy.extend(other.busy);
    }
}

type Cases = BTreeMap<Key, Case>;

/// What the rounds have shown of one row.
#[derive(Clone, Debug, Default)]
struct Case {
    source: Option<State>,
    copy: Option<State>,
    round_count: usize,
    /// The last rounds in which neither server has written it.
    still_count: u32,
    /// The rounds in which the copy lacked a row that the source had throughout.
    lacking_count: usize,
    /// The contents that the glimpses of this round have shown on the source and on the copy.
    glimpsed: [BTreeSet<Option<i64>>; 2],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Equal,
    Differs,
    Open,
}

impl Case {
    fn is_written(&self) -> bool {
        self.still_count as usize != self.round_count
    }

    /// Takes a glimpse of both servers. Returns whether they have shown the same content in this round.
    fn glimpse(&mut self, source: Option<i64>, copy: Option<i64>) -> bool {
        for (all, hash) in self.glimpsed.iter_mut().zip([source, copy]) {
            all.extend((all.len() < REMEMBERED).then_some(hash));
        }
        source == copy || self.glimpsed[0].contains(&copy) || self.glimpsed[1].contains(&source)
    }

    /// Takes a look at the copy, and the look at the source after it.
    fn see(&mut self, copy: Option<State>, source: Option<State>) -> Verdict {
        let hash = |state: &Option<State>| state.as_ref().map(|it| it.hash);
        if [hash(&self.source), hash(&source)].contains(&hash(&copy)) {
            return Verdict::Equal;
        }
        self.glimpsed = Default::default();
        let is_copy_still = self.round_count == 0 || self.copy == copy;
        self.still_count = match (self.source == source, is_copy_still) {
            (true, true) => self.still_count + 1,
            (is_still, _) => u32::from(is_still),
        };
        // A subscriber skips each update of a row that it lacks, so such a row may never rest.
        self.lacking_count += usize::from(copy.is_none());
        (self.source, self.copy, self.round_count) = (source, copy, self.round_count + 1);
        match self.still_count >= STILL || self.lacking_count == ROUNDS_MS.len() {
            true => Verdict::Differs,
            false => Verdict::Open,
        }
    }
}

impl Comparison<'_> {
    /// Settles the suspects of each copy.
    pub(super) async fn settle_all(&mut self, scan: &mut Scan<'_>) {
        for (at, keys) in std::mem::take(&mut scan.suspects) {
            if keys.is_empty() || !scan.copies.contains(&at) {
                continue;
            }
            match self.settle_with_homes(scan.listing, at, keys).await {
                Ok(outcome) => {
                    let all = scan.outcomes.entry(at).or_default();
                    all.add(outcome);
                    if all.differing.len() >= ENOUGH {
                        scan.copies.retain(|copy| *copy != at);
                    }
                }
                Err(trouble) => scan.drop_out(trouble),
            }
        }
    }

    /// Settles these rows, and then the parts in which they may have moved.
    async fn settle_with_homes(
        &mut self,
        listing: &Listing,
        at: usize,
        keys: BTreeSet<Key>,
    ) -> Result<Outcome, Trouble> {
        let (outcome, found) = self.settle(listing, at, &keys).await?;
        let Some(homes) = listing.homes() else { return Ok(outcome) };
        if !outcome.differing.is_empty() {
            return Ok(Outcome { busy: Vec::new(), ..outcome });
        }
        // A hash that both servers have is the row itself. A place may hold another row by now.
        let moved = keys.iter().filter(|key| !listing.reads_all() || !found.contains(*key));
        Ok(self.settle(&homes, at, &moved.map(Listing::home_of).collect()).await?.0)
    }

    async fn look_up(
        &mut self,
        listing: &Listing,
        at: usize,
        open: &Cases,
    ) -> Result<States, Trouble> {
        let (keys, mut all) = (open.keys().collect::<Vec<_>>(), States::new());
        let at_once = if listing.reads_all() { usize::MAX } else { LOOKED_UP };
        for some in keys.chunks(at_once) {
            let rows = self.readers[at].ask(&listing.rows_with(some)).await;
            all.extend(states(at, &rows.map_err(|error| Trouble::Sql(at, error))?)?);
        }
        Ok(all)
    }

    /// Also returns the keys that a look has found equal, with a row on the copy.
    async fn settle(
        &mut self,
        listing: &Listing,
        at: usize,
        keys: &BTreeSet<Key>,
    ) -> Result<(Outcome, BTreeSet<Key>), Trouble> {
        let mut open: Cases = keys.iter().map(|key| (key.clone(), Case::default())).collect();
        let mut first = self.look_up(listing, SOURCE, &open).await?;
        open.iter_mut().for_each(|(key, case)| case.source = first.remove(key));
        let (mut differing, mut found) = (Vec::new(), BTreeSet::new());
        for pause_ms in ROUNDS_MS {
            self.wait(listing, at, &mut open, Duration::from_millis(pause_ms)).await?;
            let mut copy = self.look_up(listing, at, &open).await?;
            let mut source = self.look_up(listing, SOURCE, &open).await?;
            open.retain(|key, case| {
                let is_there = copy.contains_key(key);
                let verdict = case.see(copy.remove(key), source.remove(key));
                match verdict {
                    Verdict::Differs => differing.push((case.source.take(), case.copy.take())),
                    Verdict::Equal if is_there => _ = found.insert(key.clone()),
                    _ => {}
                }
                verdict == Verdict::Open
            });
        }
        Ok((Outcome { differing, busy: open.into_keys().collect() }, found))
    }

    /// Pauses, and lets the copy catch up. Meanwhile it closes each case whose glimpses meet.
    async fn wait(
        &mut self,
        listing: &Listing,
        at: usize,
        open: &mut Cases,
        pause: Duration,
    ) -> Result<(), Trouble> {
        let (servers, end) = (self.servers, Instant::now() + pause);
        self.glimpse(listing, at, open, || Instant::now() < end).await?;
        if open.is_empty() {
            return Ok(());
        }
        let is_behind = AtomicBool::new(true);
        let catch_up = async {
            tokio::time::sleep_until(end).await;
            servers.catch_up(at).await.map_err(|why| Trouble::Behind(at, why))?;
            is_behind.store(false, Ordering::Relaxed);
            Ok(())
        };
        let glimpses = self.glimpse(listing, at, open, || is_behind.load(Ordering::Relaxed));
        tokio::try_join!(catch_up, glimpses).map(drop)
    }

    async fn glimpse(
        &mut self,
        listing: &Listing,
        at: usize,
        open: &mut Cases,
        goes_on: impl Fn() -> bool,
    ) -> Result<(), Trouble> {
        while goes_on() && open.values().any(Case::is_written) {
            let source = self.look_up(listing, SOURCE, open).await?;
            let copy = self.look_up(listing, at, open).await?;
            let hash = |all: &States, key: &Key| all.get(key).map(|it| it.hash);
            open.retain(|key, case| !case.glimpse(hash(&source, key), hash(&copy, key)));
            sleep(GLIMPSE).await;
        }
        Ok(())
    }

    /// Compares the rows that an earlier comparison has found busy.
    pub async fn busy_rows(&mut self, all: Vec<Busy>) {
        for Busy { database, listing, keys } in all {
            if self.database != database && !self.enter(&database).await {
                continue;
            }
            let mut scan = Scan::new(&listing, self.copies.clone());
            scan.suspects =
                scan.copies.iter().map(|at| (*at, keys.iter().cloned().collect())).collect();
            self.settle_all(&mut scan).await;
            self.report(scan);
        }
    }

    /// Turns the end of a scan into findings.
    pub(super) fn report(&mut self, scan: Scan<'_>) {
        let Scan { listing, outcomes, troubles, .. } = scan;
        for trouble in troubles {
            self.fail(&listing.object, trouble);
        }
        for (at, Outcome { differing, busy }) in outcomes {
            self.findings.busy_row_count += busy.len() as u64;
            match self.likeness {
                _ if busy.is_empty() => {}
                Likeness::Upgraded => {
                    let listing = listing.homes().unwrap_or_else(|| listing.clone());
                    self.busy.push(Busy { database: self.database.clone(), listing, keys: busy });
                }
                _ => {
                    let why = format!(
                        "{BUSY_ROWS}, and the rows never matched: pause the clients that write \
                         them"
                    );
                    self.omit(at, self.named(&listing.object), why);
                }
            }
            match listing.object.as_str() {
                _ if differing.is_empty() => {}
                "" => differing.into_iter().for_each(|pair| self.entry_differs(listing, at, pair)),
                _ => self.rows_differ(listing, at, &differing),
            }
        }
    }

    fn entry_differs(&mut self, listing: &Listing, at: usize, pair: Pair) {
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
        self.differ(at, listing.aspect, self.named(&label), detail, Vec::new());
    }

    /// On a standby, a changed row can lie at another place. Its label joins the two halves.
    fn rows_differ(&mut self, listing: &Listing, at: usize, differing: &[Pair]) {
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
            if !label.is_empty() && keys.len() < MAX_KEYS {
                keys.push(format!("{}: {label}", words[kind]));
            }
        }
        let parts = counts.iter().zip(words).filter(|(count, _)| **count > 0);
        let parts: Vec<_> = parts.map(|(count, word)| format!("{count} {word}")).collect();
        let more = if differing.len() >= ENOUGH { "at least " } else { "" };
        let detail = format!("{more}{}, compared with {}", parts.join(", "), self.names[SOURCE]);
        self.differ(at, listing.aspect, self.named(&listing.object), detail, keys);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdict after looks at the source and the copy in turn. A digit is a row's content and version.
    fn verdict(looks: &str) -> Verdict {
        let state = |look: char| {
            let hash = i64::from(look.to_digit(10)?);
            Some(State { hash, version: hash, label: String::new(), shown: None })
        };
        let looks: Vec<_> = looks.chars().map(state).collect();
        let mut case = Case { source: looks[0].clone(), ..Case::default() };
        let mut all = looks[1..].chunks(2).map(|two| case.see(two[0].clone(), two[1].clone()));
        all.find(|it| *it != Verdict::Open).unwrap_or(Verdict::Open)
    }

    #[test]
    fn a_row_differs_only_if_both_servers_keep_it_still() {
        for (looks, wanted) in [
            ("1212121", Verdict::Differs),
            ("1-1-1-1", Verdict::Differs),
            ("-1-1-1-", Verdict::Differs),
            ("12121", Verdict::Open),
            // The primary shows a synchronous commit late.
            ("1212122", Verdict::Equal),
            // A queue's row comes and goes between the looks at the source.
            ("-1-2-3-4-", Verdict::Open),
            ("123456789", Verdict::Open),
            ("112", Verdict::Equal),
            ("1-2-3-4-5-6-7-8-9-1-2", Verdict::Differs),
        ] {
            assert_eq!(verdict(looks), wanted, "{looks}");
        }
    }

    #[test]
    fn a_busy_row_is_equal_only_if_both_servers_show_one_content() {
        let meet = |glimpses: &[(i64, i64)]| {
            let mut case = Case::default();
            glimpses.iter().any(|(source, copy)| case.glimpse(Some(*source), Some(*copy)))
        };
        assert!(meet(&[(5, 1), (7, 3), (9, 5)]), "the copy is behind");
        assert!(meet(&[(1, 5), (3, 7), (5, 9)]), "the other site owns the row");
        assert!(!meet(&[(1, -1), (2, -2), (2, -2)]));
    }
}
