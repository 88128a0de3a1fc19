//! Published results: one file in `jepsen/results` for each series of runs, with a summary of each run.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use regent_checkers::Workload;
use serde::{Deserialize, Serialize};

use crate::records::{self, FORMAT, FileError, Floors, Subject};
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

/// One run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Summary {
    /// Plan and binaries.
    #[serde(flatten)]
    pub subject: Subject,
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
            histories_sha256,
        }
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
    /// Reads a series. A file that does not exist is an empty one.
    ///
    /// # Errors
    /// [`FileError`].
    pub fn read(path: &Path) -> Result<Self, FileError> {
        if !path.exists() {
            return Ok(Self { format: FORMAT, ..Self::default() });
        }
        let series: Self = records::read(path)?;
        match series.format {
            ..=FORMAT => Ok(series),
            found => Err(FileError::Format { path: path.to_owned(), found }),
        }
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
