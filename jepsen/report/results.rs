//! All published results, and which failures among them are open.
//!
//! A failure is open until its seed passes, or its file names a cause. No other run may close it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde::Deserialize;

use crate::records::{self, FORMAT, FileError};
use crate::releases::{Releases, Sources};
use crate::series::{Mended, Series, Summary, files};
use crate::verdict::Outcome;

/// The folders of the soaks.
pub const SOAKS: [&str; 3] = ["soak-quorum", "soak-lease", "soak-previous"];
/// The folder of the runs of named plans.
pub const PLANS: &str = "plans";
/// The folder of the runs that left a rule out.
pub const MUTATIONS: &str = "mutations";
/// The folder of the replays of open failures.
pub const REPLAYS: &str = "replays";
/// The folder of runs that left only a sentence on a page.
const TRANSCRIBED: &str = "transcribed";
/// The folder of the simulator's campaigns. A file's name begins with the release before its code.
const SIMULATION: &str = "simulation";
/// The length of an episode of a soak. Each one has a new lab and a new seed.
pub const EPISODE_S: u64 = 900;
/// A failed run can be longer than a pass of its plan, because it has waited 90 s for a recovery.
const WAITED_MIN: u64 = 2;

/// A campaign, as the simulator writes it.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Simulation {
    pub code: String,
    #[serde(skip)]
    pub after: String,
    pub seeds: u64,
    pub role_changes: u64,
    pub violations: u64,
    pub proofs: BTreeMap<String, u64>,
    pub floors_met: bool,
}

/// One run with all rules in force. This is also the file of a transcribed run, so a fact may be missing.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Entry {
    format: u32,
    /// The commit whose page had the run; empty: the suite wrote its file.
    pub transcribed_from: String,
    /// When it began. A transcribed run has only the later time of that commit.
    #[serde(rename = "published_unix_ms")]
    unix_ms: u64,
    pub plan: String,
    pub seed: Option<u64>,
    #[serde(default)]
    pub commit: String,
    #[serde(skip)]
    pub code: String,
    pub after: String,
    pub test_build: Option<bool>,
    pub minutes: Option<u64>,
    pub role_changes: Option<u64>,
    pub outcome: Outcome,
    #[serde(default)]
    pub why: BTreeSet<String>,
    #[serde(default)]
    pub note: String,
    mended: Option<Mended>,
    #[serde(default)]
    false_alarm: String,
    #[serde(skip)]
    previous_bug: String,
}

impl Entry {
    fn of(run: &Summary) -> Self {
        // An episode that ended before its faults misses all floors, and only its rates say why.
        let is_slow =
            run.hits.is_empty() && run.why.iter().any(|it| it.contains(crate::floors::RATE));
        let slow = "the clients did not reach their rates, and no fault hit";
        Self {
            format: FORMAT,
            transcribed_from: String::new(),
            unix_ms: run.began_unix_ms,
            plan: run.subject.plan.clone(),
            seed: Some(run.subject.seed),
            commit: run.subject.commit.clone(),
            code: run.subject.code.clone(),
            after: run.after.clone(),
            test_build: Some(run.subject.test_build),
            minutes: Some(run.seconds / 60),
            role_changes: Some(run.role_changes),
            outcome: run.outcome,
            why: if is_slow { [slow.to_owned()].into() } else { run.why.clone() },
            note: run.note.clone(),
            mended: run.mended.clone(),
            false_alarm: run.false_alarm.clone(),
            previous_bug: if run.blames_previous() {
                run.previous_bug.clone()
            } else {
                String::new()
            },
        }
    }

    /// Whether a seed has drawn its plan.
    pub fn is_drawn(&self) -> bool {
        self.seed != Some(0)
    }

    pub const fn has_failed(&self) -> bool {
        matches!(self.outcome, Outcome::Violation | Outcome::Broken)
    }

    /// Whether it is a later pass of the same plan. A short run of a seed may end before the failed round.
    fn closes(&self, failed: &Self) -> bool {
        let least = failed.minutes.map_or(u64::MAX, |it| it.saturating_sub(WAITED_MIN));
        self.outcome == Outcome::Pass
            && self.unix_ms > failed.unix_ms
            && self.seed.is_some()
            && (&self.plan, self.seed) == (&failed.plan, failed.seed)
            && (!self.is_drawn() || self.minutes >= Some(least.min(EPISODE_S / 60)))
    }
}

/// The state of a run that did not pass.
#[derive(Debug)]
pub(crate) enum State<'a> {
    Open,
    /// The run proved too little, and did not fail.
    Void,
    Mended(&'a Mended),
    FalseAlarm(&'a str),
    PreviousBug(&'a str),
    Passed(&'a Entry),
}

/// The content of `jepsen/results`. Each list is in the order of time.
#[derive(Debug)]
pub struct Results {
    pub(crate) releases: Releases,
    /// A series for each soak and code, with the soak's folder.
    pub(crate) soaks: Vec<(&'static str, Series)>,
    pub(crate) plans: Vec<Series>,
    pub(crate) mutations: Vec<Series>,
    pub(crate) simulations: Vec<Simulation>,
    /// Episodes, named plans, replays and transcribed runs.
    pub(crate) entries: Vec<Entry>,
}

impl Results {
    /// Reads all files of the folder.
    ///
    /// # Errors
    /// [`FileError`].
    pub fn read(results: &Path) -> Result<Self, FileError> {
        let releases = Releases::read(results)?;
        let mut soaks = Vec::new();
        for stem in SOAKS {
            soaks.extend(Series::gather(results, stem)?.into_iter().map(|series| (stem, series)));
        }
        let (plans, replays) = (Series::gather(results, PLANS)?, Series::gather(results, REPLAYS)?);
        let all = soaks.iter().map(|(_, series)| series).chain(&plans).chain(&replays);
        let mut entries: Vec<_> = all.flat_map(|series| &series.runs).map(Entry::of).collect();
        for path in files(results, TRANSCRIBED)? {
            let entry: Entry = records::read(&path)?;
            if entry.format > FORMAT {
                return Err(FileError::Format { path, found: entry.format });
            }
            entries.push(entry);
        }
        entries.sort_by_key(|entry| entry.unix_ms);
        let mut simulations = Vec::new();
        for path in files(results, SIMULATION)? {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let after = name.split('-').next().unwrap_or_default().to_owned();
            simulations.push(Simulation { after, ..records::read(&path)? });
        }
        simulations.sort_by_key(|it| releases.sources(&it.code, &it.after));
        let mutations = Series::gather(results, MUTATIONS)?;
        Ok(Self { releases, soaks, plans, mutations, simulations, entries })
    }

    /// Whether this plan and seed has a failure that is open.
    pub fn is_open(&self, plan: &str, seed: u64) -> bool {
        self.open().any(|entry| entry.plan == plan && entry.seed == Some(seed))
    }

    pub(crate) fn open(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(|entry| matches!(self.state(entry), Some(State::Open)))
    }

    /// `None` for a pass.
    pub(crate) fn state<'a>(&'a self, entry: &'a Entry) -> Option<State<'a>> {
        let names_both = |it: &&Mended| !it.cause.is_empty() && !it.commit.is_empty();
        Some(match entry.mended.as_ref().filter(names_both) {
            _ if entry.outcome == Outcome::Pass => return None,
            Some(mended) => State::Mended(mended),
            None if !entry.false_alarm.is_empty() => State::FalseAlarm(&entry.false_alarm),
            None if !entry.previous_bug.is_empty() => State::PreviousBug(&entry.previous_bug),
            None if !entry.has_failed() => State::Void,
            None => {
                self.entries.iter().find(|it| it.closes(entry)).map_or(State::Open, State::Passed)
            }
        })
    }

    pub(crate) fn sources_of(&self, series: &Series) -> Sources {
        self.releases.sources(series.code(), series.runs.first().map_or("", |run| &run.after))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn old_file() -> std::path::PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/format-1/series.json")
    }

    /// An episode of ten minutes with the seed 7, which began at this second.
    fn episode(second: u64, outcome: Outcome, change: fn(&mut Summary)) -> Summary {
        let old = Series::read(&old_file()).unwrap().runs.remove(0);
        let mut run = Summary { began_unix_ms: second * 1_000, seconds: 600, outcome, ..old };
        run.subject.seed = 7;
        change(&mut run);
        run
    }

    fn is_open_after(runs: impl IntoIterator<Item = Summary>) -> bool {
        let dir = tempfile::tempdir().unwrap();
        for (stem, run) in [SOAKS[0], REPLAYS].into_iter().zip(runs) {
            Series::default().add(dir.path(), stem, run).unwrap();
        }
        Results::read(dir.path()).unwrap().is_open("zones-quorum", 7)
    }

    #[test]
    fn only_a_later_and_whole_pass_of_the_same_seed_closes_a_failure() {
        let is_open_beside = |second, outcome, change| {
            is_open_after([
                episode(2, Outcome::Violation, |_| {}),
                episode(second, outcome, change),
            ])
        };
        assert!(!is_open_beside(3, Outcome::Pass, |_| {}));
        assert!(!is_open_beside(3, Outcome::Pass, |run| run.subject.code = "newer".into()));
        assert!(is_open_beside(1, Outcome::Pass, |_| {}));
        assert!(is_open_beside(3, Outcome::Void, |_| {}));
        assert!(is_open_beside(3, Outcome::Pass, |run| run.subject.seed = 8));
        assert!(is_open_beside(3, Outcome::Pass, |run| run.subject.plan = "zones-lease".into()));
        assert!(is_open_beside(3, Outcome::Pass, |run| run.seconds = 120));
    }

    #[test]
    fn a_cause_closes_a_failure_only_with_its_commit() {
        let is_open_with = |change| is_open_after([episode(1, Outcome::Broken, change)]);
        assert!(is_open_with(|run| run.note = "The machine was busy".into()));
        fn mended(commit: &str) -> Option<Mended> {
            Some(Mended { cause: "A panic".into(), commit: commit.into() })
        }
        assert!(is_open_with(|run| run.mended = mended("")));
        assert!(!is_open_with(|run| run.mended = mended("7e5e3ab8")));
    }

    #[test]
    fn no_run_replaces_another_one_and_the_file_of_an_earlier_suite_counts_once() {
        let dir = tempfile::tempdir().unwrap();
        let add = |run| Series::default().add(dir.path(), PLANS, run);
        let old = Series::read(&old_file()).unwrap();
        std::fs::copy(old_file(), dir.path().join("plans.json")).unwrap();
        add(old.runs[0].clone()).unwrap();
        add(episode(1, Outcome::Violation, |run| run.subject.code = "other".into())).unwrap();
        assert!(add(episode(1, Outcome::Pass, |_| {})).is_err());
        let all = Series::gather(dir.path(), PLANS).unwrap();
        assert_eq!((all.len(), all[0].runs[0].outcome), (2, Outcome::Violation));
        assert_eq!(all[1].runs, old.runs);
    }
}
