//! Represents a series of published runs, such as the episodes of a soak test. Each line in its
//! file is a [`Series`] with a single run, so that every run retains the command and the required
//! minimums that it was started with.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use regent_checkers::Workload;
use serde::{Deserialize, Serialize};

use crate::records::{FORMAT, FileError, Floors, Subject};
use crate::store;
use crate::verdict::{Outcome, Verdict};

/// Runs that belong together, such as the episodes of a soak.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Series {
    /// [`FORMAT`].
    pub format: u32,
    /// The command that makes it.
    pub command: String,
    /// How long its passed runs must take together.
    pub seconds: u64,
    /// What its passed runs must reach together.
    pub floors: Floors,
    /// Every run, also the void ones.
    pub runs: Vec<Summary>,
}

/// The cause of a failure, and its correction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mended {
    /// The bug, in a sentence.
    pub cause: String,
    /// The commit that corrects it.
    pub commit: String,
}

/// One run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Summary {
    /// Plan and binaries.
    #[serde(flatten)]
    pub subject: Subject,
    /// The commit of the newest release before its sources.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub after: String,
    /// When it began.
    pub began_unix_ms: u64,
    /// How long its clients ran.
    pub seconds: u64,
    /// How it ended.
    pub outcome: Outcome,
    /// Changes of the epoch under which writes were acknowledged.
    pub role_changes: u64,
    /// The faults with evidence, by family.
    pub hits: BTreeMap<String, u64>,
    /// The acknowledged operations of each workload.
    pub acknowledged: BTreeMap<Workload, u64>,
    /// The acknowledged transactions that were lost within a bound that was shown.
    pub lost: u64,
    /// The broken rules as `workload/rule`, or why it is void or broken.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub why: BTreeSet<String>,
    /// Written by hand: why its violation is a fault of the suite, and none of the product.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub false_alarm: String,
    /// Written by hand: the bug of the previous release that caused its violation, and which this one lacks.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub previous_bug: String,
    /// Written by hand: the bug that it has met, once that is corrected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mended: Option<Mended>,
    /// Written by hand: the established cause of its failure, and why that cause needs no fix.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub explained: String,
    /// Written by hand: other facts about its failure. They excuse nothing.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub note: String,
    /// SHA-256 over its histories.
    pub histories_sha256: String,
}

impl Summary {
    /// The summary of a run.
    pub fn of(verdict: &Verdict, histories_sha256: String) -> Self {
        let run = &verdict.run;
        let rules = verdict.findings().map(|(workload, finding)| {
            format!("{}/{}", workload.map_or("cluster", Workload::name), finding.rule)
        });
        Self {
            subject: run.subject.clone(),
            after: String::new(),
            began_unix_ms: run.began_unix_ms,
            seconds: run.ended_ns.saturating_sub(run.load_ns) / 1_000_000_000,
            outcome: verdict.outcome,
            role_changes: verdict.role_changes,
            hits: verdict.hits.clone(),
            acknowledged: verdict.acknowledged.clone(),
            lost: crate::floors::of_append(&verdict.checks, "lost").unwrap_or(0),
            why: match verdict.outcome {
                Outcome::Violation => rules.collect(),
                Outcome::Broken => [run.broken.clone()].into(),
                Outcome::Void | Outcome::Pass => verdict.gaps.iter().cloned().collect(),
            },
            false_alarm: String::new(),
            previous_bug: String::new(),
            mended: None,
            explained: String::new(),
            note: String::new(),
            histories_sha256,
        }
    }

    fn is(&self, other: &Self) -> bool {
        self.began_unix_ms == other.began_unix_ms && self.subject == other.subject
    }

    /// Whether it has found a violation of the code under test.
    pub fn has_found(&self) -> bool {
        self.outcome == Outcome::Violation && self.false_alarm.is_empty() && !self.blames_previous()
    }

    /// Whether its violation is a bug of the previous release. Only a run with that release can have one.
    pub fn blames_previous(&self) -> bool {
        self.outcome == Outcome::Violation
            && !self.previous_bug.is_empty()
            && !self.subject.previous_sha256.is_empty()
    }
}

impl Series {
    /// All runs of `stem`, as one series for each code, oldest first. A series has the command and the
    /// floors of its newest run.
    ///
    /// # Errors
    /// [`FileError`].
    pub fn gather(results: &Path, stem: &str) -> Result<Vec<Self>, FileError> {
        let mut runs = Vec::new();
        for mut head in store::read::<Self>(results, stem)? {
            runs.extend(std::mem::take(&mut head.runs).into_iter().map(|run| (run, head.clone())));
        }
        runs.sort_by_key(|(run, _)| run.began_unix_ms);
        // A file of an earlier layout may repeat a run. The copy in the current layout wins.
        runs.dedup_by(|(one, _), (other, _)| one.is(other));
        let mut all: Vec<Self> = Vec::new();
        for (run, mut series) in runs {
            if let Some(at) = all.iter().position(|it| it.code() == run.subject.code) {
                series.runs = all.remove(at).runs;
            }
            series.runs.push(run);
            all.push(series);
        }
        Ok(all)
    }

    /// Adds a run to this series, and to the file of the series `stem`.
    ///
    /// # Errors
    /// [`FileError`].
    pub fn add(&mut self, results: &Path, stem: &str, run: Summary) -> Result<(), FileError> {
        let line = Self { format: FORMAT, runs: vec![run.clone()], ..self.clone() };
        store::append(results, stem, &line)?;
        self.runs.push(run);
        Ok(())
    }

    /// The code that its first run has tested.
    pub fn code(&self) -> &str {
        self.runs.first().map_or("", |run| &run.subject.code)
    }

    /// The runs that passed, since the last violation by the previous release. Only they count for the
    /// floors, so the hours of a soak have no violation between them.
    pub fn passed(&self) -> impl Iterator<Item = &Summary> {
        let first = self.runs.iter().rposition(Summary::blames_previous).map_or(0, |at| at + 1);
        self.runs.iter().skip(first).filter(|run| run.outcome == Outcome::Pass)
    }

    /// The sum over the runs that passed.
    pub fn sum(&self, count: impl Fn(&Summary) -> u64) -> u64 {
        self.passed().map(count).sum()
    }

    /// What it still lacks.
    pub fn lacks(&self) -> Vec<String> {
        let (seconds, changes) = (self.sum(|run| run.seconds), self.sum(|run| run.role_changes));
        let mut lacks = Vec::new();
        if seconds < self.seconds {
            lacks.push(format!("{} minutes", (self.seconds - seconds).div_ceil(60)));
        }
        if changes < self.floors.role_changes {
            lacks.push(format!("{} role changes", self.floors.role_changes - changes));
        }
        let has_hit = |family: &&String| self.passed().any(|run| run.hits.contains_key(*family));
        let missing = self.floors.families.iter().filter(|family| !has_hit(family));
        lacks.extend(missing.map(|family| format!("the family {family}")));
        lacks
    }
}

#[cfg(test)]
impl Series {
    /// The series in the golden file of format 1, which has the oldest layout.
    pub(crate) fn of_format_1() -> Self {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/format-1");
        Self::gather(&dir, "series").expect("the golden file is valid").remove(0)
    }
}
