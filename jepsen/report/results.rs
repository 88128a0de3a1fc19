//! Loads all published results, and determines which failures are still open. Only a fix or an
//! explained cause closes a failure. A later pass never does, because real processes are not
//! deterministic, and a faster build or a less loaded machine may not reach the failing code path.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde::Deserialize;

use crate::records::{self, FileError};
use crate::releases::{Releases, Sources};
use crate::series::{Mended, Series, Summary};
use crate::store;
use crate::verdict::Outcome;

/// The series of the soaks.
pub const SOAKS: [&str; 3] = ["soak-quorum", "soak-lease", "soak-previous"];
/// The series of the runs of named plans.
pub const PLANS: &str = "plans";
/// The series of the runs that left a rule out.
pub const MUTATIONS: &str = "mutations";
/// The series of the replays of open failures.
pub const REPLAYS: &str = "replays";
/// The series of runs that left no result file, and were transcribed from the manual.
const TRANSCRIBED: &str = "transcribed";
/// The folder of the simulator's campaigns. A file's name begins with the release before its code.
const SIMULATION: &str = "simulation";
/// The folder with the plans of failed episodes.
pub const FAILED: &str = "failed";
/// The length of an episode of a soak. Each one has a new lab and a new seed.
pub const EPISODE_S: u64 = 900;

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

/// One run with all rules in force. This is also the line of a transcribed run, so a fact may be missing.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Entry {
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
    pub outcome: Outcome,
    #[serde(default)]
    pub why: BTreeSet<String>,
    #[serde(default)]
    pub note: String,
    mended: Option<Mended>,
    #[serde(default)]
    explained: String,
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
            transcribed_from: String::new(),
            unix_ms: run.began_unix_ms,
            plan: run.subject.plan.clone(),
            seed: Some(run.subject.seed),
            commit: run.subject.commit.clone(),
            code: run.subject.code.clone(),
            after: run.after.clone(),
            test_build: Some(run.subject.test_build),
            outcome: run.outcome,
            why: if is_slow { [slow.to_owned()].into() } else { run.why.clone() },
            note: run.note.clone(),
            mended: run.mended.clone(),
            explained: run.explained.clone(),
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

    const fn has_failed(&self) -> bool {
        matches!(self.outcome, Outcome::Violation | Outcome::Broken)
    }

    /// `None` for a pass.
    pub fn state(&self) -> Option<State<'_>> {
        let names_both = |it: &&Mended| !it.cause.is_empty() && !it.commit.is_empty();
        Some(match self.mended.as_ref().filter(names_both) {
            _ if self.outcome == Outcome::Pass => return None,
            Some(mended) => State::Mended(mended),
            None if !self.explained.is_empty() => State::Explained(&self.explained),
            None if !self.false_alarm.is_empty() => State::FalseAlarm(&self.false_alarm),
            None if !self.previous_bug.is_empty() => State::PreviousBug(&self.previous_bug),
            None if self.has_failed() => State::Open,
            None => State::Void,
        })
    }

    /// Whether it ran the same plan and seed as `earlier`, at a later time.
    pub fn repeats(&self, earlier: &Self) -> bool {
        self.unix_ms > earlier.unix_ms
            && self.seed.is_some()
            && (&self.plan, self.seed) == (&earlier.plan, earlier.seed)
    }
}

/// The state of a run that did not pass.
#[derive(Debug)]
pub(crate) enum State<'a> {
    Open,
    /// The run proved too little, and did not fail.
    Void,
    Mended(&'a Mended),
    Explained(&'a str),
    FalseAlarm(&'a str),
    PreviousBug(&'a str),
}

/// The content of `jepsen/results`. Each list is in the order of time.
#[derive(Debug)]
pub struct Results {
    pub(crate) releases: Releases,
    /// A series for each soak and code, with the soak's name.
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
        entries.extend(store::read::<Entry>(results, TRANSCRIBED)?);
        entries.sort_by_key(|entry| entry.unix_ms);
        let mut simulations = Vec::new();
        for path in store::files(results, SIMULATION)? {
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
        self.entries.iter().filter(|entry| matches!(entry.state(), Some(State::Open)))
    }

    pub(crate) fn sources_of(&self, series: &Series) -> Sources {
        self.releases.sources(series.code(), series.runs.first().map_or("", |run| &run.after))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;

    use super::*;

    /// An episode of ten minutes with the seed 7, which began at this second.
    fn episode(second: u64, outcome: Outcome, change: fn(&mut Summary)) -> Summary {
        let old = Series::of_format_1().runs.remove(0);
        let mut run = Summary { began_unix_ms: second * 1_000, seconds: 600, outcome, ..old };
        run.subject.seed = 7;
        change(&mut run);
        run
    }

    /// Publishes the first run as an episode of a soak, and the second one as a replay.
    fn published(runs: impl IntoIterator<Item = Summary>) -> Results {
        let dir = tempfile::tempdir().unwrap();
        for (stem, run) in [SOAKS[0], REPLAYS].into_iter().zip(runs) {
            Series::default().add(dir.path(), stem, run).unwrap();
        }
        Results::read(dir.path()).unwrap()
    }

    #[test]
    fn a_later_pass_of_the_same_seed_is_shown_but_does_not_close_a_failure() {
        let changes: [fn(&mut Summary); 3] =
            [|_| {}, |run| run.subject.code = "newer".into(), |run| run.seconds = EPISODE_S];
        for change in changes {
            let failed = episode(1, Outcome::Violation, |_| {});
            let results = published([failed, episode(2, Outcome::Pass, change)]);
            assert!(results.is_open("zones-quorum", 7));
            assert!(crate::tables::open(&results).contains("| 1 of 1 passed |"));
        }
    }

    #[test]
    fn only_a_fix_with_its_commit_or_an_explained_cause_closes_a_failure() {
        fn mended(cause: &str, commit: &str) -> Option<Mended> {
            Some(Mended { cause: cause.into(), commit: commit.into() })
        }
        let is_open_with =
            |change| published([episode(1, Outcome::Broken, change)]).is_open("zones-quorum", 7);
        assert!(is_open_with(|run| run.note = "The machine was busy".into()));
        assert!(is_open_with(|run| run.mended = mended("A panic", "")));
        assert!(is_open_with(|run| run.mended = mended("", "7e5e3ab8")));
        assert!(!is_open_with(|run| run.mended = mended("A panic", "7e5e3ab8")));
        assert!(!is_open_with(|run| run.explained = "The host was suspended".into()));
        assert!(!is_open_with(|run| run.false_alarm = "The suite did not wait".into()));
    }

    #[test]
    fn all_three_layouts_are_read_and_a_repeated_run_counts_once() {
        let dir = tempfile::tempdir().unwrap();
        let old = Series::of_format_1();
        let write = |file: &str, runs| {
            records::write(&dir.path().join(file), &Series { runs, ..old.clone() }).unwrap();
        };
        let run = |second| episode(second, Outcome::Violation, |_| {});
        let annotated = Summary { note: "A fact".into(), ..run(2) };
        fs::create_dir(dir.path().join(PLANS)).unwrap();
        write("plans.json", vec![run(1), run(2)]);
        write("plans/2-zones-quorum.json", vec![run(2)]);
        write("plans/3-zones-quorum.json", vec![run(3)]);
        for run in [annotated.clone(), run(4)] {
            Series::default().add(dir.path(), PLANS, run).unwrap();
        }
        let all = Series::gather(dir.path(), PLANS).unwrap();
        assert_eq!(all.len(), 1);
        assert_eq!(all[0].runs, [run(1), annotated, run(3), run(4)]);
    }

    #[test]
    fn each_code_in_a_file_is_a_series_with_its_own_floors() {
        let dir = tempfile::tempdir().unwrap();
        let add =
            |seconds, run| Series { seconds, ..Series::default() }.add(dir.path(), PLANS, run);
        add(60, episode(1, Outcome::Pass, |_| {})).unwrap();
        add(120, episode(2, Outcome::Pass, |run| run.subject.code = "newer".into())).unwrap();
        let all = Series::gather(dir.path(), PLANS).unwrap();
        let shapes = Vec::from_iter(all.iter().map(|series| (series.seconds, series.runs.len())));
        assert_eq!(shapes, [(60, 1), (120, 1)]);
    }
}
